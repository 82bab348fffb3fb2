//! Handles the heartbeats and address announcements of other nodes.
//!
//! Only the leader renews a lease. Any node handles an announcement, and reports a removal only after a linearizable
//! read.

use std::sync::Arc;

use async_trait::async_trait;
use forebay_meta::{
    Command, Reply,
    state::{NodeDescription, NodeId},
};

use super::{
    leader::Leader,
    messages::{HealthRequest, HeartbeatReply, MembershipRequest, MembershipResponse},
};
use crate::rpc::Service;

pub(super) struct MembershipHandler(pub(super) Arc<Leader>);

#[async_trait]
impl Service<MembershipRequest> for MembershipHandler {
    async fn handle(
        &self,
        from: NodeId,
        MembershipRequest(description): MembershipRequest,
    ) -> Option<MembershipResponse> {
        Some(self.update_address(from, description).await)
    }
}

#[async_trait]
impl Service<HealthRequest> for MembershipHandler {
    async fn handle(&self, from: NodeId, request: HealthRequest) -> Option<Option<HeartbeatReply>> {
        Some(match request {
            HealthRequest::Ping => None,
            HealthRequest::Heartbeat(report) => self.0.on_report(from, report).await,
        })
    }
}

impl MembershipHandler {
    /// Updates a node's address in the metadata store on its behalf, since the leader cannot reach it.
    async fn update_address(&self, node: NodeId, description: NodeDescription) -> MembershipResponse {
        let metadata = &self.0.metadata;
        let current =
            metadata.read_linearizable(|state| state.nodes.node(node).map(|record| record.description.clone()));
        match current.await {
            Ok(None) => MembershipResponse::Removed,
            // The node has set its weight since it made this description.
            Ok(Some(current)) if current == NodeDescription { weight: current.weight, ..description.clone() } => {
                MembershipResponse::Done
            }
            Ok(Some(NodeDescription { weight, .. })) => match metadata
                .propose(Command::Join { node, description: NodeDescription { weight, ..description } })
                .await
            {
                Ok(Reply::Done) => MembershipResponse::Done,
                _ => MembershipResponse::Failed,
            },
            Err(_) => MembershipResponse::Failed,
        }
    }
}
