//! Checksums for the pieces of a chunk, which let a small read verify its data without reading the whole record.
//!
//! They fill the end of the record's last block, which is otherwise padding. A record has none if they do not fit, or if
//! an earlier release wrote it. Each is seeded with the key and the segment's tag, so no other record's can match.

use std::ops::Range;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::layout::{BLOCK, RECORD_HEADER, chunk_blocks};
use crate::ChunkKey;

pub(super) const PIECE: usize = 16 << 10;
const HASH: usize = 8;
/// A smaller chunk is always read whole, because a part takes two reads.
const LENGTH_MIN: usize = 128 << 10;

/// Where the checksums of a chunk of `length` bytes begin in its record's last block, if it has any.
pub(super) fn table_at(length: usize) -> Option<usize> {
    let padding = chunk_blocks(u32::try_from(length).ok()?) as usize * BLOCK - RECORD_HEADER - length;
    let table = length.div_ceil(PIECE) * HASH;
    (length >= LENGTH_MIN && table <= padding).then(|| BLOCK - table)
}

fn hashes<'a>(key: &ChunkKey, tag: u64, first: usize, data: &'a [u8]) -> impl Iterator<Item = [u8; HASH]> + use<'a> {
    let seed = key.digest(tag);
    let hash = move |(piece, number)| xxh3_64_with_seed(piece, seed.wrapping_add(number)).to_le_bytes();
    data.chunks(PIECE).zip(first as u64..).map(hash)
}

/// Adds the checksums to an encoded record.
pub(super) fn encode(record: &mut [u8], key: &ChunkKey, tag: u64, payload: &[u8]) {
    let Some(at) = table_at(payload.len()) else { return };
    let last = record.len() - BLOCK;
    let slots = record[last + at..].chunks_exact_mut(HASH);
    slots.zip(hashes(key, tag, 0, payload)).for_each(|(slot, hash)| slot.copy_from_slice(&hash));
}

/// The smallest range of whole pieces that covers `range` in a chunk of `length` bytes.
pub(super) fn covering(range: &Range<usize>, length: usize) -> Range<usize> {
    range.start / PIECE * PIECE..range.end.next_multiple_of(PIECE).min(length)
}

/// Whether `data` are the chunk's pieces from offset `start` on.
pub(super) fn verify(table: &[u8], key: &ChunkKey, tag: u64, start: usize, data: &[u8]) -> bool {
    let mut stated = table.chunks_exact(HASH).skip(start / PIECE);
    hashes(key, tag, start / PIECE, data).all(|hash| stated.next() == Some(&hash))
}
