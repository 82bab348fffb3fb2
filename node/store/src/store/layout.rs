//! The on-disk format: superblock, checkpoint, segment header and footer, record header and summary entry. See
//! `docs/internals/formats.md`.
//!
//! Integers are little endian, and every structure is covered by a hash. Decoding never panics, checks every length
//! against its bound, and never sizes an allocation by a value from the input.

use xxhash_rust::xxh3::xxh3_64;

use crate::{
    hole,
    key::{CHUNK_MAX, ChunkKey},
};

/// The block size. All device I/O is in whole blocks.
pub const BLOCK: usize = 4096;
/// The format version that this binary reads and writes.
pub(crate) const FORMAT_VERSION: u32 = 1;
/// Blocks before the first segment.
pub(crate) const FIRST_SEGMENT_BLOCK: u64 = 16;
/// Blocks at the start of a segment, which hold two copies of its header.
pub(crate) const SEGMENT_HEADER_BLOCKS: u32 = 2;
/// Bytes before a record's payload.
pub(crate) const RECORD_HEADER: usize = 128;
/// Bytes of a summary entry.
pub(crate) const SUMMARY_ENTRY: usize = 64;
pub(super) const HOLE_PAYLOAD: &[u8] = &[0];
/// Maximum keys in one tombstone list, which must fit in one block.
pub(crate) const TOMBSTONES_MAX: usize = (BLOCK - RECORD_HEADER) / KEY_BYTES;

const KEY_BYTES: usize = 28;
const SUPERBLOCK_MAGIC: u64 = u64::from_le_bytes(*b"FBCACHE\n");
const SEGMENT_MAGIC: u64 = u64::from_le_bytes(*b"FBSEGMT\n");
const FOOTER_MAGIC: u64 = u64::from_le_bytes(*b"FBFOOTR\n");
const CHECKPOINT_MAGIC: u64 = u64::from_le_bytes(*b"FBCHKPT\n");
const RECORD_MAGIC: u64 = u64::from_le_bytes(*b"FBRECRD\n");

/// Why a structure cannot be decoded.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum DecodeError {
    /// The magic number, store UUID or segment tag does not match.
    #[error("not a Forebay cache structure")]
    Foreign,
    /// Written by a newer binary.
    #[error("format version {0}")]
    Version(u32),
    /// A hash does not match, or a value is out of bounds.
    #[error("damaged")]
    Damaged,
}

/// A cursor that reads little-endian integers.
struct Fields<'a>(&'a [u8]);

impl Fields<'_> {
    fn array<const N: usize>(&mut self) -> Result<[u8; N], DecodeError> {
        let (head, rest) = self.0.split_first_chunk::<N>().ok_or(DecodeError::Damaged)?;
        self.0 = rest;
        Ok(*head)
    }

    fn u8(&mut self) -> Result<u8, DecodeError> {
        self.array::<1>().map(|[byte]| byte)
    }

    fn u16(&mut self) -> Result<u16, DecodeError> {
        self.array().map(u16::from_le_bytes)
    }

    fn u32(&mut self) -> Result<u32, DecodeError> {
        self.array().map(u32::from_le_bytes)
    }

    fn u64(&mut self) -> Result<u64, DecodeError> {
        self.array().map(u64::from_le_bytes)
    }

    fn u128(&mut self) -> Result<u128, DecodeError> {
        self.array().map(u128::from_le_bytes)
    }
}

/// Checks the hash that follows the first `len` bytes.
fn check_hash(bytes: &[u8], len: usize) -> Result<(), DecodeError> {
    let covered = bytes.get(..len).ok_or(DecodeError::Damaged)?;
    let stated = Fields(&bytes[len..]).u64()?;
    if xxh3_64(covered) == stated { Ok(()) } else { Err(DecodeError::Damaged) }
}

fn push_hash(out: &mut Vec<u8>) {
    let hash = xxh3_64(out);
    out.extend_from_slice(&hash.to_le_bytes());
}

/// The store's identity and geometry, at the start of the device.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Superblock {
    /// Identifies this store. Other structures repeat it, so that remains of an earlier store are not accepted.
    pub uuid: u128,
    pub segment_blocks: u32,
    /// Number of segments.
    pub segments: u32,
    /// Creation time in Unix seconds.
    pub created: u64,
}

