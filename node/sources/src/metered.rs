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
use forebay_percore::ReadMostly;
use forebay_telemetry::metrics::Count;
use forebay_vfs::{
    Credentials, ObjectId, SourceError,
    acl::AclModel,
    referral::Referral,
    remote::{Answer, Change, Changed, Health, OpenPin, Purpose, Query, RemoteSource, RequestContext, SourceLoad},
    shared_calls::SharedCalls,
};
use metrics::{Counter, Gauge, counter, gauge};
use parking_lot::Mutex;

use super::budget::{Budget, BudgetMode, BudgetShare, Charge, Metered, Outlook, Verdict};

type Result<T> = std::result::Result<T, SourceError>;

/// A source with a budget.
pub struct MeteredSource {
    /// `None` once it is closed.
    connection: ReadMostly<Option<Arc<Connection>>>,
    retired: Mutex<Vec<Arc<Connection>>>,
    /// Connects to the target of a referral. Without it, a source whose path leads through one is unusable.
    redirect: Option<Redirect>,
    budget: Mutex<Budget>,
    /// The key has the purpose because a speculative request may be refused.
    shared: SharedCalls<(Query, Credentials, Purpose)>,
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
pub type Redirect = Box<dyn Fn(&Referral) -> Option<Arc<dyn RemoteSource>> + Send + Sync>;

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
    pub fn new(inner: Arc<dyn RemoteSource>, budget: Budget, source: &str, redirect: Option<Redirect>) -> Arc<Self> {
        let metrics = BudgetMetrics::new(source);
        let (connection, retired) = (ReadMostly::new(Some(Connection::new(inner))), Mutex::default());
        Arc::new(Self {
            connection,
            retired,
            redirect,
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

    /// Resolves the source's path, unless that has been done on this connection, and switches to the server that has it.
    pub async fn ensure_located(&self) -> Result<()> {
        let Some(redirect) = &self.redirect else { return Ok(()) };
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

    /// Asks the current connection, without taking a reference to it.
    fn ask<T>(&self, question: impl FnOnce(&Connection) -> T) -> Option<T> {
        self.connection.read().as_deref().map(question)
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
            && self.redirect.is_some()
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

    async fn metered_query(&self, by: &RequestContext, query: &Query) -> Result<Answer> {
        let (bytes, count) = query.wanted_data();
        self.admit(by, reads(bytes, count)).await?;
        let answer = self.inner()?.query(by, query).await;
        let listed = match &answer {
            Ok(Answer::Page(page)) => page.entries.iter().map(|entry| entry.name.len() as u64 + ENTRY_BYTES).sum(),
            _ => 0,
        };
        self.settle(
            reads(bytes, count),
            Charge { listed, ..reads(answer.as_ref().map_or(0, Answer::data_bytes), count) },
        );
        answer
    }

    async fn root_behind_referrals(&self, by: &RequestContext) -> Result<Answer> {
        self.admit(by, NO_DATA).await?;
        let connection = self.inner()?;
        match connection.query(by, &Query::Root).await {
            // The path has become a referral since it was resolved.
            Err(SourceError::MOVED) if self.redirect.is_some() => {
                if let Some(current) =
                    self.connection.write().as_mut().filter(|current| Arc::ptr_eq(current, &connection))
                {
                    *current = Connection::new(connection.source.clone());
                }
                self.ensure_located().await?;
                self.inner()?.query(by, &Query::Root).await
            }
            root => root,
        }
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

/// The charge for `bytes` in `count` READs, or for none if `bytes` is 0.
fn reads(bytes: u64, count: u32) -> Charge {
    Charge { read: bytes, reads: if bytes == 0 { 0 } else { count }, ..NO_DATA }
}

#[async_trait]
impl RemoteSource for MeteredSource {
    fn health(&self) -> Health {
        self.ask(|inner| inner.health()).unwrap_or(Health::Down)
    }

    async fn answers(&self, insists: bool) -> Option<bool> {
        self.inner().ok()?.answers(insists).await
    }

    fn load(&self) -> SourceLoad {
        let mut load = self.ask(|inner| inner.load()).unwrap_or_default();
        load.is_congested |= self.health() == Health::Down;
        load.is_metered = self.budget.lock().mode() != BudgetMode::None;
        load
    }

    fn sustained_rate(&self) -> Option<f64> {
        Some(self.budget.lock().mode().baseline()).filter(|rate| rate.is_finite())
    }

    fn has_xattrs(&self) -> bool {
        self.ask(|inner| inner.has_xattrs()) == Some(true)
    }

    async fn query(&self, by: &RequestContext, query: &Query) -> Result<Answer> {
        match query {
            Query::LookupMany(targets, _) if targets.is_empty() => Ok(Answer::Lookups(Vec::new())),
            Query::Root => Box::pin(self.root_behind_referrals(by)).await,
            // The cache shares its fetches itself.
            Query::Read { is_fetch: true, .. } => self.metered_query(by, query).await,
            // A budget would be charged for each of the requests that share a call.
            _ if self.ask(|inner| inner.packs(query)) == Some(true)
                && self.budget.lock().mode() == BudgetMode::None =>
            {
                self.metered_query(by, query).await
            }
            _ => {
                self.shared.share((query.clone(), by.user.clone(), by.purpose), || self.metered_query(by, query)).await
            }
        }
    }

    async fn mutate(&self, by: &RequestContext, change: Change<'_>) -> Result<Changed> {
        let (length, is_copy) = match &change {
            Change::Write { data, .. } => (data.len() as u64, false),
            Change::Copy { length, .. } => (*length, true),
            _ => (0, false),
        };
        // The source meters a copy as a read and a write.
        let charge = |write| Charge { write, ..reads(if is_copy { write } else { 0 }, 1) };
        self.admit(by, charge(length)).await?;
        let changed = self.inner()?.mutate(by, change).await;
        self.settle(charge(length), charge(if let Ok(Changed::Written(it)) = &changed { it.count.into() } else { 0 }));
        changed
    }

    fn acl_model(&self) -> Option<AclModel> {
        self.ask(|inner| inner.acl_model())?
    }

    async fn determine_acl_model(&self) -> Result<Option<AclModel>> {
        if self.acl_model().is_none() {
            self.ensure_located().await?;
        }
        Ok(self.acl_model())
    }

    fn verifies_names(&self, dir: &ObjectId) -> bool {
        self.inner().is_ok_and(|inner| inner.verifies_names(dir))
    }

    fn can_copy(&self, to: &ObjectId) -> bool {
        // A budget paces a copy only if that is made of READs and WRITEs.
        self.sustained_rate().is_none() && self.inner().is_ok_and(|inner| inner.can_copy(to))
    }

    async fn keep_open(&self, by: &RequestContext, file: &ObjectId) -> Result<Option<Box<dyn OpenPin>>> {
        self.admit(by, NO_DATA).await?;
        self.inner()?.keep_open(by, file).await
    }

    fn is_short_of_opens(&self) -> bool {
        self.ask(|inner| inner.is_short_of_opens()) == Some(true)
    }

    fn before_unlink(&self, file: &ObjectId) {
        if let Ok(inner) = self.inner() {
            inner.before_unlink(file);
        }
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
