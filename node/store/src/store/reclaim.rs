//! Reclaims the oldest segment. One that is mostly worth keeping is *renewed*: it becomes the newest segment where it
//! lies. From any other, the pinned and protected chunks are copied to the head of the log, and the rest is evicted.
//!
//! A chunk leaves the index only after its segment is marked free on the device.

use std::io;

use super::{
    Store,
    index::Chunk,
    layout::{BLOCK, Record, RecordKind, SummaryEntry, summary_blocks},
    log::{Commit, Log, Sealed},
    medium::ReadError,
};
use crate::key::ChunkKey;

/// Entries processed per acquisition of the lock.
const BATCH: usize = 256;

/// What a segment holds that is still in use.
#[derive(Default)]
struct Survey {
    /// The chunks that the index locates in it, each with whether it is pinned or protected.
    chunks: Vec<(SummaryEntry, Chunk, bool)>,
    /// The current `Pin` records.
    pins: Vec<SummaryEntry>,
    /// The share of the whole store that is pinned or protected.
    kept_share: f64,
}

impl Survey {
    fn kept_blocks(&self) -> u32 {
        let chunks = self.chunks.iter().filter(|(_, _, is_kept)| *is_kept).map(|(entry, ..)| entry);
        chunks.chain(&self.pins).map(|entry| entry.record.blocks()).sum()
    }

    /// The pinned chunks, and the protected ones that fit in `blocks` blocks beside them.
    fn survivors(&self, blocks: u32) -> Vec<(Record, Chunk)> {
        let pinned: u32 = self.chunks.iter().filter(|(_, chunk, _)| chunk.pinned()).map(|it| it.1.blocks()).sum();
        let mut budget = blocks.saturating_sub(pinned + 2 * self.pins.len() as u32);
        let mut fits = |chunk: &Chunk| budget.checked_sub(chunk.blocks()).inspect(|left| budget = *left).is_some();
        let survivors = self.chunks.iter().filter(|(_, chunk, is_kept)| *is_kept && (chunk.pinned() || fits(chunk)));
        survivors.map(|(entry, chunk, _)| (entry.record, *chunk)).collect()
    }
}

impl Log {
    /// Renews the oldest segments, until one would free enough space. No segment may be open.
    ///
    /// # Errors
    /// Device I/O fails.
    pub(super) fn renew_oldest(&mut self, store: &Store) -> io::Result<()> {
        for _ in 1..self.sealed.len() {
            let oldest = self.sealed[0];
            let Some(footer) = self.medium.footer(oldest.slot, oldest.tag)? else { break };
            let Some(entries) = self.medium.summary(oldest.slot, oldest.tag)? else { break };
            let survey = self.survey(store, oldest, &entries);
            let segment = self.medium.superblock.segment_blocks;
            let records_end = entries.iter().map(|entry| entry.block + entry.record.blocks()).max().unwrap_or(segment);
            // Some segment is below the average, so the search ends within a lap.
            let threshold = f64::from(records_end.max(segment / 4 * 3)) * (1.0 + survey.kept_share) / 2.0;
            // The new summary goes before or after the old one, which a crash must leave intact.
            let (old, blocks) = (footer.summary_block, summary_blocks(entries.len()));
            let at = if records_end + blocks <= old { records_end } else { old + blocks };
            if f64::from(survey.kept_blocks()) < threshold || at + blocks >= segment {
                break;
            }
            self.renew(store, at, survey)?;
        }
        Ok(())
    }

    /// Gives the oldest segment a summary of its live records, and then the next place in the log. Between the two
    /// steps it is a valid oldest segment, because its tombstones covered only its own records.
    fn renew(&mut self, store: &Store, summary_block: u32, survey: Survey) -> io::Result<()> {
        let renewed = Sealed { sequence: self.next_segment, first_record: self.next_record, ..self.sealed[0] };
        let chunks = survey.chunks.iter().map(|(entry, chunk, _)| (*entry, chunk.pinned()));
        let mut entries = Vec::new();
        // The pins come first, as they did for chunks that were written later.
        for (SummaryEntry { block, record }, pinned) in survey.pins.iter().map(|pin| (*pin, false)).chain(chunks) {
            entries.push(SummaryEntry { block, record: Record { sequence: self.next_record, pinned, ..record } });
            self.next_record += 1;
        }
        let footer = self.medium.write_entries(renewed.slot, renewed.tag, summary_block, &entries)?;
        self.medium.device.sync()?;
        self.medium.write_footer(renewed.slot, &footer)?;
        self.medium.device.sync()?;
        self.medium.write_segment_header(renewed.slot, &renewed.header(false))?;
        self.medium.device.sync()?;
        self.write_checkpoint()?;
        self.next_segment += 1;
        self.sealed.pop_front();
        self.sealed.push_back(renewed);
        let mut core = store.core.lock();
        for (old, new) in survey.pins.iter().zip(&entries) {
            if let Some(at) = core.pinned_files.get_mut(&old.record.key.file).filter(|at| **at != 0) {
                *at = new.record.sequence;
            }
        }
        Ok(())
    }

