//! The OPENs that are waiting for the source. A removal treats their files as open: the source may already have answered,
//! and the client would then get a file that nothing keeps readable.

use std::collections::{HashMap, hash_map::Entry};

use parking_lot::Mutex;
use xxhash_rust::xxh3::xxh3_128;

use crate::CachedFile;

/// Their number, by the key of a file or the digest of a name.
#[derive(Debug, Default)]
pub(crate) struct PendingOpens(Mutex<HashMap<u128, usize>>);

/// Counts an OPEN until it is dropped.
pub(crate) struct PendingOpen<'a>(&'a PendingOpens, u128);

fn digest(dir: &CachedFile, name: &[u8]) -> u128 {
    dir.key() ^ xxh3_128(name)
}

impl PendingOpens {
    pub(crate) fn by_handle(&self, file: &CachedFile) -> PendingOpen<'_> {
        self.begin(file.key())
    }

    pub(crate) fn by_name(&self, dir: &CachedFile, name: &[u8]) -> PendingOpen<'_> {
        self.begin(digest(dir, name))
    }

    fn begin(&self, key: u128) -> PendingOpen<'_> {
        *self.0.lock().entry(key).or_default() += 1;
        PendingOpen(self, key)
    }

    /// Whether the file is being opened, by its filehandle or under this name.
    pub(crate) fn contains(&self, (dir, name): (&CachedFile, &[u8]), file: &CachedFile) -> bool {
        let pending = self.0.lock();
        pending.contains_key(&file.key()) || pending.contains_key(&digest(dir, name))
    }
}

impl Drop for PendingOpen<'_> {
    fn drop(&mut self) {
        if let Entry::Occupied(mut count) = self.0.0.lock().entry(self.1) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }
}
