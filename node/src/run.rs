//! Starts a node, and drains it.
//!
//! A node starts in this order: membership and metadata store, storage, NFS server, listeners, background tasks. A
//! cluster node enters the ring only after every step that can fail.

mod backups;
mod listeners;
mod membership;
mod nfs_server;
mod predecessor;
mod storage;
mod tasks;

use std::{net::SocketAddr, sync::Arc, time::Duration};

use anyhow::Context as _;
use forebay_cache::handoff;
use forebay_cluster::membership::Cluster;
use forebay_coherence::coherence::Coherence;
use forebay_meta::{MetadataStore, state::Identity};
use forebay_recovery::Recovery;
use forebay_server::{front::listener, server::Server};
use forebay_store::Cache;
use forebay_telemetry::trace::export::Exporter;
use metrics_exporter_prometheus::PrometheusHandle;
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};

use self::{listeners::Listeners, tasks::BackgroundTasks};
use crate::{
    admin::{self, AdminState, access::Access, health::Health},
    config::{Config, Interop, Rebalance},
    drain,
    exports::Exports,
    fleet::{Fleet, MonitoredNode},
    floating::Floating,
    recovery::BackupExports,
    source::network::RemoteSources,
};

/// The time that leaving the quorum and the final backup each get, even if the drain has none left.
const LEAVE_TIME_MIN: Duration = Duration::from_secs(3);

/// A running node.
#[derive(Debug)]
pub struct Node {
    /// Where NFS is served.
    pub nfs: SocketAddr,
    /// Where health and metrics are served.
    pub admin: SocketAddr,
    /// The server, for those in the same process.
    pub server: Arc<Server>,
    /// Remote sources and the cache.
    pub network: Arc<RemoteSources>,
    /// `None` for a standalone node.
    pub cluster: Option<Arc<Cluster>>,
    pub(crate) exports: Arc<Exports>,
    /// `None` for a standalone node.
    pub(crate) recovery: Option<Arc<Recovery>>,
    drain: CancellationToken,
    tasks: BackgroundTasks,
    /// The admin port outlives the API, because `forebay drain` follows the status until the node has stopped.
    admin_port: (std::net::TcpListener, AdminState),
    /// The state behind the health check.
    pub health: Arc<Health>,
    drain_timeout: Duration,
    rebalance: Rebalance,
    /// The node will not return with its disk.
    is_leaving: bool,
    /// Ends the handoff of the cache before the drain's deadline.
    hurry: CancellationToken,
    /// The AWS instance monitor.
    fleet: Option<Fleet>,
    floating: Option<Arc<Floating>>,
    tracing: Option<Exporter>,
    nfs_task: tokio::task::JoinHandle<()>,
}

/// Opens the metadata store and the exports, and starts serving. `fleet` is the AWS instance monitor, if any.
pub async fn start(config: Config, metrics: PrometheusHandle, fleet: Option<Fleet>) -> anyhow::Result<Node> {
    start_with(config, &Interop::default(), metrics, fleet).await
}