    /// Copies the chunks worth keeping out of the oldest segment, evicts the rest and frees the segment. Unpinned
    /// copies leave room for `needed` blocks.
    ///
    /// # Errors
    /// Device I/O fails.
    pub(crate) fn reclaim_oldest(&mut self, store: &Store, needed: u32) -> io::Result<()> {
        let Some(oldest) = self.sealed.front().copied() else { return Ok(()) };
        let entries = self.medium.summary(oldest.slot, oldest.tag)?;
        let survey = self.survey(store, oldest, entries.as_deref().unwrap_or_default());
        let room = self.free_blocks().saturating_sub(needed.max(self.medium.superblock.segment_blocks / 8));
        self.reclaim(store, oldest, entries, &survey.survivors(room))
    }

    /// Like [`Log::reclaim_oldest`], but does nothing if more than `blocks` blocks would have to be copied.
    ///
    /// # Errors
    /// Device I/O fails.
    pub(crate) fn reclaim_within(&mut self, store: &Store, blocks: u32) -> io::Result<()> {
        let Some(oldest) = self.sealed.front().copied() else { return Ok(()) };
        let entries = self.medium.summary(oldest.slot, oldest.tag)?;
        let survivors = self.survey(store, oldest, entries.as_deref().unwrap_or_default()).survivors(blocks);
        let pins = self.pins(store, oldest, entries.as_deref()).len() as u64;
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
    pub(crate) fn discard_oldest(&mut self, store: &Store) -> io::Result<()> {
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
        for file in self.pins(store, oldest, entries.as_deref()) {
            let record = store.core.lock().pin_labels.record(file, true);
            self.append(store, record, &[], Commit::Control { _permit: None, done: None, unsynced: 0 })?;
        }
        self.sync(store)?;
        self.sealed.push_front(oldest);
        self.free_segment(store, oldest, entries)
    }

    /// The files whose current `Pin` record is in `segment`.
    fn pins(&self, store: &Store, segment: Sealed, entries: Option<&[SummaryEntry]>) -> Vec<u128> {
        if let Some(entries) = entries {
            let core = store.core.lock();
            let pins = entries.iter().map(|entry| entry.record).filter(|record| core.is_current_pin(record));
            return pins.map(|record| record.key.file).collect();
        }
        let end = self.sealed.iter().find(|next| next.sequence > segment.sequence).map(|next| next.first_record);
        let end = end.or_else(|| self.open_entries().map(|(open, _)| open.first_record)).unwrap_or(self.next_record);
        let core = store.core.lock();
        let in_segment = core.pinned_files.iter().filter(|(_, at)| (segment.first_record..end).contains(at));
        in_segment.map(|(file, _)| *file).collect()
    }

    fn survey(&self, store: &Store, segment: Sealed, entries: &[SummaryEntry]) -> Survey {
        let core = store.core.lock();
        let (space, pinned) = (core.unpinned_space(), core.index.usage().pinned_bytes + core.pin_record_bytes());
        let protected = core.index.ages.protected(space);
        let spare = core.spare_copy_bytes();
        let kept = spare.map_or(pinned + protected.bytes, |spare| core.index.usage().bytes.saturating_sub(spare));
        drop(core);
        let is_kept = |chunk: &Chunk| protected.covers(chunk) || spare.is_some() && !chunk.is_copy();
        let kept_share = kept as f64 / (pinned + space).max(BLOCK as u64) as f64;
        let (mut survey, now) = (Survey { kept_share, ..Survey::default() }, (store.limits.clock)());
        for batch in entries.chunks(BATCH) {
            let core = store.core.lock();
            for entry in batch {
                let Record { kind, key, .. } = entry.record;
                if core.is_current_pin(&entry.record) {
                    survey.pins.push(*entry);
                }
                let at = self.medium.block(segment.slot, entry.block);
                let chunk = core.index.find(&key).filter(|chunk| u64::from(chunk.block) == at);
                if let Some(chunk) = chunk.filter(|_| kind == RecordKind::Chunk) {
                    survey.chunks.push((*entry, chunk, !chunk.expired(now) && (chunk.pinned() || is_kept(&chunk))));
                }
            }
        }
        survey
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
        let (now, epoch) = ((store.limits.clock)(), store.ram.epochs.now());
        for batch in keys.chunks(BATCH) {
            let mut core = store.core.lock();
            let chunks = core.index.usage().chunks;
            core.ghosts.reserve(chunks);
            core.has_wrapped = true;
            for key in batch {
                let chunk = core.index.find(key).filter(|chunk| (start..end).contains(&u64::from(chunk.block)));
                if let Some(chunk) = chunk {
                    core.index.remove(key);
                    core.ghosts.insert(key, chunk.used, epoch);
                    let expired = chunk.expired(now);
                    let metrics = &store.metrics;
                    if expired { &metrics.evicted_ttl } else { &metrics.evicted_capacity }.increment(1);
                }
            }
            store.update_view(&core);
        }
        self.sealed.pop_front();
        self.free.push_back(slot);
        Ok(())
    }
}

impl super::Core {
    fn is_current_pin(&self, record: &Record) -> bool {
        record.kind == RecordKind::Pin && self.pinned_files.get(&record.key.file) == Some(&record.sequence)
    }
}
