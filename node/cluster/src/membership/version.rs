//! The cluster versions that nodes support.

use std::time::Duration;

use async_trait::async_trait;
use forebay_meta::state::{LATEST_VERSION, NodeId};

use crate::{
    control::{CallError, ThisNode, Topic},
    rpc::{self, Empty, Postcard, Rpc, Service},
};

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

impl ThisNode {
    /// The highest cluster version that a node supports.
    ///
    /// # Errors
    /// It does not respond.
    pub async fn version_of(&self, node: NodeId) -> Result<u32, CallError> {
        if node == self.me { Ok(LATEST_VERSION) } else { rpc::call(&*self.control, node, &VersionRequest).await }
    }
}