pub(crate) async fn start_with(
    config: Config,
    interop: &Interop,
    metrics: PrometheusHandle,
    fleet: Option<Fleet>,
) -> anyhow::Result<Node> {
    let (status, receiver) = tokio::sync::watch::channel("opening the metadata store".to_owned());
    let access =
        Access::new(config.admin_token.as_ref()).ok().context("the system's random number generator failed")?;
    let (sender, requests) = tokio::sync::mpsc::channel(1);
    let listeners = Listeners::bind(&config, interop, receiver, admin::recover::routes(access, sender)).await?;
    let Some(cluster) = config.cluster.clone() else {
        drop(requests);
        let metadata = MetadataStore::open(&config.data_dir, fresh_identity).await?;
        status.send_replace("opening the cache".into());
        let started = start_on((metadata.clone(), None), (config, interop), listeners, metrics, fleet).await;
        if started.is_err() {
            metadata.close().await;
        }
        return started;
    };
    let exports = BackupExports::new(&config, storage::without_cache(&config, interop).await?);
    let (home, places) = ((cluster.name.clone(), config.data_dir.clone()), exports.places(&config));
    let recovery = Recovery::new(home, config.backup.key.clone(), (places, exports.clone()), config.grace, requests);
    Box::pin(recovery.settle(&status)).await?;
    status.send_replace("waiting for a quorum of the cluster".into());
    let joining = Box::pin(membership::join(cluster, (&config, interop), fleet.as_ref(), &recovery));
    let cluster = forebay_cluster::join::with_status(status.clone(), joining).await?;
    status.send_replace("reading the exports and opening the cache".into());
    let started = match membership::with_cluster_exports(&cluster, config).await {
        Ok(config) => {
            start_on((cluster.plane.clone(), Some(cluster.clone())), (config, interop), listeners, metrics, fleet).await
        }
        Err(error) => Err(error),
    };
    if started.is_err() {
        cluster.close().await;
        cluster.plane.close().await;
    }
    let node = started?;
    *exports.network.lock() = node.network.clone();
    node.health.recovery.get_or_init(|| recovery.clone());
    Ok(Node { recovery: Some(recovery), ..node })
}

/// Starts everything above the metadata store. After an error the caller closes the store and the membership.
async fn start_on(
    (metadata, cluster): (MetadataStore, Option<Arc<Cluster>>),
    (mut config, interop): (Config, &Interop),
    listeners: Listeners,
    metrics: PrometheusHandle,
    fleet: Option<Fleet>,
) -> anyhow::Result<Node> {
    let identity = metadata.read(|state| state.identity.clone()).context("the data directory has no identity")?;
    metadata.read(|state| {
        config.exports.iter_mut().for_each(|export| crate::exports::sources::keep_spelling(export, state))
    });
    let network = storage::open((&config, interop), &identity, cluster.as_deref()).await?;
    let health = Arc::new(Health::default());
    let (server, exports) = match &cluster {
        None => {
            let server = nfs_server::start_standalone(&config, metadata, &network).await?;
            (server.clone(), Exports::standalone(&config.exports, server, network.clone()))
        }
        Some(cluster) => {
            let server = nfs_server::start_in_cluster(&config, cluster, &network)?;
            if let Some(transfers) = storage::serve_peers(cluster, &network) {
                let transfers = health.transfers.get_or_init(|| transfers);
                fleet
                    .iter()
                    .for_each(|fleet| cluster.run(storage::copy_out_when_at_risk(fleet.clone(), transfers.clone())));
            }
            let exports = Exports::start(cluster, server.clone(), network.clone());
            (server, exports)
        }
    };
    server.set_id_map(network.id_map().clone());
    server.traffic.set_limits(interop.client_limits);
    let me = cluster.as_ref().map_or(0, |cluster| cluster.me.0);
    let tracing = config.trace.as_ref().map(|trace| Exporter::start(trace, &identity.cluster, me)).transpose()?;
    let nfs = listener::bind(config.listen).map_err(|error| {
        let is_taken = error.kind() == std::io::ErrorKind::AddrInUse;
        let hint = if is_taken { "; stop the other NFS server (nfs-server.service), or use --listen" } else { "" };
        anyhow::anyhow!("cannot serve NFS on {}: {error}{hint}", config.listen)
    })?;
    let (nfs_address, admin_address) = (nfs.local_addr()?, listeners.admin.local_addr()?);

    let pool = (&interop.floating_addresses, nfs_address.port());
    let floating = cluster.as_ref().filter(|_| !pool.0.is_empty());
    let floating =
        floating.map(|it| Floating::open(pool, it, server.clone(), health.clone(), fleet.clone())).transpose()?;
    let name = cluster.as_ref().map(|cluster| cluster.name.clone());
    let state = AdminState {
        server: server.clone(),
        health: health.clone(),
        metrics,
        network: network.clone(),
        cluster: cluster.clone(),
        exports: Some(exports.clone()),
        configured: config.exports.as_slice().into(),
        backup: backups::scheduler(&config, &server.plane, name),
        fleet: fleet.clone(),
        tls: config.tls.clone().map(Arc::new),
        access: Access::new(config.admin_token.as_ref())
            .ok()
            .context("the system's random number generator failed")?
            .with_reads(interop.admin_reads),
    };
    admin::doctor::warn_of_certificates(&state);
    if let Some(fleet) = &fleet {
        let (health, server, network) = (health.clone(), server.clone(), network.clone());
        fleet.monitor(MonitoredNode { health, server, network, cluster: cluster.clone() });
    }
    if let Some(cluster) = &cluster {
        membership::record_cache_size(cluster, &config, &network).await;
        cluster.serve();
    }
    let admin_port = (std::os::fd::AsFd::as_fd(&listeners.admin).try_clone_to_owned()?.into(), state.clone());
    let tasks = BackgroundTasks::start((&config, interop), state, listeners, nfs_address, floating.clone());
    let drain = CancellationToken::new();
    let nfs_task = tokio::spawn({
        let (proxies, server, drain) = (interop.trusted_proxies.clone(), server.clone(), drain.clone());
        async move { listener::serve_behind(&proxies, server, nfs, drain).await }
    });
    let versions = if config.nfs3 { "NFSv4.1, NFSv4.2 and NFSv3" } else { "NFSv4.1 and NFSv4.2" };
    tracing::info!(nfs = %nfs_address, admin = %admin_address, "serving {versions}");
    Ok(Node {
        nfs: nfs_address,
        admin: admin_address,
        server,
        network,
        cluster,
        exports,
        recovery: None,
        drain,
        tasks,
        admin_port,
        health,
        rebalance: interop.rebalance,
        is_leaving: false,
        hurry: CancellationToken::new(),
        drain_timeout: config.cluster.as_ref().map_or(Duration::ZERO, |cluster| cluster.drain),
        fleet,
        floating,
        tracing,
        nfs_task,
    })
}

