//! The append-only log: writes records to segments in batches of a few megabytes, and tracks which segments are open,
//! sealed and free. [`super::reclaim`] decides which chunks survive a segment's reuse.
//!
//! Invariants:
//!
//! * Only the oldest segment is reused or renewed, so a tombstone outlives the records that it removes.
//! * A segment is on stable storage before the next one is opened. A reclaimed segment is durably marked free before
//!   its chunks leave the index.
//! * A record is indexed only after it has been written.

use std::{collections::VecDeque, io, sync::Arc};

use tokio::sync::{OwnedSemaphorePermit, oneshot};
use xxhash_rust::xxh3::xxh3_64;

use super::{
    Store,
    aligned::AlignedBuffer,
    index::Chunk,
    layout::{
        BLOCK, HOLE_PAYLOAD, RECORD_HEADER, Record, RecordKind, SEGMENT_HEADER_BLOCKS, SegmentHeader, SummaryEntry,
        Superblock, chunk_blocks, summary_blocks,
    },
    medium::Medium,
    pieces,
};
use crate::{hole, key::CHUNK_MAX};

/// Batch size in blocks. Devices are fastest with large writes, and a larger batch would only add latency.
const BATCH_BLOCKS: usize = 1024;
/// Segments kept free, so that one is still available after a crash during reclamation.
pub(crate) const FREE_TARGET: usize = 2;

/// A segment that is no longer written to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Sealed {
    pub slot: u32,
    /// Its sequence number.
    pub sequence: u64,
    /// Sequence number of its first record.
    pub first_record: u64,
    /// The tag that its records repeat.
    pub tag: u64,
}

impl Sealed {
    pub fn header(&self, free: bool) -> SegmentHeader {
        let Self { sequence, first_record, tag, .. } = *self;
        SegmentHeader { sequence, first_record, tag, free }
    }
}

/// The segment that is being written.
#[derive(Debug)]
struct Open {
    sealed: Sealed,
    next_block: u32,
    entries: Vec<SummaryEntry>,
}

/// The bookkeeping to do once a record is written.
pub enum Commit {
    New {
        ticket: u64,
        _permit: OwnedSemaphorePermit,
    },
    /// A chunk that reclamation copied from device block `from`.
    Copied {
        from: u32,
    },
    /// A single tombstone, or a pin or unpin record.
    Control {
        _permit: Option<OwnedSemaphorePermit>,
        done: Option<oneshot::Sender<()>>,
        unsynced: usize,
    },
    /// A tombstone list with this many keys. No caller waits for it.
    TombstoneList(usize),
}

/// Records encoded but not written.
struct Batch {
    buffer: AlignedBuffer,
    first_block: u32,
    used: usize,
    entries: Vec<(SummaryEntry, Commit)>,
}

/// The state of the log. Only the writer thread uses it.
pub struct Log {
    pub medium: Arc<Medium>,
    open: Option<Open>,
    /// Oldest first.
    pub sealed: VecDeque<Sealed>,
    /// Free slots, in the order in which they will be used.
    pub free: VecDeque<u32>,
    pub next_record: u64,
    pub next_segment: u64,
    /// A random base for segment tags, so that tags differ between runs.
    session: u64,
    batch: Batch,
    /// Waiters to notify after the next sync.
    pub waiters: Vec<oneshot::Sender<()>>,
    /// The part of `Core::unsynced` that has been written since the last sync.
    written_tombstones: usize,
    /// The record number in the last checkpoint. `checkpoint_index` selects one of the two checkpoint blocks.
    checkpoint: u64,
    checkpoint_index: u64,
}

/// The limit on pinned bytes: [`super::PINNED_PERCENT`] of the space that 1 MiB chunks are sure to fit in, excluding
/// the reserved segments.
pub(crate) fn pin_limit(superblock: &Superblock) -> u64 {
    let segments = u64::from(superblock.segments.saturating_sub(FREE_TARGET as u32 + 2));
    let slack = chunk_blocks(1 << 20).min(superblock.segment_blocks / 4);
    let blocks = u64::from(superblock.segment_blocks - slack);
    segments * blocks * BLOCK as u64 / 100 * super::PINNED_PERCENT
}

