//! Updates of the atime at the source. Cache hits would never advance it, so a purge by atime would delete the files
//! that are read most.
//!
//! The cache reads one byte of the file, at most once a day, and the source applies its own atime rules. Setting the
//! atime would change the ctime and invalidate every other client's cache. Some sources (XFS before Linux 6.9) advance
//! the change attribute on such a read. Updates stop for them, because all data would be fetched again each day.

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Instant,
};

use forebay_vfs::{Credentials, FileAttributes, FileKind, Time, remote::SourceCalls as _};
use quick_cache::sync::Cache;

use super::DataCache;
use crate::{
    file::{CachedFile, CoarseTime},
    wall_clock,
};

const DAY_SECONDS: u64 = 24 * 60 * 60;
/// The number of recently read files that are tracked. An evicted one costs another one-byte read.
const TRACKED_FILES_MAX: usize = 64 << 10;

/// Tracks the files that were read at the source within the last day, and how the source reacts to reads.
pub(crate) struct AtimeTracker {
    /// The source's URL.
    source: String,
    files: Cache<u128, CoarseTime>,
    /// Whether a read advances the change attribute at the source, once that is known.
    read_changes_file: OnceLock<bool>,
    /// A read that probes for `read_changes_file` is in flight.
    is_probing: AtomicBool,
}

impl AtimeTracker {
    pub fn new(source: &str) -> Self {
        let (files, read_changes_file, is_probing) =
            (Cache::new(TRACKED_FILES_MAX), OnceLock::new(), AtomicBool::new(false));
        Self { source: source.to_owned(), files, read_changes_file, is_probing }
    }

    /// Records that a file's data has just been read at the source.
    pub fn record_read(&self, file: u128) {
        self.files.insert(file, CoarseTime::at(Instant::now()));
    }

    /// Whether an atime update may be sent now. Until the source's behaviour is known, only one may be in flight.
    fn try_begin_read(&self) -> bool {
        match self.read_changes_file.get() {
            Some(read_changes_file) => !read_changes_file,
            None => !self.is_probing.swap(true, Ordering::Relaxed),
        }
    }

    fn record_probe(&self, before: &FileAttributes, after: &FileAttributes) {
        if let Some(read_changes_file) = read_changed_file(before, after)
            && self.read_changes_file.set(read_changes_file).is_ok()
            && read_changes_file
        {
            tracing::warn!(
                source = self.source,
                "the source treats atime updates as file changes; disabling them (as with atime=off)"
            );
        }
        self.is_probing.store(false, Ordering::Relaxed);
    }

    fn is_recent(&self, file: u128) -> bool {
        let yesterday = Instant::now().checked_sub(std::time::Duration::from_secs(DAY_SECONDS));
        self.files.get(&file).is_some_and(|read| yesterday.is_none_or(|yesterday| read >= CoarseTime::at(yesterday)))
    }
}

/// Whether a read between `before` and `after` advanced the change attribute. `None` if something else may have changed
/// the file, or if the read had no effect.
fn read_changed_file(before: &FileAttributes, after: &FileAttributes) -> Option<bool> {
    let state = |attributes: &FileAttributes| (attributes.changed, attributes.modified, attributes.size);
    if state(before) != state(after) {
        None
    } else if before.change != after.change {
        Some(true)
    } else {
        (before.accessed != after.accessed).then_some(false)
    }
}

/// The `relatime` rule: the atime is a day old, or no later than the mtime or ctime. `now` is in seconds since 1970.
fn is_due(attributes: &FileAttributes, now: i64) -> bool {
    let order = |time: Time| (time.seconds, time.nanoseconds);
    let accessed = order(attributes.accessed);
    let is_old = now.saturating_sub(attributes.accessed.seconds) >= DAY_SECONDS.cast_signed();
    is_old || accessed <= order(attributes.modified) || accessed <= order(attributes.changed)
}

impl DataCache {
    /// Called when a client opens a file for reading. Updates the atime at the source in the background, if that is due
    /// and a read-ahead permit is free.
    pub(crate) fn touch_atime(self: &Arc<Self>, user: &Credentials, file: &Arc<CachedFile>) {
        let now = i64::try_from(wall_clock() / 1_000_000_000).unwrap_or(i64::MAX);
        let before = {
            let state = file.state();
            let is_due = file.kind() == FileKind::Regular
                && state.attributes.size > 0
                && !state.gone
                // Another machine's write in the same clock tick would look like an effect of the read.
                && state.version.is_stable()
                && is_due(&state.attributes, now);
            is_due.then(|| state.attributes.clone())
        };
        let Some(before) = before.filter(|_| self.context.options().atime && !self.atimes.is_recent(file.key())) else {
            return;
        };
        let Some(permit) = self.try_read_ahead(crate::CHUNK) else { return };
        if !self.atimes.try_begin_read() {
            return;
        }
        self.atimes.record_read(file.key());
        let (this, file, ctx) = (self.clone(), file.clone(), crate::speculative(user));
        tokio::spawn(async move {
            // A failure does not affect the client.
            let after = this.context.remote.read(&ctx, &file.id(), 0, 1).await.map(|read| read.attributes);
            this.atimes.record_probe(&before, after.as_ref().unwrap_or(&before));
            drop(permit);
        });
    }
}
