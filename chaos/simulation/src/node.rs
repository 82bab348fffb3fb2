//! One process of a node: membership, coherence and the cache, put together as `forebay serve` does.

use std::{
    collections::BTreeSet,
    path::PathBuf,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use async_trait::async_trait;
use forebay_cache::{
    CachedOptions, CachedSource, CachedVolume, ChunkService, ClusterContext, ClusterSource, Transfers,
    handoff::{HandoffReceiver, hand_off},
};
use forebay_cluster::{
    join::{Joining, Seeds},
    membership::{Cluster, FileServers, NodeOptions},
    options::{ClusterConfig, Failover, Token},
};
use forebay_coherence::coherence::Coherence;
use forebay_fixtures::upstream::Upstream;
use forebay_meta::state::{Home, Identity};
use forebay_recovery::backup::{
    RecoveryKey,
    scheduler::{BackupProducer, BackupScheduler, Targets},
};
use forebay_store::{Cache, CacheOptions};
use forebay_vfs::volume::Volume;
use tokio_util::sync::CancellationToken;

use crate::{drive::NAME, network::address, wire::Wire};

pub(crate) const VOTERS: usize = 3;
pub(crate) const EXPORT: (&str, &str) = ("/data", "model://source");
const CACHE_BYTES: u64 = 64 << 20;
const BACKUP_INTERVAL: Duration = Duration::from_secs(10);
const DRAIN_TIMEOUT: Duration = Duration::from_secs(20);

pub(crate) struct Node {
    pub(crate) wire: Wire,
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) coherence: Arc<Coherence>,
    pub(crate) volume: Arc<dyn Volume>,
    pub(crate) is_draining: CancellationToken,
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

/// What differs between the configurations of nodes.
pub(crate) struct Settings {
    pub(crate) may_vote: bool,
    pub(crate) seeds: Arc<dyn Seeds>,
    pub(crate) key: Option<RecoveryKey>,
}

/// Returns when the node is a member, and its replica has caught up.
pub(crate) async fn join(wire: &Wire, data_dir: PathBuf, settings: &Settings, joining: &Joining) -> Arc<Cluster> {
    let machine = wire.port.machine;
    let cluster = ClusterConfig {
        name: NAME.into(),
        token: Token("a token for the simulation".into()),
        seeds: Vec::new(),
        group: None,
        expect: Some(VOTERS as u32),
        control: address(machine),
        peer: address(machine),
        advertise: None,
        clients: None,
        zone: String::new(),
        may_vote: Some(settings.may_vote),
        voters: VOTERS,
        encrypt_chunks: true,
        failover: Failover::Adopt,
        drain: DRAIN_TIMEOUT,
        imds: None,
        cloudwatch: None,
    };
    let seeds = Some(settings.seeds.clone());
    let options = NodeOptions { data_dir, nfs: address(machine), cache_bytes: 256 << 30, seeds, cluster };
    let identity = |id| Identity { cluster: format!("{id}"), handle_key: [0; 16] };
    Cluster::start_on(Arc::new(wire.clone()), options, identity, joining).await.expect("a node starts")
}

impl Node {
    pub(crate) fn start(wire: Wire, source: Arc<Upstream>, cluster: Arc<Cluster>, key: Option<RecoveryKey>) -> Self {
        cluster.watch_file_servers(Arc::new(Source(source.clone())));
        let (coherence, peers) = (Coherence::begin(&cluster), Arc::new(wire.clone()));
        let cache = Cache::open(CacheOptions::ram(CACHE_BYTES)).expect("a cache in RAM opens");
        let context = ClusterContext::new(ClusterSource::new(source, coherence.clone(), EXPORT), peers.clone());
        let mut options = CachedOptions::default();
        // Stale serving suspends the rules for out-of-band changes.
        options.policy.serve_stale = Duration::ZERO;
        let cached = CachedSource::clustered(EXPORT, context, cache.clone(), options, cluster.epoch.into());
        wire.port.chunks.get_or_init(|| Arc::new(ChunkService::new(cache.clone()))).add(&cached);
        for (topic, handler) in Transfers::new(cache.clone(), peers.clone(), coherence.clone()).handlers() {
            cluster.register(topic, handler);
        }
        HandoffReceiver::begin_with(&cluster, peers, coherence.clone(), cache.clone());
        if let Some(key) = key {
            let producer = BackupProducer::new(cluster.plane.clone(), key, NAME.into());
            let exports = vec![(EXPORT.0.to_owned(), cached.clone())];
            let targets = move || Targets { exports: exports.clone(), directories: Vec::new() };
            cluster.run(BackupScheduler::new(producer, BACKUP_INTERVAL).run(targets));
        }
        cluster.serve();
        Self {
            wire,
            cluster,
            coherence,
            volume: Arc::new(CachedVolume(cached)),
            is_draining: CancellationToken::new(),
            cache,
        }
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
        self.is_draining.cancel();
        self.cluster.leave(|| self.coherence.epoch()).await;
        if self.cluster.is_last() {
            self.coherence.close();
        } else {
            let _ = tokio::time::timeout(DRAIN_TIMEOUT, hand_off(&self.cluster, &self.coherence, &self.cache)).await;
        }
        self.cluster.announce_departure().await;
        self.cluster.close().await;
    }
}
