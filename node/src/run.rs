//! Starts the components of a node, and stops them by cancelling and then joining their tasks.

use std::{collections::BTreeMap, net::SocketAddr, os::unix::ffi::OsStrExt, path::PathBuf, sync::Arc, time::Duration};

use anyhow::Context as _;
use forebay_cache::handoff::{self, HandoffReceiver};
use forebay_cluster::{
    NodeLease,
    control::ThisNode,
    membership::{Cluster, NodeOptions},
    options::{ClientAddress, ClusterConfig, Failover},
};
use forebay_coherence::coherence::Coherence;
use forebay_meta::{
    Command, MetadataStore, Reply,
    state::{Home, Identity},
};
use forebay_server::{
    balance,
    cluster_state::{devices::Devices, locks::SharedLocks, replay_witness::ReplayWitness},
    files::{ExportOptions, HIDDEN_DIRECTORY, handle_collector},
    front::listener,
    metrics::NfsMetrics,
    ops::{layouts, recalls},
    server::{Server, ServerOptions, fencing::Fencing},
};
use forebay_telemetry::trace::export::Exporter;
use tokio::{net::TcpListener, sync::watch};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use crate::{
    admin,
    admin::{AdminState, access::Access, health::Health},
    backup::scheduler::{BackupProducer, BackupScheduler, Targets},
    config::{Config, ExportConfig, SourceConfig},
    drain, encryption, exports,
    exports::Exports,
    fleet::{Fleet, MonitoredNode},
    kerberos, portmapper,
    source::{
        Source, cluster_budget,
        network::{ClusterServices, RemoteSources},
    },
};

/// Interval between checks of client leases and the grace period.
const TICK: Duration = Duration::from_secs(2);
/// Interval between checks for clients that other nodes have adopted.
const MIGRATION_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long a drain waits for background tasks.
const TASK_STOP_TIMEOUT: Duration = Duration::from_secs(1);
/// Ticks between sweeps of cached descriptors. A sweep calls `statx` on each.
const SWEEP_TICKS: u64 = 5;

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
    drain: CancellationToken,
    stop: CancellationToken,
    tasks: TaskTracker,
    /// The state behind the health check.
    pub health: Arc<Health>,
    drain_timeout: Duration,
    /// The AWS instance monitor.
    fleet: Option<Fleet>,
    tracing: Option<Exporter>,
    nfs_task: tokio::task::JoinHandle<()>,
}

/// Opens the metadata store and the exports, and starts serving. `fleet` is the AWS instance monitor, if any.
pub async fn start(
    config: Config,
    metrics: metrics_exporter_prometheus::PrometheusHandle,
    fleet: Option<Fleet>,
) -> anyhow::Result<Node> {
    let Some(cluster) = config.cluster.clone() else {
        let metadata = MetadataStore::open(&config.data_dir, fresh_identity).await?;
        let started = start_on(metadata.clone(), None, config, metrics, fleet).await;
        if started.is_err() {
            metadata.close().await;
        }
        return started;
    };
    let cluster = join_cluster(cluster, &config, fleet.as_ref()).await?;
    let started = match with_cluster_exports(&cluster, config).await {
        Ok(config) => start_on(cluster.plane.clone(), Some(cluster.clone()), config, metrics, fleet).await,
        Err(error) => Err(error),
    };
    if started.is_err() {
        cluster.close().await;
        cluster.plane.close().await;
    }
    started
}

/// Becomes a member of the cluster, before anything is served.
async fn join_cluster(cluster: ClusterConfig, config: &Config, fleet: Option<&Fleet>) -> anyhow::Result<Arc<Cluster>> {
    let cache_bytes = config.cache.store_bytes.unwrap_or(config.cache.ram).max(config.cache.ram);
    let seeds = cluster.group.and_then(|port| Some(fleet?.seeds(port)));
    let options = NodeOptions { data_dir: config.data_dir.clone(), nfs: config.listen, cache_bytes, seeds, cluster };
    let identity =
        |cluster: uuid::Uuid| Identity { cluster: cluster.to_string(), handle_key: uuid::Uuid::new_v4().into_bytes() };
    let cluster = Cluster::start(options, identity).await?;
    admin::upgrade::advertise(&cluster);
    Ok(cluster)
}

