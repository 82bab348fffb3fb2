//! What each client has done with an object since it last opened it or asked for its attributes. The module reads no clock.
//!
//! A node cannot see `O_DIRECT`. But a client that uses its page cache hardly reads a range twice in one open, and one that
//! has just asked for an object's attributes need not be given newer ones for the rest of that system call. Losing a visit, or
//! taking more of a file for read than was, only makes calls exact.

use std::{
    ops::Range,
    time::{Duration, Instant},
};

use parking_lot::{Mutex, MutexGuard};

use super::StateKey;

const SHARDS: usize = 32;
/// The table takes about this much memory at most.
const BYTES_MAX: usize = 32 << 20;
/// The memory of a visit without its ranges, in a hash table that is half full.
const VISIT_BYTES: usize = 2 * size_of::<(Key, Visit)>();
/// With more ranges, a visit forgets every other gap between them.
const RANGES_MAX: usize = 8192;
/// The calls that follow a reply within this time belong to the same open.
const OPEN_TIME: Duration = Duration::from_millis(250);

/// A digest of the client, and the object.
pub(crate) type Key = (u64, StateKey);

#[derive(Debug)]
pub(crate) struct Visit {
    /// When the call began for which the source was asked.
    began: Instant,
    answered: Instant,
    /// The client opens the object at another node, so `began` may precede its latest open.
    is_indirect: bool,
    /// The client has begun to list the directory.
    is_listed: bool,
    /// What the client has read, in ascending order and with gaps in between.
    read: Vec<Range<u64>>,
}

impl Visit {
    /// The visit of a client that may have read anything.
    fn unknown(began: Instant, answered: Instant) -> Self {
        Self { began, answered, is_indirect: false, is_listed: false, read: Vec::from_iter(Some(0..u64::MAX)) }
    }

    fn bytes(&self) -> usize {
        VISIT_BYTES + self.read.capacity() * size_of::<Range<u64>>()
    }

    fn has_read(&self, range: &Range<u64>) -> bool {
        let next = self.read.partition_point(|read| read.end <= range.start);
        self.read.get(next).is_some_and(|read| read.start < range.end)
    }

    fn add_read(&mut self, range: Range<u64>) {
        let first = self.read.partition_point(|read| read.end < range.start);
        let end = self.read.partition_point(|read| read.start <= range.end);
        let merged = self.read[first..end].iter().fold(range, |all, it| all.start.min(it.start)..all.end.max(it.end));
        self.read.splice(first..end, [merged]);
        if self.read.len() >= RANGES_MAX {
            self.read = self.read.chunks(2).map(|pair| pair[0].start..pair[pair.len() - 1].end).collect();
        }
    }
}

/// The visits that were used since the last turnover, and those from before it.
#[derive(Debug, Default)]
struct Shard {
    young: ahash::HashMap<Key, Visit>,
    old: ahash::HashMap<Key, Visit>,
    young_bytes: usize,
}

#[derive(Debug, Default)]
pub(crate) struct Visits([Mutex<Shard>; SHARDS]);

