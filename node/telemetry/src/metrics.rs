//! Latency histograms, and counters and gauges that can be read back. An update costs one or two additions.
//!
//! Histograms are built here and exported by [`Histogram::render`], because those of the `metrics` crate store every
//! sample until the next drain; see `docs/decisions/0003-histograms.md`.

use std::{
    fmt::Write as _,
    sync::atomic::{AtomicI64, AtomicU64, Ordering},
    time::{Duration, Instant},
};

use forebay_percore::{Adder, Sum, shards};
use metrics::{Counter, Gauge};

/// Upper bounds of the buckets in microseconds, mostly in a 1-2-5 series.
const BOUNDS_US: [u64; 18] = [
    5, 10, 20, 50, 100, 200, 500, 1_000, 2_000, 5_000, 10_000, 20_000, 50_000, 100_000, 200_000, 500_000, 1_000_000,
    5_000_000,
];

/// Measures laps.
#[derive(Debug)]
pub struct Stopwatch(Instant);

impl Stopwatch {
    pub fn start() -> Self {
        Self(Instant::now())
    }

    /// A stopwatch that was started at `at`.
    pub fn started(at: Instant) -> Self {
        Self(at)
    }

    /// Time since the last lap.
    pub fn lap(&mut self) -> Duration {
        let now = Instant::now();
        let lap = now.duration_since(self.0);
        self.0 = now;
        lap
    }
}

/// A latency histogram. The number of its shards is a power of two.
#[derive(Debug)]
pub struct Histogram(Box<[Shard]>);

impl Default for Histogram {
    fn default() -> Self {
        Self((0..shards()).map(|_| Shard::default()).collect())
    }
}

#[derive(Debug, Default)]
#[repr(align(64))]
struct Shard {
    buckets: [AtomicU64; BOUNDS_US.len() + 1],
    sum_ns: AtomicU64,
}

impl Histogram {
    /// A histogram with one shard, for events that are too rare to contend.
    pub fn unsharded() -> Self {
        Self(Box::new([Shard::default()]))
    }

    pub fn record(&self, time: Duration) {
        let ns = u64::try_from(time.as_nanos()).unwrap_or(u64::MAX);
        let index = BOUNDS_US.iter().position(|bound| ns <= bound * 1000).unwrap_or(BOUNDS_US.len());
        let adder = Adder::of(&self.0);
        adder.add(|shard| &shard.buckets[index], 1);
        if ns > 0 {
            adder.add(|shard| &shard.sum_ns, ns);
        }
    }

    fn sum(&self, field: impl Fn(&Shard) -> &AtomicU64) -> u64 {
        self.0.iter().fold(0, |sum, shard| sum.wrapping_add(field(shard).load(Ordering::Relaxed)))
    }

    fn buckets(&self) -> impl Iterator<Item = u64> {
        (0..=BOUNDS_US.len()).map(|index| self.sum(|shard| &shard.buckets[index]))
    }

    /// The number of samples and their sum.
    pub fn total(&self) -> (u64, Duration) {
        (self.buckets().sum(), Duration::from_nanos(self.sum(|shard| &shard.sum_ns)))
    }

    /// Appends the histogram `name` with `label` (`key="value"`, several with commas) in Prometheus' text format.
    pub fn render(&self, out: &mut String, name: &str, label: &str) {
        let mut total = 0;
        for (index, bucket) in self.buckets().enumerate() {
            total += bucket;
            let bound = BOUNDS_US.get(index).map_or("+Inf".to_owned(), |us| (*us as f64 / 1e6).to_string());
            let _ = writeln!(out, "{name}_bucket{{{label},le=\"{bound}\"}} {total}");
        }
        let sum = self.sum(|shard| &shard.sum_ns) as f64 / 1e9;
        let _ = writeln!(out, "{name}_sum{{{label}}} {sum}\n{name}_count{{{label}}} {total}");
    }
}

/// A counter that can be read back, unlike that of the `metrics` crate.
#[derive(Debug)]
pub struct Count {
    handle: Counter,
    value: Sum,
}

impl Count {
    /// Creates a counter that is exported through `handle`.
    pub fn new(handle: Counter) -> Self {
        Self { handle, value: Sum::default() }
    }

    pub fn increment(&self, count: u64) {
        if count != 0 {
            self.handle.increment(count);
            self.value.add(count);
        }
    }

    /// The sum so far.
    pub fn sum(&self) -> u64 {
        self.value.get()
    }
}

/// An integer gauge that can be read back.
#[derive(Debug)]
pub struct Level {
    handle: Gauge,
    value: AtomicI64,
}

impl Level {
    /// Creates a gauge at zero that is exported through `handle`.
    pub fn new(handle: Gauge) -> Self {
        Self { handle, value: AtomicI64::new(0) }
    }

    /// Adds `count`, which must be a whole number.
    pub fn increment(&self, count: f64) {
        self.handle.increment(count);
        self.value.fetch_add(count as i64, Ordering::Relaxed);
    }

    /// Subtracts `count`, which must be a whole number.
    pub fn decrement(&self, count: f64) {
        self.handle.decrement(count);
        self.value.fetch_sub(count as i64, Ordering::Relaxed);
    }

    pub fn now(&self) -> u64 {
        u64::try_from(self.value.load(Ordering::Relaxed)).unwrap_or(0)
    }
}
