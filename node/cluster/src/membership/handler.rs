//! Handles the heartbeats and address announcements of other nodes.
//!
//! Only the leader renews a lease. Any node handles an announcement, and reports a removal only after a linearizable
//! read.

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use forebay_meta::{
    Command, Reply,
    state::{NodeDescription, NodeId},
};

use super::{
    announce::{ANNOUNCED, REMOVED},
    leader::Leader,
};
use crate::control::Handler;

/// Handles heartbeats (a four-byte boot epoch) and address announcements (any other length).
pub(super) struct MembershipHandler(pub(super) Arc<Leader>);

#[async_trait]
impl Handler for MembershipHandler {
    async fn answer(&self, from: NodeId, message: Bytes) -> Option<Bytes> {
        let Ok(epoch) = message[..].try_into().map(u32::from_be_bytes) else {
            let (description, rest) = postcard::take_from_bytes::<NodeDescription>(&message).ok()?;
            let reply = if rest.is_empty() { self.update_address(from, description).await } else { return None };
            return Some(Bytes::copy_from_slice(&[reply]));
        };
        let is_renewed = self.0.metadata.group().status().leads && self.0.on_heartbeat(from, epoch).await;
        Some(Bytes::copy_from_slice(&[u8::from(is_renewed)]))
    }
}

impl MembershipHandler {
    /// Updates a node's address in the metadata store on its behalf, since the leader cannot reach it.
    async fn update_address(&self, node: NodeId, description: NodeDescription) -> u8 {
        let metadata = &self.0.metadata;
        let current =
            metadata.read_linearizable(|state| state.nodes.node(node).map(|record| record.description.clone()));
        match current.await {
            Ok(None) => REMOVED,
            Ok(Some(current)) if current == description => ANNOUNCED,
            Ok(Some(_)) => match metadata.propose(Command::Join { node, description }).await {
                Ok(Reply::Done) => ANNOUNCED,
                _ => 0,
            },
            Err(_) => 0,
        }
    }
}
