//! Which keys of the lock table stand for the same file.
//!
//! A key is derived from a filehandle, and a file can have several: one for each export, and at some servers one for
//! each link. Locks stay under their keys, so that a lock which was acquired before cluster version 3 is released as
//! before. Invariant: only a key with lock state has an identity.
//!
//! The lowest bit of an identity says whether it is certain. Two uncertain ones do not match, because a server may have
//! given the file ID to another file.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    FileKey, StateOwner,
    rows::{Key, Kind},
};
use crate::state::changes::{Bytes, Changes, Table};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Identities {
    by_key: BTreeMap<FileKey, FileKey>,
    keys: BTreeMap<FileKey, BTreeSet<FileKey>>,
}

/// The identity of a file, from a digest of what all its filehandles have in common.
pub fn file_identity(digest: u128, is_certain: bool) -> FileKey {
    let key = FileKey::of_digest(digest);
    FileKey { fileid: key.fileid & !1 | u64::from(is_certain), ..key }
}

/// The identities that stand for the same file as `identity`.
pub fn matching_identities(identity: FileKey) -> impl Iterator<Item = FileKey> {
    let uncertain = (identity.fileid & 1 == 1).then_some(identity.fileid & !1);
    [identity.fileid | 1].into_iter().chain(uncertain).map(move |fileid| FileKey { fileid, ..identity })
}

fn row_key(file: FileKey) -> Vec<u8> {
    Key::encode(file, Kind::Identity, 0, &StateOwner { clientid: 0, name: Bytes(Vec::new()) })
}

impl Identities {
    pub(super) fn of(&self, file: FileKey) -> Option<FileKey> {
        self.by_key.get(&file).copied()
    }

    pub(super) fn keys(&self, identity: FileKey) -> impl Iterator<Item = FileKey> {
        matching_identities(identity).filter_map(|other| self.keys.get(&other)).flatten().copied()
    }

    pub(super) fn set(&mut self, file: FileKey, identity: FileKey, changes: &mut Changes) {
        if self.of(file) != Some(identity) {
            self.remove(file, changes);
            self.load(file, identity);
            changes.put(Table::Locks, row_key(file), &identity);
        }
    }

    pub(super) fn remove(&mut self, file: FileKey, changes: &mut Changes) {
        let Some(identity) = self.by_key.remove(&file) else { return };
        changes.remove(Table::Locks, row_key(file));
        if self.keys.get_mut(&identity).is_some_and(|keys| keys.remove(&file) && keys.is_empty()) {
            self.keys.remove(&identity);
        }
    }

    pub(super) fn load(&mut self, file: FileKey, identity: FileKey) {
        self.by_key.insert(file, identity);
        self.keys.entry(identity).or_default().insert(file);
    }

    pub(super) fn rows(&self, changes: &mut Changes) {
        self.by_key.iter().for_each(|(file, identity)| changes.put(Table::Locks, row_key(*file), identity));
    }
}