/// Approximately the bytes that the chunks of a full store take. A segment ends in half a large chunk on average.
pub(super) fn usable_bytes(superblock: &Superblock) -> u64 {
    let slack = (chunk_blocks(1 << 20) / 2).min(superblock.segment_blocks / 32);
    let blocks = superblock.segment_blocks - slack - SEGMENT_HEADER_BLOCKS - 2 * summary_blocks(1) - 1;
    u64::from(superblock.segments - FREE_TARGET as u32) * u64::from(blocks) * BLOCK as u64
}

/// Whether a record of `blocks` blocks fits in an empty segment.
pub fn fits(superblock: &Superblock, blocks: u32) -> bool {
    SEGMENT_HEADER_BLOCKS + blocks + 2 * summary_blocks(1) < superblock.segment_blocks
}

impl Log {
    /// Creates the log from recovered state, with no open segment. `next` holds the next record and segment numbers.
    pub fn new(
        medium: Arc<Medium>,
        sealed: VecDeque<Sealed>,
        free: VecDeque<u32>,
        next: (u64, u64),
        session: u64,
    ) -> Self {
        let blocks = BATCH_BLOCKS + chunk_blocks(CHUNK_MAX as u32) as usize;
        let batch = Batch { buffer: AlignedBuffer::zeroed(blocks), first_block: 0, used: 0, entries: Vec::new() };
        let (next_record, next_segment) = next;
        // Recovery may have dropped a torn last record, which no checkpoint must claim before a later one exists.
        let checkpoint = if sealed.is_empty() { 0 } else { next_record.saturating_sub(1) };
        Self {
            medium,
            open: None,
            sealed,
            free,
            next_record,
            next_segment,
            session,
            batch,
            waiters: Vec::new(),
            written_tombstones: 0,
            checkpoint,
            checkpoint_index: next_segment,
        }
    }

    fn has_space(&self, blocks: u32, summaries: u32) -> bool {
        self.open.as_ref().is_some_and(|open| {
            let summary = summaries * summary_blocks(open.entries.len() + 1);
            open.next_block + blocks + summary < self.medium.superblock.segment_blocks
        })
    }

    /// Approximately how many blocks of records still fit in the open segment.
    pub(crate) fn free_blocks(&self) -> u32 {
        let segment = self.medium.superblock.segment_blocks;
        self.open.as_ref().map_or(0, |open| {
            let left = segment.saturating_sub(open.next_block + summary_blocks(open.entries.len()) + 2);
            // Allow for the summary, which needs at most 1/64 of the size of its records.
            left - left / 32
        })
    }

    /// The open segment and its entries.
    pub(crate) fn open_entries(&self) -> Option<(Sealed, &[SummaryEntry])> {
        self.open.as_ref().map(|open| (open.sealed, open.entries.as_slice()))
    }

