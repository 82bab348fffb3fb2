//! Versions whose ctime is far in the future, because the source's clock is or was wrong. The ctime then says nothing
//! about their age, so they *settle*: they become stable once they have been seen unchanged for long enough.

use std::time::Instant;

use super::{FileState, ReplyOrigin, RequestStamp};
use crate::policy::{Policy, STABLE_AFTER, is_stable};

const FAR_AHEAD_NANOSECONDS: i128 = 60_000_000_000;
/// Reads of a file of at least this size wait until it has settled. Fetching it twice would take longer.
const WAIT_SIZE_MIN: u64 = 64 << 20;

impl FileState {
    fn is_far_ahead(&self, wall: i128) -> bool {
        !is_stable(&self.attributes, wall + FAR_AHEAD_NANOSECONDS)
    }

    /// Whether a reply with the cached version counts towards settling. `window_since` must then stay as it is.
    pub(super) fn is_settling(&self, stamp: RequestStamp, policy: &Policy) -> bool {
        // After a mutation, `window_since` precedes the version until the first attribute timeout has passed.
        let is_timed = self.epoch == 0 || self.window > policy.min_timeout(self.attributes.kind);
        stamp.origin == ReplyOrigin::Source && self.is_far_ahead(stamp.wall) && (is_timed || self.version.is_stable())
    }

    /// Whether a reply with the cached version shows that it has settled.
    pub(super) fn has_settled(&self, stamp: RequestStamp, policy: &Policy) -> bool {
        let has_lasted = stamp.at.saturating_duration_since(self.window_since) >= STABLE_AFTER;
        self.is_settling(stamp, policy) && (has_lasted || self.version.is_stable())
    }

    /// When a large file that has not been seen to change will have settled.
    pub(crate) fn settles_at(&self, source_time: impl FnOnce() -> i128) -> Option<Instant> {
        let is_quiet = self.epoch == 0 && !self.cold().is_some_and(|cold| cold.has_changed);
        let is_waiting = !self.version.is_stable() && self.attributes.size >= WAIT_SIZE_MIN && is_quiet;
        (is_waiting && self.is_far_ahead(source_time())).then(|| self.window_since + STABLE_AFTER)
    }
}
