//! Queries and commands that the contacted node sends to all nodes, itself included.
//!
//! Messages are JSON, so that releases interoperate. Every query has a timeout, and an undecodable response counts as none.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
    time::Duration,
};

use async_trait::async_trait;
use bytes::Bytes;
use forebay_cluster::{
    control::{CallError, Topic},
    peer_set::PeerSet,
    rpc::{self, Encoding, Raw, Rpc, Service},
};
use forebay_meta::state::NodeId;
use futures_util::{StreamExt as _, stream};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::Value;

use super::{
    Admin,
    cache::{JobContext, Pass, Task, Verb},
    savings::{Day, Savings},
};

/// Maximum concurrent queries to peers.
const CONCURRENCY: usize = 64;
/// The error of a node that answers no queries yet.
pub(super) const STARTING: &str = "it is starting";

/// Each node's response or error.
pub type Responses<T> = BTreeMap<u64, Result<T, String>>;

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Query {
    /// The node's report for the live view. `into_ms` is the time since the last step of the requester's history.
    Live {
        into_ms: u64,
    },
    /// `interval_ms` is the time between the two samples.
    Doctor {
        interval_ms: u64,
    },
    /// Makes the node drain and exit.
    Drain,
    /// With `checks_sources`, the node first repeats checks of its exports that are not recent.
    Problems {
        checks_sources: bool,
    },
    Identity,
    Sizing,
    /// `limit` selects the busiest addresses.
    Clients {
        limit: Option<usize>,
    },
    /// `file` is a file key in hexadecimal.
    State {
        file: Option<String>,
        with_opens: bool,
    },
    EvictClient {
        id: u64,
    },
    StartJob {
        verb: Verb,
        task: Task,
        pass: Pass,
    },
    CancelJob {
        id: u64,
    },
    /// The busiest users, files and directories.
    Rankings {
        limit: usize,
    },
    /// Returns the lines that a job has produced since the last poll.
    PollJob {
        id: u64,
    },
    /// The next records of a trace, which begins at its first poll.
    PollTrace {
        id: u64,
        filter: forebay_server::calls::record::CallFilter,
    },
    EndTrace {
        id: u64,
    },
    /// What the node has cached of the stripes that it owns.
    Presence {
        files: Vec<forebay_cache::manage::inspection::FileVersion>,
    },
    /// `file` is as for `State`.
    Waiters {
        file: Option<String>,
    },
    Savings,
    /// One pass of a refresh.
    Refresh {
        exports: std::collections::BTreeSet<String>,
        is_last: bool,
    },
}

impl Rpc for Query {
    const TOPIC: Topic = Topic::Administration;
    const TIMEOUT: Duration = Duration::from_secs(2);
    type Response = Bytes;
    type RequestEncoding = Self;
    type ResponseEncoding = Raw;
}

impl Encoding<Self> for Query {
    fn encode(query: &Self) -> Bytes {
        serde_json::to_vec(query).unwrap_or_default().into()
    }

    fn decode(bytes: &Bytes) -> Option<Self> {
        serde_json::from_slice(bytes).ok()
    }
}

#[async_trait]
pub(super) trait Responder: Send + Sync {
    async fn answer(&self, queries: &Queries, query: Query) -> serde_json::Result<Value>;
}

/// Sends queries, and passes those that it receives to a responder.
pub(super) struct Queries {
    pub(super) admin: Admin,
    pub(super) jobs: JobContext,
    day: parking_lot::Mutex<Day>,
    responder: Box<dyn Responder>,
}

impl std::fmt::Debug for Queries {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Queries").finish_non_exhaustive()
    }
}

impl Queries {
    /// Answers peers for as long as the result exists.
    pub(super) fn start(admin: Admin, jobs: JobContext, responder: Box<dyn Responder>) -> Arc<Self> {
        let queries = Arc::new(Self { admin, jobs, day: Default::default(), responder });
        if let Some(cluster) = &queries.admin.cluster {
            let handler = rpc::handler(Arc::new(QueryHandler(Arc::downgrade(&queries))));
            cluster.register(Topic::Operators, handler.clone());
            cluster.register(Query::TOPIC, handler);
        }
        queries
    }

    pub(super) fn me(&self) -> u64 {
        self.admin.server.home().node.0
    }

    /// This node's savings. Must be called every few minutes.
    pub(super) fn savings(&self) -> Savings {
        let mut day = self.day.lock();
        day.record(self.admin.server.now().0, Savings::of(&self.admin))
    }

    /// The other nodes that have not failed.
    pub(super) fn peers(&self) -> Vec<u64> {
        let view = self.admin.cluster.as_ref().and_then(|cluster| cluster.view.borrow().clone());
        view.map(|view| PeerSet::Live.in_view(&view).map(|(node, _)| node.0).collect()).unwrap_or_default()
    }

    pub(super) async fn ask_all<T: DeserializeOwned>(&self, query: &Query, timeout: Duration) -> Responses<T> {
        let nodes = [self.me()].into_iter().chain(self.peers());
        let calls: Vec<_> = nodes.map(|node| async move { (node, self.ask(node, query, timeout).await) }).collect();
        stream::iter(calls).buffer_unordered(CONCURRENCY).collect().await
    }

    pub(super) async fn ask<T: DeserializeOwned>(
        &self,
        node: u64,
        query: &Query,
        timeout: Duration,
    ) -> Result<T, String> {
        let response = match self.admin.cluster.as_ref().filter(|_| node != self.me()) {
            None => self.answer(query.clone()).await.and_then(serde_json::from_value),
            Some(cluster) => {
                match cluster.control.call(NodeId(node), Query::TOPIC, Query::encode(query), timeout).await {
                    Ok(response) => serde_json::from_slice(&response),
                    Err(error) if error.is_unknown_topic() => return Err(STARTING.into()),
                    Err(CallError::NotSent(reason) | CallError::Unknown(reason)) => return Err(reason),
                }
            }
        };
        response.map_err(|error| format!("cannot decode its response: {error}"))
    }

    async fn answer(&self, query: Query) -> serde_json::Result<Value> {
        self.responder.answer(self, query).await
    }
}

struct QueryHandler(Weak<Queries>);

#[async_trait]
impl Service<Query> for QueryHandler {
    async fn handle(&self, from: NodeId, query: Query) -> Option<Bytes> {
        if let Query::Drain = query {
            tracing::info!(by = from.0, "drain requested through another node");
        }
        let response = self.0.upgrade()?.answer(query).await.ok()?;
        serde_json::to_vec(&response).ok().map(Bytes::from)
    }
}

/// Splits responses into the answers and the errors of the nodes that gave none.
pub(super) fn partition<T>(responses: Responses<T>) -> (Vec<(u64, T)>, Vec<NodeError>) {
    let (mut answers, mut errors) = (Vec::new(), Vec::new());
    for (node, response) in responses {
        match response {
            Ok(answer) => answers.push((node, answer)),
            Err(error) => errors.push(NodeError { node, error }),
        }
    }
    (answers, errors)
}

/// A node whose part is missing from a result.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct NodeError {
    pub node: u64,
    pub error: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queries_have_the_json_of_the_previous_release() {
        for (query, json) in [
            (Query::Live { into_ms: 5 }, r#"{"live":{"into_ms":5}}"#),
            (Query::Doctor { interval_ms: 7 }, r#"{"doctor":{"interval_ms":7}}"#),
            (Query::Drain, r#""drain""#),
        ] {
            assert_eq!(serde_json::to_string(&query).unwrap(), json);
        }
    }
}
