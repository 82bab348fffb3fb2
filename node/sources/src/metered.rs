//! Enforces a budget on a source. Each request is metered as the source would meter it. When the budget is exhausted,
//! requests are delayed, or refused if they are read-ahead or would wait too long. Equal read-only calls share a request,
//! which is charged once.
//!
//! The connection to the source can be replaced at run time. Calls in flight finish on the old connection, which is
//! closed once it is idle.

use std::{
    fmt,
    sync::{Arc, OnceLock},
    time::{Duration, Instant},
};

use async_trait::async_trait;
use bytes::Bytes;
use forebay_telemetry::metrics::Count;
use forebay_vfs::{
    FileAttributes, NewObject, ObjectId, SeekWhat, SetAttributes, SourceError, SpaceAttributes, XattrSet,
    acl::{Acl, AclModel},
    referral::Referral,
    remote::{
        Committed, CreateResult, DataRead, DirectoryChange, Health, LookupOptions, LookupResult, LookupTarget,
        ObjectInfo, OpenPin, Page, Purpose, RemoteSource, RequestContext, SourceLoad, WccData, Written,
        relink::{Relink, Relinked},
    },
    shared_calls::SharedCalls,
};
use metrics::{Counter, Gauge, counter, gauge};
use parking_lot::{Mutex, RwLock};

use super::{
    adapter::{all_piggybacked_bytes, piggybacked_bytes},
    budget::{Budget, BudgetMode, BudgetShare, Charge, Metered, Outlook, Verdict},
    read_only_call::{CallKey, ReadOnlyCall},
};

type Result<T> = std::result::Result<T, SourceError>;

/// A source with a budget.
pub struct MeteredSource {
    /// `None` once it is closed.
    connection: RwLock<Option<Arc<Connection>>>,
    retired: Mutex<Vec<Arc<Connection>>>,
    /// Connects to the target of a referral. Without it, a source whose path leads through one is unusable.
    redirect: OnceLock<Redirect>,
    budget: Mutex<Budget>,
    shared: SharedCalls<CallKey>,
    started: Instant,
    /// When the last call began, other than a speculative or an unattended one.
    called: Mutex<Option<Instant>>,
    metrics: BudgetMetrics,
}

tokio::task_local! {
    /// Set while no client waits for the task's calls.
    pub(crate) static UNATTENDED: ();
}

/// A connection to the source. Each call in flight holds a reference.
#[derive(Debug)]
struct Connection {
    source: Arc<dyn RemoteSource>,
    /// Set once the source's path is known not to lead through a referral.
    located: tokio::sync::OnceCell<()>,
}

impl Connection {
    fn new(source: Arc<dyn RemoteSource>) -> Arc<Self> {
        Arc::new(Self { source, located: tokio::sync::OnceCell::new() })
    }
}

/// Connects to the target of a referral.
type Redirect = Box<dyn Fn(&Referral) -> Option<Arc<dyn RemoteSource>> + Send + Sync>;

/// Maximum number of referrals that are followed in a row, as in Linux.
pub const REFERRALS_MAX: usize = 8;

impl std::ops::Deref for Connection {
    type Target = dyn RemoteSource;

    fn deref(&self) -> &Self::Target {
        &*self.source
    }
}

/// Metrics of a budget. See `docs/metrics.md`.
#[derive(Debug)]
struct BudgetMetrics {
    metadata: Counter,
    read: Counter,
    write: Counter,
    source: String,
    /// Registered only once the budget has a balance.
    balance: OnceLock<(Gauge, Gauge)>,
    slope: Gauge,
    delayed: Count,
    delayed_us: Count,
    refused: Count,
}

/// Totals of the requests that the budget has throttled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ThrottleStats {
    /// Requests that had to wait.
    pub delayed: u64,
    /// Their total delay.
    pub waited: Duration,
    /// Requests that were not sent.
    pub refused: u64,
}

