//! Answers the [queries](super::query) of the contacted node.

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use serde_json::{Value, to_value};

use super::{
    clients, doctor,
    live::Live,
    nodes, problems,
    query::{Queries, Query, Responder},
    remote_jobs::RemoteJobs,
    sizing,
};

/// Maximum sampling interval, as for `GET /v1/doctor`.
const DOCTOR_INTERVAL_MAX: Duration = Duration::from_secs(60);

pub(super) struct Answers {
    live: Arc<Live>,
    remote_jobs: RemoteJobs,
}

impl Answers {
    pub(super) fn new(live: Arc<Live>) -> Self {
        Self { live, remote_jobs: RemoteJobs::default() }
    }
}

#[async_trait]
impl Responder for Answers {
    async fn answer(&self, queries: &Queries, query: Query) -> serde_json::Result<Value> {
        let admin = &queries.admin;
        match query {
            Query::Live { into_ms } => to_value(self.live.report(into_ms)),
            Query::Doctor { interval_ms } => {
                to_value(doctor::examine(admin, Duration::from_millis(interval_ms).min(DOCTOR_INTERVAL_MAX)).await)
            }
            Query::Drain => {
                admin.health.request_drain();
                Ok(Value::Null)
            }
            Query::Problems { checks_sources: true } => to_value(problems::of_node(admin).await),
            Query::Problems { checks_sources: false } => to_value(problems::known(admin)),
            Query::Identity => to_value(nodes::identity(admin)),
            Query::Sizing => to_value(sizing::Rates::of(admin)),
            Query::Clients { limit } => to_value(clients::of_node(admin, limit)),
            Query::Rankings { limit } => to_value(admin.server.activity.rankings(&admin.server.namespace, limit)),
            Query::State { file, with_opens } => to_value(clients::state(admin, file.as_deref(), with_opens)),
            Query::EvictClient { id } => to_value(admin.server.evict_client(id).await),
            Query::StartJob { verb, task, pass } => {
                let started = queries.jobs.start(verb, task, pass);
                to_value(started.map(|lines| self.remote_jobs.add(lines)).map_err(|refusal| refusal.1))
            }
            Query::PollTrace { id, filter } => to_value(admin.server.calls.poll(id, filter)),
            Query::EndTrace { id } => {
                admin.server.calls.end(Some(id));
                Ok(Value::Null)
            }
            Query::Presence { files } => to_value(super::file_rows::of_node(admin, &files)),
            Query::Waiters { file } => to_value(clients::waiters(admin, file.as_deref())),
            Query::Savings => to_value(queries.savings()),
            Query::PollJob { id } => to_value(self.remote_jobs.poll(id).await),
            Query::Refresh { exports, is_last } => {
                super::refresh::on_this_node(admin, &exports, is_last).await;
                Ok(Value::Null)
            }
            Query::CancelJob { id } => {
                self.remote_jobs.cancel(id);
                Ok(Value::Null)
            }
        }
    }
}
