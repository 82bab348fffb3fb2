//! Tracks whether write delegations are in use. Until they are, nodes send no flush requests.

use std::{
    collections::BTreeSet,
    sync::atomic::{AtomicBool, Ordering},
};

use forebay_meta::state::NodeId;
use parking_lot::Mutex;

/// What this node knows about the use of write delegations in the cluster.
#[derive(Debug, Default)]
pub struct WriteDelegationHint {
    in_use: AtomicBool,
    /// All other nodes have been asked since this process began.
    is_known: AtomicBool,
    /// Nodes that have been notified by this node that write delegations are in use.
    notified: Mutex<BTreeSet<NodeId>>,
}

impl WriteDelegationHint {
    pub fn may_be_in_use(&self) -> bool {
        self.is_in_use() || !self.is_known.load(Ordering::Acquire)
    }

    pub fn is_in_use(&self) -> bool {
        self.in_use.load(Ordering::Acquire)
    }

    pub fn mark_in_use(&self) {
        self.in_use.store(true, Ordering::Release);
    }

    /// Records that all other nodes have reported whether they use write delegations.
    pub fn mark_known(&self) {
        self.is_known.store(true, Ordering::Release);
    }

    /// Returns those of `nodes` that have not been notified yet.
    pub fn unnotified(&self, nodes: Vec<NodeId>) -> Vec<NodeId> {
        let notified = self.notified.lock();
        nodes.into_iter().filter(|node| !notified.contains(node)).collect()
    }

    pub fn mark_notified(&self, nodes: impl Iterator<Item = NodeId>) {
        self.notified.lock().extend(nodes);
    }
}
