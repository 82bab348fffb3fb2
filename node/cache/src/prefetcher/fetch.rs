//! The prefetcher's requests. It checks what is lacking when a call can be sent, not when the need is predicted, so
//! that it repeats nothing that a client has fetched meanwhile.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
    time::{Duration, Instant},
};

use forebay_store::Fill;
use forebay_vfs::{
    Credentials, FileKind, SourceError,
    remote::{LookupOptions, LookupTarget, SourceCalls as _},
};
use tokio::sync::OwnedSemaphorePermit;

use super::Prefetcher;
use crate::{
    data::Guess,
    directory::relisting_cost,
    file::{CachedFile, Needs, digest},
    freshness::Operation,
    key::Key,
    policy::{REFRESH_SHARE, SMALL_FILE_MAX},
    prefetch::{
        ledger::{CALL_COST, Item, Mechanism, Price, QUEUE_TIMEOUT},
        series::suffix,
    },
    single_flight::Leader,
    speculative,
};

/// The objects in one request for attributes.
const OBJECTS_PER_REQUEST: usize = 32;
/// The small files in one request. Each takes a call.
const FILES_PER_REQUEST: usize = 32;
/// This many entries fit in one page.
const RELIST_MAX: usize = 800;
const LISTING_COST: u32 = 2 * CALL_COST;
/// Files of up to this size may be stored in their inode. A larger one without blocks is sparse or on tape.
const INLINE_MAX: u64 = 4 << 10;

/// An object that is being prefetched. Clients' misses wait until this is dropped.
struct Claim {
    file: Arc<CachedFile>,
    item: Item,
    _leader: Leader<u128, ()>,
    data: Option<Guess>,
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.file.marks.set_fetching(false);
    }
}

type Want = (Arc<CachedFile>, Needs);

/// An object whose attributes or permissions are to be prefetched.
#[derive(Clone)]
struct Revalidation {
    file: Arc<CachedFile>,
    needs: Needs,
    missing: Needs,
}

impl Revalidation {
    /// Whether it serves only the one-second rule, whose uses must pay for it.
    fn is_for_open(&self, mechanism: Mechanism) -> bool {
        let is_lasting = self.file.kind() == FileKind::Directory && self.missing.has(Needs::METADATA);
        self.missing.has(Needs::FRESH) && !is_lasting && mechanism != Mechanism::Refresh
    }
}

impl Prefetcher {
    /// Which of `needs` the cache will not satisfy `margin` from now.
    pub(super) fn missing_needs(&self, user: &Credentials, file: &CachedFile, needs: Needs, margin: Duration) -> Needs {
        let (at, who, mut missing) = (Instant::now() + margin, digest(user), Needs::NONE);
        let needs = self.effective(file, needs);
        let mut check = |need: Needs, is_cached: &dyn Fn() -> bool| {
            if needs.has(need) && !is_cached() {
                missing |= need;
            }
        };
        let state = file.state();
        if !state.has_names() || state.changing > 0 {
            return Needs::NONE;
        }
        let is_hit = |operation| self.attributes.verdict(file, &state, operation, at).is_hit();
        check(Needs::ATTRIBUTES, &|| is_hit(Operation::Read));
        check(Needs::FRESH, &|| match file.kind() {
            FileKind::Directory => is_hit(self.directories.stat()),
            _ => is_hit(self.directories.stateless_open(user, file, &state, at).unchecked(&self.context.policy())),
        });
        check(Needs::ACCESS, &|| state.access(who, self.attributes.access_cutoff(file, at)).is_some());
        if file.kind() == FileKind::Regular && state.attributes.size > 0 {
            check(Needs::DATA, &|| self.data.has_head(file, state.data_id()));
        }
        if file.kind() == FileKind::Directory {
            check(Needs::ALL_NAMES, &|| state.has_all_names(who));
            drop(state);
            check(Needs::LISTING, &|| self.directories.has_listing(user, file));
            check(Needs::FRESH, &|| !needs.has(Needs::LISTING) || self.directories.aged_entries(file, at).is_empty());
        }
        missing
    }

