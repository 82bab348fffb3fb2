//! Reads, verifies and writes the structures of the on-disk format on a [`Device`].
//!
//! A chunk is returned only if its record has the requested key and its hash matches.

use std::{
    io,
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use super::{
    super::key::ChunkKey,
    aligned::AlignedBuffer,
    device::Device,
    index::Chunk,
    layout::{
        self, BLOCK, Checkpoint, DecodeError, Footer, RECORD_HEADER, Record, RecordKind, SEGMENT_HEADER_BLOCKS,
        SegmentHeader, SummaryEntry, Superblock,
    },
    pieces,
};

/// Shorter chunks are copied out of the read buffer, which would otherwise hold much padding in memory.
const COPY_BELOW: u32 = 64 << 10;

/// Why a chunk could not be read.
#[derive(Debug)]
pub(crate) enum ReadError {
    /// The device returned an error.
    Io(io::Error),
    /// The record failed verification.
    Corrupt,
}

/// A device and the geometry of the store on it.
#[derive(Debug)]
pub struct Medium {
    pub device: Arc<dyn Device>,
    pub superblock: Superblock,
    /// The tag of the segment in each slot, 0 for none.
    tags: Vec<AtomicU64>,
}

impl Medium {
    /// Wraps a device that has this superblock.
    pub fn new(device: Arc<dyn Device>, superblock: Superblock) -> Self {
        let tags = (0..superblock.segments).map(|_| AtomicU64::new(0)).collect();
        Self { device, superblock, tags }
    }

    /// The tag of the segment in a slot.
    pub fn tag(&self, slot: u32) -> u64 {
        self.tags.get(slot as usize).map_or(0, |tag| tag.load(Ordering::Acquire))
    }

    /// Records the tag of a slot's new segment.
    pub(crate) fn set_tag(&self, slot: u32, tag: u64) {
        if let Some(stored) = self.tags.get(slot as usize) {
            stored.store(tag, Ordering::Release);
        }
    }

    /// Converts a block number within a segment to a device block number.
    pub fn block(&self, slot: u32, block: u32) -> u64 {
        self.superblock.segment_start(slot) + u64::from(block)
    }

    /// Reads and verifies a chunk.
    ///
    /// # Errors
    /// See [`ReadError`]. A chunk whose segment has been reused since the lookup is reported as corrupt.
    pub(crate) fn read_chunk(&self, key: &ChunkKey, chunk: &Chunk) -> Result<Bytes, ReadError> {
        if chunk.is_hole() {
            return Ok(crate::hole::hole());
        }
        let slot = self.superblock.slot_of(chunk.block).ok_or(ReadError::Corrupt)?;
        let tag = self.tag(slot);
        let buffer = self.device.read(u64::from(chunk.block), chunk.blocks() as usize).map_err(ReadError::Io)?;
        let header = Record::decode(&buffer, self.superblock.uuid, tag).map_err(|_| ReadError::Corrupt)?;
        let record = &header.record;
        let expected = record.kind == RecordKind::Chunk && record.key == *key && record.length == chunk.length();
        let end = RECORD_HEADER + chunk.length() as usize;
        let payload = buffer.get(RECORD_HEADER..end).ok_or(ReadError::Corrupt)?;
        if !expected || xxh3_64(payload) != header.payload_hash {
            return Err(ReadError::Corrupt);
        }
        if chunk.length() < COPY_BELOW {
            return Ok(Bytes::copy_from_slice(payload));
        }
        Ok(Bytes::from_owner(buffer).slice(RECORD_HEADER..end))
    }

    /// Reads and verifies a range within a chunk. `None` if that fails for any reason, which a read of the whole chunk
    /// then finds.
    pub(super) fn read_part(&self, key: &ChunkKey, chunk: &Chunk, range: &Range<usize>) -> Option<Bytes> {
        let (length, first) = (chunk.length() as usize, u64::from(chunk.block));
        let (table_at, tag) = (pieces::table_at(length)?, self.tag(self.superblock.slot_of(chunk.block)?));
        let covering = pieces::covering(range, length);
        let (start, end) = (RECORD_HEADER + covering.start, RECORD_HEADER + covering.end);
        let buffer = self.device.read(first + (start / BLOCK) as u64, end.div_ceil(BLOCK) - start / BLOCK).ok()?;
        let last = self.device.read(first + u64::from(chunk.blocks()) - 1, 1).ok()?;
        let data = buffer.get(start % BLOCK..start % BLOCK + covering.len())?;
        let part = data.get(range.start - covering.start..range.end - covering.start)?;
        pieces::verify(last.get(table_at..)?, key, tag, covering.start, data).then(|| Bytes::copy_from_slice(part))
    }

    /// Reads the header of the segment in a slot, from the newer of its two copies.
    ///
    /// # Errors
    /// Device I/O fails.
    pub(crate) fn segment_header(&self, slot: u32) -> io::Result<Result<SegmentHeader, DecodeError>> {
        let bytes = self.device.read(self.block(slot, 0), SEGMENT_HEADER_BLOCKS as usize)?;
        let mut best: Result<SegmentHeader, DecodeError> = Err(DecodeError::Damaged);
        for copy in bytes.chunks_exact(BLOCK) {
            let header = SegmentHeader::decode(copy, self.superblock.uuid);
            best = match (header, best) {
                (Ok(new), Ok(old)) if (new.sequence, new.free) <= (old.sequence, old.free) => Ok(old),
                (Ok(new), _) => Ok(new),
                (_, Ok(old)) => Ok(old),
                // Both copies are written together, so if one is blank or foreign the segment has no valid records.
                (Err(DecodeError::Foreign), _) | (_, Err(DecodeError::Foreign)) => Err(DecodeError::Foreign),
                (Err(error), Err(_)) => Err(error),
            };
        }
        Ok(best)
    }

    /// Writes both copies of a segment's header.
    ///
    /// # Errors
    /// Device I/O fails.
    pub(crate) fn write_segment_header(&self, slot: u32, header: &SegmentHeader) -> io::Result<()> {
        let mut blocks = AlignedBuffer::zeroed(SEGMENT_HEADER_BLOCKS as usize);
        let encoded = header.encode(self.superblock.uuid);
        blocks.chunks_exact_mut(BLOCK).for_each(|block| block.copy_from_slice(&encoded));
        self.device.write(self.block(slot, 0), &blocks)
    }

    /// Records that the log is on stable storage up to `record`. `index` selects one of the two checkpoint blocks.
    ///
    /// # Errors
    /// Device I/O fails.
    pub(crate) fn write_checkpoint(&self, record: u64, index: u64) -> io::Result<()> {
        let mut block = AlignedBuffer::zeroed(1);
        block.copy_from_slice(&Checkpoint { record }.encode(self.superblock.uuid));
        self.device.write(Checkpoint::BLOCK + index % 2, &block)
    }

    /// The highest record number that a checkpoint shows to have been on stable storage, or 0.
    ///
    /// # Errors
    /// Device I/O fails.
    pub(crate) fn checkpoint(&self) -> io::Result<u64> {
        let bytes = self.device.read(Checkpoint::BLOCK, 2)?;
        let copies = bytes.chunks_exact(BLOCK).filter_map(|copy| Checkpoint::decode(copy, self.superblock.uuid).ok());
        Ok(copies.map(|checkpoint| checkpoint.record).max().unwrap_or(0))
    }

    /// Reads a segment's footer; `None` if it is missing or invalid.
    ///
    /// # Errors
    /// Device I/O fails.
    pub(crate) fn footer(&self, slot: u32, tag: u64) -> io::Result<Option<Footer>> {
        let last = self.superblock.segment_blocks - 1;
        let bytes = self.device.read(self.block(slot, last), 1)?;
        Ok(Footer::decode(&bytes, self.superblock.uuid, tag, self.superblock.segment_blocks).ok())
    }

    /// Reads a sealed segment's summary; `None` if it is missing or invalid.
    ///
    /// # Errors
    /// Device I/O fails.
    pub fn summary(&self, slot: u32, tag: u64) -> io::Result<Option<Vec<SummaryEntry>>> {
        let Some(footer) = self.footer(slot, tag)? else { return Ok(None) };
        if footer.entries == 0 {
            return Ok(Some(Vec::new()));
        }
        let blocks = layout::summary_blocks(footer.entries as usize);
        let bytes = self.device.read(self.block(slot, footer.summary_block), blocks as usize)?;
        let last = self.superblock.segment_blocks;
        let is_in_segment =
            |entry: &SummaryEntry| u64::from(entry.block) + u64::from(entry.record.blocks()) < u64::from(last);
        Ok(layout::decode_summary(&bytes, &footer).ok().filter(|entries| entries.iter().all(is_in_segment)))
    }

    /// Writes the summary and footer of a segment whose records end before block `end`.
    ///
    /// # Errors
    /// Device I/O fails.
    pub(crate) fn write_summary(&self, slot: u32, tag: u64, end: u32, entries: &[SummaryEntry]) -> io::Result<()> {
        self.write_footer(slot, &self.write_entries(slot, tag, end, entries)?)
    }

    /// Writes a summary at block `end`, and returns the footer that puts it into effect.
    pub(super) fn write_entries(&self, slot: u32, tag: u64, end: u32, entries: &[SummaryEntry]) -> io::Result<Footer> {
        let mut bytes = Vec::with_capacity(entries.len() * layout::SUMMARY_ENTRY);
        entries.iter().for_each(|entry| entry.encode(&mut bytes));
        let blocks = layout::summary_blocks(entries.len());
        if !bytes.is_empty() {
            let mut buffer = AlignedBuffer::zeroed(blocks as usize);
            buffer[..bytes.len()].copy_from_slice(&bytes);
            self.device.write(self.block(slot, end), &buffer)?;
        }
        Ok(Footer {
            tag,
            summary_block: end,
            entries: u32::try_from(entries.len()).expect("fewer entries than blocks"),
            summary_hash: xxh3_64(&bytes),
        })
    }

    pub(super) fn write_footer(&self, slot: u32, footer: &Footer) -> io::Result<()> {
        let mut block = AlignedBuffer::zeroed(1);
        block.copy_from_slice(&footer.encode(self.superblock.uuid));
        self.device.write(self.block(slot, self.superblock.segment_blocks - 1), &block)
    }

    /// Reads the keys of a tombstone list from either copy; `None` if both are corrupt.
    ///
    /// # Errors
    /// Device I/O fails.
    pub(crate) fn tombstones(&self, slot: u32, entry: &SummaryEntry) -> io::Result<Option<Vec<ChunkKey>>> {
        let bytes = self.device.read(self.block(slot, entry.block), 2)?;
        let tag = self.tag(slot);
        Ok(bytes.chunks_exact(BLOCK).find_map(|copy| {
            let header = Record::decode(copy, self.superblock.uuid, tag).ok()?;
            let payload = copy.get(RECORD_HEADER..RECORD_HEADER + header.record.length as usize)?;
            let is_intact = header.record.sequence == entry.record.sequence && xxh3_64(payload) == header.payload_hash;
            layout::decode_keys(payload).ok().filter(|_| is_intact)
        }))
    }
}
