//! READDIR. The source's pages are cached, and served while the directory and the attributes of its entries are valid.

mod checks;
mod lookup;
mod open;
mod speculation;

use std::{
    ops::ControlFlow,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use bytes::Bytes;
use forebay_vfs::{
    Credentials, DirectoryEntry, EntryObject, FileAttributes, FileKind, ObjectId, SourceError, SourceHandle,
    remote::{LookupOptions, LookupTarget, Page, Purpose, RequestContext, SourceCalls as _},
    volume::{EntrySink, ListLimits, Use, caching::Client},
};

pub(crate) use self::{
    lookup::{CachedName, record_name},
    speculation::relisting_cost,
};
use crate::{
    NO_ENTRY,
    attributes::AttributeCache,
    context::Context,
    data::DataCache,
    dir_page::{CachedDirPage, Listing, ValidationStamp},
    file::{CachedFile, FileState, Freshness, RequestStamp, digest},
    for_client,
    freshness::{self, Operation},
    pages::Pages,
    policy::{Consistency, LookupCache, version_of},
    resolved::{ResolvedEntry, ResolvedPage},
    single_flight::SingleFlight,
};

/// The minimum size of a READDIR to the source. Smaller client calls are served from the resulting page.
const PAGE_BYTES: usize = 256 << 10;
/// How long a call waits for another call's READDIR of the same page, which the source may have lost.
const FOLLOWER_WAIT: Duration = Duration::from_secs(1);

/// How long a listing waits for the entries that the source has delayed.
const RETRY_WAIT: Duration = Duration::from_secs(1);

/// Current attributes, by object key.
type FreshAttributes = std::collections::HashMap<u128, FileAttributes>;

/// A page to return to a client.
pub(crate) struct FetchedPage {
    pub(crate) page: ResolvedPage,
    /// The directory's version ID for this page; `None` if the directory has changed since.
    pub(crate) version_id: Option<u64>,
    /// The attributes of the entries have just come from the source.
    pub(crate) is_fresh: bool,
}

/// The entries of a page that need revalidation: their indices and their lookup targets.
#[derive(Default)]
struct InvalidEntries {
    indices: Vec<usize>,
    targets: Vec<LookupTarget>,
    /// One of them has the one-second rule.
    is_open: bool,
}

/// Who reads the attributes in a listing.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Reader<'a> {
    Client,
    /// A user of an NFSv3 client for which [`Operation::StatelessListing`] depends on the file.
    Nfs3(&'a Credentials),
    /// Another cache, which validates opens with them.
    Cache,
    /// It fetches what lasts for an attribute timeout, and leaves the one-second rule until shortly before the use.
    Prefetcher,
}

/// What a READDIR asks for.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ListRequest<'a> {
    pub(crate) cookie: u64,
    pub(crate) limits: ListLimits,
    /// `None`: entries have no attributes.
    pub(crate) reader: Option<Reader<'a>>,
    /// When the client opened the directory. If that was checked, the attributes must be as new.
    pub(crate) opened: Option<Instant>,
}

/// Whether an entry's cached attributes have been validated.
#[derive(Clone, Copy)]
enum EntryValidity<'a> {
    /// They were validated during this call.
    Validated,
    /// The source is down, so they are used if they may be stale.
    Stale,
    /// They must not be used.
    Invalid,
    /// They must still be checked. If they are invalid, the file owner's reply in `fresh` is used, or the page's own
    /// attributes if `is_fresh`.
    Unchecked { is_fresh: bool, fresh: &'a FreshAttributes },
}

/// The wire size that nearly every entry with attributes reaches.
const ENTRY_BYTES: usize = 200;
/// The maximum number of entries to revalidate at their file owners. With more, the page is fetched again, unless it is
/// being listed repeatedly.
const REVALIDATE_MAX: usize = 64;
/// The minimum size of a page that is fetched for fresh attributes. It is used once, so it otherwise has the size of
/// the client's call.
const FRESH_PAGE_MIN: usize = 16 << 10;
/// How often a call waits for another call's request: once for the page, once for the attributes of its entries.
const WAITS_MAX: u32 = 2;