    /// Which of `needs` are worth prefetching.
    fn wanted(&self, user: &Credentials, mechanism: Mechanism, file: &CachedFile, needs: Needs) -> Needs {
        if file.marks.is_stale() {
            return Needs::NONE;
        }
        let policy = self.context.policy();
        let margin = match mechanism {
            // Nothing keeps a directory within the one-second rule while no client uses it.
            Mechanism::Refresh if self.demanded(file, Needs::ATTRIBUTES).has(Needs::FRESH) => return Needs::NONE,
            Mechanism::Refresh => 2 * policy.max_timeout(file.kind()) / REFRESH_SHARE,
            _ => policy.prefetch_margin(file.kind()),
        };
        // The attributes in a listing that is long in advance would expire before their use.
        let is_premature = mechanism == Mechanism::History
            && needs.has(Needs::LISTING)
            && policy.has_recent_attributes()
            && self.directories.page_now(user, file, 0).is_some();
        let needs = if is_premature { needs - Needs::LISTING } else { needs };
        let missing = self.missing_needs(user, file, self.satisfiable(needs), margin);
        if !missing.has(Needs::DATA) {
            return missing;
        }
        let is_volatile = file.state().is_volatile();
        if is_volatile || mechanism == Mechanism::Siblings && self.is_offline(file) { Needs::NONE } else { missing }
    }

    pub(super) fn is_offline(&self, file: &CachedFile) -> bool {
        let attributes = &file.state().attributes;
        attributes.space_used == 0 && attributes.size > INLINE_MAX
    }

    /// Waits until this many speculative calls may be sent. `None` if the prediction should be dropped.
    pub(super) async fn admit(&self, calls: usize) -> Option<OwnedSemaphorePermit> {
        let permit = self.calls.clone().acquire_many_owned(u32::try_from(calls).ok()?);
        tokio::time::timeout(QUEUE_TIMEOUT, permit).await.ok()?.ok().filter(|_| self.context.may_speculate())
    }

    /// Starts the requests for predicted needs: attributes first, and otherwise in the given order.
    pub(super) async fn dispatch(self: Arc<Self>, user: Credentials, mechanism: Mechanism, wants: Vec<(Key, Needs)>) {
        if !self.context.may_speculate() {
            return;
        }
        let (mut merged, mut metadata, mut small) = (HashMap::<Key, Needs>::new(), Vec::new(), Vec::new());
        let (mut large, mut listings) = (Vec::new(), Vec::new());
        for (key, needs) in wants.into_iter().flat_map(|want| self.with_entries(want)) {
            let earlier = merged.entry(key).or_default();
            let needs = needs - std::mem::replace(earlier, *earlier | needs);
            let Some(file) = self.attributes.table.peek(key.into()).filter(|_| !needs.is_empty()) else { continue };
            let missing = self.wanted(&user, mechanism, &file, needs);
            if missing.has(Needs::DATA) && file.is_small() {
                small.push((file, needs));
                continue;
            }
            if missing.has(Needs::DATA) {
                large.push(file.clone());
            }
            if missing.has(Needs::LISTING | Needs::ALL_NAMES) {
                listings.push((file.clone(), needs - Needs::FRESH));
            }
            if missing.has(Needs::OPEN - Needs::DATA) && !file.marks.is_fetching() {
                metadata.push(Revalidation { file, needs: needs & (Needs::OPEN - Needs::DATA), missing });
            }
        }
        self.relist(&user, mechanism, &mut metadata);
        self.revalidate(&user, mechanism, metadata).await;
        for (dir, needs) in listings {
            tokio::spawn(self.clone().fetch_listing(user.clone(), mechanism, dir, needs, 1));
        }
        for file in large {
            self.data.prefetch_ranges(&user, &file, None, mechanism);
        }
        for wants in small.chunks(FILES_PER_REQUEST) {
            let Some(permit) = self.admit(wants.len()).await else { return };
            self.send(&user, mechanism, wants, permit);
        }
    }

