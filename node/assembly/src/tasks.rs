//! The background tasks of a node, which are stopped by cancelling and then joining them.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use forebay_cluster::{NodeLease, control::ThisNode};
use forebay_config::{Rebalance, Settings, encryption};
use forebay_exports::source::unattended;
use forebay_server::{
    balance,
    files::handle_collector,
    ops::{layouts, recalls},
    server::Server,
};
use forebay_telemetry::panics::permanent;
use tokio::sync::watch;
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use crate::{
    Services, backups, client_names,
    fleet::Fleet,
    floating::{self, Floating},
    portmapper, predecessor,
};

/// Interval between checks of client leases and the grace period.
const TICK: Duration = Duration::from_secs(2);
/// Interval between checks for clients that other nodes have adopted.
const MIGRATION_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long a drain waits for background tasks.
const TASK_STOP_TIMEOUT: Duration = Duration::from_secs(1);
/// A sweep of cached descriptors calls `statx` on each.
const SWEEP_INTERVAL: Duration = Duration::from_secs(10);

/// The periodic work, and the admin port. They continue during a drain, until the NFS listener has stopped.
#[derive(Debug)]
pub struct BackgroundTasks {
    stop: CancellationToken,
    /// A child of `stop`.
    pub(super) stop_backups: CancellationToken,
    tracker: TaskTracker,
}

impl BackgroundTasks {
    /// `nfs` is the address at which NFS is served, and `datagrams` the UDP socket of MOUNT.
    pub(super) fn start(
        settings: &Settings,
        services: &Services,
        (nfs, datagrams): (SocketAddr, Option<portmapper::Datagrams>),
        floating: Option<Arc<Floating>>,
    ) -> Self {
        let stop = CancellationToken::new();
        let tasks = Self { stop_backups: stop.child_token(), stop, tracker: TaskTracker::new() };
        let Services { server, health, network, cluster, exports, backup, fleet, .. } = services.clone();
        tasks.spawn_until_stopped(
            "the succession of the previous process",
            predecessor::succeed(server.clone(), network.clone()),
        );
        tasks.spawn_until_stopped("the change journals", async move { network.tend().await });
        if let Some(exports) = exports {
            tasks.spawn_until_stopped("the export table", unattended(exports.run()));
        }
        if let Some(locks) = server.source_locks() {
            tasks.spawn_until_stopped("the source locks", locks.clone().run());
        }
        let is_named = !settings.mount_names.is_empty() || !settings.trusted_proxies.is_empty();
        let (rebalance, monitored) = (settings.rebalance, fleet.clone());
        let knows_balancer = move || {
            is_named || has_balancer(rebalance, monitored.as_ref()) || has_balancer(Rebalance::Auto, monitored.as_ref())
        };
        server.set_knows_balancer(knows_balancer());
        tasks.spawn_until_stopped("the expiry of leases", tick(server.clone(), knows_balancer));
        // Only a standalone node can have local sources.
        if cluster.is_none() {
            tasks.spawn_until_stopped("the sweep of file descriptors", sweep(server.clone()));
        }
        tasks.spawn_until_stopped("the recall of delegations", recalls::watch(server.clone()));
        tasks.spawn_until_stopped("the review of holds", {
            let server = server.clone();
            async move { server.watch_holds().await }
        });
        let floating_names = settings.floating_addresses.iter().map(ToString::to_string);
        let (monitored, names): (_, Vec<_>) =
            (server.clone(), settings.mount_names.iter().cloned().chain(floating_names).collect());
        tasks
            .spawn_until_stopped("the monitoring of NFSv3 hosts", async move { monitored.monitor_hosts(&names).await });
        let collected = server.clone();
        tasks.spawn_until_stopped("the collection of filehandles", async move {
            unattended(handle_collector::run(&collected.namespace)).await
        });
        if let Some((offered, tls)) = server.encryption().cloned().zip(settings.tls.clone()) {
            tasks.spawn_until_stopped(
                "the reload of certificates",
                encryption::reload_on_change(offered, tls, encryption::RELOAD_INTERVAL),
            );
        }
        let hosts = &server.namespace.hosts;
        tasks.spawn_until_stopped("the refresh of clients' names", client_names::refresh(hosts.clone()));
        tasks.spawn("the record of clients' names", |stop| {
            client_names::save_changes(hosts.clone(), settings.data_dir.clone(), stop)
        });
        let ports = portmapper::Ports { nfs, mount: settings.mount.map(|it| it.port()), has_udp: datagrams.is_some() };
        if settings.nfs3 && !settings.is_port_mapper_off {
            tasks.spawn("the port mapper", |stop| portmapper::register(ports, Arc::downgrade(&server), health, stop));
        }
        if let Some(datagrams) = datagrams {
            tasks.spawn_until_stopped("MOUNT over UDP", portmapper::serve_mount(datagrams, Arc::downgrade(&server)));
        }
        if let Some(floating) = floating {
            tasks.spawn("floating addresses", |stop| floating.run(stop));
        }
        if let Some(cluster) = cluster {
            tasks.spawn_until_stopped(
                "the assignment of floating addresses",
                floating::assign(ThisNode::clone(&cluster)),
            );
            tasks.spawn("client migration", |stop| follow_clients(server.clone(), cluster.lease.clone(), stop));
            tasks.spawn_until_stopped("the recall of layouts", layouts::recall_on_ring_change(server.clone()));
            let has_balancer = move || has_balancer(rebalance, fleet.as_ref());
            tasks.spawn_until_stopped("the rebalancing of clients", balance::run_if(server.clone(), has_balancer));
        }
        if let Some(backup) = backup {
            let scheduler = unattended(backups::run(backup, settings, services));
            tasks.spawn("the backup scheduler", |_| tasks.stop_backups.clone().run_until_cancelled_owned(scheduler));
        }
        tasks
    }

