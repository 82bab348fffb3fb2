//! Compact cached READDIR pages.
//!
//! A page stores names, cookies and object keys. Attributes are in the objects' own cache entries, and
//! [`crate::directory`] fetches and validates pages.

use std::{
    ops::Range,
    sync::{Arc, OnceLock, Weak},
    time::{Duration, Instant},
};

use bytes::Bytes;

use forebay_coherence::CoherenceStamp;
use forebay_vfs::SourceError;
use parking_lot::Mutex;

use super::{
    key::Key,
    prefetch::series::{Order, suffix},
};

/// The prefix of silly-rename names, which are hidden from directory listings.
pub(crate) const SILLY_RENAME_PREFIX: &[u8] = b".nfs.forebay-";

/// Approximate memory of an empty page.
const PAGE_OVERHEAD: u64 = 160;

/// A longer listing is not sorted.
const SORTED_MAX: usize = 64 << 10;

/// A page from index `from` onwards.
#[derive(Clone, Debug)]
pub(crate) struct PagePart {
    pub page: Arc<CachedDirPage>,
    pub from: usize,
}

impl PagePart {
    /// Several parts can keep one page in memory. Each counts the entries from its own start.
    pub(crate) fn memory(&self) -> u64 {
        let (entries, names) =
            (&self.page.entries[self.from..], self.page.names.len() - self.page.name_start(self.from));
        PAGE_OVERHEAD + (size_of_val(entries) + names + size_of_val(&*self.page.subdirectories)) as u64
    }
}

/// One READDIR reply.
#[derive(Debug)]
pub struct CachedDirPage {
    /// The directory.
    pub(crate) dir: Key,
    /// The subdirectories that a tree prefetch may enter.
    pub(crate) subdirectories: Box<[Key]>,
    pub(super) requested_at: Instant,
    /// A digest of the entries and the end, by which equal pages are recognised.
    pub(super) content: u64,
    pub(super) entries: Box<[CachedDirEntry]>,
    /// All names, concatenated.
    pub(super) names: Bytes,
    /// The entries for which the source returned an error, sorted by index.
    pub(super) failed: Vec<(usize, SourceError)>,
    pub eof: bool,
    /// The source's cookie verifier, to be sent with the last cookie.
    pub verifier: u64,
    /// The source's last cookie, which may belong to a hidden entry.
    pub last: u64,
    /// The entries that need no individual validation.
    pub(super) validated: Mutex<Option<ValidatedRange>>,
    /// The listing that contains the page, and the index of the page's first entry in it.
    pub(super) listing: OnceLock<(Arc<Mutex<Listing>>, usize)>,
}

/// A range of a page's entries that were all found valid.
#[derive(Clone, Debug)]
pub(crate) struct ValidatedRange {
    pub indices: Range<usize>,
    /// The stamp at the time of the validation.
    pub stamp: ValidationStamp,
    /// When the first of the entries expires.
    pub until: Instant,
}

/// A value that stays the same as long as no other node has invalidated anything here.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct OwnershipStamp(pub(crate) Option<CoherenceStamp>);

/// A value that stays the same as long as no cache entry can have been invalidated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ValidationStamp {
    pub(crate) ownership: OwnershipStamp,
    /// The mutation sequence number, which covers mutations through this node and of objects that it owns.
    pub mutation_seq: u64,
    /// The number of cache entries created so far.
    pub admitted: u64,
    /// Whether subdirectories had the one-second rule.
    pub(crate) is_recent: bool,
}

/// Consecutive pages of a directory.
#[derive(Debug, Default)]
pub struct Listing {
    /// Each page with the index of its first entry.
    pages: Vec<(usize, Weak<CachedDirPage>)>,
    /// The total number of entries.
    pub(crate) len: usize,
    /// The cookie for the next page.
    last: u64,
    /// The indices of the entries in [`Order::Sorted`], and the position of each entry in that. Both are made at their
    /// first use.
    sorted: Vec<u32>,
    ranks: Vec<u32>,
}

#[derive(Debug, Hash)]
pub(super) struct CachedDirEntry {
    pub(super) cookie: u64,
    /// [`Key::NONE`] if the source returned an error for the entry.
    pub(super) key: Key,
    pub(super) name_end: u32,
}