impl Superblock {
    const HASHED: usize = 48;

    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(BLOCK);
        out.extend_from_slice(&SUPERBLOCK_MAGIC.to_le_bytes());
        out.extend_from_slice(&FORMAT_VERSION.to_le_bytes());
        out.extend_from_slice(&u32::try_from(BLOCK).expect("a small constant").to_le_bytes());
        out.extend_from_slice(&self.uuid.to_le_bytes());
        out.extend_from_slice(&self.segment_blocks.to_le_bytes());
        out.extend_from_slice(&self.segments.to_le_bytes());
        out.extend_from_slice(&self.created.to_le_bytes());
        push_hash(&mut out);
        out.resize(BLOCK, 0);
        out
    }

    /// # Errors
    /// See [`DecodeError`]. The version is checked before the hash, which a newer format may store elsewhere.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut fields = Fields(bytes);
        if fields.u64()? != SUPERBLOCK_MAGIC {
            return Err(DecodeError::Foreign);
        }
        let version = fields.u32()?;
        if version != FORMAT_VERSION {
            return Err(DecodeError::Version(version));
        }
        check_hash(bytes, Self::HASHED)?;
        let block = fields.u32()?;
        let superblock = Self {
            uuid: fields.u128()?,
            segment_blocks: fields.u32()?,
            segments: fields.u32()?,
            created: fields.u64()?,
        };
        let sane = block as usize == BLOCK && superblock.segment_blocks >= 8 && superblock.segments >= 4;
        if sane && superblock.blocks() <= u64::from(u32::MAX) { Ok(superblock) } else { Err(DecodeError::Damaged) }
    }

    /// Blocks of the whole store.
    pub fn blocks(&self) -> u64 {
        FIRST_SEGMENT_BLOCK + u64::from(self.segments) * u64::from(self.segment_blocks)
    }

    /// The first block of a segment.
    pub(crate) fn segment_start(&self, slot: u32) -> u64 {
        FIRST_SEGMENT_BLOCK + u64::from(slot) * u64::from(self.segment_blocks)
    }

    /// The slot of the segment that contains `block`.
    pub fn slot_of(&self, block: u32) -> Option<u32> {
        let slot = u64::from(block).checked_sub(FIRST_SEGMENT_BLOCK)? / u64::from(self.segment_blocks);
        u32::try_from(slot).ok().filter(|slot| *slot < self.segments)
    }
}

/// The header of a segment, stored in each of its first two blocks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SegmentHeader {
    /// The segment's position in the log, from 1.
    pub sequence: u64,
    /// Sequence number of its first record.
    pub first_record: u64,
    /// Repeated in each of the segment's records. Unlike the sequence number it is never reused, even if the log loses
    /// its tail.
    pub tag: u64,
    /// Whether the segment has been reclaimed, so that its records must be ignored.
    pub free: bool,
}

impl SegmentHeader {
    const HASHED: usize = 56;

    pub fn encode(&self, uuid: u128) -> Vec<u8> {
        let mut out = Vec::with_capacity(BLOCK);
        out.extend_from_slice(&SEGMENT_MAGIC.to_le_bytes());
        out.extend_from_slice(&uuid.to_le_bytes());
        out.extend_from_slice(&self.sequence.to_le_bytes());
        out.extend_from_slice(&self.first_record.to_le_bytes());
        out.extend_from_slice(&self.tag.to_le_bytes());
        out.extend_from_slice(&u64::from(self.free).to_le_bytes());
        push_hash(&mut out);
        out.resize(BLOCK, 0);
        out
    }

    /// # Errors
    /// `Foreign` for a blank block or a header of another store; `Damaged` for anything else that is invalid.
    pub fn decode(bytes: &[u8], uuid: u128) -> Result<Self, DecodeError> {
        let mut fields = Fields(bytes);
        let magic = fields.u64()?;
        if magic != SEGMENT_MAGIC {
            // Zeros mean that the segment was never written. Anything else may be a corrupt header.
            let blank = bytes.iter().take(Self::HASHED).all(|byte| *byte == 0);
            return Err(if blank { DecodeError::Foreign } else { DecodeError::Damaged });
        }
        check_hash(bytes, Self::HASHED)?;
        if fields.u128()? != uuid {
            return Err(DecodeError::Foreign);
        }
        Ok(Self { sequence: fields.u64()?, first_record: fields.u64()?, tag: fields.u64()?, free: fields.u64()? != 0 })
    }
}

