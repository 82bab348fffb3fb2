//! Sequential-open detection: recognises that the files of a listing are opened in order, and selects those to
//! prefetch.
//!
//! The module does no I/O and reads no clock. Invariant: prefetching is at most [`DISTANCE_MAX`] files ahead of a
//! sequence, and selects each file once.

use std::{
    ops::Range,
    time::{Duration, Instant},
};

use crate::policy::OPEN_VALIDITY;

/// The number of nearly consecutive opens that starts prefetching. An exactly consecutive open counts twice.
const RUN_MIN: u32 = 3;
/// How far an open may be out of order, as when several processes share the work on one directory.
const JITTER: usize = 16;
/// The size of the first prefetch, which is small because the client waits for it.
const FIRST_BATCH: usize = 8;
/// The minimum number of files in a later prefetch.
const BATCH_MIN: usize = 32;
/// The prefetch distance for a client that never has to wait.
const DISTANCE: usize = 2 * BATCH_MIN;
/// The maximum prefetch distance, for a client that is faster than the source.
const DISTANCE_MAX: usize = 8 * BATCH_MIN;
/// A file that was prefetched longer ago than this may need revalidation when it is opened.
const LEAD_TIME_MAX: Duration = OPEN_VALIDITY.checked_div(2).expect("two is not zero");

/// The current sequence of opens in a listing.
#[derive(Debug, Default)]
pub(crate) struct OpenSequence {
    last: usize,
    run: u32,
    /// The last open directly followed the one before it.
    is_in_order: bool,
    next_prefetch: usize,
    /// The prefetch distance; 0 until after the first prefetch.
    distance: usize,
    /// The time of the last prefetch, and the position of the sequence then.
    last_prefetch: Option<(Instant, usize)>,
}

impl OpenSequence {
    /// Records an open of the file at index `index` of `count` listed files, and returns the indices to prefetch.
    /// `is_late` means that the file's own prefetch is still in flight.
    pub fn on_open(
        &mut self,
        index: usize,
        count: usize,
        is_late: bool,
        now: impl FnOnce() -> Instant,
    ) -> Range<usize> {
        if index == self.last && self.run > 0 {
            return 0..0;
        }
        let near = index + JITTER >= self.last && index <= self.last + JITTER;
        let follows = self.run > 0 && index == self.last + 1;
        self.is_in_order = follows;
        self.run = if near { self.run.saturating_add(1 + u32::from(follows)) } else { 1 };
        self.last = if near { self.last.max(index) } else { index };
        if !near {
            (self.next_prefetch, self.distance, self.last_prefetch) = (0, 0, None);
        }
        if self.run < RUN_MIN {
            return 0..0;
        }
        let begin = self.next_prefetch.max(self.last + 1);
        // The next prefetch starts while the previous files are still being read.
        let is_due = |distance: usize| begin < count && begin + distance.min(BATCH_MIN) <= self.last + 1 + distance;
        let mut distance = match self.distance {
            0 if self.last_prefetch.is_none() => FIRST_BATCH,
            0 => DISTANCE,
            distance if is_late => (2 * distance).min(DISTANCE_MAX),
            distance => distance,
        };
        if !is_due(distance) {
            return 0..0;
        }
        let now = now();
        if self.is_slow(distance, now) {
            distance = (distance / 2).max(DISTANCE);
            if !is_due(distance) {
                return 0..0;
            }
        }
        let end = (self.last + 1 + distance).min(count);
        (self.next_prefetch, self.last_prefetch) = (end, Some((now, self.last)));
        self.distance = if distance < DISTANCE { 0 } else { distance };
        begin..end
    }

    pub(crate) fn is_in_order(&self) -> bool {
        self.is_in_order
    }

    /// Whether, at its pace since the last prefetch, the client needs more than [`LEAD_TIME_MAX`] to open `distance`
    /// files.
    fn is_slow(&self, distance: usize, now: Instant) -> bool {
        let Some((before, index)) = self.last_prefetch else { return false };
        let steps = u32::try_from(self.last.saturating_sub(index)).unwrap_or(u32::MAX).max(1);
        let each = now.saturating_duration_since(before) / steps;
        each.saturating_mul(u32::try_from(distance).unwrap_or(u32::MAX)) > LEAD_TIME_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Opens `indices` at intervals of `pace`, all of them late if `late` is set. Returns each prefetched index, paired
    /// with the open that triggered it.
    fn simulate(indices: impl Iterator<Item = usize>, count: usize, pace: Duration, late: bool) -> Vec<(usize, usize)> {
        let (mut sequence, mut now, mut fetched) = (OpenSequence::default(), Instant::now(), Vec::new());
        for index in indices {
            fetched.extend(sequence.on_open(index, count, late, || now).map(|file| (index, file)));
            now += pace;
        }
        fetched
    }

    #[test]
    fn sequential_opens_prefetch_each_file_once_in_advance() {
        for (late, pace, distance) in [(false, 1, DISTANCE), (true, 1, DISTANCE_MAX), (true, 20, DISTANCE)] {
            let fetched = simulate(0..2000, 2000, Duration::from_millis(pace), late);
            assert_eq!(fetched.iter().map(|(_, file)| *file).collect::<Vec<_>>(), (2..2000).collect::<Vec<_>>());
            let lead = |(index, file): &(usize, usize)| file - index;
            assert!(fetched.iter().all(|fetched| (1..=DISTANCE_MAX).contains(&lead(fetched))));
            // The distance converges to the one that suits the pace.
            let last = fetched.iter().filter(|(index, _)| (1000..1500).contains(index)).map(lead).max();
            assert_eq!(last, Some(distance), "late: {late}, {pace} ms each");
        }
    }

    #[test]
    fn first_prefetch_batch_is_small() {
        let fetched = simulate(0..3, 2000, Duration::ZERO, false);
        assert_eq!(fetched.iter().filter(|(index, _)| *index == 1).count(), FIRST_BATCH);
    }

    #[test]
    fn random_opens_prefetch_nothing() {
        let fetched = simulate((0..200).map(|step| step * 7919 % 5000), 5000, Duration::ZERO, false);
        assert_eq!(fetched, []);
    }

    #[test]
    fn slightly_reordered_opens_count_as_sequential() {
        let fetched = simulate((0..100).map(|step| step ^ 3), 100, Duration::ZERO, false);
        let fetched: Vec<usize> = fetched.into_iter().map(|(_, file)| file).collect();
        let mut unique = fetched.clone();
        unique.dedup();
        assert_eq!(unique, fetched);
        assert!(fetched.len() > 80);
    }
}
