//! Counters, locks and timers for the path of a call. Each has shards on separate cache lines, by thread or by file.
//!
//! See `docs/decisions/0054-the-hit-path.md`.

mod adder;
mod read_mostly;
mod sharded;
mod sum;
pub mod time;

use std::sync::{
    LazyLock,
    atomic::{AtomicUsize, Ordering},
};

pub use self::{
    adder::{Adder, claim_shard},
    read_mostly::{ReadGuard, ReadMostly, WriteGuard},
    sharded::Sharded,
    sum::Sum,
};

/// The largest number of runtime workers.
const SHARDS_MAX: usize = 64;

/// The number of shards that lets each worker have its own: a power of two.
pub fn shards() -> usize {
    static SHARDS: LazyLock<usize> = LazyLock::new(|| {
        let cpus = std::thread::available_parallelism().map_or(SHARDS_MAX, usize::from);
        (2 * cpus).next_power_of_two().min(SHARDS_MAX)
    });
    *SHARDS
}

/// The calling thread's shard. The number of shards must be a power of two.
#[inline]
pub fn own<T>(shards: &[T]) -> &T {
    static THREADS: AtomicUsize = AtomicUsize::new(0);
    thread_local!(static NUMBER: usize = THREADS.fetch_add(1, Ordering::Relaxed));
    &shards[NUMBER.with(|number| *number) & (shards.len() - 1)]
}

/// A value on cache lines of its own. Processors fetch lines in pairs.
#[derive(Debug, Default)]
#[repr(align(128))]
struct Padded<T>(T);