/// Replaces the configured exports with the cluster's. If the cluster has none, proposes the configured ones first.
async fn with_cluster_exports(cluster: &Cluster, config: Config) -> anyhow::Result<Config> {
    let read = || cluster.plane.read_linearizable(|state| state.exports.iter().next().is_none());
    if read().await.context("cannot read the exports from the metadata store")? {
        for export in &config.exports {
            admin::upgrade::check_options(&cluster.plane, export).map_err(anyhow::Error::msg)?;
            let command = Command::PutExport { name: export.name.clone(), record: export.to_record() };
            if let Reply::Refused(reason) = cluster.plane.propose(command).await? {
                tracing::warn!(export = %export.name, reason, "the cluster rejected this node's configured export");
            }
        }
    }
    let records: Vec<_> = cluster
        .plane
        .read(|state| state.exports.iter().map(|(name, record)| (name.to_owned(), record.clone())).collect());
    if records.is_empty() {
        tracing::warn!("the cluster has no exports; add one with: forebay export add /data=nfs://filer/data");
    }
    for own in config.exports.iter().filter(|own| !records.contains(&(own.name.clone(), own.to_record()))) {
        tracing::warn!(export = %own.name, "ignoring configured export: it does not match the cluster's exports");
    }
    // Skip records that cannot be parsed. `Exports` logs them when it applies the table.
    let exports = records.iter().filter_map(|(name, record)| ExportConfig::of_record(name, record).ok()).collect();
    Ok(Config { exports, ..config })
}