/// Records how much of the log is on stable storage: a log that ends earlier has lost its tail. It is written
/// alternately to the two blocks after the superblocks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Checkpoint {
    /// Sequence number of the last record.
    pub record: u64,
}

impl Checkpoint {
    /// The first of its two blocks.
    pub const BLOCK: u64 = 2;
    const HASHED: usize = 32;

    pub fn encode(&self, uuid: u128) -> Vec<u8> {
        let mut out = Vec::with_capacity(BLOCK);
        out.extend_from_slice(&CHECKPOINT_MAGIC.to_le_bytes());
        out.extend_from_slice(&uuid.to_le_bytes());
        out.extend_from_slice(&self.record.to_le_bytes());
        push_hash(&mut out);
        out.resize(BLOCK, 0);
        out
    }

    /// # Errors
    /// The bytes are not a valid checkpoint of this store.
    pub fn decode(bytes: &[u8], uuid: u128) -> Result<Self, DecodeError> {
        let mut fields = Fields(bytes);
        if fields.u64()? != CHECKPOINT_MAGIC {
            return Err(DecodeError::Foreign);
        }
        check_hash(bytes, Self::HASHED)?;
        if fields.u128()? != uuid {
            return Err(DecodeError::Foreign);
        }
        Ok(Self { record: fields.u64()? })
    }
}

/// The last block of a sealed segment, which locates its summary.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Footer {
    /// The tag from the segment's header.
    pub tag: u64,
    /// Block of the summary within the segment.
    pub summary_block: u32,
    /// Number of summary entries.
    pub entries: u32,
    /// Hash of the entries.
    pub summary_hash: u64,
}

impl Footer {
    const HASHED: usize = 48;

    pub fn encode(&self, uuid: u128) -> Vec<u8> {
        let mut out = Vec::with_capacity(BLOCK);
        out.extend_from_slice(&FOOTER_MAGIC.to_le_bytes());
        out.extend_from_slice(&uuid.to_le_bytes());
        out.extend_from_slice(&self.tag.to_le_bytes());
        out.extend_from_slice(&self.summary_block.to_le_bytes());
        out.extend_from_slice(&self.entries.to_le_bytes());
        out.extend_from_slice(&self.summary_hash.to_le_bytes());
        push_hash(&mut out);
        out.resize(BLOCK, 0);
        out
    }

    /// # Errors
    /// The bytes are not a valid footer of this segment, or the summary would not lie within `segment_blocks`.
    pub fn decode(bytes: &[u8], uuid: u128, tag: u64, segment_blocks: u32) -> Result<Self, DecodeError> {
        let mut fields = Fields(bytes);
        if fields.u64()? != FOOTER_MAGIC {
            return Err(DecodeError::Foreign);
        }
        check_hash(bytes, Self::HASHED)?;
        if fields.u128()? != uuid || fields.u64()? != tag {
            return Err(DecodeError::Foreign);
        }
        let footer = Self { tag, summary_block: fields.u32()?, entries: fields.u32()?, summary_hash: fields.u64()? };
        let end = u64::from(footer.summary_block) + u64::from(summary_blocks(footer.entries as usize));
        if end < u64::from(segment_blocks) { Ok(footer) } else { Err(DecodeError::Damaged) }
    }
}

/// The size in blocks of a summary with this many entries.
pub(crate) fn summary_blocks(entries: usize) -> u32 {
    u32::try_from((entries * SUMMARY_ENTRY).div_ceil(BLOCK)).unwrap_or(u32::MAX)
}

/// The type of a log record.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum RecordKind {
    /// The content of a chunk.
    Chunk = 1,
    /// Removes a chunk.
    Tombstone = 2,
    /// Removes all chunks of all versions of a file.
    FileTombstone = 3,
    /// Pins a file.
    Pin = 4,
    /// Unpins a file.
    Unpin = 5,
    /// Removes the chunks whose keys form the payload.
    TombstoneList = 6,
}

impl RecordKind {
    fn decode(byte: u8) -> Result<Self, DecodeError> {
        Ok(match byte {
            1 => Self::Chunk,
            2 => Self::Tombstone,
            3 => Self::FileTombstone,
            4 => Self::Pin,
            5 => Self::Unpin,
            6 => Self::TombstoneList,
            _ => return Err(DecodeError::Damaged),
        })
    }
}

