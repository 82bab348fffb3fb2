//! Rebuilds the index at startup by replaying the log, which a crash or bit errors may have damaged.
//!
//! Invariants:
//!
//! * Records are applied in sequence order, so the latest record for a key wins.
//! * Sequence numbers have no gaps. If a missing record may have been a tombstone, everything older is discarded: a
//!   lost chunk is only a miss, whereas a resurrected chunk would be wrong data. The exception is the tail after the
//!   checkpoint, which a power cut tears, and whose tombstones were not acknowledged.

use std::{
    collections::{HashMap, VecDeque},
    io,
    sync::Arc,
};

use super::{
    aligned::AlignedBuffer,
    index::{Chunk, Index},
    layout::{BLOCK, DecodeError, Record, RecordKind, SEGMENT_HEADER_BLOCKS, SegmentHeader, SummaryEntry},
    log::{Log, Sealed},
    medium::Medium,
    pin_labels::PinLabels,
};

/// Threads that read headers and summaries. Recovery is bound by I/O, not by the CPU.
const READERS: usize = 8;
/// Blocks per read when scanning for record headers.
const WINDOW: u32 = 64;

pub struct Recovered {
    pub index: Index,
    pub pinned_files: HashMap<u128, u64>,
    pub(super) pin_labels: PinLabels,
    pub log: Log,
    /// The number of segments or ranges of records that could not be read.
    pub damaged: u64,
}

/// Records of a segment.
struct Contents {
    entries: Vec<SummaryEntry>,
    /// Whether the entries come from a scan of the record headers, because the summary is missing or corrupt.
    scanned: bool,
    /// The summary's first block, if the footer is valid.
    summary_at: Option<u32>,
}

/// Recovers the index and the log. `session` must be random.
///
/// # Errors
/// Device I/O fails.
pub fn recover(medium: Arc<Medium>, now: u64, session: u64) -> io::Result<Recovered> {
    let slots: Vec<u32> = (0..medium.superblock.segments).collect();
    let headers = in_parallel(&slots, |slot| medium.segment_header(*slot))?;
    let (mut live, mut free, mut unknown) = (Vec::new(), VecDeque::new(), Vec::new());
    let mut used = Vec::new();
    for (slot, header) in slots.into_iter().zip(headers) {
        match header {
            Ok(SegmentHeader { sequence, first_record, tag, free: false }) => {
                medium.set_tag(slot, tag);
                live.push(Sealed { slot, sequence, first_record, tag });
            }
            Ok(header) => used.push((header.sequence, header.first_record, slot)),
            Err(DecodeError::Foreign) => free.push_back(slot),
            Err(_) => {
                unknown.push(slot);
                free.push_back(slot);
            }
        }
    }
    live.sort_unstable_by_key(|segment| segment.sequence);
    used.sort_unstable();
    let after_free = used.last().map_or((0, 0), |(sequence, record, _)| (*sequence, *record));
    free.extend(used.into_iter().map(|(_, _, slot)| slot));
    let mut replay = Replay::new(&medium, now);
    replay.run(&live, unknown.len())?;
    let discarded = live.partition_point(|segment| segment.sequence < replay.discard_before);
    make_durable(&medium, &live[..discarded], &replay.reseal, &unknown)?;
    let next_record = match live.last() {
        Some(last) => last.first_record.max(replay.last_record + 1),
        // No segment is live: continue after any record number that the freed segments can have held.
        None => after_free.1 + u64::from(medium.superblock.segment_blocks),
    };
    let next_record = next_record.max(medium.checkpoint()? + 1);
    let next_segment = live.last().map_or(0, |segment| segment.sequence).max(after_free.0) + 1;
    let mut pinned_files = std::mem::take(&mut replay.pinned_files);
    if replay.discard_before > 0 {
        // The `Pin` records may have been discarded, so have the writer write them again.
        pinned_files.values_mut().for_each(|written| *written = 0);
    }
    let Replay { index, damaged, pin_labels, .. } = replay;
    free.extend(live.drain(..discarded).map(|segment| segment.slot));
    let log = Log::new(Arc::clone(&medium), live.into(), free, (next_record, next_segment), session);
    Ok(Recovered { index, pinned_files, pin_labels, log, damaged })
}

/// Persists the discards, so that a second recovery cannot resurrect chunks.
///
/// Segments are freed oldest first, because newer ones may hold tombstones for them. Summaries are rewritten
/// afterwards, because that erases the evidence of the damage.
fn make_durable(
    medium: &Medium,
    discarded: &[Sealed],
    reseal: &[(Sealed, u32, Vec<SummaryEntry>)],
    unknown: &[u32],
) -> io::Result<()> {
    for segment in discarded {
        medium.write_segment_header(segment.slot, &segment.header(true))?;
        medium.device.sync()?;
    }
    for (segment, end, entries) in reseal {
        medium.write_summary(segment.slot, segment.tag, *end, entries)?;
    }
    for slot in unknown {
        medium.write_segment_header(*slot, &SegmentHeader { sequence: 0, first_record: 0, tag: 0, free: true })?;
    }
    medium.device.sync()
}

