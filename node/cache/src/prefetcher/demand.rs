//! The prefetcher's view of clients' operations: it tells hits from misses, lets a miss join a prefetch in flight, and
//! measures the wait.

use std::{
    pin::Pin,
    sync::Arc,
    task::Poll,
    time::{Duration, Instant},
};

use forebay_vfs::{Credentials, SourceError};

use super::{Event, Prefetcher, is_being_changed};
use crate::{
    NO_ENTRY, WaitCause,
    directory::CachedName,
    file::{CachedFile, Needs},
    single_flight::Flight,
};

const SEARCH: Needs = Needs::METADATA.union(Needs::SEARCH);
/// A miss waits for a prefetch for this many round trips plus this time, and then makes its own request. One slow file
/// in a batch must not delay the others.
const JOIN_ROUND_TRIPS: u32 = 3;
const JOIN_SLACK: Duration = Duration::from_millis(100);

impl Prefetcher {
    /// Records an operation that the cache has served.
    #[inline]
    pub(crate) fn on_hit(self: &Arc<Self>, user: Option<&Credentials>, file: &CachedFile, needs: Needs) {
        if !file.marks.is_repeat(needs) {
            self.on_event(Event { user, file, parent: None, needs, is_miss: false });
        }
    }

    /// Records a lookup that the cache has served.
    #[inline]
    pub(crate) fn on_lookup(
        self: &Arc<Self>,
        user: &Credentials,
        (dir, name): (&CachedFile, &[u8]),
        found: Result<&CachedFile, &SourceError>,
    ) {
        let is_missing = matches!(found, Err(&NO_ENTRY));
        if let Some(file) = found.ok().filter(|file| file.marks.used().is_empty()) {
            self.on_name(user, dir, name, file);
        }
        self.on_hit(Some(user), dir, if is_missing { SEARCH | Needs::ALL_NAMES } else { SEARCH });
    }

    /// Records an OPEN by name that the cache has served.
    #[inline]
    pub(crate) fn on_open(self: &Arc<Self>, user: &Credentials, (dir, name): (&CachedFile, &[u8]), file: &CachedFile) {
        self.on_hit(Some(user), dir, SEARCH);
        if !file.marks.is_repeat(Needs::OPEN) {
            self.on_name(user, dir, name, file);
            let parent = Some(dir.key().into());
            self.on_event(Event { user: Some(user), file, parent, needs: Needs::OPEN, is_miss: false });
        }
    }

    /// Runs a client's operation on an object. It is pinned by the caller, because each `async fn` that takes a future by
    /// value doubles the memory of a waiting call.
    pub(crate) async fn demand<T>(
        self: &Arc<Self>,
        user: &Credentials,
        file: &Arc<CachedFile>,
        needs: Needs,
        mut operation: Pin<&mut impl Future<Output = T>>,
    ) -> T {
        let mut missing = if file.marks.is_fetching() { self.lacks(user, file, needs) } else { Needs::NONE };
        let joins = !missing.is_empty();
        if !joins {
            // An operation that completes at once was a hit, which spares the hit path a second validity check.
            if let Poll::Ready(result) = std::future::poll_fn(|cx| Poll::Ready(operation.as_mut().poll(cx))).await {
                self.on_hit(Some(user), file, needs);
                return result;
            }
            missing = self.lacks(user, file, needs);
        }
        let began = Instant::now();
        // An open may wait although it lacks nothing that can be prefetched. The data cache measures waits for data.
        let cause = self
            .cause(file, missing)
            .or_else(|| self.cause(file, needs - Needs::DATA).filter(|_| needs.has(Needs::FRESH | Needs::CHECK)));
        let cause = cause.filter(|cause| *cause != WaitCause::Data || needs.has(Needs::ACCESS));
        self.on_demand(user, file, None, needs, missing);
        if joins {
            self.join(self.fetching.get(&file.key())).await;
        }
        let result = operation.await;
        // The reply has reset the marks, but this use has been reported.
        file.marks.add_use(needs);
        if let Some(cause) = cause {
            self.context.waits.record(cause, began);
        }
        result
    }

