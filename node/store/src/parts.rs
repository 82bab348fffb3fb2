//! Parts of chunks. A part is a run of a chunk's blocks, and is cached like a chunk under an index of its own, so that
//! eviction, pins, versions and transfers apply to it.
//!
//! That index has the top bit set, then 23 bits of the chunk's index, and 4 bits each for the first and the last block.
//! Parts may overlap. A whole chunk takes precedence over its parts.

use std::{
    ops::{BitAnd, BitOr, Range, Sub},
    sync::Arc,
};

use bytes::Bytes;

use crate::{Cache, ChunkKey, Tier};

/// The unit of parts, in bytes.
pub const BLOCK: u64 = 64 << 10;
/// The lowest index of a part. No chunk may have it, or a higher one.
pub const FIRST_PART: u32 = 1 << 31;
/// Only smaller files have parts. The index of a last chunk beyond that would be the marker's.
pub const DIVISIBLE_MAX: u64 = ((1 << 23) - 1) * 16 * BLOCK;

/// A set of the 16 blocks of a chunk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Blocks(u16);

impl Blocks {
    pub const NONE: Self = Self(0);
    pub const ALL: Self = Self(u16::MAX);

    fn span(blocks: Range<u32>) -> Self {
        let below = |block: u32| ((1_u32 << block.min(u16::BITS)) - 1) as u16;
        Self(below(blocks.end) & !below(blocks.start))
    }

    /// The blocks that a range of bytes in a chunk touches.
    pub fn covering(bytes: &Range<u64>) -> Self {
        let block = |number: u64| number.min(u16::BITS.into()) as u32;
        if bytes.is_empty() {
            Self::NONE
        } else {
            Self::span(block(bytes.start / BLOCK)..block(bytes.end.div_ceil(BLOCK)))
        }
    }

    fn hull(self) -> Range<u32> {
        self.0.trailing_zeros()..u16::BITS - self.0.leading_zeros()
    }

    /// The bytes from its first block to its last, in a chunk that ends at `length`.
    pub fn range(self, length: u64) -> Range<u64> {
        let end = (u64::from(self.hull().end) * BLOCK).min(length);
        (u64::from(self.hull().start) * BLOCK).min(end)..end
    }

    /// The bytes of its blocks in a chunk that ends at `length`.
    pub fn bytes(self, length: u64) -> u64 {
        self.runs().map(|run| run.range(length)).map(|range| range.end - range.start).sum()
    }

    pub fn count(self) -> u32 {
        self.0.count_ones()
    }

    pub fn is_empty(self) -> bool {
        self.0 == 0
    }

    pub fn contains(self, other: Self) -> bool {
        (other - self).is_empty()
    }

    pub fn intersects(self, other: Self) -> bool {
        !(self & other).is_empty()
    }

    /// Its longest runs of consecutive blocks, in order.
    pub fn runs(mut self) -> impl Iterator<Item = Self> {
        std::iter::from_fn(move || {
            let first = (!self.is_empty()).then(|| self.0.trailing_zeros())?;
            let run = Self::span(first..first + (self.0 >> first).trailing_ones());
            self = self - run;
            Some(run)
        })
    }

    /// Up to `count` of its blocks: those after `other`, and then those before it, the nearest first.
    pub fn nearest(self, other: Self, count: u64) -> Self {
        let end = other.hull().end;
        let blocks = (end..u16::BITS).chain((0..end).rev()).map(|block| Self::span(block..block + 1));
        blocks.filter(|block| self.contains(*block)).take(count as usize).fold(Self::NONE, BitOr::bitor)
    }
}

impl BitOr for Blocks {
    type Output = Self;

    fn bitor(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }
}

impl BitAnd for Blocks {
    type Output = Self;

    fn bitand(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }
}

impl Sub for Blocks {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }
}

/// The key of a run of blocks in a chunk that ends at `length`. That of all its blocks is the chunk's own.
pub fn key_of(chunk: ChunkKey, length: u64, run: Blocks) -> ChunkKey {
    if run.is_empty() || run.contains(Blocks::covering(&(0..length))) { chunk } else { part_key(chunk, run) }
}

