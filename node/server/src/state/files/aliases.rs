//! The keys under which this node's clients have locked each file.
//!
//! A file has a key for each of its filehandles. On a standalone node this table makes their byte-range locks conflict.
//! In a cluster the metadata store does.

use ahash::HashMap;
use forebay_meta::state::matching_identities;
use forebay_proto::cluster::FileKey;

use super::{FileTable, StateTable};
use crate::state::{
    StateKey,
    locks::{LockConflict, LockOwner, Range},
};

/// The table is searched for keys without locks when it has doubled, but not below this size.
const SWEEP_MIN: usize = 1_024;

#[derive(Debug, Default)]
pub(super) struct Aliases {
    /// By identity. A key stays for some time after its last lock.
    keys: HashMap<FileKey, Vec<StateKey>>,
    swept_len: usize,
}

/// A byte-range lock that is requested under a key.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Requested<'a> {
    pub(crate) key: StateKey,
    pub(crate) identity: FileKey,
    pub(crate) owner: &'a LockOwner,
    pub(crate) range: Range,
    pub(crate) write: bool,
}

impl StateTable {
    /// Runs `lock` on the key's shard unless a lock under another key of the file conflicts. No other lock can be
    /// acquired in between.
    pub(crate) fn lock_unless_aliased<T>(
        &self,
        requested: Requested<'_>,
        is_granted: bool,
        lock: impl FnOnce(&mut FileTable) -> T,
    ) -> Result<T, LockConflict> {
        let mut aliases = self.aliases.lock();
        if aliases.keys.len() > 2 * aliases.swept_len.max(SWEEP_MIN) {
            aliases.keys.retain(|_, keys| keys.iter().any(|key| self.of(*key).is_locked(*key)));
            aliases.swept_len = aliases.keys.len();
        }
        let keys = aliases.keys.entry(requested.identity).or_default();
        keys.retain(|key| *key != requested.key && self.of(*key).is_locked(*key));
        keys.push(requested.key);
        let conflict = if is_granted { None } else { self.conflict_of_aliases(&aliases, requested) };
        conflict.map_or_else(|| Ok(lock(&mut self.of(requested.key))), Err)
    }

    /// A conflicting lock under any key of the file.
    pub(crate) fn conflict_in_file(&self, requested: Requested<'_>) -> Option<LockConflict> {
        let aliases = self.aliases.lock();
        self.conflict_under(requested.key, requested).or_else(|| self.conflict_of_aliases(&aliases, requested))
    }

    fn conflict_of_aliases(&self, aliases: &Aliases, requested: Requested<'_>) -> Option<LockConflict> {
        let keys = matching_identities(requested.identity).filter_map(|identity| aliases.keys.get(&identity)).flatten();
        keys.filter(|key| **key != requested.key).find_map(|key| self.conflict_under(*key, requested))
    }

    fn conflict_under(&self, key: StateKey, requested: Requested<'_>) -> Option<LockConflict> {
        self.of(key).test_lock(key, requested.owner, requested.range, requested.write)
    }
}

impl FileTable {
    fn is_locked(&self, file: StateKey) -> bool {
        self.files.get(&file).is_some_and(|state| state.ranges.iter().next().is_some())
    }
}
