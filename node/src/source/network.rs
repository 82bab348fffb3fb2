//! A node's remote sources and their shared cache.
//!
//! This module assembles connection, budget and cache for each export, and tears them down, at startup and at run time.
//! An export's cache survives any change of how its source is connected.

use std::{
    collections::HashMap,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use forebay_cache::{
    CachedOptions, CachedSource, ChunkPeers, ChunkService, ClusterContext, ClusterSource, export_number,
};
use forebay_coherence::coherence::Coherence;
use forebay_meta::state::{Identity, NodeId};
use forebay_server::server::fencing;
use forebay_sources::{
    budget::{Budget, BudgetMode},
    counters::SourceCounters,
    metered::MeteredSource,
    nfs3::{Nfs3Options, Nfs3Source},
    nfs4::{Nfs4Options, Nfs4Source},
};
use forebay_store::{Cache, CacheOptions, OpenError, QUEUE_BYTES, StoreOptions};
use forebay_vfs::{
    SourceError,
    remote::{Health, RemoteSource},
};
use parking_lot::{Mutex, RwLock};
use rustls::ClientConfig;
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use crate::{
    config::{CacheConfig, ExportConfig, NetworkOptions, Server, SourceConfig},
    encryption::source_config,
};

#[doc(hidden)]
pub use crate::compat::network::*;

/// Client owners that a node uses in turn for one export, so that survivors know all of them when they fence it.
const CLIENT_OWNERS: u64 = 4;
/// The usual port of NFS.
const NFS_PORT: u16 = 2049;
/// Bounds of the default size of an export's metadata cache.
const METADATA_MIN: u64 = 4 << 20;
const METADATA_MAX: u64 = 256 << 20;
/// Minimum size of the NVMe store's write queue, in bytes.
const QUEUE_MIN: u64 = 8 << 20;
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
    address: SourceConfig,
    has_cluster_budget: AtomicBool,
}

