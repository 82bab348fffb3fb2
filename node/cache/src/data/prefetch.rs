//! Speculative fetches from large files: read-ahead, the blocks around a miss, and what an open is expected to read.
//!
//! Only read-ahead that the length of its run has earned is unconditional. All else is a guess, which needs an
//! [allowance](crate::prefetch::allowance) and is rewarded as clients read its blocks.

use std::{
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Instant,
};

use forebay_store::{
    Fill, Tier,
    parts::{self, BLOCK, Blocks},
};
use forebay_vfs::Credentials;

use super::{ChunkTarget, DataCache, PART_MAX, by_chunk, flights::Reuse};
use crate::{
    CHUNK,
    file::{CachedFile, prefetched::Prefetch},
    policy::SMALL_FILE_MAX,
    prefetch::{
        allowance::WAIT_MULTIPLE,
        footprint::Ranges,
        ledger::{Item, Mechanism, Price},
        readahead::{Ahead, Basis, Extent, WINDOW_MIN},
    },
    speculative,
};

/// A run that may go on is read ahead by at most what is spare in this many round trips.
const HOPED_ROUND_TRIPS: u64 = 4;
/// A header and an index are no scattered reads.
const SCATTERED_MIN: u64 = 3;
/// A chunk on NVMe is moved to RAM ahead of a reader who is expected to read this much of it.
const PROMOTED_MIN: u64 = CHUNK / 4;

/// See [`DataCache::begin_guess`].
pub(crate) struct Guess(Arc<AtomicU64>, u64);

impl Drop for Guess {
    fn drop(&mut self) {
        self.0.fetch_sub(self.1, Relaxed);
    }
}

/// Why data is fetched ahead of its readers.
#[derive(Clone, Copy, Debug)]
struct Speculation {
    mechanism: Mechanism,
    fill: Fill,
    /// It needs no allowance.
    is_earned: bool,
}

impl Speculation {
    fn guess(mechanism: Mechanism) -> Self {
        Self { mechanism, fill: Fill::Guess, is_earned: false }
    }
}

impl DataCache {
    /// The maximum read-ahead of one stream, in chunks. A quarter of the permits is left for chunks that are being
    /// cached, and for other streams.
    fn readahead_max(&self) -> u64 {
        let limit = if self.context.is_prefetching() { self.context.options().readahead / CHUNK } else { 0 };
        limit.min((self.readahead_limit as u64 * 3 / 4).max(WINDOW_MIN))
    }

    /// Records a read and its user. Returns what to read ahead, and whether it is an isolated small read of a large file.
    pub(super) fn record_read(
        &self,
        user: Option<&Credentials>,
        file: &CachedFile,
        read: Range<u64>,
        now: Instant,
    ) -> (Vec<Ahead>, bool) {
        let mut state = file.state();
        let (size, is_small) = (state.attributes.size, read.end - read.start <= PART_MAX);
        if size <= SMALL_FILE_MAX {
            return (Vec::new(), false);
        }
        let cold = state.cold_mut();
        if user.is_some_and(|user| cold.reads_as.as_ref().is_none_or(|last| !last.is_same_caller(user))) {
            cold.reads_as = user.cloned();
        }
        cold.reads.begin_read(now);
        let ahead = cold.reads.record(read, Extent { size, limit: self.readahead_max() });
        (ahead, is_small && !cold.reads.is_streaming())
    }

    /// Records that a read at `start` in a chunk waits, and has begun to fetch the blocks `missed`. Extends its
    /// read-ahead. Also guesses that the blocks around those will be read: as many as are spare in a round trip, or all
    /// once half of the chunk is cached.
    pub(super) fn on_miss(
        self: &Arc<Self>,
        user: &Credentials,
        file: &Arc<CachedFile>,
        target: &ChunkTarget,
        start: u64,
        missed: Blocks,
    ) {
        let (load, limit) = (self.context.remote.load(), self.readahead_max());
        let (ahead, is_predicted) = {
            let mut state = file.state();
            let (size, offset) = (state.attributes.size, u64::from(target.key.index) * CHUNK + start);
            if size <= SMALL_FILE_MAX {
                return;
            }
            let reads = &mut state.cold_mut().reads;
            (reads.on_wait(offset, Extent { size, limit }, load.round_trip, Instant::now()), reads.is_strided())
        };
        self.context.ledger.record_miss(user.machine, Price::of_blocks(missed.bytes(target.length)));
        self.read_ahead(file, ahead);
        if missed.is_empty() || is_predicted || limit == 0 || file.state().is_volatile() {
            return;
        }
        let held = parts::held(&self.cache, &target.key);
        let is_half_cached = !held.is_empty() && 2 * (held | missed).count() >= target.all().count();
        let count =
            if is_half_cached { CHUNK / BLOCK } else { (load.spare / BLOCK).saturating_sub(missed.count().into()) };
        let around = self.lacking(target, target.all()).nearest(missed, count);
        self.speculate(user, file, (target, around), Speculation::guess(Mechanism::ReadAhead));
        if held.is_empty() {
            self.on_cold_chunk(user, file, load.spare);
        }
    }

