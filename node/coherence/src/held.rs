//! Write intents that other nodes have on this node's objects.

use std::time::{Duration, Instant};

use forebay_meta::state::{FileKey, NodeId, NodeRecord, NodeState};
use forebay_vfs::ObjectId;

use super::{HOLD_MAX_MS, PAIR_LEASE_MS, groups::HoldId};

/// Time after which another node's write intent expires.
pub const HOLD_MAX: Duration = Duration::from_millis(HOLD_MAX_MS);

/// Identifies another node's write intent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct RemoteHoldId {
    pub(super) node: NodeId,
    /// The number that the writing node assigned.
    pub(super) number: u64,
}

impl RemoteHoldId {
    /// Whether the writing process is gone and its requests to the source are over. The metadata store never declares a
    /// node failed that restarts at once, so such a node is given the same time that a failure would take.
    pub(super) fn is_gone(self, node: &NodeRecord, since: Instant) -> bool {
        // The upper 32 bits of a number are the boot epoch of its process.
        let is_earlier = self.number >> 32 < u64::from(node.epoch);
        node.state == NodeState::Lost || is_earlier && since.elapsed() > Duration::from_millis(PAIR_LEASE_MS)
    }
}

/// Another node's write intent on an object that this node owns.
pub(super) struct RemoteHold {
    /// Its ID within its group.
    pub(super) id: HoldId,
    pub(super) key: FileKey,
    pub(super) export: String,
    pub(super) object: ObjectId,
    pub(super) began: Option<u64>,
    pub(super) since: Instant,
}