fn part_key(chunk: ChunkKey, run: Blocks) -> ChunkKey {
    ChunkKey { index: FIRST_PART | chunk.index << 8 | run.hull().start << 4 | (run.hull().end - 1), ..chunk }
}

/// The index of the chunk, and the blocks, that the index of a part or of a chunk stands for.
pub fn locate(index: u32) -> (u32, Blocks) {
    match index.checked_sub(FIRST_PART) {
        Some(part) => (part >> 8, Blocks::span((part >> 4) & 15..(part & 15) + 1)),
        None => (index, Blocks::ALL),
    }
}

/// As [`locate`], for a key.
pub fn chunk_of(key: ChunkKey) -> (ChunkKey, Blocks) {
    let (index, blocks) = locate(key.index);
    (ChunkKey { index, ..key }, blocks)
}

/// The indices that a chunk's parts can have.
fn indices(chunk: &ChunkKey) -> Range<u32> {
    let first = FIRST_PART | chunk.index << 8;
    if u64::from(chunk.index) < DIVISIBLE_MAX / (16 * BLOCK) { first..first + 256 } else { 0..0 }
}

/// The keys of a chunk's parts in RAM and on the devices.
pub fn of(cache: &Cache, chunk: &ChunkKey) -> Vec<ChunkKey> {
    let stored = cache.inherited.key(chunk);
    let mut found = cache.ram.indices_within(&stored, indices(chunk));
    found.extend(cache.stores.running().flat_map(|store| store.indices_within(&stored, indices(chunk))));
    found.sort_unstable();
    found.dedup();
    // An entry stays listed after it has expired.
    found.into_iter().map(|index| ChunkKey { index, ..*chunk }).filter(|part| cache.contains(part).is_some()).collect()
}

/// Drops the parts of a chunk that has been offered to the cache whole. Those on a device stay if the chunk was declined.
pub fn discard(cache: &Cache, chunk: &ChunkKey, parts: &[ChunkKey]) {
    let is_stored = cache.is_stored(chunk);
    for part in parts.iter().map(|part| cache.inherited.key(part)) {
        cache.ram.remove(&part);
        cache.stores.running().for_each(|store| store.discard_part(&part, is_stored));
    }
}

/// The blocks of a chunk that are cached.
pub fn held(cache: &Cache, chunk: &ChunkKey) -> Blocks {
    if cache.contains(chunk).is_some() {
        return Blocks::ALL;
    }
    of(cache, chunk).into_iter().map(|part| locate(part.index).1).fold(Blocks::NONE, BitOr::bitor)
}

/// A range of a chunk, if one part in RAM has all of it, and that part's key.
pub fn in_ram(cache: &Cache, chunk: &ChunkKey, range: &Range<u64>) -> Option<(ChunkKey, Bytes)> {
    let found = cache.ram.indices_within(&cache.inherited.key(chunk), indices(chunk));
    found.into_iter().filter(|index| locate(*index).1.contains(Blocks::covering(range))).find_map(|index| {
        let key = ChunkKey { index, ..*chunk };
        let bytes = cut(&cache.ram(&key)?, locate(index).1, range);
        (bytes.len() as u64 == range.end - range.start).then_some((key, bytes))
    })
}

/// What the data of a run has of a range of its chunk.
pub fn cut(data: &Bytes, run: Blocks, range: &Range<u64>) -> Bytes {
    let within = |at: u64| (at.saturating_sub(run.range(u64::MAX).start) as usize).min(data.len());
    data.slice(within(range.start)..within(range.end).max(within(range.start)))
}

pub fn concatenate(mut pieces: Vec<Bytes>) -> Bytes {
    if pieces.len() == 1 { pieces.remove(0) } else { pieces.concat().into() }
}

/// Reads a range from a chunk or else from its parts, and returns the slowest tier that it came from. It is short if the
/// chunk ends first.
pub async fn read(cache: &Arc<Cache>, chunk: &ChunkKey, range: &Range<u64>) -> Option<(Bytes, Tier)> {
    if cache.contains(chunk).is_none()
        && let Some(found) = gather(cache, chunk, range, |key| async move { cache.get(&key).await }).await
    {
        return Some(found);
    }
    cache.get(chunk).await.map(|(data, tier)| (cut(&data, Blocks::ALL, range), tier))
}

