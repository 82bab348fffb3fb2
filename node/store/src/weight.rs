//! The memory that a chunk takes in RAM.

/// Bookkeeping overhead of an entry in bytes: its slots in two maps.
const ENTRY_OVERHEAD: u64 = 256;
/// The allocator gives a larger buffer a whole number of such slices, which also hold a block of headers.
const SLICE_BYTES: u64 = 64 << 10;
const HEADER_BYTES: u64 = 4 << 10;

pub(crate) fn weight(chunk: &[u8]) -> u64 {
    weight_of(if crate::hole::is_hole(chunk) { 0 } else { chunk.len() as u64 })
}

/// Estimates the memory that a chunk of `length` bytes uses. Its buffer is slightly longer than the data, and the
/// allocator rounds that up. Measured with mimalloc: a factor of 1.17 for 1 MiB chunks.
pub(crate) const fn weight_of(length: u64) -> u64 {
    let (rounded, buffer) = (length + length / 6, length + HEADER_BYTES);
    let slices = if buffer > SLICE_BYTES { buffer.next_multiple_of(SLICE_BYTES) } else { 0 };
    ENTRY_OVERHEAD + if slices > rounded { slices } else { rounded }
}
