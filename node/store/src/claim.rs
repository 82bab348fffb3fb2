//! How chunks are described to other nodes.

use crate::ChunkKey;

/// A chunk with this many recent uses is hot.
pub(crate) const HOT_USES: u8 = 3;

/// A chunk in an NVMe store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoredChunk {
    pub key: ChunkKey,
    pub length: u32,
    pub is_hole: bool,
    pub export: u64,
    pub expires: Option<u64>,
    /// Its recent uses, up to 7. The number halves whenever a quarter of the stores' capacity has been used.
    pub uses: u8,
    /// The epochs since its last use.
    pub(crate) idle: u16,
    /// Clients have read it more than once.
    pub was_reread: bool,
    pub is_pinned: bool,
    /// It is a copy of another node's chunk, and no client has read it since it became one.
    pub is_copy: bool,
    /// See [`Cache::set_offered`](crate::Cache::set_offered).
    pub is_offered: bool,
}

/// Why another node should store a chunk. One that is taken over keeps its `idle` time, in epochs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Claim {
    /// It takes over a chunk that a full store would soon evict.
    ReadOnce { idle: u16 },
    /// It takes over a chunk that eviction spares.
    Reused { idle: u16 },
    /// It holds a second copy while it has room.
    Copy,
    /// It holds a second copy, and within a share of its store it does so even if that is full.
    HotCopy,
}

impl StoredChunk {
    /// The chunk's value, from 0 to 7. A pinned chunk is at least as valuable as a hot one.
    pub(crate) fn value(&self) -> u8 {
        self.uses.max(if self.is_pinned { HOT_USES } else { 0 })
    }

    /// The claim on the node that takes the chunk over.
    pub fn claim(&self) -> Claim {
        let idle = if self.is_pinned { 0 } else { self.idle };
        if self.value() > 1 || self.was_reread { Claim::Reused { idle } } else { Claim::ReadOnce { idle } }
    }

    /// The claim on the node that should have a second copy, if the chunk is worth one.
    pub fn copy_claim(&self) -> Option<Claim> {
        if self.value() >= HOT_USES { Some(Claim::HotCopy) } else { self.was_reread.then_some(Claim::Copy) }
    }
}
