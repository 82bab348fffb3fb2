//! A bounded cache of the handles of directory entries.
//!
//! A handle is valid only while the directory is unchanged. The name then still refers to the same object, so its inode
//! number cannot have been reused.

use std::sync::Arc;

use forebay_vfs::{SourceHandle, Time};
use quick_cache::{Weighter, sync::Cache};

/// Memory limit per export: about 400,000 entries of ext4 or XFS.
const BYTES_MAX: u64 = 16 << 20;
/// Size of a typical batch.
const BATCH_BYTES: usize = 4 << 10;

/// Batches by directory and start position.
#[derive(Debug)]
pub(super) struct HandleCache(Cache<(u128, u64), Arc<Batch>, Weight>);

/// Entries that were listed together.
#[derive(Debug)]
pub(super) struct Batch {
    /// The directory's `ctime`.
    changed: Time,
    /// Inode number, and where its handle ends in `handles`.
    entries: Vec<(u64, u32)>,
    handles: Vec<u8>,
}

#[derive(Clone, Debug)]
struct Weight;

impl Weighter<(u128, u64), Arc<Batch>> for Weight {
    fn weight(&self, _: &(u128, u64), batch: &Arc<Batch>) -> u64 {
        (size_of::<Batch>() + size_of_val(&*batch.entries) + batch.handles.len() + 64) as u64
    }
}

impl HandleCache {
    pub(super) fn new() -> Self {
        Self(Cache::with_weighter(BYTES_MAX as usize / BATCH_BYTES, BYTES_MAX, Weight))
    }

    /// The batch that begins at `position`, if the directory is unchanged.
    pub(super) fn find(&self, directory: u128, position: u64, changed: Time) -> Option<Arc<Batch>> {
        self.0.get(&(directory, position)).filter(|batch| batch.changed == changed)
    }

    /// Stores a batch of inode numbers and their handles, where known. `changed` MUST be a `ctime` that no further
    /// change of the directory can get.
    pub(super) fn insert<'a>(
        &self,
        directory: u128,
        position: u64,
        changed: Time,
        entries: impl Iterator<Item = (u64, Option<&'a SourceHandle>)>,
    ) {
        let mut batch = Batch { changed, entries: Vec::with_capacity(entries.size_hint().0), handles: Vec::new() };
        for (inode, handle) in entries {
            batch.handles.extend_from_slice(handle.map_or(&[], SourceHandle::as_bytes));
            batch.entries.push((inode, batch.handles.len() as u32));
        }
        self.0.insert((directory, position), Arc::new(batch));
    }
}

impl Batch {
    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    /// The handle of the entry at index `index`, if its inode number matches.
    pub(super) fn handle(&self, index: usize, inode: u64) -> Option<SourceHandle> {
        let &(cached, end) = self.entries.get(index)?;
        let begin = index.checked_sub(1).map_or(0, |before| self.entries[before].1);
        if cached != inode || begin == end {
            return None;
        }
        SourceHandle::new(&self.handles[begin as usize..end as usize])
    }
}