/// Reads a range from the parts of a chunk, which does not count as a use of them.
pub async fn read_unnoticed(cache: &Cache, chunk: &ChunkKey, range: &Range<u64>) -> Option<Bytes> {
    let get = |key| async move { Some((cache.get_for_transfer(&key).await?, Tier::Ram)) };
    Some(gather(cache, chunk, range, get).await?.0)
}

async fn gather<F: Future<Output = Option<(Bytes, Tier)>>>(
    cache: &Cache,
    chunk: &ChunkKey,
    range: &Range<u64>,
    get: impl Fn(ChunkKey) -> F,
) -> Option<(Bytes, Tier)> {
    let (parts, mut at, mut cover) = (of(cache, chunk), range.start, Vec::new());
    while at < range.end {
        let ranges = parts.iter().map(|part| (locate(part.index).1.range(range.end), *part));
        let (next, part) = ranges.filter(|(next, _)| next.contains(&at)).max_by_key(|(next, _)| next.end)?;
        cover.push((part, at..next.end));
        at = next.end;
    }
    let (mut pieces, mut slowest) = (Vec::new(), Tier::Ram);
    for (part, range) in cover {
        let (data, tier) = get(part).await?;
        slowest = if tier == Tier::Ram { slowest } else { tier };
        let piece = cut(&data, locate(part.index).1, &range);
        let is_short = (piece.len() as u64) < range.end - range.start;
        pieces.push(piece);
        if is_short {
            break;
        }
    }
    Some((concatenate(pieces), slowest))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{CacheOptions, Placement, inherited::MARKER_INDEX};

    const LENGTH: u64 = 15 * BLOCK + 100;

    #[test]
    fn index_of_a_part_names_its_chunk_and_blocks() {
        let last = (DIVISIBLE_MAX / (16 * BLOCK)) as u32 - 1;
        for (index, first, end) in
            [0, 1, last].into_iter().flat_map(|it| (0..256).map(move |n| (it, n / 16, n % 16 + 1)))
        {
            let (chunk, run) = (ChunkKey { file: 1, version: 2, index }, Blocks::span(first..end));
            let key = key_of(chunk, LENGTH, run);
            assert!(run.is_empty() || chunk_of(key) == (chunk, run) && key.index != MARKER_INDEX, "{run:?}");
            assert!(key == chunk || indices(&chunk).contains(&key.index));
        }
    }

    #[tokio::test]
    async fn any_range_is_read_from_overlapping_parts_exactly_if_they_cover_it() {
        let seed = 0x9a27;
        println!("seed {seed:#x}");
        let (mut random, mut data) = (fastrand::Rng::with_seed(seed), vec![0; LENGTH as usize]);
        random.fill(&mut data);
        let (cache, data) = (Cache::open(CacheOptions::ram(1 << 30)).unwrap(), Bytes::from(data));
        let mut any_range = move || {
            let start = random.u64(..LENGTH);
            start..LENGTH.min(start + random.u64(1..4 * BLOCK))
        };
        for chunk in (0..50).map(|index| ChunkKey { file: 1, version: 2, index }) {
            let mut cached = Blocks::NONE;
            for _ in 0..10 {
                let run = Blocks::covering(&any_range());
                let bytes = cut(&data, Blocks::ALL, &run.range(LENGTH));
                cache.insert(key_of(chunk, LENGTH, run), bytes, Placement::default()).await.unwrap();
                cached = cached | run;
                assert_eq!(held(&cache, &chunk), cached);
                let range = any_range();
                let expected = cached.contains(Blocks::covering(&range)).then(|| cut(&data, Blocks::ALL, &range));
                assert!(read(&cache, &chunk, &range).await.map(|it| it.0) == expected, "{range:?} of {cached:?}");
                assert!(in_ram(&cache, &chunk, &range).is_none_or(|it| Some(it.1) == expected), "{range:?}");
            }
        }
    }
}
