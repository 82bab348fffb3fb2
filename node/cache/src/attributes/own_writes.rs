//! The mtimes that recent writes through the cluster have set. They make no file [young](crate::file::youth), because an NFS
//! server updates the timestamps for every WRITE. A file owner may have no entry for such a file, hence this separate table.

use std::collections::HashMap;

use forebay_vfs::{FileAttributes, FileKind, Time};
use parking_lot::Mutex;

use crate::policy::{YOUNG_FOR, nanoseconds};

/// A file that is forgotten counts as young.
const FILES_MAX: usize = 128 << 10;

#[derive(Debug, Default)]
pub(crate) struct OwnWrites(Mutex<HashMap<u128, i128>>);

impl OwnWrites {
    /// Takes the attributes after any mutation.
    pub(crate) fn record(&self, file: u128, after: Option<&FileAttributes>) {
        let written = after.filter(|it| it.kind == FileKind::Regular && it.modified == it.changed);
        written.into_iter().for_each(|it| self.insert(file, it.modified));
    }

    pub(crate) fn insert(&self, file: u128, modified: Time) {
        let (mut files, modified) = (self.0.lock(), nanoseconds(modified));
        if files.len() == FILES_MAX {
            let mut room = 0..FILES_MAX / 2;
            files.retain(|_, at| modified - *at < YOUNG_FOR.as_nanos().cast_signed() && room.next().is_some());
        }
        files.entry(file).and_modify(|latest| *latest = modified.max(*latest)).or_insert(modified);
    }

    pub(super) fn contains(&self, file: u128, modified: Time) -> bool {
        self.0.lock().get(&file) == Some(&nanoseconds(modified))
    }
}