impl Node {
    /// Limits a drain to the time left until the instance is terminated.
    pub fn limit_drain(&mut self, left: Duration) {
        self.drain_timeout = self.drain_timeout.min(left);
    }

    /// Makes a drain also move the stores' data to other nodes.
    pub(crate) fn leave_for_good(&mut self) {
        self.is_leaving = true;
    }

    /// The token that ends the handoff of the cache.
    pub(crate) fn hurry(&self) -> CancellationToken {
        self.hurry.clone()
    }

    /// Passes the cache on to other nodes, after this one has left the ring.
    async fn hand_off(&self, cluster: &Cluster, coherence: &Coherence, cache: &Cache) -> bool {
        let is_moved = match self.health.transfers.get() {
            Some(_) if !self.is_leaving => return false,
            Some(transfers) => transfers.move_out().await,
            None => false,
        };
        // Nodes of an earlier release take only what is in RAM.
        if !is_moved {
            handoff::hand_off(cluster, coherence, cache).await;
        }
        true
    }

    /// Hands clients over, stops accepting, finishes what is in flight, then stops everything else.
    pub async fn drain(self) {
        let deadline = tokio::time::Instant::now() + self.drain_timeout.saturating_sub(drain::SHUTDOWN_RESERVE);
        self.health.mark_draining();
        if let Some(cluster) = &self.cluster {
            cluster.announce_drain();
            // The checks may come from a monitor instead. Unlike rebalancing, redirects then do little harm.
            let may_have_balancer = self.rebalance == Rebalance::Auto && self.health.is_polled();
            if may_have_balancer || tasks::has_balancer(self.rebalance, self.fleet.as_ref()) {
                self.server.begin_redirects();
            }
        }
        if let Some(fleet) = &self.fleet {
            fleet.mark_draining();
        }
        // A Spot notice leaves too little time to wait for the clients and the load balancer.
        let moving = self.health.transfers.get().cloned().filter(|_| self.is_leaving);
        let moving =
            moving.map(|transfers| AbortOnDropHandle::new(tokio::spawn(async move { transfers.move_out().await })));
        if let Some(floating) = &self.floating {
            floating.until_handed_over(deadline).await;
        }
        if self.cluster.is_some() {
            drain::migrate_clients(&self.server, &self.health, self.fleet.as_ref(), deadline).await;
        }
        // The clients have moved, but a peer may still query a session that was here. Keep responding until the peers
        // know that this node has left.
        if let (Some(cluster), Some(coherence)) = (&self.cluster, self.network.coherence()) {
            let latest = deadline.max(tokio::time::Instant::now() + LEAVE_TIME_MIN);
            if tokio::time::timeout_at(
                latest,
                forebay_cluster::internal::leave(cluster, forebay_coherence::internal::ring_epochs(coherence)),
            )
            .await
            .is_err()
            {
                tracing::warn!("the drain has timed out while the quorum may still need this node");
            }
            if cluster.is_last() {
                // No file has an owner, so mutations would only wait for their timeout.
                coherence.close();
            } else if let Some(cache) = self.network.cache() {
                let handoff = self.hurry.run_until_cancelled(self.hand_off(cluster, coherence, cache));
                match tokio::time::timeout_at(deadline, handoff).await {
                    Ok(Some(true)) => tracing::info!("cache handoff complete"),
                    Ok(Some(false)) => {
                        tracing::info!("the NVMe store stays for a restart; `forebay drain` would move its data")
                    }
                    Ok(None) | Err(_) => {
                        let progress = self.health.transfers.get().and_then(|it| it.progress()).unwrap_or_default();
                        let (done_bytes, bytes) = (progress.done_bytes, progress.bytes);
                        tracing::info!(
                            done_bytes,
                            bytes,
                            "cache handoff timed out; peers will fetch the rest from the source"
                        );
                    }
                }
            }
        }
        drop(moving);
        self.drain.cancel();
        if let Err(error) = self.nfs_task.await {
            tracing::error!(%error, "the NFS listener failed");
        }
        if let Some(cluster) = &self.cluster {
            // The only voter is the last to exit, and needs its sources for the final backup.
            if cluster.plane.group().status().voters.iter().ne([&cluster.me.0]) {
                self.network.fence_self(deadline + LEAVE_TIME_MIN).await;
            }
            cluster.announce_departure().await;
        }
        self.tasks.stop().await;
        let finish = async {
            let Some(cluster) = &self.cluster else { return };
            cluster.close().await;
            if let Some(recovery) = self.recovery.as_ref().filter(|_| cluster.is_last()) {
                let latest = deadline.max(tokio::time::Instant::now() + LEAVE_TIME_MIN);
                if tokio::time::timeout_at(latest, Box::pin(recovery.write_final_backup())).await.is_err() {
                    tracing::warn!("the drain has timed out before the final backup was complete");
                }
            }
        };
        let (listener, state) = self.admin_port;
        tokio::select! {
            () = finish => {}
            () = admin::serve_while_stopping(listener, state) => {}
        }
        if let Some(held) = forebay_server::internal::HeldFiles::of(&self.server) {
            self.network.leave_opens(&held).await;
        }
        self.network.close().await;
        self.server.plane.close().await;
        if let Some(tracing) = self.tracing {
            tracing.shutdown().await;
        }
        tracing::info!("drained");
    }

    /// Closes the metadata store: a process must not end while its disk is being written.
    pub async fn close_metadata(&self) {
        self.server.plane.close().await;
    }

    /// Completes if the listener, the metadata store or a permanent task stops unexpectedly, and returns the reason.
    pub async fn failed(&mut self) -> String {
        tokio::select! {
            _ = &mut self.nfs_task => "the NFS listener stopped unexpectedly".into(),
            reason = self.server.plane.stopped() => format!("the metadata store stopped: {reason}"),
            task = forebay_telemetry::panics::lost_task() => format!("{task} has panicked"),
        }
    }
}

fn fresh_identity() -> Identity {
    let cluster = uuid::Uuid::new_v4().to_string();
    Identity { cluster, handle_key: uuid::Uuid::new_v4().into_bytes() }
}
