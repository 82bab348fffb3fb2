//! The delegation registry: records of the cluster's delegations, by which a mutation at any node finds their holders.
//!
//! [`Registry`] is this node's part of it, and only this module can access its fields. [`table`] stores the records.
//! [`protocol`] registers and recalls them, and [`handover`] moves
//! records after a ring change. Those two extend [`Coherence`](crate::coherence::Coherence), since they need its ring
//! and its grants.
//!
//! Lock order: the coherence state (`inner`) first, then the table.

mod handover;
mod messages;
mod protocol;
mod returns;
mod table;

use std::sync::Arc;

use forebay_vfs::delegation::DelegationHost;
use parking_lot::Mutex;

pub(crate) use self::handover::RingTransition;
use self::{handover::RecentFailures, table::DelegationTable};

/// One node's state in the delegation registry.
pub(crate) struct Registry {
    table: Mutex<DelegationTable>,
    pending_returns: Mutex<returns::PendingReturns>,
    failures: Mutex<RecentFailures>,
    host: Arc<dyn DelegationHost>,
}

impl Registry {
    /// Creates a registry without records, whose delegation numbers start above `number`.
    pub(crate) fn new(number: u64, host: Arc<dyn DelegationHost>) -> Self {
        let table = DelegationTable::new(number);
        Self { table: Mutex::new(table), pending_returns: Mutex::default(), failures: Mutex::default(), host }
    }

    /// The number of records at this node.
    pub(crate) fn record_count(&self) -> usize {
        self.table.lock().len()
    }
}