impl NetworkSource {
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
    identity: Identity,
    cluster: Option<ClusterServices>,
    cache: Option<Arc<Cache>>,
    /// The default size of an export's metadata cache.
    metadata_share: u64,
    chunks: OnceLock<Arc<ChunkService>>,
    /// The TLS configuration for sources with `source_tls=on`.
    tls: OnceLock<Arc<ClientConfig>>,
    sources: RwLock<Vec<Arc<NetworkSource>>>,
    /// The next client owner number for each export, modulo `CLIENT_OWNERS`.
    next_owners: Mutex<HashMap<String, u64>>,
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
        let remote: Vec<&ExportConfig> =
            exports.iter().filter(|export| !matches!(export.source, SourceConfig::Local(_))).collect();
        // The metadata caches count against the configured RAM, but at least half of it stays for data. An export that
        // is added later gets the same share on top, which is small next to the data cache.
        let share = (config.ram / 8 / remote.len().max(1) as u64).clamp(METADATA_MIN, METADATA_MAX);
        let mut cache = None;
        if !remote.is_empty() || cluster.is_some() {
            let for_metadata: u64 = remote.iter().map(|export| export.network.metadata.unwrap_or(share)).sum();
            let ram = config.ram.saturating_sub(for_metadata).max(config.ram / 2);
            cache = Some(open_cache(&remote, &CacheConfig { ram, ..config.clone() }).await?);
        }
        Ok(Self {
            identity: identity.clone(),
            cluster: cluster.cloned(),
            cache,
            metadata_share: share,
            chunks: OnceLock::new(),
            tls: OnceLock::new(),
            sources: RwLock::default(),
            next_owners: Mutex::default(),
            retiring: TaskTracker::new(),
            stop: CancellationToken::new(),
        })
    }

    /// The coherence protocol; `None` for a standalone node.
    pub fn coherence(&self) -> Option<&Arc<Coherence>> {
        self.cluster.as_ref().map(|cluster| &cluster.coherence)
    }

    /// Sets the TLS configuration for sources with `source_tls=on`, in place of the system's CAs.
    pub fn set_tls_config(&self, config: Arc<ClientConfig>) {
        let _ = self.tls.set(config);
    }

    fn tls_config(&self) -> Option<Arc<ClientConfig>> {
        if self.tls.get().is_none() {
            // Load the system's CAs lazily, because few sources use TLS.
            self.set_tls_config(source_config(None).ok()?);
        }
        self.tls.get().cloned()
    }

    /// Starts connecting to an export's source. `None` if it is local, or there is no cache or TLS configuration for
    /// it.
    pub fn add(&self, export: &ExportConfig) -> Option<Arc<NetworkSource>> {
        let cache = self.cache.as_ref()?;
        let counters = Arc::new(SourceCounters::new(export.url.clone()));
        let remote = self.connect(export, &counters)?;
        let options = &export.network;
        let budget = Budget::new(options.budget, options.budget_balance, 0.0);
        let metered = MeteredSource::new(remote, budget, &export.url);
        metered.assume_no_quotas(export.has_no_quotas());
        let cached = self.cached_options(options);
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
        cached.set_prefetching(export.is_prefetching());
        cache.set_quota(export_number(&export.name), options.quota);
        let source = Arc::new(NetworkSource {
            export: export.name.clone(),
            url: export.url.clone(),
            metered,
            counters,
            cached,
            options: Mutex::new(options.clone()),
            address: export.source.clone(),
            has_cluster_budget: AtomicBool::new(export.has_cluster_budget()),
        });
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
        source.has_cluster_budget.store(export.has_cluster_budget(), Ordering::Relaxed);
        source.cached.reconfigure(self.cached_options(now));
        source.cached.set_prefetching(export.is_prefetching());
        if before.quota != now.quota {
            cache.set_quota(export_number(&export.name), now.quota);
        }
        if (before.budget, before.budget_balance) != (now.budget, now.budget_balance) {
            source.metered.set_budget(now.budget, now.budget_balance);
        }
        let connection_options = |options: &NetworkOptions| {
            (options.connections, options.slots, options.mount_port, options.timeout, options.encrypted)
        };
        if connection_options(&before) != connection_options(now)
            && let Some(remote) = self.connect(export, &source.counters)
            && source.metered.replace_connection(remote)
        {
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
            let idle = async {
                while Arc::strong_count(&source.cached) > 1 {
                    tokio::time::sleep(RETIRE_POLL_INTERVAL).await;
                }
            };
            tokio::select! {
                _ = tokio::time::timeout(RETIRE_TIMEOUT, idle) => {}
                () = stop.cancelled() => {}
            }
            source.metered.close().await;
        });
    }

    fn cached_options(&self, options: &NetworkOptions) -> CachedOptions {
        CachedOptions { metadata_bytes: options.metadata.unwrap_or(self.metadata_share), ..options.cached }
    }

    /// Creates a new NFS client for an export's source. `None` if the source is local, or TLS cannot be set up.
    fn connect(&self, export: &ExportConfig, counters: &Arc<SourceCounters>) -> Option<Arc<dyn RemoteSource>> {
        let options = &export.network;
        let tls = match options.encrypted {
            true => Some(self.tls_config()?),
            false => None,
        };
        match &export.source {
            SourceConfig::Nfs4(server) => {
                let options = Nfs4Options { encrypts: tls, ..nfs4_options(server, options, self.owner(export)) };
                Some(Nfs4Source::connect(options, counters.clone()))
            }
            SourceConfig::Nfs3(server) => {
                let options = Nfs3Options { encrypts: tls, ..nfs3_options(server, options) };
                Some(Nfs3Source::connect(options, counters.clone()))
            }
            SourceConfig::Local(_) => None,
        }
    }

    /// The NFSv4 client owner for a new connection. The source treats a reused owner as a restarted client and discards
    /// its state, so each node has its own, as does a connection that overlaps the one it replaces.
    fn owner(&self, export: &ExportConfig) -> String {
        let mut next_owners = self.next_owners.lock();
        let number = next_owners.entry(export.name.clone()).or_default();
        let index = std::mem::replace(number, (*number + 1) % CLIENT_OWNERS);
        self.owner_of(self.cluster.as_ref().map(|cluster| cluster.me), (&export.name, &export.url), index)
    }

    fn owner_of(&self, node: Option<NodeId>, (export, url): (&str, &str), index: u64) -> String {
        let node = node.map(|node| format!(" node {}", node.0)).unwrap_or_default();
        let index = if index > 0 { format!(" way {index}") } else { String::new() };
        format!("forebay {}{node} {export} {url}{index}", self.identity.cluster)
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
        if let Some(cache) = &self.cache {
            cache.stats();
        }
        let sources = self.sources();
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
}

