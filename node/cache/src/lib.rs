//! The write-through read cache in front of a source.
//!
//! [`CachedSource`] consists of parts that each use only the ones before them: the attribute cache, the data cache, the
//! directory cache, the facts and the prefetcher. [`RemoteSource`] speaks the source's protocol, [`Cache`] stores the chunks, and
//! the server handles opens and locks.
//!
//! Invariants:
//! * One rule, in `freshness`, decides whether a cache entry may answer a call.
//! * Once a mutation through the cache has been acknowledged, no later reply shows the state before it.
//! * Concurrent misses share a request, and none gets an answer that the policy would not let the cache serve.
//! * No lock is held during a request to the source.

mod acl;
mod attributes;
mod churn;
mod cluster;
mod context;
mod counters;
mod data;
mod dentries;
mod dir_page;
mod directory;
mod earlier_releases;
mod fact_reads;
mod facts;
mod file;
mod freshness;
mod inheritance;
mod journal;
mod key;
mod listed_names;
mod lookup_marks;
pub mod manage;
mod mode;
mod options;
mod ownership;
mod pages;
mod peer_service;
mod policy;
mod prefetch;
mod prefetcher;
mod reads;
mod repair;
mod resolved;
mod silly_rename;
mod single_flight;
mod source_clock;
mod stored_names;
pub mod tiers;
mod unlinking;
mod version;
mod volume;
mod waits;
mod write_through;
mod written;