    /// Spawns a task that ends by itself once the token is cancelled.
    pub fn spawn<F: Future<Output: Send> + Send + 'static>(
        &self,
        name: &'static str,
        task: impl FnOnce(CancellationToken) -> F,
    ) {
        self.tracker.spawn(permanent(name, task(self.stop.clone())));
    }

    /// Spawns a task that may be dropped at any await.
    pub fn spawn_until_stopped(&self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        self.spawn(name, |stop| stop.run_until_cancelled_owned(task));
    }

    /// Completes when the tasks are told to stop.
    pub async fn stopping(&self) {
        self.stop.cancelled().await;
    }

    /// Cancels all tasks, and waits for them for a limited time.
    pub async fn stop(&self) {
        self.stop.cancel();
        self.tracker.close();
        // A sweep that is stuck on a failed disk must not block shutdown.
        if tokio::time::timeout(TASK_STOP_TIMEOUT, self.tracker.wait()).await.is_err() {
            tracing::warn!("background tasks did not stop in time; a disk may be unresponsive");
        }
    }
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

async fn tick(server: Arc<Server>, knows_balancer: impl Fn() -> bool) {
    let mut interval = tokio::time::interval(TICK);
    loop {
        interval.tick().await;
        server.set_knows_balancer(knows_balancer());
        server.tick().await;
    }
}

async fn sweep(server: Arc<Server>) {
    loop {
        tokio::time::sleep(SWEEP_INTERVAL).await;
        let server = server.clone();
        // Closing files may block on the disk.
        if tokio::task::spawn_blocking(move || server.sweep()).await.is_err() {
            tracing::error!("the periodic sweep of file descriptors failed (this is a bug)");
        }
    }
}

/// Whether a load balancer chooses the node of a client that reconnects.
pub(super) fn has_balancer(rebalance: Rebalance, fleet: Option<&Fleet>) -> bool {
    match rebalance {
        Rebalance::Auto => fleet.is_some_and(|fleet| !fleet.status().target.is_empty()),
        other => other == Rebalance::On,
    }
}
