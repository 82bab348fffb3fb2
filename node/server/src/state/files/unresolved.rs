//! Write delegations of adopted clients whose files this node has not resolved yet, because the source was unavailable.
//!
//! Their holders may have buffered writes, so they must stay in force. Each moves to the file table once its file
//! resolves.

use std::sync::atomic::{AtomicBool, Ordering};

use ahash::HashMap;
use forebay_proto::nfs4::ClientId;
use forebay_vfs::delegation::DelegationRecord;
use parking_lot::Mutex;

use crate::state::StateKey;

type Records = HashMap<StateKey, DelegationRecord>;

/// A file has at most one write delegation. The lock is taken before a shard of the file table, never after.
#[derive(Debug, Default)]
pub(crate) struct UnresolvedDelegations {
    records: Mutex<Records>,
    /// Lets every operation skip the lock while there are none.
    has_any: AtomicBool,
}

impl UnresolvedDelegations {
    pub(crate) fn is_empty(&self) -> bool {
        !self.has_any.load(Ordering::Acquire)
    }

    pub(crate) fn contains(&self, file: StateKey) -> bool {
        self.records.lock().contains_key(&file)
    }

    pub(crate) fn all(&self) -> Vec<(StateKey, DelegationRecord)> {
        self.records.lock().iter().map(|(file, record)| (*file, record.clone())).collect()
    }

    pub(crate) fn insert(&self, file: StateKey, record: DelegationRecord) {
        self.edit(|records| drop(records.insert(file, record)));
    }

    /// Passes a file's record to `consume` under the lock, so that a recall finds it either here or in the file table.
    pub(crate) fn take(&self, file: StateKey, consume: impl FnOnce(DelegationRecord)) {
        self.edit(|records| records.remove(&file).map_or((), consume));
    }

    pub(super) fn release_client(&self, client: ClientId) {
        self.edit(|records| records.retain(|_, record| record.client != client.0));
    }

    fn edit(&self, edit: impl FnOnce(&mut Records)) {
        let mut records = self.records.lock();
        edit(&mut records);
        self.has_any.store(!records.is_empty(), Ordering::Release);
    }
}
