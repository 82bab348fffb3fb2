//! A node's remote sources and their shared cache.
//!
//! This module assembles connection, budget and cache for each export, and tears them down, at startup and at run time.
//! An export's cache survives any change of how its source is connected.

use std::time::Instant;
use std::{
    collections::{BTreeSet, HashMap},
    path::PathBuf,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use forebay_cache::{
    CachedOptions, CachedSource, ChunkPeers, ChunkService, ClusterContext, ClusterSource, FileHorizons, export_number,
};
use forebay_cluster::membership::FileServers;
use forebay_coherence::coherence::Coherence;
use forebay_idmap::IdMap;
use forebay_meta::{
    MetadataStore,
    state::{Feature, Identity, NodeId},
};
use forebay_server::server::fencing;
use forebay_sources::{
    budget::{Budget, BudgetMode},
    counters::SourceCounters,
    metered::{MeteredSource, REFERRALS_MAX},
};
use forebay_store::{Cache, CacheOptions, OpenError, QUEUE_BYTES, StoreOptions};
use forebay_telemetry::panics::permanent;
use forebay_vfs::{
    SourceError,
    referral::Referral,
    remote::{Health, RemoteSource},
};
use parking_lot::{Mutex, RwLock};
use rustls::ClientConfig;
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use super::{
    connections::{Connections, Scope, connection_options},
    metadata_pool,
    restart::Succession,
    root_check::RootCheck,
};
use crate::config::{CacheConfig, ExportConfig, NetworkOptions, Server, SourceConfig};

#[doc(hidden)]
pub use crate::compat::network::*;

/// The least default size of an export's metadata cache.
const METADATA_MIN: u64 = 4 << 20;
/// Minimum size of the NVMe store's write queue, in bytes.
const QUEUE_MIN: u64 = 8 << 20;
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
    options: Mutex<NetworkOptions>,
    /// Where the source is now. A referral in its path changes that.
    address: Mutex<SourceConfig>,
    /// The export was discovered or is the target of a referral.
    is_derived: bool,
    has_cluster_budget: AtomicBool,
    root_check: Arc<RootCheck>,
    added: Instant,
    pub(crate) outage: Arc<Outage>,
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
    pub(crate) fn server(&self) -> &str {
        self.url.match_indices('/').nth(2).map_or(&self.url[..], |(end, _)| &self.url[..end])
    }

    /// Whether the source is down, and has had the time to connect or has failed to.
    pub(crate) fn is_overdue(&self) -> bool {
        !self.counters.is_up() && (self.added.elapsed() > CONNECT_GRACE || self.counters.connect_error().is_some())
    }

    /// The error of the last check of the export's root.
    pub(crate) fn root_error(&self) -> Option<SourceError> {
        self.root_check.error()
    }

    /// Waits until [`NetworkSource::root_error`] is recent. A derived export is not checked.
    pub(crate) async fn check_root(&self) {
        if !self.is_derived {
            self.root_check.refresh().await;
        }
    }

    /// Connects to the target of a referral in the source's path.
    fn redirect(&self, connections: &Connections, referral: &Referral) -> Option<Arc<dyn RemoteSource>> {
        tracing::info!(export = self.export, host = referral.host, path = ?referral.path, "following a referral");
        let server = Server { host: referral.host.clone(), port: referral.port, path: referral.path.clone() };
        let (scope, address) = (Scope::of_server(&server), SourceConfig::Nfs4(server));
        let source = connections.source((&address, scope), &self.options.lock(), &self.counters)?;
        *self.address.lock() = address;
        Some(source)
    }

    /// The mode and the configured balance of a budget that limits the rate, and whether it belongs to the cluster.
    pub(crate) fn limiting_budget(&self) -> Option<(BudgetMode, Option<u64>, bool)> {
        let options = self.options.lock();
        let is_shared = self.has_cluster_budget.load(Ordering::Relaxed);
        options.budget.baseline().is_finite().then_some((options.budget, options.budget_balance, is_shared))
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

#[derive(Debug)]
pub struct RemoteSources {
    connections: Arc<Connections>,
    /// The metadata store, in a cluster. Its version decides whether exports share sessions.
    metadata: OnceLock<MetadataStore>,
    /// The metadata memory of all exports without `metadata=` together, and the current limit for each.
    pool: (u64, AtomicU64),
    cluster: Option<ClusterServices>,
    cache: Option<Arc<Cache>>,
    store_error: Option<String>,
    chunks: OnceLock<Arc<ChunkService>>,
    files: Arc<FileHorizons>,
    sources: RwLock<Vec<Arc<NetworkSource>>>,
    /// Tasks that close replaced or removed sources once their calls have ended.
    retiring: TaskTracker,
    stop: CancellationToken,
}

impl RemoteSources {
    /// Opens the cache, if an export needs one or the node is in a cluster. If the NVMe store is unusable, logs an
    /// error and caches only in RAM.
    ///
    /// # Errors
    /// The store belongs to another program or has an incompatible version.
    pub async fn open(
        exports: &[ExportConfig],
        config: &CacheConfig,
        identity: &Identity,
        cluster: Option<&ClusterServices>,
    ) -> Result<Self, OpenError> {
        Self::open_on(exports, (config, &[]), identity, cluster).await
    }

    /// As [`RemoteSources::open`], with further directories or devices for NVMe stores.
    pub(crate) async fn open_on(
        exports: &[ExportConfig],
        (config, further): (&CacheConfig, &[PathBuf]),
        identity: &Identity,
        cluster: Option<&ClusterServices>,
    ) -> Result<Self, OpenError> {
        let remote: Vec<&ExportConfig> =
            exports.iter().filter(|export| !matches!(export.source, SourceConfig::Local(_))).collect();
        // The metadata caches count against the configured RAM, but at least half of it stays for data.
        let pooled = remote.iter().filter(|export| export.network.metadata.is_none()).count() as u64;
        let pool = (config.ram / 8).max(METADATA_MIN * pooled.max(1));
        let (mut cache, mut store_error) = (None, None);
        if !remote.is_empty() || cluster.is_some() {
            let for_metadata: u64 = remote.iter().filter_map(|export| export.network.metadata).sum();
            let for_metadata = for_metadata + if pooled > 0 || remote.is_empty() { pool } else { 0 };
            let ram = config.ram.saturating_sub(for_metadata).max(config.ram / 2);
            let (opened, error) = open_cache(&remote, &CacheConfig { ram, ..config.clone() }, further).await?;
            (cache, store_error) = (Some(opened), error);
        }
        Ok(Self {
            connections: Arc::new(Connections::new(identity.cluster.clone(), cluster.map(|cluster| cluster.me))),
            metadata: OnceLock::new(),
            pool: (pool, AtomicU64::new(pool)),
            cluster: cluster.cloned(),
            cache,
            store_error,
            chunks: OnceLock::new(),
            files: Arc::default(),
            sources: RwLock::default(),
            retiring: TaskTracker::new(),
            stop: CancellationToken::new(),
        })
    }

    /// Why the configured NVMe store could not be opened.
    pub(crate) fn store_error(&self) -> Option<&str> {
        self.store_error.as_deref()
    }

    pub(crate) async fn check_roots(&self) {
        let sources = self.sources();
        futures_util::future::join_all(sources.iter().filter(|it| it.counters.is_up()).map(|it| it.check_root())).await;
    }

    /// The coherence protocol; `None` for a standalone node.
    pub fn coherence(&self) -> Option<&Arc<Coherence>> {
        self.cluster.as_ref().map(|cluster| &cluster.coherence)
    }

    /// Sets the TLS configuration for sources with `source_tls=on`, in place of the system's CAs.
    pub fn set_tls_config(&self, config: Arc<ClientConfig>) {
        let _ = self.connections.tls.set(config);
    }

    pub(crate) fn set_id_map(&self, ids: Arc<IdMap>) {
        let _ = self.connections.ids.set(ids);
    }

    pub(crate) fn id_map(&self) -> &Arc<IdMap> {
        self.connections.id_map()
    }

    /// Gives each export a session of its own until the cluster's upgrade is finalised. A process that replaces one of an
    /// earlier release thereby ends that one's sessions.
    pub(crate) fn follow_version(&self, metadata: MetadataStore) {
        let _ = self.metadata.set(metadata);
    }

    /// Starts connecting to an export's source. `None` if it is local, or there is no cache or TLS configuration for it.
    pub fn add(&self, export: &ExportConfig) -> Option<Arc<NetworkSource>> {
        self.add_as(export, false)
    }

    /// As [`RemoteSources::add`]. The path of a derived export is resolved only when a client needs it.
    pub(crate) fn add_as(&self, export: &ExportConfig, is_derived: bool) -> Option<Arc<NetworkSource>> {
        let cache = self.cache.as_ref()?;
        let counters = Arc::new(SourceCounters::new(export.url.clone()));
        let remote = self.connect(export, &export.source, &counters)?;
        let options = &export.network;
        let budget = Budget::new(options.budget, options.budget_balance, 0.0);
        let metered = MeteredSource::new(remote, budget, &export.url);
        metered.assume_no_quotas(export.has_no_quotas());
        let cached = self.cached_options(options, is_derived);
        let seed = uuid::Uuid::new_v4().as_u64_pair().0;
        let name = (export.name.as_str(), export.url.as_str());
        let cached = match &self.cluster {
            None => CachedSource::new(name, metered.clone(), cache.clone(), cached, seed),
            Some(cluster) => {
                let source = ClusterSource::new(metered.clone(), cluster.coherence.clone(), name);
                let context = ClusterContext::new(source, cluster.chunks.clone());
                CachedSource::clustered(name, context, cache.clone(), cached, seed)
            }
        };
        cached.share_files(&self.files);
        cached.set_prefetching(export.is_prefetching());
        cached.set_fetching_written(export.fetches_written());
        forebay_cache::internal::set_sole_writer(&cached, export.is_sole_writer());
        cache.set_quota(export_number(&export.name), options.quota);
        let source = Arc::new(NetworkSource {
            export: export.name.clone(),
            url: export.url.clone(),
            outage: Arc::new(Outage { limit: RwLock::new(export.fail_after()), counters: counters.clone() }),
            metered,
            counters,
            cached,
            options: Mutex::new(options.clone()),
            address: Mutex::new(export.source.clone()),
            is_derived,
            has_cluster_budget: AtomicBool::new(export.has_cluster_budget()),
            root_check: Arc::default(),
            added: Instant::now(),
        });
        let (weak, connections) = (Arc::downgrade(&source), self.connections.clone());
        source.metered.follow_referrals(move |referral| weak.upgrade()?.redirect(&connections, referral));
        self.locate(&source);
        if !is_derived {
            let checking = source.root_check.clone().run(Arc::downgrade(&source.metered));
            tokio::spawn(permanent(
                "the check of an export's root",
                self.stop.clone().run_until_cancelled_owned(checking),
            ));
        }
        if let Some(chunks) = self.chunks.get() {
            chunks.add(&source.cached);
        }
        self.sources.write().push(source.clone());
        Some(source)
    }

    /// Applies changed options to an export's source. The cache is retained, and calls in flight finish on their old
    /// connection.
    pub fn reconfigure(&self, export: &ExportConfig) {
        let (Some(source), Some(cache)) = (self.source(&export.name), &self.cache) else { return };
        let now = &export.network;
        let before = std::mem::replace(&mut *source.options.lock(), now.clone());
        source.metered.assume_no_quotas(export.has_no_quotas());
        *source.outage.limit.write() = export.fail_after();
        source.has_cluster_budget.store(export.has_cluster_budget(), Ordering::Relaxed);
        source.cached.reconfigure(self.cached_options(now, source.is_derived));
        source.cached.set_prefetching(export.is_prefetching());
        source.cached.set_fetching_written(export.fetches_written());
        forebay_cache::internal::set_sole_writer(&source.cached, export.is_sole_writer());
        if before.quota != now.quota {
            cache.set_quota(export_number(&export.name), now.quota);
        }
        if (before.budget, before.budget_balance) != (now.budget, now.budget_balance) {
            source.metered.set_budget(now.budget, now.budget_balance);
        }
        let address = source.address.lock().clone();
        if connection_options(&before) != connection_options(now)
            && let Some(remote) = self.connect(export, &address, &source.counters)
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
        let (stop, cache) = (self.stop.clone(), self.cache.clone());
        self.retiring.spawn(async move {
            if let Some(cache) = cache {
                cache.set_quota(export_number(&source.export), None);
                cache.unpin_export(export_number(&source.export)).await;
            }
            let (idle, metered) = (forebay_cache::internal::until_dropped(&source.cached), source.metered.clone());
            drop(source);
            tokio::select! {
                _ = tokio::time::timeout(RETIRE_TIMEOUT, idle) => {}
                () = stop.cancelled() => {}
            }
            metered.close().await;
        });
    }

    fn cached_options(&self, options: &NetworkOptions, is_derived: bool) -> CachedOptions {
        let share = self.pool.1.load(Ordering::Relaxed).max(if is_derived { 0 } else { METADATA_MIN });
        CachedOptions { metadata_bytes: options.metadata.unwrap_or(share), ..options.cached }
    }

    /// Adjusts the metadata limit of the exports without `metadata=` to their use.
    pub(crate) fn rebalance_metadata(&self) {
        let mut pooled = self.sources();
        pooled.retain(|source| source.options.lock().metadata.is_none());
        let limit =
            metadata_pool::limit(pooled.iter().map(|source| source.cached.metadata_in_use()).collect(), self.pool.0);
        let current = self.pool.1.load(Ordering::Relaxed);
        if limit.abs_diff(current) > current / 8 {
            self.pool.1.store(limit, Ordering::Relaxed);
            for source in pooled {
                source.cached.reconfigure(self.cached_options(&source.options.lock(), source.is_derived));
            }
        }
    }

    /// A source for `address` with an export's options. `None` if it is local, or TLS cannot be set up.
    fn connect(
        &self,
        export: &ExportConfig,
        address: &SourceConfig,
        counters: &Arc<SourceCounters>,
    ) -> Option<Arc<dyn RemoteSource>> {
        let (SourceConfig::Nfs4(server) | SourceConfig::Nfs3(server)) = address else { return None };
        let may_share =
            self.metadata.get().is_none_or(|store| store.read(|state| state.supports(Feature::SharedSessions)));
        let scope = if may_share { Scope::of_server(server) } else { Scope::of_export(&export.name, &export.url) };
        self.connections.source((address, scope), &export.network, counters)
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
        export: &ExportConfig,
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
    pub(crate) async fn uncached_root(&self, export: &ExportConfig) -> Result<Arc<dyn RemoteSource>, String> {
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

    /// `None` if the export is local, or TLS cannot be set up.
    async fn uncached(&self, export: &ExportConfig, address: &SourceConfig) -> Option<Arc<dyn RemoteSource>> {
        let source = self.connect(export, address, &Arc::new(SourceCounters::new("")))?;
        // A new connection counts as down at first, and calls fail early then.
        let deadline = tokio::time::Instant::now() + export.network.timeout;
        while source.health() == Health::Down && tokio::time::Instant::now() < deadline {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        Some(source)
    }

    /// The MOUNT export list of an export's server.
    pub(crate) async fn list_exports(
        &self,
        export: &ExportConfig,
    ) -> Result<Vec<forebay_proto::nfs3::mount::ExportNode>, String> {
        self.connections.list_exports(&export.source, &export.network).await
    }

    /// The service that provides chunks to peers.
    pub fn chunks(&self) -> Option<Arc<ChunkService>> {
        let cache = self.cache.clone()?;
        let chunks = self.chunks.get_or_init(|| Arc::new(ChunkService::new(cache)));
        self.sources().iter().for_each(|source| chunks.add(&source.cached));
        Some(chunks.clone())
    }

    /// The cached source of an export.
    pub fn source(&self, export: &str) -> Option<Arc<NetworkSource>> {
        self.sources.read().iter().find(|source| source.export == export).cloned()
    }

    pub fn sources(&self) -> Vec<Arc<NetworkSource>> {
        self.sources.read().clone()
    }

    pub fn cache(&self) -> Option<&Arc<Cache>> {
        self.cache.as_ref()
    }

    /// Updates the gauges, and renders the sources' counters in the Prometheus text format.
    pub fn render(&self) -> String {
        self.render_where(|_| true)
    }

    /// As [`RemoteSources::render`], for some sources.
    pub(crate) fn render_where(&self, is_shown: impl Fn(&NetworkSource) -> bool) -> String {
        if let Some(cache) = &self.cache {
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
        if let Some(cache) = &self.cache {
            cache.close().await;
        }
    }

    /// Fences this node before it departs. Otherwise all survivors would compete to do so, while their mutations wait.
    pub(crate) async fn fence_self(&self, deadline: tokio::time::Instant) {
        let deadline = deadline.min(tokio::time::Instant::now() + CLOSE_TIMEOUT);
        if tokio::time::timeout_at(deadline, self.connections.fence_self()).await.is_err() {
            tracing::warn!("timed out ending the sessions with the sources; the other nodes will fence this one");
        }
    }

    /// Must precede the first connection of a standalone node.
    pub(crate) fn set_succession(&self, succession: Succession) {
        self.connections.succession.get_or_init(|| succession);
    }

    pub(crate) fn succession(&self) -> Option<&Succession> {
        self.connections.succession.get()
    }

    /// See [`super::restart`]. It does nothing in a cluster.
    pub(crate) async fn leave_opens(&self, held: &forebay_server::internal::HeldFiles) {
        self.connections.leave_opens(held).await;
    }

    /// Fences `node`, or else a standalone node's predecessor, at the source of an export.
    pub(crate) async fn fence_at(&self, export: &str, node: Option<NodeId>) -> Result<(), SourceError> {
        let Some(source) = self.source(export) else { return Ok(()) };
        if !matches!(*source.address.lock(), SourceConfig::Nfs4(_)) {
            return Ok(());
        }
        // A referral may have led the failed node to another server.
        if source.metered.ensure_located().await == Err(SourceError::Unavailable) {
            return Err(SourceError::Unavailable);
        }
        let SourceConfig::Nfs4(server) = source.address.lock().clone() else { return Ok(()) };
        let options = source.options.lock().clone();
        let fence = |scope| self.connections.fence((&server, scope), &options, node, &source.counters);
        let own_session =
            async { if source.is_derived { Ok(()) } else { fence(Scope::of_export(export, &source.url)).await } };
        let (shared, own) = tokio::join!(fence(Scope::of_server(&server)), own_session);
        if own == Err(SourceError::Unavailable) { own } else { shared.and(own) }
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
}

#[async_trait::async_trait]
impl fencing::Sources for RemoteSources {
    async fn fence(&self, export: &str, node: NodeId) -> Result<(), SourceError> {
        self.fence_at(export, Some(node)).await
    }

    fn is_connected(&self, export: &str) -> bool {
        self.source(export).is_some_and(|source| source.metered.health() == Health::Up)
    }
}

/// Also returns why NVMe stores are not in use, if any could not be opened.
async fn open_cache(
    exports: &[&ExportConfig],
    config: &CacheConfig,
    further: &[PathBuf],
) -> Result<(Arc<Cache>, Option<String>), OpenError> {
    let quotas: HashMap<u64, u64> =
        exports.iter().filter_map(|export| Some((export_number(&export.name), export.network.quota?))).collect();
    let at = |path| StoreOptions { bytes: config.store_bytes, ..StoreOptions::at(path) };
    let stores: Vec<_> = config.store.iter().chain(further).map(at).collect();
    // The write queue and the prefetched data that is in flight or unread also count against the configured RAM.
    let queue_bytes = (config.ram / 32).clamp(QUEUE_MIN, QUEUE_BYTES);
    let ram = config.ram.saturating_sub(queue_bytes + config.ram / 10);
    let options = CacheOptions { quotas, queue_bytes, ..CacheOptions::ram(ram) };
    // Loading a large store takes a while.
    let opening = tokio::task::spawn_blocking(move || {
        for store in stores.iter().filter(|store| !crate::config::is_device_path(&store.path)) {
            // Create only the last component: a missing parent indicates a disk that is not mounted.
            let _ = std::fs::create_dir(&store.path);
        }
        let (cache, errors) = Cache::open_devices(&options, &stores);
        let mut reasons = Vec::new();
        for error in errors {
            if !matches!(error, OpenError::Missing { .. } | OpenError::NoSpace { .. } | OpenError::Io { .. }) {
                return Err(error);
            }
            match cache.stats().nvme.capacity {
                0 => tracing::error!(%error, "cannot open the NVMe store; caching in RAM only until restart"),
                _ => tracing::error!(%error, "cannot open an NVMe store; using the others until restart"),
            }
            reasons.push(error.to_string());
        }
        Ok((cache, (!reasons.is_empty()).then(|| reasons.join("; "))))
    });
    opening.await.expect("opening a cache does not panic")
}
