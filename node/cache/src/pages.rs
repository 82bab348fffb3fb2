//! The cached directory pages, and who has received them.
//!
//! A source may filter listings by user, so a page counts only for the users to whom the source has given it. Equal pages
//! are stored once.

use quick_cache::sync::Cache;

use crate::dir_page::PagePart;

/// Approximate memory of an entry without its page.
const ENTRY_BYTES: u64 = 96;
/// The typical size of a page, used to estimate how many fit.
const TYPICAL_PAGE_BYTES: u64 = 16 << 10;

/// A directory's key, its version ID and a cookie.
pub(crate) type Place = (u128, u64, u64);

/// Users are given by their digests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Slot {
    /// The last page that was stored. With a single user, a place has nothing else.
    Latest,
    /// An earlier page, by the digest of its content.
    Content(u64),
    /// What an earlier user has received.
    User(u64),
}

#[derive(Clone, Debug)]
enum Entry {
    /// A page, and its last user.
    Page(PagePart, u64),
    /// The digest of a page's content.
    Receipt(u64),
}

#[derive(Clone, Debug)]
struct Weighter;

impl quick_cache::Weighter<(Place, Slot), Entry> for Weighter {
    fn weight(&self, _key: &(Place, Slot), entry: &Entry) -> u64 {
        match entry {
            Entry::Page(part, _) => ENTRY_BYTES + part.memory(),
            Entry::Receipt(_) => ENTRY_BYTES,
        }
    }
}

pub(crate) struct Pages(Cache<(Place, Slot), Entry, Weighter>);

impl Pages {
    pub(crate) fn new(bytes: u64) -> Self {
        Self(Cache::with_weighter(usize::try_from(bytes / TYPICAL_PAGE_BYTES).unwrap_or(usize::MAX), bytes, Weighter))
    }

    /// The page that this user has received.
    pub(crate) fn get(&self, place: Place, user: u64) -> Option<PagePart> {
        let page = |slot| match self.0.get(&(place, slot))? {
            Entry::Page(part, user) => Some((part, user)),
            Entry::Receipt(_) => None,
        };
        let latest = match page(Slot::Latest) {
            Some((part, last_user)) if last_user == user => return Some(part),
            latest => latest,
        };
        let Entry::Receipt(content) = self.0.get(&(place, Slot::User(user)))? else { return None };
        let found = latest.filter(|(part, _)| part.page.content == content).or_else(|| page(Slot::Content(content)));
        found.map(|(part, _)| part)
    }

    /// The last page that any user has received. It is for predictions, and must not be served.
    pub(crate) fn latest(&self, place: Place) -> Option<PagePart> {
        let Entry::Page(part, _) = self.0.peek(&(place, Slot::Latest))? else { return None };
        Some(part)
    }

    pub(crate) fn insert(&self, place: Place, user: u64, part: PagePart) {
        if let Some(Entry::Page(earlier, earlier_user)) = self.0.peek(&(place, Slot::Latest)) {
            let content = earlier.page.content;
            if earlier_user != user {
                self.0.insert((place, Slot::User(earlier_user)), Entry::Receipt(content));
            }
            if content != part.page.content {
                self.0.remove(&(place, Slot::User(user)));
                self.0.remove(&(place, Slot::Content(part.page.content)));
                self.0.insert((place, Slot::Content(content)), Entry::Page(earlier, earlier_user));
            }
        }
        self.0.insert((place, Slot::Latest), Entry::Page(part, user));
    }

    /// Evicts the pages of the directories with these keys.
    pub(crate) fn evict(&self, is_evicted: impl Fn(u128) -> bool) {
        self.0.retain(|((dir, ..), _), _| !is_evicted(*dir));
    }

    pub(crate) fn set_capacity(&self, bytes: u64) {
        self.0.set_capacity(bytes);
    }
}
