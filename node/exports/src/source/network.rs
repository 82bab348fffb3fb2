//! A node's remote sources and their shared cache.
//!
//! This module assembles connection, budget and cache for each export, and tears them down, at startup and at run time.
//! An export's cache survives any change of how its source is connected.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use forebay_cache::{
    CachedOptions, CachedSource, ChunkPeers, ChunkService, ClusterContext, Journals, NodeCaches, export_number,
};
use forebay_cluster::membership::FileServers;
use forebay_coherence::coherence::Coherence;
use forebay_config::{CacheSettings, ExportSettings, RemoteSettings, Server, SourceConfig};
use forebay_idmap::IdMap;
use forebay_meta::state::NodeId;
use forebay_server::{
    files::export::authority,
    server::{fencing, source_locks::LockServers},
};
use forebay_sources::{
    budget::{Budget, BudgetMode},
    counters::SourceCounters,
    metered::{MeteredSource, REFERRALS_MAX},
};
use forebay_store::{Cache, OpenError};
use forebay_telemetry::panics::permanent;
use forebay_vfs::{
    SourceError,
    locks::LockServer,
    referral::Referral,
    remote::{Health, RemoteSource, RequestContext, SourceCalls as _},
};
use parking_lot::{Mutex, RwLock};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use super::{
    backends::Backends,
    cache,
    connections::{ClientIdentity, Connections, connection_options, lock_server_name},
    metadata_pool,
    restart::Succession,
    root_check::RootCheck,
};

/// A new source that has not answered yet is no problem for this long.
const CONNECT_GRACE: Duration = Duration::from_secs(2);
const LOCATE_RETRY_DELAY: Duration = Duration::from_millis(500);
/// Timeout for closing the sources.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// How long calls in flight may continue after their export is removed. After that they get stale handle errors.
const RETIRE_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval between checks for calls in flight.
const RETIRE_POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub struct NetworkSource {
    /// The export's name.
    pub export: String,
    pub url: String,
    /// The connection with its budget.
    pub metered: Arc<MeteredSource>,
    /// Call statistics.
    pub counters: Arc<SourceCounters>,
    /// The cache in front of the source.
    pub cached: Arc<CachedSource>,
    route: Arc<Route>,
    /// The export was discovered or is the target of a referral.
    is_derived: bool,
    root_check: Arc<RootCheck>,
    added: Instant,
    pub(crate) outage: Arc<Outage>,
    pub(crate) crossing: Arc<Crossing>,
    /// The `host[:port]` of `url`.
    pub(crate) authority: String,
}

/// What an export's options say about its inner volumes.
#[derive(Debug, Default)]
pub(crate) struct Crossing {
    /// They admit nobody.
    pub(crate) is_refused: AtomicBool,
    /// They follow the server's client lists.
    pub(crate) is_followed: AtomicBool,
}

/// How an export's source is reached.
#[derive(Debug)]
struct Route {
    settings: Mutex<ExportSettings>,
    /// Where the source is now. A referral in its path changes that.
    address: Mutex<SourceConfig>,
}

impl Route {
    /// Connects to the target of a referral in the source's path.
    fn redirect(
        &self,
        connections: &Connections,
        counters: &Arc<SourceCounters>,
        referral: &Referral,
    ) -> Option<Arc<dyn RemoteSource>> {
        let settings = self.settings.lock().clone();
        tracing::info!(export = settings.name, host = referral.host, path = ?referral.path, "following a referral");
        let address = SourceConfig::Nfs4(Server {
            host: referral.host.clone(),
            port: referral.port,
            path: referral.path.clone(),
        });
        let source = connections.source(&settings, &address, counters)?;
        *self.address.lock() = address;
        Some(source)
    }
}

/// The option `fail_after` of an export, and the state of its source.
#[derive(Debug)]
pub(crate) struct Outage {
    limit: RwLock<Option<Duration>>,
    counters: Arc<SourceCounters>,
}

impl forebay_server::files::OutageLimit for Outage {
    fn time_left(&self) -> Option<Duration> {
        let limit = (*self.limit.read())?;
        Some(limit.saturating_sub(self.counters.down_for()?))
    }
}