/// A record's metadata, stored both in its header and in its summary entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Record {
    pub kind: RecordKind,
    /// Whether the chunk is pinned.
    pub pinned: bool,
    /// The record's position in the log, from 1, without gaps.
    pub sequence: u64,
    /// The chunk concerned. Records about a whole file use only `file`.
    pub key: ChunkKey,
    /// Bytes of payload, or `hole::LENGTH`.
    pub length: u32,
    /// The export to which the chunk is charged.
    pub export: u64,
    /// Expiry time in Unix seconds, or 0 for never.
    pub expires: u32,
}

/// An empty chunk record, for use with struct update syntax.
pub(crate) const CHUNK_RECORD_DEFAULTS: Record = Record {
    kind: RecordKind::Chunk,
    pinned: false,
    sequence: 0,
    key: ChunkKey { file: 0, version: 0, index: 0 },
    length: 0,
    export: 0,
    expires: 0,
};

impl Record {
    /// The record's size in blocks. Records other than chunks are written twice, so that a flipped bit cannot lose
    /// them.
    pub fn blocks(&self) -> u32 {
        if self.kind == RecordKind::Chunk { chunk_blocks(self.length) } else { 2 }
    }

    pub(crate) fn payload_bytes(&self) -> usize {
        if self.length == hole::LENGTH { HOLE_PAYLOAD.len() } else { self.length as usize }
    }

    /// The index and the length on the device.
    fn encoded(&self) -> (u32, u32) {
        let index = if self.length == hole::LENGTH { hole::index_of(self.key.index) } else { self.key.index };
        (index, self.payload_bytes() as u32)
    }

    /// Checks the fields as they are on the device, and reverses [`Record::encoded`].
    fn decoded(self) -> Result<Self, DecodeError> {
        if (self.kind, self.length) == (RecordKind::Chunk, HOLE_PAYLOAD.len() as u32)
            && let Some(index) = hole::chunk_of(self.key.index)
        {
            return Ok(Self { key: ChunkKey { index, ..self.key }, length: hole::LENGTH, ..self });
        }
        let bound = match self.kind {
            RecordKind::Chunk => CHUNK_MAX,
            RecordKind::TombstoneList => TOMBSTONES_MAX * KEY_BYTES,
            _ => 0,
        };
        if self.length as usize <= bound { Ok(self) } else { Err(DecodeError::Damaged) }
    }

    /// Encodes the 128-byte record header. `copy` marks the second copy of a duplicated record.
    pub fn encode(&self, uuid: u128, tag: u64, payload_hash: u64, copy: bool) -> [u8; RECORD_HEADER] {
        let mut out = Vec::with_capacity(RECORD_HEADER);
        out.extend_from_slice(&RECORD_MAGIC.to_le_bytes());
        out.extend_from_slice(&uuid.to_le_bytes());
        out.extend_from_slice(&tag.to_le_bytes());
        out.extend_from_slice(&self.sequence.to_le_bytes());
        out.extend_from_slice(&self.key.file.to_le_bytes());
        out.extend_from_slice(&self.key.version.to_le_bytes());
        let (index, length) = self.encoded();
        out.extend_from_slice(&index.to_le_bytes());
        out.extend_from_slice(&length.to_le_bytes());
        out.extend_from_slice(&self.export.to_le_bytes());
        out.extend_from_slice(&self.expires.to_le_bytes());
        out.extend_from_slice(&[self.kind as u8, u8::from(self.pinned) | u8::from(copy) << 1]);
        out.resize(112, 0);
        out.extend_from_slice(&payload_hash.to_le_bytes());
        push_hash(&mut out);
        *out.first_chunk().expect("128 bytes were pushed")
    }

    /// Decodes a record header.
    ///
    /// # Errors
    /// The bytes are not a valid record header of this store and segment.
    pub fn decode(bytes: &[u8], uuid: u128, tag: u64) -> Result<RecordHeader, DecodeError> {
        let mut fields = Fields(bytes);
        if fields.u64()? != RECORD_MAGIC {
            return Err(DecodeError::Foreign);
        }
        check_hash(bytes, RECORD_HEADER - 8)?;
        if fields.u128()? != uuid || fields.u64()? != tag {
            return Err(DecodeError::Foreign);
        }
        let sequence = fields.u64()?;
        let key = ChunkKey { file: fields.u128()?, version: fields.u64()?, index: fields.u32()? };
        let (length, export, expires) = (fields.u32()?, fields.u64()?, fields.u32()?);
        let (kind, flags) = (RecordKind::decode(fields.u8()?)?, fields.u8()?);
        let payload_hash = Fields(bytes.get(112..).ok_or(DecodeError::Damaged)?).u64()?;
        let record = Self { kind, pinned: flags & 1 != 0, sequence, key, length, export, expires };
        Ok(RecordHeader { record: record.decoded()?, payload_hash, copy: flags & 2 != 0 })
    }
}

