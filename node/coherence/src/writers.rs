//! Tracks whether write delegations are in use. Until they are, nodes send no flush requests.

use std::{
    collections::BTreeSet,
    sync::atomic::{AtomicBool, Ordering},
};

use forebay_meta::state::NodeId;
use parking_lot::Mutex;

/// What this node knows about the use of write delegations in the cluster.
#[derive(Debug, Default)]
pub struct Writers {
    are_some: AtomicBool,
    /// All other nodes have been asked since this process began.
    is_known: AtomicBool,
    /// Nodes that have been notified that this node grants write delegations.
    told: Mutex<BTreeSet<NodeId>>,
}

impl Writers {
    pub fn may_be(&self) -> bool {
        self.are_some() || !self.is_known.load(Ordering::Acquire)
    }

    pub fn are_some(&self) -> bool {
        self.are_some.load(Ordering::Acquire)
    }

    pub fn heard_of(&self) {
        self.are_some.store(true, Ordering::Release);
    }

    /// Records that all other nodes have reported whether they use write delegations.
    pub fn are_known(&self) {
        self.is_known.store(true, Ordering::Release);
    }

    /// Returns those of `nodes` that have not been notified yet.
    pub fn untold(&self, nodes: Vec<NodeId>) -> Vec<NodeId> {
        let told = self.told.lock();
        nodes.into_iter().filter(|node| !told.contains(node)).collect()
    }

    pub fn are_told(&self, nodes: impl Iterator<Item = NodeId>) {
        self.told.lock().extend(nodes);
    }
}