impl NetworkSource {
    /// The URL without its path.
    pub fn server(&self) -> &str {
        self.url.match_indices('/').nth(2).map_or(&self.url[..], |(end, _)| &self.url[..end])
    }

    /// Whether the source is down, and has had the time to connect or has failed to.
    pub fn is_overdue(&self) -> bool {
        !self.counters.is_up() && (self.added.elapsed() > CONNECT_GRACE || self.counters.connect_error().is_some())
    }

    pub(crate) fn configured(&self) -> ExportSettings {
        self.route.settings.lock().clone()
    }

    /// The export's settings, at the place to which referrals have led.
    pub(crate) fn settings(&self) -> ExportSettings {
        let mut settings = self.configured();
        settings.source = self.route.address.lock().clone();
        settings
    }

    /// The error of the last check of the export's root.
    pub fn root_error(&self) -> Option<SourceError> {
        self.root_check.error()
    }

    /// Waits until [`NetworkSource::root_error`] is recent. A derived export is not checked.
    pub async fn check_root(&self) {
        if !self.is_derived {
            self.root_check.refresh().await;
        }
    }

    /// The mode and the configured balance of a budget that limits the rate, and whether it belongs to the cluster.
    pub fn limiting_budget(&self) -> Option<(BudgetMode, Option<u64>, bool)> {
        let options = &self.route.settings.lock().remote;
        options.budget.baseline().is_finite().then_some((
            options.budget,
            options.budget_balance,
            options.has_cluster_budget,
        ))
    }

    /// Applies the options that need neither a new connection nor a new budget.
    fn apply(&self, export: &ExportSettings) {
        let options = &export.remote;
        self.crossing.is_refused.store(export.is_one_volume, Ordering::Relaxed);
        self.crossing.is_followed.store(export.follows_clients != Some(false), Ordering::Relaxed);
        *self.outage.limit.write() = options.fail_after;
        self.cached.set_prefetching(options.is_prefetching);
        self.cached.set_fetching_written(options.fetches_written);
        self.cached.set_sole_writer(options.is_sole_writer);
    }
}

/// The cluster services that a node's sources need.
#[derive(Clone)]
pub struct ClusterServices {
    pub me: NodeId,
    /// Tracks file owners and grants.
    pub coherence: Arc<Coherence>,
    pub chunks: Arc<dyn ChunkPeers>,
}

impl std::fmt::Debug for ClusterServices {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ClusterServices").field("me", &self.me).finish_non_exhaustive()
    }
}

/// A node's cache, and how the node presents itself to file servers.
#[derive(Debug)]
pub struct Storage {
    pub client: ClientIdentity,
    cache: Option<Arc<Cache>>,
    /// Without them, no names are stored for outages.
    pub journals: Option<Arc<Journals>>,
    store_error: Option<String>,
    /// The metadata memory of all exports without `metadata=` together.
    pool: u64,
}

impl Storage {
    /// Opens the cache, if an export needs one or the node is in a cluster. If the NVMe store is unusable, logs an
    /// error and caches only in RAM.
    ///
    /// # Errors
    /// Another process uses the store.
    pub async fn open(
        exports: &[ExportSettings],
        settings: &CacheSettings,
        client: ClientIdentity,
    ) -> Result<Self, OpenError> {
        let remote: Vec<_> = exports.iter().filter(|export| !export.is_local()).collect();
        let (cache, store_error) = match remote.is_empty() && client.metadata.is_none() {
            true => (None, None),
            false => {
                cache::open(&remote, settings, &*client.backends).await.map(|(cache, error)| (Some(cache), error))?
            }
        };
        Ok(Self { client, cache, journals: None, store_error, pool: cache::metadata_pool(settings.ram) })
    }
}

#[derive(Debug)]
pub struct RemoteSources {
    pub(crate) connections: Arc<Connections>,
    /// The metadata memory of all exports without `metadata=` together, and the current limit for each.
    pool: (u64, AtomicU64),
    cluster: Option<ClusterServices>,
    caches: Option<NodeCaches>,
    store_error: Option<String>,
    chunks: Option<Arc<ChunkService>>,
    sources: RwLock<Vec<Arc<NetworkSource>>>,
    /// Tasks that close replaced or removed sources once their calls have ended.
    retiring: TaskTracker,
    stop: CancellationToken,
}

