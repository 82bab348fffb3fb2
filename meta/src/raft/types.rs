//! The openraft type configuration of the metadata store.
//!
//! These types are never stored in openraft's own serialisation; [`records`](super::records) defines the disk format.

use std::fmt;

use bytes::Bytes;
use openraft::{BasicNode, LogId, type_config::alias};
use serde::{Deserialize, Serialize};

/// A command encoded by the core. The log and the transport treat it as opaque.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommandBytes(pub Bytes);

/// A reply encoded by the core. It is empty for entries that are not commands.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplyBytes(pub Bytes);

// Entries get logged, and a command may be large or contain secrets, so `Debug` and `Display` show only its size.
impl fmt::Debug for CommandBytes {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "command of {} bytes", self.0.len())
    }
}

impl fmt::Display for CommandBytes {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, formatter)
    }
}

openraft::declare_raft_types!(
    /// The types of the metadata store's Raft group.
    pub Types:
        D = CommandBytes,
        R = ReplyBytes,
        NodeId = u64,
        Node = BasicNode,
);

/// A node's permanent ID. It is never reused, even if the node loses its log.
pub type NodeId = u64;
/// The index of a log entry and the leader that created it.
pub type LogIdOf = alias::LogIdOf<Types>;
/// A term and its leader or candidate.
pub type Vote = alias::VoteOf<Types>;
/// A log entry.
pub type Entry = alias::EntryOf<Types>;
/// A membership and the ID of the log entry that set it.
pub type StoredMembership = alias::StoredMembershipOf<Types>;
pub type Membership = openraft::Membership<NodeId, BasicNode>;
/// The last log ID and the membership that a snapshot covers.
pub type SnapshotMeta = alias::SnapshotMetaOf<Types>;
/// The term and node ID of the leader that created an entry.
pub(super) type LeaderId = openraft::impls::leader_id_adv::LeaderId<u64, NodeId>;

/// Builds a log ID from its parts.
pub(super) fn log_id(term: u64, node: NodeId, index: u64) -> LogIdOf {
    LogId::new(LeaderId { term, node_id: node }, index)
}
