//! A bounded cache of directory entries with their attributes.
//!
//! A batch is valid only while the directory is unchanged. Its attributes were read from the kernel within [`AGE_MAX`],
//! and after the entry's watch was created.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use bytes::Bytes;
use forebay_vfs::{FileAttributes, FileKind, SourceHandle, Time};
use quick_cache::{Weighter, sync::Cache};

use super::watches::Watch;

/// Memory limit per export: about 40,000 entries.
const BYTES_MAX: u64 = 16 << 20;
/// Size of a typical batch.
const BATCH_BYTES: usize = 32 << 10;
/// Maximum age of cached attributes. Writes through `mmap` or Linux native AIO raise no inotify event.
pub(super) const AGE_MAX: Duration = Duration::from_secs(1);

/// Batches by directory and the position after which the batch begins.
#[derive(Debug)]
pub(super) struct ReaddirCache {
    batches: Cache<(u128, u64), Arc<Batch>, Weight>,
    /// [`AGE_MAX`] in milliseconds, except in tests.
    age_max_ms: AtomicU64,
}

/// Entries that were listed together.
#[derive(Debug)]
pub(super) struct Batch {
    /// The directory's `ctime`.
    pub(super) changed: Time,
    /// The inotify queue epoch of the entries' watches.
    pub(super) epoch: u64,
    /// Taken before the first entry's attributes were read.
    pub(super) fetched_at: Instant,
    /// The directory ends here.
    pub(super) is_end: bool,
    pub(super) entries: Vec<Entry>,
}

#[derive(Debug)]
pub(super) struct Entry {
    pub(super) position: u64,
    pub(super) name: Bytes,
    pub(super) fileid: u64,
    pub(super) kind: Option<FileKind>,
    pub(super) handle: SourceHandle,
    pub(super) attributes: FileAttributes,
    /// `None`: the attributes must be read for every listing.
    pub(super) watch: Option<Watch>,
}

#[derive(Clone, Debug)]
struct Weight;

impl Weighter<(u128, u64), Arc<Batch>> for Weight {
    fn weight(&self, _: &(u128, u64), batch: &Arc<Batch>) -> u64 {
        let names: usize = batch.entries.iter().map(|entry| entry.name.len() + 40).sum();
        (size_of::<Batch>() + size_of_val(&*batch.entries) + names + 64) as u64
    }
}

impl ReaddirCache {
    pub(super) fn new() -> Self {
        let batches = Cache::with_weighter(BYTES_MAX as usize / BATCH_BYTES, BYTES_MAX, Weight);
        Self { batches, age_max_ms: AtomicU64::new(AGE_MAX.as_millis() as u64) }
    }

    /// The age at which a batch expires.
    pub(super) fn age_max(&self) -> Duration {
        Duration::from_millis(self.age_max_ms.load(Ordering::Relaxed))
    }

    #[cfg(test)]
    pub(super) fn set_age_max(&self, age: Duration) {
        self.age_max_ms.store(age.as_millis() as u64, Ordering::Relaxed);
    }

    /// The batch after `position`, if it is still valid.
    pub(super) fn find(&self, directory: u128, position: u64, changed: Time, epoch: u64) -> Option<Arc<Batch>> {
        self.last(directory, position).filter(|batch| {
            batch.changed == changed && batch.epoch == epoch && batch.fetched_at.elapsed() < self.age_max()
        })
    }

    /// The batch most recently stored for `position`, valid or not.
    pub(super) fn last(&self, directory: u128, position: u64) -> Option<Arc<Batch>> {
        self.batches.get(&(directory, position))
    }

    pub(super) fn insert(&self, directory: u128, position: u64, batch: Batch) {
        self.batches.insert((directory, position), Arc::new(batch));
    }
}