async fn start_on(
    metadata: MetadataStore,
    cluster: Option<Arc<Cluster>>,
    config: Config,
    metrics: metrics_exporter_prometheus::PrometheusHandle,
    fleet: Option<Fleet>,
) -> anyhow::Result<Node> {
    let identity = metadata.read(|state| state.identity.clone()).context("the data directory has no identity")?;
    let services = cluster.as_ref().map(|cluster| ClusterServices {
        me: cluster.me,
        coherence: Coherence::begin(cluster),
        chunks: cluster.peers.clone(),
    });
    let network = Arc::new(RemoteSources::open(&config.exports, &config.cache, &identity, services.as_ref()).await?);
    if let Some(authorities) = &config.source_authorities {
        network.set_tls_config(encryption::source_config(Some(authorities))?);
    }
    let mut own_exports = Vec::new();
    if cluster.is_none() {
        for config in &config.exports {
            own_exports.push(exports::open(config, &network)?);
            let access = if config.options.read_only { "ro" } else { "rw" };
            tracing::info!(name = %config.name, source = %config.url, access, "serving export");
        }
    }
    let failover = config.cluster.as_ref().map_or(Failover::default(), |cluster| cluster.failover);
    let drain_timeout = config.cluster.as_ref().map_or(Duration::ZERO, |cluster| cluster.drain);
    let options = ServerOptions {
        lease: config.lease,
        grace: config.grace,
        slots: config.slots,
        failover,
        nfs3: config.nfs3,
        delegations: config.delegations,
        ..ServerOptions::default()
    };
    let nfs_metrics = Arc::new(NfsMetrics::new());
    let server = match &cluster {
        None => Server::start(own_exports, metadata, options, nfs_metrics).await?,
        Some(cluster) => {
            let home = Home { node: cluster.me, epoch: cluster.epoch };
            Server::start_at(own_exports, metadata, options, nfs_metrics, home)?
        }
    };
    let server = Arc::new(server);
    let encryption = config.tls.as_ref().map(|tls| encryption::enable(&server, tls)).transpose()?;
    let kerberos = config.keytab.as_ref().map(|keytab| kerberos::enable(&server, keytab)).transpose()?;
    let mut cluster_exports = None;
    if let Some(cluster) = &cluster {
        if let Some(kerberos) = kerberos {
            kerberos.share(cluster);
        }
        server.share_locks(SharedLocks::begin(cluster, &server));
        server.set_replay_witness(ReplayWitness::start(cluster));
        cluster.run(Fencing::install(cluster, &server, network.clone()).run());
        cluster.run(cluster_budget::run(ThisNode::clone(cluster), network.clone()));
        if let Some(links) = encryption::links(cluster) {
            server.encrypt_links(links);
        }
        if let Some(coherence) = network.coherence() {
            let host = Arc::new(recalls::ServerDelegationHost(Arc::downgrade(&server)));
            coherence.set_delegation_host(host);
            server.share_delegations(coherence.clone());
        }
        let clients = config.cluster.as_ref().and_then(|cluster| cluster.clients);
        let clients = clients.and_then(|clients| client_address(clients, cluster, config.listen));
        let devices = Devices::start(cluster, clients);
        if let Some(address) = clients {
            tracing::info!(%address, "pNFS enabled: clients can read directly from this node");
            server.share_devices(devices);
        }
        if let Some(chunks) = network.chunks() {
            cluster.serve_chunks(chunks);
        }
        if let (Some(cache), Some(coherence)) = (network.cache(), network.coherence()) {
            HandoffReceiver::begin(cluster, coherence.clone(), cache.clone());
        }
        cluster_exports = Some(Exports::start(cluster, server.clone(), network.clone()));
    }
    let me = cluster.as_ref().map_or(0, |cluster| cluster.me.0);
    let tracing = config.trace.as_ref().map(|trace| Exporter::start(trace, &identity.cluster, me)).transpose()?;
    let nfs = listener::bind(config.listen).with_context(|| format!("cannot serve NFS on {}", config.listen))?;
    let admin = TcpListener::bind(config.admin)
        .await
        .with_context(|| format!("cannot serve the admin API on {}", config.admin))?;
    let (nfs_address, admin_address) = (nfs.local_addr()?, admin.local_addr()?);

    let (drain, stop, tasks) = (CancellationToken::new(), CancellationToken::new(), TaskTracker::new());
    let health = Arc::new(Health::default());
    let name = cluster.as_ref().map(|cluster| cluster.name.clone());
    let backup = backup_scheduler(&config, &server.plane, name);
    let state = AdminState {
        server: server.clone(),
        health: health.clone(),
        metrics: metrics.clone(),
        network: network.clone(),
        cluster: cluster.clone(),
        exports: cluster_exports.clone(),
        configured: config.exports.as_slice().into(),
        backup: backup.clone(),
        fleet: fleet.clone(),
        tls: config.tls.clone().map(Arc::new),
        access: Access::new(config.admin_token.as_ref()).ok().context("the system's random number generator failed")?,
    };
    admin::doctor::warn_of_certificates(&state);
    if let Some(fleet) = &fleet {
        let (health, server, network) = (health.clone(), server.clone(), network.clone());
        fleet.monitor(MonitoredNode { health, server, network, cluster: cluster.clone() });
    }
    if let Some(cluster) = &cluster {
        cluster.serve();
    }
    if let Some(cluster_exports) = cluster_exports {
        tasks.spawn(stop.clone().run_until_cancelled_owned(async move { cluster_exports.run().await }));
    }
    tasks.spawn(admin::serve(admin, state, stop.clone()));
    tasks.spawn(tick(server.clone(), metrics, stop.clone()));
    tasks.spawn(stop.clone().run_until_cancelled_owned(recalls::watch(server.clone())));
    let collected = server.clone();
    let collector = async move { handle_collector::run(&collected.namespace).await };
    tasks.spawn(stop.clone().run_until_cancelled_owned(collector));
    if let Some((encryption, tls)) = encryption.zip(config.tls.clone()) {
        tasks.spawn(stop.clone().run_until_cancelled_owned(encryption::reload_on_change(
            encryption,
            tls,
            encryption::RELOAD_INTERVAL,
        )));
    }
    if config.nfs3 {
        tasks.spawn(portmapper::register(nfs_address, stop.clone()));
    }
    if let Some(cluster) = &cluster {
        tasks.spawn(follow_clients(server.clone(), cluster.lease.clone(), stop.clone()));
        tasks.spawn(stop.clone().run_until_cancelled_owned(layouts::recall_on_ring_change(server.clone())));
        tasks.spawn(stop.clone().run_until_cancelled_owned(balance::run(server.clone())));
    }
    if let Some(backup) = backup {
        tasks.spawn(stop.clone().run_until_cancelled_owned(backup.run(backup_targets(&config, &server))));
    }
    let nfs_task = tokio::spawn(listener::serve(server.clone(), nfs, drain.clone()));
    let versions = if config.nfs3 { "NFSv4.1, NFSv4.2 and NFSv3" } else { "NFSv4.1 and NFSv4.2" };
    tracing::info!(nfs = %nfs_address, admin = %admin_address, "serving {versions}");
    Ok(Node {
        nfs: nfs_address,
        admin: admin_address,
        server,
        network,
        cluster,
        drain,
        stop,
        tasks,
        health,
        drain_timeout,
        fleet,
        tracing,
        nfs_task,
    })
}

