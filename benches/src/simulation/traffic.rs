//! Message counts by kind and by node.
//!
//! Byte counts use the nodes' real encoding and exclude gRPC, TLS and TCP overhead.

use serde::Serialize;

/// The kind of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub enum Kind {
    /// A node lease renewal at the leader.
    NodeLease,
    /// A peer lease renewal from a grant holder to a file owner.
    Heartbeat,
    /// A new file owner checks whether a former one has completed the handoff.
    Release,
    /// An attribute request to the file owner.
    Question,
    /// The registration or release of a write intent.
    Hold,
    /// The invalidation of a grant.
    Recall,
    /// A metadata store command forwarded to the leader.
    Proposal,
}

impl Kind {
    pub const ALL: [Self; 7] =
        [Self::NodeLease, Self::Heartbeat, Self::Release, Self::Question, Self::Hold, Self::Recall, Self::Proposal];
}

/// Messages and their bytes. A request and its response count as two.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Count {
    pub messages: u64,
    pub bytes: u64,
}

impl Count {
    fn add(&mut self, bytes: usize) {
        self.messages += 1;
        self.bytes += bytes as u64;
    }
}

/// All counts of one phase.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Tally {
    /// Indexed like [`Kind::ALL`].
    pub kinds: [Count; Kind::ALL.len()],
    /// Traffic sent and received, indexed by node ID.
    pub nodes: Vec<Count>,
    /// Commands of the metadata store.
    pub proposals: u64,
    /// Their bytes in the log.
    pub log_bytes: u64,
    /// Rows that each node writes to its disk for them.
    pub rows: u64,
    pub row_bytes: u64,
    /// Log bytes of Raft membership entries.
    pub membership_bytes: u64,
    /// Cluster views that each node built.
    pub views: u64,
    /// How often a node skipped a ring epoch, after which it treats all files as moved.
    pub left_out: u64,
    /// Requests to the source.
    pub source: u64,
    /// Client operations. The next fields count the mutations among them and give their maximum latency.
    pub operations: u64,
    pub changes: u64,
    pub longest_ms: u64,
}

impl Tally {
    /// Counts a message from one node to another.
    pub fn count_message(&mut self, kind: Kind, (from, to): (u64, u64), bytes: usize) {
        self.kinds[kind as usize].add(bytes);
        for node in [from, to] {
            let index = node as usize;
            if self.nodes.len() <= index {
                self.nodes.resize(index + 1, Count::default());
            }
            self.nodes[index].add(bytes);
        }
    }

    pub fn of(&self, kind: Kind) -> Count {
        self.kinds[kind as usize]
    }

    /// All kinds together.
    pub fn all(&self) -> Count {
        let add = |sum: Count, count: &Count| Count {
            messages: sum.messages + count.messages,
            bytes: sum.bytes + count.bytes,
        };
        self.kinds.iter().fold(Count::default(), add)
    }
}
