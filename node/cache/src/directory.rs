//! Listings: pages as the source gave them, kept as long as the directory's names and the entries' attributes hold.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Instant,
};

use forebay_vfs::{
    Credentials, DirectoryEntry, EntryObject, FileAttributes, FileKind, SourceError,
    remote::Page,
    volume::{EntrySink, ListLimits, Object},
};

use super::{
    CachedFile, CachedSource, Need, Place, Want,
    file::Asked,
    for_client,
    page::{KeptPage, Listing, Since},
    policy::{Consistency, version_of},
    resolved::{ResolvedEntry, ResolvedPage},
};

/// What is asked of the source at once, at least: a client that asks for less gets it from there.
const PAGE_BYTES: usize = 256 << 10;

/// How objects are now, by their keys.
type News = std::collections::HashMap<u128, FileAttributes>;

/// A page to tell a client of.
pub(super) struct FetchedPage {
    pub(super) page: ResolvedPage,
    /// What it is cached under; `None`: the directory has changed since.
    pub(super) content: Option<u64>,
    /// What it says of its objects is news.
    pub(super) is_fresh: bool,
}

/// Entries of which it is not known how they are now: their places in their page, and what to ask about.
#[derive(Default)]
struct Unknown {
    places: Vec<usize>,
    files: Vec<Place>,
}

/// Why an entry may be told as its object is known.
#[derive(Clone, Copy)]
enum Telling<'a> {
    /// It was just seen that it may.
    AsKnown,
    /// That is yet to be seen; if it may not, then as the page says if it is fresh, or as owners say.
    Judged { is_fresh: bool, news: &'a News },
}

/// Bytes on the wire that entries with their attributes take at least, nearly always.
const ENTRY_BYTES: usize = 200;
/// Entries of a page about which owners are asked; of more the page is asked for anew when it is first listed.
const ASKED_SINGLY: usize = 64;
/// A page that is to be told once is no larger than the client's call, but for a few entries.
const FRESH_MIN: usize = 16 << 10;
/// How often a call waits for another's question: for the page, then for what owners say of its entries.
const WAITS_MAX: u32 = 2;

