//! The prefetcher: it watches clients' operations, and fetches in batches what they will need next.
//!
//! [`demand`] reports uses and misses. This module asks the [predictors](crate::prefetch) what they imply, and
//! [`fetch`] makes the requests.
//!
//! Invariants:
//! * A prefetch fills the caches as a client's request would. It never decides what is served.
//! * A prefetch carries the credentials of the user whose operation caused it. After a hit that needs no credentials,
//!   it carries those of the export's latest user.
//! * A repeated hit costs one atomic load. The state is locked only for a miss, or an object's first use after its
//!   validation.

mod demand;
mod facts;
mod fetch;
mod probes;
mod series;

use std::{
    collections::HashMap,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use forebay_vfs::{Credentials, FileKind};
use parking_lot::Mutex;
use quick_cache::unsync::Cache;
use tokio::sync::Semaphore;

use crate::{
    CachedOptions, Consistency,
    attributes::AttributeCache,
    context::{Context, Fact},
    data::DataCache,
    directory::DirectoryCache,
    file::{CachedFile, Freshness, Needs, digest},
    key::Key,
    prefetch::{
        activity::{Activity, Probe},
        history::{History, Outcome, Use},
        ledger::{CALL_COST, Item, Mechanism, Price, data_cost},
        tree::{Step, Walk},
    },
    single_flight::SingleFlight,
};

/// The maximum number of speculative calls in flight, besides read-ahead.
const CALLS_MAX: usize = 64;
/// The number of directories, users, names and walks whose activity is tracked.
const DIRECTORIES_MAX: usize = 4_096;
const USERS_MAX: usize = 256;
const PROBED_NAMES_MAX: usize = 64;
const WALKS_MAX: usize = 16;
/// Resizing empties the history, so it waits for a change by this factor. The exports' shares of memory change often.
const HISTORY_RESIZE_FACTOR: u64 = 4;
/// How long refreshes are collected, so that they share a call.
const REFRESH_DELAY: Duration = Duration::from_millis(10);

/// Its [views](Prefetcher::view) share all state.
#[derive(Clone)]
pub(crate) struct Prefetcher {
    context: Arc<Context>,
    attributes: Arc<AttributeCache>,
    data: Arc<DataCache>,
    directories: Arc<DirectoryCache>,
    /// Prefetches of attributes and small files in flight, by object.
    fetching: SingleFlight<u128, ()>,
    /// The names that are being looked up in many directories.
    probing: SingleFlight<Bytes, ()>,
    /// The lookups of predicted names, by directory.
    naming: SingleFlight<(u128, Bytes), ()>,
    calls: Arc<Semaphore>,
    /// No other lock is taken while this one is held.
    state: Arc<Mutex<State>>,
}

/// Users are identified by their digests.
struct State {
    history: History,
    trail: series::Trail,
    activity: Cache<Key, Activity>,
    walks: HashMap<u64, Walk>,
    probes: Cache<Bytes, Probe>,
    users: Cache<u64, Credentials>,
    last_user: Option<Credentials>,
    /// How often a user has missed a fact in a directory, and when the page of those misses was requested.
    fact_misses: Cache<(Key, Fact, u64), (usize, Instant)>,
    refreshes: HashMap<u64, Vec<(Key, Needs)>>,
}

/// A client's use of an object.
#[derive(Clone, Copy)]
struct Event<'a> {
    /// `None` for operations that need no permission.
    user: Option<&'a Credentials>,
    file: &'a CachedFile,
    /// The directory, if the operation named the object.
    parent: Option<Key>,
    needs: Needs,
    is_miss: bool,
}

/// The history covers half of the objects that the cache can hold: most of the others are only listed, not used.
fn new_history(options: &CachedOptions) -> History {
    History::new(options.objects_max() / 2)
}

/// No timeout, policy or prefetch removes the revalidation of what clients are changing.
fn is_being_changed(file: &CachedFile) -> bool {
    let state = file.state();
    state.changing > 0 || state.epoch > 0 && !crate::policy::is_stable(&state.attributes, crate::wall_clock())
}

impl State {
    fn activity(&mut self, dir: Key, now: Instant, update: impl FnOnce(&mut Activity)) {
        if !self.activity.contains_key(&dir) {
            self.activity.insert(dir, Activity::new(now));
        }
        if let Some(mut activity) = self.activity.get_mut(&dir) {
            activity.touch(now);
            update(&mut activity);
        }
    }
}