impl Node {
    /// Limits a drain to the time left until the instance is terminated.
    pub fn limit_drain(&mut self, left: Duration) {
        self.drain_timeout = self.drain_timeout.min(left);
    }

    /// Hands clients over, stops accepting, finishes what is in flight, then stops everything else.
    pub async fn drain(self) {
        let deadline = tokio::time::Instant::now() + self.drain_timeout.saturating_sub(drain::SHUTDOWN_RESERVE);
        self.health.mark_draining();
        if let Some(fleet) = &self.fleet {
            fleet.mark_draining();
        }
        if self.cluster.is_some() {
            drain::migrate_clients(&self.server, &self.health, self.fleet.as_ref(), deadline).await;
        }
        // The clients have moved, but a peer may still query a session that was here. Keep responding until the peers
        // know that this node has left.
        if let (Some(cluster), Some(coherence)) = (&self.cluster, self.network.coherence()) {
            cluster.leave(|| coherence.epoch()).await;
            if let Some(cache) = self.network.cache() {
                match tokio::time::timeout_at(deadline, handoff::hand_off(cluster, coherence, cache)).await {
                    Ok(chunks) => tracing::info!(chunks, "cache handoff complete"),
                    Err(_) => tracing::info!("cache handoff timed out; peers will fetch the rest from the source"),
                }
            }
        }
        self.drain.cancel();
        if let Err(error) = self.nfs_task.await {
            tracing::error!(%error, "the NFS listener failed");
        }
        if let Some(cluster) = &self.cluster {
            cluster.announce_departure().await;
        }
        self.stop.cancel();
        self.tasks.close();
        // A sweep that is stuck on a failed disk must not block shutdown.
        if tokio::time::timeout(TASK_STOP_TIMEOUT, self.tasks.wait()).await.is_err() {
            tracing::warn!("background tasks did not stop in time; a disk may be unresponsive");
        }
        if let Some(cluster) = &self.cluster {
            cluster.close().await;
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

    /// Completes if the listener or the metadata store stops unexpectedly, and returns the reason.
    pub async fn failed(&mut self) -> String {
        tokio::select! {
            _ = &mut self.nfs_task => "the NFS listener stopped unexpectedly".into(),
            reason = self.server.plane.stopped() => format!("the metadata store stopped: {reason}"),
        }
    }
}

/// The address at which clients reach this node directly, for pNFS.
fn client_address(clients: ClientAddress, cluster: &Cluster, listen: SocketAddr) -> Option<SocketAddr> {
    match clients {
        ClientAddress::At(address, port) => Some(SocketAddr::new(address, port.unwrap_or(listen.port()))),
        ClientAddress::Advertised => {
            let address = cluster.plane.read(|state| state.nodes.node(cluster.me)?.description.nfs.parse().ok());
            if address.is_none() {
                tracing::warn!(
                    "pNFS disabled: this node advertises a host name, not an IP address; use --client-address ADDRESS"
                );
            }
            address
        }
    }
}

/// Creates the backup scheduler, if there is a recovery key.
fn backup_scheduler(config: &Config, metadata: &MetadataStore, name: Option<String>) -> Option<Arc<BackupScheduler>> {
    let is_cluster = name.is_some();
    let Some(key) = config.backup.key.clone() else {
        let reason = "backups disabled: no recovery key; if all nodes and their disks are lost, clients' filehandles \
            become stale";
        if is_cluster {
            tracing::warn!("{reason}");
        } else {
            tracing::info!("{reason}");
        }
        return None;
    };
    Some(BackupScheduler::new(
        BackupProducer::new(metadata.clone(), key, name.unwrap_or_default()),
        config.backup.every,
    ))
}

/// Returns a function that lists the current backup destinations: each writable source, and the configured directory.
fn backup_targets(config: &Config, server: &Arc<Server>) -> impl Fn() -> Targets + Send + use<> {
    let (server, to_sources) = (server.clone(), config.backup.to_sources);
    let local = config.exports.iter().filter_map(|export| match &export.source {
        SourceConfig::Local(path) => Some((export.name.clone(), path.clone())),
        SourceConfig::Nfs4(_) | SourceConfig::Nfs3(_) => None,
    });
    let local: BTreeMap<String, PathBuf> = local.collect();
    let to = config.backup.to.clone().map(|path| (path.display().to_string(), path));
    move || {
        let mut targets = Targets::default();
        let tree = server.namespace.tree();
        let is_wanted = |options: &ExportOptions| to_sources && options.backup && !options.read_only;
        for export in tree.exports().iter().filter(|export| is_wanted(&export.options)) {
            match Source::of(&*export.volume) {
                Some(Source::Local(_)) => {
                    let hidden = std::ffi::OsStr::from_bytes(HIDDEN_DIRECTORY);
                    let path = local.get(&export.name).map(|path| path.join(hidden));
                    targets.directories.extend(path.map(|path| (export.name.clone(), path)));
                }
                Some(Source::Cached(source)) => targets.exports.push((export.name.clone(), source)),
                None => {}
            }
        }
        targets.directories.extend(to.clone());
        targets
    }
}

fn fresh_identity() -> Identity {
    let cluster = uuid::Uuid::new_v4().to_string();
    Identity { cluster, handle_key: uuid::Uuid::new_v4().into_bytes() }
}

/// Drops clients that the metadata store has assigned to other nodes, which happens if this node was considered failed.
/// Also passes node lease renewals to the server.
async fn follow_clients(server: Arc<Server>, mut lease: watch::Receiver<Option<NodeLease>>, stop: CancellationToken) {
    loop {
        tokio::select! {
            () = tokio::time::sleep(MIGRATION_POLL_INTERVAL) => server.drop_migrated_clients(),
            Ok(()) = lease.changed() => {
                let current = *lease.borrow_and_update();
                if let Some(NodeLease { sent, valid }) = current {
                    server.on_lease_renewed(sent, valid).await;
                }
            }
            () = stop.cancelled() => return,
        }
    }
}

async fn tick(server: Arc<Server>, metrics: metrics_exporter_prometheus::PrometheusHandle, stop: CancellationToken) {
    let mut interval = tokio::time::interval(TICK);
    for number in 1.. {
        tokio::select! {
            _ = interval.tick() => {}
            () = stop.cancelled() => return,
        }
        tokio::select! {
            () = server.tick() => {}
            () = stop.cancelled() => return,
        }
        if number % SWEEP_TICKS == 0 {
            let server = server.clone();
            // Closing files may block on the disk.
            if tokio::task::spawn_blocking(move || server.sweep()).await.is_err() {
                tracing::error!("the periodic sweep of file descriptors failed (this is a bug)");
            }
        }
        metrics.run_upkeep();
    }
}
