//! READDIR. The source's pages are cached, and served while the directory and the attributes of its entries are valid.

mod lookup;
mod speculation;

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use forebay_vfs::{
    Credentials, DirectoryEntry, EntryObject, FileAttributes, FileKind, SourceError,
    remote::{LookupOptions, LookupTarget, Page, Purpose, RequestContext},
    volume::{EntrySink, ListLimits, Object},
};

pub(crate) use self::{lookup::KnownName, speculation::relisting_cost};
use crate::{
    attributes::AttributeCache,
    context::Context,
    data::DataCache,
    dir_page::{self, CachedDirPage, Listing, Pages, ValidationStamp},
    file::{CachedFile, Freshness, RequestStamp, digest},
    for_client,
    policy::{Consistency, LookupCache, version_of},
    resolved::{ResolvedEntry, ResolvedPage},
    single_flight::SingleFlight,
};

/// The minimum size of a READDIR to the source. Smaller client calls are served from the resulting page.
const PAGE_BYTES: usize = 256 << 10;
/// How long a call waits for another call's READDIR of the same page, which the source may have lost.
const FOLLOWER_WAIT: Duration = Duration::from_secs(1);

/// Current attributes, by object key.
type News = std::collections::HashMap<u128, FileAttributes>;

/// A page to return to a client.
pub(crate) struct FetchedPage {
    pub(crate) page: ResolvedPage,
    /// The directory's version ID for this page; `None` if the directory has changed since.
    pub(crate) content: Option<u64>,
    /// The attributes of the entries have just come from the source.
    pub(crate) is_fresh: bool,
}

/// The entries of a page that need revalidation: their indices and their lookup targets.
#[derive(Default)]
struct Unknown {
    places: Vec<usize>,
    files: Vec<LookupTarget>,
}

/// Whether an entry's cached attributes have been validated.
#[derive(Clone, Copy)]
enum EntryValidity<'a> {
    /// They were validated during this call.
    AsKnown,
    /// They must still be checked. If they are invalid, the file owner's reply in `news` is used, or the page's own
    /// attributes if `is_fresh`.
    Judged { is_fresh: bool, news: &'a News },
}

/// The wire size that nearly every entry with attributes reaches.
const ENTRY_BYTES: usize = 200;
/// The maximum number of entries to revalidate at their file owners. With more, the page is fetched again, unless it is
/// being listed repeatedly.
const ASKED_SINGLY: usize = 64;
/// The minimum size of a page that is fetched for fresh attributes. It is used once, so it otherwise has the size of
/// the client's call.
const FRESH_MIN: usize = 16 << 10;
/// How often a call waits for another call's request: once for the page, once for the attributes of its entries.
const WAITS_MAX: u32 = 2;

pub(crate) struct DirectoryCache {
    context: Arc<Context>,
    attributes: Arc<AttributeCache>,
    data: Arc<DataCache>,
    pub(crate) pages: Pages,
    /// Opens in flight, by directory and name.
    opening: SingleFlight<(u128, Bytes), ()>,
    /// Directory pages that are being fetched or revalidated, by directory and cookie.
    listing: SingleFlight<(u128, u64), ()>,
}

impl DirectoryCache {
    pub(crate) fn new(context: Arc<Context>, attributes: Arc<AttributeCache>, data: Arc<DataCache>) -> Self {
        let pages = dir_page::no_pages(context.options().page_bytes_max());
        Self { context, attributes, data, pages, opening: SingleFlight::default(), listing: SingleFlight::default() }
    }

