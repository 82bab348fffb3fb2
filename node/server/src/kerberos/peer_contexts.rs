//! Shares GSS contexts between nodes.
//!
//! A client creates a context over a separate connection, which the load balancer may send to another node than its
//! calls. The keys travel over the cluster's encrypted control connections.

use std::{
    sync::{Arc, Weak},
    time::{Duration, Instant},
};

use async_trait::async_trait;
use bytes::Bytes;
use forebay_cluster::{
    codec::{decode, encode},
    control::{Control, Handler, MESSAGE_MAX, ThisNode, Topic},
};
use forebay_meta::{MetadataStore, state::NodeState};
use serde::{Deserialize, Serialize};

use super::{Handle, Kerberos};
use crate::users::UserKey;

/// Timeout of a request to another node. After it the client has to create a new context.
const RPC_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone, Debug, Serialize, Deserialize)]
enum Request {
    /// Requests the context with this handle.
    Context(Handle),
}

/// A context in the form in which nodes exchange it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ExportedContext {
    pub context: Vec<u8>,
    pub principal: String,
    /// The principal's local user name at the node that created the context.
    pub local: Option<String>,
    /// The remaining lifetime.
    pub seconds: u64,
}

/// Fetches contexts from other nodes.
pub struct PeerContexts {
    metadata: MetadataStore,
    control: Arc<dyn Control>,
    epoch: u32,
}

impl std::fmt::Debug for PeerContexts {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PeerContexts").field("epoch", &self.epoch).finish_non_exhaustive()
    }
}

impl PeerContexts {
    pub fn start(node: &ThisNode, kerberos: &Arc<Kerberos>) -> Self {
        node.register(Topic::Kerberos, Arc::new(ContextHandler(Arc::downgrade(kerberos))));
        Self { metadata: node.plane.clone(), control: node.control.clone(), epoch: node.epoch }
    }

    /// Fetches a context from the node that created it, if that node is alive and still has it.
    pub async fn fetch(&self, handle: Handle) -> Option<ExportedContext> {
        let epoch = u32::from_be_bytes(*handle.first_chunk()?);
        let of_epoch = |state: &forebay_meta::State| {
            let mut live = state.nodes.iter().filter(|(_, node)| node.state != NodeState::Lost);
            live.find(|(_, node)| node.epoch == epoch).map(|(id, _)| id)
        };
        if epoch == self.epoch {
            return None;
        }
        let creator = match self.metadata.read(of_epoch) {
            Some(creator) => creator,
            // The node may have just started. Catch up, because a client whose context is unknown tries only twice.
            None => {
                self.metadata.catch_up().await.ok()?;
                self.metadata.read(of_epoch)?
            }
        };
        let reply = self.control.call(creator, Topic::Kerberos, encode(&Request::Context(handle)), RPC_TIMEOUT).await;
        decode::<Option<ExportedContext>>(&reply.ok()?, MESSAGE_MAX)?
    }
}

/// The handler for [`Topic::Kerberos`].
struct ContextHandler(Weak<Kerberos>);

#[async_trait]
impl Handler for ContextHandler {
    async fn answer(&self, _from: forebay_meta::state::NodeId, message: Bytes) -> Option<Bytes> {
        let Request::Context(handle) = decode(&message, MESSAGE_MAX)?;
        let peer = self.0.upgrade()?.find_local(&handle);
        let exported = peer.map(|peer| ExportedContext {
            context: peer.exported.to_vec(),
            principal: String::from_utf8_lossy(&peer.principal).into_owned(),
            local: peer
                .local
                .as_ref()
                .and_then(|key| if let UserKey::Name(name) = key { Some(name.to_string()) } else { None }),
            seconds: peer.expires.saturating_duration_since(Instant::now()).as_secs(),
        });
        Some(encode(&exported))
    }
}