    /// Splits the need for a fresh listing into the needs of the directory, of its page and of its entries.
    fn with_entries(&self, (key, needs): (Key, Needs)) -> Vec<(Key, Needs)> {
        let is_fresh_listing = needs.has(Needs::LISTING) && needs.has(Needs::FRESH);
        let Some(dir) = is_fresh_listing.then(|| self.attributes.table.peek(key.into())).flatten() else {
            return vec![(key, needs)];
        };
        let at = Instant::now() + self.context.policy().prefetch_margin(FileKind::Directory);
        let aged = self.directories.aged_entries(&dir, at).into_iter();
        // A check of the directory itself precedes its listing.
        let checked = if self.context.policy().checks_opens { Needs::FRESH } else { Needs::NONE };
        let own = [(key, needs & (Needs::OPEN - checked)), (key, needs - Needs::OPEN)];
        own.into_iter().chain(aged.map(|key| (key, Needs::FRESH))).collect()
    }

    /// Requests attributes and permissions in batches.
    async fn revalidate(self: &Arc<Self>, user: &Credentials, mechanism: Mechanism, mut due: Vec<Revalidation>) {
        // Deducted in the order of the predictions, so that the nearest opens are served first.
        due.retain(|it| !it.is_for_open(mechanism) || self.context.ledger.take_validations(1));
        // A request has one set of options, so the objects that need ACCESS go together.
        due.sort_by_key(|it| !it.missing.has(Needs::ACCESS));
        let sorted: Vec<_> = due.into_iter().map(|it| (it.file, it.needs)).collect();
        for wants in sorted.chunks(OBJECTS_PER_REQUEST) {
            let Some(permit) = self.admit(if self.context.is_nfs3 { wants.len() } else { 1 }).await else { return };
            self.send(user, mechanism, wants, permit);
        }
    }

    /// Lists directories again where that is cheaper than revalidating their objects, and removes those from `due`.
    ///
    /// That pays for an NFSv3 source, which needs a call for each object. It also pays for opens, whose validations
    /// expire too soon to be predicted singly.
    fn relist(self: &Arc<Self>, user: &Credentials, mechanism: Mechanism, due: &mut Vec<Revalidation>) {
        let directory_of = |it: &Revalidation| {
            let is_candidate = !it.missing.has(Needs::ACCESS) && (self.context.is_nfs3 || it.is_for_open(mechanism));
            let state = it.file.state();
            state
                .listed()
                .filter(|_| is_candidate && self.directories.is_revalidated_by_listing(&it.file, &state))
                .map(|(page, _)| page.dir)
        };
        let mut by_directory = HashMap::<Key, Vec<&Revalidation>>::new();
        for it in due.iter() {
            directory_of(it).into_iter().for_each(|dir| by_directory.entry(dir).or_default().push(it));
        }
        let mut listed = HashSet::new();
        for (key, objects) in by_directory {
            let Some(dir) = self.attributes.table.peek(key.into()) else { continue };
            let Some(page) = self.directories.first_page(&dir).filter(|page| page.eof && page.len() <= RELIST_MAX)
            else {
                continue;
            };
            let cost = relisting_cost(page.len());
            let is_for_open = objects.iter().any(|it| it.is_for_open(mechanism));
            if objects.len() < cost
                || !self.may_list(user, &dir)
                || is_for_open && !self.context.ledger.take_validations(cost as u32)
            {
                continue;
            }
            listed.extend(objects.iter().map(|it| it.file.key()));
            // The listing bears the cost.
            let claim = |it: &&Revalidation| {
                self.claim((user, &it.file), Item::Metadata(it.file.key().into()), mechanism, Price::of_metadata(0))
            };
            let claims: Vec<_> = objects.iter().filter_map(claim).collect();
            let (this, user) = (self.clone(), user.clone());
            let mut rest: Vec<_> = objects.into_iter().cloned().collect();
            tokio::spawn(async move {
                this.clone().fetch_listing(user.clone(), mechanism, dir, Needs::FRESH, 1).await;
                claims.into_iter().for_each(|claim| claim.file.marks.reset());
                // The listing may have been refused, or may have come without attributes.
                rest.retain(|it| !this.missing_needs(&user, &it.file, it.missing, Duration::ZERO).is_empty());
                this.revalidate(&user, mechanism, rest).await;
            });
        }
        due.retain(|it| !listed.contains(&it.file.key()));
    }

