//! The cluster versions that nodes support, and the step to [`BASE_VERSION`] with which a node of this release starts.

use std::time::{Duration, Instant};

use anyhow::bail;
use async_trait::async_trait;
use forebay_meta::{
    Command,
    state::{BASE_VERSION, Feature, LATEST_VERSION, NodeId},
};
use futures_util::future::join_all;

use super::HEARTBEAT_RETRY;
use crate::{
    control::{CallError, Control, ThisNode, Topic},
    rpc::{self, Empty, Postcard, Rpc, Service},
};

/// A node that lacks [`Topic::Version`] for longer than this runs release 0.1.0. One of 0.3.0 lacks it while it starts.
const START_TIME_MAX: Duration = Duration::from_secs(10);

/// What to do about a node of a release before 0.3.0.
const UPGRADE_STEP: &str = "upgrade all nodes to 0.3.0 first, or stop them all and start them with this release";

#[derive(Debug, Default)]
pub(super) struct VersionRequest;

impl Rpc for VersionRequest {
    const TOPIC: Topic = Topic::Version;
    const TIMEOUT: Duration = Duration::from_secs(2);
    type Response = u32;
    type RequestEncoding = Empty;
    type ResponseEncoding = Postcard;
}

pub(super) struct Advertisement;

#[async_trait]
impl Service<VersionRequest> for Advertisement {
    async fn handle(&self, _from: NodeId, _request: VersionRequest) -> Option<u32> {
        Some(LATEST_VERSION)
    }
}

/// The highest cluster version that another node supports.
///
/// # Errors
/// It does not respond.
pub async fn version_of_peer(control: &dyn Control, node: NodeId) -> Result<u32, CallError> {
    rpc::call(control, node, &VersionRequest).await
}

impl ThisNode {
    /// The highest cluster version that a node supports.
    ///
    /// # Errors
    /// It does not respond.
    pub async fn version_of(&self, node: NodeId) -> Result<u32, CallError> {
        if node == self.me { Ok(LATEST_VERSION) } else { version_of_peer(&*self.control, node).await }
    }

    /// Raises the cluster to [`BASE_VERSION`], once each running node has shown that it supports that or has lost its lease.
    ///
    /// # Errors
    /// A node runs a release before 0.3.0.
    pub(super) async fn reach_base_version(&self) -> anyhow::Result<()> {
        let began = Instant::now();
        while !self.plane.read(|state| state.supports(Feature::Base)) {
            let checked: Vec<_> = self.plane.read(|state| state.running_nodes().collect());
            let versions = join_all(checked.iter().map(|(node, _)| self.version_of(*node))).await;
            let is_older = |version: &Result<u32, CallError>| match version {
                Ok(version) => *version < BASE_VERSION,
                Err(error) => error.is_unknown_topic() && began.elapsed() > START_TIME_MAX,
            };
            if let Some(((node, _), _)) = checked.iter().zip(&versions).find(|(_, version)| is_older(version)) {
                let address = self.plane.read(|state| state.nodes.node(*node).map(|it| it.description.control.clone()));
                bail!("node {} ({}) runs a release before 0.3.0; {UPGRADE_STEP}", node.0, address.unwrap_or_default());
            }
            if versions.iter().all(Result::is_ok) {
                tracing::info!(version = BASE_VERSION, "raising the cluster version");
                // The loop finds out whether this has succeeded.
                let _ = self.plane.propose(Command::Finalize { version: BASE_VERSION, checked }).await;
            }
            tokio::time::sleep(HEARTBEAT_RETRY).await;
        }
        Ok(())
    }
}
