//! Holes: chunks of zeros that take no memory, and one block of a store. Readers get them like any other chunk.
//!
//! In memory a hole is a reference to the one buffer of zeros. Records and offers describe it as a part without blocks.

use std::sync::LazyLock;

use bytes::Bytes;

use crate::{
    ChunkKey,
    parts::{BLOCK, DIVISIBLE_MAX, FIRST_PART, locate},
};

/// Only whole chunks are holes.
pub(crate) const BYTES: u32 = 16 * BLOCK as u32;
/// Stands for the length of a hole in records and in the index. No chunk is this long.
pub(crate) const LENGTH: u32 = (1 << 24) - 1;

static ZEROS: LazyLock<Box<[u8]>> = LazyLock::new(|| vec![0; BYTES as usize].into());

/// The index that stands for a hole at this chunk.
pub fn index_of(chunk: u32) -> u32 {
    FIRST_PART | chunk << 8 | 15 << 4
}

/// Reverses [`index_of`].
pub fn chunk_of(index: u32) -> Option<u32> {
    Some(locate(index).0).filter(|chunk| index_of(*chunk) == index)
}

pub fn hole() -> Bytes {
    Bytes::from_static(&ZEROS)
}

pub(crate) fn is_hole(bytes: &[u8]) -> bool {
    std::ptr::eq(bytes, &**ZEROS)
}

/// A hole in place of a chunk of zeros.
pub(crate) fn compact(key: &ChunkKey, bytes: Bytes) -> Bytes {
    if u64::from(key.index) < DIVISIBLE_MAX / u64::from(BYTES) && bytes == **ZEROS { hole() } else { bytes }
}

/// The length of a chunk for its record.
pub(crate) fn stored_length(bytes: &[u8]) -> u32 {
    if is_hole(bytes) { LENGTH } else { u32::try_from(bytes.len()).unwrap_or(u32::MAX).min(LENGTH - 1) }
}