impl BudgetMetrics {
    fn new(source: &str) -> Self {
        let count = |name: &'static str| counter!(name, "source" => source.to_owned());
        let level = |name: &'static str| gauge!(name, "source" => source.to_owned());
        let bytes = |kind: &'static str| counter!("forebay_source_metered_bytes_total", "source" => source.to_owned(), "kind" => kind);
        Self {
            metadata: bytes("metadata"),
            read: bytes("read"),
            write: bytes("write"),
            source: source.to_owned(),
            balance: OnceLock::new(),
            slope: level("forebay_budget_slope_bytes_per_second"),
            delayed: Count::new(count("forebay_budget_delayed_total")),
            delayed_us: Count::new(count("forebay_budget_delayed_microseconds_total")),
            refused: Count::new(count("forebay_budget_refused_total")),
        }
    }

    fn balance(&self) -> &(Gauge, Gauge) {
        let level = |name: &'static str| gauge!(name, "source" => self.source.clone());
        self.balance.get_or_init(|| (level("forebay_budget_balance_bytes"), level("forebay_budget_hours_to_empty")))
    }
}

impl MeteredSource {
    /// `source` is the label for metrics.
    pub fn new(inner: Arc<dyn RemoteSource>, budget: Budget, source: &str) -> Arc<Self> {
        let metrics = BudgetMetrics::new(source);
        let (connection, retired) = (RwLock::new(Some(Connection::new(inner))), Mutex::default());
        Arc::new(Self {
            connection,
            retired,
            redirect: OnceLock::new(),
            budget: Mutex::new(budget),
            shared: SharedCalls::default(),
            started: Instant::now(),
            called: Mutex::default(),
            metrics,
        })
    }

    /// Switches new calls to `inner`. Returns `false` if the source is closed; the caller must then close `inner`.
    pub fn replace_connection(&self, inner: Arc<dyn RemoteSource>) -> bool {
        let mut connection = self.connection.write();
        let Some(before) = connection.as_mut() else { return false };
        let before = std::mem::replace(before, Connection::new(inner));
        self.retired.lock().push(before);
        true
    }

    /// Makes the source follow referrals in its path. `connect` opens a connection to the target of one.
    pub fn follow_referrals(
        &self,
        connect: impl Fn(&Referral) -> Option<Arc<dyn RemoteSource>> + Send + Sync + 'static,
    ) {
        let _ = self.redirect.set(Box::new(connect));
    }

    /// Resolves the source's path, unless that has been done on this connection, and switches to the server that has it.
    pub async fn ensure_located(&self) -> Result<()> {
        let Some(redirect) = self.redirect.get() else { return Ok(()) };
        for _ in 0..REFERRALS_MAX {
            let connection = self.inner()?;
            let locate =
                || async { connection.locate().await.map_err(Err)?.map_or(Ok(()), |referral| Err(Ok(referral))) };
            let referral = match connection.located.get_or_try_init(locate).await {
                Ok(()) => return Ok(()),
                Err(outcome) => outcome?,
            };
            // No call has used the old connection, so it is simply dropped.
            if let Some(current) = self.connection.write().as_mut().filter(|current| Arc::ptr_eq(current, &connection))
            {
                *current = Connection::new(redirect(&referral).ok_or(SourceError::MOVED)?);
            }
        }
        Err(SourceError::MOVED)
    }

    /// Replaces the budget. The new one starts with the configured balance.
    pub fn set_budget(&self, mode: BudgetMode, balance: Option<u64>) {
        let mut budget = self.budget.lock();
        *budget = Budget::new(mode, balance, self.now()).after(&budget);
    }

    /// Limits this node to its share of a cluster-wide budget. `None`: the whole budget is this node's.
    pub fn set_budget_share(&self, share: Option<BudgetShare>) {
        self.budget.lock().set_share(share, self.now());
    }

    /// Whether the budget has delayed or refused a request since the previous call.
    pub fn take_limited(&self) -> bool {
        self.budget.lock().take_limited()
    }

    /// Closes replaced connections that are idle. Returns `true` if none remain; call it repeatedly until then.
    pub async fn close_retired(&self) -> bool {
        let idle: Vec<_> =
            self.retired.lock().extract_if(.., |connection| Arc::strong_count(connection) == 1).collect();
        for connection in idle {
            connection.close().await;
        }
        self.retired.lock().is_empty()
    }

    /// The current connection, or `Stale` if the source is closed.
    fn inner(&self) -> Result<Arc<Connection>> {
        self.connection.read().clone().ok_or(SourceError::Stale)
    }

    fn now(&self) -> f64 {
        self.started.elapsed().as_secs_f64()
    }