use std::{
    fmt,
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use forebay_store::Cache;
use forebay_vfs::{
    Credentials, SourceError,
    remote::{Purpose, RemoteSource, RequestContext},
    volume::caching::Client,
};
use xxhash_rust::xxh3::xxh3_64;

pub(crate) use self::dir_page::SILLY_RENAME_PREFIX;
use self::{
    attributes::{AttributeCache, FileHorizons},
    context::Context,
    counters::CachedCounters,
    data::DataCache,
    directory::DirectoryCache,
    facts::Facts,
    inheritance::InheritanceQueue,
    journal::Journal,
    ownership::Standalone,
    prefetcher::Prefetcher,
    repair::Repair,
    single_flight::SingleFlight,
    stored_names::StoredNames,
};
pub use self::{
    cluster::{
        context::ClusterContext,
        source::ClusterSource,
        transfer::{MoveProgress, Transfers},
        transport::{ChunkPeers, ChunkRequest, PeerFetch},
    },
    file::CachedFile,
    journal::Journals,
    options::CachedOptions,
    peer_service::ChunkService,
    policy::{Consistency, LookupCache, OnPartition, Policy},
    prefetch::ledger::PrefetchTotals,
    silly_rename::SillyRename,
    volume::CachedVolume,
    waits::WaitCause,
};

/// Bytes in a chunk, the unit in which file data is fetched and cached.
pub const CHUNK: u64 = 1 << 20;

/// The cache of one export, with the source behind it. Share it by [`Arc`].
#[derive(Clone)]
pub struct CachedSource {
    /// Whose calls this value answers. The values for different clients share all state.
    client: Client,
    /// The value that was built first, which peers' requests reach by a weak reference. `None` in that value.
    first: Option<Arc<CachedSource>>,
    context: Arc<Context>,
    attributes: Arc<AttributeCache>,
    data: Arc<DataCache>,
    directories: Arc<DirectoryCache>,
    facts: Arc<Facts>,
    runs: Arc<unlinking::Runs>,
    prefetcher: Arc<Prefetcher>,
    repair: Arc<Repair>,
    names: Arc<StoredNames>,
    inheritances: Arc<InheritanceQueue>,
    written: Arc<written::WrittenFiles>,
    /// The objects that are being fetched for a peer's prefetch, by key.
    peer_prefetches: SingleFlight<u128, ()>,
    /// For the requests of peers. `None` on a standalone node.
    cluster: Option<ClusterContext>,
    /// Closed when the values for all clients have been dropped.
    in_use: tokio::sync::watch::Sender<()>,
}

/// What the exports of a node share.
#[derive(Clone, Debug)]
pub struct NodeCaches {
    pub chunks: Arc<Cache>,
    /// Makes a mutation through one export visible through all.
    files: Arc<FileHorizons>,
    /// Without them, no names are stored.
    journals: Option<Arc<Journals>>,
}

impl NodeCaches {
    pub fn new(chunks: Arc<Cache>, journals: Option<Arc<Journals>>) -> Self {
        Self { chunks, files: Arc::default(), journals }
    }

    pub fn journals(&self) -> Option<&Arc<Journals>> {
        self.journals.as_ref()
    }
}

impl From<Arc<Cache>> for NodeCaches {
    fn from(chunks: Arc<Cache>) -> Self {
        Self::new(chunks, None)
    }
}

/// The stable number under which the chunk store accounts for an export's data.
pub fn export_number(name: &str) -> u64 {
    xxh3_64(name.as_bytes())
}

impl CachedSource {
    /// Creates the cache of a standalone node. `name` is the export's name and `url` the source's URL, from which
    /// object keys are derived. `seed` starts the sequence of tentative version IDs, and must differ on each start.
    pub fn new(
        (name, url): (&str, &str),
        remote: Arc<dyn RemoteSource>,
        shared: impl Into<NodeCaches>,
        options: CachedOptions,
        seed: u64,
    ) -> Arc<Self> {
        Self::build((name, url), remote, shared.into(), options, seed, None)
    }

    /// As [`CachedSource::new`], for a node of a cluster.
    pub fn clustered(
        (name, url): (&str, &str),
        cluster: ClusterContext,
        shared: impl Into<NodeCaches>,
        options: CachedOptions,
        seed: u64,
    ) -> Arc<Self> {
        let (remote, source) = (cluster.source.clone(), cluster.source.clone());
        let cached = Self::build((name, url), remote, shared.into(), options, seed, Some(cluster));
        let export_cache: Arc<dyn forebay_coherence::coherence::ExportCache> = cached.clone();
        source.coherence().register(source.name(), &export_cache);
        cached
    }

    fn build(
        (name, url): (&str, &str),
        remote: Arc<dyn RemoteSource>,
        NodeCaches { chunks: cache, files, journals }: NodeCaches,
        options: CachedOptions,
        seed: u64,
        cluster: Option<ClusterContext>,
    ) -> Arc<Self> {
        let ownership: Box<dyn ownership::Ownership> = match cluster.clone() {
            Some(cluster) => Box::new(cluster),
            None => Box::new(Standalone(remote.clone())),
        };
        let stats = cache.stats();
        let capacity = stats.ram.capacity + stats.nvme.capacity;
        let journal = Journal::new(journals, url);
        let context = Arc::new(Context::new((name, url), (remote, ownership), journal, options, capacity));
        let attributes = Arc::new(AttributeCache::new(context.clone(), url, files, seed));
        let data = Arc::new(DataCache::new(context.clone(), attributes.clone(), cache, export_number(name), url));
        let directories = Arc::new(DirectoryCache::new(context.clone(), attributes.clone(), data.clone()));
        let prefetcher =
            Arc::new(Prefetcher::new(context.clone(), attributes.clone(), data.clone(), directories.clone()));
        let inheritances = InheritanceQueue::new(context.clone(), attributes.clone(), data.clone());
        let repair = Arc::new(Repair::new(context.clone(), attributes.clone()));
        let names = Arc::new(StoredNames::new(context.clone(), attributes.clone(), data.clone(), url));
        Arc::new(Self {
            client: Client::Reader,
            first: None,
            facts: Arc::new(Facts::new(context.clone(), attributes.clone())),
            runs: Arc::default(),
            context,
            attributes,
            data,
            directories,
            prefetcher,
            repair,
            names,
            inheritances,
            written: Arc::default(),
            peer_prefetches: SingleFlight::default(),
            cluster,
            in_use: tokio::sync::watch::Sender::default(),
        })
    }

    /// The same cache for a kind of client.
    pub(crate) fn view(self: &Arc<Self>, client: Client) -> Arc<Self> {
        let first = self.first.as_ref().unwrap_or(self);
        if client == first.client {
            return first.clone();
        }
        let directories = Arc::new(self.directories.view(client));
        let prefetcher = Arc::new(self.prefetcher.view(directories.clone()));
        Arc::new(Self { client, first: Some(first.clone()), directories, prefetcher, ..Self::clone(self) })
    }

    pub fn remote(&self) -> &Arc<dyn RemoteSource> {
        &self.context.remote
    }

    /// The source without the cache and the coherence protocol.
    pub fn direct(&self) -> &Arc<dyn RemoteSource> {
        self.cluster.as_ref().map_or(self.remote(), |cluster| cluster.source.direct())
    }

    /// The chunk store.
    pub fn cache(&self) -> &Arc<Cache> {
        &self.data.cache
    }

    pub fn counters(&self) -> &CachedCounters {
        &self.context.counters
    }

    /// Applies new options. Cached entries stay as far as the new limits and policy allow.
    pub fn reconfigure(&self, options: CachedOptions) {
        let old = self.context.set_options(options);
        self.attributes.reconfigure(&old, &options);
        self.directories.pages.set_capacity(options.page_bytes_max());
        self.facts.set_capacity(options.fact_bytes_max());
        self.prefetcher.reconfigure(&options);
    }

    /// Enables or disables all speculation, including read-ahead. It is enabled at first.
    pub fn set_prefetching(&self, is_enabled: bool) {
        self.context.set_prefetching(is_enabled);
    }

    pub fn is_prefetching(&self) -> bool {
        self.context.is_prefetching()
    }

    pub fn prefetch_totals(&self) -> PrefetchTotals {
        self.context.ledger.totals()
    }

    /// The total time that clients have waited for the source, for each cause.
    pub fn waits(&self) -> Vec<(WaitCause, Duration)> {
        self.context.waits.totals()
    }

    /// The approximate memory that the cached metadata takes, as `metadata_bytes` counts it.
    pub fn metadata_in_use(&self) -> u64 {
        options::bytes_for(self.attributes.table.len())
    }

    /// Makes all names and attributes on this node need one revalidation. Unchanged data stays cached. In a cluster it
    /// must be called on all nodes, and then on all again.
    pub fn expire_metadata(&self) {
        self.attributes.expire(forebay_coherence::Expiry::All);
    }

    /// Keeps the export's stored names from being served, on all nodes and for good. Returns whether that is certain.
    pub async fn void_stored_names(&self) -> bool {
        let journal = &self.context.journal;
        !self.context.serves_stale() && !journal.is_open() || journal.close().await
    }

    /// Does the periodic work for outages. Call it about once a second.
    pub async fn tend(&self) {
        self.names.tend().await;
    }

    /// Declares whether another export leads to the same objects.
    pub fn set_overlapping(&self, overlaps: bool) {
        self.attributes.horizons.set_overlapping(overlaps);
    }

    pub(crate) fn is_overlapping(&self) -> bool {
        self.attributes.horizons.is_overlapping()
    }

    /// Declares whether the source changes only through the cache. Writers then keep the attribute timeouts of readers.
    pub fn set_sole_writer(&self, is_sole_writer: bool) {
        self.context.set_sole_writer(is_sole_writer);
    }

    /// By how many seconds the source's clock is ahead of this node's, if recent mutations have shown an offset.
    pub fn clock_offset(&self) -> Option<i64> {
        self.context.clock.proven_offset()
    }

    /// Completes when the last reference to the cache has been dropped.
    pub fn until_dropped(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut in_use = self.in_use.subscribe();
        async move { while in_use.changed().await.is_ok() {} }
    }
}

impl fmt::Debug for CachedSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CachedSource").field("remote", &self.context.remote).finish_non_exhaustive()
    }
}

fn for_client(user: &Credentials) -> RequestContext {
    RequestContext { user: user.clone(), purpose: Purpose::Client }
}

fn speculative(user: &Credentials) -> RequestContext {
    RequestContext { user: user.clone(), purpose: Purpose::Ahead }
}

const NO_ENTRY: SourceError = SourceError::Errno(libc::ENOENT);

/// The wall-clock time, in nanoseconds since 1970.
fn wall_clock() -> i128 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    since.as_nanos().try_into().unwrap_or(i128::MAX)
}
