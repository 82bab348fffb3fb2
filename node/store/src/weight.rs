//! The memory that a chunk takes in RAM.

/// Bookkeeping overhead of an entry in bytes: its slots in two maps.
const ENTRY_OVERHEAD: u64 = 256;

/// Estimates the memory that a chunk of `length` bytes uses. Its buffer is slightly longer than the data, and the
/// allocator rounds that up. Measured with mimalloc: a factor of 1.17 for 1 MiB chunks.
pub const fn weight_of(length: u64) -> u64 {
    length + length / 6 + ENTRY_OVERHEAD
}