/// A decoded record header.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RecordHeader {
    pub record: Record,
    pub payload_hash: u64,
    /// Whether this is the second copy of a duplicated record.
    pub copy: bool,
}

/// Blocks of a chunk's record.
pub(crate) fn chunk_blocks(length: u32) -> u32 {
    let length = Record { length, ..CHUNK_RECORD_DEFAULTS }.payload_bytes();
    u32::try_from((RECORD_HEADER + length).div_ceil(BLOCK)).expect("24 bits of length")
}

/// A summary entry: a record and its position in its segment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SummaryEntry {
    /// The record's first block, relative to the start of the segment.
    pub block: u32,
    pub record: Record,
}

impl SummaryEntry {
    /// Appends the 64-byte summary entry.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let record = &self.record;
        out.extend_from_slice(&self.block.to_le_bytes());
        out.extend_from_slice(&[record.kind as u8, u8::from(record.pinned)]);
        out.extend_from_slice(&[0; 2]);
        let (index, length) = record.encoded();
        out.extend_from_slice(&index.to_le_bytes());
        out.extend_from_slice(&length.to_le_bytes());
        out.extend_from_slice(&record.key.file.to_le_bytes());
        out.extend_from_slice(&record.key.version.to_le_bytes());
        out.extend_from_slice(&record.export.to_le_bytes());
        out.extend_from_slice(&u64::from(record.expires).to_le_bytes());
        out.extend_from_slice(&record.sequence.to_le_bytes());
    }

    /// # Errors
    /// The entry is truncated, or a field is out of bounds.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut fields = Fields(bytes);
        let block = fields.u32()?;
        let (kind, flags, _) = (RecordKind::decode(fields.u8()?)?, fields.u8()?, fields.u16()?);
        let (index, length) = (fields.u32()?, fields.u32()?);
        let key = ChunkKey { file: fields.u128()?, version: fields.u64()?, index };
        let export = fields.u64()?;
        let expires = u32::try_from(fields.u64()?).map_err(|_| DecodeError::Damaged)?;
        let sequence = fields.u64()?;
        let record = Record { kind, pinned: flags & 1 != 0, sequence, key, length, export, expires }.decoded()?;
        Ok(Self { block, record })
    }
}

/// Decodes the summary that `footer` describes.
///
/// # Errors
/// The hash does not match, or an entry is invalid.
pub(crate) fn decode_summary(bytes: &[u8], footer: &Footer) -> Result<Vec<SummaryEntry>, DecodeError> {
    let bytes = bytes.get(..footer.entries as usize * SUMMARY_ENTRY).ok_or(DecodeError::Damaged)?;
    if xxh3_64(bytes) != footer.summary_hash {
        return Err(DecodeError::Damaged);
    }
    bytes.chunks_exact(SUMMARY_ENTRY).map(SummaryEntry::decode).collect()
}

/// Encodes the payload of a tombstone list.
pub(crate) fn encode_keys(keys: &[ChunkKey]) -> Vec<u8> {
    let mut out = Vec::with_capacity(keys.len() * KEY_BYTES);
    for key in keys {
        out.extend_from_slice(&key.file.to_le_bytes());
        out.extend_from_slice(&key.version.to_le_bytes());
        out.extend_from_slice(&key.index.to_le_bytes());
    }
    out
}

/// Decodes the payload of a tombstone list.
///
/// # Errors
/// The bytes are not a whole number of keys.
pub(crate) fn decode_keys(bytes: &[u8]) -> Result<Vec<ChunkKey>, DecodeError> {
    if !bytes.len().is_multiple_of(KEY_BYTES) {
        return Err(DecodeError::Damaged);
    }
    bytes
        .chunks_exact(KEY_BYTES)
        .map(|key| {
            let mut fields = Fields(key);
            Ok(ChunkKey { file: fields.u128()?, version: fields.u64()?, index: fields.u32()? })
        })
        .collect()
}