impl RemoteSources {
    pub fn new(storage: Storage, cluster: Option<ClusterServices>) -> Self {
        let Storage { client, cache, journals, store_error, pool } = storage;
        Self {
            connections: Arc::new(Connections::new(client, cluster.as_ref().map(|cluster| cluster.me))),
            pool: (pool, AtomicU64::new(pool)),
            chunks: cluster.as_ref().and(cache.clone()).map(|cache| Arc::new(ChunkService::new(cache))),
            cluster,
            caches: cache.map(|cache| NodeCaches::new(cache, journals)),
            store_error,
            sources: RwLock::default(),
            retiring: TaskTracker::new(),
            stop: CancellationToken::new(),
        }
    }

    /// Why the configured NVMe store could not be opened.
    pub fn store_error(&self) -> Option<&str> {
        self.store_error.as_deref()
    }

    pub fn store_ids(&self) -> Vec<u64> {
        self.cache().map(|cache| cache.store_ids()).unwrap_or_default()
    }

    /// Does the periodic work for outages of the sources. Never returns.
    pub async fn tend(&self) {
        let Some(journals) = self.caches.as_ref().and_then(NodeCaches::journals) else {
            return std::future::pending().await;
        };
        loop {
            tokio::time::sleep(Duration::from_secs(1)).await;
            journals.tick().await;
            futures_util::future::join_all(self.sources().iter().map(|source| source.cached.tend())).await;
        }
    }

    pub async fn check_roots(&self) {
        let sources = self.sources();
        futures_util::future::join_all(sources.iter().filter(|it| it.counters.is_up()).map(|it| it.check_root())).await;
    }

    /// The coherence protocol; `None` for a standalone node.
    pub fn coherence(&self) -> Option<&Arc<Coherence>> {
        self.cluster.as_ref().map(|cluster| &cluster.coherence)
    }

    pub fn id_map(&self) -> &Arc<IdMap> {
        &self.connections.client.ids
    }

    pub(crate) fn backends(&self) -> &Arc<dyn Backends> {
        &self.connections.client.backends
    }

    /// Starts connecting to an export's source. `None` if it is local, or there is no cache or TLS configuration for it.
    /// The path of a derived export is resolved only when a client needs it.
    pub(crate) fn attach(&self, export: &ExportSettings, is_derived: bool) -> Option<Arc<NetworkSource>> {
        let caches = self.caches.as_ref()?;
        let cache = &caches.chunks;
        let counters = Arc::new(SourceCounters::new(export.url.clone()));
        let remote = self.connections.source(export, &export.source, &counters)?;
        let options = &export.remote;
        let budget = Budget::new(options.budget, options.budget_balance, 0.0);
        let route =
            Arc::new(Route { settings: Mutex::new(export.clone()), address: Mutex::new(export.source.clone()) });
        let (followed, connections, counted) = (route.clone(), self.connections.clone(), counters.clone());
        let redirect = move |referral: &Referral| followed.redirect(&connections, &counted, referral);
        let metered = MeteredSource::new(remote, budget, &export.url, Some(Box::new(redirect)));
        let cached = self.cached_options(options);
        let seed = uuid::Uuid::new_v4().as_u64_pair().0;
        let name = (export.name.as_str(), export.url.as_str());
        let cached = match &self.cluster {
            None => CachedSource::new(name, metered.clone(), caches.clone(), cached, seed),
            Some(cluster) => {
                let (coherence, chunks) = (cluster.coherence.clone(), cluster.chunks.clone());
                let context = ClusterContext::new(name, metered.clone(), coherence, chunks, cache.clone());
                CachedSource::clustered(name, context, caches.clone(), cached, seed)
            }
        };
        cache.set_quota(export_number(&export.name), options.quota);
        let source = Arc::new(NetworkSource {
            export: export.name.clone(),
            url: export.url.clone(),
            outage: Arc::new(Outage { limit: RwLock::default(), counters: counters.clone() }),
            metered,
            counters,
            cached,
            route,
            is_derived,
            root_check: Arc::default(),
            crossing: Arc::default(),
            authority: authority(&export.url),
            added: Instant::now(),
        });
        source.apply(export);
        self.locate(&source);
        if !is_derived {
            let checking = source.root_check.clone().run(Arc::downgrade(&source.metered));
            tokio::spawn(permanent(
                "the check of an export's root",
                self.stop.clone().run_until_cancelled_owned(checking),
            ));
        }
        if let Some(chunks) = &self.chunks {
            chunks.add(&source.cached);
        }
        self.sources.write().push(source.clone());
        Some(source)
    }