    /// Runs a client's lookup of a name. `needs` are those of the object, which `object` extracts from the result.
    pub(crate) async fn demand_name<T>(
        self: &Arc<Self>,
        user: &Credentials,
        (dir, name): (&Arc<CachedFile>, &[u8]),
        needs: Needs,
        mut lookup: Pin<&mut impl Future<Output = Result<T, SourceError>>>,
        object: fn(&T) -> &Arc<CachedFile>,
    ) -> Result<T, SourceError> {
        let (began, parent) = (Instant::now(), Some(&**dir));
        // A check resolves the name itself, so it waits only for a prefetch of the object's data or permissions.
        let is_check = needs.has(Needs::CHECK);
        let dir_missing = if is_check { Needs::NONE } else { self.lacks(user, dir, Needs::METADATA) };
        let mut cause = self.cause(dir, dir_missing);
        self.on_demand(user, dir, None, SEARCH, dir_missing);
        if !dir_missing.is_empty() {
            self.join(self.fetching.get(&dir.key())).await;
        }
        if !is_check
            && let CachedName::Positive(child) = self.directories.cached_name(dir, name)
            && !self.directories.is_name_current(&child)
        {
            self.join(self.fetching.get(&child.key())).await;
        }
        let mut cached = match is_check {
            true => self.directories.resolve_name(user, dir, name),
            false => self.directories.dentry(user, dir, name),
        };
        if !is_check && let (CachedName::Uncached, Some(listing)) = (&cached, self.directories.listing_in_flight(dir)) {
            cause = Some(WaitCause::Metadata);
            self.join(Some(listing)).await;
            cached = self.directories.dentry(user, dir, name);
        }
        if !is_check
            && let (CachedName::Uncached, Some(lookup)) = (&cached, self.naming.get(&(dir.key(), name.to_vec().into())))
        {
            cause = Some(WaitCause::Metadata);
            self.join(Some(lookup)).await;
            cached = self.directories.dentry(user, dir, name);
        }
        if let CachedName::Positive(file) = &cached {
            self.on_name(user, dir, name, file);
        }
        match &cached {
            CachedName::Positive(file) if !(needs - Needs::CHECK).is_empty() => {
                let missing = self.lacks(user, file, needs);
                cause = self.cause(file, missing).or(cause);
                self.on_demand(user, file, parent, needs, missing | dir_missing & Needs::FRESH);
                if !missing.is_empty() {
                    self.join(self.fetching.get(&file.key())).await;
                }
            }
            CachedName::Uncached => self.on_name_miss(user, dir),
            CachedName::Positive(_) | CachedName::Negative => {}
        }
        let found = match std::future::poll_fn(|cx| Poll::Ready(lookup.as_mut().poll(cx))).await {
            Poll::Ready(found) => found,
            Poll::Pending => {
                cause = cause.or(Some(if needs.has(Needs::FRESH | Needs::CHECK) {
                    WaitCause::Open
                } else {
                    WaitCause::Expired
                }));
                lookup.await
            }
        };
        dir.marks.add_use(SEARCH);
        match (&found, cached) {
            (Ok(found), CachedName::Uncached) => {
                cause = Some(WaitCause::Metadata);
                self.on_name(user, dir, name, object(found));
                self.on_demand(user, object(found), parent, needs | Needs::ATTRIBUTES, Needs::ATTRIBUTES);
            }
            (Ok(found), _) => drop(object(found).marks.add_use(needs)),
            (Err(NO_ENTRY), CachedName::Uncached) => {
                cause = Some(WaitCause::MissingName);
                self.on_missing_name(user, dir, name);
            }
            (Err(NO_ENTRY), _) if is_check => cause = Some(WaitCause::MissingName),
            (Err(error), _) => self.on_lookup(user, (dir, name), Err(error)),
        }
        if let Some(cause) = cause {
            self.context.waits.record(cause, began);
        }
        found
    }

    /// Which of an operation's needs the cache does not satisfy.
    fn lacks(&self, user: &Credentials, file: &CachedFile, needs: Needs) -> Needs {
        self.missing_needs(user, file, self.demanded(file, needs), Duration::ZERO)
    }

    fn on_demand(
        self: &Arc<Self>,
        user: &Credentials,
        file: &CachedFile,
        parent: Option<&CachedFile>,
        needs: Needs,
        missing: Needs,
    ) {
        if missing.is_empty() && file.marks.is_repeat(needs) {
            return;
        }
        let parent = parent.map(|dir| dir.key().into());
        self.on_event(Event { user: Some(user), file, parent, needs, is_miss: !missing.is_empty() });
        // A large file's beginning is fetched while its OPEN waits.
        if needs.has(Needs::ACCESS) && missing.has(Needs::DATA) && !file.is_small() {
            self.start(user, crate::prefetch::ledger::Mechanism::ReadAhead, vec![(file.key().into(), Needs::DATA)]);
        }
    }

    async fn join(&self, flight: Option<Flight<()>>) {
        if let Some(flight) = flight {
            let limit = JOIN_ROUND_TRIPS * self.context.remote.load().round_trip + JOIN_SLACK;
            // Whatever the outcome, the operation checks the cache next.
            let _ = tokio::time::timeout(limit, flight).await;
        }
    }

    /// The main reason why an operation that lacks these needs must wait.
    fn cause(&self, file: &CachedFile, missing: Needs) -> Option<WaitCause> {
        let is_data = missing.has(Needs::DATA) && (missing == Needs::DATA || file.is_small());
        Some(match () {
            () if is_data => WaitCause::Data,
            () if missing.has(Needs::FRESH | Needs::ATTRIBUTES | Needs::CHECK) && is_being_changed(file) => {
                WaitCause::Mutation
            }
            () if missing.has(Needs::CHECK) => WaitCause::Open,
            () if missing.has(Needs::FRESH) && !self.context.policy().checks_opens => WaitCause::Open,
            () if missing.has(Needs::ATTRIBUTES | Needs::FRESH) => WaitCause::Expired,
            () if missing.has(Needs::LISTING) => WaitCause::Metadata,
            () if missing.has(Needs::ACCESS) => WaitCause::Permissions,
            () => return None,
        })
    }
}