    /// The state of the budget and the metered totals.
    pub fn outlook(&self) -> (Outlook, Metered) {
        let mut budget = self.budget.lock();
        let outlook = budget.outlook(self.now());
        (outlook, budget.metered())
    }

    /// Totals of the requests that the budget has throttled.
    pub fn throttle_stats(&self) -> ThrottleStats {
        let BudgetMetrics { delayed, delayed_us, refused, .. } = &self.metrics;
        let waited = Duration::from_micros(delayed_us.sum());
        ThrottleStats { delayed: delayed.sum(), waited, refused: refused.sum() }
    }

    /// Updates the budget's gauges and counters.
    pub fn publish(&self) {
        let (outlook, metered) = self.outlook();
        self.metrics.metadata.absolute(metered.metadata as u64);
        self.metrics.read.absolute(metered.read as u64);
        self.metrics.write.absolute(metered.write as u64);
        self.metrics.slope.set(outlook.slope);
        if let Some(now) = outlook.balance {
            let (balance, hours) = self.metrics.balance();
            balance.set(now);
            hours.set(outlook.hours_to_empty.unwrap_or(f64::INFINITY));
        }
    }

    /// The time since the last call began. `None`: there has been none.
    pub fn idle_for(&self) -> Option<Duration> {
        self.called.lock().map(|began| began.elapsed())
    }

    /// Waits until a request may be sent.
    async fn admit(&self, by: &RequestContext, charge: Charge) -> Result<()> {
        if by.purpose == Purpose::Client && UNATTENDED.try_with(|()| ()).is_err() {
            *self.called.lock() = Some(Instant::now());
        }
        self.wait_for_budget(by, charge).await
    }

    async fn wait_for_budget(&self, by: &RequestContext, charge: Charge) -> Result<()> {
        if !self.connection.read().as_ref().is_some_and(|connection| connection.located.initialized())
            && self.redirect.get().is_some()
        {
            Box::pin(self.ensure_located()).await?;
        }
        let verdict = self.budget.lock().admit(charge, by.purpose, self.now());
        match verdict {
            Verdict::After(Duration::ZERO) => Ok(()),
            Verdict::After(wait) => {
                self.metrics.delayed.increment(1);
                self.metrics.delayed_us.increment(u64::try_from(wait.as_micros()).unwrap_or(u64::MAX));
                tokio::time::sleep(wait).await;
                Ok(())
            }
            Verdict::Refused => {
                self.metrics.refused.increment(1);
                Err(SourceError::Unavailable)
            }
        }
    }

    /// Runs a read-only call, or shares an equal one.
    async fn share<T: Clone + Send + Sync + 'static, F: Future<Output = T>>(
        &self,
        by: &RequestContext,
        call: ReadOnlyCall,
        request: impl FnOnce() -> F,
    ) -> T {
        self.shared.share((call, by.user.clone(), by.purpose), request).await
    }

    /// Waits until a request without data may be sent, and returns the connection for it.
    async fn admitted(&self, by: &RequestContext) -> Result<Arc<Connection>> {
        self.admit(by, NO_DATA).await?;
        self.inner()
    }

    /// Runs a READ within the budget.
    async fn metered_read(
        &self,
        by: &RequestContext,
        count: u32,
        read: impl Future<Output = Result<DataRead>>,
    ) -> Result<DataRead> {
        let estimate = reads(count.into());
        self.admit(by, estimate).await?;
        let read = read.await;
        self.settle(estimate, reads(read.as_ref().map_or(0, |read| read.data.bytes.len() as u64)));
        read
    }

    /// Runs a lookup of `count` objects within the budget.
    async fn metered_lookup<T>(
        &self,
        by: &RequestContext,
        (count, want): (usize, LookupOptions),
        lookup: impl Future<Output = Result<T>>,
        delivered: impl Fn(&T) -> u64,
    ) -> Result<T> {
        let charge = |read| Charge { read, reads: if read == 0 { 0 } else { count as u32 }, ..NO_DATA };
        let estimate = charge(count as u64 * u64::from(want.read));
        self.admit(by, estimate).await?;
        let result = lookup.await;
        self.settle(estimate, charge(result.as_ref().map_or(0, delivered)));
        result
    }

    fn settle(&self, estimate: Charge, actual: Charge) {
        if estimate != actual {
            self.budget.lock().settle(estimate, actual, self.now());
        }
    }
}