    /// Passes the entries after `cookie` to `sink`, within `limits`. Returns `true` at the end of the directory.
    /// Without `want_files`, entries have no attributes.
    pub(crate) async fn read_directory(
        self: &Arc<Self>,
        user: &Credentials,
        dir: &Arc<CachedFile>,
        cookie: u64,
        limits: impl Into<ListLimits>,
        want_files: bool,
        sink: EntrySink<'_>,
    ) -> Result<bool, SourceError> {
        if dir.kind() != FileKind::Directory {
            return Err(SourceError::Errno(libc::ENOTDIR));
        }
        let may = self.attributes.access(user, dir).await?;
        if !may.read {
            return Err(SourceError::Errno(libc::EACCES));
        }
        // The source returns only names to a user without search permission, so such a page is not cached for others.
        let shared = may.execute;
        self.attributes.revalidate(user, dir, Freshness::Window).await?;
        let ListLimits { entries: max, bytes } = limits.into();
        // Entries beyond what fits in the reply would be resolved in vain.
        let likely = (bytes / ENTRY_BYTES).max(ASKED_SINGLY);
        let (mut cookie, mut taken) = (cookie, 0);
        let mut waits = if shared && self.context.policy().consistency != Consistency::Strict { WAITS_MAX } else { 0 };
        loop {
            // In a cluster, a page's entries are revalidated at their file owners in one batch.
            let fit = if taken < likely && self.context.cluster.is_none() {
                (likely - taken).max(ASKED_SINGLY)
            } else {
                likely
            };
            let known = if shared { self.part_now(dir, cookie, fit.min(max - taken).max(1)) } else { None };
            let unknown = match &known {
                Some((resolved, _)) if want_files => self.unknown(resolved),
                _ => Unknown::default(),
            };
            // Fetching the page again is cheaper than revalidating many entries, unless it is listed repeatedly.
            let is_cheap =
                |resolved: &ResolvedPage| unknown.files.len() <= ASKED_SINGLY || self.is_told_again(resolved);
            let known = known.filter(|(resolved, _)| is_cheap(resolved));
            let was_known = known.is_some();
            let (asks, mut leader) = (if was_known { !unknown.files.is_empty() } else { taken == 0 }, None);
            if asks && waits > 0 {
                let flight;
                (flight, leader) = self.listing.join((dir.key(), cookie));
                if leader.is_none() {
                    // The result is not shared: each caller checks the cached page against its own start time.
                    let _ = tokio::time::timeout(FOLLOWER_WAIT, flight).await;
                    waits -= 1;
                    continue;
                }
            }
            let FetchedPage { page: resolved, content, is_fresh } = match known {
                Some((page, content)) => {
                    self.context.counters.page_hits.increment(1);
                    FetchedPage { page, content: Some(content), is_fresh: false }
                }
                // One page from the source is enough for one call.
                None if taken > 0 => return Ok(false),
                None => self.page(&for_client(user), dir, (cookie, bytes), shared, want_files).await?,
            };
            let news = if is_fresh { News::new() } else { self.news_of(&for_client(user), &unknown.files).await };
            drop(leader);
            let mut unknown = unknown.places.into_iter().peekable();
            for entry in resolved.entries() {
                let (place, next) = (entry.place, entry.cookie);
                // All entries that are not in `unknown` were validated earlier in this call.
                let told = match was_known && unknown.next_if_eq(&place).is_none() {
                    true => EntryValidity::AsKnown,
                    false => EntryValidity::Judged { is_fresh, news: &news },
                };
                if taken == max || sink(self.entry(entry, want_files, told)).is_break() {
                    self.keep_rest(dir, (content.filter(|_| shared), cookie), &resolved, place);
                    return Ok(false);
                }
                taken += 1;
                cookie = next;
            }
            match resolved.rest() {
                Some(place) => self.keep_rest(dir, (content.filter(|_| shared), cookie), &resolved, place),
                None if resolved.page.eof => return Ok(true),
                // The page may end with silly-rename entries, which are hidden.
                None => cookie = resolved.page.last,
            }
        }
    }

    /// Caches the rest of a page under the cookie at which the next call or iteration continues.
    fn keep_rest(&self, dir: &CachedFile, at: (Option<u64>, u64), resolved: &ResolvedPage, place: usize) {
        if let (Some(content), cookie) = at {
            self.pages.insert((dir.key(), content, cookie), resolved.kept(place));
        }
    }

    /// The page after `cookie`, for an operator's tree walk. Unless `ask` is set, a valid cached page is used.
    pub(crate) async fn page_to_walk(
        self: &Arc<Self>,
        user: &Credentials,
        dir: &Arc<CachedFile>,
        cookie: u64,
        ask: bool,
    ) -> Result<ResolvedPage, SourceError> {
        match self.page_now(dir, cookie).filter(|_| !ask) {
            Some((resolved, _)) => Ok(resolved),
            None => {
                let shared = self.attributes.access(user, dir).await?.execute;
                Ok(self.page(&for_client(user), dir, (cookie, PAGE_BYTES), shared, false).await?.page)
            }
        }
    }

    /// Fetches current attributes from the file owners.
    async fn news_of(self: &Arc<Self>, by: &RequestContext, places: &[LookupTarget]) -> News {
        let mut news = News::new();
        if places.is_empty() {
            return news;
        }
        let asked = self.attributes.stamp_request();
        let Ok(all) = self.context.remote.lookup_attributes_many(by, places, LookupOptions::default()).await else {
            return news;
        };
        for object in all.into_iter().filter_map(|seen| seen.and_then(|seen| seen.object).ok()) {
            let file = self.attributes.admit(&object.id, &object.attributes, asked, &object.attributes_from);
            news.insert(file.key(), object.attributes);
        }
        news
    }