impl Prefetcher {
    pub(crate) fn new(
        context: Arc<Context>,
        attributes: Arc<AttributeCache>,
        data: Arc<DataCache>,
        directories: Arc<DirectoryCache>,
    ) -> Self {
        let state = Arc::new(Mutex::new(State {
            history: new_history(&context.options()),
            trail: series::Trail::new(),
            activity: Cache::new(DIRECTORIES_MAX),
            walks: HashMap::new(),
            probes: Cache::new(PROBED_NAMES_MAX),
            users: Cache::new(USERS_MAX),
            last_user: None,
            fact_misses: Cache::new(USERS_MAX),
            refreshes: HashMap::new(),
        }));
        let (fetching, calls) = (SingleFlight::default(), Arc::new(Semaphore::new(CALLS_MAX)));
        Self {
            context,
            attributes,
            data,
            directories,
            fetching,
            probing: SingleFlight::default(),
            naming: SingleFlight::default(),
            calls,
            state,
        }
    }

    /// The same prefetcher for the client of another view of the directories.
    pub(crate) fn view(&self, directories: Arc<DirectoryCache>) -> Self {
        Self { directories, ..self.clone() }
    }

    pub(crate) fn reconfigure(&self, options: &CachedOptions) {
        let (history, mut state) = (new_history(options), self.state.lock());
        let (old, new) = (state.history.capacity(), history.capacity());
        if old.max(new) >= HISTORY_RESIZE_FACTOR * old.min(new) {
            state.history = history;
        }
    }

    /// What it costs to prefetch these needs of an object of `size` bytes.
    fn cost_of(&self, needs: Needs, size: u64) -> u32 {
        match (needs.has(Needs::DATA), self.context.is_nfs3) {
            (true, _) => data_cost(size),
            (false, true) => CALL_COST,
            (false, false) => 1,
        }
    }

    /// The needs that a prefetch can satisfy under the current policy.
    fn satisfiable(&self, needs: Needs) -> Needs {
        if self.context.policy().caches_attributes() { needs } else { needs & Needs::DATA }
    }

    /// `needs`, without [`Needs::FRESH`] if the attribute timeout suffices for this object and client.
    fn effective(&self, file: &CachedFile, needs: Needs) -> Needs {
        // Only a reader under `read-mostly` has it. A small file then needs fresh attributes only while its data is missing.
        let has_timeout = self.directories.need() == Freshness::Timeout
            && (file.kind() == FileKind::Directory || needs.has(Needs::DATA) && file.is_small());
        if has_timeout { needs - Needs::FRESH } else { needs }
    }

    /// The needs of a client's operation. Any use of a directory may have the one-second rule, which a check of the
    /// directory has usually satisfied if the policy has checks.
    fn demanded(&self, file: &CachedFile, needs: Needs) -> Needs {
        let is_directory = file.kind() == FileKind::Directory && needs.has(Needs::ATTRIBUTES);
        let is_fresh = is_directory
            && (needs.has(Needs::LISTING) || !self.context.policy().checks_opens && !is_being_changed(file));
        self.effective(file, if is_fresh { needs | Needs::FRESH } else { needs }) - Needs::CHECK
    }

