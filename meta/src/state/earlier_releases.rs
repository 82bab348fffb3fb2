//! The rules that have changed before [`BASE_VERSION`](super::BASE_VERSION). The log of an earlier release is replayed under
//! the rules of its time, and its rows stay as they are.

use super::State;

/// The version of a store that was never finalised.
pub(super) const FIRST_VERSION: u32 = 1;
/// The key in [`Table::Facts`](super::Table::Facts) of a row that nothing reads any more.
pub(super) const UPGRADE_EPOCH: &[u8] = b"upgrade epoch";

impl State {
    /// The keys of removed nodes are deleted.
    pub(super) fn removes_node_keys(&self) -> bool {
        self.cluster_version() >= 2
    }

    /// Exports may be nested, and there may be [`EXPORT_ROWS_MAX`](super::EXPORT_ROWS_MAX).
    pub(super) fn nests_exports(&self) -> bool {
        self.cluster_version() >= 2
    }

    /// A changed weight enters the ring at the next renewal of leases.
    pub(super) fn follows_weights(&self) -> bool {
        self.cluster_version() >= 3
    }

    /// Blocked waiters have no priority, cycles are refused, and a host's port and state number end no lock.
    pub(super) fn has_lock_rules(&self) -> bool {
        self.cluster_version() >= 4
    }

    /// Each node has a ring token.
    pub(super) fn has_ring_tokens(&self) -> bool {
        self.cluster_version() >= 4
    }

    /// The leader keeps the record for recoveries.
    pub fn has_recovery_record(&self) -> bool {
        self.cluster_version() >= 4
    }
}