    /// Applies changed options to an export's source. The cache is retained, and calls in flight finish on their old
    /// connection.
    pub(crate) fn update(&self, export: &ExportSettings) {
        let (Some(source), Some(cache)) = (self.source(&export.name), self.cache()) else { return };
        let now = &export.remote;
        let before = std::mem::replace(&mut *source.route.settings.lock(), export.clone()).remote;
        source.cached.reconfigure(self.cached_options(now));
        source.apply(export);
        if before.quota != now.quota {
            cache.set_quota(export_number(&export.name), now.quota);
        }
        if (before.budget, before.budget_balance) != (now.budget, now.budget_balance) {
            source.metered.set_budget(now.budget, now.budget_balance);
        }
        let address = source.route.address.lock().clone();
        if connection_options(&before) != connection_options(now)
            && let Some(remote) = self.connections.source(export, &address, &source.counters)
            && source.metered.replace_connection(remote)
        {
            self.locate(&source);
            let (metered, stop) = (source.metered.clone(), self.stop.clone());
            self.retiring.spawn(async move {
                while !stop.is_cancelled() && !metered.close_retired().await {
                    tokio::time::sleep(RETIRE_POLL_INTERVAL).await;
                }
            });
        }
    }

    /// Removes an export's source, and closes it once the calls in flight have ended. Its data is unpinned, and stays
    /// cached until it is evicted.
    pub fn remove(&self, export: &str) {
        let mut sources = self.sources.write();
        let Some(index) = sources.iter().position(|source| source.export == export) else { return };
        let source = sources.remove(index);
        drop(sources);
        let (stop, cache) = (self.stop.clone(), self.cache().cloned());
        self.retiring.spawn(async move {
            if let Some(cache) = cache {
                cache.set_quota(export_number(&source.export), None);
                cache.unpin_export(export_number(&source.export)).await;
            }
            let (idle, metered) = (source.cached.until_dropped(), source.metered.clone());
            drop(source);
            tokio::select! {
                _ = tokio::time::timeout(RETIRE_TIMEOUT, idle) => {}
                () = stop.cancelled() => {}
            }
            metered.close().await;
        });
    }

    fn cached_options(&self, options: &RemoteSettings) -> CachedOptions {
        let share = self.pool.1.load(Ordering::Relaxed);
        CachedOptions { metadata_bytes: options.metadata.unwrap_or(share), ..options.cached }
    }

    fn reconfigure(&self, source: &NetworkSource) {
        source.cached.reconfigure(self.cached_options(&source.route.settings.lock().remote));
    }

    /// Adjusts the metadata limit of the exports without `metadata=` to their use.
    pub(crate) fn rebalance_metadata(&self) {
        let mut pooled = self.sources();
        pooled.retain(|source| source.route.settings.lock().remote.metadata.is_none());
        let limit =
            metadata_pool::limit(pooled.iter().map(|source| source.cached.metadata_in_use()).collect(), self.pool.0);
        let current = self.pool.1.load(Ordering::Relaxed);
        if limit.abs_diff(current) > current / 8 {
            self.pool.1.store(limit, Ordering::Relaxed);
            pooled.iter().for_each(|source| self.reconfigure(source));
        }
    }

    /// Resolves the path of a configured export in the background, so that an error in it is logged early.
    fn locate(&self, source: &NetworkSource) {
        if source.is_derived {
            return;
        }
        let metered = source.metered.clone();
        tokio::spawn(self.stop.clone().run_until_cancelled_owned(async move {
            while metered.ensure_located().await == Err(SourceError::Unavailable) {
                tokio::time::sleep(LOCATE_RETRY_DELAY).await;
            }
        }));
    }