/// Its [views](DirectoryCache::view) share all state.
#[derive(Clone)]
pub(crate) struct DirectoryCache {
    client: Client,
    context: Arc<Context>,
    attributes: Arc<AttributeCache>,
    data: Arc<DataCache>,
    pub(crate) pages: Arc<Pages>,
    /// Opens in flight, by directory and name.
    opening: SingleFlight<(u128, Bytes), ()>,
    /// Directory pages that are being fetched or revalidated, by directory, cookie and user.
    listing: SingleFlight<(u128, u64, u64), ()>,
    /// A client has begun a listing since a check last carried a page. So at most one is fetched in vain for each listing.
    has_listed: Arc<AtomicBool>,
}

impl DirectoryCache {
    pub(crate) fn new(context: Arc<Context>, attributes: Arc<AttributeCache>, data: Arc<DataCache>) -> Self {
        let pages = Arc::new(Pages::new(context.options().page_bytes_max()));
        let (opening, listing) = (SingleFlight::default(), SingleFlight::default());
        Self { client: Client::Reader, context, attributes, data, pages, opening, listing, has_listed: Arc::default() }
    }

    /// The same cache for another kind of client.
    pub(crate) fn view(&self, client: Client) -> Self {
        Self { client, ..self.clone() }
    }

    /// [`Operation::Attributes`] for this client.
    #[inline]
    pub(crate) fn stat(&self) -> Operation {
        self.attributes.stat(self.client)
    }

    /// [`Operation::Ask`] for this client.
    #[inline]
    pub(crate) fn ask(&self) -> Operation {
        Operation::Ask(self.context.rank(self.client))
    }

    /// What a call of this client needs an entry for.
    #[inline]
    pub(crate) fn operation(&self, purpose: Use) -> Operation {
        match purpose {
            Use::Held => Operation::Read,
            Use::Data => Operation::Data,
            Use::Reread => Operation::Reread,
            Use::Attributes => self.stat(),
            Use::Ask => self.ask(),
            Use::Open => Operation::Open { is_whole: false },
            Use::OpenToWrite => Operation::OpenToWrite,
            Use::Exact => Operation::Exact,
        }
    }

    /// [`Operation::StatelessOpen`] for a user of this client.
    pub(crate) fn stateless_open(
        &self,
        user: &Credentials,
        file: &CachedFile,
        state: &FileState,
        now: Instant,
    ) -> Operation {
        let is_writer = self.context.rank(self.client) == Client::Writer;
        self.data.stateless_open(file, state, is_writer && self.attributes.may_modify(user, file, state, now))
    }

    /// [`Operation::StatelessOpen`] for another cache. Any of its users may build on the answer.
    pub(crate) fn open_by_cache(&self, file: &CachedFile, state: &FileState) -> Operation {
        self.data.stateless_open(file, state, self.context.rank(self.client) == Client::Writer)
    }

