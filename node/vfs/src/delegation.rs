//! The interfaces between the server, which grants delegations, and the cluster, which recalls them before a mutation.

use std::{fmt, time::Instant};

use async_trait::async_trait;
use bytes::Bytes;
use forebay_proto::cluster::{FileKey, NodeId};
use serde::{Deserialize, Serialize};

/// A delegation, as the cluster records it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DelegationRecord {
    pub file: FileKey,
    pub client: u64,
    /// The holder's home node, which has its callback channel.
    pub home: NodeId,
    /// Increases with each delegation of this file to this client.
    pub number: u64,
    /// Opaque data from which a home node can rebuild and recall the delegation.
    pub what: Bytes,
    /// It is a write delegation, so the holder may have data that the source lacks.
    pub is_to_write: bool,
    /// The delegation was revoked, and the holder may not know that yet.
    pub is_revoked: bool,
}

/// The end of a delegation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DelegationReturn {
    pub file: FileKey,
    pub client: u64,
    pub number: u64,
    /// The delegation was revoked. A node that adopts the client must report that to it.
    pub is_revoked: bool,
}

/// The progress of a recall.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecallStatus {
    /// The client no longer holds the delegation.
    Returned,
    /// The recall is in progress.
    Asked,
    /// The client is not at this node, or is about to leave it.
    NotHere,
}

/// The result of registering a delegation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Registration {
    /// Identifies the delegation in its [`DelegationReturn`].
    pub number: u64,
    /// No other client has changed the file since this time, so attributes requested after it are valid for the holder.
    pub unchanged_since: Instant,
}

/// The home node of a delegation holder.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientLocation {
    At(NodeId),
    /// The client's node has failed, and no other has adopted it yet.
    Nowhere,
    /// This node's replica of the metadata store has no record of the client.
    Gone,
}

/// The delegations of a client that this node adopts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClaimedDelegations {
    pub kept: Vec<DelegationRecord>,
    /// The list is known to be complete.
    pub is_whole: bool,
}

/// The server's side: recalls delegations from this node's clients.
#[async_trait]
pub trait DelegationHost: Send + Sync {
    /// Recalls a delegation, and waits briefly for its return.
    async fn take_back(&self, record: &DelegationRecord) -> RecallStatus;

    /// Confirms that a mutation by a client of this node does not conflict with a delegation.
    /// [`RecallStatus::Returned`] means that the delegation is gone, or that only its holder is changing the file.
    fn sees_to(&self, record: &DelegationRecord) -> RecallStatus;

    fn whereabouts(&self, client: u64) -> ClientLocation;

    /// The clients' lease time. The holder of a write delegation has that long to reach another node after a failover.
    fn lease_ms(&self) -> u64 {
        0
    }

    /// Whether any client that may hold delegations has no home node.
    fn are_strays(&self) -> bool;
}

/// The cluster's side: records delegations, so that a mutation at any node finds them.
#[async_trait]
pub trait DelegationRegistry: fmt::Debug + Send + Sync {
    /// Registers a delegation at the nodes that would recall it. With `None` the server must not grant it.
    async fn keep(&self, file: FileKey, client: u64, payload: Bytes, is_write: bool) -> Option<Registration>;

    /// Whether any node may have granted a write delegation.
    fn are_written(&self) -> bool;

    /// Whether a client other than `requester` holds a write delegation of the file, according to this node's own
    /// records.
    fn is_written(&self, file: FileKey, requester: Option<u64>) -> bool;

    /// Waits until clients other than `requester` have flushed their buffered writes of these files. On `false` the
    /// caller retries.
    async fn sent(&self, files: &[FileKey], requester: Option<u64>) -> bool;

    /// The files that another client has recently held a write delegation of. The caller must call
    /// [`DelegationRegistry::sent`] and then fetch their attributes again.
    async fn were_written(&self, files: &[FileKey], requester: Option<u64>) -> Vec<FileKey>;

    /// Unregisters a delegation.
    fn returned(&self, returned: DelegationReturn);

    /// Collects the delegations of an adopted client. Later recalls come to this node.
    async fn claim(&self, client: u64) -> ClaimedDelegations;

    /// Recalls all delegations of a file and blocks new ones for a while, before a lock is granted. On `false` the
    /// caller retries.
    async fn clear(&self, file: FileKey) -> bool;
}
