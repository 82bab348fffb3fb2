//! Simulated eviction policies.

use std::collections::{BTreeMap, HashMap, VecDeque};

/// Returns, for every request of a trace, whether it misses a cache of so many chunks.
pub(super) type Policy = fn(&[u64], usize) -> Vec<bool>;

pub(super) const ALL: [(&str, Policy); 3] = [("LRU", lru), ("S3-FIFO", s3_fifo), ("Belady", belady)];

/// Evicts the chunk whose latest request has the lowest of these distinct ranks.
fn by_rank(trace: &[u64], size: usize, ranks: impl IntoIterator<Item = usize>) -> Vec<bool> {
    let (mut order, mut cached) = (BTreeMap::new(), HashMap::new());
    let request = |(chunk, rank): (&u64, usize)| {
        let is_miss = cached.insert(*chunk, rank).and_then(|old| order.remove(&old)).is_none();
        order.insert(rank, *chunk);
        if order.len() > size
            && let Some((_, victim)) = order.pop_first()
        {
            cached.remove(&victim);
        }
        is_miss
    };
    trace.iter().zip(ranks).map(request).collect()
}

fn lru(trace: &[u64], size: usize) -> Vec<bool> {
    by_rank(trace, size, 0..)
}

/// Evicts the chunk that is needed last, which is optimal.
fn belady(trace: &[u64], size: usize) -> Vec<bool> {
    let mut next = HashMap::new();
    let rank = |(at, chunk): (usize, &u64)| next.insert(*chunk, at).map_or(at, |next| 2 * trace.len() - next);
    let ranks: Vec<usize> = trace.iter().enumerate().rev().map(rank).collect();
    by_rank(trace, size, ranks.into_iter().rev())
}

fn s3_fifo(trace: &[u64], size: usize) -> Vec<bool> {
    let mut cache = S3Fifo::default();
    trace.iter().map(|chunk| cache.misses(*chunk, 1, size as u64)).collect()
}

/// As in Yang et al., "FIFO queues are all you need for cache eviction" (SOSP 2023).
#[derive(Debug, Default)]
pub(crate) struct S3Fifo {
    /// Chunks and their sizes.
    small: VecDeque<(u64, u64)>,
    main: VecDeque<(u64, u64)>,
    small_size: u64,
    size: u64,
    hits: HashMap<u64, u8>,
    /// The value of `evicted` when a chunk left the small queue.
    ghosts: HashMap<u64, u64>,
    evicted: u64,
}

impl S3Fifo {
    /// Requests a chunk. The capacity may differ between requests.
    pub(crate) fn misses(&mut self, chunk: u64, size: u64, capacity: u64) -> bool {
        self.shrink(capacity, capacity);
        if let Some(hits) = self.hits.get_mut(&chunk) {
            *hits = (*hits + 1).min(3);
            return false;
        }
        let is_ghost = self.ghosts.remove(&chunk).is_some_and(|at| self.evicted - at <= capacity * 9 / 10);
        self.shrink(capacity.saturating_sub(size), capacity);
        if is_ghost { &mut self.main } else { &mut self.small }.push_back((chunk, size));
        self.small_size += if is_ghost { 0 } else { size };
        self.size += size;
        self.hits.insert(chunk, 0);
        true
    }

    fn shrink(&mut self, to: u64, capacity: u64) {
        while self.size > to {
            let from_small = self.small_size > capacity / 10 || self.main.is_empty();
            let Some((victim, size)) = if from_small { &mut self.small } else { &mut self.main }.pop_front() else {
                break;
            };
            self.small_size -= if from_small { size } else { 0 };
            if let Some(count @ 1..) = self.hits.remove(&victim) {
                self.hits.insert(victim, if from_small { 0 } else { count - 1 });
                self.main.push_back((victim, size));
                continue;
            }
            self.size -= size;
            if from_small {
                self.evicted += size;
                self.ghosts.insert(victim, self.evicted);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn policies_differ_as_known_on_a_loop_and_a_scan() {
        let misses = |trace: &[u64], last: usize| {
            ALL.map(|(_, policy)| policy(trace, 100).iter().rev().take(last).filter(|is_miss| **is_miss).count())
        };
        let [lru, _, belady] = misses(&(0..120).cycle().take(600).collect::<Vec<_>>(), 120);
        assert_eq!((lru, belady), (120, 20));
        assert_eq!(misses(&(0..50).chain(0..50).chain(100..600).chain(0..50).collect::<Vec<_>>(), 50), [50, 0, 0]);
    }
}
