//! The times before which cached metadata counts as expired, whatever its attribute timeout.
//!
//! Moving a horizon takes constant time and drops nothing: an entry needs one revalidation, keeps its content if it is
//! unchanged, and may still be served during an outage of the source.

use std::{
    sync::{
        Arc, LazyLock, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Instant,
};

use forebay_coherence::Expiry;
use forebay_vfs::{FileAttributes, FileKind};

use crate::file::{CoarseHorizon, CoarseTime};

/// File IDs share this many horizons. A collision costs a revalidation.
const FILE_SLOTS: usize = 64 << 10;

/// A time as [`nanos`] gives it, or 0 if nothing has expired.
#[derive(Debug, Default)]
pub(super) struct Horizon(AtomicU64);

static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);

/// Nanoseconds since 146 years before `ORIGIN`, so that times before `ORIGIN` keep their order too.
fn nanos(time: Instant) -> u64 {
    match time.checked_duration_since(*ORIGIN) {
        Some(after) => (1 << 62) + after.as_nanos() as u64,
        None => (1 << 62) - ORIGIN.duration_since(time).as_nanos() as u64,
    }
}

impl Horizon {
    pub(super) fn advance(&self, to: Instant) {
        self.0.fetch_max(nanos(to), Ordering::AcqRel);
    }

    /// Whether `time` is no later than the horizon.
    #[inline]
    pub(super) fn covers(&self, time: Instant) -> bool {
        let horizon = self.0.load(Ordering::Acquire);
        horizon != 0 && nanos(time) <= horizon
    }
}

/// When files were last mutated, by file ID. The exports of a node share one, because a mutation through one filehandle
/// must expire what is cached under the file's other filehandles.
#[derive(Debug, Default)]
pub(crate) struct FileHorizons {
    slots: OnceLock<Box<[Horizon]>>,
    advances: AtomicU64,
}

fn slot(fileid: u64) -> usize {
    xxhash_rust::xxh3::xxh3_64(&fileid.to_be_bytes()) as usize % FILE_SLOTS
}

#[derive(Debug, Default)]
pub(crate) struct Horizons {
    all: Horizon,
    names: Horizon,
    /// The first time after `all`, for permissions.
    permissions: CoarseHorizon,
    files: Arc<FileHorizons>,
    /// Another export leads to the same objects.
    overlaps: AtomicBool,
}

impl Horizons {
    pub(super) fn new(files: Arc<FileHorizons>) -> Self {
        Self { files, ..Self::default() }
    }

    pub(crate) fn set_overlapping(&self, overlaps: bool) {
        self.overlaps.store(overlaps, Ordering::Relaxed);
    }

    pub(crate) fn is_overlapping(&self) -> bool {
        self.overlaps.load(Ordering::Relaxed)
    }

    /// Whether an object may also be cached under another key. Some servers give each link a filehandle of its own.
    pub(crate) fn may_have_aliases(&self, attributes: &FileAttributes) -> bool {
        attributes.links > 1 && attributes.kind == FileKind::Regular || self.is_overlapping()
    }

    pub(super) fn advance(&self, scope: Expiry, to: Instant) {
        match scope {
            Expiry::File(fileid) => {
                let files = &self.files;
                files.slots.get_or_init(|| (0..FILE_SLOTS).map(|_| Horizon::default()).collect())[slot(fileid)]
                    .advance(to);
                files.advances.fetch_add(1, Ordering::AcqRel);
            }
            Expiry::Names => self.names.advance(to),
            _ => {
                self.all.advance(to);
                self.permissions.advance(CoarseTime::after(to));
            }
        }
    }

    /// Increases whenever a file expires through any export.
    pub(super) fn file_advances(&self) -> u64 {
        self.files.advances.load(Ordering::Acquire)
    }

    /// Whether everything that was requested at this time has expired.
    pub(crate) fn covers_all(&self, requested_at: Instant) -> bool {
        self.all.covers(requested_at)
    }

    /// The earliest request time of permissions that have not expired.
    #[inline]
    pub(crate) fn permissions(&self) -> CoarseTime {
        self.permissions.get()
    }

    /// Whether attributes that were requested at this time have expired.
    #[inline]
    pub(super) fn covers(&self, attributes: &FileAttributes, requested_at: Instant) -> bool {
        self.all.covers(requested_at)
            || attributes.kind == FileKind::Directory && self.names.covers(requested_at)
            || self.is_mutated_since(attributes, requested_at)
    }

    /// Whether the object may have been mutated under another key since this time.
    #[inline]
    pub(super) fn is_mutated_since(&self, attributes: &FileAttributes, time: Instant) -> bool {
        let slots = || self.files.slots.get();
        self.may_have_aliases(attributes) && slots().is_some_and(|slots| slots[slot(attributes.fileid)].covers(time))
    }
}