impl fmt::Debug for MeteredSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MeteredSource").field("connection", &self.connection).finish_non_exhaustive()
    }
}

const NO_DATA: Charge = Charge { read: 0, reads: 0, write: 0, listed: 0 };
/// Estimated size of a directory entry's handle and attributes.
const ENTRY_BYTES: u64 = 250;

/// The charge for one READ, or for none if `bytes` is 0.
fn reads(bytes: u64) -> Charge {
    Charge { read: bytes, reads: u32::from(bytes > 0), ..NO_DATA }
}

#[async_trait]
impl RemoteSource for MeteredSource {
    fn health(&self) -> Health {
        self.inner().map_or(Health::Down, |inner| inner.health())
    }

    async fn answers(&self, insists: bool) -> Option<bool> {
        self.inner().ok()?.answers(insists).await
    }

    fn load(&self) -> SourceLoad {
        let mut load = self.inner().map(|inner| inner.load()).unwrap_or_default();
        load.is_congested |= self.health() == Health::Down;
        load.is_metered = self.budget.lock().mode() != BudgetMode::None;
        load
    }

    fn sustained_rate(&self) -> Option<f64> {
        Some(self.budget.lock().mode().baseline()).filter(|rate| rate.is_finite())
    }

    fn has_xattrs(&self) -> bool {
        self.inner().is_ok_and(|inner| inner.has_xattrs())
    }

    async fn root(&self, by: &RequestContext) -> Result<ObjectInfo> {
        self.admit(by, NO_DATA).await?;
        let connection = self.inner()?;
        match connection.root(by).await {
            // The path has become a referral since it was resolved.
            Err(SourceError::MOVED) if self.redirect.get().is_some() => {
                if let Some(current) =
                    self.connection.write().as_mut().filter(|current| Arc::ptr_eq(current, &connection))
                {
                    *current = Connection::new(connection.source.clone());
                }
                self.ensure_located().await?;
                self.inner()?.root(by).await
            }
            root => root,
        }
    }

    fn acl_model(&self) -> Option<AclModel> {
        self.inner().ok()?.acl_model()
    }

    async fn determine_acl_model(&self) -> Result<Option<AclModel>> {
        if self.acl_model().is_none() {
            self.ensure_located().await?;
        }
        Ok(self.acl_model())
    }

    async fn acl(&self, by: &RequestContext, object: &ObjectId) -> Result<Acl> {
        let call = ReadOnlyCall::Acl(*object);
        self.share(by, call, || async { self.admitted(by).await?.acl(by, object).await }).await
    }

    async fn set_acl(&self, by: &RequestContext, object: &ObjectId, acl: &Acl) -> Result<WccData> {
        self.admitted(by).await?.set_acl(by, object, acl).await
    }

    async fn clone_range(
        &self,
        by: &RequestContext,
        from: (&ObjectId, u64),
        to: (&ObjectId, u64),
        length: u64,
    ) -> Result<WccData> {
        self.admitted(by).await?.clone_range(by, from, to, length).await
    }

    fn can_copy(&self, to: &ObjectId) -> bool {
        // A budget paces a copy only if that is made of READs and WRITEs.
        self.sustained_rate().is_none() && self.inner().is_ok_and(|inner| inner.can_copy(to))
    }

    async fn copy(
        &self,
        by: &RequestContext,
        from: (&ObjectId, &FileAttributes, u64),
        to: (&ObjectId, u64),
        length: u64,
    ) -> Result<Written> {
        // The source meters a copy as a read and a write.
        let charge = |bytes| Charge { write: bytes, ..reads(bytes) };
        self.admit(by, charge(length)).await?;
        let copied = self.inner()?.copy(by, from, to, length).await;
        self.settle(charge(length), charge(copied.as_ref().map_or(0, |copied| copied.count.into())));
        copied
    }

    async fn referral(&self, by: &RequestContext, dir: &ObjectId, name: &[u8]) -> Result<Referral> {
        let call = ReadOnlyCall::Referral(*dir, Bytes::copy_from_slice(name));
        self.share(by, call, || async { self.admitted(by).await?.referral(by, dir, name).await }).await
    }

