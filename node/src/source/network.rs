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
    encryption::of_sources,
};

/// Client owners that a node uses in turn for one export, so that survivors know all of them when they fence it.
const WAYS: u64 = 4;
/// The usual port of NFS.
const NFS_PORT: u16 = 2049;
/// Bounds of the default size of an export's metadata cache.
const METADATA_MIN: u64 = 4 << 20;
const METADATA_MAX: u64 = 256 << 20;
/// Minimum size of the NVMe store's write queue, in bytes.
const QUEUE_MIN: u64 = 8 << 20;
/// Timeout for closing the sources.
const CLOSE_MAX: Duration = Duration::from_secs(2);

/// How long calls in flight may continue after their export is removed. After that they get stale handle errors.
const RETIRE_MAX: Duration = Duration::from_secs(5);
/// Interval between checks for calls in flight.
const RETIRE_LOOK: Duration = Duration::from_millis(100);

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
pub struct Others {
    pub me: NodeId,
    /// Tracks file owners and grants.
    pub coherence: Arc<Coherence>,
    pub chunks: Arc<dyn ChunkPeers>,
}

impl std::fmt::Debug for Others {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Others").field("me", &self.me).finish_non_exhaustive()
    }
}

#[derive(Debug)]
pub struct Network {
    identity: Identity,
    others: Option<Others>,
    cache: Option<Arc<Cache>>,
    /// The default size of an export's metadata cache.
    share: u64,
    chunks: OnceLock<Arc<ChunkService>>,
    /// The TLS configuration for sources with `source_tls=on`.
    encrypts: OnceLock<Arc<ClientConfig>>,
    sources: RwLock<Vec<Arc<NetworkSource>>>,
    /// The next client owner number for each export, modulo `WAYS`.
    ways: Mutex<HashMap<String, u64>>,
    /// Tasks that close replaced or removed sources once their calls have ended.
    leaving: TaskTracker,
    stop: CancellationToken,
}

impl Network {
    /// Opens the cache, if an export needs one or the node is in a cluster. If the NVMe store is unusable, logs an
    /// error and caches only in RAM.
    ///
    /// # Errors
    /// The store belongs to another program or has an incompatible version.
    pub async fn open(
        exports: &[ExportConfig],
        config: &CacheConfig,
        identity: &Identity,
        others: Option<&Others>,
    ) -> Result<Self, OpenError> {
        let far: Vec<&ExportConfig> =
            exports.iter().filter(|export| !matches!(export.source, SourceConfig::Local(_))).collect();
        // The metadata caches count against the configured RAM, but at least half of it stays for data. An export that
        // is added later gets the same share on top, which is small next to the data cache.
        let share = (config.ram / 8 / far.len().max(1) as u64).clamp(METADATA_MIN, METADATA_MAX);
        let mut cache = None;
        if !far.is_empty() || others.is_some() {
            let for_metadata: u64 = far.iter().map(|export| export.network.metadata.unwrap_or(share)).sum();
            let ram = config.ram.saturating_sub(for_metadata).max(config.ram / 2);
            cache = Some(open_cache(&far, &CacheConfig { ram, ..config.clone() }).await?);
        }
        Ok(Self {
            identity: identity.clone(),
            others: others.cloned(),
            cache,
            share,
            chunks: OnceLock::new(),
            encrypts: OnceLock::new(),
            sources: RwLock::default(),
            ways: Mutex::default(),
            leaving: TaskTracker::new(),
            stop: CancellationToken::new(),
        })
    }

    /// The coherence protocol; `None` for a standalone node.
    pub fn coherence(&self) -> Option<&Arc<Coherence>> {
        self.others.as_ref().map(|others| &others.coherence)
    }

    /// Sets the TLS configuration for sources with `source_tls=on`, in place of the system's CAs.
    pub fn believe(&self, config: Arc<ClientConfig>) {
        let _ = self.encrypts.set(config);
    }

    fn encrypts(&self) -> Option<Arc<ClientConfig>> {
        if self.encrypts.get().is_none() {
            // Load the system's CAs lazily, because few sources use TLS.
            self.believe(of_sources(None).ok()?);
        }
        self.encrypts.get().cloned()
    }

