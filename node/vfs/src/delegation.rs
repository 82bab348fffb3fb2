//! The interfaces between the server, which grants delegations, and the cluster, which recalls them before a mutation.
//!
//! A delegation is recorded in two tables. The home node's server has its stateid and checks it against the opens of
//! that node's clients. In a cluster, the [`DelegationRegistry`] also has a [`DelegationRecord`], by which any node
//! finds the holder. Both tables apply the same [`RecallCooldown`].
//!
//! The trait methods implement these operations:
//!
//! | Operation | Method |
//! |---|---|
//! | register, unregister | [`DelegationRegistry::keep`], [`DelegationRegistry::returned`] |
//! | recall one delegation | [`DelegationHost::take_back`] |
//! | confirm a recall | [`DelegationHost::sees_to`] |
//! | recall all delegations of a file | [`DelegationRegistry::clear`] |
//! | locate a client, check for orphaned clients | [`DelegationHost::whereabouts`], [`DelegationHost::are_strays`] |

use std::{
    collections::HashMap,
    fmt,
    hash::{BuildHasher, Hash},
    time::Instant,
};

use async_trait::async_trait;
use bytes::Bytes;
use forebay_proto::cluster::{FileKey, NodeId};
use serde::{Deserialize, Serialize};

/// How long a file owner waits for an unreachable holder before it revokes a delegation.
pub const UNREACHABLE_HOLDER_WAIT_MS: u64 = 15_000;

/// How long a file is not delegated after a recall. Clients that share it would only wait for one recall after another.
pub const RECALL_COOLDOWN_MS: u64 = 30_000;
/// Size at which an [`ExpiringSet`] starts to prune expired entries. It prunes again at each higher power of two.
const PRUNE_THRESHOLD: usize = 4_096;

/// The files that must not be delegated because they were recalled recently.
pub type RecallCooldown<K, S> = ExpiringSet<K, S, RECALL_COOLDOWN_MS>;

/// A set whose keys expire `LIFETIME_MS` after their last insertion. `S` is the hasher, and `now` is in milliseconds of
/// a monotonic clock.
#[derive(Debug)]
pub struct ExpiringSet<K, S, const LIFETIME_MS: u64> {
    expiries: HashMap<K, u64, S>,
}

impl<K, S: Default, const LIFETIME_MS: u64> Default for ExpiringSet<K, S, LIFETIME_MS> {
    fn default() -> Self {
        Self { expiries: HashMap::default() }
    }
}

impl<K: Eq + Hash, S: BuildHasher, const LIFETIME_MS: u64> ExpiringSet<K, S, LIFETIME_MS> {
    /// Adds a key, or restarts its lifetime.
    pub fn insert(&mut self, key: K, now: u64) {
        if self.expiries.len() >= PRUNE_THRESHOLD && self.expiries.len().is_power_of_two() {
            self.expiries.retain(|_, expiry| *expiry > now);
        }
        self.expiries.insert(key, now + LIFETIME_MS);
    }

    /// Whether the key was inserted and has not expired.
    pub fn contains(&self, key: &K, now: u64) -> bool {
        self.expiries.get(key).is_some_and(|expiry| now < *expiry)
    }
}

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
    pub reserved: Reserved<bool>,
    /// The delegation was revoked, and the holder may not know that yet.
    pub is_revoked: bool,
}

/// A field without meaning, which keeps the positions of the others in messages between releases.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reserved<T>(T);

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

    /// Whether any client that may hold delegations has no home node.
    fn are_strays(&self) -> bool;
}

/// The cluster's side: records delegations, so that a mutation at any node finds them.
#[async_trait]
pub trait DelegationRegistry: fmt::Debug + Send + Sync {
    /// Registers a delegation at the nodes that would recall it. With `None` the server must not grant it.
    async fn keep(&self, file: FileKey, client: u64, payload: Bytes) -> Option<Registration>;

    /// Unregisters a delegation.
    fn returned(&self, returned: DelegationReturn);

    /// Whether [`Self::claim`] at another node could still find a delegation that the client has returned here.
    fn has_pending_returns(&self, _client: u64) -> bool {
        false
    }

    /// Waits until the client [has no pending returns](Self::has_pending_returns) from before this call.
    async fn flush_returns(&self, _client: u64) {}

    /// Collects the delegations of an adopted client. Later recalls come to this node.
    async fn claim(&self, client: u64) -> ClaimedDelegations;

    /// Recalls all delegations of a file and blocks new ones for a while, before a lock is granted. On `false` the
    /// caller retries.
    async fn clear(&self, file: FileKey) -> bool;
}

#[cfg(test)]
mod tests {
    use std::hash::RandomState;

    use super::*;

    type Set = ExpiringSet<usize, RandomState, 100>;

    #[test]
    fn key_expires_one_lifetime_after_its_last_insertion() {
        let mut set = Set::default();
        set.insert(1, 1_000);
        assert!(set.contains(&1, 1_099) && !set.contains(&1, 1_100) && !set.contains(&2, 1_000));
        set.insert(1, 1_050);
        assert!(set.contains(&1, 1_149) && !set.contains(&1, 1_150));
    }

    #[test]
    fn pruning_removes_only_expired_keys() {
        let mut set = Set::default();
        (1..PRUNE_THRESHOLD).for_each(|key| set.insert(key, 0));
        set.insert(0, 50);
        set.insert(PRUNE_THRESHOLD, 100);
        assert_eq!(set.expiries.len(), 2);
        assert!(set.contains(&0, 100) && set.contains(&PRUNE_THRESHOLD, 100));
    }
}
