//! What a file's cache entry records for the prefetching of its data.

use super::FileState;
use crate::policy::is_stable;

/// The maximum number of prefetched, unread chunks tracked for one file. Reads of older ones count as cache hits.
const UNREAD_MAX: usize = 256;

/// Where a chunk came from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ChunkOrigin {
    /// Its bytes count as served when they are read.
    Source,
    /// Its bytes count as served on arrival, because the peer counts whole chunks too.
    Peer,
    /// As `Peer`, for a small file that was prefetched. Its owner must learn of the first read.
    PeerGuess,
    /// A small part of it has been read, and the next read is a cache hit.
    Widened,
}

impl FileState {
    pub(super) fn set_changed(&mut self, has_changed: bool) {
        if let Some(cold) = &mut self.cold {
            cold.has_changed = has_changed;
        }
    }

    /// Whether the file is being rewritten, so that data which no client has requested would probably be wasted.
    pub(crate) fn is_volatile(&self) -> bool {
        self.cold().is_some_and(|cold| cold.has_changed) || !is_stable(&self.attributes, crate::wall_clock())
    }

    /// Whether a prefetched first chunk would probably be used. It would not if it was left unread the last time, or if
    /// the version is tentative: the revalidation for the OPEN replaces the version ID under which it would be cached.
    pub(crate) fn is_head_worth_prefetching(&self) -> bool {
        self.version.is_stable() && !self.cold().is_some_and(|cold| cold.unread.iter().any(|(index, _)| *index == 0))
    }

    /// Records that a chunk was fetched before its first read.
    pub fn set_unread(&mut self, index: u32) {
        let unread = &mut self.cold_mut().unread;
        unread.retain(|unread| unread.0 != index);
        if unread.len() == UNREAD_MAX {
            unread.remove(0);
        }
        unread.push((index, ChunkOrigin::Source));
    }

    /// Whether a chunk is being prefetched, or has been, and no client has asked for it yet.
    pub(crate) fn is_unread(&self, index: u32) -> bool {
        self.cold().is_some_and(|cold| cold.unread.iter().any(|it| it.0 == index && it.1 != ChunkOrigin::Widened))
    }

    /// Whether any chunk is marked as unread.
    pub(crate) fn has_unread(&self) -> bool {
        self.cold().is_some_and(|cold| !cold.unread.is_empty())
    }

    /// Records the origin of a chunk that is marked as unread.
    pub(crate) fn set_unread_origin(&mut self, index: u32, origin: ChunkOrigin) {
        let unread = self.cold.iter_mut().flat_map(|cold| &mut cold.unread);
        unread.filter(|unread| unread.0 == index).for_each(|unread| unread.1 = origin);
    }

    /// Clears a chunk's unread mark and returns whether it was set.
    pub fn take_unread(&mut self, index: u32) -> bool {
        self.take_unread_origin(index).is_some()
    }

    /// Clears a chunk's unread mark, and returns its origin if it was set.
    pub(crate) fn take_unread_origin(&mut self, index: u32) -> Option<ChunkOrigin> {
        let unread = &mut self.cold.as_mut()?.unread;
        let position = unread.iter().position(|unread| unread.0 == index)?;
        Some(unread.swap_remove(position).1)
    }
}