    /// Guesses that scattered reads go on, once their round trips could have brought a good part of their file.
    fn on_cold_chunk(self: &Arc<Self>, user: &Credentials, file: &Arc<CachedFile>, spare: u64) {
        let (size, misses) = {
            let mut state = file.state();
            (state.attributes.size, state.cold_mut().reads.on_cold_chunk())
        };
        if misses < SCATTERED_MIN || size > (WAIT_MULTIPLE * misses).saturating_mul(spare) {
            return;
        }
        for target in (0..size.div_ceil(CHUNK)).map_while(|index| self.target(file, index)) {
            let lacking = self.lacking(&target, target.all());
            if !self.speculate(user, file, (&target, lacking), Speculation::guess(Mechanism::ReadAhead)) {
                return;
            }
        }
    }

    /// The memory for data that no reader waits for, if there is any.
    pub(super) fn try_read_ahead(&self, bytes: u64) -> Option<forebay_pages::Charge> {
        self.memory.read_ahead.try_charge(bytes as usize)
    }

    /// Starts read-ahead, until a limit is reached. The stream selects the rest again.
    pub(super) fn read_ahead(self: &Arc<Self>, file: &Arc<CachedFile>, selected: Vec<Ahead>) {
        // The last reader's credentials suffice, since that user could have read the data.
        let user = selected.first().and_then(|_| file.state().cold()?.reads_as.clone());
        let Some(user) = user else { return };
        for ahead in selected {
            for (index, range) in by_chunk(ahead.range.clone()) {
                let Some(target) = self.target(file, index) else { return };
                if !self.read_chunk_ahead(&user, file, (&target, &range), &ahead) {
                    return file.state().cold_mut().reads.put_back(&ahead, index * CHUNK + range.start);
                }
            }
        }
    }

    /// Returns `false` if the range of a chunk cannot be read ahead now.
    fn read_chunk_ahead(
        self: &Arc<Self>,
        user: &Credentials,
        file: &Arc<CachedFile>,
        (target, range): (&ChunkTarget, &Range<u64>),
        ahead: &Ahead,
    ) -> bool {
        let (tier, wanted) = (self.cache.contains(&target.key), target.blocks_for(range));
        let stored = match tier {
            Some(Tier::Nvme) if range.end - range.start >= PROMOTED_MIN => vec![target.key],
            Some(_) => return true,
            None => parts::of(&self.cache, &target.key),
        };
        for key in stored.into_iter().filter(|key| self.cache.contains(key) == Some(Tier::Nvme)) {
            let (this, run) = (self.clone(), parts::locate(key.index).1);
            if run.intersects(wanted) {
                let permit = self.try_read_ahead(run.bytes(target.length)).filter(|_| self.cache.may_read_ahead());
                let Some(permit) = permit else { return false };
                tokio::spawn(async move {
                    this.cache.read_ahead(&key).await;
                    drop(permit);
                });
            }
        }
        let lacking = self.lacking(target, wanted);
        let is_allowed = || match ahead.basis {
            Basis::Earned => true,
            _ if file.state().is_volatile() => false,
            Basis::Expected => true,
            Basis::Hoped => {
                let end = u64::from(target.key.index) * CHUNK + range.end;
                end.saturating_sub(ahead.reader) <= HOPED_ROUND_TRIPS * self.context.remote.load().spare
            }
        };
        let why = Speculation {
            mechanism: Mechanism::ReadAhead,
            fill: Fill::Stream,
            is_earned: ahead.basis == Basis::Earned,
        };
        lacking.is_empty() || is_allowed() && self.speculate(user, file, (target, lacking), why)
    }

