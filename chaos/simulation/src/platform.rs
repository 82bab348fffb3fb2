//! What the product's assembly gets in place of sockets, disks and a file server.

use std::{
    io,
    net::SocketAddr,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
};

use async_trait::async_trait;
use forebay_assembly::Platform;
use forebay_cache::{ChunkPeers, ChunkService};
use forebay_cluster::{
    host::JoinTransport,
    join::Seeds,
    membership::{Cluster, NodeOptions},
};
use forebay_exports::source::backends::Backends;
use forebay_fixtures::{model::Files, upstream::Upstream};
use forebay_meta::{backup::Seed, state::Identity};
use forebay_recovery::Recovery;
use forebay_store::{Cache, CacheOptions, OpenError, StoreOptions};
use forebay_vfs::remote::RemoteSource;
use parking_lot::Mutex;
use tokio::net::TcpListener;
use tokio_util::task::TaskTracker;

use crate::{
    drive::{self, Drive},
    wire::Wire,
};

const SOURCE_LATENCY_US: u64 = 5_000;

/// The surroundings of one process.
pub(crate) struct Simulated {
    pub(crate) wire: Wire,
    /// Set once the process begins to join.
    pub(crate) recovery: OnceLock<Arc<Recovery>>,
    /// The writer of the NVMe store.
    pub(crate) writer: TaskTracker,
    drive: Arc<Drive>,
    seeds: Arc<dyn Seeds>,
    files: Files,
    /// The source of the cache, and those that recovery opens and closes.
    sources: Mutex<Vec<Arc<Upstream>>>,
    is_cut: AtomicBool,
}

impl std::fmt::Debug for Simulated {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Simulated")
    }
}

impl Simulated {
    pub(crate) fn new(wire: Wire, drive: Arc<Drive>, seeds: Arc<dyn Seeds>, files: Files) -> Self {
        let (recovery, writer, sources, is_cut) = Default::default();
        Self { wire, recovery, writer, drive, seeds, files, sources, is_cut }
    }

    pub(crate) fn cut_source(&self, is_cut: bool) {
        self.is_cut.store(is_cut, Ordering::Relaxed);
        self.sources.lock().iter().for_each(|source| source.down.store(is_cut, Ordering::Relaxed));
    }
}

#[async_trait]
impl Backends for Simulated {
    async fn open_cache(&self, options: CacheOptions, _: Vec<StoreOptions>) -> (Arc<Cache>, Vec<OpenError>) {
        let (cache, writer) =
            Cache::open_inline(&options, self.drive.nvme.opener()).expect("a store survives a power cut");
        self.writer.spawn(self.wire.port.closed.clone().run_until_cancelled_owned(writer));
        self.writer.close();
        (cache, Vec::new())
    }

    fn substitute_source(&self) -> Option<Arc<dyn RemoteSource>> {
        let source = Upstream::new(self.files.0.clone());
        source.delay_us.store(SOURCE_LATENCY_US, Ordering::Relaxed);
        source.may_close_early.store(true, Ordering::Relaxed);
        source.down.store(self.is_cut.load(Ordering::Relaxed), Ordering::Relaxed);
        self.sources.lock().push(source.clone());
        Some(source)
    }

    fn seed(&self) -> Seed {
        drive::seed
    }

    fn spawn_blocking(&self, work: Box<dyn FnOnce() + Send>) {
        work();
    }
}

#[async_trait]
impl Platform for Simulated {
    fn seeds(&self, _configured: Arc<dyn Seeds>) -> Arc<dyn Seeds> {
        self.seeds.clone()
    }

    fn join_transport(&self) -> Arc<dyn JoinTransport> {
        Arc::new(self.wire.clone())
    }

    async fn join(
        &self,
        options: NodeOptions,
        identity: fn(uuid::Uuid) -> Identity,
        recovery: &Arc<Recovery>,
    ) -> anyhow::Result<Arc<Cluster>> {
        self.recovery.get_or_init(|| recovery.clone());
        self.drive.provide_key()?;
        Cluster::start_on(Arc::new(self.wire.clone()), options, identity, &recovery.joining).await
    }

    fn chunk_peers(&self, _: &Cluster) -> Arc<dyn ChunkPeers> {
        Arc::new(self.wire.clone())
    }

    fn serve_chunks(&self, _: &Cluster, chunks: Arc<ChunkService>) {
        self.wire.port.chunks.get_or_init(|| chunks);
    }

    fn listen(&self, _: SocketAddr) -> io::Result<Option<TcpListener>> {
        Ok(None)
    }
}