    /// Assigns the next sequence number to a record and appends it to the batch.
    ///
    /// # Errors
    /// Device I/O fails.
    pub fn append(&mut self, store: &Store, record: Record, payload: &[u8], commit: Commit) -> io::Result<()> {
        let blocks = record.blocks();
        // Pinned chunks copied by reclamation can fill a new segment. The pin limit ensures that not every one does.
        let mut rolls = self.medium.superblock.segments;
        // Renewal needs room for a second summary. Copies of a whole segment must fit even if that one had none.
        let summaries =
            if matches!(commit, Commit::Copied { .. } | Commit::Control { _permit: None, .. }) { 1 } else { 2 };
        while !self.has_space(blocks, summaries) {
            // Renewal could bring the same segment of pinned chunks to the front each time.
            let may_renew = rolls == self.medium.superblock.segments;
            rolls = rolls.checked_sub(1).ok_or_else(|| io::Error::other("no segment has room for a record"))?;
            self.roll(store, blocks, may_renew)?;
        }
        if self.batch.used >= BATCH_BLOCKS {
            self.write_batch(store)?;
        }
        let record = Record { sequence: self.next_record, ..record };
        self.next_record += 1;
        let uuid = self.medium.superblock.uuid;
        let Some(open) = self.open.as_mut() else { return Err(io::Error::other("no segment is open")) };
        if self.batch.used == 0 {
            self.batch.first_block = open.next_block;
        }
        let at = self.batch.used * BLOCK;
        let memory = &mut self.batch.buffer[at..at + blocks as usize * BLOCK];
        let payload = if record.length == hole::LENGTH { HOLE_PAYLOAD } else { payload };
        let hash = xxh3_64(payload);
        if record.kind == RecordKind::Chunk {
            encode_record(memory, &record.encode(uuid, open.sealed.tag, hash, false), payload);
            pieces::encode(memory, &record.key, open.sealed.tag, payload);
        } else {
            for (number, copy) in memory.chunks_exact_mut(BLOCK).enumerate() {
                encode_record(copy, &record.encode(uuid, open.sealed.tag, hash, number == 1), payload);
            }
        }
        let entry = SummaryEntry { block: open.next_block, record };
        open.entries.push(entry);
        open.next_block += blocks;
        self.batch.used += blocks as usize;
        self.batch.entries.push((entry, commit));
        Ok(())
    }

    /// Writes the batch and indexes its records.
    ///
    /// # Errors
    /// Device I/O fails.
    pub fn write_batch(&mut self, store: &Store) -> io::Result<()> {
        let (Some(open), true) = (self.open.as_ref(), self.batch.used > 0) else { return Ok(()) };
        let slot = open.sealed.slot;
        let bytes = &self.batch.buffer[..self.batch.used * BLOCK];
        self.medium.device.write(self.medium.block(slot, self.batch.first_block), bytes)?;
        store.metrics.written_bytes.increment(bytes.len() as u64);
        self.batch.used = 0;
        let medium = Arc::clone(&self.medium);
        let entries = std::mem::take(&mut self.batch.entries);
        let mut core = store.core.lock();
        for (entry, commit) in entries {
            let block = u32::try_from(medium.block(slot, entry.block)).expect("the superblock bounds blocks");
            match commit {
                Commit::New { ticket, .. } => core.commit_new(&entry.record, ticket, block, store.ram.epochs.now()),
                Commit::Copied { from } => core.commit_copied(&entry.record, from, block),
                Commit::Control { done, unsynced, .. } => {
                    self.written_tombstones += unsynced;
                    self.waiters.extend(done);
                    core.commit_control(&entry.record);
                }
                Commit::TombstoneList(count) => self.written_tombstones += count,
            }
        }
        store.update_view(&core);
        Ok(())
    }

    /// Writes the batch, syncs the device, updates the checkpoint and notifies the waiters.
    ///
    /// # Errors
    /// Device I/O fails.
    pub fn sync(&mut self, store: &Store) -> io::Result<()> {
        self.write_batch(store)?;
        self.medium.device.sync()?;
        self.write_checkpoint()?;
        let written = std::mem::take(&mut self.written_tombstones);
        let mut core = store.core.lock();
        core.unsynced = core.unsynced.saturating_sub(written);
        if core.unsynced == 0 {
            core.synced_removals = core.removals;
        }
        drop(core);
        self.waiters.drain(..).for_each(|done| {
            done.send(()).ok();
        });
        Ok(())
    }

    /// Records that all records are on stable storage. The checkpoint itself is not synced: after a power cut it may
    /// lag, but it is never ahead of the log.
    pub(super) fn write_checkpoint(&mut self) -> io::Result<()> {
        if self.checkpoint + 1 < self.next_record {
            self.checkpoint_index += 1;
            self.checkpoint = self.next_record - 1;
            self.medium.write_checkpoint(self.checkpoint, self.checkpoint_index)?;
        }
        Ok(())
    }

