//! The returns of delegations that other nodes have not recorded yet.

use std::sync::{Arc, Weak};

use forebay_meta::state::NodeId;
use forebay_vfs::delegation::DelegationReturn;

/// Returns, each with the nodes that have a copy of its record besides the replicas.
type Batch = Vec<(DelegationReturn, Vec<NodeId>)>;

#[derive(Debug, Default)]
pub(super) struct PendingReturns {
    unsent: Batch,
    in_flight: Vec<Weak<Batch>>,
}

impl PendingReturns {
    pub(super) fn push(&mut self, returned: DelegationReturn, copies: Vec<NodeId>) {
        self.unsent.push((returned, copies));
    }

    /// Takes the unsent returns. They are pending until the result and its clones are dropped.
    pub(super) fn take(&mut self) -> Option<Arc<Batch>> {
        self.in_flight.retain(|batch| batch.strong_count() > 0);
        let batch = (!self.unsent.is_empty()).then(|| Arc::new(std::mem::take(&mut self.unsent)))?;
        self.in_flight.push(Arc::downgrade(&batch));
        Some(batch)
    }

    pub(super) fn contains(&self, client: u64) -> bool {
        let has_client = |batch: &Batch| batch.iter().any(|(returned, _)| returned.client == client);
        has_client(&self.unsent) || self.in_flight.iter().filter_map(Weak::upgrade).any(|batch| has_client(&batch))
    }
}