    /// What a user of this client counts as in a listing over NFSv3.
    pub(crate) fn nfs3_reader<'a>(&self, user: &'a Credentials) -> Reader<'a> {
        match (self.context.policy().consistency, self.context.rank(self.client)) {
            (Consistency::Scratch, Client::Writer) => Reader::Nfs3(user),
            _ => Reader::Client,
        }
    }

    /// Passes the requested entries to `sink`. Returns `true` at the end of the directory.
    pub(crate) async fn read_directory(
        self: &Arc<Self>,
        user: &Credentials,
        dir: &Arc<CachedFile>,
        request: ListRequest<'_>,
        sink: EntrySink<'_>,
    ) -> Result<bool, SourceError> {
        lookup::must_be_directory(dir)?;
        let began = Instant::now();
        let access = self.attributes.access(user, dir, self.stat(), began).await?;
        if !access.read {
            return Err(SourceError::Errno(libc::EACCES));
        }
        let who = digest(user);
        if self.attributes.revalidate(user, dir, self.stat(), began).await?.is_stale {
            return self.list_stale((who, dir), request, sink);
        }
        let ListRequest { cookie, limits: ListLimits { entries: max, bytes }, reader, opened } = request;
        let opened = opened.filter(|_| self.attributes.needs_check(dir, self.ask()));
        self.has_listed.fetch_or(opened.is_some() && cookie == 0, Relaxed);
        let want_files = reader.is_some();
        // Entries beyond what fits in the reply would be resolved in vain.
        let likely = (bytes / ENTRY_BYTES).max(REVALIDATE_MAX);
        let (mut cookie, mut taken) = (cookie, 0);
        let (mut has_vanished, mut outdated) = (false, None);
        let mut waits = if self.context.policy().consistency != Consistency::Strict { WAITS_MAX } else { 0 };
        loop {
            let limit = likely.min(max - taken).max(1);
            let mut cached = self.part_now((who, dir), cookie, limit, (self.stat(), began));
            let mut invalid = match (&cached, reader) {
                (Some((resolved, _)), Some(reader)) => self.invalid_entries(resolved, reader, began),
                _ => InvalidEntries::default(),
            };
            if let Some(opened) = opened {
                // An entry that the rule would revalidate still serves the call since whose beginning it was requested.
                let is_proven = |(index, file): (usize, &Arc<CachedFile>)| {
                    let since = if invalid.indices.binary_search(&index).is_ok() { began } else { opened };
                    let state = file.state();
                    state.has_names() && state.asked >= Some(since)
                };
                outdated = cached.take_if(|(page, _)| !page.files().all(is_proven)).map(|(page, _)| page).or(outdated);
                invalid = InvalidEntries::default();
            }
            // Fetching the page again is cheaper than revalidating many entries, unless it is listed repeatedly.
            let is_cheap = |resolved: &ResolvedPage| {
                invalid.targets.is_empty()
                    || (invalid.targets.len() <= REVALIDATE_MAX || self.is_relisted(resolved))
                        && !self.is_worth_relisting(resolved, &invalid)
            };
            if let Some((resolved, _)) = cached.take_if(|(resolved, _)| has_vanished || !is_cheap(resolved)) {
                outdated = Some(resolved);
            }
            let was_cached = cached.is_some();
            let (needs_request, mut leader) = (if was_cached { !invalid.targets.is_empty() } else { taken == 0 }, None);
            if needs_request && waits > 0 {
                let flight;
                (flight, leader) = self.listing.join((dir.key(), cookie, who));
                if leader.is_none() {
                    // The result is not shared: each caller checks the cached page against its own start time.
                    let _ = tokio::time::timeout(FOLLOWER_WAIT, flight).await;
                    waits -= 1;
                    continue;
                }
            }
            let FetchedPage { page: resolved, version_id, is_fresh } = match cached {
                Some((page, version_id)) => {
                    self.context.counters.page_hits.increment(1);
                    FetchedPage { page, version_id: Some(version_id), is_fresh: false }
                }
                // One page from the source is enough for one call.
                None if taken > 0 => return Ok(false),
                None => match self.fetch_page(&for_client(user), dir, (cookie, bytes), want_files).await {
                    Err(SourceError::Stale) if let Some(page) = outdated => {
                        return self.list_removed(&page, want_files, sink);
                    }
                    Err(SourceError::Unavailable) => return self.list_stale((who, dir), request, sink),
                    fetched => fetched?,
                },
            };
            let fresh = if was_cached {
                self.fetch_attributes(&for_client(user), &invalid).await
            } else {
                Some(FreshAttributes::new())
            };
            drop(leader);
            has_vanished = fresh.is_none();
            // The name of a vanished entry may lead to another object by now, so only the source can list the page.
            let Some(fresh) = fresh else { continue };
            if want_files {
                resolved.load_handles();
            }
            let mut invalid = invalid.indices.into_iter().peekable();
            for entry in resolved.entries() {
                let (index, next) = (entry.index, entry.cookie);
                // All entries that are not in `invalid` were validated earlier in this call.
                let validity = match was_cached && invalid.next_if_eq(&index).is_none() {
                    true => EntryValidity::Validated,
                    false => EntryValidity::Unchecked { is_fresh, fresh: &fresh },
                };
                if taken == max || self.list_entry(entry, want_files, validity, sink).is_break() {
                    self.cache_rest((who, dir), (version_id, cookie), &resolved, index);
                    return Ok(false);
                }
                taken += 1;
                cookie = next;
            }
            match resolved.rest() {
                Some(index) => self.cache_rest((who, dir), (version_id, cookie), &resolved, index),
                None if resolved.page.eof => return Ok(true),
                // The page may end with silly-rename entries, which are hidden.
                None => cookie = resolved.page.last,
            }
        }
    }

    /// Lists a cached page while the source is unreachable, if the policy allows it.
    fn list_stale(
        &self,
        (who, dir): (u64, &CachedFile),
        ListRequest { mut cookie, limits, reader, .. }: ListRequest<'_>,
        sink: EntrySink<'_>,
    ) -> Result<bool, SourceError> {
        self.attributes.or_stale(dir, self.stat(), SourceError::Unavailable)?;
        let version_id = dir.state().version_id();
        loop {
            let part = self.pages.get((dir.key(), version_id, cookie), who);
            let resolve = |key: Result<u128, _>| {
                key.map_or_else(|error| Some(Err(error)), |key| self.attributes.table.peek(key).map(Ok))
            };
            let page = part.and_then(|part| part.resolve(limits.entries.max(1), resolve));
            let page = page.ok_or(SourceError::Unavailable)?;
            let mut last = cookie;
            for entry in page.entries() {
                let (index, next) = (entry.index, entry.cookie);
                if self.list_entry(entry, reader.is_some(), EntryValidity::Stale, sink).is_break() {
                    self.cache_rest((who, dir), (Some(version_id), last), &page, index);
                    return Ok(false);
                }
                last = next;
            }
            match page.rest() {
                Some(index) => self.cache_rest((who, dir), (Some(version_id), last), &page, index),
                None if page.page.eof => return Ok(true),
                // The page has only hidden entries.
                None if last == cookie => {
                    cookie = page.page.last;
                    continue;
                }
                None => {}
            }
            return Ok(false);
        }
    }

    /// Lists the cached names of a directory that has vanished within its attribute timeout, because Linux does not retry
    /// READDIR. A later call would fail, so this one must reach the end.
    fn list_removed(&self, page: &ResolvedPage, want_files: bool, sink: EntrySink<'_>) -> Result<bool, SourceError> {
        let is_complete = page.rest().is_none()
            && page.page.eof
            && page
                .entries()
                .all(|entry| self.list_entry(entry, want_files, EntryValidity::Invalid, sink).is_continue());
        if is_complete { Ok(true) } else { Err(SourceError::Stale) }
    }

    /// Caches the rest of a page under the cookie at which the next call or iteration continues.
    fn cache_rest(
        &self,
        (who, dir): (u64, &CachedFile),
        at: (Option<u64>, u64),
        resolved: &ResolvedPage,
        index: usize,
    ) {
        if let (Some(version_id), cookie) = at {
            self.pages.insert((dir.key(), version_id, cookie), who, resolved.part_from(index));
        }
    }

    /// The page after `cookie`, for an operator's tree walk. Unless `refetch` is set, a valid cached page is used.
    pub(crate) async fn page_to_walk(
        self: &Arc<Self>,
        user: &Credentials,
        dir: &Arc<CachedFile>,
        cookie: u64,
        refetch: bool,
    ) -> Result<ResolvedPage, SourceError> {
        // Other nodes' objects are not revalidated, because every node walks the tree.
        let is_current = |(page, _): &(ResolvedPage, u64)| {
            let now = Instant::now();
            page.files()
                .filter(|(_, file)| self.context.ownership.is_owner(file.cluster_key()))
                .all(|(_, file)| self.attributes.verdict(file, &file.state(), Operation::Read, now).is_hit())
        };
        match self.page_now(user, dir, cookie).filter(|page| !refetch && is_current(page)) {
            Some((resolved, _)) => Ok(resolved),
            None => Ok(self.fetch_page(&for_client(user), dir, (cookie, PAGE_BYTES), false).await?.page),
        }
    }

    /// The page after `cookie`, for a peer. Waits once for a request of that page that is in flight.
    pub(crate) async fn page_for_peer(
        &self,
        user: &Credentials,
        dir: &Arc<CachedFile>,
        (cookie, bytes): (u64, usize),
    ) -> Result<FetchedPage, SourceError> {
        let cached = || {
            let (page, version_id) = self.page_now(user, dir, cookie)?;
            Some(FetchedPage { page, version_id: Some(version_id), is_fresh: false })
        };
        if let Some(page) = cached() {
            return Ok(page);
        }
        let may_share = self.context.policy().caches_attributes();
        let joined = may_share.then(|| self.listing.join((dir.key(), cookie, digest(user))));
        if let Some((flight, None)) = &joined {
            let _ = tokio::time::timeout(FOLLOWER_WAIT, flight.clone()).await;
            if let Some(page) = cached() {
                return Ok(page);
            }
        }
        self.fetch_page(&for_client(user), dir, (cookie, bytes), false).await
    }

    /// Fetches current attributes from the file owners. `None` if one of the objects has vanished.
    async fn fetch_attributes(
        self: &Arc<Self>,
        ctx: &RequestContext,
        InvalidEntries { targets, is_open, .. }: &InvalidEntries,
    ) -> Option<FreshAttributes> {
        let (mut fresh, mut has_vanished) = (FreshAttributes::new(), false);
        if targets.is_empty() {
            return Some(fresh);
        }
        let stamp = self.attributes.stamp_request();
        let options = LookupOptions { open: *is_open, ..LookupOptions::default() };
        let replies = self.context.remote.lookup_attributes_many(ctx, targets, options).await;
        for reply in replies.unwrap_or_default() {
            match reply.and_then(|reply| reply.object) {
                Ok(object) => {
                    let file = self.attributes.admit(&object.id, &object.attributes, stamp, &object.attributes_from);
                    has_vanished |= !file.state().has_names();
                    fresh.insert(file.key(), object.attributes);
                }
                Err(error) => has_vanished |= matches!(error, SourceError::Stale | SourceError::BadHandle),
            }
        }
        (!has_vanished).then_some(fresh)
    }

    /// The entries of a page that need revalidation for a call at `now`.
    fn invalid_entries(&self, resolved: &ResolvedPage, reader: Reader<'_>, now: Instant) -> InvalidEntries {
        let mut invalid = InvalidEntries::default();

        // The stamp is taken before any entry is checked, so that the next call detects a concurrent change.
        let stamp = self.validation_stamp().filter(|_| matches!(reader, Reader::Client));
        let policy = self.context.policy();
        if stamp.is_some_and(|stamp| resolved.page.is_validated(&resolved.indices(), stamp, now)) {
            return invalid;
        }
        let mut until = now + policy.max_timeout(FileKind::Regular);
        for (index, file) in resolved.files() {
            let state = file.state();
            let operation = self.entry_operation(file, &state, reader, now);
            let need = freshness::need(&state, operation, &policy, false, now);
            if state.has_names() && self.attributes.verdict(file, &state, operation, now).is_hit() {
                until = until.min(state.fresh_until(&policy, need).unwrap_or(now));
            } else {
                invalid.indices.push(index);
                invalid.targets.push(LookupTarget::Object(file.id()));
                invalid.is_open |= need != Freshness::Timeout;
            }
        }
        if let Some(stamp) = stamp.filter(|_| invalid.indices.is_empty()) {
            resolved.page.set_validated(resolved.indices(), stamp, until);
        }
        invalid
    }

    fn entry_operation(&self, file: &CachedFile, state: &FileState, reader: Reader<'_>, now: Instant) -> Operation {
        match (reader, file.kind()) {
            (Reader::Cache, FileKind::Regular) => self.open_by_cache(file, state).unchecked(&self.context.policy()),
            (Reader::Nfs3(user), FileKind::Regular) => {
                Operation::StatelessListing { may_modify: self.attributes.may_modify(user, file, state, now) }
            }
            (Reader::Prefetcher, _) => Operation::Read,
            // The listing itself shows that a link exists.
            (_, FileKind::Symlink) if !self.context.policy().has_recent_attributes() => Operation::Read,
            _ => self.stat(),
        }
    }

    fn validation_stamp(&self) -> Option<ValidationStamp> {
        let ownership = self.context.ownership.stamp()?;
        let (mutation_seq, admitted) = self.attributes.generation();
        Some(ValidationStamp { ownership, mutation_seq, admitted, is_recent: self.need() == Freshness::Recent })
    }

    /// Whether a page is listed from its start within `acregmin` of its fetch. Continuing in the middle of a page does
    /// not count as a repeated listing.
    fn is_relisted(&self, resolved: &ResolvedPage) -> bool {
        resolved.starts_at_first() && resolved.page.age(Instant::now()) < self.context.policy().acregmin
    }

    /// Evicts the pages of these directories.
    pub(crate) fn evict_pages(&self, dirs: &std::collections::HashSet<u128>) {
        self.pages.evict(|dir| dirs.contains(&dir));
    }

    /// A user's cached page and the directory's version ID, if the directory is valid and the page's objects are cached.
    /// Their attributes may need revalidation.
    pub(crate) fn page_now(&self, user: &Credentials, dir: &CachedFile, cookie: u64) -> Option<(ResolvedPage, u64)> {
        self.part_now((digest(user), dir), cookie, usize::MAX, (Operation::Read, Instant::now()))
    }

    /// As [`DirectoryCache::page_now`], for the first `limit` entries and an operation that began at `now`.
    fn part_now(
        &self,
        (who, dir): (u64, &CachedFile),
        cookie: u64,
        limit: usize,
        (operation, now): (Operation, Instant),
    ) -> Option<(ResolvedPage, u64)> {
        let version_id = {
            let state = dir.state();
            if state.changing > 0 || !self.attributes.verdict(dir, &state, operation, now).is_hit() {
                return None;
            }
            state.version_id()
        };
        let part = self.pages.get((dir.key(), version_id, cookie), who)?;
        let is_recent = part.page.age(now) < self.context.policy().acregmin
            && !self.attributes.horizons.covers_all(part.page.requested_at);
        let resolved = part.resolve(limit, |key| match key {
            Ok(key) => self.attributes.table.peek(key).filter(|file| self.is_name_current(file)).map(Ok),
            Err(error) => (is_recent && is_lasting(error)).then_some(Err(error)),
        })?;
        Some((resolved, version_id))
    }

    /// Fetches and caches a page and its objects. With `needs_fresh`, the attributes of its entries must be current.
    pub(crate) async fn fetch_page(
        &self,
        ctx: &RequestContext,
        dir: &Arc<CachedFile>,
        (cookie, bytes): (u64, usize),
        needs_fresh: bool,
    ) -> Result<FetchedPage, SourceError> {
        self.context.counters.page_misses.increment((ctx.purpose == Purpose::Client).into());
        let verifier = if cookie == 0 { 0 } else { dir.state().verifier() };
        let stamp = self.attributes.stamp_request();
        let (id, ownership) = (dir.id(), &self.context.ownership);
        // A page brings no grants, so its attributes serve later calls only if this node owns all its objects.
        let least = if needs_fresh && ownership.owners() > 1 { FRESH_PAGE_MIN } else { PAGE_BYTES };
        let bytes = u32::try_from(bytes.max(least)).unwrap_or(u32::MAX);
        // The directory's owner may have the page cached, but with outdated attributes for other nodes' files.
        let page = match needs_fresh {
            true => ownership.list_at_source(ctx, &id, (cookie, verifier), bytes).await,
            false => self.context.remote.read_directory(ctx, &id, cookie, verifier, bytes).await,
        };
        // ENOENT is what Linux returns for a removed directory that it still has.
        let page = page.map_err(|error| if error == NO_ENTRY { SourceError::Stale } else { error });
        let mut page = page.map_err(|error| self.attributes.mark_if_stale(dir, error))?;
        if page.fresh {
            self.retry_entries(ctx, dir, &mut page).await;
        }
        // A source that makes no progress would cause an endless loop.
        if !page.eof && page.entries.last().is_none_or(|last| last.cookie == cookie) {
            return Err(SourceError::Errno(libc::EIO));
        }
        let current = {
            let mut state = dir.state();
            state.cold_mut().verifier = page.verifier;
            // Keep the grant, which is stronger than the source's reply, if both show the same version and the grant
            // has been valid since before the request.
            let is_granted = needs_fresh
                && state.grant != 0
                && state.asked.is_some_and(|validated_at| validated_at <= stamp.at)
                && self.attributes.is_coherent(dir, &state)
                && version_of(&state.attributes) == version_of(&page.directory);
            if is_granted {
                self.attributes.confirm_grant(dir, &mut state, &page.directory, stamp);
            }
            let current =
                is_granted || self.attributes.observe(dir, &mut state, (&page.directory, stamp), &page.directory_from);
            // A page that the directory's owner has cached may be another user's.
            let is_complete = current && page.fresh && state.changing == 0 && state.version.is_stable();
            if is_complete && self.context.policy().lookupcache == LookupCache::All {
                state.add_listed_page(digest(&ctx.user), cookie, &page);
            }
            current.then_some(state.version_id())
        };
        self.attributes.make_room_for_names(dir);
        let is_fresh = page.fresh;
        let page = self.resolve_page(dir, cookie, page, stamp, current);
        if let Some(version_id) = current {
            self.pages.insert((dir.key(), version_id, cookie), digest(&ctx.user), page.part_from(0));
        }
        Ok(FetchedPage { page, version_id: current, is_fresh })
    }

    /// Looks up the entries again for which the source returned an error that says nothing about the name: a delay, or
    /// the loss of an object that was replaced during the listing.
    async fn retry_entries(&self, ctx: &RequestContext, dir: &CachedFile, page: &mut Page) {
        let failed: Vec<_> = page
            .entries
            .iter_mut()
            .filter(|entry| entry.object.as_ref().is_err_and(|error| !is_lasting(*error)))
            .collect();
        if failed.is_empty() {
            return;
        }
        let targets: Vec<_> = failed.iter().map(|entry| LookupTarget::Name(dir.id(), entry.name.clone())).collect();
        let replies = self.context.ownership.lookup_at_source(ctx, &targets, LookupOptions::default());
        let Ok(Ok(replies)) = tokio::time::timeout(RETRY_WAIT, replies).await else { return };
        for (entry, reply) in failed.into_iter().zip(replies) {
            entry.object = reply.and_then(|reply| reply.object);
        }
    }

    fn resolve_page(
        &self,
        dir: &CachedFile,
        cookie: u64,
        page: Page,
        stamp: RequestStamp,
        current: Option<u64>,
    ) -> ResolvedPage {
        let resolved = CachedDirPage::resolve(dir, page, stamp.at, |entry| {
            let info = entry.object.as_ref().map_err(|error| *error)?;
            Ok((self.cache_entry(dir, &entry.name, info, stamp, current), info.attributes.clone()))
        });
        {
            let mut state = dir.state();
            let cold = state.cold_mut();
            if let Some(listing) = Listing::add(&cold.listing, cookie, &resolved.page) {
                cold.listing = listing;
            }
        }
        // Each object records its index in the page, by which the prefetcher finds its siblings.
        for (index, file) in resolved.files() {
            file.state().set_listed(Arc::downgrade(&resolved.page), u32::try_from(index).unwrap_or(u32::MAX));
        }
        resolved
    }

    /// Passes a directory entry to `sink`, with the current attributes of its object.
    #[inline(always)]
    fn list_entry(
        &self,
        entry: ResolvedEntry<'_>,
        want_files: bool,
        validity: EntryValidity<'_>,
        sink: EntrySink<'_>,
    ) -> ControlFlow<()> {
        let (cookie, name) = (entry.cookie, entry.name);
        let file = match entry.object {
            Ok(file) => file,
            Err(error) => {
                return sink(DirectoryEntry {
                    cookie,
                    name,
                    fileid: 0,
                    kind: None,
                    file: want_files.then_some(Err(error)),
                });
            }
        };
        // The handle is copied first, because moving bytes that have just been written stalls the processor.
        let mut handle = SourceHandle::new(&[]).expect("an empty handle fits");
        handle.set(if want_files { file.handle_bytes() } else { &[] }).expect("the bytes came from a valid handle");
        let (state, kind) = (file.state(), Some(file.kind()));
        let fileid = state.attributes.mounted_on_fileid;
        let is_valid = !state.gone && !self.attributes.is_expired(&state);
        // Without attributes the name is still listed, and the client requests them separately.
        let attributes = match validity {
            _ if !want_files => None,
            EntryValidity::Invalid => None,
            EntryValidity::Stale => {
                self.attributes.answers_in_outage(file, &state, self.stat()).then_some(&state.attributes)
            }
            EntryValidity::Validated if is_valid => Some(&state.attributes),
            _ if is_valid && self.attributes.is_coherent(file, &state) => Some(&state.attributes),
            EntryValidity::Unchecked { is_fresh, fresh } => {
                fresh.get(&file.key()).or(entry.reply_attributes.filter(|_| is_fresh))
            }
            EntryValidity::Validated => None,
        };
        let Some(attributes) = attributes else {
            drop(state);
            let file = want_files.then_some(Err(SourceError::Unavailable));
            return sink(DirectoryEntry { cookie, name, fileid, kind, file });
        };
        let attributes = self.attributes.client_attributes(&state, attributes);
        drop(state);
        let id = ObjectId { fsid: file.fsid(), handle };
        sink(DirectoryEntry { cookie, name, fileid, kind, file: Some(Ok(EntryObject::Told { id, attributes })) })
    }
}

/// Whether the error of a directory entry will be the same when the name is looked up.
fn is_lasting(error: SourceError) -> bool {
    matches!(error, SourceError::MOVED | SourceError::Errno(libc::EACCES | libc::EPERM))
}
