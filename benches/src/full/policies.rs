//! Simulated eviction policies for chunks of equal size. Each returns, for every request, whether it misses.

use std::collections::{BTreeMap, HashMap, VecDeque};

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

/// As in Yang et al., "FIFO queues are all you need for cache eviction" (SOSP 2023).
fn s3_fifo(trace: &[u64], size: usize) -> Vec<bool> {
    let (mut small, mut main, mut hits) = (VecDeque::new(), VecDeque::new(), HashMap::<u64, u8>::new());
    let (mut ghosts, mut evictions) = (HashMap::new(), 0_usize);
    let request = |chunk: &u64| {
        if let Some(hits) = hits.get_mut(chunk) {
            *hits = (*hits + 1).min(3);
            return false;
        }
        let is_ghost = ghosts.remove(chunk).is_some_and(|at| evictions - at <= size * 9 / 10);
        while hits.len() >= size.max(1) {
            let from_small = small.len() > size / 10 || main.is_empty();
            let Some(victim) = (if from_small { small.pop_front() } else { main.pop_front() }) else { break };
            match hits.remove(&victim) {
                Some(count @ 1..) => {
                    hits.insert(victim, if from_small { 0 } else { count - 1 });
                    main.push_back(victim);
                }
                _ if from_small => {
                    evictions += 1;
                    ghosts.insert(victim, evictions);
                }
                _ => {}
            }
        }
        if is_ghost { &mut main } else { &mut small }.push_back(*chunk);
        hits.insert(*chunk, 0);
        true
    };
    trace.iter().map(request).collect()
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
