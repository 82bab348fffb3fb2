//! Shares GSS contexts between nodes.
//!
//! A client creates a context over a separate connection, which the load balancer may send to another node than its
//! calls. The keys travel over the cluster's encrypted control connections.

use std::{
    sync::{Arc, Weak},
    time::{Duration, Instant},
};

use async_trait::async_trait;
use forebay_cluster::{
    control::{Control, ThisNode, Topic},
    rpc::{self, Postcard, Rpc, Service},
};
use forebay_meta::{
    MetadataStore,
    state::{NodeId, NodeState},
};
use serde::{Deserialize, Serialize};

use super::{Handle, Kerberos};
use crate::users::UserKey;

#[derive(Clone, Debug, Serialize, Deserialize)]
enum Request {
    /// Requests the context with this handle.
    Context(Handle),
}

impl Rpc for Request {
    const TOPIC: Topic = Topic::Kerberos;
    /// After a timeout the client has to create a new context.
    const TIMEOUT: Duration = Duration::from_secs(2);
    type Response = Option<ExportedContext>;
    type RequestEncoding = Postcard;
    type ResponseEncoding = Postcard;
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
pub(crate) struct PeerContexts {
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
    pub fn start(node: &ThisNode, kerberos: Weak<Kerberos>) -> Self {
        node.register_service(Arc::new(ContextHandler(kerberos)));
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
        rpc::call(&*self.control, creator, &Request::Context(handle)).await.ok()?
    }
}

/// The handler for [`Topic::Kerberos`].
struct ContextHandler(Weak<Kerberos>);

#[async_trait]
impl Service<Request> for ContextHandler {
    async fn handle(&self, _from: NodeId, request: Request) -> Option<Option<ExportedContext>> {
        let Request::Context(handle) = request;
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
        Some(exported)
    }
}