    /// Whether a waiter or a tombstone needs [`Log::sync`].
    pub(crate) fn needs_sync(&self) -> bool {
        !self.waiters.is_empty() || self.written_tombstones > 0
    }

    /// Writes the summary of the open segment and syncs the device.
    ///
    /// # Errors
    /// Device I/O fails.
    pub(crate) fn seal(&mut self, store: &Store) -> io::Result<()> {
        self.write_batch(store)?;
        if let Some(open) = self.open.take() {
            let Sealed { slot, tag, .. } = open.sealed;
            self.medium.write_summary(slot, tag, open.next_block, &open.entries)?;
            self.sealed.push_back(open.sealed);
        }
        self.sync(store)
    }

    /// Seals the open segment, opens the next one, and reclaims segments to refill the free list. Unpinned copies
    /// leave room for a record of `blocks` blocks.
    fn roll(&mut self, store: &Store, blocks: u32, may_renew: bool) -> io::Result<()> {
        self.seal(store)?;
        store.charge_index();
        if may_renew && self.free.len() <= FREE_TARGET {
            self.renew_oldest(store)?;
        }
        let slot = match self.free.pop_front() {
            Some(slot) => slot,
            // After two crashes during reclamation no segment is free to copy into, so evict the oldest one entirely.
            None => {
                self.discard_oldest(store)?;
                self.free.pop_front().ok_or_else(|| io::Error::other("the store has no segments"))?
            }
        };
        let (sequence, first_record) = (self.next_segment, self.next_record);
        let tag = self.session.wrapping_add(sequence);
        let sealed = Sealed { slot, sequence, first_record, tag };
        self.next_segment += 1;
        self.medium.write_segment_header(slot, &sealed.header(false))?;
        self.medium.set_tag(slot, tag);
        self.open = Some(Open { sealed, next_block: SEGMENT_HEADER_BLOCKS, entries: Vec::new() });
        if self.free.len() < FREE_TARGET {
            self.reclaim_oldest(store, blocks)?;
        }
        let half = self.medium.superblock.segment_blocks / 2;
        if self.free.len() < FREE_TARGET && self.free_blocks() > half {
            self.reclaim_within(store, half)?;
        }
        Ok(())
    }
}

fn encode_record(memory: &mut [u8], header: &[u8; RECORD_HEADER], payload: &[u8]) {
    let (head, rest) = memory.split_at_mut(RECORD_HEADER);
    head.copy_from_slice(header);
    let (data, padding) = rest.split_at_mut(payload.len());
    data.copy_from_slice(payload);
    padding.fill(0);
}

impl super::Core {
    fn commit_new(&mut self, record: &Record, ticket: u64, block: u32, epoch: u32) {
        if !self.has_ticket(&record.key, ticket) {
            return;
        }
        let pending = self.pending.of_file(record.key.file).get(&record.key).map(|it| (it.placement.pinned, it.uses));
        if let Some((pinned, uses)) = pending {
            let chunk = Chunk::new(record.key.index, block, record.length, pinned, record.expires);
            // In this order, a lookup without the store's lock finds one of the two.
            self.index.insert(&record.key, record.export, chunk.stored(epoch, uses));
            self.take_pending(&record.key);
        }
    }

    fn commit_copied(&mut self, record: &Record, from: u32, block: u32) {
        self.index.change(&record.key, |mut chunk| {
            chunk.block = if chunk.block == from { block } else { chunk.block };
            chunk
        });
    }

    fn commit_control(&mut self, record: &Record) {
        if let (RecordKind::Pin, Some(sequence)) = (record.kind, self.pinned_files.get_mut(&record.key.file)) {
            *sequence = record.sequence;
        }
    }
}
