//! Prediction from earlier clients: a log of objects in the order of their first use, and cursors that follow it.
//!
//! An object is logged once, so clients that repeat a job do not interleave in the log. A miss on a logged object
//! starts a cursor. The cursor predicts nothing until a second use confirms it, and then more with every further one.
//! The module does no I/O and reads no clock.

use std::{
    hash::{BuildHasher, RandomState},
    time::{Duration, Instant},
};

use hashbrown::HashTable;

use super::marks::Needs;
use crate::key::Key;

const CURSORS_MAX: usize = 64;
/// A cursor that no use has confirmed for this long is dropped.
const CURSOR_IDLE: Duration = Duration::from_secs(10);
/// How far from a cursor's range a use may be and still belong to it, in entries.
const SLACK: u64 = 64;
/// Each use that confirms a cursor extends its prediction by this many entries, up to the maximum.
const WINDOW_PER_HIT: u64 = 16;
const WINDOW_MAX: u64 = 2_048;
/// A close-to-open validation lasts a second. Those for predicted opens are renewed at this interval, for as many
/// entries as the client will reach within the horizon.
const OPEN_INTERVAL: Duration = Duration::from_millis(300);
const OPEN_HORIZON: Duration = Duration::from_millis(800);
const OPEN_DISTANCE_MIN: u64 = 16;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Use {
    pub(crate) key: Key,
    /// The directory, if the object was opened by name. Otherwise [`Key::NONE`].
    pub(crate) parent: Key,
    pub(crate) needs: Needs,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    Hit,
    /// The use waits for a prefetch in flight.
    Late,
    Miss,
}

/// One replay of the log. Positions count entries since the log began.
#[derive(Debug)]
struct Cursor {
    user: u64,
    /// The latest entry that was used.
    position: u64,
    hits: u64,
    /// The first entry that has not been predicted.
    next_predicted: u64,
    /// The position, the time and the reach of the last prediction of opens.
    opens: (u64, Instant, u64),
    used_at: Instant,
}

/// What a user is expected to need next.
#[derive(Debug)]
pub(crate) struct Prediction {
    pub(crate) user: u64,
    pub(crate) wants: Vec<(Key, Needs)>,
}

#[derive(Debug)]
pub(crate) struct History {
    /// A ring: position `p` is at index `p % capacity`.
    log: Vec<Use>,
    capacity: u64,
    end: u64,
    /// Indices into `log`, by key.
    index: HashTable<u32>,
    hasher: RandomState,
    cursors: Vec<Cursor>,
}

impl History {
    pub(crate) fn capacity(&self) -> u64 {
        self.capacity
    }

    pub(crate) fn new(capacity: usize) -> Self {
        let capacity = (capacity as u64).clamp(1, u32::MAX.into());
        Self {
            log: Vec::new(),
            capacity,
            end: 0,
            index: HashTable::new(),
            hasher: RandomState::new(),
            cursors: Vec::new(),
        }
    }

