//! The delegation registry: records of the cluster's delegations, by which a mutation at any node finds their holders.
//!
//! [`Registry`] is this node's part of it, and only this module can access its fields. [`table`] stores the records.
//! [`protocol`] registers and recalls them, [`flush`] recalls write delegations before a read, and [`handover`] moves
//! records after a ring change. Those three extend [`Coherence`](crate::coherence::Coherence), since they need its ring
//! and its grants.
//!
//! Lock order: the coherence state (`inner`) first, then the table. A registration and a grant each hold `inner` while
//! they consult the table, so a file owner never has both a grant and a write delegation record for one file.
//!
//! Three questions about write delegations have separate answers:
//!
//! | Question | Answered by |
//! |---|---|
//! | May any node have granted one? | [`hint`], which stays set once it is |
//! | Does this node have a record of one? | [`Registry::has_write_delegation`] |
//! | Does a client of this node hold one? | the NFS server's own table, which also exists without a cluster |

mod flush;
mod handover;
mod hint;
mod messages;
mod protocol;
mod returns;
mod table;

use std::{
    collections::BTreeSet,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicUsize, Ordering},
    },
};

use forebay_meta::state::{FileKey, NodeId};
use forebay_vfs::delegation::DelegationHost;
use parking_lot::Mutex;

pub(crate) use self::handover::RingTransition;
use self::{handover::RecentFailures, hint::WriteDelegationHint, table::DelegationTable};

/// One node's state in the delegation registry.
pub(crate) struct Registry {
    table: Mutex<DelegationTable>,
    /// The table's count of write delegations, which is readable without its lock.
    write_count: Arc<AtomicUsize>,
    write_hint: WriteDelegationHint,
    pending_returns: Mutex<returns::PendingReturns>,
    /// Nodes that run a release without the registry.
    legacy_nodes: Mutex<BTreeSet<NodeId>>,
    failures: Mutex<RecentFailures>,
    host: OnceLock<Arc<dyn DelegationHost>>,
}

impl Registry {
    /// Creates a registry without records, whose delegation numbers start above `number`.
    pub(crate) fn new(number: u64) -> Self {
        let table = DelegationTable::new(number);
        Self {
            write_count: table.write_count(),
            table: Mutex::new(table),
            write_hint: WriteDelegationHint::default(),
            pending_returns: Mutex::default(),
            legacy_nodes: Mutex::default(),
            failures: Mutex::default(),
            host: OnceLock::new(),
        }
    }

    /// Whether this node has recorded a write delegation of the file for a client other than `requester`. Takes no lock
    /// while there is no write delegation at all.
    pub(crate) fn has_write_delegation(&self, file: FileKey, requester: Option<u64>) -> bool {
        self.write_count.load(Ordering::Acquire) > 0
            && self.table.lock().write_delegations(file, requester).next().is_some()
    }

    /// The number of records at this node.
    pub(crate) fn record_count(&self) -> usize {
        self.table.lock().len()
    }
}
