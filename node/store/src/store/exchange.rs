//! A store's part in the [exchange of chunks](crate::exchange) with other nodes.

use tokio::sync::OwnedSemaphorePermit;

use super::{
    Core, Store,
    admit::DEFERRED_BLOCKS,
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
/// The blocks of other nodes' chunks in the write queue. They cover the largest chunk, and two batches of the log.
pub(super) const TRANSFER_BLOCKS: u32 = DEFERRED_BLOCKS;

impl Core {
    /// The idle time that a reused chunk from another node gets here.
    fn idle_here(&self, idle: u16, now: u32) -> u16 {
        let used = self.index.ages.epoch_with_room(now.saturating_sub(idle.into()), self.unpinned_space());
        (now - used).try_into().unwrap_or(u16::MAX)
    }

    /// The bytes of the spare copies, if there are enough to make room by evicting nothing else.
    pub(super) fn spare_copy_bytes(&self) -> Option<u64> {
        Some(self.index.copy_bytes[0]).filter(|bytes| *bytes >= (self.unpinned_space() / SPARE_SHARE).max(1))
    }
}

impl Store {
    /// As [`Store::reserve`], for a chunk from another node.
    pub(super) async fn reserve_for_transfer(&self, blocks: u32) -> Option<OwnedSemaphorePermit> {
        self.unless_stalled(self.transfer_space.clone().acquire_many_owned(blocks)).await?.ok()
    }

    /// The chunks that `select` accepts, in batches. The lock is held only while one batch is collected.
    pub(crate) fn scan(&self, select: impl Fn(&StoredChunk) -> bool) -> impl Iterator<Item = Vec<StoredChunk>> {
        let now = self.ram.epochs.now();
        (0..SHARDS).map(move |shard| {
            let core = self.core.lock();
            let describe = |key, export, chunk: &Chunk| StoredChunk {
                key,
                length: chunk.length(),
                is_hole: chunk.is_hole(),
                export,
                expires: (chunk.expires != 0).then_some(chunk.expires.into()),
                uses: chunk.uses(now) as u8,
                idle: chunk.idle(now),
                was_reread: chunk.was_reread(),
                is_pinned: chunk.pinned(),
                is_copy: chunk.is_copy(),
                is_offered: chunk.is_offered(),
            };
            core.index.of_shard(shard, |key, export, chunk| {
                Some(describe(key, export, chunk)).filter(|it| key.index != MARKER_INDEX && select(it))
            })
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

    pub(crate) fn make_spare(&self, key: &ChunkKey) {
        self.core.lock().index.change(key, |chunk| if chunk.pinned() { chunk } else { chunk.spare() });
    }

    /// How this store would hold a chunk of another node; `None` if the chunk is not worth what it would evict.
    pub(crate) fn uses_for(&self, claim: Claim) -> Option<Uses> {
        let has_spare_room = self.has_spare_room();
        let core = self.core.lock();
        let (usage, space) = (core.index.usage(), core.unpinned_space());
        let has_room = has_spare_room || usage.bytes - usage.pinned_bytes < space / 4 * 3;
        let (ages, now) = (&core.index.ages, self.ram.epochs.now());
        let evicts_less = |idle: u16| {
            !core.is_full()
                || core.spare_copy_bytes().is_some()
                || has_spare_room && ages.admits(idle.into(), now, space)
        };
        match claim {
            Claim::Reused { idle } => {
                let idle = core.idle_here(idle, now);
                let is_wanted = evicts_less(idle) || ages.would_protect(now - u32::from(idle), space);
                is_wanted.then_some(Uses::Moved { was_reread: true, idle })
            }
            Claim::ReadOnce { idle } => evicts_less(idle).then_some(Uses::Moved { was_reread: false, idle }),
            Claim::HotCopy if core.index.copy_bytes[1] < space / COPY_SHARE => Some(Uses::Copy { is_protected: true }),
            Claim::HotCopy | Claim::Copy => has_room.then_some(Uses::Copy { is_protected: false }),
        }
    }

    /// Applies another node's claim to a chunk that may be stored here, so that a copy ages like its original.
    pub(crate) fn renew_claim(&self, key: &ChunkKey, claim: Claim) {
        let (mut core, now) = (self.core.lock(), self.ram.epochs.now());
        let may_protect = core.index.copy_bytes[1] < core.unpinned_space() / COPY_SHARE;
        let claim =
            if let Claim::Reused { idle } = claim { Claim::Reused { idle: core.idle_here(idle, now) } } else { claim };
        let moved = |chunk: Chunk, was_reread, idle: u16| {
            chunk.stored(now, Uses::Moved { was_reread, idle: idle.min(chunk.idle(now)) })
        };
        core.index.change(key, |chunk| match claim {
            // The sender demotes what it has, which may be the copy of a hot chunk. The next offer protects that again.
            Claim::Reused { idle } => moved(chunk, true, idle).offered(chunk.is_offered() && !chunk.is_hot(now)),
            Claim::HotCopy if chunk.is_copy() && chunk.hit() || may_protect => {
                chunk.stored(now, Uses::Copy { is_protected: true })
            }
            Claim::ReadOnce { idle } if chunk.is_copy() => moved(chunk, false, idle),
            Claim::HotCopy | Claim::Copy | Claim::ReadOnce { .. } => chunk,
        });
    }
}