impl CachedSource {
    /// Entries after `cookie` into `sink`, at most `max` and about `bytes`; `true` if the end was reached. Without
    /// `want_files` only names are told.
    pub async fn read_directory(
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
        let may = self.access(user, dir).await?;
        if !may.read {
            return Err(SourceError::Errno(libc::EACCES));
        }
        // Who may not search is told names and no more, by the source itself; that is nothing to share with others.
        let shared = may.execute;
        self.refresh(user, dir, Need::Window).await?;
        let ListLimits { entries: max, bytes } = limits.into();
        // What else a page has would be looked up in vain.
        let likely = (bytes / ENTRY_BYTES).max(ASKED_SINGLY);
        let (mut cookie, mut taken) = (cookie, 0);
        let mut waits = if shared && self.policy().consistency != Consistency::Strict { WAITS_MAX } else { 0 };
        loop {
            // In a cluster owners are asked about a page's entries together.
            let fit = if taken < likely && self.shared.is_none() { (likely - taken).max(ASKED_SINGLY) } else { likely };
            let known = if shared { self.part_now(dir, cookie, fit.min(max - taken).max(1)) } else { None };
            let unknown = match &known {
                Some((resolved, _)) if want_files => self.unknown(resolved),
                _ => Unknown::default(),
            };
            // Of many entries it is cheaper to ask for the page anew than for each how it is now, unless it is told
            // again and again.
            let is_cheap =
                |resolved: &ResolvedPage| unknown.files.len() <= ASKED_SINGLY || self.is_told_again(resolved);
            let known = known.filter(|(resolved, _)| is_cheap(resolved));
            let was_known = known.is_some();
            let (asks, mut turn) = (if was_known { !unknown.files.is_empty() } else { taken == 0 }, None);
            if asks && waits > 0 {
                turn = self.listing.take((dir.key(), cookie)).await;
                if turn.is_none() {
                    waits -= 1;
                    continue;
                }
            }
            let FetchedPage { page: resolved, content, is_fresh } = match known {
                Some((page, content)) => {
                    self.counters.page_hits.increment(1);
                    FetchedPage { page, content: Some(content), is_fresh: false }
                }
                // One page from the source is enough for one call.
                None if taken > 0 => return Ok(false),
                None => self.page(user, dir, (cookie, bytes), shared, want_files).await?,
            };
            let news = if is_fresh { News::new() } else { self.news_of(user, &unknown.files).await };
            drop(turn);
            let mut unknown = unknown.places.into_iter().peekable();
            for entry in resolved.entries() {
                let (place, next) = (entry.place, entry.cookie);
                // Of all others it was seen a moment ago, in this very call, that they may be told.
                let told = match was_known && unknown.next_if_eq(&place).is_none() {
                    true => Telling::AsKnown,
                    false => Telling::Judged { is_fresh, news: &news },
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
                // Names at the end may be hidden.
                None => cookie = resolved.page.last,
            }
        }
    }

    /// Remembers where the next call, or the next look, goes on in a page.
    fn keep_rest(&self, dir: &CachedFile, at: (Option<u64>, u64), resolved: &ResolvedPage, place: usize) {
        if let (Some(content), cookie) = at {
            self.pages.insert((dir.key(), content, cookie), resolved.kept(place));
        }
    }

    /// The page after `cookie` for whoever walks the tree on the operator's behalf: without `ask` from what is known,
    /// if that holds.
    pub(super) async fn page_to_walk(
        self: &Arc<Self>,
        user: &Credentials,
        dir: &Arc<CachedFile>,
        cookie: u64,
        ask: bool,
    ) -> Result<ResolvedPage, SourceError> {
        match self.page_now(dir, cookie).filter(|_| !ask) {
            Some((resolved, _)) => Ok(resolved),
            None => {
                let shared = self.access(user, dir).await?.execute;
                Ok(self.page(user, dir, (cookie, PAGE_BYTES), shared, false).await?.page)
            }
        }
    }

    /// How objects are now, as their owners say.
    async fn news_of(self: &Arc<Self>, user: &Credentials, places: &[Place]) -> News {
        let mut news = News::new();
        if places.is_empty() {
            return news;
        }
        let asked = self.asking();
        let Ok(all) = self.remote.lookup_attributes_many(&for_client(user), places, Want::default()).await else {
            return news;
        };
        for object in all.into_iter().filter_map(|seen| seen.and_then(|seen| seen.object).ok()) {
            let file = self.admit(&object.id, &object.attributes, asked, &object.attributes_from);
            news.insert(file.key(), object.attributes);
        }
        news
    }

    /// In a cluster: those of a page's entries of which it is not known how they are now.
    fn unknown(&self, resolved: &ResolvedPage) -> Unknown {
        let mut unknown = Unknown::default();
        if self.shared.is_none() {
            return unknown;
        }
        // Before any is looked at: what happens meanwhile is seen the next time.
        let (since, now, policy) = (self.since(), Instant::now(), self.policy());
        if since.is_some_and(|since| resolved.page.is_quiet(&resolved.places(), since, now)) {
            return unknown;
        }
        let mut until = now + policy.longest_window(FileKind::Regular);
        for (place, file) in resolved.files() {
            let state = file.state();
            if self.holds(file, &state, Need::Window, now) {
                until = until.min(state.believed_until(&policy).unwrap_or(now));
            } else {
                unknown.places.push(place);
                unknown.files.push(Place::Object(file.id()));
            }
        }
        if let Some(since) = since.filter(|_| unknown.places.is_empty()) {
            resolved.page.set_quiet(resolved.places(), since, until);
        }
        unknown
    }

    /// What must be the same for objects to be told later as they may be told now.
    fn since(&self) -> Option<Since> {
        let moment = self.shared.as_ref()?.coherence().moment()?;
        Some(Since {
            moment,
            changes: self.changes.load(Ordering::Acquire),
            admitted: self.admitted.load(Ordering::Acquire),
        })
    }

    /// Whether a page is told from its start before the source would be asked about its files again. What a call left
    /// of one that has just come is no second listing.
    fn is_told_again(&self, resolved: &ResolvedPage) -> bool {
        resolved.is_whole() && resolved.page.age(Instant::now()) < self.policy().acregmin
    }

    /// Lets go of the listings of these directories.
    pub(super) fn forget_pages(&self, dirs: &std::collections::HashSet<u128>) {
        self.pages.retain(|(dir, _, _), _| !dirs.contains(dir));
    }

    /// A page that may be told without a question, and the content it is kept under: its names still hold, and its
    /// objects are known.
    pub(super) fn page_now(&self, dir: &CachedFile, cookie: u64) -> Option<(ResolvedPage, u64)> {
        self.part_now(dir, cookie, usize::MAX)
    }

    /// The same of a page's first `most` entries.
    fn part_now(&self, dir: &CachedFile, cookie: u64, most: usize) -> Option<(ResolvedPage, u64)> {
        let now = Instant::now();
        let content = {
            let state = dir.state();
            if state.changing > 0 || !self.holds(dir, &state, Need::Window, now) {
                return None;
            }
            state.content()
        };
        let kept = self.pages.get(&(dir.key(), content, cookie))?;
        let (policy, is_shared) = (self.policy(), self.shared.is_some());
        let young = kept.page.age(now) < policy.acregmin;
        let resolved = kept.resolve(most, |key| match key {
            Err(error) => (is_shared || young).then_some(Err(error)),
            Ok(key) => {
                let file = self.table.peek(key)?;
                // In a cluster, what is said of entries is asked of their owners, if it is wanted.
                let may_tell = is_shared || {
                    let state = file.state();
                    // After a change of ours nobody has said how it is.
                    let is_known = !state.gone && state.asked.is_some();
                    is_known && (young || state.is_fresh(&policy, Need::Window, now))
                };
                may_tell.then_some(Ok(file))
            }
        })?;
        Some((resolved, content))
    }

    /// A page from the source, whose objects become known. `fresh`: what it says of them must be news.
    pub(super) async fn page(
        &self,
        user: &Credentials,
        dir: &Arc<CachedFile>,
        (cookie, bytes): (u64, usize),
        shared: bool,
        fresh: bool,
    ) -> Result<FetchedPage, SourceError> {
        self.counters.page_misses.increment(1);
        let verifier = if cookie == 0 { 0 } else { dir.state().verifier() };
        let asked = self.asking();
        // The owner may have a page, but what that says of other nodes' files is old.
        let direct = self.shared.as_ref().filter(|_| fresh).map(|shared| shared.source.direct());
        let (remote, bytes) = match direct {
            Some(direct) => (direct, bytes.max(FRESH_MIN)),
            None => (&self.remote, bytes.max(PAGE_BYTES)),
        };
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
        let page = remote.read_directory(&for_client(user), &dir.id(), cookie, verifier, bytes).await;
        let page = page.map_err(|error| self.lost(dir, error))?;
        // A source that does not get on would be asked for ever.
        if !page.eof && page.entries.last().is_none_or(|last| last.cookie == cookie) {
            return Err(SourceError::Errno(libc::EIO));
        }
        let current = {
            let mut state = dir.state();
            state.more_mut().verifier = page.verifier;
            // What the owner lets this node believe says more than the source's answer, if both are the same and it
            // held all along since before the page was asked for.
            let is_known = direct.is_some()
                && state.grant != 0
                && state.asked.is_some_and(|known| known <= asked.at)
                && self.may_tell(dir, &state)
                && version_of(&state.attributes) == version_of(&page.directory);
            let current = is_known || self.observe(dir, &mut state, (&page.directory, asked), &page.directory_from);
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
        asked: Asked,
        current: Option<u64>,
    ) -> ResolvedPage {
        let resolved = KeptPage::resolve(page, asked.at, |entry| {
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
        // Each file learns where it stands, so that its opening tells of its neighbours'.
        for (place, file) in resolved.files().filter(|(_, file)| file.kind() == FileKind::Regular) {
            file.state().set_listed(Arc::downgrade(&resolved.page), u32::try_from(place).unwrap_or(u32::MAX));
        }
        resolved
    }

    /// An entry with what is known of its object now.
    #[inline(always)]
    fn entry(
        &self,
        entry: ResolvedEntry<'_>,
        want_files: bool,
        telling: Telling<'_>,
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
            Telling::AsKnown if is_there => Ok(&state.attributes),
            _ if is_there && (self.shared.is_none() || self.may_tell(file, &state)) => Ok(&state.attributes),
            Telling::Judged { is_fresh, news } => {
                let told = entry.told.filter(|_| is_fresh || self.shared.is_none());
                news.get(&file.key()).or(told).ok_or(SourceError::Unavailable)
            }
            // Its owner did not say how it is now: the client asks about this one by itself.
            Telling::AsKnown => Err(SourceError::Unavailable),
        };
        let told = match told {
            Err(_) if state.gone => Err(SourceError::Stale),
            Err(_) if self.shared.is_none() => Ok(&state.attributes),
            told => told,
        };
        let file = told.map(|told| EntryObject::Told { id: file.id(), attributes: self.to_tell(&state, told.clone()) });
        DirectoryEntry { cookie, name, fileid, kind, file: Some(file) }
    }
}
