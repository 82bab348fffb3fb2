//! The logical clock of the eviction policy. It advances with the distinct data that is used, so a small hot set or an
//! idle night ages nothing.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering::Relaxed};

/// The clock advances this often while as much data is used as the stores hold.
pub(crate) const EPOCHS_PER_CAPACITY: u64 = 64;
/// The clock begins here, so that a new node can date the chunks that others have used before its start.
pub(crate) const FIRST_EPOCH: u32 = 16 * EPOCHS_PER_CAPACITY as u32;
/// Uses in the same or in adjacent epochs are one use, such as the several READs of one chunk.
pub(crate) const REUSE_AFTER: u32 = 2;

#[derive(Debug, Default)]
pub(crate) struct Epochs {
    now: AtomicU32,
    /// Shares no cache line with `now`, which every RAM hit reads.
    used: Padded,
    capacity: AtomicU64,
}

#[derive(Debug, Default)]
#[repr(align(128))]
struct Padded(AtomicU64);

impl Epochs {
    pub(crate) fn now(&self) -> u32 {
        FIRST_EPOCH + self.now.load(Relaxed)
    }

    /// The usable bytes of all stores.
    pub(crate) fn capacity(&self) -> u64 {
        self.capacity.load(Relaxed)
    }

    pub(crate) fn add_capacity(&self, bytes: u64) {
        self.capacity.fetch_add(bytes, Relaxed);
    }

    /// Records the first use of a chunk in this epoch.
    pub(crate) fn advance(&self, bytes: u64) {
        let length = (self.capacity() / EPOCHS_PER_CAPACITY).max(1);
        let before = self.used.0.fetch_add(bytes, Relaxed);
        let passed = (before + bytes) / length - before / length;
        if passed > 0 {
            self.now.fetch_add(passed as u32, Relaxed);
        }
    }
}
