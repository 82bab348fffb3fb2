//! Assembles a node from its settings, and drains it. `forebay serve` and the simulation both run this.
//!
//! A node starts in this order: membership and metadata store, storage, NFS server, listener, background tasks. A
//! cluster node enters the ring only after every step that can fail.

mod backups;
mod client_names;
mod conversion;
mod drain;
pub mod fleet;
mod floating;
pub mod health;
mod membership;
pub mod migration;
mod nfs_server;
mod original;
mod platform;
mod portmapper;
mod predecessor;
mod source_locks;
mod storage;
mod tasks;

use std::{net::SocketAddr, sync::Arc, time::Duration};

use anyhow::Context as _;
use forebay_cache::Transfers;
use forebay_cluster::{
    join::{JoinError, inquiry::Inquiry},
    membership::Cluster,
};
use forebay_config::{ExportSettings, Rebalance, Settings, Stated, TlsConfig};
use forebay_exports::{Exports, backups::BackupExports, source::network::RemoteSources};
use forebay_meta::MetadataStore;
use forebay_recovery::{
    Contacts, Recovery, Request, Restart,
    backup::{keys::Keys, scheduler::BackupScheduler},
};
use forebay_server::{
    front::listener::{self, Listener},
    server::Server,
};
use forebay_telemetry::trace::export::Exporter;
use futures_util::future::{BoxFuture, OptionFuture};
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

pub use self::{drain::Departure, platform::Platform, tasks::BackgroundTasks};
use self::{
    fleet::{Fleet, MonitoredNode},
    floating::Floating,
    health::Health,
};

/// The parts of a running node.
#[derive(Clone, Debug)]
pub struct Services {
    pub server: Arc<Server>,
    pub health: Arc<Health>,
    /// Remote sources and the cache.
    pub network: Arc<RemoteSources>,
    /// `None` if the exports never change.
    pub exports: Option<Arc<Exports>>,
    /// The exports at startup.
    pub configured: Arc<[ExportSettings]>,
    /// `None` for a standalone node, as is `recovery`.
    pub cluster: Option<Arc<Cluster>>,
    pub recovery: Option<Arc<Recovery>>,
    pub stated: Stated,
    /// `None` without backups, as is `backup`.
    pub keys: Option<Arc<Keys>>,
    /// Set on a cluster node.
    pub transfers: Option<Arc<Transfers>>,
    pub backup: Option<Arc<BackupScheduler>>,
    /// The AWS instance monitor; `None` without `--imds`.
    pub fleet: Option<Fleet>,
    /// TLS for clients.
    pub tls: Option<Arc<TlsConfig>>,
}

/// What a node is given besides its settings.
pub struct Surroundings {
    pub platform: Arc<dyn Platform>,
    pub fleet: Option<Fleet>,
    /// Is told what the start is waiting for.
    pub status: watch::Sender<String>,
}

/// A running node.
#[derive(Debug)]
pub struct Node {
    /// Where NFS is served.
    pub nfs: SocketAddr,
    pub services: Services,
    pub tasks: BackgroundTasks,
    /// The task that serves NFS until `stop_listening` is cancelled.
    listener: TaskTracker,
    stop_listening: CancellationToken,
    drain_timeout: Duration,
    rebalance: Rebalance,
    floating: Option<Arc<Floating>>,
    tracing: Mutex<Option<Exporter>>,
}

/// Whether a node that has ended with this error must be started again.
pub fn is_restart(error: &anyhow::Error) -> bool {
    error.is::<Restart>() || matches!(error.downcast_ref(), Some(JoinError::Forgotten(_)))
}

/// Opens the metadata store and the exports, and starts serving. `requests` are those of `forebay recover`.
/// The future is boxed, as is that of a drain, so that its code is compiled in this crate only.
pub fn start(
    settings: Settings,
    around: Surroundings,
    requests: mpsc::Receiver<Request>,
) -> BoxFuture<'static, anyhow::Result<Node>> {
    Box::pin(open_and_assemble(settings, around, requests))
}