    /// Runs `work` on an uncached source for another path on an export's server.
    pub(crate) async fn with_source<T, F: Future<Output = Result<T, SourceError>>>(
        &self,
        export: &ExportSettings,
        path: &str,
        work: impl FnOnce(Arc<dyn RemoteSource>) -> F,
    ) -> Result<T, SourceError> {
        let mut address = export.source.clone();
        if let SourceConfig::Nfs4(server) | SourceConfig::Nfs3(server) = &mut address {
            server.path = path.to_owned();
        }
        let source = self.uncached(export, &address).await.ok_or(SourceError::UNSUPPORTED)?;
        let result = work(source.clone()).await;
        source.close().await;
        result
    }

    /// An uncached source for an export's root, behind any referrals. The caller must close it.
    pub(crate) async fn uncached_root(&self, export: &ExportSettings) -> Result<Arc<dyn RemoteSource>, String> {
        let mut address = export.source.clone();
        for _ in 0..REFERRALS_MAX {
            let source = self.uncached(export, &address).await.ok_or("TLS cannot be set up")?;
            let Some(referral) = source.locate().await.transpose() else { return Ok(source) };
            source.close().await;
            let Referral { host, port, path, .. } = referral.map_err(|error| error.to_string())?;
            address = SourceConfig::Nfs4(Server { host, port, path });
        }
        Err(SourceError::MOVED.to_string())
    }

    /// Opens the root of an export that is not served yet.
    pub(crate) async fn try_root(&self, export: &ExportSettings) -> Result<(), String> {
        let source = self.uncached_root(export).await?;
        let root = source.root(&RequestContext::as_root()).await;
        source.close().await;
        root.map(drop).map_err(|error| match error {
            SourceError::Errno(libc::ENOENT | libc::ENOTDIR) => "the server has no such path for this node".into(),
            error => error.to_string(),
        })
    }

