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
    control::{Answerer, Control, MESSAGE_MAX, ThisNode, Topic},
    form::{decode, encode},
};
use forebay_meta::{MetadataStore, state::NodeState};
use serde::{Deserialize, Serialize};

use super::{Handle, Kerberos};
use crate::users::Who;

/// Timeout of a request to another node. After it the client has to create a new context.
const ASK: Duration = Duration::from_secs(2);

#[derive(Clone, Debug, Serialize, Deserialize)]
enum Question {
    /// Requests the context with this handle.
    Context(Handle),
}

/// A context in the form in which nodes exchange it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Exported {
    pub context: Vec<u8>,
    pub principal: String,
    /// The principal's local user name at the node that created the context.
    pub local: Option<String>,
    /// The remaining lifetime.
    pub seconds: u64,
}

/// Fetches contexts from other nodes.
pub struct Others {
    plane: MetadataStore,
    control: Arc<dyn Control>,
    epoch: u32,
}

impl std::fmt::Debug for Others {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Others").field("epoch", &self.epoch).finish_non_exhaustive()
    }
}

impl Others {
    pub fn begin(node: &ThisNode, kerberos: &Arc<Kerberos>) -> Self {
        node.register(Topic::Kerberos, Arc::new(Answers(Arc::downgrade(kerberos))));
        Self { plane: node.plane.clone(), control: node.control.clone(), epoch: node.epoch }
    }

    /// Fetches a context from the node that created it, if that node is alive and still has it.
    pub async fn ask(&self, handle: Handle) -> Option<Exported> {
        let epoch = u32::from_be_bytes(*handle.first_chunk()?);
        let of_epoch = |state: &forebay_meta::State| {
            let mut there = state.nodes.iter().filter(|(_, node)| node.state != NodeState::Lost);
            there.find(|(_, node)| node.epoch == epoch).map(|(id, _)| id)
        };
        if epoch == self.epoch {
            return None;
        }
        let maker = match self.plane.read(of_epoch) {
            Some(maker) => maker,
            // The node may have just started. Catch up, because a client whose context is unknown tries only twice.
            None => {
                self.plane.catch_up().await.ok()?;
                self.plane.read(of_epoch)?
            }
        };
        let answer = self.control.call(maker, Topic::Kerberos, encode(&Question::Context(handle)), ASK).await;
        decode::<Option<Exported>>(&answer.ok()?, MESSAGE_MAX)?
    }
}

/// The handler for [`Topic::Kerberos`].
struct Answers(Weak<Kerberos>);

#[async_trait]
impl Answerer for Answers {
    async fn answer(&self, _from: forebay_meta::state::NodeId, message: Bytes) -> Option<Bytes> {
        let Question::Context(handle) = decode(&message, MESSAGE_MAX)?;
        let peer = self.0.upgrade()?.known(&handle);
        let exported = peer.map(|peer| Exported {
            context: peer.exported.to_vec(),
            principal: String::from_utf8_lossy(&peer.principal).into_owned(),
            local: peer
                .local
                .as_ref()
                .and_then(|who| if let Who::Name(name) = who { Some(name.to_string()) } else { None }),
            seconds: peer.ends.saturating_duration_since(Instant::now()).as_secs(),
        });
        Some(encode(&exported))
    }
}
