//! Queries and commands that the contacted node sends to all nodes, itself included.
//!
//! Messages are JSON, so that releases interoperate as far as possible. A node of an earlier release reports that it
//! does not know the topic.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use async_trait::async_trait;
use bytes::Bytes;
use forebay_cluster::{
    control::Topic,
    rpc::{Encoding, Raw, Rpc, Service},
};
use forebay_meta::state::NodeId;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::Value;

use super::{
    Admin,
    cache::{JobContext, Pass, Task, Verb},
    fanout::{self, Responses},
    savings::{Day, Savings},
};

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Query {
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
        filter: forebay_server::internal::CallFilter,
    },
    EndTrace {
        id: u64,
    },
    /// What the node has cached of the stripes that it owns.
    Presence {
        files: Vec<forebay_cache::internal::FileVersion>,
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
            cluster.register_service(Arc::new(QueryHandler(Arc::downgrade(&queries))));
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
        fanout::peers(self.admin.cluster.as_deref()).into_iter().map(|node| node.0).collect()
    }

    pub(super) async fn ask_all<T: DeserializeOwned>(&self, query: &Query, timeout: Duration) -> Responses<T> {
        let peers = fanout::ask_peers(self.admin.cluster.as_deref(), query, timeout);
        let (mut responses, own) = tokio::join!(peers, self.ask(self.me(), query, timeout));
        responses.insert(self.me(), own);
        responses
    }

    pub(super) async fn ask<T: DeserializeOwned>(
        &self,
        node: u64,
        query: &Query,
        timeout: Duration,
    ) -> Result<T, String> {
        if let Some(cluster) = self.admin.cluster.as_ref().filter(|_| node != self.me()) {
            return fanout::ask(cluster, NodeId(node), query, timeout).await;
        }
        let response = self.answer(query.clone()).await.and_then(serde_json::from_value);
        response.map_err(|error| format!("cannot decode its response: {error}"))
    }

    async fn answer(&self, query: Query) -> serde_json::Result<Value> {
        self.responder.answer(self, query).await
    }
}

struct QueryHandler(Weak<Queries>);

#[async_trait]
impl Service<Query> for QueryHandler {
    async fn handle(&self, _from: NodeId, query: Query) -> Option<Bytes> {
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
