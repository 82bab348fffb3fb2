//! "The next one is used like the last." Fetches for a file or directory what was used of its last two siblings, and the
//! same for those that [come next](crate::prefetch::series).

use std::{sync::Arc, time::Instant};

use bytes::Bytes;
use forebay_vfs::{Credentials, FileKind};
use futures_util::future::{BoxFuture, FutureExt as _, join_all};
use quick_cache::unsync::Cache;

use super::Prefetcher;
use crate::{
    LookupCache,
    directory::CachedName,
    file::{CachedFile, Needs},
    key::Key,
    prefetch::{
        footprint::Footprint,
        ledger::{CALL_COST, Item, Mechanism, Price},
        series::{Entry, Next, Order, Series},
    },
    speculative,
};

/// The number of directories whose series are followed, and of objects whose names are kept.
const SERIES_MAX: usize = 512;
const NAMES_MAX: usize = 4_096;
/// The names in one directory, and the levels of directories, that a footprint has at most.
const BELOW_MAX: usize = 8;
const LEVELS_MAX: usize = 3;
/// Large files and directories are prefetched this many for each step so far, up to the maximum. Their data is what is
/// spare in this many round trips, or that of two.
const AHEAD_PER_STEP: usize = 4;
const AHEAD_MAX: usize = 32;
const AHEAD_ROUND_TRIPS: u64 = 3;
/// The names in one request.
const NAMES_PER_REQUEST: usize = 32;

/// The names that clients have used lately.
pub(super) struct Trail {
    series: Cache<Key, Series>,
    /// The directory and the name by which each object was found.
    names: Cache<Key, (Key, Bytes)>,
    /// The first objects that were found in each directory.
    below: Cache<Key, Vec<(Bytes, Key)>>,
}

impl Trail {
    pub(super) fn new() -> Self {
        // Most exports of a large filer are never used, so the tables start empty.
        fn table<V>(capacity: usize) -> Cache<Key, V> {
            Cache::with_weighter(1, capacity as u64, quick_cache::UnitWeighter)
        }
        Self { series: table(SERIES_MAX), names: table(NAMES_MAX), below: table(NAMES_MAX) }
    }
}

/// An entry of a directory that is expected to be used.
enum Member {
    Known(Key),
    Named(Bytes),
}

/// A use of an object, and what else predicts its siblings.
#[derive(Clone, Copy)]
pub(super) struct Visit {
    pub(super) needs: Needs,
    pub(super) is_late: bool,
    /// The history predicts small files.
    pub(super) follows_history: bool,
}

impl Prefetcher {
    /// Records that a client has found an object by name.
    pub(super) fn on_name(self: &Arc<Self>, user: &Credentials, dir: &CachedFile, name: &[u8], file: &CachedFile) {
        if !self.context.is_prefetching() {
            return;
        }
        let (dir, key) = (Key::from(dir.key()), Key::from(file.key()));
        {
            let trail = &mut self.state.lock().trail;
            if trail.names.peek(&key).is_some_and(|it| it.0 == dir && it.1 == name) {
                return;
            }
            let name = Bytes::copy_from_slice(name);
            trail.names.insert(key, (dir, name.clone()));
            let mut below = trail.below.remove(&dir).map(|(_, below)| below).unwrap_or_default();
            below.extend((below.len() < BELOW_MAX).then_some((name, key)));
            trail.below.insert(dir, below);
        }
        if file.kind() == FileKind::Directory {
            self.follow_series(user, file, Visit { needs: Needs::METADATA, is_late: false, follows_history: false });
        }
    }

