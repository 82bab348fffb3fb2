//! The returns of delegations that other nodes have not recorded yet.

use std::sync::{Arc, Weak};

use forebay_meta::state::NodeId;
use forebay_vfs::delegation::DelegationReturn;
use tokio_util::sync::CancellationToken;

/// Returns that are sent together. They are pending until the batch is dropped.
#[derive(Debug, Default)]
pub(super) struct Batch {
    /// Each with the nodes that have a copy of its record besides the replicas.
    pub(super) returns: Vec<(DelegationReturn, Vec<NodeId>)>,
    dropped: CancellationToken,
}

impl Drop for Batch {
    fn drop(&mut self) {
        self.dropped.cancel();
    }
}

#[derive(Debug, Default)]
pub(super) struct PendingReturns {
    unsent: Batch,
    in_flight: Vec<Weak<Batch>>,
}

impl PendingReturns {
    pub(super) fn push(&mut self, returned: DelegationReturn, copies: Vec<NodeId>) {
        self.unsent.returns.push((returned, copies));
    }

    /// Takes the unsent returns. They are pending until the result and its clones are dropped.
    pub(super) fn take(&mut self) -> Option<Arc<Batch>> {
        self.in_flight.retain(|batch| batch.strong_count() > 0);
        let batch = (!self.unsent.returns.is_empty()).then(|| Arc::new(std::mem::take(&mut self.unsent)))?;
        self.in_flight.push(Arc::downgrade(&batch));
        Some(batch)
    }

    /// A token for each batch with a return of this client, which is cancelled when that is no longer pending.
    pub(super) fn of(&self, client: u64) -> Vec<CancellationToken> {
        let token = |batch: &Batch| {
            batch.returns.iter().any(|(returned, _)| returned.client == client).then(|| batch.dropped.clone())
        };
        let in_flight = self.in_flight.iter().filter_map(Weak::upgrade).filter_map(|batch| token(&batch));
        in_flight.chain(token(&self.unsent)).collect()
    }
}
