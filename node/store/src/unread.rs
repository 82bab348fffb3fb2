//! Prefetched chunks that no client has read yet. They wait outside a full RAM tier, so that they evict nothing and
//! nothing but other prefetches evicts them. The module does no I/O and reads no clock.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
};

use bytes::Bytes;

use crate::{ChunkKey, Fill, Placement, parts, weight::weight};

/// An unread chunk gives way to a new one after this many seconds.
const TIMEOUT_SECONDS: u64 = 10;

/// The [`Filter`] has a count for this much of the budget.
const BYTES_PER_COUNT: u64 = 8 << 10;

/// A chunk's place in the order of eviction: guesses before streams, and then by arrival.
type Rank = (bool, u64);

#[derive(Debug)]
pub(crate) struct Waiting {
    pub(crate) bytes: Bytes,
    /// It is durable if the chunk is to be written at its first read.
    pub(crate) placement: Placement,
    rank: Rank,
    since: u64,
}

impl Waiting {
    fn weight(&self) -> u64 {
        weight(&self.bytes)
    }
}

/// Counts the unread chunks and parts by a hash of their chunk, so that most hits need not lock [`Unread`].
#[derive(Clone, Debug)]
pub(crate) struct Filter(Arc<[AtomicU32]>);

impl Filter {
    fn count(&self, key: &ChunkKey) -> &AtomicU32 {
        let chunk = u64::from(parts::locate(key.index).0).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        &self.0[((key.file as u64 ^ chunk) % self.0.len() as u64) as usize]
    }

    /// `false` if nothing of the key's chunk is unread. The caller must exclude insertions for its file.
    pub(crate) fn may_have(&self, key: &ChunkKey) -> bool {
        self.count(key).load(Relaxed) > 0
    }
}

#[derive(Debug)]
pub(crate) struct Unread {
    pub(crate) filter: Filter,
    chunks: BTreeMap<ChunkKey, Waiting>,
    order: BTreeMap<Rank, ChunkKey>,
    /// The weights of the guesses and of the streams.
    weights: [u64; 2],
    arrivals: u64,
    budget: u64,
}

impl Unread {
    pub(crate) fn new(budget: u64) -> Self {
        let filter = Filter((0..(budget / BYTES_PER_COUNT).clamp(1, 1 << 20) | 1).map(|_| AtomicU32::new(0)).collect());
        Self { filter, chunks: BTreeMap::new(), order: BTreeMap::new(), weights: [0; 2], arrivals: 0, budget }
    }

    /// Whether another prefetch may start beside `coming` bytes. A third of the budget is left for chunks of large files
    /// that are in flight.
    pub(crate) fn has_room(&mut self, fill: Fill, coming: u64, now: u64) -> bool {
        let Some(limit) = (self.budget / 3 * 2).checked_sub(coming) else { return false };
        let is_full = |this: &Self| this.weights[1] + if fill == Fill::Stream { 0 } else { this.weights[0] } > limit;
        for is_stream in [false, true] {
            while is_full(self)
                && let Some((_, &key)) = self.order.range((is_stream, 0)..=(is_stream, u64::MAX)).next()
                && self.chunks[&key].since + TIMEOUT_SECONDS <= now
            {
                self.take(&key);
            }
        }
        !is_full(self)
    }

    pub(crate) fn insert(&mut self, key: ChunkKey, bytes: Bytes, placement: Placement, fill: Fill, now: u64) {
        self.take(&key);
        self.arrivals += 1;
        let rank = (fill == Fill::Stream, self.arrivals);
        let waiting = Waiting { bytes, placement, rank, since: now };
        self.weights[usize::from(rank.0)] += waiting.weight();
        self.order.insert(rank, key);
        self.chunks.insert(key, waiting);
        self.filter.count(&key).fetch_add(1, Relaxed);
        while self.weights[0] + self.weights[1] > self.budget
            && let Some((_, &first)) = self.order.first_key_value()
        {
            self.take(&first);
        }
    }

    pub(crate) fn get(&self, key: &ChunkKey) -> Option<&Waiting> {
        self.chunks.get(key)
    }

    pub(crate) fn take(&mut self, key: &ChunkKey) -> Option<Waiting> {
        let waiting = self.chunks.remove(key)?;
        self.filter.count(key).fetch_sub(1, Relaxed);
        self.order.remove(&waiting.rank);
        self.weights[usize::from(waiting.rank.0)] -= waiting.weight();
        Some(waiting)
    }

    pub(crate) fn indices_within(&self, keys: std::ops::Range<ChunkKey>) -> impl Iterator<Item = u32> {
        self.chunks.range(keys).map(|(key, _)| key.index)
    }

    /// The key and length of each chunk of a file.
    pub(crate) fn of_file(&self, file: u128) -> Vec<(ChunkKey, u64)> {
        let keys = ChunkKey { file, version: 0, index: 0 }..=ChunkKey { file, version: u64::MAX, index: u32::MAX };
        self.chunks.range(keys).map(|(key, waiting)| (*key, waiting.bytes.len() as u64)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{tests::key, weight::weight_of};

    /// Prefetches chunks of a file while there is room, and returns their number.
    fn fill_up(unread: &mut Unread, file: u128, fill: Fill, now: u64) -> u32 {
        let mut count = 0;
        while unread.has_room(fill, 0, now) {
            unread.insert(key(file, count), Bytes::from_static(&[0; 1000]), Placement::default(), fill, now);
            count += 1;
        }
        count
    }

    #[test]
    fn streams_displace_guesses_and_only_old_chunks_give_way_to_their_like() {
        let mut unread = Unread::new(30 * weight_of(1000));
        assert_eq!(fill_up(&mut unread, 1, Fill::Guess, 0), 21);
        assert_eq!(fill_up(&mut unread, 2, Fill::Stream, 1), 21);
        assert_eq!([1, 2].map(|file| unread.of_file(file).len()), [9, 21]);
        assert_eq!(fill_up(&mut unread, 3, Fill::Stream, TIMEOUT_SECONDS), 0);
        assert_eq!(fill_up(&mut unread, 3, Fill::Stream, TIMEOUT_SECONDS + 1), 21);
        assert_eq!([1, 2, 3].map(|file| unread.of_file(file).len()), [0, 0, 21]);
    }
}