    /// Records the first use of a file's data or of a directory, and prefetches what its siblings suggest. Returns whether
    /// it continues a series.
    pub(super) fn follow_series(self: &Arc<Self>, user: &Credentials, file: &CachedFile, visit: Visit) -> bool {
        let (key, listed) = (Key::from(file.key()), file.state().listed());
        let found = self.state.lock().trail.names.get(&key).cloned();
        let as_listed = || listed.as_ref().map(|(page, index)| (page.dir, Bytes::copy_from_slice(page.name(*index))));
        let Some((dir, name)) = found.or_else(as_listed) else { return false };
        let listed = listed.filter(|(page, _)| page.dir == dir);
        // A single use does not pay for sorting a listing.
        let is_first = self.state.lock().trail.series.peek(&dir).is_none_or(Series::is_empty);
        let position = |order| listed.as_ref().and_then(|(page, index)| page.position(*index, order));
        let entry = Entry {
            name,
            key,
            listed: position(&Order::Listed),
            sorted: (!is_first).then(|| position(&Order::Sorted)).flatten(),
        };
        let (examples, next) = {
            let all = &mut self.state.lock().trail.series;
            let mut series = all.remove(&dir).map(|(_, series)| series).unwrap_or_default();
            let used = (
                series.examples(&entry.name).collect::<Vec<_>>(),
                series.on_use(&entry, visit.is_late, Instant::now()),
            );
            all.insert(dir, series);
            used
        };
        let is_in_order = next.as_ref().is_some_and(|next| next.steps > 0);
        let is_small_file = file.kind() != FileKind::Directory && file.is_small();
        let (mut footprint, mut members) = (Footprint::default(), Vec::new());
        if !is_small_file && let [one, other] = examples[..] {
            footprint = self.footprint_of(one, LEVELS_MAX).common(&self.footprint_of(other, LEVELS_MAX));
        }
        footprint.needs = visit.needs;
        let has_footprint = !footprint.ranges.is_empty() || !footprint.below.is_empty();
        let positions = |next: &Next| match has_footprint {
            true => next.first..next.first + self.members_ahead(next, &footprint),
            false if file.kind() == FileKind::Directory || visit.follows_history => 0..0,
            false => next.batch.clone(),
        };
        match (&next, &listed) {
            (Some(next @ Next { order: Order::Numbered(numbering), .. }), _) => {
                members.extend(positions(next).map(|position| Member::Named(numbering.name(position))));
            }
            (Some(next), Some((page, _))) => {
                members.extend(page.keys(&positions(next), &next.order).into_iter().map(Member::Known))
            }
            _ => {}
        }
        if has_footprint || !members.is_empty() {
            let (this, user) = (self.clone(), user.clone());
            tokio::spawn(async move {
                let own = this.attributes.table.peek(key.into()).filter(|_| has_footprint);
                let members = members.into_iter().map(|member| (member, &footprint)).collect();
                let own = own.iter().map(|file| this.fetch_within(&user, file, &footprint, Mechanism::ReadAhead));
                tokio::join!(biased; join_all(own), this.fetch_members(&user, dir, members, Mechanism::Siblings));
            });
        }
        is_in_order
    }

    fn members_ahead(&self, next: &Next, footprint: &Footprint) -> usize {
        let spare = AHEAD_ROUND_TRIPS * self.context.remote.load().spare / footprint.ranges.bytes().max(1);
        (AHEAD_PER_STEP * next.steps as usize).min(AHEAD_MAX).min(spare.max(2) as usize)
    }

    fn footprint_of(&self, key: Key, levels: usize) -> Footprint {
        let Some(file) = self.attributes.table.peek(key.into()) else { return Footprint::default() };
        let ranges = file.state().cold().map(|cold| cold.reads.ranges().clone()).unwrap_or_default();
        let below = self.state.lock().trail.below.peek(&key).filter(|_| levels > 0).cloned().unwrap_or_default();
        let below = below.into_iter().map(|(name, key)| (name, self.footprint_of(key, levels - 1))).collect();
        Footprint { needs: file.marks.used() & Needs::OPEN | Needs::METADATA, ranges, below }
    }

