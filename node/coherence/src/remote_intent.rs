//! Write intents that other nodes have on this node's objects.

use std::time::{Duration, Instant};

use forebay_meta::state::{FileKey, NodeId, NodeRecord, NodeState};
use forebay_vfs::ObjectId;

use super::{INTENT_TIMEOUT_MS, PEER_LEASE_MS, owner::IntentId};

/// Time after which another node's write intent expires.
pub const INTENT_TIMEOUT: Duration = Duration::from_millis(INTENT_TIMEOUT_MS);

/// Identifies another node's write intent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct RemoteIntentId {
    pub(super) node: NodeId,
    /// The number that the writing node assigned.
    pub(super) number: u64,
}

impl RemoteIntentId {
    /// Whether the writing process is gone and its requests to the source are over. The metadata store never declares a
    /// node failed that restarts at once, so such a node is given the same time that a failure would take.
    pub(super) fn is_orphaned(self, node: &NodeRecord, since: Instant) -> bool {
        // The upper 32 bits of a number are the boot epoch of its process.
        let is_earlier_boot = self.number >> 32 < u64::from(node.epoch);
        node.state == NodeState::Lost || is_earlier_boot && since.elapsed() > Duration::from_millis(PEER_LEASE_MS)
    }
}

/// Another node's write intent on an object that this node owns.
pub(super) struct RemoteIntent {
    /// Its ID at this file owner.
    pub(super) id: IntentId,
    pub(super) key: FileKey,
    pub(super) export: String,
    pub(super) object: ObjectId,
    pub(super) ticket: Option<u64>,
    pub(super) since: Instant,
}
