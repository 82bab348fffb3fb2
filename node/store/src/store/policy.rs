//! Admission and eviction: which chunks a full store accepts, and which survive the reclamation of their segment. The
//! module does no I/O, and its times are [epochs](crate::epochs).
//!
//! * **Scans.** Reused chunks are protected, up to [`PROTECTED_SHARE`] of the store and most recent first. A chunk that
//!   is read once competes only for the rest.
//! * **Loops.** A chunk that was evicted or declined is admitted again only if it has returned much sooner than the
//!   store's idlest data. A loop that exceeds the store thus leaves a fixed part of itself there.

use super::index::{Ages, Chunk};
use crate::{ChunkKey, epochs::EPOCHS_PER_CAPACITY};

/// The share of the unpinned space for reused chunks. Reclamation copies at most `11 / 5` bytes for each new one.
const PROTECTED_SHARE: (u64, u64) = (11, 16);
/// Chunks from other nodes fill one epoch up to `1 / EPOCH_SHARE` of the unpinned space.
const EPOCH_SHARE: u64 = 16;
/// The idlest `1 / IDLE_SHARE` of the store decides admission, so that a few stray chunks do not.
const IDLE_SHARE: u64 = 32;
/// By this factor the idle time of that data must exceed the interval between a chunk's uses.
const ADMISSION_MARGIN: (u64, u64) = (3, 2);
/// Ghost entries in a bucket, and for each stored chunk.
const WAYS: usize = 4;
const GHOSTS_PER_CHUNK: u64 = 2;

fn protected_max(space: u64) -> u64 {
    space / PROTECTED_SHARE.1 * PROTECTED_SHARE.0
}

impl Ages {
    /// The protected chunks, given `space` bytes for unpinned ones.
    pub(super) fn protected(&self, space: u64) -> Protected {
        let mut protected = Protected { since: u32::MAX, bytes: 0 };
        for (epoch, [_, reused]) in self.0.iter().rev() {
            if protected.bytes + reused > protected_max(space) {
                break;
            }
            protected = Protected { since: *epoch, bytes: protected.bytes + reused };
        }
        protected
    }

    /// The latest epoch up to `used` that has room for a reused chunk from another node. Protection goes by whole epochs,
    /// and transfers do not advance the clock.
    pub(super) fn epoch_with_room(&self, used: u32, space: u64) -> u32 {
        let has_room = |epoch: &u32| self.0.get(epoch).is_none_or(|[_, reused]| *reused < space / EPOCH_SHARE);
        (0..=used).rev().find(has_room).unwrap_or(0)
    }

    /// Whether another reused chunk that was last used at `used` would be among the protected ones.
    pub(super) fn would_protect(&self, used: u32, space: u64) -> bool {
        self.0.range(used..).map(|(_, [_, reused])| reused).sum::<u64>() < protected_max(space)
    }

    /// Whether a chunk that returns at `now` after `interval` is worth what it would evict.
    pub(super) fn admits(&self, interval: u32, now: u32, space: u64) -> bool {
        let margin = u64::from(interval) * ADMISSION_MARGIN.0 / ADMISSION_MARGIN.1;
        let Some(idle_since) = u64::from(now).checked_sub(margin) else { return false };
        let mut idle = 0;
        self.0.range(..idle_since as u32).any(|(_, [once, reused])| {
            idle += once + reused;
            idle >= space / IDLE_SHARE
        })
    }
}

/// The reused chunks that eviction spares.
#[derive(Clone, Copy, Debug)]
pub(super) struct Protected {
    since: u32,
    pub(super) bytes: u64,
}

impl Protected {
    pub(super) fn covers(&self, chunk: &Chunk) -> bool {
        chunk.hit() && chunk.used >= self.since
    }
}

/// The bytes of the chunks that missed after they had been evicted or declined. They halve in each [`Self::HALF_LIFE`].
#[derive(Debug, Default)]
pub(super) struct GhostHits {
    bytes: u64,
    period: u32,
}

impl GhostHits {
    const HALF_LIFE: u32 = EPOCHS_PER_CAPACITY as u32 / 2;

    pub(super) fn record(&mut self, bytes: u64, now: u32) {
        *self = Self { bytes: self.recent(now) + bytes, period: now / Self::HALF_LIFE };
    }

    /// Whether a larger store would have had notably more hits.
    pub(super) fn are_frequent(&self, now: u32, space: u64) -> bool {
        self.recent(now) >= space / EPOCHS_PER_CAPACITY
    }

    fn recent(&self, now: u32) -> u64 {
        self.bytes.checked_shr((now / Self::HALF_LIFE).saturating_sub(self.period)).unwrap_or(0)
    }
}

/// A fingerprint, which is 0 in a vacant entry, and the low bits of an epoch.
type Ghost = (u16, u16);

/// The last uses of chunks that are not stored. It is lossy: a full bucket drops its oldest entry.
#[derive(Debug, Default)]
pub(super) struct Ghosts(Vec<[Ghost; WAYS]>);

impl Ghosts {
    /// Sizes the table for a store of this many chunks. Growing empties it.
    pub(super) fn reserve(&mut self, chunks: u64) {
        let buckets = (chunks * GHOSTS_PER_CHUNK) as usize / WAYS + 1;
        if buckets > self.0.len() {
            self.0 = vec![Default::default(); buckets + buckets / 2];
        }
    }

    fn bucket(&mut self, key: &ChunkKey) -> Option<(&mut [Ghost; WAYS], u16)> {
        let digest = key.digest(0);
        let at = (digest >> 16).checked_rem(self.0.len() as u64)?;
        Some((&mut self.0[at as usize], (digest as u16).max(1)))
    }

    /// Records that a chunk was last used at `used`.
    pub(super) fn insert(&mut self, key: &ChunkKey, used: u32, now: u32) {
        let Some((bucket, print)) = self.bucket(key) else { return };
        let rank = |ghost: &&mut Ghost| (ghost.0 == print, ghost.0 == 0, (now as u16).wrapping_sub(ghost.1));
        if let Some(ghost) = bucket.iter_mut().max_by_key(rank) {
            *ghost = (print, used as u16);
        }
    }

    /// Removes a chunk's entry, and returns the epochs since its last use.
    pub(super) fn take(&mut self, key: &ChunkKey, now: u32) -> Option<u32> {
        let (bucket, print) = self.bucket(key)?;
        let (_, used) = std::mem::take(bucket.iter_mut().find(|ghost| ghost.0 == print)?);
        Some((now as u16).wrapping_sub(used).into())
    }

    pub(super) fn memory(&self) -> usize {
        size_of_val(&self.0[..])
    }
}
