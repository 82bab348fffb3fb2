//! Sequential-open detection: recognises that the files of a listing are opened in order, and selects those to
//! prefetch.
//!
//! The module does no I/O and reads no clock. Invariant: prefetching is at most [`REACH_MAX`] files ahead of a
//! sequence, and selects each file once.

use std::{
    ops::Range,
    time::{Duration, Instant},
};

use crate::policy::OPEN_SHARE;

/// The number of nearly consecutive opens that starts prefetching. An exactly consecutive open counts twice.
const RUN_MIN: u32 = 3;
/// How far an open may be out of order, as when several processes share the work on one directory.
const JITTER: usize = 16;
/// The size of the first prefetch, which is small because the client waits for it.
const FIRST: usize = 8;
/// The minimum number of files in a later prefetch.
const STEP: usize = 32;
/// The prefetch distance for a client that never has to wait.
const REACH: usize = 2 * STEP;
/// The maximum prefetch distance, for a client that is faster than the source.
const REACH_MAX: usize = 8 * STEP;
/// A file that was prefetched longer ago than this may need revalidation when it is opened.
const AHEAD_MAX: Duration = OPEN_SHARE.checked_div(2).expect("two is not zero");

/// The current sequence of opens in a listing.
#[derive(Debug, Default)]
pub struct OpenSequence {
    last: usize,
    run: u32,
    /// The last open directly followed the one before it.
    is_in_order: bool,
    ahead: usize,
    /// The prefetch distance; 0 until after the first prefetch.
    reach: usize,
    /// The time of the last prefetch, and the position of the sequence then.
    fetched: Option<(Instant, usize)>,
}

impl OpenSequence {
    /// Records an open of the file at index `place` of `count` listed files, and returns the indices to prefetch.
    /// `is_late` means that the file's own prefetch is still in flight.
    pub fn on_open(
        &mut self,
        place: usize,
        count: usize,
        is_late: bool,
        now: impl FnOnce() -> Instant,
    ) -> Range<usize> {
        if place == self.last && self.run > 0 {
            return 0..0;
        }
        let near = place + JITTER >= self.last && place <= self.last + JITTER;
        let follows = self.run > 0 && place == self.last + 1;
        self.is_in_order = follows;
        self.run = if near { self.run.saturating_add(1 + u32::from(follows)) } else { 1 };
        self.last = if near { self.last.max(place) } else { place };
        if !near {
            (self.ahead, self.reach, self.fetched) = (0, 0, None);
        }
        if self.run < RUN_MIN {
            return 0..0;
        }
        let begin = self.ahead.max(self.last + 1);
        // The next prefetch starts while the previous files are still being read.
        let is_due = |reach: usize| begin < count && begin + reach.min(STEP) <= self.last + 1 + reach;
        let mut reach = match self.reach {
            0 if self.fetched.is_none() => FIRST,
            0 => REACH,
            reach if is_late => (2 * reach).min(REACH_MAX),
            reach => reach,
        };
        if !is_due(reach) {
            return 0..0;
        }
        let now = now();
        if self.is_slow(reach, now) {
            reach = (reach / 2).max(REACH);
            if !is_due(reach) {
                return 0..0;
            }
        }
        let end = (self.last + 1 + reach).min(count);
        (self.ahead, self.fetched) = (end, Some((now, self.last)));
        self.reach = if reach < REACH { 0 } else { reach };
        begin..end
    }

    pub(crate) fn is_in_order(&self) -> bool {
        self.is_in_order
    }

    /// Whether, at its pace since the last prefetch, the client needs more than [`AHEAD_MAX`] to open `reach` files.
    fn is_slow(&self, reach: usize, now: Instant) -> bool {
        let Some((before, place)) = self.fetched else { return false };
        let steps = u32::try_from(self.last.saturating_sub(place)).unwrap_or(u32::MAX).max(1);
        let each = now.saturating_duration_since(before) / steps;
        each.saturating_mul(u32::try_from(reach).unwrap_or(u32::MAX)) > AHEAD_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Opens `places` at intervals of `pace`, all of them late if `late` is set. Returns each prefetched index, paired
    /// with the open that triggered it.
    fn walk(places: impl Iterator<Item = usize>, count: usize, pace: Duration, late: bool) -> Vec<(usize, usize)> {
        let (mut walk, mut now, mut fetched) = (OpenSequence::default(), Instant::now(), Vec::new());
        for place in places {
            fetched.extend(walk.on_open(place, count, late, || now).map(|file| (place, file)));
            now += pace;
        }
        fetched
    }

    #[test]
    fn sequential_opens_prefetch_each_file_once_in_advance() {
        for (late, pace, reach) in [(false, 1, REACH), (true, 1, REACH_MAX), (true, 20, REACH)] {
            let fetched = walk(0..2000, 2000, Duration::from_millis(pace), late);
            assert_eq!(fetched.iter().map(|(_, file)| *file).collect::<Vec<_>>(), (2..2000).collect::<Vec<_>>());
            let ahead = |(place, file): &(usize, usize)| file - place;
            assert!(fetched.iter().all(|fetched| (1..=REACH_MAX).contains(&ahead(fetched))));
            // The distance converges to the one that suits the pace.
            let last = fetched.iter().filter(|(place, _)| (1000..1500).contains(place)).map(ahead).max();
            assert_eq!(last, Some(reach), "late: {late}, {pace} ms each");
        }
    }

    #[test]
    fn first_prefetch_batch_is_small() {
        let fetched = walk(0..3, 2000, Duration::ZERO, false);
        assert_eq!(fetched.iter().filter(|(place, _)| *place == 1).count(), FIRST);
    }

    #[test]
    fn random_opens_prefetch_nothing() {
        let fetched = walk((0..200).map(|step| step * 7919 % 5000), 5000, Duration::ZERO, false);
        assert_eq!(fetched, []);
    }

    #[test]
    fn slightly_reordered_opens_count_as_sequential() {
        let fetched = walk((0..100).map(|step| step ^ 3), 100, Duration::ZERO, false);
        let fetched: Vec<usize> = fetched.into_iter().map(|(_, file)| file).collect();
        let mut once = fetched.clone();
        once.dedup();
        assert_eq!(once, fetched);
        assert!(fetched.len() > 80);
    }
}
