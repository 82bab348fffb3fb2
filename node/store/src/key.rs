//! Chunk keys, placement options and result types of the cache.
//!
//! A key always identifies the same content, unless [`super::Cache::replace_in_ram`] replaces it.

/// Maximum chunk length in bytes. Callers use 1 MiB; the index has 24 bits for a length.
pub(crate) const CHUNK_MAX: usize = 8 << 20;

/// Identifies a chunk.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, PartialOrd, Ord)]
pub struct ChunkKey {
    /// Stable hash of the file's identity.
    pub file: u128,
    /// Version of the file's content.
    pub version: u64,
    /// The chunk's position in the file, from 0.
    pub index: u32,
}

impl ChunkKey {
    /// A hash that is the same in every process and release.
    pub(crate) fn digest(&self, seed: u64) -> u64 {
        let mut bytes = [0_u8; 28];
        bytes[..16].copy_from_slice(&self.file.to_le_bytes());
        bytes[16..24].copy_from_slice(&self.version.to_le_bytes());
        bytes[24..].copy_from_slice(&self.index.to_le_bytes());
        xxhash_rust::xxh3::xxh3_64_with_seed(&bytes, seed)
    }
}

/// Why a chunk was fetched, which decides what it may evict.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Fill {
    /// For an operator. The chunk is always written, and counts as reused.
    Warm,
    /// For a client. A full or slow store may decline the chunk.
    Read,
    /// Ahead of a sequential or strided reader.
    Stream,
    /// By any other prediction.
    Guess,
}

/// How a chunk is to be cached.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Placement {
    /// Stable hash of the export, the unit of quotas.
    pub export: u64,
    /// Whether the chunk is also written to NVMe; otherwise it stays in RAM only.
    pub durable: bool,
    /// Whether the chunk is exempt from eviction on NVMe.
    pub pinned: bool,
    /// Expiry time in Unix seconds.
    pub expires: Option<u64>,
}

/// A cache tier.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Hash)]
pub enum Tier {
    Ram,
    Nvme,
}

/// A chunk in the RAM tier.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ResidentChunk {
    pub key: ChunkKey,
    /// Its length in bytes.
    pub length: u32,
    /// Expiry time in Unix seconds.
    pub expires: Option<u64>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Removed {
    /// The number of chunks. A chunk that was in both tiers counts once.
    pub chunks: u64,
    /// The total length of their data in bytes.
    pub bytes: u64,
}

/// A cached chunk, as reported by [`super::Cache::file_presence`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Present {
    /// The chunk's position in the file.
    pub index: u32,
    /// The fastest tier that has it.
    pub tier: Tier,
    /// Its length in bytes.
    pub length: u32,
}
