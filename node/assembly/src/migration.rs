//! Moves a draining node's clients to other nodes before it exits.
//!
//! A client's connections are closed only after the metadata store records that any node may adopt it, so the next node
//! that it reaches continues with its state.

use std::{sync::Arc, time::Duration};

use forebay_server::server::Server;
use futures_util::StreamExt as _;
use tokio::time::{Instant, timeout_at};

use crate::{fleet::Fleet, health::Health};

/// Clients that are released concurrently. Each costs the metadata store a write, and its new node a session.
const CONCURRENCY: usize = 8;
/// How long to wait for a client's calls in flight. A client that takes longer is retried in the next round.
const QUIESCE_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay between rounds over the remaining clients.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The time for passing on open files, even if the load balancer has used up the drain time.
const HANDOVER_TIME_MIN: Duration = Duration::from_secs(2);
/// A slow source must leave time for the handoff of the cache.
const HANDOVER_TIME_MAX: Duration = Duration::from_secs(20);
/// The part of the drain time that is reserved for leaving the ring and closing the metadata store.
pub const SHUTDOWN_RESERVE: Duration = Duration::from_secs(5);

/// Starts a drain, moves all clients to other nodes, and waits until the load balancer has removed this node. Gives up
/// at `deadline`, or at once if no other node is serving.
pub(crate) async fn migrate_clients(server: &Arc<Server>, health: &Health, fleet: Option<&Fleet>, deadline: Instant) {
    server.begin_drain();
    if !has_successor(server) {
        return tracing::info!("no other node is serving; clients must wait until this node returns");
    }
    let clients = server.clients.lock().counts().0;
    tracing::info!(clients, "moving clients to other nodes");
    if timeout_at(deadline, migrate_all(server)).await.is_err() {
        let clients = server.clients.lock().counts().0;
        tracing::warn!(clients, "drain timed out; the remaining clients fail over after this node stops");
    }
    // Wait for the load balancer. Connections that arrive in the meantime are relayed.
    let out_of_rotation = async {
        health.until_out_of_rotation().await;
        if let Some(fleet) = fleet {
            fleet.until_out_of_rotation().await;
        }
    };
    if timeout_at(deadline, out_of_rotation).await.is_err() {
        tracing::warn!("timed out waiting for the load balancer to remove this node");
    }
    // Clients that got a client ID just before the drain began may have created a session since.
    let _ = timeout_at(deadline, migrate_all(server)).await;
    let now = Instant::now();
    if timeout_at(deadline.clamp(now + HANDOVER_TIME_MIN, now + HANDOVER_TIME_MAX), server.hand_over_holds()).await
        != Ok(true)
    {
        tracing::warn!("cannot pass on all open files; those that have lost their names may become unreadable");
    }
}

fn has_successor(server: &Server) -> bool {
    let me = server.home().node;
    server.plane.read(|state| state.nodes.ring().members.iter().any(|(node, _)| *node != me))
}

async fn migrate_all(server: &Server) {
    loop {
        let clients = server.clients.lock().ids();
        if clients.is_empty() {
            return;
        }
        let migrations = clients.into_iter().map(|client| server.migrate_client(client, QUIESCE_TIMEOUT));
        let remaining = futures_util::stream::iter(migrations)
            .buffer_unordered(CONCURRENCY)
            .filter(|migrated| std::future::ready(!migrated));
        if remaining.count().await > 0 {
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}
