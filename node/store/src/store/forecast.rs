//! Predicts the misses of a store of half, twice and four times the size. Each size is a miniature simulation of the
//! [policy](super::policy) on a hashed sample of the chunks, as in SHARDS. The module does no I/O and reads no clock.
//!
//! A chunk is sampled with a probability in proportion to its size, so the sample is small for any size of files.

use std::collections::{HashMap, VecDeque};

use super::{
    footprint,
    index::{Ages, Chunk, Uses},
    layout::{BLOCK, RECORD_HEADER},
    policy::Ghosts,
};
use crate::{ChunkKey, epochs::Epochs};

/// The simulated sizes, as multiples of the real one.
pub const FORECAST_SIZES: [f64; 4] = [0.5, 1.0, 2.0, 4.0];
/// The sampled chunks that fill a store of the real size, and the simulated size of each.
const SAMPLES: u64 = 2048;
const SAMPLE_BYTES: u64 = 16 * BLOCK as u64;
const CAPACITY: u64 = SAMPLES * SAMPLE_BYTES;
/// The forecast covers the current period and the previous one. A period ends once this much has been requested.
const PERIOD_BYTES: u64 = 2 * CAPACITY;
/// The working set is the distinct data of this many periods.
const WORKING_SET_PERIODS: u32 = 4;
/// A forecast is not ready with fewer requests than this.
const REQUESTED_MIN: u64 = CAPACITY / 16;

/// What a node has served in a recent period, and what it would have fetched with stores of other sizes.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Forecast {
    /// Whether there is a store, and enough has been requested from it.
    pub is_ready: bool,
    pub seconds: u64,
    /// The bytes that this node's clients have read.
    pub served_bytes: u64,
    /// The bytes missed at each of the [`FORECAST_SIZES`].
    pub missed_bytes: [u64; 4],
    /// The distinct data that was requested while about eight times the capacity was.
    pub working_set_bytes: u64,
}

/// A chunk of the sample, and its simulated size.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sample(ChunkKey, u64);

impl Sample {
    /// `None` for most chunks. `capacity` is the usable size of the real stores.
    pub(crate) fn of(key: &ChunkKey, length: usize, capacity: u64) -> Option<Self> {
        let (unit, bytes) = ((capacity / SAMPLES).max(1), footprint(length));
        let size = (SAMPLE_BYTES * bytes / unit).clamp(SAMPLE_BYTES, CAPACITY / 16) / BLOCK as u64 * BLOCK as u64;
        (capacity > 0 && key.digest(1) % unit < bytes).then_some(Self(*key, size))
    }
}

/// One simulated store.
#[derive(Debug, Default)]
struct Miniature {
    capacity: u64,
    used: u64,
    chunks: HashMap<ChunkKey, Chunk>,
    log: VecDeque<ChunkKey>,
    ages: Ages,
    ghosts: Ghosts,
    epochs: Epochs,
}

impl Miniature {
    fn new(capacity: u64) -> Self {
        let mut this = Self { capacity, ..Self::default() };
        this.epochs.add_capacity(capacity);
        this.ghosts.reserve(capacity / SAMPLE_BYTES);
        this
    }

    /// Records a reuse, and returns whether the chunk is stored.
    fn touch(&mut self, key: &ChunkKey) -> bool {
        let (Some(chunk), now) = (self.chunks.get_mut(key), self.epochs.now()) else { return false };
        self.epochs.advance(if chunk.used == now { 0 } else { chunk.footprint() });
        self.ages.count(chunk, false);
        *chunk = chunk.read(now);
        self.ages.count(chunk, true);
        true
    }

    fn offer(&mut self, Sample(key, size): Sample) {
        self.epochs.advance(size);
        let now = self.epochs.now();
        let interval = self.ghosts.take(&key, now);
        let is_full = self.used + size > self.capacity;
        if is_full && interval.is_some_and(|interval| !self.ages.admits(interval, now, self.capacity)) {
            return self.ghosts.insert(&key, now, now);
        }
        let protected = self.ages.protected(self.capacity);
        while self.used + size > self.capacity
            && let Some(oldest) = self.log.pop_front()
        {
            if protected.covers(&self.chunks[&oldest]) {
                self.log.push_back(oldest);
            } else if let Some(chunk) = self.chunks.remove(&oldest) {
                self.used -= chunk.footprint();
                self.ages.count(&chunk, false);
                self.ghosts.insert(&oldest, chunk.used, now);
            }
        }
        let uses = if interval.is_some() { Uses::Several } else { Uses::One };
        let chunk = Chunk::new(0, 0, size as u32 - RECORD_HEADER as u32, false, 0).stored(now, uses);
        self.used += size;
        self.ages.count(&chunk, true);
        self.chunks.insert(key, chunk);
        self.log.push_back(key);
    }
}

/// The time, and the bytes that clients have read so far: in all, and past the cache.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Totals {
    pub(crate) seconds: u64,
    pub(crate) served: u64,
    pub(crate) bypassed: u64,
}

#[derive(Clone, Copy, Debug, Default)]
struct Period {
    start: Totals,
    requested: u64,
    missed: [u64; 4],
}

#[derive(Debug)]
pub(crate) struct Forecaster {
    stores: [Miniature; 4],
    previous: Option<Period>,
    current: Period,
    number: u32,
    /// The size of each recent chunk, and the number of the period of its last use.
    recent: HashMap<ChunkKey, (u64, u32)>,
}

impl Forecaster {
    pub(crate) fn new(start: Totals) -> Self {
        let stores = FORECAST_SIZES.map(|size| Miniature::new((CAPACITY as f64 * size) as u64));
        Self {
            stores,
            previous: None,
            current: Period { start, ..Period::default() },
            number: 0,
            recent: HashMap::new(),
        }
    }

    /// Records a hit in RAM, which a store of any size would have been spared.
    pub(crate) fn record_reuse(&mut self, Sample(key, _): Sample) {
        self.stores.iter_mut().for_each(|store| _ = store.touch(&key));
        self.recent.entry(key).and_modify(|(_, used)| *used = self.number);
    }

    /// Records a request that RAM could not serve.
    pub(crate) fn record_request(&mut self, sample @ Sample(key, size): Sample, now: impl FnOnce() -> Totals) {
        for (store, missed) in self.stores.iter_mut().zip(&mut self.current.missed) {
            if !store.touch(&key) {
                *missed += size;
                store.offer(sample);
            }
        }
        self.recent.insert(key, (size, self.number));
        self.current.requested += size;
        if self.current.requested >= PERIOD_BYTES {
            self.previous = Some(std::mem::replace(&mut self.current, Period { start: now(), ..Period::default() }));
            self.number += 1;
            self.recent.retain(|_, (_, used)| *used + WORKING_SET_PERIODS >= self.number);
        }
    }

    pub(crate) fn forecast(&self, capacity: u64, now: Totals) -> Forecast {
        let previous = self.previous.unwrap_or(Period { start: self.current.start, ..Period::default() });
        let real = |bytes: u64| (bytes as f64 * capacity as f64 / CAPACITY as f64) as u64;
        let bypassed = now.bypassed.saturating_sub(previous.start.bypassed);
        Forecast {
            is_ready: previous.requested + self.current.requested >= REQUESTED_MIN,
            seconds: now.seconds.saturating_sub(previous.start.seconds).max(1),
            served_bytes: now.served.saturating_sub(previous.start.served),
            missed_bytes: std::array::from_fn(|at| real(previous.missed[at] + self.current.missed[at]) + bypassed),
            working_set_bytes: real(self.recent.values().map(|(size, _)| size).sum()),
        }
    }
}