    /// Records a use by the user with this digest, if it is known. Returns a prediction, which is often empty, if the
    /// use follows the log.
    pub(crate) fn on_use(
        &mut self,
        user: Option<u64>,
        used: Use,
        outcome: Outcome,
        now: Instant,
    ) -> Option<Prediction> {
        let is_miss = outcome != Outcome::Hit;
        let position = self.record(used)?;
        self.cursors.retain(|cursor| now.saturating_duration_since(cursor.used_at) < CURSOR_IDLE);
        let is_near = |cursor: &&mut Cursor| {
            user.is_none_or(|user| user == cursor.user)
                && (cursor.position.saturating_sub(SLACK)..cursor.next_predicted + SLACK).contains(&position)
        };
        let near = self.cursors.iter_mut().filter(is_near);
        let nearest = match user {
            Some(_) => near.min_by_key(|cursor| cursor.position.abs_diff(position)),
            None => near.max_by_key(|cursor| cursor.used_at),
        };
        let Some(cursor) = nearest else {
            if let Some(user) = user.filter(|_| is_miss) {
                self.start(user, position, now);
            }
            return None;
        };
        cursor.used_at = now;
        let is_behind = position < cursor.position;
        if position > cursor.position {
            (cursor.position, cursor.hits) = (position, cursor.hits + 1);
        }
        if outcome == Outcome::Miss && (is_behind || position < cursor.next_predicted && !used.needs.has(Needs::FRESH))
        {
            // The prediction has expired or was dropped, so it is repeated from here, with less confidence. Otherwise
            // a loop over a few files would keep confirming the cursor.
            (cursor.position, cursor.next_predicted, cursor.opens.0) = (position, position + 1, position);
            cursor.hits /= 2;
        }
        if cursor.hits == 0 {
            return None;
        }
        let (user, (general, opens)) = (cursor.user, cursor.advance(is_miss && used.needs.has(Needs::FRESH), now));
        let mut wants = Vec::new();
        for entry in self.entries(opens).filter(|entry| entry.needs.has(Needs::FRESH)) {
            let parent = (entry.parent, Needs::METADATA | Needs::FRESH);
            wants.extend((entry.parent != Key::NONE).then_some(parent));
            wants.push((entry.key, entry.needs));
        }
        // The attributes for a distant open would expire before it. A listing outlasts them.
        let early = |needs: Needs| match needs.has(Needs::FRESH) {
            true if !needs.has(Needs::LISTING | Needs::ALL_NAMES) => needs & Needs::DATA,
            _ => needs - Needs::FRESH,
        };
        wants.extend(self.entries(general).map(|entry| (entry.key, early(entry.needs))));
        Some(Prediction { user, wants })
    }

    fn entries(&self, positions: std::ops::Range<u64>) -> impl Iterator<Item = &Use> {
        let positions = positions.start.max(self.end.saturating_sub(self.capacity))..positions.end.min(self.end);
        positions.map(|position| &self.log[(position % self.capacity) as usize])
    }

    /// Logs a use. Returns its position if the log already had the object with these needs.
    fn record(&mut self, used: Use) -> Option<u64> {
        let Self { log, index, hasher, .. } = self;
        if let Some(&slot) = index.find(hasher.hash_one(used.key), |slot| log[*slot as usize].key == used.key) {
            let entry = &mut log[slot as usize];
            let is_known = (used.needs - entry.needs).is_empty();
            entry.needs |= used.needs;
            if used.parent != Key::NONE {
                entry.parent = used.parent;
            }
            let last = self.end - 1;
            return is_known.then(|| last - (last - u64::from(slot)) % self.capacity);
        }
        let slot = (self.end % self.capacity) as u32;
        match log.get_mut(slot as usize) {
            Some(oldest) => {
                if let Ok(entry) = index.find_entry(hasher.hash_one(oldest.key), |indexed| *indexed == slot) {
                    entry.remove();
                }
                *oldest = used;
            }
            None => log.push(used),
        }
        index.insert_unique(hasher.hash_one(used.key), slot, |slot| hasher.hash_one(log[*slot as usize].key));
        self.end += 1;
        None
    }

    fn start(&mut self, user: u64, position: u64, now: Instant) {
        let cursor =
            Cursor { user, position, hits: 0, next_predicted: position + 1, opens: (position, now, 0), used_at: now };
        if self.cursors.len() < CURSORS_MAX {
            self.cursors.push(cursor);
        } else if let Some(oldest) = self.cursors.iter_mut().min_by_key(|cursor| cursor.used_at) {
            *oldest = cursor;
        }
    }
}