    /// `None` if the export is local, or TLS cannot be set up.
    async fn uncached(&self, export: &ExportSettings, address: &SourceConfig) -> Option<Arc<dyn RemoteSource>> {
        let source = self.connections.source(export, address, &Arc::new(SourceCounters::new("")))?;
        // A new connection counts as down at first, and calls fail early then.
        let deadline = tokio::time::Instant::now() + export.remote.timeout;
        while source.health() == Health::Down && tokio::time::Instant::now() < deadline {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        Some(source)
    }

    /// The MOUNT export list of an export's server.
    pub(crate) async fn list_exports(
        &self,
        export: &ExportSettings,
    ) -> Result<Vec<forebay_proto::nfs3::mount::ExportNode>, String> {
        self.connections.list_exports(&export.source, &export.remote).await
    }

    /// The file server with this name, for the cluster's lock client.
    pub fn lock_server(&self, name: &str) -> Option<Arc<dyn LockServer>> {
        let is_at = |source: &Arc<NetworkSource>| lock_server_name(&source.settings()).is_some_and(|it| it == name);
        // The writes of all its exports share the lock client's sessions.
        let source = self.sources().into_iter().filter(is_at).min_by_key(|it| !it.configured().remote.encrypted)?;
        Some(Arc::new(self.connections.lock_server(&source.settings(), source.counters.clone())?))
    }

    /// The service that provides chunks to peers.
    pub fn chunks(&self) -> Option<Arc<ChunkService>> {
        self.chunks.clone()
    }

    /// The cached source of an export.
    pub fn source(&self, export: &str) -> Option<Arc<NetworkSource>> {
        self.sources.read().iter().find(|source| source.export == export).cloned()
    }

    pub fn sources(&self) -> Vec<Arc<NetworkSource>> {
        self.sources.read().clone()
    }

    /// The bytes that all cached exports have served.
    pub fn served(&self) -> forebay_cache::tiers::Tiers<u64> {
        self.sources.read().iter().fold(Default::default(), |sum, source| source.cached.counters().served().plus(sum))
    }

    pub fn cache(&self) -> Option<&Arc<Cache>> {
        self.caches.as_ref().map(|caches| &caches.chunks)
    }

    /// Updates the gauges, and renders the sources' counters in the Prometheus text format.
    pub fn render(&self) -> String {
        self.render_where(|_| true)
    }

    /// As [`RemoteSources::render`], for some sources.
    pub fn render_where(&self, is_shown: impl Fn(&NetworkSource) -> bool) -> String {
        if let Some(cache) = self.cache() {
            cache.stats();
        }
        let mut sources = self.sources();
        sources.retain(|source| is_shown(source));
        sources.iter().for_each(|source| source.metered.publish());
        SourceCounters::render(sources.iter().map(|source| &*source.counters))
    }

    /// Closes the sources and flushes the cache's write queue.
    pub async fn close(&self) {
        self.stop.cancel();
        self.retiring.close();
        let sources = self.sources();
        let closing = async {
            futures_util::future::join_all(sources.iter().map(|source| source.metered.close())).await;
            self.retiring.wait().await;
        };
        if tokio::time::timeout(CLOSE_TIMEOUT, closing).await.is_err() {
            tracing::warn!("timed out closing the sources; this node's state there expires with its lease");
        }
        if let Some(cache) = self.cache() {
            cache.close().await;
        }
    }

    /// Fences this node before it departs. Otherwise all survivors would compete to do so, while their mutations wait.
    pub async fn fence_self(&self, deadline: tokio::time::Instant) {
        let deadline = deadline.min(tokio::time::Instant::now() + CLOSE_TIMEOUT);
        if tokio::time::timeout_at(deadline, self.connections.fence_self()).await.is_err() {
            tracing::warn!("timed out ending the sessions with the sources; the other nodes will fence this one");
        }
    }

    pub fn succession(&self) -> Option<&Succession> {
        self.connections.client.succession.as_ref()
    }

    /// See [`super::restart`]. It does nothing in a cluster.
    pub async fn leave_opens(&self, held: &forebay_server::HeldFiles) {
        self.connections.leave_opens(held).await;
    }

    /// Fences `node`, or else a standalone node's predecessor, at the source of an export.
    pub async fn fence_at(&self, export: &str, node: Option<NodeId>) -> Result<(), SourceError> {
        let Some(source) = self.source(export) else { return Ok(()) };
        if !matches!(*source.route.address.lock(), SourceConfig::Nfs4(_)) {
            return Ok(());
        }
        // A referral may have led the failed node to another server.
        if source.metered.ensure_located().await == Err(SourceError::Unavailable) {
            return Err(SourceError::Unavailable);
        }
        let SourceConfig::Nfs4(server) = source.route.address.lock().clone() else { return Ok(()) };
        let options = source.route.settings.lock().remote.clone();
        self.connections.fence(&server, &options, node, &source.counters).await
    }
}

#[async_trait::async_trait]
impl FileServers for RemoteSources {
    fn names(&self) -> BTreeSet<String> {
        self.sources.read().iter().map(|source| source.server().to_owned()).collect()
    }

    async fn answers(&self, name: &str, insists: bool) -> Option<bool> {
        // An export can be down by itself, and the connection that works is the better witness.
        let of_server = self.sources().into_iter().filter(|source| source.server() == name);
        let metered = of_server.min_by_key(|source| !source.counters.is_up())?.metered.clone();
        metered.answers(insists).await
    }

    fn idle_for(&self, name: &str) -> Option<Duration> {
        self.sources.read().iter().filter(|it| it.server() == name).filter_map(|it| it.metered.idle_for()).min()
    }
}

#[async_trait::async_trait]
impl fencing::Sources for RemoteSources {
    async fn fence(&self, export: &str, node: NodeId) -> Result<(), SourceError> {
        self.fence_at(export, Some(node)).await
    }

    fn is_connected(&self, export: &str) -> bool {
        self.source(export)
            .is_some_and(|source| source.metered.health() == Health::Up && !source.counters.is_settling())
    }
}

impl LockServers for RemoteSources {
    fn name_of(&self, export: &str) -> Option<String> {
        lock_server_name(&self.source(export)?.settings())
    }
}