    /// Starts connecting to an export's source. `None` if it is local, or there is no cache or TLS configuration for
    /// it.
    pub fn add(&self, export: &ExportConfig) -> Option<Arc<NetworkSource>> {
        let cache = self.cache.as_ref()?;
        let counters = Arc::new(SourceCounters::new(export.url.clone()));
        let remote = self.way(export, &counters)?;
        let options = &export.network;
        let budget = Budget::new(options.budget, options.budget_balance, 0.0);
        let metered = MeteredSource::new(remote, budget, &export.url);
        metered.assume_no_quotas(export.has_no_quotas());
        let cached = self.cached_options(options);
        let seed = uuid::Uuid::new_v4().as_u64_pair().0;
        let name = (export.name.as_str(), export.url.as_str());
        let cached = match &self.others {
            None => CachedSource::new(name, metered.clone(), cache.clone(), cached, seed),
            Some(others) => {
                let source = ClusterSource::new(metered.clone(), others.coherence.clone(), name);
                let sharing = ClusterContext::new(source, others.chunks.clone());
                CachedSource::shared(name, sharing, cache.clone(), cached, seed)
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
    pub fn reshape(&self, export: &ExportConfig) {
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
            source.metered.keep_to(now.budget, now.budget_balance);
        }
        let way = |options: &NetworkOptions| {
            (options.connections, options.slots, options.mount_port, options.timeout, options.encrypted)
        };
        if way(&before) != way(now)
            && let Some(remote) = self.way(export, &source.counters)
            && source.metered.reach_by(remote)
        {
            let (metered, stop) = (source.metered.clone(), self.stop.clone());
            self.leaving.spawn(async move {
                while !stop.is_cancelled() && !metered.tidy().await {
                    tokio::time::sleep(RETIRE_LOOK).await;
                }
            });
        }
    }

    /// Removes an export's source, and closes it once the calls in flight have ended. Its data is unpinned, and stays
    /// cached until it is evicted.
    pub fn remove(&self, export: &str) {
        let mut sources = self.sources.write();
        let Some(place) = sources.iter().position(|source| source.export == export) else { return };
        let source = sources.remove(place);
        drop(sources);
        let (stop, cache) = (self.stop.clone(), self.cache.clone());
        self.leaving.spawn(async move {
            if let Some(cache) = cache {
                cache.set_quota(export_number(&source.export), None);
                cache.unpin_export(export_number(&source.export)).await;
            }
            let idle = async {
                while Arc::strong_count(&source.cached) > 1 {
                    tokio::time::sleep(RETIRE_LOOK).await;
                }
            };
            tokio::select! {
                _ = tokio::time::timeout(RETIRE_MAX, idle) => {}
                () = stop.cancelled() => {}
            }
            source.metered.close().await;
        });
    }

    fn cached_options(&self, options: &NetworkOptions) -> CachedOptions {
        CachedOptions { metadata_bytes: options.metadata.unwrap_or(self.share), ..options.cached }
    }

    /// Creates a new NFS client for an export's source. `None` if the source is local, or TLS cannot be set up.
    fn way(&self, export: &ExportConfig, counters: &Arc<SourceCounters>) -> Option<Arc<dyn RemoteSource>> {
        let options = &export.network;
        let encrypts = match options.encrypted {
            true => Some(self.encrypts()?),
            false => None,
        };
        match &export.source {
            SourceConfig::Nfs4(server) => {
                let options = Nfs4Options { encrypts, ..nfs4_options(server, options, self.owner(export)) };
                Some(Nfs4Source::connect(options, counters.clone()))
            }
            SourceConfig::Nfs3(server) => {
                let options = Nfs3Options { encrypts, ..nfs3_options(server, options) };
                Some(Nfs3Source::connect(options, counters.clone()))
            }
            SourceConfig::Local(_) => None,
        }
    }

    /// The NFSv4 client owner for a new connection. The source treats a reused owner as a restarted client and discards
    /// its state, so each node has its own, as does a connection that overlaps the one it replaces.
    fn owner(&self, export: &ExportConfig) -> String {
        let mut ways = self.ways.lock();
        let number = ways.entry(export.name.clone()).or_default();
        let way = std::mem::replace(number, (*number + 1) % WAYS);
        self.owner_of(self.others.as_ref().map(|others| others.me), (&export.name, &export.url), way)
    }

    fn owner_of(&self, node: Option<NodeId>, (export, url): (&str, &str), way: u64) -> String {
        let node = node.map(|node| format!(" node {}", node.0)).unwrap_or_default();
        let way = if way > 0 { format!(" way {way}") } else { String::new() };
        format!("forebay {}{node} {export} {url}{way}", self.identity.cluster)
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
        self.leaving.close();
        let sources = self.sources();
        let leaving = async {
            futures_util::future::join_all(sources.iter().map(|source| source.metered.close())).await;
            self.leaving.wait().await;
        };
        if tokio::time::timeout(CLOSE_MAX, leaving).await.is_err() {
            tracing::warn!("timed out closing the sources; this node's state there expires with its lease");
        }
        if let Some(cache) = &self.cache {
            cache.close().await;
        }
    }
}

#[async_trait::async_trait]
impl fencing::Sources for Network {
    async fn fence(&self, export: &str, node: NodeId) -> Result<(), SourceError> {
        let Some(source) = self.source(export) else { return Ok(()) };
        let SourceConfig::Nfs4(server) = &source.address else { return Ok(()) };
        let network = source.options.lock().clone();
        let encrypts = match network.encrypted {
            true => Some(self.encrypts().ok_or(SourceError::UNSUPPORTED)?),
            false => None,
        };
        let options = Nfs4Options { encrypts, ..nfs4_options(server, &network, String::new()) };
        let owners: Vec<_> = (0..WAYS).map(|way| self.owner_of(Some(node), (export, &source.url), way)).collect();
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
        let usual = |host| connections(host, &options);
        assert_eq!(usual("fs-0123456789abcdef0.efs.eu-central-1.amazonaws.com"), 1);
        assert_eq!(usual("eu-central-1a.FS-01.EFS.eu-central-1.amazonaws.com."), 1);
        assert_eq!(
            (usual("filer.example.com"), usual("fs-1.fsx.eu-central-1.amazonaws.com"), usual("10.0.0.1")),
            (4, 4, 4)
        );
        let chosen = NetworkOptions { connections: Some(8), ..options };
        assert_eq!(connections("fs-01.efs.eu-central-1.amazonaws.com", &chosen), 8);
    }
}