impl Cursor {
    /// The positions to predict now: for all needs, and for opens. `is_late` means that an open has just missed.
    fn advance(&mut self, is_late: bool, now: Instant) -> (std::ops::Range<u64>, std::ops::Range<u64>) {
        let (next, window) = (self.position + 1, (WINDOW_PER_HIT * self.hits).min(WINDOW_MAX));
        let mut general = 0..0;
        if self.next_predicted <= next + window / 2 {
            general = self.next_predicted.max(next)..next + window;
            self.next_predicted = general.end;
        }
        let (from, at, distance) = self.opens;
        let (consumed, elapsed) = (self.position.saturating_sub(from), now.saturating_duration_since(at));
        if !is_late && consumed < distance / 2 && elapsed < OPEN_INTERVAL {
            return (general, 0..0);
        }
        let paced = (consumed as f64 * OPEN_HORIZON.as_secs_f64() / elapsed.as_secs_f64().max(1e-3)) as u64;
        // A short interval says little about the pace, so the reach changes by a bounded factor.
        let distance = paced.clamp(distance / 2, 4 * distance).min(window).max(OPEN_DISTANCE_MIN);
        self.opens = (self.position, now, distance);
        (general, next..next + distance)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use super::*;

    /// Uses `keys` at intervals of `pace`. Returns the number of misses and of predicted keys. A prediction with
    /// `FRESH` lasts a second, any other for the whole run.
    fn run(history: &mut History, keys: impl Iterator<Item = u128>, needs: Needs, pace: Duration) -> (usize, usize) {
        let (mut now, mut predicted, mut misses) = (Instant::now(), HashMap::<Key, Instant>::new(), 0);
        for key in keys.map(Key::from) {
            let is_valid = |at: &Instant| !needs.has(Needs::FRESH) || now - *at < Duration::from_secs(1);
            let is_miss = !predicted.get(&key).is_some_and(is_valid);
            misses += usize::from(is_miss);
            let outcome = if is_miss { Outcome::Miss } else { Outcome::Hit };
            let prediction = history.on_use(Some(1), Use { key, parent: Key::NONE, needs }, outcome, now);
            let wants = prediction.into_iter().flat_map(|prediction| prediction.wants);
            predicted.extend(wants.filter(|(_, wanted)| *wanted == needs).map(|(key, _)| (key, now)));
            now += pace;
        }
        (misses, predicted.len())
    }

    #[test]
    fn repeated_job_misses_twice_at_any_pace() {
        for (needs, pace_ms) in [(Needs::METADATA, 0), (Needs::OPEN, 0), (Needs::OPEN, 3), (Needs::OPEN, 200)] {
            let (mut history, pace) = (History::new(10_000), Duration::from_millis(pace_ms));
            assert_eq!(run(&mut history, 0..5_000, needs, pace), (5_000, 0));
            assert_eq!(run(&mut history, 0..5_000, needs, pace), (2, 4_998), "{needs:?} every {pace_ms} ms");
        }
    }

    #[test]
    fn scattered_uses_predict_little() {
        let mut history = History::new(1 << 20);
        run(&mut history, 0..500_000, Needs::METADATA, Duration::ZERO);
        let scattered = (0..1_000_u64).map(|n| u128::from(xxhash_rust::xxh3::xxh3_64(&n.to_be_bytes()) % 500_000));
        let (_, predicted) = run(&mut history, scattered, Needs::METADATA, Duration::ZERO);
        assert!(predicted < 500, "{predicted}");
    }

    #[test]
    fn polling_loop_predicts_little() {
        let mut history = History::new(10_000);
        run(&mut history, 0..5_000, Needs::OPEN, Duration::ZERO);
        let (_, predicted) =
            run(&mut history, [7, 8].into_iter().cycle().take(1_000), Needs::OPEN, Duration::from_secs(2));
        assert!(predicted <= 32, "{predicted}");
    }

    #[test]
    fn log_is_bounded_and_keeps_the_latest_objects() {
        let mut history = History::new(100);
        run(&mut history, 0..1_050, Needs::METADATA, Duration::ZERO);
        assert_eq!((history.log.len(), history.index.len(), size_of::<Use>()), (100, 100, 28));
        assert_eq!(run(&mut history, 950..1_050, Needs::METADATA, Duration::ZERO), (2, 98));
    }
}
