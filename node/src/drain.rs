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
const AT_ONCE: usize = 8;
/// How long to wait for a client's calls in flight. A client that takes longer is retried in the next round.
const QUIET: Duration = Duration::from_secs(2);
/// Delay between rounds over the remaining clients.
const AGAIN: Duration = Duration::from_millis(100);
/// The part of the drain time that is reserved for leaving the ring and closing the metadata store.
pub const REST: Duration = Duration::from_secs(5);

/// Moves all clients to other nodes, and gives up at `until`.
pub async fn hand_over(server: &Arc<Server>, health: &Health, fleet: Option<&Fleet>, until: Instant) {
    server.begin_to_leave();
    if !has_successor(server) {
        return tracing::info!("no other node is serving; clients must wait until this node returns");
    }
    let clients = server.clients.lock().counts().0;
    tracing::info!(clients, "moving clients to other nodes");
    if timeout_at(until, release_all(server)).await.is_err() {
        let clients = server.clients.lock().counts().0;
        tracing::warn!(clients, "drain timed out; the remaining clients fail over after this node stops");
    }
    // Wait for the load balancer. Connections that arrive in the meantime are relayed.
    let heard = async {
        health.until_heard().await;
        if let Some(fleet) = fleet {
            fleet.until_out().await;
        }
    };
    if timeout_at(until, heard).await.is_err() {
        tracing::warn!("timed out waiting for the load balancer to remove this node");
    }
    // Clients that got a client ID just before the drain began may have created a session since.
    let _ = timeout_at(until, release_all(server)).await;
}

fn has_successor(server: &Server) -> bool {
    let me = server.home().node;
    server.plane.read(|state| state.nodes.ring().members.iter().any(|(node, _)| *node != me))
}

async fn release_all(server: &Server) {
    loop {
        let clients = server.clients.lock().ids();
        if clients.is_empty() {
            return;
        }
        let releasing = clients.into_iter().map(|client| server.release(client, QUIET));
        let stayed =
            futures_util::stream::iter(releasing).buffer_unordered(AT_ONCE).filter(|gone| std::future::ready(!gone));
        if stayed.count().await > 0 {
            tokio::time::sleep(AGAIN).await;
        }
    }
}
