//! Isolated small reads, which move only their part of a chunk where the rest would probably go unused.
//!
//! * From the NVMe store or a peer, a part is read while RAM is full and the chunk is not touched often.
//! * From the source a miss costs a round trip, so the read is *widened* to its chunk while that pays.

use std::{
    ops::Range,
    sync::{
        OnceLock,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
    time::Instant,
};

use bytes::Bytes;
use forebay_store::ChunkKey;
use forebay_vfs::{Credentials, SourceError};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{ChunkTarget, DataCache};
use crate::{
    CHUNK, WaitCause,
    file::{CachedFile, ChunkOrigin},
    ownership::PartFetch,
};

/// The longest read that counts as small.
pub(crate) const PART_MAX: u64 = 64 << 10;
/// A cached chunk is moved whole at this many recent small reads.
const TOUCHES_TO_PROMOTE: u32 = 8;
/// The end of a file that is changing is read in parts this many times for each version.
const TAIL_MISSES_MAX: u32 = 4;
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
    pub(super) fn of_reads(ram: u64) -> Self {
        Self::new(ram / CHUNK / 2)
    }

    /// Covers as many chunks as the cache holds, so that the next pass of a job is recognised.
    pub(super) fn of_misses(capacity: u64) -> Self {
        Self::new(capacity / CHUNK)
    }

    fn new(chunks: u64) -> Self {
        Self { slots: OnceLock::new(), length: chunks.clamp(SLOTS.start, SLOTS.end) }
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

    pub(super) async fn part_from_store(&self, target: &ChunkTarget, range: &Range<u64>) -> Option<Bytes> {
        let part = self.cache.get_part(&target.key, range.start as usize..range.end as usize).await?;
        self.context.counters.nvme_bytes.increment(part.len() as u64);
        Some(part)
    }

    /// Serves an isolated read that has missed this node's cache, or returns `None` if its chunk should be fetched.
    pub(super) async fn part_from_elsewhere(
        &self,
        (user, file): (&Credentials, &CachedFile),
        (target, range): (&ChunkTarget, &Range<u64>),
        prefers_part: bool,
    ) -> Option<Result<Bytes, SourceError>> {
        let (ledger, counters, began) = (&self.context.ledger, &self.context.counters, Instant::now());
        let from_peer =
            || self.context.ownership.fetch_part(target.key, range.start as u32..range.end as u32, counters);
        let may_widen = ledger.may_widen();
        let is_narrow = match if prefers_part || !may_widen { from_peer().await } else { PartFetch::Miss } {
            PartFetch::Data(part) if prefers_part => {
                counters.peer_bytes.increment(part.len() as u64);
                self.context.waits.record(WaitCause::Data, began);
                return Some(Ok(part));
            }
            // The peer has the chunk, and this node has room for it.
            PartFetch::Data(_) => false,
            PartFetch::Unavailable => true,
            PartFetch::Miss => match self.misses.record(&target.key) {
                1 if !may_widen => true,
                ..=TAIL_MISSES_MAX if is_changing_tail(file, target.key.index, range) => true,
                1 => {
                    self.record_widening(file, target.key.index);
                    false
                }
                2 => {
                    ledger.record_widening_use();
                    false
                }
                _ => false,
            },
        };
        if !is_narrow {
            return None;
        }
        let part = self.read_uncached(user, file, target.key.index.into(), range.clone()).await;
        self.context.waits.record(WaitCause::Data, began);
        Some(part)
    }

    /// Charges a chunk that was fetched whole for one small read. Another read of it repays that.
    pub(super) fn record_widening(&self, file: &CachedFile, index: u32) {
        self.context.ledger.record_widening();
        let mut state = file.state();
        state.set_unread(index);
        state.set_unread_origin(index, ChunkOrigin::Widened);
    }
}

/// Whether a small read is at the end of a large file that is being changed, as that of `tail` is in a log.
pub(super) fn is_changing_tail(file: &CachedFile, index: u32, range: &Range<u64>) -> bool {
    let state = file.state();
    let is_at_end = u64::from(index) * CHUNK + range.end + PART_MAX >= state.attributes.size;
    index > 0 && range.end - range.start <= PART_MAX && is_at_end && state.is_volatile()
}