    /// Whether the cached permissions let a user list a directory, and the listing would stay valid.
    fn may_list(&self, user: &Credentials, dir: &CachedFile) -> bool {
        self.attributes
            .access_now(user, dir, Operation::Read, Instant::now())
            .is_some_and(|access| access.read && access.execute)
            && dir.state().version.is_stable()
    }

    /// Registers a prefetch, unless one is in flight for the object or the allowance does not cover it.
    fn claim(
        &self,
        (user, file): (&Credentials, &Arc<CachedFile>),
        item: Item,
        mechanism: Mechanism,
        price: Price,
    ) -> Option<Claim> {
        let leader = self.fetching.join(file.key()).1.filter(|_| self.context.issue(user, item, mechanism, price))?;
        file.marks.set_fetching(true);
        Some(Claim { file: file.clone(), item, _leader: leader, data: None })
    }

    /// Sends one request for the objects that still lack something.
    fn send(self: &Arc<Self>, user: &Credentials, mechanism: Mechanism, wants: &[Want], permit: OwnedSemaphorePermit) {
        let (mut claims, mut options) = (Vec::with_capacity(wants.len()), LookupOptions::default());
        for (file, needs) in wants {
            let missing = self.wanted(user, mechanism, file, *needs);
            if missing.is_empty() {
                continue;
            }
            let (key, size) = (file.key().into(), file.state().attributes.size);
            let item = if missing.has(Needs::DATA) { Item::Head(key) } else { Item::Metadata(key) };
            let price = match missing.has(Needs::DATA) {
                true if !self.data.may_guess() => continue,
                true => Price::of_small_file(size),
                false => Price::of_metadata(self.cost_of(missing, size)),
            };
            let Some(mut claim) = self.claim((user, file), item, mechanism, price) else { continue };
            if missing.has(Needs::DATA) {
                claim.data = Some(self.data.begin_guess(size));
                self.context.counters.ahead_files.increment(1);
                options.read = options.read.max(size.min(SMALL_FILE_MAX) as u32);
            }
            options.access |= missing.has(Needs::ACCESS | Needs::DATA);
            options.open |= self.effective(file, self.satisfiable(*needs)).has(Needs::FRESH);
            claims.push(claim);
        }
        if claims.is_empty() {
            return;
        }
        let (this, ctx) = (self.clone(), speculative(user));
        tokio::spawn(async move {
            // The dentries of directories expire too, and are renewed in the same request.
            let names: Vec<_> = claims.iter().filter_map(|claim| this.directories.ageing_name(&claim.file)).collect();
            let by_name = names.iter().map(|(dir, name)| LookupTarget::Name(dir.id(), name.clone()));
            let targets: Vec<_> =
                by_name.chain(claims.iter().map(|claim| LookupTarget::Object(claim.file.id()))).collect();
            let stamp = this.attributes.stamp_request();
            let replies = this.context.remote.lookup_attributes_many(&ctx, &targets, options).await;
            drop(permit);
            let mut replies = replies.unwrap_or_default().into_iter();
            for ((dir, name), reply) in names.iter().zip(&mut replies) {
                if let Ok(reply) = reply {
                    let _ = this.directories.cache_lookup(&ctx.user, dir, name, &reply, stamp).await;
                }
            }
            for claim in claims {
                match replies.next().map(|reply| reply.and_then(|reply| reply.object)) {
                    Some(Ok(object)) => {
                        this.data.admit_object(&ctx.user, &object, Some(&claim.file), (stamp, Fill::Guess)).await;
                        claim.file.marks.reset();
                    }
                    // The error is left for a client's own request to find.
                    failed => {
                        if matches!(failed, Some(Err(SourceError::Stale | SourceError::BadHandle))) {
                            claim.file.marks.set_stale();
                        }
                        this.context.ledger.record_failure(claim.item);
                    }
                }
            }
        });
    }

