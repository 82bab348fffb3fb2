//! A node's membership lifecycle: joining, lease renewal, tracking the other nodes, and leaving.
//!
//! The Raft leader also renews all node leases, manages the voters, quarantines half-failed nodes, and expires
//! orphaned clients and failed nodes.
//!
//! A node counts its lease from before it sent the request. The metadata store's clock advances only by time that a
//! leader has measured while leading, so it never runs faster than a node's own clock.

mod announce;
mod departure;
mod expiry;
mod handler;
mod leader;
mod messages;
mod node;
mod quarantine;
mod start;
mod supervision;
mod version;
mod vitals;
mod voters;
mod weight;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    path::PathBuf,
    sync::{Arc, atomic::AtomicBool},
    time::Duration,
};

use forebay_meta::state::NodeId;
use forebay_telemetry::panics::permanent;
use tokio::sync::watch;
use tokio_util::{sync::CancellationToken, task::TaskTracker};

pub use self::vitals::FileServers;
use self::vitals::Vitals;
use crate::{
    NodeLease, View,
    chunks::{ChunkProvider, PeerMetrics, PeerServerOptions, server},
    control::ThisNode,
    host::Host,
    identity::PeerIdentity,
    join::{JoinError, JoinService, Seeds},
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
    vitals: Arc<Vitals>,
    join_service: Arc<JoinService>,
    serving_tx: watch::Sender<bool>,
    is_stopping: AtomicBool,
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

    /// As [`Cluster::run`], for a task on which node leases depend.
    fn run_for_leases(&self, task: impl Future<Output = ()> + Send + 'static) {
        let runtime = self.host.lease_runtime();
        let _entered = runtime.enter();
        self.run(task);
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

    /// Lets the leader know which file servers this node reaches.
    pub fn watch_file_servers(&self, servers: Arc<dyn FileServers>) {
        self.run(self.vitals.clone().probe_servers(servers));
    }

    /// The nodes that the leader treats as failed although they run, each with the reason.
    pub fn quarantined(&self) -> BTreeMap<NodeId, String> {
        self.vitals.verdict().quarantined.into_iter().map(|(node, fault)| (node, fault.to_string())).collect()
    }

    /// Whether a node is in quarantine because it cannot reach a file server.
    pub fn is_cut_from_source(&self, node: NodeId) -> bool {
        matches!(self.vitals.verdict().quarantined.get(&node), Some(quarantine::Fault::Server(_)))
    }

    /// Whether this node is one of them.
    pub fn is_quarantined(&self) -> bool {
        self.vitals.verdict().quarantined.contains_key(&self.me)
    }

    /// The peers that respond on their control port, but not on their chunk port.
    pub fn blocked_peers(&self) -> BTreeSet<NodeId> {
        self.vitals.blocked_peers()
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
