//! A counter that gets its shards once it is in frequent use. A node has dozens of counters for each export.

use std::sync::{
    OnceLock,
    atomic::{AtomicU32, AtomicU64, Ordering},
};

use crate::{Adder, Padded, shards};

/// The number of additions after which a counter is sharded.
const UNSHARDED_ADDITIONS: u32 = 16;

/// A wrapping sum.
#[derive(Debug, Default)]
pub struct Sum {
    first: AtomicU64,
    additions: AtomicU32,
    shards: OnceLock<Box<[Padded<AtomicU64>]>>,
}

impl Sum {
    #[inline]
    pub fn add(&self, amount: u64) {
        match self.shards.get() {
            Some(shards) => Adder::of(shards).add(|shard| &shard.0, amount),
            None => self.add_unsharded(amount),
        }
    }

    #[cold]
    fn add_unsharded(&self, amount: u64) {
        self.first.fetch_add(amount, Ordering::Relaxed);
        if self.additions.fetch_add(1, Ordering::Relaxed) >= UNSHARDED_ADDITIONS {
            self.shards.get_or_init(|| (0..shards()).map(|_| Padded::default()).collect());
        }
    }

    /// The sum of all additions that have completed.
    pub fn get(&self) -> u64 {
        let shards = self.shards.get().into_iter().flatten().map(|shard| &shard.0);
        shards.chain([&self.first]).fold(0, |sum, part| sum.wrapping_add(part.load(Ordering::Relaxed)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_addition_is_lost_before_or_after_sharding() {
        let sum = Sum::default();
        sum.add(5);
        assert_eq!((sum.get(), sum.shards.get().is_some()), (5, false));
        std::thread::scope(|scope| {
            for _ in 0..8 {
                scope.spawn(|| (0..1000).for_each(|_| sum.add(3)));
            }
        });
        assert_eq!((sum.get(), sum.shards.get().is_some()), (24_005, true));
    }
}