    /// Prefetches entries of a directory, each by its footprint.
    fn fetch_members<'a>(
        self: &'a Arc<Self>,
        user: &'a Credentials,
        dir: Key,
        members: Vec<(Member, &'a Footprint)>,
        mechanism: Mechanism,
    ) -> BoxFuture<'a, ()> {
        async move {
            let table = &self.attributes.table;
            let Some(directory) = table.peek(dir.into()).filter(|_| !members.is_empty()) else { return };
            let names = members.iter().filter_map(|it| if let Member::Named(name) = &it.0 { Some(name) } else { None });
            self.look_up_names(user, &directory, names.collect(), mechanism).await;
            let resolve = |(member, footprint): (Member, &'a Footprint)| match member {
                Member::Known(key) => Some((table.peek(key.into())?, footprint)),
                Member::Named(name) => match self.directories.cached_name(&directory, &name) {
                    CachedName::Positive(file) => Some((file, footprint)),
                    CachedName::Negative | CachedName::Uncached => None,
                },
            };
            let files: Vec<_> = members.into_iter().filter_map(resolve).collect();
            let want = |(file, footprint): &(Arc<CachedFile>, &Footprint)| {
                let has_ranges = !footprint.ranges.is_empty() && !file.is_small();
                let needs = if has_ranges { footprint.needs - Needs::DATA } else { footprint.needs };
                (Key::from(file.key()), self.satisfiable(self.demanded(file, needs)))
            };
            let mut wants: Vec<_> = files.iter().map(want).collect();
            if wants.iter().any(|(_, needs)| needs.has(Needs::FRESH)) {
                wants.insert(0, (dir, Needs::METADATA | Needs::FRESH));
            }
            self.clone().dispatch(user.clone(), mechanism, wants).await;
            join_all(files.iter().map(|(file, footprint)| self.fetch_within(user, file, footprint, mechanism))).await;
        }
        .boxed()
    }

    /// Prefetches the ranges of a large file, or the names in a directory.
    async fn fetch_within(
        self: &Arc<Self>,
        user: &Credentials,
        file: &Arc<CachedFile>,
        footprint: &Footprint,
        mechanism: Mechanism,
    ) {
        if file.kind() == FileKind::Directory {
            let below = footprint.below.iter().map(|(name, below)| (Member::Named(name.clone()), below)).collect();
            return self.fetch_members(user, file.key().into(), below, mechanism).await;
        }
        // Only the file owner's reply makes a version stable.
        if let Some(flight) = self.fetching.get(&file.key()).filter(|_| !file.state().version.is_stable()) {
            let _ = flight.await;
        }
        if file.kind() == FileKind::Regular && !file.is_small() && !self.is_offline(file) {
            self.data.prefetch_ranges(user, file, Some(&footprint.ranges), mechanism);
        }
    }

    /// Caches the dentries of those names that have none, and that a complete listing does not rule out.
    async fn look_up_names(
        self: &Arc<Self>,
        user: &Credentials,
        dir: &Arc<CachedFile>,
        mut names: Vec<&Bytes>,
        mechanism: Mechanism,
    ) {
        let policy = self.context.policy();
        if !policy.caches_attributes() || policy.lookupcache == LookupCache::None {
            return;
        }
        let listing = self.directories.first_page(dir).filter(|page| page.eof);
        let is_unlisted =
            |name: &[u8]| listing.as_ref().is_some_and(|page| (0..page.len()).all(|it| page.name(it) != name));
        names.retain(|name| {
            matches!(self.directories.cached_name(dir, name), CachedName::Uncached) && !is_unlisted(name)
        });
        let (ctx, ledger) = (speculative(user), &self.context.ledger);
        let request = async |names: &[&Bytes]| {
            let (flights, leaders): (Vec<_>, Vec<_>) =
                names.iter().map(|name| self.naming.join((dir.key(), (*name).clone()))).unzip();
            let own =
                names.iter().zip(&leaders).filter(|(_, leader)| leader.is_some()).map(|(name, _)| (*name).clone());
            let own: Vec<Bytes> = own.collect();
            let (calls, cost) = if self.context.is_nfs3 {
                (own.len(), own.len() as u32 * CALL_COST)
            } else {
                (1, CALL_COST + own.len() as u32)
            };
            if !own.is_empty()
                && let Some(_permit) = self.admit(calls).await
                && self.context.issue(user, Item::Name(dir.key().into()), mechanism, Price::of_metadata(cost))
                && self.directories.prefetch_names(&ctx, dir, &own).await
            {
                ledger.record_use([Item::Name(dir.key().into())]);
            }
            drop(leaders);
            join_all(flights).await;
        };
        join_all(names.chunks(NAMES_PER_REQUEST).map(request)).await;
    }
}
