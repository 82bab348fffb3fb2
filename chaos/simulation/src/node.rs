//! One process of a node: membership, coherence and the cache, put together as `forebay serve` does.

use std::{
    collections::BTreeSet,
    path::PathBuf,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use async_trait::async_trait;
use forebay_cache::{
    CachedOptions, CachedSource, CachedVolume, ChunkService, ClusterContext, ClusterSource,
    handoff::{HandoffReceiver, hand_off},
};
use forebay_cluster::{
    membership::{Cluster, FileServers, NodeOptions},
    options::{ClusterConfig, Failover, Token},
};
use forebay_coherence::coherence::Coherence;
use forebay_fixtures::upstream::Upstream;
use forebay_meta::state::{Home, Identity};
use forebay_store::{Cache, CacheOptions};
use forebay_vfs::volume::Volume;

use crate::{
    network::{MACHINES, address},
    wire::Wire,
};

pub(crate) const VOTERS: usize = 3;
const EXPORT: (&str, &str) = ("/data", "model://source");
const CACHE_BYTES: u64 = 64 << 20;
const DRAIN_TIMEOUT: Duration = Duration::from_secs(20);

pub(crate) struct Node {
    pub(crate) wire: Wire,
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) coherence: Arc<Coherence>,
    pub(crate) volume: Arc<dyn Volume>,
    cache: Arc<Cache>,
}

struct Source(Arc<Upstream>);

#[async_trait]
impl FileServers for Source {
    fn names(&self) -> BTreeSet<String> {
        [EXPORT.1.to_owned()].into()
    }

    async fn answers(&self, _: &str, insists: bool) -> Option<bool> {
        if self.0.down.load(Ordering::Relaxed) { Some(false) } else { insists.then_some(true) }
    }
}

fn options(machine: usize, data_dir: PathBuf, may_vote: bool) -> NodeOptions {
    let cluster = ClusterConfig {
        name: "simulation".into(),
        token: Token("a token for the simulation".into()),
        seeds: (0..MACHINES).map(|seed| address(seed).to_string()).collect(),
        group: None,
        expect: Some(MACHINES as u32),
        control: address(machine),
        peer: address(machine),
        advertise: None,
        clients: None,
        zone: String::new(),
        may_vote: Some(may_vote),
        voters: VOTERS,
        encrypt_chunks: true,
        failover: Failover::Adopt,
        drain: DRAIN_TIMEOUT,
        imds: None,
        cloudwatch: None,
    };
    NodeOptions { data_dir, nfs: address(machine), cache_bytes: 256 << 30, seeds: None, cluster }
}

impl Node {
    /// Returns when the node serves.
    pub(crate) async fn start(wire: Wire, source: Arc<Upstream>, data_dir: PathBuf, may_vote: bool) -> Self {
        let options = options(wire.port.machine, data_dir, may_vote);
        let identity = |id| Identity { cluster: format!("{id}"), handle_key: [0; 16] };
        let cluster = Cluster::start_on(Arc::new(wire.clone()), options, identity).await.expect("a node starts");
        cluster.watch_file_servers(Arc::new(Source(source.clone())));
        let (coherence, peers) = (Coherence::begin(&cluster), Arc::new(wire.clone()));
        let cache = Cache::open(CacheOptions::ram(CACHE_BYTES)).expect("a cache in RAM opens");
        let context = ClusterContext::new(ClusterSource::new(source, coherence.clone(), EXPORT), peers.clone());
        let mut options = CachedOptions::default();
        // Stale serving suspends the rules for out-of-band changes.
        options.policy.serve_stale = Duration::ZERO;
        let cached = CachedSource::clustered(EXPORT, context, cache.clone(), options, cluster.epoch.into());
        wire.port.chunks.get_or_init(|| Arc::new(ChunkService::new(cache.clone()))).add(&cached);
        HandoffReceiver::begin_with(&cluster, peers, coherence.clone(), cache.clone());
        cluster.serve();
        Self { wire, cluster, coherence, volume: Arc::new(CachedVolume(cached)), cache }
    }

    pub(crate) fn home(&self) -> Home {
        Home { node: self.cluster.me, epoch: self.cluster.epoch }
    }

    /// The result of `/healthz`.
    pub(crate) fn is_healthy(&self) -> bool {
        self.cluster.lease.borrow().is_some_and(|lease| lease.sent.elapsed() < lease.valid)
    }

    /// The steps of a drain that follow the migration of clients.
    pub(crate) async fn leave(&self) {
        self.cluster.leave(|| self.coherence.epoch()).await;
        let _ = tokio::time::timeout(DRAIN_TIMEOUT, hand_off(&self.cluster, &self.coherence, &self.cache)).await;
        self.cluster.announce_departure().await;
    }

    /// Ends the tasks of a process that can no longer reach anything.
    pub(crate) async fn close(self: Arc<Self>) {
        self.cluster.close().await;
        self.cluster.plane.close().await;
    }
}
