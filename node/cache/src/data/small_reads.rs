//! Isolated small reads. While RAM is full, those of a chunk on NVMe or at a peer move only their own bytes, unless the
//! chunk is touched often. A miss near the source waits only for its own bytes, and its blocks follow.

use std::{
    ops::Range,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
    time::Instant,
};

use bytes::Bytes;
use forebay_store::ChunkKey;
use forebay_vfs::{Credentials, SourceError};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{ChunkTarget, DataCache, Origin, flights::Reuse};
use crate::{CHUNK, WaitCause, file::CachedFile, ownership::PartFetch};

/// The longest read that counts as small.
pub(crate) const PART_MAX: u64 = 64 << 10;
/// A cached chunk is moved whole at this many recent small reads.
const TOUCHES_TO_PROMOTE: u32 = 8;
const TOUCHES_TO_FETCH: u32 = 3;
const SLOTS: Range<u64> = 8..1 << 20;

/// Counts the small reads of recently touched chunks. It is lossy: a slot has one chunk.
#[derive(Debug)]
pub(super) struct Touches {
    /// Each is a fingerprint above an 8-bit count. Allocated at first use, since a node may have thousands of exports.
    slots: OnceLock<Box<[AtomicU32]>>,
    length: u64,
}

impl Touches {
    /// Covers half as many chunks as RAM holds, so that a promoted chunk is likely to be read before its eviction.
    pub(super) fn new(ram: u64) -> Self {
        Self { slots: OnceLock::new(), length: (ram / CHUNK / 2).clamp(SLOTS.start, SLOTS.end) }
    }

    /// Records a read, and returns the number of recent ones.
    pub(super) fn record(&self, key: &ChunkKey) -> u32 {
        let slots = self.slots.get_or_init(|| (0..self.length).map(|_| AtomicU32::new(0)).collect());
        let hash = xxh3_64_with_seed(&key.file.to_le_bytes(), key.version.wrapping_add(key.index.into()));
        let (slot, print) = (&slots[(hash % self.length) as usize], (hash >> 40) as u32);
        let count_after = |value: u32| if value >> 8 == print { ((value & 0xff) + 1).min(0xff) } else { 1 };
        let (Ok(before) | Err(before)) = slot.fetch_update(Relaxed, Relaxed, |it| Some(print << 8 | count_after(it)));
        count_after(before)
    }
}

impl DataCache {
    /// Whether a cached chunk with this many recent small reads should stay where it is.
    pub(super) fn prefers_part(&self, touches: u32) -> bool {
        touches < TOUCHES_TO_PROMOTE && self.cache.is_ram_full()
    }

    /// Whether a miss with this many recent small reads bypasses the cache. That is so only for a file too large to
    /// be cached in parts, where it would cost a whole chunk.
    pub(super) fn reads_exactly(&self, file: &CachedFile, target: &ChunkTarget, touches: u32) -> bool {
        touches < TOUCHES_TO_FETCH && !target.has_parts && !file.is_small()
    }

    /// Whether most of a miss's wait would be for bytes that its client has not asked for. A file's beginning is usually
    /// read on.
    pub(super) fn goes_ahead_of_its_blocks(&self, target: &ChunkTarget, range: &Range<u64>) -> bool {
        let (load, blocks) = (self.context.remote.load(), target.blocks_for(range));
        load.is_near()
            && load.takes_guesses()
            && (target.key.index, range.start) != (0, 0)
            && 2 * (range.end - range.start) < blocks.bytes(target.length)
            && !self.fetching.blocks_of(target.scope()).intersects(blocks)
            // Otherwise the client must wait, or it could queue fetches without limit.
            && self.memory.fetches.try_charge(CHUNK as usize).is_some()
    }

    /// Reads a range by itself unless its owner has provided it, and fetches its blocks behind it.
    pub(super) async fn read_ahead_of_blocks(
        self: &Arc<Self>,
        (user, file): (&Credentials, &Arc<CachedFile>),
        (target, range): (ChunkTarget, Range<u64>),
        from_owner: Option<Result<Bytes, SourceError>>,
    ) -> Result<Bytes, SourceError> {
        let own = async {
            match from_owner {
                Some(part) => part,
                None => self.read_uncached(user, file, target.key.index.into(), range.clone()).await,
            }
        };
        tokio::join!(biased; own, async { self.begin_miss((user, file), target, &range, Reuse::Blocks) }).0
    }

    pub(super) async fn part_from_store(&self, target: &ChunkTarget, range: &Range<u64>) -> Option<Bytes> {
        let part = self.cache.get_part(&target.key, range.start as usize..range.end as usize).await?;
        self.count_sent(target.key.file, Origin::Nvme, part.len() as u64);
        Some(part)
    }

    /// Reads a range from the cache of its stripe owner, or from the source if that node does not respond. `None` if the
    /// range must be fetched.
    pub(super) async fn part_from_owner(
        &self,
        (user, file): (&Credentials, &CachedFile),
        (target, range): (&ChunkTarget, &Range<u64>),
    ) -> Option<Result<Bytes, SourceError>> {
        let (counters, began) = (&self.context.counters, Instant::now());
        match self.context.ownership.fetch_part(target.key, range.start as u32..range.end as u32, counters).await {
            PartFetch::Data(part) => {
                self.context.waits.record(WaitCause::Data, began);
                self.count_sent(target.key.file, Origin::Peer, part.len() as u64);
                Some(Ok(part))
            }
            PartFetch::Unavailable => {
                Some(self.read_uncached(user, file, target.key.index.into(), range.clone()).await)
            }
            PartFetch::Miss => None,
        }
    }
}