/// Applies `read` to `items` on up to [`READERS`] threads, and returns the results in order.
fn in_parallel<I: Sync, T: Send>(items: &[I], read: impl Fn(&I) -> io::Result<T> + Sync) -> io::Result<Vec<T>> {
    let per_thread = items.len().div_ceil(READERS).max(1);
    std::thread::scope(|scope| {
        let read = &read;
        let threads: Vec<_> = items
            .chunks(per_thread)
            .map(|part| scope.spawn(move || part.iter().map(read).collect::<io::Result<Vec<T>>>()))
            .collect();
        let mut all = Vec::with_capacity(items.len());
        for thread in threads {
            all.extend(thread.join().map_err(|_| io::Error::other("a reader panicked"))??);
        }
        Ok(all)
    })
}

/// The state of the log replay.
struct Replay<'a> {
    medium: &'a Medium,
    now: u64,
    index: Index,
    pinned_files: HashMap<u128, u64>,
    pin_labels: PinLabels,
    damaged: u64,
    last_record: u64,
    /// Records with a higher sequence number may be missing without harm.
    durable_until: u64,
    /// Segments with a lower sequence number must be discarded, because a later tombstone may have been lost.
    discard_before: u64,
    /// The segment and the entry that are being applied.
    position: (u64, usize),
    /// Entries of the current segment before this index must be discarded.
    keep_from: usize,
    /// The tombstone lists in the tail whose keys were not written.
    torn: Vec<u64>,
    /// Segments that need a new summary, each with the summary's first block and entries.
    reseal: Vec<(Sealed, u32, Vec<SummaryEntry>)>,
}

impl<'a> Replay<'a> {
    fn new(medium: &'a Medium, now: u64) -> Self {
        Self {
            medium,
            now,
            index: Index::default(),
            pinned_files: HashMap::new(),
            pin_labels: PinLabels::default(),
            damaged: 0,
            last_record: 0,
            durable_until: u64::MAX,
            discard_before: 0,
            position: (0, 0),
            keep_from: 0,
            torn: Vec::new(),
            reseal: Vec::new(),
        }
    }

    /// Applies all segments, oldest first.
    ///
    /// `unknown` counts the slots with unreadable headers. If gaps in the segment sequence do not account for them, one
    /// may have been the newest segment. In that case, or if the checkpoint shows a lost tail, everything is discarded.
    fn run(&mut self, live: &[Sealed], unknown: usize) -> io::Result<()> {
        let mut gaps = 0;
        for (at, batch) in live.chunks(READERS).enumerate() {
            let contents = in_parallel(batch, |segment| read_segment(self.medium, *segment))?;
            for (offset, (segment, contents)) in batch.iter().zip(contents).enumerate() {
                let at = at * READERS + offset;
                self.position = (segment.sequence, 0);
                self.keep_from = 0;
                if at + 1 == live.len() {
                    self.durable_until = self.medium.checkpoint()?;
                }
                if at > 0 && live[at - 1].sequence + 1 != segment.sequence {
                    gaps += 1;
                    self.discard_older();
                }
                let next = live.get(at + 1).filter(|next| next.sequence == segment.sequence + 1);
                self.apply_segment(*segment, contents, next.map(|next| next.first_record))?;
            }
        }
        if unknown > gaps || self.last_record < self.medium.checkpoint()? {
            self.position = (u64::MAX, 0);
            self.discard_older();
        }
        Ok(())
    }

    fn discard_older(&mut self) {
        self.damaged += 1;
        self.index = Index::default();
        (self.discard_before, self.keep_from) = self.position;
    }

    fn apply_segment(&mut self, segment: Sealed, contents: Contents, end: Option<u64>) -> io::Result<()> {
        if contents.entries.first().is_some_and(|entry| entry.record.sequence < segment.first_record) {
            // A renewed segment has lost the summary that says which records are live. It held no tombstone.
            self.damaged += 1;
            let at = contents.summary_at.or(contents.entries.last().map(|last| last.block + last.record.blocks()));
            self.reseal.extend(at.map(|at| (segment, at, Vec::new())));
            return Ok(());
        }
        let mut expected = (segment.first_record, SEGMENT_HEADER_BLOCKS);
        for (at, entry) in contents.entries.iter().enumerate() {
            self.position = (segment.sequence, at);
            if contents.scanned {
                self.check_gap(expected, entry.record.sequence, Some(entry.block));
            }
            expected = (entry.record.sequence + 1, entry.block + entry.record.blocks());
            self.apply(segment, entry)?;
        }
        self.position = (segment.sequence, contents.entries.len());
        if let (true, Some(end)) = (contents.scanned, end) {
            self.check_gap(expected, end, contents.summary_at);
        }
        self.last_record = self.last_record.max(expected.0.saturating_sub(1));
        if contents.scanned || self.keep_from > 0 || !self.torn.is_empty() {
            let at = contents.summary_at.unwrap_or(expected.1);
            let kept = contents.entries[self.keep_from..].iter().filter(|it| !self.torn.contains(&it.record.sequence));
            self.reseal.push((segment, at, kept.copied().collect()));
        }
        Ok(())
    }