    /// The entries of a page that need revalidation. Always empty on a standalone node.
    fn unknown(&self, resolved: &ResolvedPage) -> Unknown {
        let mut unknown = Unknown::default();
        if self.context.cluster.is_none() {
            return unknown;
        }
        // The stamp is taken before any entry is checked, so that the next call detects a concurrent change.
        let (since, now, policy) = (self.since(), Instant::now(), self.context.policy());
        if since.is_some_and(|since| resolved.page.is_quiet(&resolved.places(), since, now)) {
            return unknown;
        }
        let mut until = now + policy.longest_window(FileKind::Regular);
        for (place, file) in resolved.files() {
            let state = file.state();
            if self.attributes.is_valid(file, &state, Freshness::Window, now) {
                until = until.min(state.believed_until(&policy).unwrap_or(now));
            } else {
                unknown.places.push(place);
                unknown.files.push(LookupTarget::Object(file.id()));
            }
        }
        if let Some(since) = since.filter(|_| unknown.places.is_empty()) {
            resolved.page.set_quiet(resolved.places(), since, until);
        }
        unknown
    }

    /// The current validation stamp, in a cluster.
    fn since(&self) -> Option<ValidationStamp> {
        let moment = self.context.cluster.as_ref()?.coherence().moment()?;
        let (changes, admitted) = self.attributes.generation();
        Some(ValidationStamp { moment, changes, admitted })
    }

    /// Whether a page is listed from its start within `acregmin` of its fetch. Continuing in the middle of a page does
    /// not count as a repeated listing.
    fn is_told_again(&self, resolved: &ResolvedPage) -> bool {
        resolved.is_whole() && resolved.page.age(Instant::now()) < self.context.policy().acregmin
    }

    /// Evicts the pages of these directories.
    pub(crate) fn forget_pages(&self, dirs: &std::collections::HashSet<u128>) {
        self.pages.retain(|(dir, _, _), _| !dirs.contains(dir));
    }

    /// A cached page and the directory's version ID, if the directory is valid and the page's objects are cached.
    pub(crate) fn page_now(&self, dir: &CachedFile, cookie: u64) -> Option<(ResolvedPage, u64)> {
        self.part_now(dir, cookie, usize::MAX)
    }

    /// As [`DirectoryCache::page_now`], for the first `most` entries.
    fn part_now(&self, dir: &CachedFile, cookie: u64, most: usize) -> Option<(ResolvedPage, u64)> {
        let now = Instant::now();
        let content = {
            let state = dir.state();
            if state.changing > 0 || !self.attributes.is_valid(dir, &state, Freshness::Window, now) {
                return None;
            }
            state.content()
        };
        let kept = self.pages.get(&(dir.key(), content, cookie))?;
        let (policy, is_shared) = (self.context.policy(), self.context.cluster.is_some());
        let young = kept.page.age(now) < policy.acregmin;
        let resolved = kept.resolve(most, |key| match key {
            Err(error) => (is_shared || young).then_some(Err(error)),
            Ok(key) => {
                let file = self.attributes.table.peek(key)?;
                // In a cluster the caller revalidates the entries at their file owners if it needs attributes.
                let may_tell = is_shared || {
                    let state = file.state();
                    // A local mutation may have invalidated the attributes.
                    let is_known = !state.gone && state.asked.is_some();
                    is_known && (young || state.is_fresh(&policy, Freshness::Window, now))
                };
                may_tell.then_some(Ok(file))
            }
        })?;
        Some((resolved, content))
    }

