//! Recent client activity, which decides when to list a directory, to prefetch its files, and to probe for a name.
//!
//! The module does no I/O and reads no clock.

use std::time::{Duration, Instant};

use super::ledger::CALL_COST;
use crate::key::Key;

/// Activity starts afresh after a pause of this length.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// After the first page, each further page of a directory fetch takes this many lookups that missed.
const MISSES_PER_PAGE: u32 = 16;
const PAGES_MAX: u32 = 16;
/// A miss pays for this many siblings like the file that missed, and a used prefetch for this many.
const SIBLINGS_PER_MISS: u32 = 16;
const SIBLINGS_PER_USE: u32 = 2;
/// Sibling prefetch stops after this many misses without a used prefetch.
const UNUSED_ROUNDS_MAX: u32 = 4;
/// The budget for siblings is spent in portions of at least this size, and is limited to the maximum.
const BUDGET_MIN: u32 = 16 * CALL_COST;
const BUDGET_MAX: u32 = 256 * CALL_COST;

/// A name is no longer probed for after a pause of this length.
const PROBE_IDLE: Duration = Duration::from_secs(2);
/// The directories that are probed for a name double with each denial, from an eighth of this maximum.
const PROBES_MAX: usize = 512;

#[derive(Clone, Debug)]
pub(crate) struct Activity {
    last: Instant,
    name_misses: u32,
    /// The first file that missed, until a second one does.
    first_miss: Option<Key>,
    has_several_misses: bool,
    unused_rounds: u32,
    budget: u32,
    /// The subdirectory that a client has entered last.
    entered: Option<Key>,
    is_listed: bool,
}

impl Activity {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            last: now,
            name_misses: 0,
            first_miss: None,
            has_several_misses: false,
            unused_rounds: 0,
            budget: 0,
            entered: None,
            is_listed: false,
        }
    }

    pub(crate) fn touch(&mut self, now: Instant) {
        if now.saturating_duration_since(std::mem::replace(&mut self.last, now)) > IDLE_TIMEOUT {
            *self = Self::new(now);
        }
    }

    /// Records the lookup of an uncached name. Returns how many pages of the directory should now be cached, if that
    /// number has grown.
    pub(crate) fn on_name_miss(&mut self) -> Option<u32> {
        self.name_misses = self.name_misses.saturating_add(1);
        let pages = 1 + self.name_misses / MISSES_PER_PAGE;
        (self.name_misses == 2 || self.name_misses.is_multiple_of(MISSES_PER_PAGE) && pages <= PAGES_MAX)
            .then_some(pages)
    }

    /// Records that a file missed, was served by a prefetch, or both. `cost` is what prefetching it costs. Returns the
    /// budget to spend on its siblings now, if any.
    pub(crate) fn on_file(&mut self, file: Key, cost: u32, is_miss: bool, was_prefetched: bool) -> Option<u32> {
        if was_prefetched {
            self.unused_rounds = 0;
            self.budget += SIBLINGS_PER_USE * cost;
        }
        if is_miss {
            self.has_several_misses |= *self.first_miss.get_or_insert(file) != file;
            if self.has_several_misses && self.unused_rounds < UNUSED_ROUNDS_MAX {
                self.unused_rounds += 1;
                self.budget += SIBLINGS_PER_MISS * cost.max(CALL_COST);
            }
        }
        (self.budget >= BUDGET_MIN).then(|| std::mem::take(&mut self.budget).min(BUDGET_MAX))
    }

    /// Records that a client has listed the directory.
    pub(crate) fn on_listing(&mut self) {
        self.is_listed = true;
    }

    /// Records that a client has listed or searched a subdirectory. Returns whether that suggests a tree walk: the
    /// client has listed both directories, or has entered another subdirectory before.
    pub(crate) fn on_subdirectory(&mut self, subdirectory: Key, is_listing: bool) -> bool {
        let is_branching = self.entered.replace(subdirectory).is_some_and(|entered| entered != subdirectory);
        is_branching || is_listing && self.is_listed
    }
}

/// The recent denials of one name.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Probe {
    last: (Key, Instant),
    /// The number of times that the directory was another than the one before.
    moves: u32,
}

impl Probe {
    pub(crate) fn new(dir: Key, now: Instant) -> Self {
        Self { last: (dir, now), moves: 0 }
    }

    /// Records that the name is missing in a directory. Returns in how many others to look it up now.
    pub(crate) fn on_missing(&mut self, dir: Key, now: Instant) -> usize {
        let (before, at) = std::mem::replace(&mut self.last, (dir, now));
        self.moves =
            if now.saturating_duration_since(at) > PROBE_IDLE { 0 } else { self.moves + u32::from(dir != before) };
        if self.moves < 2 || dir == before { 0 } else { PROBES_MAX >> 5_u32.saturating_sub(self.moves) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listing_grows_with_the_misses_and_is_bounded() {
        let mut activity = Activity::new(Instant::now());
        assert_eq!((activity.on_name_miss(), activity.on_name_miss()), (None, Some(1)));
        let later: Vec<_> = (0..100_000).filter_map(|_| activity.on_name_miss()).collect();
        assert_eq!(later, (2..=PAGES_MAX).collect::<Vec<_>>());
    }

    #[test]
    fn sibling_prefetch_needs_two_files_and_stops_if_it_goes_unused() {
        let mut activity = Activity::new(Instant::now());
        let mut miss =
            |file: u128, was_prefetched| activity.on_file(file.into(), CALL_COST, true, was_prefetched).is_some();
        assert!(!miss(1, false) && !miss(1, false));
        assert_eq!((2..1_000).filter(|file| miss(*file, false)).count(), UNUSED_ROUNDS_MAX as usize);
        assert!(miss(1_000, true));
    }
}
