//! A test cluster. Each node has its own runtime, and a crash is simulated by shutting that runtime down.

use std::{
    collections::{BTreeMap, HashMap},
    path::PathBuf,
    sync::Arc,
    time::{Duration, Instant},
};

use forebay_meta::raft::{
    Group, NodeId, OpenError, Options, Peer, SnapshotAfter, StartError, Timing,
    in_process::{FaultModel, InProcess},
};
use parking_lot::RwLock;
use tempfile::TempDir;
use tokio::runtime::{Builder, Runtime};

use crate::ledger::Ledger;

pub type Node = Group<Ledger>;

/// Short timeouts, so that a test sees many elections.
const TIMING: Timing = Timing {
    heartbeat: Duration::from_millis(100),
    election: Duration::from_millis(300),
    election_step: Duration::from_millis(60),
    snapshot_stall: Duration::from_secs(2),
};

/// For tests that rely on one leader: it keeps its lease and its leadership while a thread stalls for two seconds.
pub const STABLE_TIMING: Timing = Timing { election: Duration::from_secs(2), ..TIMING };

pub struct Cluster {
    directory: TempDir,
    network: InProcess,
    snapshot_after: SnapshotAfter,
    timeout: Duration,
    timing: Timing,
    running: RwLock<HashMap<NodeId, (Runtime, Node)>>,
}

impl Cluster {
    pub fn new(faults: Arc<dyn FaultModel>, snapshot_after: SnapshotAfter, timeout: Duration) -> Self {
        let network = InProcess::new(faults);
        let directory = tempfile::tempdir().unwrap();
        Self { directory, network, snapshot_after, timeout, timing: TIMING, running: RwLock::default() }
    }

    /// Selects [`STABLE_TIMING`] for the nodes that start from now on.
    pub fn with_stable_leader(mut self) -> Self {
        self.timing = STABLE_TIMING;
        self
    }

    /// Starts nodes 1 to `count`, of which the first `voters` vote, and waits for a leader.
    pub fn bootstrap(self, voters: u64, count: u64) -> Self {
        for id in 1..=count {
            self.start(id);
        }
        let members: BTreeMap<_, _> = (1..=voters).map(|id| (id, id.to_string())).collect();
        let first = self.node(1).unwrap();
        block_on(first.initialise(members)).unwrap();
        for id in voters + 1..=count {
            wait_for("a learner to be added", || {
                let leader = self.node(self.leader())?;
                block_on(leader.add_learner(Peer { id, address: id.to_string() })).ok()
            });
        }
        self
    }

    pub fn path(&self, id: NodeId) -> PathBuf {
        self.directory.path().join(id.to_string())
    }

    /// Starts a node without connecting it to the cluster.
    pub async fn start_detached(&self, id: NodeId) -> Result<Node, StartError> {
        let options = Options {
            id,
            directory: self.path(id),
            timing: self.timing,
            snapshot_after: self.snapshot_after,
            patience: self.timeout,
        };
        Node::start(options, self.network.from(id)).await
    }

    pub fn start(&self, id: NodeId) {
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let deadline = Instant::now() + Duration::from_secs(20);
        let node = loop {
            match runtime.block_on(self.start_detached(id)) {
                Ok(node) => break node,
                // An in-flight call to the killed node still holds its database open.
                Err(StartError::Open(OpenError::InUse(_))) if Instant::now() < deadline => {
                    std::thread::sleep(Duration::from_millis(5));
                }
                Err(error) => panic!("node {id}: {error}"),
            }
        };
        self.network.connect(id, Arc::new(node.clone()));
        self.running.write().insert(id, (runtime, node));
    }

    /// Crashes a node. Its queued writes are lost.
    pub fn kill(&self, id: NodeId) {
        self.network.disconnect(id);
        let removed = self.running.write().remove(&id);
        if let Some((runtime, node)) = removed {
            runtime.shutdown_timeout(Duration::from_secs(10));
            drop(node);
        }
    }

    pub fn stop(&self, id: NodeId) {
        self.network.disconnect(id);
        let removed = self.running.write().remove(&id);
        if let Some((runtime, node)) = removed {
            runtime.block_on(node.shutdown());
            drop(node);
            runtime.shutdown_timeout(Duration::from_secs(10));
        }
    }

    pub fn node(&self, id: NodeId) -> Option<Node> {
        self.running.read().get(&id).map(|(_, node)| node.clone())
    }

    pub fn nodes(&self) -> Vec<(NodeId, Node)> {
        let mut nodes: Vec<_> = self.running.read().iter().map(|(&id, (_, node))| (id, node.clone())).collect();
        nodes.sort_by_key(|(id, _)| *id);
        nodes
    }

    /// Returns the node with the highest term among those that consider themselves leader.
    pub fn current_leader(&self) -> Option<NodeId> {
        let statuses = self.nodes().into_iter().map(|(_, node)| node.status());
        statuses.filter(|status| status.leads).max_by_key(|status| status.term).map(|status| status.id)
    }

    pub fn leader(&self) -> NodeId {
        wait_for("a leader", || self.current_leader())
    }

    /// Waits until all running nodes have the same applied index.
    pub fn wait_for_catch_up(&self) {
        let statuses = || self.nodes().iter().map(|(_, node)| node.status()).collect::<Vec<_>>();
        let deadline = Instant::now() + Duration::from_secs(60);
        loop {
            let now = statuses();
            let applied = now.iter().map(|status| status.applied);
            let (min, max) = (applied.clone().min().flatten(), applied.max().flatten());
            let last = now.iter().map(|status| status.last).max().flatten();
            if min == max && max == last {
                return;
            }
            assert!(Instant::now() < deadline, "waited a minute for all nodes to catch up: {now:#?}");
            std::thread::sleep(Duration::from_millis(5));
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        let ids: Vec<_> = self.running.read().keys().copied().collect();
        for id in ids {
            self.stop(id);
        }
    }
}

pub fn block_on<F: Future>(future: F) -> F::Output {
    Builder::new_current_thread().enable_all().build().unwrap().block_on(future)
}

pub fn wait_for<T>(what: &str, mut poll: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + Duration::from_secs(60);
    loop {
        if let Some(found) = poll() {
            return found;
        }
        assert!(Instant::now() < deadline, "waited a minute for {what}");
        std::thread::sleep(Duration::from_millis(5));
    }
}