impl Visits {
    fn shard(&self, key: Key) -> MutexGuard<'_, Shard> {
        self.0[(key.0 ^ key.1.0 as u64) as usize % SHARDS].lock()
    }

    fn peek<T>(&self, key: Key, look: impl FnOnce(&Visit) -> Option<T>) -> Option<T> {
        let shard = self.shard(key);
        shard.young.get(&key).or_else(|| shard.old.get(&key)).and_then(look)
    }

    /// Lets `work` use, create or replace a visit.
    fn with<T>(&self, key: Key, work: impl FnOnce(&mut Option<Visit>) -> T) -> T {
        let shard = &mut *self.shard(key);
        let young = shard.young.remove(&key).inspect(|visit| shard.young_bytes -= visit.bytes());
        let mut visit = young.or_else(|| shard.old.remove(&key));
        let result = work(&mut visit);
        if let Some(visit) = visit {
            if shard.young_bytes + visit.bytes() > BYTES_MAX / SHARDS / 2 {
                (shard.old, shard.young_bytes) = (std::mem::take(&mut shard.young), 0);
            }
            shard.young_bytes += visit.bytes();
            shard.young.insert(key, visit);
        }
        result
    }

    /// Records that a call has got the source's attributes. With `is_open`, it begins an open that has read nothing.
    pub(crate) fn begin(&self, key: Key, (began, answered): (Instant, Instant), is_open: bool) {
        self.with(key, |visit| {
            let visit = visit.get_or_insert_with(|| Visit::unknown(began, answered));
            (visit.began, visit.answered, visit.is_listed) = (began.max(visit.began), answered, false);
            if is_open {
                (visit.read, visit.is_indirect) = (Vec::new(), false);
            }
        });
    }

    /// Records that a call which is no open has got the source's attributes. A listing cannot build on it.
    pub(crate) fn answer(&self, key: Key, now: Instant) {
        self.with(key, |visit| {
            visit.get_or_insert_with(|| Visit { is_listed: true, ..Visit::unknown(now, now) }).answered = now
        });
    }

    /// Takes a call that `began` then for an open, unless the client has a visit.
    pub(crate) fn begin_if_unknown(&self, key: Key, began: Instant) {
        self.with(key, |visit| {
            visit.get_or_insert_with(|| Visit { read: Vec::new(), ..Visit::unknown(began, began) }).is_indirect = true;
        });
    }

    /// Whether a call that `began` then continues an open.
    pub(crate) fn is_opening(&self, key: Key, began: Instant) -> bool {
        self.peek(key, |visit| Some(visit.answered)).is_some_and(|answered| began < answered + OPEN_TIME)
    }

    /// Whether the client may have read a byte of this range in its open. If not, also when it last asked for the object,
    /// if that is known.
    pub(crate) fn before_read(&self, key: Key, range: &Range<u64>) -> (bool, Option<Instant>) {
        let first = |visit: &Visit| (!visit.has_read(range)).then_some((!visit.is_indirect).then_some(visit.began));
        self.peek(key, first).map_or((true, None), |opened| (false, opened))
    }

    pub(crate) fn add_read(&self, key: Key, range: Range<u64>) {
        self.with(key, |visit| visit.iter_mut().for_each(|visit| visit.add_read(range.clone())));
    }

    /// When the client opened the directory that it lists by a call that `began` then. A listing that starts again is a new open.
    pub(crate) fn list(&self, key: Key, began: Instant, is_start: bool) -> Instant {
        self.with(key, |visit| {
            let visit = visit.get_or_insert_with(|| Visit::unknown(began, began));
            if is_start && std::mem::replace(&mut visit.is_listed, true) {
                visit.began = began;
            }
            visit.began
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: Key = (1, StateKey(2));

    #[test]
    fn range_that_was_read_is_always_known_and_others_only_beyond_the_limit() {
        let (visits, now, mut random) = (Visits::default(), Instant::now(), fastrand::Rng::with_seed(1));
        assert!(visits.before_read(KEY, &(0..1)).0, "nothing is known of this open");
        visits.begin(KEY, (now, now), true);
        let mut is_read = vec![false; 1 << 20];
        for round in 0..3 * RANGES_MAX {
            let start = random.usize(..is_read.len() - 8);
            let end = start + random.usize(1..8);
            let (range, overlaps) = (start as u64..end as u64, is_read[start..end].contains(&true));
            let is_known = visits.before_read(KEY, &range).0;
            assert!(is_known == overlaps || is_known && round >= RANGES_MAX, "round {round}: {range:?}");
            visits.add_read(KEY, range);
            is_read[start..end].fill(true);
        }
        visits.begin(KEY, (now, now), false);
        assert!(visits.before_read(KEY, &(0..1 << 20)).0, "only an open forgets");
        visits.begin(KEY, (now, now), true);
        assert!(!visits.before_read(KEY, &(0..1 << 20)).0);
    }

    #[test]
    fn memory_is_bounded_and_a_visit_in_use_stays() {
        let (visits, now) = (Visits::default(), Instant::now());
        let others =
            (0..2 * BYTES_MAX / SHARDS / VISIT_BYTES).map(|it| (KEY.0, StateKey((it + 1) as u128 * 64 + KEY.1.0)));
        visits.begin(KEY, (now, now), true);
        for other in others.clone() {
            visits.begin(other, (now, now), true);
            visits.add_read(KEY, 1..2);
            assert!(!visits.before_read(KEY, &(0..1)).0);
        }
        let held = |shard: &Mutex<Shard>| {
            let shard = shard.lock();
            shard.young.values().chain(shard.old.values()).map(Visit::bytes).sum::<usize>()
        };
        assert!(visits.0.iter().all(|shard| held(shard) <= BYTES_MAX / SHARDS));
        assert!(others.take(1).all(|forgotten| visits.before_read(forgotten, &(0..1)).0));
    }

    #[test]
    fn data_server_does_not_know_when_a_file_was_opened() {
        let (visits, now) = (Visits::default(), Instant::now());
        visits.begin_if_unknown(KEY, now);
        assert_eq!(visits.before_read(KEY, &(0..1)), (false, None));
        visits.begin(KEY, (now, now), true);
        assert_eq!(visits.before_read(KEY, &(0..1)), (false, Some(now)));
    }

    #[test]
    fn listing_is_as_new_as_its_open_or_its_own_start() {
        let (visits, start) = (Visits::default(), Instant::now());
        let at = |seconds| start + Duration::from_secs(seconds);
        visits.begin(KEY, (at(0), at(1)), false);
        assert!(visits.is_opening(KEY, at(1)) && !visits.is_opening(KEY, at(2)));
        let listings = [(2, true), (3, false), (4, true), (5, false)];
        assert_eq!(listings.map(|(began, is_start)| visits.list(KEY, at(began), is_start)), [0, 0, 4, 4].map(at));
    }
}