    /// Starts fetching what the reader of a large file is expected to read: `ranges`, or else its beginning. Returns
    /// `false` if a guess was refused.
    pub(crate) fn prefetch_ranges(
        self: &Arc<Self>,
        user: &Credentials,
        file: &Arc<CachedFile>,
        ranges: Option<&Ranges>,
        mechanism: Mechanism,
    ) -> bool {
        let (size, is_worthwhile) = {
            let state = file.state();
            (state.attributes.size, state.is_worth_prefetching(ranges.is_none()))
        };
        let head =
            || std::iter::once(0..(self.context.remote.load().spare / BLOCK * BLOCK).clamp(BLOCK, CHUNK)).collect();
        let pieces = ranges.map_or_else(head, |ranges| ranges.in_file(size)).into_iter().flat_map(by_chunk);
        // Read-ahead takes over from there.
        let mut pieces = pieces.take(if is_worthwhile { self.readahead_max().min(WINDOW_MIN) as usize } else { 0 });
        pieces.all(|(index, range)| {
            self.target(file, index).is_none_or(|target| {
                let lacking = self.lacking(&target, target.blocks_for(&range));
                self.speculate(user, file, (&target, lacking), Speculation::guess(mechanism))
            })
        })
    }

    /// Those of some blocks that are neither cached nor being fetched.
    fn lacking(&self, target: &ChunkTarget, blocks: Blocks) -> Blocks {
        let lacking = blocks - self.fetching.blocks_of(target.scope()) - parts::held(&self.cache, &target.key);
        if target.has_parts || lacking.is_empty() { lacking } else { target.all() }
    }

    /// Whether the source can spare data that no stream is about to read, and the cache has room for it.
    pub(crate) fn may_guess(&self) -> bool {
        self.context.remote.load().takes_guesses() && self.cache.has_room_for(Fill::Guess, self.guessing.load(Relaxed))
    }

    /// Counts the data of a small file as in flight, for as long as the result exists.
    pub(crate) fn begin_guess(&self, bytes: u64) -> Guess {
        self.guessing.fetch_add(bytes, Relaxed);
        Guess(self.guessing.clone(), bytes)
    }

    /// Starts speculative fetches of blocks. Returns `false` if memory or the ledger does not allow them all.
    fn speculate(
        self: &Arc<Self>,
        user: &Credentials,
        file: &Arc<CachedFile>,
        (target, blocks): (&ChunkTarget, Blocks),
        Speculation { mechanism, fill, is_earned }: Speculation,
    ) -> bool {
        blocks.runs().all(|run| {
            let (bytes, index) = (run.bytes(target.length), target.key_of(run).index);
            let coming = if fill == Fill::Guess { self.guessing.load(Relaxed) } else { 0 };
            let Some(permit) = self.try_read_ahead(bytes).filter(|_| self.cache.has_room_for(fill, coming)) else {
                self.context.counters.ahead_dropped.increment((fill == Fill::Stream).into());
                return false;
            };
            let (price, prefetch) =
                if is_earned { (0, Prefetch::Earned) } else { (bytes, Prefetch::Guess(user.machine)) };
            if !is_earned && !self.context.remote.load().takes_guesses()
                || !self.context.issue(user, Item::Chunk(file.key().into(), index), mechanism, Price::of_blocks(price))
            {
                return false;
            }
            self.context.counters.ahead_chunks.increment(1);
            file.state().mark_unread(index, run, prefetch);
            self.fetch(&speculative(user), file, (ChunkTarget { fill, ..*target }, run), Reuse::Blocks, permit);
            true
        })
    }

    /// Shows a small file's owner that a client uses what this node has prefetched from it, by reading one byte. A full
    /// store takes the file only then.
    fn report_first_read(&self, file: &CachedFile) {
        if let Some(target) = self.target(file, 0) {
            let context = self.context.clone();
            tokio::spawn(async move { context.ownership.fetch_part(target.key, 0..1, &context.counters).await });
        }
    }

    /// Records a read of blocks in the chunk with this index and length.
    pub(super) fn take_unread(&self, file: &CachedFile, (index, length): (u32, u64), read: Blocks) {
        let taken = file.state().take_unread_blocks(index, read);
        for it in taken {
            let item = Item::Chunk(file.key().into(), it.index);
            match it.prefetch {
                Prefetch::Guess(client) => self.context.ledger.record_read(item, client, it.blocks.bytes(length)),
                Prefetch::Earned => _ = self.context.ledger.record_use([item]),
                Prefetch::FromOwner => self.report_first_read(file),
            }
        }
    }

    /// Records that blocks are fetched for a client, so that any prefetch of them was in vain.
    pub(super) fn discard_unread(&self, file: &CachedFile, index: u32, blocks: Blocks) {
        let taken = file.state().take_unread_blocks(index, blocks);
        taken.iter().for_each(|it| self.context.ledger.record_failure(Item::Chunk(file.key().into(), it.index)));
    }
}