    /// Fetches a page and caches its objects. With `shared`, the page is cached for all users. With `fresh`, the
    /// attributes of its entries must be current.
    pub(crate) async fn page(
        &self,
        by: &RequestContext,
        dir: &Arc<CachedFile>,
        (cookie, bytes): (u64, usize),
        shared: bool,
        fresh: bool,
    ) -> Result<FetchedPage, SourceError> {
        self.context.counters.page_misses.increment((by.purpose == Purpose::Client).into());
        let verifier = if cookie == 0 { 0 } else { dir.state().verifier() };
        let asked = self.attributes.stamp_request();
        // The directory's owner may have the page cached, but with outdated attributes for other nodes' files.
        let direct = self.context.cluster.as_ref().filter(|_| fresh).map(|shared| &shared.source);
        let id = dir.id();
        let at_least = |least: usize| u32::try_from(bytes.max(least)).unwrap_or(u32::MAX);
        let page = match direct {
            Some(source) => source.read_directory_at_source(by, &id, cookie, verifier, at_least(FRESH_MIN)).await,
            None => self.context.remote.read_directory(by, &id, cookie, verifier, at_least(PAGE_BYTES)).await,
        };
        let page = page.map_err(|error| self.attributes.mark_if_stale(dir, error))?;
        // A source that makes no progress would cause an endless loop.
        if !page.eof && page.entries.last().is_none_or(|last| last.cookie == cookie) {
            return Err(SourceError::Errno(libc::EIO));
        }
        let current = {
            let mut state = dir.state();
            state.more_mut().verifier = page.verifier;
            // Keep the grant, which is stronger than the source's reply, if both show the same version and the grant
            // has been valid since before the request.
            let is_known = direct.is_some()
                && state.grant != 0
                && state.asked.is_some_and(|known| known <= asked.at)
                && self.attributes.is_coherent(dir, &state)
                && version_of(&state.attributes) == version_of(&page.directory);
            if is_known {
                self.attributes.confirm_grant(dir, &mut state, &page.directory, asked);
            }
            let current =
                is_known || self.attributes.observe(dir, &mut state, (&page.directory, asked), &page.directory_from);
            // A page from another node's cache may be another user's listing.
            let is_complete = current && page.fresh && shared && state.changing == 0 && state.version.is_stable();
            if is_complete && self.context.policy().lookupcache == LookupCache::All {
                state.add_listed_page(digest(&by.user), cookie, &page);
            }
            current.then_some(state.content())
        };
        let is_fresh = page.fresh;
        let page = self.resolve_page(dir, cookie, page, asked, current);
        if let Some(content) = current.filter(|_| shared) {
            self.pages.insert((dir.key(), content, cookie), page.kept(0));
        }
        Ok(FetchedPage { page, content: current, is_fresh })
    }

    fn resolve_page(
        &self,
        dir: &CachedFile,
        cookie: u64,
        page: Page,
        asked: RequestStamp,
        current: Option<u64>,
    ) -> ResolvedPage {
        let resolved = CachedDirPage::resolve(dir, page, asked.at, |entry| {
            let seen = entry.object.as_ref().map_err(|error| *error)?;
            Ok((self.note_entry(dir, &entry.name, seen, asked, current), seen.attributes.clone()))
        });
        {
            let mut state = dir.state();
            let more = state.more_mut();
            if let Some(listing) = Listing::add(&more.listing, cookie, &resolved.page) {
                more.listing = listing;
            }
        }
        // Each object records its index in the page, by which the prefetcher finds its siblings.
        for (place, file) in resolved.files() {
            file.state().set_listed(Arc::downgrade(&resolved.page), u32::try_from(place).unwrap_or(u32::MAX));
        }
        resolved
    }

    /// Builds a directory entry with the current attributes of its object.
    #[inline(always)]
    fn entry(
        &self,
        entry: ResolvedEntry<'_>,
        want_files: bool,
        telling: EntryValidity<'_>,
    ) -> DirectoryEntry<Arc<dyn Object>> {
        let (cookie, name) = (entry.cookie, entry.name);
        let file = match entry.object {
            Ok(file) => file,
            Err(error) => {
                return DirectoryEntry { cookie, name, fileid: 0, kind: None, file: want_files.then_some(Err(error)) };
            }
        };
        let (state, kind) = (file.state(), Some(file.kind()));
        let fileid = state.attributes.mounted_on_fileid;
        if !want_files {
            return DirectoryEntry { cookie, name, fileid, kind, file: None };
        }
        let is_there = state.asked.is_some() && !state.gone;
        let told = match telling {
            EntryValidity::AsKnown if is_there => Ok(&state.attributes),
            _ if is_there && (self.context.cluster.is_none() || self.attributes.is_coherent(file, &state)) => {
                Ok(&state.attributes)
            }
            EntryValidity::Judged { is_fresh, news } => {
                let told = entry.told.filter(|_| is_fresh || self.context.cluster.is_none());
                news.get(&file.key()).or(told).ok_or(SourceError::Unavailable)
            }
            // The entry was invalidated after the check. The client requests its attributes separately.
            EntryValidity::AsKnown => Err(SourceError::Unavailable),
        };
        let told = match told {
            Err(_) if state.gone => Err(SourceError::Stale),
            Err(_) if self.context.cluster.is_none() => Ok(&state.attributes),
            told => told,
        };
        let file = told.map(|told| EntryObject::Told {
            id: file.id(),
            attributes: self.attributes.client_attributes(&state, told.clone()),
        });
        DirectoryEntry { cookie, name, fileid, kind, file: Some(file) }
    }
}
