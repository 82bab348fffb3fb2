//! A node's membership lifecycle: joining, lease renewal, tracking the other nodes, and leaving.
//!
//! The Raft leader also renews all node leases, manages the voters, and expires orphaned clients and failed nodes.
//!
//! A node counts its lease from before it sent the request. The metadata store's clock advances only by time that a
//! leader has measured while leading, so it never runs faster than a node's own clock.

mod announce;
mod expiry;
mod handler;
mod leader;
mod messages;
mod node;
mod start;
mod voters;

use std::{net::SocketAddr, path::PathBuf, sync::Arc, time::Duration};

use forebay_meta::{Command, state::NodeState};
use forebay_telemetry::panics::permanent;
use tokio::sync::watch;
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use self::voters::transfer_leadership;
use crate::{
    NodeLease, View,
    chunks::{ChunkProvider, PeerMetrics, PeerServerOptions, server},
    control::ThisNode,
    host::Host,
    identity::PeerIdentity,
    join::{JoinError, Seeds},
    options::ClusterConfig,
    peers::Peers,
};

/// How often a node asks the leader to renew its lease.
pub const HEARTBEAT: Duration = Duration::from_millis(700);
/// Retry delay after a failed heartbeat or proposal.
const HEARTBEAT_RETRY: Duration = Duration::from_millis(150);
/// Timeout of a heartbeat or an address announcement.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_millis(1_500);
/// How often the leader commits the time and the pending lease renewals.
pub const LEASE_TICK: Duration = Duration::from_millis(150);
/// How often the leader reconciles the Raft membership.
pub const VOTER_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Polling interval for the cluster state.
pub const VIEW_POLL_INTERVAL: Duration = Duration::from_millis(30);
/// Timeout of each step of a graceful leave.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(2);

/// This node's membership in a cluster, with the tasks that maintain it.
pub struct Cluster {
    this: ThisNode,
    pub name: String,
    /// Whether this is the node's first start as a member.
    pub is_first: bool,
    /// Chunk clients for the other nodes.
    pub peers: Arc<Peers>,
    /// The cluster as this node sees it.
    pub view: watch::Receiver<Option<Arc<View>>>,
    /// The latest node lease. The node may act as a file owner only while it is valid.
    pub lease: watch::Receiver<Option<NodeLease>>,
    identity: PeerIdentity,
    metrics: Arc<PeerMetrics>,
    host: Arc<dyn Host>,
    serving_tx: watch::Sender<bool>,
    removed: CancellationToken,
    stop: CancellationToken,
    tasks: TaskTracker,
}

impl std::ops::Deref for Cluster {
    type Target = ThisNode;

    fn deref(&self) -> &ThisNode {
        &self.this
    }
}

impl Cluster {
    /// This node's TLS identity.
    pub fn identity(&self) -> &PeerIdentity {
        &self.identity
    }
}

impl std::fmt::Debug for Cluster {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Cluster").field("me", &self.me).field("name", &self.name).finish_non_exhaustive()
    }
}

/// The name of this type in release 0.1.0.
pub use self::NodeOptions as Being;

/// What a node needs to know to become a member.
#[derive(Clone, Debug)]
pub struct NodeOptions {
    /// The directory for persistent state.
    pub data_dir: PathBuf,
    /// Where NFS is served.
    pub nfs: SocketAddr,
    /// The cache size, from which the ring weight is derived.
    pub cache_bytes: u64,
    /// Seed discovery; `None` uses the configured seeds.
    pub seeds: Option<Arc<dyn Seeds>>,
    pub cluster: ClusterConfig,
}

impl Cluster {
    /// Spawns a permanent task, which is dropped when the membership is closed.
    pub fn run(&self, task: impl Future<Output = ()> + Send + 'static) {
        let stop = self.stop.clone();
        self.tasks.spawn(async move {
            tokio::select! {
                () = permanent("a task of the cluster", task) => {}
                () = stop.cancelled() => {}
            }
        });
    }

    /// Starts the chunk server. Later calls do nothing.
    pub fn serve_chunks(&self, provider: Arc<dyn ChunkProvider>) {
        let Some(listener) = self.host.take_chunk_listener() else { return };
        let (identity, metrics, stop) = (self.identity.clone(), self.metrics.clone(), self.stop.clone());
        let serving = server::serve(identity, provider, metrics, PeerServerOptions::default(), listener, stop);
        self.tasks.spawn(permanent("the chunk server", serving));
    }

    /// Lets this node enter the ring and own files.
    pub fn serve(&self) {
        self.serving_tx.send_replace(true);
    }

    /// Leaves the ring gracefully, so that the new file owners need not wait for this node's lease to expire, and
    /// transfers Raft leadership. `current_ring` returns the ring epoch that this node currently uses.
    pub async fn leave(&self, current_ring: impl Fn() -> u64) {
        self.serving_tx.send_replace(false);
        let draining = Command::SetNodeState { node: self.me, epoch: self.epoch, state: NodeState::Draining };
        let drain = async {
            if self.plane.propose(draining).await.is_err() {
                return;
            }
            // Stay up while the new file owners confirm the handoff with this node.
            while self.view.borrow().as_ref().is_some_and(|view| view.ring.epoch > current_ring()) {
                tokio::time::sleep(VIEW_POLL_INTERVAL).await;
            }
            tokio::time::sleep(HEARTBEAT).await;
        };
        if tokio::time::timeout(LEAVE_TIMEOUT, drain).await.is_err() {
            tracing::warn!("timed out leaving the ring; peers will wait for the node lease to expire");
        }
        transfer_leadership(self.plane.group(), |_| true).await;
    }

    /// Announces this node's shutdown, so that peers stop contacting it before its lease expires. The node must no
    /// longer own files.
    pub async fn announce_departure(&self) {
        let command = Command::SetNodeState { node: self.me, epoch: self.epoch, state: NodeState::Lost };
        // If this fails, the others detect the shutdown when the lease expires.
        let _ = tokio::time::timeout(LEAVE_TIMEOUT, self.plane.propose(command)).await;
    }

    /// Waits until this node has been removed from the cluster. It can then rejoin only as a new node.
    pub async fn until_removed(&self) -> JoinError {
        self.removed.cancelled().await;
        JoinError::Forgotten(self.me.0)
    }

    /// Stops all tasks and connections. The caller closes the metadata store, as for a standalone node.
    pub async fn close(&self) {
        self.stop.cancel();
        self.tasks.close();
        self.tasks.wait().await;
        self.peers.close().await;
        self.host.close().await;
    }
}
