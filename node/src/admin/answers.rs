//! Handles the admin requests that peers send on behalf of their operators.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use async_trait::async_trait;
use bytes::Bytes;
use forebay_cluster::control::{Answerer, Topic};
use forebay_meta::state::NodeId;

use super::{
    doctor,
    live::Live,
    others::{LOOK_MAX, QUESTION_MAX, Question},
    waits::WithWaits,
};

/// Registers the handler. It responds for as long as `live` exists.
pub fn begin(live: &Arc<Live>) {
    if let Some(cluster) = &live.admin.cluster {
        cluster.register(Topic::Operators, Arc::new(Answers(Arc::downgrade(live))));
    }
}

/// The handler. It responds for as long as the admin port is served.
struct Answers(Weak<Live>);

#[async_trait]
impl Answerer for Answers {
    async fn answer(&self, from: NodeId, message: Bytes) -> Option<Bytes> {
        let question = (message.len() <= QUESTION_MAX).then(|| serde_json::from_slice::<Question>(&message).ok())??;
        let live: Arc<Live> = self.0.upgrade()?;
        let told = match question {
            Question::Live { into_ms } => {
                serde_json::to_vec(&WithWaits { rest: live.told(into_ms), waits: live.waits() })
            }
            Question::Doctor { interval_ms } => {
                let interval = Duration::from_millis(interval_ms).min(LOOK_MAX);
                serde_json::to_vec(&doctor::examine(&live.admin, interval).await)
            }
            Question::Drain => {
                tracing::info!(by = from.0, "drain requested through another node");
                live.admin.health.ask_to_drain();
                serde_json::to_vec(&())
            }
        };
        told.ok().map(Bytes::from)
    }
}