    async fn lookup_attributes(
        &self,
        by: &RequestContext,
        target: &LookupTarget,
        want: LookupOptions,
    ) -> Result<LookupResult> {
        let lookup = async { self.inner()?.lookup_attributes(by, target, want).await };
        let call = ReadOnlyCall::Lookup(target.clone(), want);
        self.share(by, call, || self.metered_lookup(by, (1, want), lookup, piggybacked_bytes)).await
    }

    async fn lookup_attributes_many(
        &self,
        by: &RequestContext,
        targets: &[LookupTarget],
        want: LookupOptions,
    ) -> Result<Vec<Result<LookupResult>>> {
        if targets.is_empty() {
            return Ok(Vec::new());
        }
        let lookup = async { self.inner()?.lookup_attributes_many(by, targets, want).await };
        let delivered = |results: &Vec<_>| all_piggybacked_bytes(results);
        let call = ReadOnlyCall::LookupMany(targets.to_vec(), want);
        self.share(by, call, || self.metered_lookup(by, (targets.len(), want), lookup, delivered)).await
    }

    async fn parent(&self, by: &RequestContext, dir: &ObjectId) -> Result<ObjectInfo> {
        let call = ReadOnlyCall::Parent(*dir);
        self.share(by, call, || async { self.admitted(by).await?.parent(by, dir).await }).await
    }

    async fn read(&self, by: &RequestContext, file: &ObjectId, offset: u64, count: u32) -> Result<DataRead> {
        let read = async { self.inner()?.read(by, file, offset, count).await };
        self.share(by, ReadOnlyCall::Read { file: *file, offset, count }, || self.metered_read(by, count, read)).await
    }

    async fn fetch(&self, by: &RequestContext, file: &ObjectId, offset: u64, count: u32) -> Result<DataRead> {
        self.metered_read(by, count, async { self.inner()?.fetch(by, file, offset, count).await }).await
    }

    async fn keep_open(&self, by: &RequestContext, file: &ObjectId) -> Result<Option<Box<dyn OpenPin>>> {
        self.admitted(by).await?.keep_open(by, file).await
    }

    fn before_unlink(&self, file: &ObjectId) {
        if let Ok(inner) = self.inner() {
            inner.before_unlink(file);
        }
    }

    async fn open_to_write(&self, by: &RequestContext, file: &ObjectId) -> Result<()> {
        self.admitted(by).await?.open_to_write(by, file).await
    }

    async fn write(
        &self,
        by: &RequestContext,
        file: &ObjectId,
        offset: u64,
        data: Bytes,
        stable: bool,
    ) -> Result<Written> {
        let estimate = Charge { write: data.len() as u64, ..NO_DATA };
        self.admit(by, estimate).await?;
        let written = self.inner()?.write(by, file, offset, data, stable).await;
        let count = written.as_ref().map_or(0, |written| u64::from(written.count));
        self.settle(estimate, Charge { write: count, ..NO_DATA });
        written
    }

    async fn commit(&self, by: &RequestContext, file: &ObjectId) -> Result<Committed> {
        self.admitted(by).await?.commit(by, file).await
    }

    async fn set_attributes(&self, by: &RequestContext, file: &ObjectId, set: &SetAttributes) -> Result<WccData> {
        self.admitted(by).await?.set_attributes(by, file, set).await
    }

    async fn create(
        &self,
        by: &RequestContext,
        dir: &ObjectId,
        name: &[u8],
        exclusive: bool,
        set: &SetAttributes,
    ) -> Result<CreateResult> {
        self.admitted(by).await?.create(by, dir, name, exclusive, set).await
    }

    async fn make(
        &self,
        by: &RequestContext,
        dir: &ObjectId,
        name: &[u8],
        object: &NewObject,
        set: &SetAttributes,
    ) -> Result<CreateResult> {
        self.admitted(by).await?.make(by, dir, name, object, set).await
    }

    async fn link(&self, by: &RequestContext, file: &ObjectId, dir: &ObjectId, name: &[u8]) -> Result<DirectoryChange> {
        self.admitted(by).await?.link(by, file, dir, name).await
    }

    async fn remove(&self, by: &RequestContext, dir: &ObjectId, name: &[u8]) -> Result<DirectoryChange> {
        self.admitted(by).await?.remove(by, dir, name).await
    }