    #[inline(never)]
    fn on_event(self: &Arc<Self>, event: Event<'_>) {
        let Event { user, file, is_miss, .. } = event;
        let (key, now) = (Key::from(file.key()), Instant::now());
        let (earlier, is_expiring) = (file.marks.add_use(event.needs), file.marks.take_expiring());
        if !self.context.is_prefetching() {
            return;
        }
        let ledger = &self.context.ledger;
        // A miss that joins a prefetch in flight still benefits from it.
        let outcome = match is_miss {
            false => Outcome::Hit,
            true if file.marks.is_fetching() || self.directories.listing_in_flight(file).is_some() => Outcome::Late,
            true => Outcome::Miss,
        };
        let client = user.map(|user| user.machine).unwrap_or_default();
        if outcome == Outcome::Miss {
            ledger.record_failure(Item::Metadata(key));
            let version_id = file.state().data_id();
            if event.needs.has(Needs::DATA) && !self.data.has_head(file, version_id) {
                ledger.record_failure(Item::Head(key));
                if file.is_small() {
                    let size = file.state().attributes.size;
                    ledger.record_miss(client, Price::of_small_file(size));
                }
            }
        }
        if is_miss {
            ledger.record_miss(client, Price::of_metadata(CALL_COST));
        }
        let prefetched_by = ledger.record_use(Item::used_by(key, event.needs));
        let mut needs = self.satisfiable(self.demanded(file, event.needs));
        if needs.has(Needs::FRESH) {
            ledger.record_open();
        }
        let (listed, size) = {
            let state = file.state();
            if needs.has(Needs::ALL_NAMES) && !user.is_some_and(|user| state.has_all_names(digest(user))) {
                needs -= Needs::ALL_NAMES;
            }
            (state.listed(), state.attributes.size)
        };
        if let Some((page, _)) =
            listed.as_ref().filter(|_| prefetched_by.is_some() && file.kind() != FileKind::Directory)
        {
            // A listing may have revalidated the file, and an open by filehandle does not use the directory.
            ledger.record_use([Item::Listing(page.dir)]);
        }
        let Some(acting) = self.acting_user(user) else { return };
        if is_expiring && !earlier.is_empty() {
            self.refresh_soon(&acting, file, earlier);
        }
        if needs.is_empty() || !is_miss && (event.needs - earlier).is_empty() {
            return;
        }
        let used = Use { key, parent: event.parent.unwrap_or(Key::NONE), needs };
        let follows_history = self.follow_history(user, used, outcome, now);
        // Siblings are likely to be used in all the ways in which this file was.
        let like = self.effective(file, needs | self.satisfiable(earlier & Needs::OPEN));
        let visit = series::Visit { needs: like, is_late: outcome == Outcome::Late, follows_history };
        let is_in_series = event.needs.has(Needs::DATA) && self.follow_series(&acting, file, visit);
        if follows_history || is_in_series {
            return;
        }
        if file.kind() == FileKind::Directory && needs.has(Needs::LISTING | Needs::SEARCH) {
            let step = Step {
                dir: key,
                is_listing: needs.has(Needs::LISTING),
                is_predicted: prefetched_by == Some(Mechanism::Tree),
            };
            return self.follow_walk(&acting, file, step, now);
        }
        let was_prefetched = outcome != Outcome::Miss && prefetched_by == Some(Mechanism::Siblings);
        if let Some(dir) = event.parent.or(listed.map(|(page, _)| page.dir)).filter(|_| is_miss || was_prefetched) {
            let mut budget = None;
            self.state
                .lock()
                .activity(dir, now, |it| budget = it.on_file(key, self.cost_of(like, size), is_miss, was_prefetched));
            if let Some(budget) = budget {
                tokio::spawn(self.clone().fetch_siblings(acting, (dir, key), like, budget));
            }
        }
    }

    /// The user on whose behalf to prefetch: the operation's, or else the latest one.
    fn acting_user(&self, user: Option<&Credentials>) -> Option<Credentials> {
        let mut state = self.state.lock();
        if let Some(user) = user.filter(|user| state.last_user.as_ref().is_none_or(|last| !last.is_same_caller(user))) {
            state.users.insert(digest(user), user.clone());
            state.last_user = Some(user.clone());
        }
        state.last_user.clone()
    }

    /// Logs a use and starts what the history predicts. Returns whether the use follows the history.
    fn follow_history(self: &Arc<Self>, user: Option<&Credentials>, used: Use, outcome: Outcome, now: Instant) -> bool {
        let mut state = self.state.lock();
        let Some(prediction) = state.history.on_use(user.map(digest), used, outcome, now) else { return false };
        let Some(user) = state.users.get(&prediction.user).cloned() else { return false };
        drop(state);
        self.start(&user, Mechanism::History, prediction.wants);
        true
    }

    /// Records the lookup of an uncached name, and lists the directory if that is due.
    fn on_name_miss(self: &Arc<Self>, user: &Credentials, dir: &Arc<CachedFile>) {
        let policy = self.context.policy();
        if !self.context.is_prefetching()
            || !policy.caches_attributes()
            || policy.lookupcache == crate::LookupCache::None
        {
            return;
        }
        let mut pages = None;
        self.state.lock().activity(dir.key().into(), Instant::now(), |activity| pages = activity.on_name_miss());
        if let Some(pages) = pages {
            let needs = if policy.lookupcache == crate::LookupCache::All { Needs::ALL_NAMES } else { Needs::SEARCH };
            tokio::spawn(self.clone().fetch_listing(user.clone(), Mechanism::Directory, dir.clone(), needs, pages));
        }
    }

