//! The background tasks of a node, which are stopped by cancelling and then joining them.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use forebay_cluster::{NodeLease, control::ThisNode};
use forebay_server::{
    balance,
    files::handle_collector,
    ops::{layouts, recalls},
    server::Server,
};
use forebay_telemetry::panics::permanent;
use metrics_exporter_prometheus::PrometheusHandle;
use tokio::sync::watch;
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use super::{backups, listeners::Listeners};
use crate::{
    admin::{self, AdminState},
    config::{Config, Interop, Rebalance},
    encryption,
    fleet::Fleet,
    floating::{self, Floating},
    portmapper,
};

/// Interval between checks of client leases and the grace period.
const TICK: Duration = Duration::from_secs(2);
/// Interval between checks for clients that other nodes have adopted.
const MIGRATION_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long a drain waits for background tasks.
const TASK_STOP_TIMEOUT: Duration = Duration::from_secs(1);
/// Ticks between sweeps of cached descriptors. A sweep calls `statx` on each.
const SWEEP_TICKS: u64 = 5;

/// The admin API and the periodic work. They continue during a drain, until the NFS listener has stopped.
#[derive(Debug)]
pub(super) struct BackgroundTasks {
    stop: CancellationToken,
    tracker: TaskTracker,
}

impl BackgroundTasks {
    /// Spawns the tasks for the components in `state`. `nfs` is the address at which NFS is served.
    pub(super) fn start(
        (config, interop): (&Config, &Interop),
        state: AdminState,
        listeners: Listeners,
        nfs: SocketAddr,
        floating: Option<Arc<Floating>>,
    ) -> Self {
        let tasks = Self { stop: CancellationToken::new(), tracker: TaskTracker::new() };
        let AdminState { server, metrics, cluster, exports, backup, fleet, .. } = state.clone();
        tasks.spawn_until_stopped(
            "the succession of the previous process",
            super::predecessor::succeed(server.clone(), state.network.clone()),
        );
        if let Some(exports) = exports {
            tasks.spawn_until_stopped("the export table", async move { exports.run().await });
        }
        drop(listeners.starting);
        if let Some(monitor) = listeners.monitor {
            tasks.spawn_until_stopped("the monitor port", admin::serve_monitor(monitor, state.clone()));
        }
        tasks.tracker.spawn(permanent(
            "the admin port",
            admin::serve_with(listeners.admin, state, listeners.routes, tasks.stop.clone()),
        ));
        tasks.tracker.spawn(permanent("the expiry of leases", tick(server.clone(), metrics, tasks.stop.clone())));
        tasks.spawn_until_stopped("the recall of delegations", recalls::watch(server.clone()));
        tasks.spawn_until_stopped("the review of holds", forebay_server::internal::watch_holds(server.clone()));
        tasks.spawn_until_stopped("the migration of locks", forebay_server::ops::lock::migrate(server.clone()));
        let floating_names = interop.floating_addresses.iter().map(ToString::to_string);
        let (monitored, names): (_, Vec<_>) =
            (server.clone(), interop.mount_names.iter().cloned().chain(floating_names).collect());
        tasks
            .spawn_until_stopped("the monitoring of NFSv3 hosts", async move { monitored.monitor_hosts(&names).await });
        let collected = server.clone();
        tasks.spawn_until_stopped("the collection of filehandles", async move {
            handle_collector::run(&collected.namespace).await
        });
        if let Some((offered, tls)) = server.encryption().cloned().zip(config.tls.clone()) {
            tasks.spawn_until_stopped(
                "the reload of certificates",
                encryption::reload_on_change(offered, tls, encryption::RELOAD_INTERVAL),
            );
        }
        if config.nfs3 && !interop.is_port_mapper_off {
            tasks.tracker.spawn(permanent(
                "the port mapper",
                portmapper::register(nfs, Arc::downgrade(&server), tasks.stop.clone()),
            ));
        }
        if let Some(floating) = floating {
            tasks.tracker.spawn(permanent("floating addresses", floating.run(tasks.stop.clone())));
        }
        if let Some(cluster) = cluster {
            tasks.spawn_until_stopped(
                "the assignment of floating addresses",
                floating::assign(ThisNode::clone(&cluster)),
            );
            tasks.tracker.spawn(permanent(
                "client migration",
                follow_clients(server.clone(), cluster.lease.clone(), tasks.stop.clone()),
            ));
            tasks.spawn_until_stopped("the recall of layouts", layouts::recall_on_ring_change(server.clone()));
            let rebalance = interop.rebalance;
            let has_balancer = move || has_balancer(rebalance, fleet.as_ref());
            tasks.spawn_until_stopped("the rebalancing of clients", balance::run_if(server.clone(), has_balancer));
        }
        if let Some(backup) = backup {
            tasks.spawn_until_stopped("the backup scheduler", backup.run(backups::targets(config, &server)));
        }
        tasks
    }

    /// Spawns a task that does not watch the token itself, and may be dropped at any await.
    fn spawn_until_stopped(&self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        self.tracker.spawn(permanent(name, self.stop.clone().run_until_cancelled_owned(task)));
    }

    /// Cancels all tasks, and waits for them for a limited time.
    pub(super) async fn stop(&self) {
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

async fn tick(server: Arc<Server>, metrics: PrometheusHandle, stop: CancellationToken) {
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

/// Whether a load balancer chooses the node of a client that reconnects.
pub(super) fn has_balancer(rebalance: Rebalance, fleet: Option<&Fleet>) -> bool {
    match rebalance {
        Rebalance::Auto => fleet.is_some_and(|fleet| !fleet.status().target.is_empty()),
        other => other == Rebalance::On,
    }
}