async fn open_and_assemble(
    settings: Settings,
    around: Surroundings,
    requests: mpsc::Receiver<Request>,
) -> anyhow::Result<Node> {
    let (status, keys) = (&around.status, backups::keys(&settings));
    let Some(cluster) = settings.cluster.clone() else {
        drop(requests);
        conversion::ensure_standalone(&settings)?;
        let metadata = MetadataStore::open(&settings.data_dir, || membership::identity(uuid::Uuid::new_v4())).await?;
        status.send_replace("opening the cache".into());
        let started = match conversion::standalone_exports(&settings, &metadata).await {
            Ok(exports) => assemble(Settings { exports, ..settings }, &around, (metadata.clone(), keys), None).await,
            Err(error) => Err(error),
        };
        if started.is_err() {
            metadata.close().await;
        }
        return started;
    };
    let exports = BackupExports::new(&settings, storage::without_cache(&settings, &around.platform).await?);
    let (home, places) = ((cluster.name.clone(), settings.data_dir.clone()), exports.places(&settings));
    let seeds = membership::seeds(&cluster, &around);
    let inquiry = Inquiry::new(&cluster, around.platform.join_transport(), seeds.clone());
    let contacts = Contacts::new(&cluster, inquiry);
    let recovery = Recovery::new(home, keys.clone(), (places, exports.clone()), settings.grace, contacts, requests);
    Box::pin(recovery.settle(status)).await?;
    Box::pin(conversion::convert(&settings, &cluster)).await?;
    status.send_replace("waiting for a quorum of the cluster".into());
    let joining = Box::pin(membership::join((cluster, seeds), &settings, &around, &recovery));
    let cluster = forebay_cluster::join::with_status(status.clone(), joining).await?;
    status.send_replace("reading the exports and opening the cache".into());
    let (configured, data_dir) = (settings.exports.clone(), settings.data_dir.clone());
    let started = match membership::with_cluster_exports(&cluster, settings).await {
        Ok(settings) => {
            assemble(settings, &around, (cluster.plane.clone(), keys), Some((cluster.clone(), recovery))).await
        }
        Err(error) => Err(error),
    };
    if started.is_err() {
        cluster.close().await;
        cluster.plane.close().await;
    }
    let node = started?;
    *exports.network.lock() = node.services.network.clone();
    if let Some(exports) = node.services.exports.clone() {
        let review = exports.follow_edits(data_dir, &configured);
        node.tasks.spawn_until_stopped("the review of the configured exports", review);
    }
    Ok(node)
}

