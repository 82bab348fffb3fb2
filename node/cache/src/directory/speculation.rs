//! Listings that no client has requested yet, and negative lookups from complete listings.

use std::sync::Arc;

use bytes::Bytes;
use forebay_vfs::{
    Credentials, SourceError,
    remote::{LookupOptions, LookupTarget, RequestContext},
};

use super::{DirectoryCache, KnownName, PAGE_BYTES, Unknown};
use crate::{
    LookupCache,
    dir_page::CachedDirPage,
    file::{CachedFile, FileState, Needs, digest},
    resolved::ResolvedPage,
    single_flight::Flight,
};

/// A directory is listed again for at least this many objects. `RELIST_SHARE` of its entries cost as much as one object.
const RELIST_MIN: usize = 3;
const RELIST_SHARE: usize = 8;

/// The number of single revalidations that cost as much as listing a page of this many entries again.
pub(crate) fn relisting_cost(entries: usize) -> usize {
    (entries / RELIST_SHARE).max(RELIST_MIN)
}

impl DirectoryCache {
    /// Whether a listing from the source would revalidate an object. In a cluster a listing brings no grants, so it
    /// revalidates only stable versions that need none or have one.
    pub(crate) fn is_revalidated_by_listing(&self, file: &CachedFile, state: &FileState) -> bool {
        state.version.is_stable() && self.attributes.is_coherent(file, state)
    }

    /// Whether listing a page again is cheaper than revalidating its `expired` entries at their file owners.
    fn is_worth_relisting(&self, page: &ResolvedPage, expired: &Unknown) -> bool {
        let is_revalidated = |(place, file): &(usize, &Arc<CachedFile>)| {
            expired.places.binary_search(place).is_ok() && self.is_revalidated_by_listing(file, &file.state())
        };
        page.files().filter(is_revalidated).count() >= relisting_cost(page.page.len())
    }

    /// The first page of the directory's cached version, without validation.
    pub(crate) fn first_page(&self, dir: &CachedFile) -> Option<Arc<CachedDirPage>> {
        let content = dir.state().content();
        self.pages.peek(&(dir.key(), content, 0)).map(|part| part.page)
    }

    /// Whether a READDIR of the first page, with attributes, would be a hit.
    pub(crate) fn has_listing(&self, dir: &CachedFile) -> bool {
        self.page_now(dir, 0).is_some_and(|(page, _)| self.unknown(&page).files.is_empty())
    }

    pub(crate) fn listing_in_flight(&self, dir: &CachedFile) -> Option<Flight<()>> {
        self.listing.get(&(dir.key(), 0))
    }

    /// Caches the page after `cookie` for a user who may list and search the directory, unless the cache satisfies
    /// `needs` or `may_send` refuses. Returns the cookie of the next page, if the caller can continue.
    pub(crate) async fn prefetch_page(
        self: &Arc<Self>,
        by: &RequestContext,
        dir: &Arc<CachedFile>,
        cookie: u64,
        needs: Needs,
        may_send: impl FnOnce() -> bool,
    ) -> Result<Option<u64>, SourceError> {
        let (flight, leader) = self.listing.join((dir.key(), cookie));
        if leader.is_none() {
            let _ = flight.await;
            return Ok(None);
        }
        // Only the source's reply to this user is the user's own listing.
        let needs_own =
            needs.has(Needs::FRESH) || needs.has(Needs::ALL_NAMES) && !dir.state().has_all_names(digest(&by.user));
        let cached = self.page_now(dir, cookie).map(|(page, _)| page).filter(|_| !needs_own);
        let unknown =
            |page: &ResolvedPage| if needs.has(Needs::LISTING) { self.unknown(page) } else { Unknown::default() };
        let next = |page: &CachedDirPage| (!page.eof).then_some(page.last);
        let cached = cached.map(|page| (unknown(&page), page));
        if let Some((_, page)) = cached.as_ref().filter(|(invalid, _)| invalid.files.is_empty()) {
            return Ok(next(&page.page));
        }
        if !may_send() {
            return Ok(None);
        }
        let (invalid, page) = match cached {
            Some((invalid, page)) if !self.is_worth_relisting(&page, &invalid) => (invalid, page),
            cached => {
                let page = self.page(by, dir, (cookie, PAGE_BYTES), true, needs_own || cached.is_some()).await?.page;
                (unknown(&page), page)
            }
        };
        self.news_of(by, &invalid.files).await;
        dir.marks.reset();
        Ok(next(&page.page))
    }

    /// As [`DirectoryCache::known_name`], where the user's complete listing also shows that a name is missing.
    pub(crate) fn resolve_name(&self, user: &Credentials, dir: &CachedFile, name: &[u8]) -> KnownName {
        match self.known_name(dir, name) {
            KnownName::Unknown if self.is_unlisted(user, dir, name) => KnownName::Missing,
            known => known,
        }
    }

    fn is_unlisted(&self, user: &Credentials, dir: &CachedFile, name: &[u8]) -> bool {
        if self.context.policy().lookupcache != LookupCache::All || !self.context.is_prefetching() {
            return false;
        }
        let state = dir.state();
        state.name(name).is_none() && state.excludes_name(digest(user), name)
    }

    /// Caches the dentry for a name, which is usually a negative one.
    pub(crate) async fn prefetch_name(&self, by: &RequestContext, dir: &Arc<CachedFile>, name: &Bytes) {
        let (target, asked) = (LookupTarget::Name(dir.id(), name.clone()), self.attributes.stamp_request());
        if let Ok(seen) = self.context.remote.lookup_attributes(by, &target, LookupOptions::default()).await {
            // Only the effect on the cache matters.
            let _ = self.note_name(&by.user, dir, name, &seen, asked).await;
        }
    }
}