    async fn rename(
        &self,
        by: &RequestContext,
        from: (&ObjectId, &[u8]),
        to: (&ObjectId, &[u8]),
    ) -> Result<(DirectoryChange, DirectoryChange)> {
        self.admitted(by).await?.rename(by, from, to).await
    }

    async fn remove_existing(&self, by: &RequestContext, dir: &ObjectId, name: &[u8]) -> Result<DirectoryChange> {
        self.admitted(by).await?.remove_existing(by, dir, name).await
    }

    async fn rename_existing(
        &self,
        by: &RequestContext,
        object: &ObjectId,
        from: (&ObjectId, &[u8]),
        to: (&ObjectId, &[u8]),
    ) -> Result<(DirectoryChange, DirectoryChange)> {
        self.admitted(by).await?.rename_existing(by, object, from, to).await
    }

    async fn relink(&self, by: &RequestContext, file: &ObjectId, how: Relink<'_>) -> Result<Relinked> {
        self.admitted(by).await?.relink(by, file, how).await
    }

    async fn read_link(&self, by: &RequestContext, link: &ObjectId) -> Result<Bytes> {
        let call = ReadOnlyCall::ReadLink(*link);
        self.share(by, call, || async { self.admitted(by).await?.read_link(by, link).await }).await
    }

    async fn read_directory(
        &self,
        by: &RequestContext,
        dir: &ObjectId,
        cookie: u64,
        verifier: u64,
        bytes: u32,
    ) -> Result<Page> {
        let list = || async {
            let page = self.admitted(by).await?.read_directory(by, dir, cookie, verifier, bytes).await?;
            let listed = page.entries.iter().map(|entry| entry.name.len() as u64 + ENTRY_BYTES).sum();
            self.settle(NO_DATA, Charge { listed, ..NO_DATA });
            Ok(page)
        };
        self.share(by, ReadOnlyCall::ReadDirectory { dir: *dir, cookie, verifier, bytes }, list).await
    }

    async fn space(&self, by: &RequestContext, object: &ObjectId) -> Result<SpaceAttributes> {
        let call = ReadOnlyCall::Space(*object);
        self.share(by, call, || async { self.admitted(by).await?.space(by, object).await }).await
    }

    async fn seek(&self, by: &RequestContext, file: &ObjectId, offset: u64, what: SeekWhat) -> Result<Option<u64>> {
        let call = ReadOnlyCall::Seek(*file, offset, what);
        self.share(by, call, || async { self.admitted(by).await?.seek(by, file, offset, what).await }).await
    }

    async fn allocate(
        &self,
        by: &RequestContext,
        file: &ObjectId,
        offset: u64,
        length: u64,
        punch: bool,
    ) -> Result<WccData> {
        self.admitted(by).await?.allocate(by, file, offset, length, punch).await
    }

    async fn xattr_get(&self, by: &RequestContext, file: &ObjectId, name: &[u8]) -> Result<Bytes> {
        let call = ReadOnlyCall::Xattr(*file, Bytes::copy_from_slice(name));
        self.share(by, call, || async { self.admitted(by).await?.xattr_get(by, file, name).await }).await
    }

    async fn xattr_list(&self, by: &RequestContext, file: &ObjectId) -> Result<Vec<Bytes>> {
        let call = ReadOnlyCall::XattrNames(*file);
        self.share(by, call, || async { self.admitted(by).await?.xattr_list(by, file).await }).await
    }

    async fn xattr_set(
        &self,
        by: &RequestContext,
        file: &ObjectId,
        name: &[u8],
        value: &Bytes,
        how: XattrSet,
    ) -> Result<WccData> {
        self.admitted(by).await?.xattr_set(by, file, name, value, how).await
    }

    async fn xattr_remove(&self, by: &RequestContext, file: &ObjectId, name: &[u8]) -> Result<WccData> {
        self.admitted(by).await?.xattr_remove(by, file, name).await
    }

    async fn close(&self) {
        let connection = self.connection.write().take();
        let retired = std::mem::take(&mut *self.retired.lock());
        futures_util::future::join_all(connection.iter().chain(&retired).map(|connection| connection.close())).await;
    }
}

/// Runs work for which no client waits. Its calls leave a source idle, so that they begin no quarantine.
pub fn unattended<F: Future>(work: F) -> impl Future<Output = F::Output> {
    UNATTENDED.scope((), work)
}
