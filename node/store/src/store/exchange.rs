//! A store's part in the [exchange of chunks](crate::exchange) with other nodes.

use super::{
    Core, Store,
    index::{Chunk, SHARDS, Uses},
};
use crate::{
    ChunkKey,
    claim::{Claim, StoredChunk},
    inherited::MARKER_INDEX,
};

/// Protected copies take at most `1 / COPY_SHARE` of the unpinned space.
const COPY_SHARE: u64 = 8;
/// While spare copies take `1 / SPARE_SHARE` of the unpinned space, eviction takes only them.
const SPARE_SHARE: u64 = 32;

impl Core {
    /// The bytes of the spare copies, if there are enough to make room by evicting nothing else.
    pub(super) fn spare_copy_bytes(&self) -> Option<u64> {
        Some(self.index.copy_bytes[0]).filter(|bytes| *bytes >= (self.unpinned_space() / SPARE_SHARE).max(1))
    }
}

impl Store {
    /// The chunks that `select` accepts, in batches. The lock is held only while one batch is collected.
    pub(crate) fn scan(&self, select: impl Fn(&StoredChunk) -> bool) -> impl Iterator<Item = Vec<StoredChunk>> {
        let now = self.ram.epochs.now();
        (0..SHARDS).map(move |shard| {
            let core = self.core.lock();
            let describe = |(key, export, chunk): (ChunkKey, u64, &Chunk)| StoredChunk {
                key,
                length: chunk.length(),
                export,
                expires: (chunk.expires != 0).then_some(chunk.expires.into()),
                uses: chunk.uses(now) as u8,
                was_reread: chunk.was_reread(),
                is_pinned: chunk.pinned(),
                is_copy: chunk.is_copy(),
                is_offered: chunk.is_offered(),
            };
            core.index.of_shard(shard).map(describe).filter(|it| it.key.index != MARKER_INDEX && select(it)).collect()
        })
    }

    pub(crate) fn set_offered(&self, key: &ChunkKey, is_offered: bool) {
        self.core.lock().index.change(key, |chunk| chunk.offered(is_offered));
    }

    pub(crate) fn demote(&self, key: &ChunkKey) {
        let now = self.ram.epochs.now();
        let demoted = |chunk: Chunk| if chunk.is_hot(now) || chunk.is_copy() { chunk } else { chunk.spare() };
        self.core.lock().index.change(key, demoted);
    }

    /// How this store would hold a chunk of another node; `None` if the chunk is not worth what it would evict.
    pub(crate) fn uses_for(&self, claim: Claim) -> Option<Uses> {
        let has_spare_room = self.has_spare_room();
        let core = self.core.lock();
        let (usage, space) = (core.index.usage(), core.unpinned_space());
        let has_room = has_spare_room || usage.bytes - usage.pinned_bytes < space / 4 * 3;
        match claim {
            Claim::Reused => Some(Uses::Reread),
            Claim::ReadOnce => {
                (has_spare_room || !core.is_full() || core.spare_copy_bytes().is_some()).then_some(Uses::One)
            }
            Claim::HotCopy if core.index.copy_bytes[1] < space / COPY_SHARE => Some(Uses::Copy { is_protected: true }),
            Claim::HotCopy | Claim::Copy => has_room.then_some(Uses::Copy { is_protected: false }),
        }
    }

    /// Applies another node's claim to a chunk that may be stored here, so that a copy ages like its original.
    pub(crate) fn renew_claim(&self, key: &ChunkKey, claim: Claim) {
        let (mut core, now) = (self.core.lock(), self.ram.epochs.now());
        let may_protect = core.index.copy_bytes[1] < core.unpinned_space() / COPY_SHARE;
        core.index.change(key, |chunk| match claim {
            // The sender demotes what it has, which may be the copy of a hot chunk. The next offer protects that again.
            Claim::Reused => chunk.stored(now, Uses::Reread).offered(chunk.is_offered() && !chunk.is_hot(now)),
            Claim::HotCopy if chunk.is_copy() && chunk.hit() || may_protect => {
                chunk.stored(now, Uses::Copy { is_protected: true })
            }
            Claim::ReadOnce if chunk.is_copy() => chunk.stored(now, Uses::One),
            Claim::HotCopy | Claim::Copy | Claim::ReadOnce => chunk,
        });
    }
}
