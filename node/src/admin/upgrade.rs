//! The state of a rolling upgrade, and its finalisation: `GET /v1/upgrade`, `POST /v1/upgrade/finalize`.

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use axum::{
    Json,
    extract::State,
    http::{HeaderMap, StatusCode},
};
use forebay_cluster::{
    control::{ThisNode, Topic},
    rpc::{self, Empty, Postcard, Rpc, Service},
};
use forebay_meta::{
    Command, MetadataStore, Reply,
    state::{FIRST_VERSION, LATEST_VERSION, NodeId},
};
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};

use super::{AdminState, cache::Refusal};
use crate::config::ExportConfig;

/// Asks a node for the highest cluster version that it supports.
#[derive(Debug, Default)]
struct VersionRequest;

impl Rpc for VersionRequest {
    const TOPIC: Topic = Topic::Version;
    const TIMEOUT: Duration = Duration::from_secs(2);
    type Response = u32;
    type RequestEncoding = Empty;
    type ResponseEncoding = Postcard;
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct UpgradeStatus {
    /// The finalised version.
    pub(crate) cluster_version: u32,
    /// The highest version that the answering node supports.
    pub(crate) latest_version: u32,
    /// The running nodes, and voters that are lost.
    pub(crate) nodes: Vec<NodeVersion>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NodeVersion {
    pub(crate) node: u64,
    pub(crate) epoch: u32,
    /// The highest version that it supports. `None`: it did not answer.
    pub(crate) supports: Option<u32>,
}

impl UpgradeStatus {
    /// Why the upgrade cannot be finalised yet.
    pub(crate) fn obstacles(&self) -> Vec<String> {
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

struct Advertisement;

#[async_trait]
impl Service<VersionRequest> for Advertisement {
    async fn handle(&self, _from: NodeId, _request: VersionRequest) -> Option<u32> {
        Some(LATEST_VERSION)
    }
}

/// Makes this node answer which version it supports.
pub(crate) fn advertise(node: &ThisNode) {
    node.register_service(Arc::new(Advertisement));
}

/// Refuses an export whose options a node of an earlier release could not parse.
pub(crate) fn check_options(store: &MetadataStore, export: &ExportConfig) -> Result<(), String> {
    match export.gated_options().find(|(_, feature)| !store.read(|state| state.supports(*feature))) {
        Some((option, _)) => {
            Err(format!("{option} is unavailable until the upgrade is finalised: run `forebay upgrade finalize`"))
        }
        None => Ok(()),
    }
}

pub(super) async fn status(State(admin): State<AdminState>) -> Json<UpgradeStatus> {
    Json(collect(&admin).await)
}

async fn collect(admin: &AdminState) -> UpgradeStatus {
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
        let supports = match admin.cluster.as_ref().filter(|_| node != me.node) {
            None => Some(LATEST_VERSION),
            Some(cluster) => match rpc::call(&*cluster.control, node, &VersionRequest).await {
                Ok(version) => Some(version),
                Err(error) => error.is_unknown_topic().then_some(FIRST_VERSION),
            },
        };
        NodeVersion { node: node.0, epoch, supports }
    };
    UpgradeStatus {
        cluster_version,
        latest_version: LATEST_VERSION,
        nodes: join_all(processes.into_iter().map(query)).await,
    }
}

pub(super) async fn finalize(
    State(admin): State<AdminState>,
    headers: HeaderMap,
) -> Result<Json<UpgradeStatus>, Refusal> {
    admin.access.authorize(&headers)?;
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
