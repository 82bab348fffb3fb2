//! What the product's assembly gets in place of sockets and disks.

use std::{
    io,
    net::SocketAddr,
    sync::{Arc, OnceLock},
};

use async_trait::async_trait;
use forebay_assembly::Platform;
use forebay_cache::{ChunkPeers, ChunkService};
use forebay_client::socket::Dialer;
use forebay_cluster::{
    host::JoinTransport,
    join::Seeds,
    membership::{Cluster, NodeOptions},
};
use forebay_exports::source::backends::Backends;
use forebay_meta::{backup::Seed, state::Identity};
use forebay_recovery::Recovery;
use forebay_server::front::listener::Listener;
use forebay_store::{Cache, CacheOptions, OpenError, StoreOptions};
use tokio_util::task::TaskTracker;

use crate::{
    drive::{self, Drive},
    sockets::Host,
    wire::Wire,
};

/// The surroundings of one process.
pub(crate) struct Simulated {
    pub(crate) wire: Wire,
    /// Set once the process begins to join.
    pub(crate) recovery: OnceLock<Arc<Recovery>>,
    /// The writer of the NVMe store.
    pub(crate) writer: TaskTracker,
    drive: Arc<Drive>,
    seeds: Arc<dyn Seeds>,
    host: Host,
}

impl std::fmt::Debug for Simulated {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Simulated")
    }
}

impl Simulated {
    pub(crate) fn new(wire: Wire, drive: Arc<Drive>, seeds: Arc<dyn Seeds>, host: Host) -> Self {
        Self { wire, recovery: OnceLock::new(), writer: TaskTracker::new(), drive, seeds, host }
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

    fn dialer(&self) -> Dialer {
        self.host.dialer()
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

    fn listen(&self, address: SocketAddr) -> io::Result<Listener> {
        Ok(Listener::Pipes(address, self.host.listen(address.port())))
    }
}
