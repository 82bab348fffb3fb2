//! Control RPCs between nodes, carried on the same port as the metadata store's Raft traffic.
//!
//! [`Control`] sends requests, and a [`Handler`] handles those of one [`Topic`]. Payloads are opaque here;
//! [`crate::rpc`] gives them their types and encodings.

use std::{collections::HashMap, fmt, sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use forebay_meta::{MetadataStore, state::NodeId};
use parking_lot::RwLock;

/// Maximum size of a request or response. Fits a directory page or the data of a small file, with its metadata.
pub const MESSAGE_MAX: usize = 4 << 20;

/// Selects the handler of a message. Number 5 is retired.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
#[repr(u32)]
pub enum Topic {
    /// Announcements of a node's addresses.
    Life = 1,
    /// Cache coherence: requests to file owners, and invalidation of grants.
    Files = 2,
    /// Opens and locks.
    State = 3,
    Exports = 4,
    /// Three of the queries of [`Topic::Administration`], which release 0.4.0 sends here.
    Operators = 6,
    /// Duplicate detection for non-idempotent calls.
    Duplicates = 7,
    /// The addresses at which pNFS clients reach a node.
    Devices = 8,
    /// Delegations.
    Kept = 9,
    /// Kerberos contexts of authenticated clients.
    Kerberos = 10,
    /// File versions that a node has seen at the source.
    Invalidation = 11,
    /// Mutations that a node still has in flight to a source.
    Fencing = 12,
    /// The highest cluster version that a node supports.
    Version = 13,
    /// Queries and commands of operators that concern every node.
    Administration = 14,
    /// The handover of floating addresses, and their lists of connections.
    Addresses = 15,
    /// The expiry of cached metadata on all nodes.
    Expiry = 16,
    /// Heartbeats that report what a node reaches, and the probes for that.
    Health = 17,
    /// File versions that have the data of an earlier version.
    Inheritance = 18,
    /// Which chunks a node has.
    Holdings = 19,
    /// Offers of chunks: second copies, and those of a node that leaves.
    Transfers = 20,
    /// Requests to the keeper of source locks.
    SourceLocks = 21,
    /// The targets of symbolic links that a node has cached.
    Links = 22,
}

/// Why a call returned no response.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    /// The request was certainly not processed.
    #[error("not sent: {0}")]
    NotSent(String),
    /// The request may have been processed.
    #[error("no response: {0}")]
    Unknown(String),
}

/// The refusal of a message on a topic that the receiver has no handler for. Released nodes send this text.
pub(crate) const UNKNOWN_TOPIC: &str = "nobody answers on this topic yet";

impl CallError {
    /// Whether the node was reached and has no handler for the topic: it is starting, or runs the previous release.
    pub fn is_unknown_topic(&self) -> bool {
        matches!(self, Self::NotSent(reason) if reason.contains(UNKNOWN_TOPIC))
    }
}

/// Sends messages to other nodes.
#[async_trait]
pub trait Control: Send + Sync + 'static {
    /// Sends a request to node `to` over a mutually authenticated connection and returns the response.
    ///
    /// # Errors
    /// The call fails, or no response arrives within `timeout`.
    async fn call(&self, to: NodeId, topic: Topic, message: Bytes, timeout: Duration) -> Result<Bytes, CallError>;
}

#[async_trait]
pub trait Handler: Send + Sync + 'static {
    /// Handles a request from the authenticated node `from`. Returns `None` for a malformed request, which is counted
    /// and reported to the sender as an error.
    async fn answer(&self, from: NodeId, message: Bytes) -> Option<Bytes>;
}

/// The request handlers, by topic.
#[derive(Default)]
pub struct Handlers(RwLock<HashMap<u32, Arc<dyn Handler>>>);

impl Handlers {
    /// Sets the handler of `topic`, replacing any previous one.
    pub fn register(&self, topic: Topic, handler: Arc<dyn Handler>) {
        self.0.write().insert(topic as u32, handler);
    }

    /// Returns the handler of a topic number as received. A newer release may send numbers that are unknown here.
    pub fn find(&self, topic: u32) -> Option<Arc<dyn Handler>> {
        self.0.read().get(&topic).cloned()
    }
}

/// This node's handle on the cluster: its ID and boot epoch, the metadata store and control RPCs.
#[derive(Clone)]
pub struct ThisNode {
    pub me: NodeId,
    pub epoch: u32,
    /// The metadata store.
    pub plane: MetadataStore,
    /// Sends requests to other nodes.
    pub control: Arc<dyn Control>,
    pub answerers: Arc<Handlers>,
}

impl ThisNode {
    /// Sets the handler for other nodes' requests on `topic`.
    pub fn register(&self, topic: Topic, handler: Arc<dyn Handler>) {
        self.answerers.register(topic, handler);
    }
}

impl fmt::Debug for ThisNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ThisNode").field("me", &self.me).field("epoch", &self.epoch).finish_non_exhaustive()
    }
}
