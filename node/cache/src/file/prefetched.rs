//! What a file's cache entry records for the prefetching of its data.

use forebay_store::parts::{self, Blocks};
use forebay_vfs::Machine;
use smallvec::SmallVec;

use super::FileState;
use crate::policy::is_stable;

/// The maximum number of prefetched, unread chunks and parts tracked for one file. Reads of older ones count as hits.
const UNREAD_MAX: usize = 256;

/// Who must learn of the first read of prefetched blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Prefetch {
    /// The ledger, which rewards this client.
    Guess(Machine),
    /// The ledger, which has charged nothing.
    Earned,
    /// The owner, from which the whole small file came.
    FromOwner,
}

/// Blocks that were fetched before their first read.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Unread {
    /// Of the chunk or part that they came with.
    pub(crate) index: u32,
    pub(crate) blocks: Blocks,
    pub(crate) prefetch: Prefetch,
    /// Some of the other blocks have been read.
    is_begun: bool,
}

impl FileState {
    pub(super) fn set_changed(&mut self, has_changed: bool) {
        if let Some(cold) = &mut self.cold {
            cold.has_changed = has_changed;
        }
    }

    /// Whether the file is being rewritten, so that data which no client has requested would probably be wasted.
    pub(crate) fn is_volatile(&self) -> bool {
        self.cold().is_some_and(|cold| cold.has_changed)
            || self.young_until().is_some()
            || !is_stable(&self.attributes, crate::wall_clock())
    }

    /// Whether data that is prefetched for an open would probably be used. It would not if the version is tentative: the
    /// revalidation for the OPEN replaces the version ID under which it would be cached. Nor would the beginning, if it
    /// was left unread the last time.
    pub(crate) fn is_worth_prefetching(&self, is_beginning: bool) -> bool {
        let is_first = |it: &Unread| {
            !it.is_begun && parts::locate(it.index).0 == 0 && it.blocks.intersects(Blocks::covering(&(0..1)))
        };
        self.data_version().is_stable() && !(is_beginning && self.unread().iter().any(is_first))
    }

    fn unread(&self) -> &[Unread] {
        self.cold().map_or(&[], |cold| &cold.unread)
    }

    /// Records that a chunk was fetched before its first read.
    pub(crate) fn set_unread(&mut self, index: u32) {
        self.mark_unread(index, Blocks::ALL, Prefetch::FromOwner);
    }

    /// Records that these blocks of a chunk or part are fetched before their first read.
    pub(crate) fn mark_unread(&mut self, index: u32, blocks: Blocks, prefetch: Prefetch) {
        let unread = &mut self.cold_mut().unread;
        unread.retain(|it| it.index != index);
        if unread.len() == UNREAD_MAX {
            unread.remove(0);
        }
        unread.push(Unread { index, blocks, prefetch, is_begun: false });
    }

    /// Whether a chunk or part is being prefetched, or has been, and no client has asked for any of it yet.
    pub(crate) fn is_unread(&self, index: u32) -> bool {
        self.unread().iter().any(|it| it.index == index && !it.is_begun)
    }

    /// Whether any block is marked as unread.
    pub(crate) fn has_unread(&self) -> bool {
        !self.unread().is_empty()
    }

    /// Clears a chunk's unread mark and returns whether it was set.
    pub(crate) fn take_unread(&mut self, index: u32) -> bool {
        self.cold.as_mut().is_some_and(|cold| cold.unread.extract_if(.., |it| it.index == index).count() > 0)
    }

    /// Clears the marks of blocks in the chunk with this index, and returns those that were set.
    pub(crate) fn take_unread_blocks(&mut self, chunk: u32, read: Blocks) -> SmallVec<[Unread; 2]> {
        let mut taken = SmallVec::new();
        let Some(cold) = &mut self.cold else { return taken };
        cold.unread.retain_mut(|it| {
            if it.blocks.intersects(read) && parts::locate(it.index).0 == chunk {
                let read = if it.prefetch == Prefetch::FromOwner { it.blocks } else { it.blocks & read };
                taken.push(Unread { blocks: read, ..*it });
                (it.blocks, it.is_begun) = (it.blocks - read, true);
            }
            !it.blocks.is_empty()
        });
        taken
    }
}
