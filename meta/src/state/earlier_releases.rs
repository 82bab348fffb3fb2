//! The rules that have changed before [`BASE_VERSION`]. The log of an earlier release is replayed under the rules of its
//! time, and its rows stay as they are.

use super::{Changes, NodeId, State, Table, version::BASE_VERSION};

/// The version of a store that was never finalised.
pub(super) const FIRST_VERSION: u32 = 1;
/// The key in [`Table::Facts`] of the latest boot epoch when the version reached [`BASE_VERSION`].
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
        self.cluster_version() >= BASE_VERSION
    }

    /// Adds the rows that earlier versions lack.
    pub(super) fn migrate_to_base(&mut self, changes: &mut Changes) {
        self.nodes.fix_ring_tokens(self.now_ms, changes);
        changes.put(Table::Facts, UPGRADE_EPOCH, self.nodes.upgrade_epoch.get_or_insert(self.epoch));
    }

    /// Whether a node's latest process may have started before [`BASE_VERSION`].
    pub fn predates_upgrade(&self, node: NodeId) -> bool {
        self.nodes.node(node).zip(self.nodes.upgrade_epoch).is_none_or(|(node, epoch)| node.epoch <= epoch)
    }
}