/// Starts everything above the metadata store. After an error the caller closes the store and the membership.
async fn assemble(
    mut settings: Settings,
    Surroundings { platform, fleet, .. }: &Surroundings,
    (metadata, keys): (MetadataStore, Option<Arc<Keys>>),
    member: Option<(Arc<Cluster>, Arc<Recovery>)>,
) -> anyhow::Result<Node> {
    let (cluster, recovery) = member.unzip();
    let identity = metadata.read(|state| state.identity.clone()).context("the data directory has no identity")?;
    metadata.read(|state| {
        settings.exports.iter_mut().for_each(|export| forebay_exports::sources::keep_spelling(export, state))
    });
    let storage = storage::open(&settings, platform, (&metadata, &identity), cluster.as_deref()).await?;
    let (server, network, transfers, exports) = match &cluster {
        None => {
            let network = Arc::new(RemoteSources::new(storage, None));
            let server = nfs_server::start_standalone(&settings, platform.dialer(), metadata, &network).await?;
            (server.clone(), network.clone(), None, Exports::standalone(&settings.exports, server, network))
        }
        Some(cluster) => {
            let (server, network) = nfs_server::start_in_cluster(&settings, cluster, storage, &**platform)?;
            let transfers = storage::serve_peers(cluster, &**platform, &network);
            if let Some((fleet, transfers)) = fleet.clone().zip(transfers.clone().filter(|it| it.has_store())) {
                cluster.run(storage::copy_out_when_at_risk(fleet, transfers));
            }
            let exports = Exports::start(cluster, server.clone(), network.clone());
            (server, network, transfers, exports)
        }
    };
    client_names::load(&server.namespace.hosts, &settings.data_dir);
    settings.nfs4_root.iter().for_each(|root| _ = server.namespace.nfs4_root.set(root.clone()));
    source_locks::start(&server, &network, cluster.as_deref().map(|cluster| &**cluster));
    let me = cluster.as_ref().map_or(0, |cluster| cluster.me.0);
    let tracing = settings.trace.as_ref().map(|trace| Exporter::start(trace, &identity.cluster, me)).transpose()?;
    let socket = platform.listen(settings.listen).map_err(|error| {
        let is_taken = error.kind() == std::io::ErrorKind::AddrInUse;
        let hint = if is_taken { "; stop the other NFS server (nfs-server.service), or use --listen" } else { "" };
        anyhow::anyhow!("cannot serve NFS on {}: {error}{hint}", settings.listen)
    })?;
    let nfs = socket.local_addr()?;
    let (mount_socket, datagrams) = match socket {
        Listener::Tcp(_) if settings.nfs3 => portmapper::bind_mount(&settings, nfs)?,
        _ => (None, None),
    };
    let (health, pool) = (Arc::new(Health::default()), &settings.floating_addresses);
    let float = |it: &Arc<Cluster>| Floating::open(pool, nfs.port(), it, server.clone(), health.clone(), fleet.clone());
    let floating = cluster.as_ref().filter(|_| !pool.is_empty()).map(float).transpose()?;
    if let Some(fleet) = fleet {
        let (health, server, network) = (health.clone(), server.clone(), network.clone());
        fleet.monitor(MonitoredNode { health, server, network, cluster: cluster.clone() });
    }
    if let Some(cluster) = &cluster {
        let bytes = network.cache().map_or(0, |cache| cache.stats().nvme.capacity).max(settings.cache.ram);
        cluster.record_cache(bytes, network.store_ids()).await;
        cluster.serve();
    }
    let services = Services {
        backup: keys.clone().map(|keys| backups::scheduler(&settings, &server.plane, keys)),
        keys,
        server: server.clone(),
        health,
        network,
        exports: Some(exports),
        configured: settings.exports.as_slice().into(),
        cluster,
        recovery,
        stated: settings.stated.clone(),
        transfers,
        fleet: fleet.clone(),
        tls: settings.tls.clone().map(Arc::new),
    };
    let tasks = BackgroundTasks::start(&settings, &services, (nfs, datagrams), floating.clone());
    let (listener, stop_listening) = (TaskTracker::new(), CancellationToken::new());
    let (proxies, stop) = (settings.trusted_proxies, stop_listening.clone());
    listener.spawn(async move {
        let mount = mount_socket.map(|socket| listener::serve_mount(&proxies, server.clone(), socket, stop.clone()));
        tokio::join!(listener::serve_behind(&proxies, server, socket, stop), OptionFuture::from(mount));
    });
    listener.close();
    Ok(Node {
        nfs,
        services,
        tasks,
        listener,
        stop_listening,
        drain_timeout: settings.cluster.map_or(Duration::ZERO, |cluster| cluster.drain),
        rebalance: settings.rebalance,
        floating,
        tracing: Mutex::new(tracing),
    })
}

impl Node {
    /// Completes if the listener, the metadata store or a permanent task stops unexpectedly, and returns the reason.
    pub async fn failed(&self) -> String {
        tokio::select! {
            () = self.listener.wait() => "the NFS listener stopped unexpectedly".into(),
            reason = self.services.server.plane.stopped() => format!("the metadata store stopped: {reason}"),
            task = forebay_telemetry::panics::lost_task() => format!("{task} has panicked"),
        }
    }

    /// Completes if the node must end without a drain: it has [failed](Self::failed), it was removed, or its cluster
    /// was replaced. See [`is_restart`].
    pub async fn until_ended(&self) -> anyhow::Error {
        let displaced = async {
            let (Some(cluster), Some(recovery)) = (&self.services.cluster, &self.services.recovery) else {
                return std::future::pending().await;
            };
            tokio::select! {
                removed = cluster.until_removed() => anyhow::Error::from(removed),
                restart = Box::pin(recovery.watch()) => restart.into(),
            }
        };
        tokio::select! {
            error = displaced => error,
            reason = self.failed() => anyhow::anyhow!(reason),
        }
    }
}
