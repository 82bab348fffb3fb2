//! The names of earlier releases. Each module is re-exported where its items were.

use std::{
    ops::Range,
    sync::Arc,
    time::{Duration, Instant},
};

use forebay_store::Cache;
use forebay_vfs::{AccessMask, Credentials, FileKind};

use crate::{
    CachedFile, CachedOptions, CachedSource, ClusterContext, Policy,
    dir_page::{CachedDirPage, ValidationStamp},
    file::{CoarseTime, ColdState, FileState, MutationOutcome},
};

impl CachedSource {
    #[doc(hidden)]
    #[deprecated(note = "use `reconfigure`")]
    pub fn reshape(&self, options: CachedOptions) {
        self.reconfigure(options);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `invalidate_metadata`")]
    pub fn forget_all(&self) {
        self.invalidate_metadata();
    }

    #[doc(hidden)]
    #[deprecated(note = "use `clustered`")]
    pub fn shared(
        export: (&str, &str),
        cluster: ClusterContext,
        cache: Arc<Cache>,
        options: CachedOptions,
        seed: u64,
    ) -> Arc<Self> {
        Self::clustered(export, cluster, cache, options, seed)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `touch_atime`")]
    pub fn tell_access(self: &Arc<Self>, user: &Credentials, file: &Arc<CachedFile>) {
        self.touch_atime(user, file);
    }
}

impl CachedDirPage {
    /// Records the open of an entry, and returns the keys of the objects to prefetch.
    #[doc(hidden)]
    #[deprecated(note = "the cache prefetches by itself")]
    pub fn on_open(&self, index: usize, is_late: bool, now: impl FnOnce() -> Instant) -> Vec<u128> {
        let Some((listing, first)) = self.listing.get() else { return Vec::new() };
        let count = listing.lock().len;
        let wanted = listing.lock().opens.on_open(first + index, count, is_late, now);
        self.keys(&wanted, &crate::prefetch::series::Order::Listed).into_iter().map(u128::from).collect()
    }

    #[doc(hidden)]
    #[deprecated(note = "use `is_validated`")]
    pub fn is_quiet(&self, indices: &Range<usize>, stamp: ValidationStamp, now: Instant) -> bool {
        self.is_validated(indices, stamp, now)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `set_validated`")]
    pub fn set_quiet(&self, indices: Range<usize>, stamp: ValidationStamp, until: Instant) {
        self.set_validated(indices, stamp, until);
    }
}

impl crate::prefetch::readahead::ReadStreams {
    /// Records a read, and returns the chunks to read ahead.
    #[doc(hidden)]
    #[deprecated(note = "the cache reads ahead by itself")]
    pub fn on_read(&mut self, offset: u64, count: u64, size: u64, chunk: u64, limit: u64) -> Vec<u64> {
        let selected =
            self.record(offset..size.min(offset + count), crate::prefetch::readahead::Extent { size, limit });
        selected.into_iter().flat_map(|it| it.range.start.div_ceil(chunk)..it.range.end.div_ceil(chunk)).collect()
    }
}

impl FileState {
    #[doc(hidden)]
    #[deprecated(note = "use `version_id`")]
    pub fn content(&self) -> u64 {
        self.version_id()
    }

    #[doc(hidden)]
    #[deprecated(note = "use `valid_until`")]
    pub fn believed_until(&self, policy: &Policy) -> Option<Instant> {
        self.valid_until(policy)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `cold`")]
    pub fn more(&self) -> Option<&ColdState> {
        self.cold()
    }

    #[doc(hidden)]
    #[deprecated(note = "use `cold_mut`")]
    pub fn more_mut(&mut self) -> &mut ColdState {
        self.cold_mut()
    }

    #[doc(hidden)]
    #[deprecated(note = "use `clear_metadata`")]
    pub fn forget(&mut self) {
        self.clear_metadata();
    }

    #[doc(hidden)]
    #[deprecated(note = "use `begin_mutation`")]
    pub fn begin_change(&mut self, ticket: u64) {
        self.begin_mutation(ticket);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `is_only_mutation`")]
    pub fn is_ours_alone(&self, ticket: u64, before: Option<u64>) -> bool {
        self.is_only_mutation(ticket, before)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `end_mutation`")]
    pub fn end_change(&mut self, outcome: MutationOutcome<'_>, nonce: u64, policy: &Policy) {
        self.end_mutation(outcome, nonce, policy);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `remove_name`")]
    pub fn forget_name(&mut self, name: &[u8]) {
        self.remove_name(name);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `access`")]
    pub fn rights(&self, user: u64, since: CoarseTime) -> Option<AccessMask> {
        self.access(user, since)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `set_access`")]
    pub fn set_rights(&mut self, user: u64, mask: AccessMask, requested_at: CoarseTime) {
        self.set_access(user, mask, requested_at);
    }
}

impl Policy {
    #[doc(hidden)]
    #[deprecated(note = "use `min_timeout`")]
    pub fn first_window(&self, kind: FileKind) -> Duration {
        self.min_timeout(kind)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `max_timeout`")]
    pub fn longest_window(&self, kind: FileKind) -> Duration {
        self.max_timeout(kind)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `next_timeout`")]
    pub fn next_window(&self, kind: FileKind, timeout: Duration) -> Duration {
        self.next_timeout(kind, timeout)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `timeout_beyond`")]
    pub fn window_beyond(&self, kind: FileKind, timeout: Duration, age: Duration) -> Duration {
        self.timeout_beyond(kind, timeout, age)
    }
}

pub mod root {
    #[deprecated(note = "use `PeerFetch`")]
    pub type FarChunk = crate::PeerFetch;
    #[deprecated(note = "use `ClusterContext`")]
    pub type Sharing = crate::ClusterContext;
    #[deprecated(note = "use `ChunkService`")]
    pub type SharedChunks = crate::ChunkService;
    #[deprecated(note = "use `SillyRename`")]
    pub type Hidden = crate::SillyRename;
    #[deprecated(note = "use `SILLY_RENAME_PREFIX`")]
    pub const HIDDEN: &[u8] = crate::SILLY_RENAME_PREFIX;

    pub mod heirs {
        pub use crate::handoff::hand_off as leave;
        #[deprecated(note = "use `handoff::HandoffReceiver`")]
        pub type Heir = crate::handoff::HandoffReceiver;
    }

    pub mod shared {
        #[deprecated(note = "use `ClusterSource`")]
        pub type SharedSource = crate::ClusterSource;
    }
}

pub mod tally {
    pub use crate::manage::progress::{FAILURES_MAX, Failure, Totals};
    #[deprecated(note = "use `manage::progress::Progress`")]
    pub type Tally = crate::manage::progress::Progress;
}
