//! The state of a rolling upgrade, and its finalisation: `GET /v1/upgrade`, `POST /v1/upgrade/finalize`.

use axum::{Json, extract::State, http::StatusCode};
use forebay_meta::{
    Command, Reply,
    state::{LATEST_VERSION, NodeId},
};
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};

use super::{Admin, cache::Refusal};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpgradeStatus {
    /// The finalised version.
    pub cluster_version: u32,
    /// The highest version that the answering node supports.
    pub latest_version: u32,
    /// The running nodes, and voters that are lost.
    pub nodes: Vec<NodeVersion>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeVersion {
    pub node: u64,
    pub epoch: u32,
    /// The highest version that it supports. `None`: it did not answer.
    pub supports: Option<u32>,
}

impl UpgradeStatus {
    /// Why the upgrade cannot be finalised yet.
    pub fn obstacles(&self) -> Vec<String> {
        let obstacle = |node: &NodeVersion| match node.supports {
            None => Some(format!("node {} does not respond", node.node)),
            Some(version) if version < self.latest_version => {
                Some(format!("node {} runs an earlier release", node.node))
            }
            Some(_) => None,
        };
        self.nodes.iter().filter_map(obstacle).collect()
    }
}

pub(super) async fn status(State(admin): State<Admin>) -> Json<UpgradeStatus> {
    Json(collect(&admin).await)
}

async fn collect(admin: &Admin) -> UpgradeStatus {
    let (store, me) = (&admin.server.plane, admin.server.home());
    let (cluster_version, mut processes) =
        store.read(|state| (state.cluster_version(), state.running_nodes().collect::<Vec<_>>()));
    // A lost voter of an earlier release could not come back, and the quorum may need it.
    for voter in store.group().status().voters.into_iter().map(NodeId) {
        if processes.iter().all(|(node, _)| *node != voter) {
            processes.push((voter, if voter == me.node { me.epoch } else { 0 }));
        }
    }
    let query = async |(node, epoch): (NodeId, u32)| {
        let supports = match &admin.cluster {
            None => Some(LATEST_VERSION),
            Some(cluster) => cluster.version_of(node).await.ok(),
        };
        NodeVersion { node: node.0, epoch, supports }
    };
    UpgradeStatus {
        cluster_version,
        latest_version: LATEST_VERSION,
        nodes: join_all(processes.into_iter().map(query)).await,
    }
}

pub(super) async fn finalize(State(admin): State<Admin>) -> Result<Json<UpgradeStatus>, Refusal> {
    let unavailable =
        |error: String| Refusal(StatusCode::SERVICE_UNAVAILABLE, format!("the metadata store is unavailable: {error}"));
    let store = &admin.server.plane;
    store.catch_up().await.map_err(|error| unavailable(error.to_string()))?;
    let status = collect(&admin).await;
    if status.cluster_version >= LATEST_VERSION {
        return Ok(Json(status));
    }
    let obstacles = status.obstacles();
    if !obstacles.is_empty() {
        let reason =
            format!("cannot finalise the upgrade: {}. Upgrade or stop those nodes first", obstacles.join(", "));
        return Err(Refusal(StatusCode::CONFLICT, reason));
    }
    let checked = status.nodes.iter().map(|node| (NodeId(node.node), node.epoch)).collect();
    match store.propose(Command::Finalize { version: LATEST_VERSION, checked }).await {
        Ok(Reply::Refused(reason)) => Err(Refusal(StatusCode::CONFLICT, reason)),
        Ok(_) => {
            tracing::info!(version = LATEST_VERSION, "the upgrade is finalised");
            store.catch_up().await.map_err(|error| unavailable(error.to_string()))?;
            Ok(Json(UpgradeStatus { cluster_version: LATEST_VERSION, ..status }))
        }
        Err(error) => Err(unavailable(error.to_string())),
    }
}
