//! Reclaims the oldest segment: copies pinned and recently read chunks to the head of the log, and evicts the rest.
//!
//! Unpinned copies fill at most half a segment, so each reclamation frees at least the other half, less the pinned
//! chunks. A chunk leaves the index only after its segment is marked free on the device.

use std::io;

use super::{
    Store, control,
    index::Chunk,
    layout::{Record, RecordKind, SummaryEntry},
    log::{Commit, Log, Sealed},
    medium::ReadError,
};
use crate::key::ChunkKey;

/// Entries processed per acquisition of the lock.
const BATCH: usize = 256;

impl Log {
    /// Copies the chunks worth keeping out of the oldest segment, evicts the rest and frees the segment.
    ///
    /// # Errors
    /// Device I/O fails.
    pub fn reclaim_oldest(&mut self, store: &Store) -> io::Result<()> {
        let Some(oldest) = self.sealed.front().copied() else { return Ok(()) };
        let entries = self.medium.summary(oldest.slot, oldest.tag)?;
        let survivors =
            entries.as_deref().map(|entries| self.select_survivors(store, oldest, entries)).unwrap_or_default();
        self.reclaim(store, oldest, entries, &survivors)
    }

    /// Like [`Log::reclaim_oldest`], but does nothing if more than `blocks` blocks would have to be copied.
    ///
    /// # Errors
    /// Device I/O fails.
    pub fn reclaim_within(&mut self, store: &Store, blocks: u32) -> io::Result<()> {
        let Some(oldest) = self.sealed.front().copied() else { return Ok(()) };
        let entries = self.medium.summary(oldest.slot, oldest.tag)?;
        let survivors =
            entries.as_deref().map(|entries| self.select_survivors(store, oldest, entries)).unwrap_or_default();
        let pins = self.pins(store, oldest).len() as u64;
        let needed: u64 = survivors.iter().map(|(record, _)| u64::from(record.blocks())).sum();
        if needed + 2 * pins > u64::from(blocks) {
            return Ok(());
        }
        self.reclaim(store, oldest, entries, &survivors)
    }

    /// Frees the oldest segment and evicts all its chunks, including pinned ones.
    ///
    /// # Errors
    /// Device I/O fails.
    pub fn discard_oldest(&mut self, store: &Store) -> io::Result<()> {
        let Some(oldest) = self.sealed.front().copied() else { return Ok(()) };
        let entries = self.medium.summary(oldest.slot, oldest.tag)?;
        self.free_segment(store, oldest, entries)
    }

    fn reclaim(
        &mut self,
        store: &Store,
        oldest: Sealed,
        entries: Option<Vec<SummaryEntry>>,
        survivors: &[(Record, Chunk)],
    ) -> io::Result<()> {
        self.sealed.pop_front();
        for (record, chunk) in survivors {
            self.copy(store, record, chunk)?;
        }
        for file in self.pins(store, oldest) {
            let record = control(RecordKind::Pin, ChunkKey { file, version: 0, index: 0 });
            self.append(store, record, &[], Commit::Control { _permit: None, done: None, unsynced: 0 })?;
        }
        self.sync(store)?;
        self.sealed.push_front(oldest);
        self.free_segment(store, oldest, entries)
    }

    /// The files whose current `Pin` record is in `segment`.
    fn pins(&self, store: &Store, segment: Sealed) -> Vec<u128> {
        let end = self.sealed.iter().find(|next| next.sequence > segment.sequence).map(|next| next.first_record);
        let end = end.or_else(|| self.open_entries().map(|(open, _)| open.first_record)).unwrap_or(self.next_record);
        let core = store.core.lock();
        let in_segment = core.pinned_files.iter().filter(|(_, at)| (segment.first_record..end).contains(at));
        in_segment.map(|(file, _)| *file).collect()
    }

    /// Selects all pinned chunks, and up to half a segment of chunks that have been read or are in RAM.
    fn select_survivors(&self, store: &Store, segment: Sealed, entries: &[SummaryEntry]) -> Vec<(Record, Chunk)> {
        let mut budget = self.medium.superblock.segment_blocks / 2;
        let now = (store.limits.clock)();
        let mut survivors = Vec::new();
        for batch in entries.chunks(BATCH) {
            let core = store.core.lock();
            for entry in batch.iter().filter(|entry| entry.record.kind == RecordKind::Chunk) {
                let at = self.medium.block(segment.slot, entry.block);
                let chunk = core.index.find(&entry.record.key).filter(|chunk| u64::from(chunk.block) == at);
                let Some(chunk) = chunk.filter(|chunk| !chunk.expired(now)) else { continue };
                let blocks = entry.record.blocks();
                let read = blocks <= budget && (chunk.hit() || store.ram.contains(&entry.record.key));
                if chunk.pinned() {
                    survivors.push((entry.record, chunk));
                } else if read {
                    budget -= blocks;
                    survivors.push((entry.record, chunk));
                }
            }
        }
        survivors
    }

    fn copy(&mut self, store: &Store, record: &Record, chunk: &Chunk) -> io::Result<()> {
        match self.medium.read_chunk(&record.key, chunk) {
            Ok(bytes) => {
                let record = Record { pinned: chunk.pinned(), ..*record };
                store.metrics.copied_bytes.increment(chunk.footprint());
                self.append(store, record, &bytes, Commit::Copied { from: chunk.block })
            }
            Err(error) => {
                match error {
                    ReadError::Io(_) => store.metrics.errors_read.increment(1),
                    ReadError::Corrupt => store.metrics.checksum_failures.increment(1),
                }
                Ok(())
            }
        }
    }

    /// Marks the segment free on the device, then evicts the chunks that the index still locates in it.
    fn free_segment(&mut self, store: &Store, segment: Sealed, entries: Option<Vec<SummaryEntry>>) -> io::Result<()> {
        let slot = segment.slot;
        self.medium.write_segment_header(slot, &segment.header(true))?;
        self.medium.device.sync()?;
        let (start, end) = (self.medium.block(slot, 0), self.medium.block(slot, self.medium.superblock.segment_blocks));
        let keys: Vec<ChunkKey> = match entries {
            Some(entries) => entries.iter().map(|entry| entry.record.key).collect(),
            None => {
                let core = store.core.lock();
                let in_segment = core.index.all().filter(|(_, chunk)| (start..end).contains(&u64::from(chunk.block)));
                in_segment.map(|(key, _)| key).collect()
            }
        };
        let now = (store.limits.clock)();
        for batch in keys.chunks(BATCH) {
            let mut core = store.core.lock();
            for key in batch {
                let chunk = core.index.find(key).filter(|chunk| (start..end).contains(&u64::from(chunk.block)));
                if let Some(chunk) = chunk {
                    core.index.remove(key);
                    let expired = chunk.expired(now);
                    let metrics = &store.metrics;
                    if expired { &metrics.evicted_ttl } else { &metrics.evicted_capacity }.increment(1);
                }
            }
        }
        self.sealed.pop_front();
        self.free.push_back(slot);
        Ok(())
    }
}