impl CachedDirPage {
    /// The number of entries.
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// The time since the page was requested.
    pub fn age(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.requested_at)
    }

    /// The key of the object at an index, or the source's error for that entry.
    pub fn key(&self, index: usize) -> Result<u128, SourceError> {
        match self.failed.binary_search_by_key(&index, |(index, _)| *index) {
            Ok(found) => Err(self.failed[found].1),
            Err(_) => Ok(self.entries[index].key.into()),
        }
    }

    /// Whether an earlier validation of these entries still applies.
    pub(crate) fn is_validated(&self, indices: &Range<usize>, stamp: ValidationStamp, now: Instant) -> bool {
        self.validated.lock().as_ref().is_some_and(|validated| {
            let is_covered = validated.indices.start <= indices.start && indices.end <= validated.indices.end;
            is_covered && validated.stamp == stamp && now < validated.until
        })
    }

    /// Records that these entries are valid until `until`, as long as the stamp stays `stamp`.
    pub(crate) fn set_validated(&self, indices: Range<usize>, stamp: ValidationStamp, until: Instant) {
        let mut validated = self.validated.lock();
        let mut merged = ValidatedRange { indices, stamp, until };
        // Clients read a page in parts, so adjacent ranges are merged.
        if let Some(old) = validated.as_ref().filter(|old| old.stamp == stamp)
            && old.indices.start <= merged.indices.end
            && merged.indices.start <= old.indices.end
        {
            let indices = old.indices.start.min(merged.indices.start)..old.indices.end.max(merged.indices.end);
            merged = ValidatedRange { indices, stamp, until: until.min(old.until) };
        }
        *validated = Some(merged);
    }

    /// The position of an entry in the page's listing, as listed or as sorted.
    pub(crate) fn position(&self, index: usize, order: &Order) -> Option<usize> {
        let (listing, first) = self.listing.get()?;
        if *order == Order::Listed {
            return Some(first + index);
        }
        let mut listing = listing.lock();
        listing.sort();
        listing.ranks.get(first + index).map(|rank| *rank as usize)
    }

    /// The keys of the objects at these positions in the page's listing, as far as their pages are still cached. Hidden
    /// ones are left out, since a use of `.snapshot` or `.zfs` can be costly.
    pub(crate) fn keys(&self, positions: &Range<usize>, order: &Order) -> Vec<Key> {
        let Some(listing) = self.listing.get().map(|(listing, _)| listing.lock()) else { return Vec::new() };
        let key = |position: usize| {
            let index = if *order == Order::Listed { position } else { *listing.sorted.get(position)? as usize };
            let (first, page) = &listing.pages[listing.pages.partition_point(|it| it.0 <= index).checked_sub(1)?];
            let page = page.upgrade()?;
            page.key(index - first).ok().filter(|_| !page.name(index - first).starts_with(b".")).map(Key::from)
        };
        (positions.start..positions.end.min(listing.len)).filter_map(key).collect()
    }

    pub(crate) fn name(&self, index: usize) -> &[u8] {
        &self.names[self.name_start(index)..self.entries[index].name_end as usize]
    }

    pub(super) fn name_start(&self, index: usize) -> usize {
        index.checked_sub(1).map_or(0, |before| self.entries[before].name_end as usize)
    }
}

impl Listing {
    /// Appends the page after `cookie` to `latest` if it continues that listing. Otherwise starts a new listing and
    /// returns it.
    pub fn add(latest: &Weak<Mutex<Self>>, cookie: u64, page: &Arc<CachedDirPage>) -> Option<Weak<Mutex<Self>>> {
        let continued = latest.upgrade().filter(|listing| cookie != 0 && listing.lock().last == cookie);
        let (is_new, listing) = (continued.is_none(), continued.unwrap_or_default());
        let mut locked = listing.lock();
        let first = locked.len;
        locked.pages.push((first, Arc::downgrade(page)));
        (locked.len, locked.last) = (first + page.len(), page.last);
        drop(locked);
        let new_listing = is_new.then(|| Arc::downgrade(&listing));
        // This cannot fail, because each page is added once.
        let _ = page.listing.set((listing, first));
        new_listing
    }

    /// Sorts the entries, unless that has been done since the last page was added.
    fn sort(&mut self) {
        if self.ranks.len() == self.len || self.len > SORTED_MAX {
            return;
        }
        let pages: Vec<_> = self.pages.iter().filter_map(|(first, page)| Some((*first, page.upgrade()?))).collect();
        let entries = pages.iter().flat_map(|(first, page)| (0..page.len()).map(move |it| (page.name(it), first + it)));
        let mut entries: Vec<_> = entries.map(|(name, index)| (suffix(name), name, index as u32)).collect();
        entries.sort_unstable();
        (self.sorted, self.ranks) = (entries.into_iter().map(|it| it.2).collect(), vec![u32::MAX; self.len]);
        self.sorted.iter().zip(0..).for_each(|(index, rank)| self.ranks[*index as usize] = rank);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cached_entry_is_24_bytes() {
        assert_eq!(size_of::<CachedDirEntry>(), 24);
    }
}