    /// Records that a user has listed or searched a directory.
    fn follow_walk(self: &Arc<Self>, user: &Credentials, dir: &CachedFile, step: Step, now: Instant) {
        let parent = dir.state().listed().map(|(page, _)| page);
        let mut state = self.state.lock();
        let Step { dir: key, is_listing, is_predicted: mut is_walking } = step;
        if is_listing {
            state.activity(key, now, Activity::on_listing);
        }
        if let Some(parent) = &parent {
            state.activity(parent.dir, now, |activity| is_walking |= activity.on_subdirectory(key, is_listing));
        }
        drop(state);
        if !is_walking {
            return;
        }
        let own_page = self.directories.first_page(dir);
        let mut state = self.state.lock();
        state.walks.retain(|_, walk| !walk.is_expired(now));
        if state.walks.len() == WALKS_MAX && !state.walks.contains_key(&digest(user)) {
            return;
        }
        let walk = state.walks.entry(digest(user)).or_insert_with(|| Walk::new(now));
        walk.on_step(step, now);
        let siblings = parent.as_ref().map_or(&[][..], |page| &page.subdirectories);
        let (before, from) = siblings.split_at(siblings.iter().position(|sibling| *sibling == key).unwrap_or(0));
        let children = own_page.iter().flat_map(|page| &page.subdirectories);
        walk.expect(children.chain(from).chain(before).copied());
        let due = walk.take_due();
        drop(state);
        self.continue_walk(user, due);
    }

    /// Lists directories for a user's walk, and then those that are due next.
    fn continue_walk(self: &Arc<Self>, user: &Credentials, due: Vec<Key>) {
        if due.is_empty() {
            return;
        }
        let (this, user) = (self.clone(), user.clone());
        tokio::spawn(async move {
            let permissions = due.iter().map(|key| (*key, Needs::METADATA | Needs::FRESH)).collect();
            this.clone().dispatch(user.clone(), Mechanism::Tree, permissions).await;
            let step = async |key: Key| {
                let mut page = None;
                if let Some(dir) = this.attributes.table.peek(key.into()) {
                    this.clone().fetch_listing(user.clone(), Mechanism::Tree, dir.clone(), Needs::LISTING, 1).await;
                    page = this.directories.first_page(&dir);
                }
                let due = this.state.lock().walks.get_mut(&digest(&user)).map(|walk| {
                    walk.on_listed(page.iter().flat_map(|page| &page.subdirectories).copied());
                    walk.take_due()
                });
                this.continue_walk(&user, due.unwrap_or_default());
            };
            futures_util::future::join_all(due.into_iter().map(step)).await;
        });
    }

    /// Revalidates an object in steady use before it expires.
    fn refresh_soon(self: &Arc<Self>, user: &Credentials, file: &CachedFile, used: Needs) {
        // Another file owner would return what it has cached, unless the request has the one-second rule.
        let fresh = if matches!(self.context.policy().consistency, Consistency::CloseToOpen | Consistency::OneSecond) {
            Needs::FRESH
        } else {
            Needs::NONE
        };
        let needs = self.satisfiable(used & Needs::ACCESS | Needs::ATTRIBUTES | fresh);
        if !needs.has(Needs::FRESH) && !self.context.ownership.is_owner(file.cluster_key()) {
            return;
        }
        let mut state = self.state.lock();
        let queued = state.refreshes.entry(digest(user)).or_default();
        queued.push((file.key().into(), needs));
        if queued.len() == 1 {
            let (this, user) = (self.clone(), user.clone());
            tokio::spawn(async move {
                tokio::time::sleep(REFRESH_DELAY).await;
                let wants = this.state.lock().refreshes.remove(&digest(&user));
                this.dispatch(user, Mechanism::Refresh, wants.unwrap_or_default()).await;
            });
        }
    }

    fn start(self: &Arc<Self>, user: &Credentials, mechanism: Mechanism, wants: Vec<(Key, Needs)>) {
        if !wants.is_empty() {
            tokio::spawn(self.clone().dispatch(user.clone(), mechanism, wants));
        }
    }
}
