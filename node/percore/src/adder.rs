//! Additions to sharded counters. A call makes a dozen, and a locked instruction for each would take 3 to 5 % of its time.
//!
//! Invariant: each shard of the lower half is written only by the thread that has claimed it, which needs no lock. All
//! other threads share the upper half.

use std::{
    cell::Cell,
    marker::PhantomData,
    sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed},
};

use crate::own;

const UNCLAIMED: usize = usize::MAX;

thread_local!(static CLAIM: Cell<usize> = const { Cell::new(UNCLAIMED) });

/// Gives the calling thread a shard of each counter for good, while any are left. It is meant for a runtime's workers.
pub fn claim_shard() {
    static CLAIMS: AtomicUsize = AtomicUsize::new(0);
    if CLAIM.get() == UNCLAIMED {
        CLAIM.set(CLAIMS.fetch_add(1, Relaxed));
    }
}

/// Whether the calling thread has called [`claim_shard`].
pub(crate) fn is_worker() -> bool {
    CLAIM.get() != UNCLAIMED
}

/// The calling thread's shard of some counters, which nothing else may write.
#[derive(Debug)]
pub struct Adder<'a, T> {
    shard: &'a T,
    is_exclusive: bool,
    not_send: PhantomData<*const ()>,
}

impl<'a, T> Adder<'a, T> {
    /// The number of shards must be a power of two.
    #[inline]
    pub fn of(shards: &'a [T]) -> Self {
        let (exclusive, shared) = shards.split_at(shards.len() / 2);
        let claimed = exclusive.get(CLAIM.get());
        Self { shard: claimed.unwrap_or_else(|| own(shared)), is_exclusive: claimed.is_some(), not_send: PhantomData }
    }

    /// Adds to one counter of the shard. The sum wraps.
    #[inline]
    pub fn add(&self, select: impl FnOnce(&T) -> &AtomicU64, amount: u64) {
        let counter = select(self.shard);
        if self.is_exclusive {
            counter.store(counter.load(Relaxed).wrapping_add(amount), Relaxed);
        } else {
            counter.fetch_add(amount, Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shard_that_is_written_without_a_lock_has_one_thread() {
        let counters = [1, 2, 8].map(|shards| (0..shards).map(|_| AtomicU64::new(0)).collect::<Vec<_>>());
        let work = |thread: u64| {
            (0..thread % 3).for_each(|_| claim_shard());
            counters.each_ref().map(|shards| {
                let adder = Adder::of(shards);
                adder.add(|it| it, 1 << thread);
                adder.is_exclusive.then_some(adder.shard)
            })
        };
        let exclusive: Vec<_> = std::thread::scope(|scope| {
            (0..12).flat_map(|thread| scope.spawn(move || work(thread)).join().unwrap()).flatten().collect()
        });
        assert_eq!(exclusive.iter().map(|shard| shard.load(Relaxed).count_ones()).collect::<Vec<_>>(), [1; 5]);
        assert!(counters.iter().all(|shards| shards.iter().map(|it| it.load(Relaxed)).sum::<u64>() == 0xfff));
    }
}
