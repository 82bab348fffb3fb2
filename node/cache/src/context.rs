//! What all parts of an export's cache share: the source, the settings, the counters and the ownership.

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Instant,
};

use bytes::Bytes;
use forebay_percore::ReadMostly;
use forebay_vfs::{
    Credentials, SeekWhat, SourceError, SourceFsid, SpaceAttributes,
    remote::{LookupOptions, RemoteSource},
    shared_calls::{SharedCalls, WAIT_TIMEOUT},
    volume::caching::Client,
};
use parking_lot::Mutex;

use crate::{
    CachedOptions, OnPartition, Policy,
    counters::CachedCounters,
    file::Freshness,
    journal::Journal,
    ownership::Ownership,
    prefetch::{
        allowance::Waiting,
        ledger::{Item, Ledger, Mechanism, Price},
    },
    source_clock::SourceClock,
    waits::Waits,
};

/// The requests for one object that checks send in a round trip.
const CHECKS_PER_ROUND_TRIP: u32 = 4;

/// What neither the attributes nor the chunks of an object contain: see [`facts`](crate::facts).
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Fact {
    Link,
    Acl,
    XattrNames,
    Xattr(Bytes),
    Seek(u64, SeekWhat),
}

/// An operation on an object that has missed the cache.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Miss {
    Resolve,
    /// A revalidation at the file owner.
    Attributes(LookupOptions),
    Access,
    /// A [check](crate::attributes::checks) of an object, or of a name in it.
    Check(LookupOptions),
    CheckName(Bytes, LookupOptions),
    Fact(Fact),
    /// The lookup of a name, with the freshness that its directory needs.
    Lookup(Bytes, Freshness),
    /// An OPEN for reading.
    Open,
    OpenByName(Bytes, Freshness),
}

pub(crate) struct Context {
    /// The source, with requests routed through file owners.
    pub(crate) remote: Arc<dyn RemoteSource>,
    pub(crate) ownership: Box<dyn Ownership>,
    pub(crate) journal: Journal,
    pub(crate) counters: CachedCounters,
    pub(crate) ledger: Arc<Ledger>,
    pub(crate) waits: Waits,
    /// The source speaks NFSv3. It has no COMPOUND, and its change attributes are timestamps.
    pub(crate) is_nfs3: bool,
    pub(crate) clock: SourceClock,
    /// The last space attributes of each file system.
    pub(crate) last_space: Mutex<HashMap<SourceFsid, SpaceAttributes>>,
    is_prefetching: AtomicBool,
    /// The operator has declared that the source changes only through the cache.
    is_sole_writer: AtomicBool,
    misses: SharedCalls<(Miss, u128, Option<Credentials>)>,

    /// Locked only to copy or replace the value.
    options: ReadMostly<CachedOptions>,
}

impl Context {
    pub(crate) fn new(
        (export, url): (&str, &str),
        (remote, ownership): (Arc<dyn RemoteSource>, Box<dyn Ownership>),
        journal: Journal,
        options: CachedOptions,
        capacity: u64,
    ) -> Self {
        Self {
            remote,
            counters: CachedCounters::new(export),
            ledger: Ledger::new(export, capacity),
            waits: Waits::new(export),
            is_nfs3: url.starts_with("nfs3://"),
            is_prefetching: AtomicBool::new(true),
            is_sole_writer: AtomicBool::new(false),
            clock: SourceClock::default(),
            last_space: Mutex::default(),
            misses: SharedCalls::default(),
            ownership,
            journal,
            options: ReadMostly::new(options),
        }
    }

    /// Serves a user's miss on the object with this key, together with equal misses. They share a call that begins after
    /// their arrival, so `serve` should look in the cache first, unless it is a check.
    pub(crate) fn share<T: Clone + Send + Sync + 'static, F: Future<Output = T>>(
        &self,
        (miss, key, user): (Miss, u128, &Credentials),
        serve: impl FnOnce() -> F,
    ) -> impl Future<Output = T> {
        self.share_with((miss, key, Some(user.clone())), None, serve)
    }

    /// As [`Context::share`], but callers with different credentials share the request, also one sent `since` that time.
    pub(crate) async fn share_among_users<
        T: Clone + Send + Sync + 'static,
        F: Future<Output = Result<T, SourceError>>,
    >(
        &self,
        (miss, key, user): (Miss, u128, &Credentials),
        since: Option<Instant>,
        serve: impl Fn() -> F,
    ) -> Result<T, SourceError> {
        match self.share_with((miss.clone(), key, None), since, || async { (user.clone(), serve().await) }).await {
            // An error may apply only to the user who got it, even STALE.
            (by, Err(error)) if by != *user && error != SourceError::Unavailable => {
                self.share((miss, key, user), serve).await
            }
            (_, shared) => shared,
        }
    }

    fn share_with<T: Clone + Send + Sync + 'static, F: Future<Output = T>>(
        &self,
        key: (Miss, u128, Option<Credentials>),
        since: Option<Instant>,
        serve: impl FnOnce() -> F,
    ) -> impl Future<Output = T> {
        // Callers that the previous reply cannot answer wait for only a fraction of its round trip.
        let is_exact = match key.0 {
            Miss::Attributes(_) => !self.policy().caches_attributes(),
            ref miss => matches!(miss, Miss::Check(_) | Miss::CheckName(..)),
        };
        let spacing = if is_exact { self.remote.load().round_trip / CHECKS_PER_ROUND_TRIP } else { WAIT_TIMEOUT };
        self.misses.share_spaced(key, (spacing, since), || Box::pin(serve()))
    }

    /// Charges a user's machine for a prefetch. See [`Ledger::issue`].
    pub(crate) fn issue(&self, user: &Credentials, item: Item, mechanism: Mechanism, price: Price) -> bool {
        let waiting = || Waiting { total: self.waits.for_reading(), load: self.remote.load() };
        self.ledger.issue((item, mechanism), (user.machine, price), waiting)
    }

    pub(crate) fn is_prefetching(&self) -> bool {
        self.is_prefetching.load(Ordering::Relaxed)
    }

    /// Whether speculative requests may be sent now.
    pub(crate) fn may_speculate(&self) -> bool {
        self.is_prefetching() && !self.remote.load().is_congested
    }

    pub(crate) fn set_prefetching(&self, is_enabled: bool) {
        self.is_prefetching.store(is_enabled, Ordering::Relaxed);
    }

    pub(crate) fn set_sole_writer(&self, is_sole_writer: bool) {
        self.is_sole_writer.store(is_sole_writer, Ordering::Relaxed);
    }

    /// What a client counts as. Without changes at the source, a writer needs nothing fresher than a reader.
    pub(crate) fn rank(&self, client: Client) -> Client {
        if self.is_sole_writer.load(Ordering::Relaxed) { Client::Reader } else { client }
    }

    /// Replaces the options, and returns the previous ones.
    pub(crate) fn set_options(&self, options: CachedOptions) -> CachedOptions {
        std::mem::replace(&mut *self.options.write(), options)
    }

    pub(crate) fn policy(&self) -> Policy {
        self.options.read().policy
    }

    #[inline]
    pub(crate) fn serves_stale(&self) -> bool {
        !self.options.read().policy.serve_stale.is_zero()
    }

    /// Whether this node's replica of the journal may vouch for entries.
    pub(crate) fn trusts_journal(&self) -> bool {
        self.policy().on_partition == OnPartition::Serve || self.journal.is_current()
    }

    pub(crate) fn options(&self) -> CachedOptions {
        *self.options.read()
    }
}