    /// Caches up to `pages` pages of a directory, if the user may list it. With [`Needs::FRESH`], cached ones do not
    /// count.
    pub(super) async fn fetch_listing(
        self: Arc<Self>,
        user: Credentials,
        mechanism: Mechanism,
        dir: Arc<CachedFile>,
        needs: Needs,
        pages: u32,
    ) {
        if !self.wanted(&user, mechanism, &dir, Needs::METADATA).is_empty() {
            if !dir.marks.is_fetching() {
                let Some(permit) = self.admit(1).await else { return };
                self.send(&user, mechanism, &[(dir.clone(), Needs::METADATA)], permit);
            }
            if let Some(flight) = self.fetching.get(&dir.key()) {
                let _ = flight.await;
            }
        }
        if !self.may_list(&user, &dir) {
            return;
        }
        let (ctx, item, mut cookie) = (speculative(&user), Item::Listing(dir.key().into()), 0);
        for _ in 0..pages {
            let Some(_permit) = self.admit(1).await else { return };
            let may_send = || self.context.issue(&user, item, mechanism, Price::of_metadata(LISTING_COST));
            match self.directories.prefetch_page(&ctx, &dir, cookie, needs, may_send).await {
                Ok(Some(next)) => cookie = next,
                Ok(None) => return,
                Err(_) => return self.context.ledger.record_failure(item),
            }
        }
    }

    /// Prefetches the siblings of a file that follow it in its directory page, as far as `budget` reaches. Data is
    /// prefetched only for files with the same suffix.
    pub(super) async fn fetch_siblings(
        self: Arc<Self>,
        user: Credentials,
        (dir, file): (Key, Key),
        needs: Needs,
        mut budget: u32,
    ) {
        let table = &self.attributes.table;
        let (Some(directory), Some(file)) = (table.peek(dir.into()), table.peek(file.into())) else { return };
        if let Some(listing) = self.directories.listing_in_flight(&directory) {
            let _ = listing.await;
        }
        let Some((page, position)) = file.state().listed() else { return };
        let is_alike = |other| !needs.has(Needs::DATA) || suffix(page.name(other)) == suffix(page.name(position));
        let mut wants = Vec::new();
        for other in (position + 1..page.len()).chain(0..position).filter(|other| is_alike(*other)) {
            let Some(sibling) = page.key(other).ok().and_then(|key| table.peek(key)) else { continue };
            let is_candidate = !sibling.marks.is_fetching()
                && !sibling.state().is_mutated()
                && (!needs.has(Needs::DATA) || sibling.kind() == file.kind());
            let missing =
                if is_candidate { self.wanted(&user, Mechanism::Siblings, &sibling, needs) } else { Needs::NONE };
            // A file that was opened within its attribute timeout is unlikely to be opened again next.
            if missing.is_empty() || missing == Needs::FRESH && sibling.marks.used().has(Needs::FRESH) {
                continue;
            }
            let Some(left) = budget.checked_sub(self.cost_of(missing, sibling.state().attributes.size)) else { break };
            budget = left;
            wants.push((sibling.key().into(), needs));
        }
        // A directory that keeps changing would not stay valid.
        if needs.has(Needs::FRESH) && !wants.is_empty() && directory.state().version.is_stable() {
            wants.insert(0, (dir, needs - Needs::DATA));
        }
        self.dispatch(user, Mechanism::Siblings, wants).await;
    }
}