#[async_trait::async_trait]
impl fencing::Sources for RemoteSources {
    async fn fence(&self, export: &str, node: NodeId) -> Result<(), SourceError> {
        let Some(source) = self.source(export) else { return Ok(()) };
        let SourceConfig::Nfs4(server) = &source.address else { return Ok(()) };
        let network = source.options.lock().clone();
        let tls = match network.encrypted {
            true => Some(self.tls_config().ok_or(SourceError::UNSUPPORTED)?),
            false => None,
        };
        let options = Nfs4Options { encrypts: tls, ..nfs4_options(server, &network, String::new()) };
        let owners: Vec<_> =
            (0..CLIENT_OWNERS).map(|index| self.owner_of(Some(node), (export, &source.url), index)).collect();
        forebay_sources::nfs4::fence::fence(options, &owners, source.counters.clone()).await
    }

    fn is_connected(&self, export: &str) -> bool {
        self.source(export).is_some_and(|source| source.metered.health() == Health::Up)
    }
}

async fn open_cache(exports: &[&ExportConfig], config: &CacheConfig) -> Result<Arc<Cache>, OpenError> {
    let quotas: HashMap<u64, u64> =
        exports.iter().filter_map(|export| Some((export_number(&export.name), export.network.quota?))).collect();
    let store = config.store.clone().map(|path| StoreOptions { bytes: config.store_bytes, ..StoreOptions::at(path) });
    // The write queue and the data in flight from sources also count against the configured RAM.
    let queue_bytes = (config.ram / 32).clamp(QUEUE_MIN, QUEUE_BYTES);
    let ram = config.ram.saturating_sub(queue_bytes + config.ram / 10);
    let options = CacheOptions { store, quotas, queue_bytes, ..CacheOptions::ram(ram) };
    // Loading a large store takes a while.
    let opening = tokio::task::spawn_blocking(move || {
        if let Some(store) = &options.store {
            // Create only the last component: a missing parent indicates a disk that is not mounted.
            let _ = std::fs::create_dir(&store.path);
        }
        match Cache::open(options.clone()) {
            Err(error @ (OpenError::Missing { .. } | OpenError::NoSpace { .. } | OpenError::Io { .. })) => {
                tracing::error!(%error, "cannot open the NVMe store; caching in RAM only until restart");
                metrics::gauge!("forebay_cache_store_degraded").set(1.0);
                Cache::open(CacheOptions { store: None, ..options })
            }
            opened => opened,
        }
    });
    opening.await.expect("opening a cache does not panic")
}

/// The number of TCP connections to a source. Amazon EFS accepts only one per client.
fn connections(host: &str, options: &NetworkOptions) -> usize {
    let host = host.trim_end_matches('.').to_ascii_lowercase();
    let is_efs = host.contains(".efs.") && (host.ends_with(".amazonaws.com") || host.ends_with(".amazonaws.com.cn"));
    options.connections.unwrap_or(if is_efs { 1 } else { 4 }) as usize
}

fn nfs4_options(server: &Server, options: &NetworkOptions, owner: String) -> Nfs4Options {
    Nfs4Options {
        connections: connections(&server.host, options),
        slots: options.slots,
        call_timeout: options.timeout,
        ..Nfs4Options::new(server.host.clone(), server.port.unwrap_or(NFS_PORT), server.path.clone(), owner)
    }
}

fn nfs3_options(server: &Server, options: &NetworkOptions) -> Nfs3Options {
    Nfs3Options {
        port: server.port,
        mount_port: options.mount_port,
        connections: connections(&server.host, options),
        slots: options.slots as usize,
        call_timeout: options.timeout,
        ..Nfs3Options::new(server.host.clone(), server.path.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn efs_gets_one_connection_and_others_four() {
        let options = NetworkOptions::default();
        let default_for = |host| connections(host, &options);
        assert_eq!(default_for("fs-0123456789abcdef0.efs.eu-central-1.amazonaws.com"), 1);
        assert_eq!(default_for("eu-central-1a.FS-01.EFS.eu-central-1.amazonaws.com."), 1);
        assert_eq!(
            (
                default_for("filer.example.com"),
                default_for("fs-1.fsx.eu-central-1.amazonaws.com"),
                default_for("10.0.0.1")
            ),
            (4, 4, 4)
        );
        let chosen = NetworkOptions { connections: Some(8), ..options };
        assert_eq!(connections("fs-01.efs.eu-central-1.amazonaws.com", &chosen), 8);
    }
}