    /// Handles records that are missing before record `found`. A single missing record that was not two blocks long
    /// must have been a chunk, and costs only a miss. Any other gap may hide a tombstone.
    fn check_gap(&mut self, (sequence, block): (u64, u32), found: u64, at: Option<u32>) {
        let missing = found.saturating_sub(sequence);
        if missing == 0 || sequence > self.durable_until {
            return;
        }
        let blocks = at.map(|at| at.saturating_sub(block));
        if missing == 1 && blocks.is_some_and(|blocks| blocks != 2) {
            self.damaged += 1;
        } else {
            self.discard_older();
        }
    }

    fn apply(&mut self, segment: Sealed, entry: &SummaryEntry) -> io::Result<()> {
        let record = &entry.record;
        let key = record.key;
        match record.kind {
            RecordKind::Chunk => {
                let block = self.medium.block(segment.slot, entry.block);
                let block = u32::try_from(block).expect("the superblock bounds blocks");
                let pinned = record.pinned || self.pinned_files.contains_key(&key.file);
                let chunk = Chunk::new(key.index, block, record.length, pinned, record.expires);
                if chunk.expired(self.now) {
                    self.index.remove(&key);
                } else {
                    self.index.insert(&key, record.export, chunk);
                }
            }
            RecordKind::Tombstone => {
                self.index.remove(&key);
            }
            RecordKind::FileTombstone => {
                self.pinned_files.remove(&key.file);
                self.pin_labels.set(key.file, 0);
                for (key, _) in self.index.of_file(key.file, None).into_iter().rev() {
                    self.index.remove(&key);
                }
            }
            RecordKind::Pin => {
                self.pinned_files.insert(key.file, record.sequence);
                self.pin_labels.set(key.file, key.version);
                self.pin(key.file, true);
            }
            RecordKind::Unpin => {
                self.pinned_files.remove(&key.file);
                self.pin_labels.set(key.file, 0);
                self.pin(key.file, false);
            }
            RecordKind::TombstoneList => match self.medium.tombstones(segment.slot, entry)? {
                Some(keys) => keys.iter().for_each(|key| {
                    self.index.remove(key);
                }),
                None if record.sequence > self.durable_until => self.torn.push(record.sequence),
                None => self.discard_older(),
            },
        }
        Ok(())
    }

    fn pin(&mut self, file: u128, pinned: bool) {
        for (key, _) in self.index.of_file(file, None) {
            self.index.pin(&key, pinned);
        }
    }
}

/// Reads a segment's summary, or scans its record headers if the summary is unusable.
fn read_segment(medium: &Medium, segment: Sealed) -> io::Result<Contents> {
    let footer = medium.footer(segment.slot, segment.tag)?;
    let summary_at = footer.map(|footer| footer.summary_block);
    if let Some(entries) = medium.summary(segment.slot, segment.tag)? {
        return Ok(Contents { entries, scanned: false, summary_at });
    }
    scan(medium, segment, summary_at)
}

/// Scans a segment for record headers. Skips invalid blocks one at a time, because intact records may follow a damaged
/// one.
fn scan(medium: &Medium, segment: Sealed, summary_at: Option<u32>) -> io::Result<Contents> {
    let end = summary_at.unwrap_or(medium.superblock.segment_blocks - 1);
    let mut window: Option<(u32, AlignedBuffer)> = None;
    let mut entries: Vec<SummaryEntry> = Vec::new();
    let mut block = SEGMENT_HEADER_BLOCKS;
    while block < end {
        let in_window = |start: u32, buffer: &AlignedBuffer| (block - start) as usize * BLOCK < buffer.len();
        if !window.as_ref().is_some_and(|(start, buffer)| *start <= block && in_window(*start, buffer)) {
            let blocks = WINDOW.min(end - block);
            window = Some((block, medium.device.read(medium.block(segment.slot, block), blocks as usize)?));
        }
        let Some((start, buffer)) = &window else { break };
        let bytes = &buffer[(block - start) as usize * BLOCK..];
        let header = Record::decode(bytes, medium.superblock.uuid, segment.tag).ok();
        let newest = entries.last().map_or(0, |entry| entry.record.sequence);
        let header = header.filter(|header| header.record.sequence > newest);
        let Some(header) = header else {
            block += 1;
            continue;
        };
        // The first copy of a control record may be the damaged one.
        let first = if header.copy { (block - 1).max(SEGMENT_HEADER_BLOCKS) } else { block };
        let next = first + header.record.blocks();
        if next > end {
            break;
        }
        entries.push(SummaryEntry { block: first, record: header.record });
        block = next;
    }
    Ok(Contents { entries, scanned: true, summary_at })
}
