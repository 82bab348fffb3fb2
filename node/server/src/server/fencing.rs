//! Keeps a failed node's mutations from overtaking later ones.
//!
//! When a node loses its lease or restarts, some of its mutations may still be on their way to a source. Each survivor
//! holds back its own mutations of an export until the failure is settled there: either the node is back and confirms
//! that nothing is left in flight, or it is fenced at the source. The leader does so at once, which leaves a cheap
//! probe to the others.
//!
//! An NFSv3 client can move while its old node still has a lease, so its first mutation on a new connection also waits
//! for its earlier ones at all other nodes.

use std::{
    collections::HashMap,
    sync::{Arc, Weak},
    time::Duration,
};

use async_trait::async_trait;
use backon::{BackoffBuilder as _, ExponentialBuilder};
use forebay_cluster::{
    control::{CallError, ThisNode, Topic},
    peer_set::PeerSet,
    rpc::{self, Postcard, Rpc, Service},
};
use forebay_meta::state::{Home, NodeId, NodeState, State};
use forebay_proto::nfs4::Status;
use forebay_telemetry::panics::permanent;
use forebay_vfs::SourceError;
use futures_util::{StreamExt, future::join_all, stream};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};

use crate::{server::Server, state::mutations::Selection};

/// How long a mutation waits here before its client gets DELAY.
pub(crate) const WAIT_MAX: Duration = Duration::from_secs(8);
/// Linux stops retransmitting TCP segments after about 15 minutes, so older failures need no fencing.
const FAILURE_AGE_MAX_MS: u64 = 16 * 60_000;
/// Until this long after its failure, a node that does not confirm at the first request is fenced.
const FAILURE_RECENT: Duration = Duration::from_secs(10);
/// How long it has to confirm after that.
const CONFIRMATION_WAIT: Duration = Duration::from_secs(4);
/// The timeout of a request to another node, which replies after at most half of it.
const CALL_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY: Duration = Duration::from_millis(100);
/// How often the node table is checked when there are no mutations.
const POLL: Duration = Duration::from_millis(250);
/// Failed nodes that are fenced concurrently for one export.
const CONCURRENCY: usize = 8;

/// The sources of this node's exports.
#[async_trait]
pub trait Sources: Send + Sync + 'static {
    /// Makes the export's source reject what `node` has sent so far, where its protocol allows that.
    ///
    /// # Errors
    /// `Unavailable`: try again.
    async fn fence(&self, export: &str, node: NodeId) -> Result<(), SourceError>;

    /// Whether this process has a session with the export's source, which replaces those of earlier processes.
    fn is_connected(&self, export: &str) -> bool;
}

/// Asks a node whether the selected mutations of an export have ended.
#[derive(Debug, Serialize, Deserialize)]
enum Request {
    /// A repeated request has the horizon of the first reply, so that it does not wait for later mutations.
    Settle { export: String, selection: Selection, horizon: Option<u64> },
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Reply {
    is_settled: bool,
    horizon: u64,
}

impl Rpc for Request {
    const TOPIC: Topic = Topic::Fencing;
    const TIMEOUT: Duration = CALL_TIMEOUT;
    type Response = Reply;
    type RequestEncoding = Postcard;
    type ResponseEncoding = Postcard;
}

/// What follows from the reply of a node that has failed and has a lease again.
#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    Settled,
    Retry,
    Fence,
}

impl Verdict {
    /// Long after its failure the node has open files at the source again, which fencing would close.
    fn of(reply: &Result<Reply, CallError>, failure_age: Duration, waited: Duration) -> Self {
        match reply {
            Ok(reply) if reply.is_settled => Self::Settled,
            _ if failure_age < FAILURE_RECENT => Self::Fence,
            _ if waited < CONFIRMATION_WAIT => Self::Retry,
            _ => Self::Fence,
        }
    }
}

/// What was last seen of another node.
#[derive(Debug)]
struct Peer {
    epoch: u32,
    /// The end of the last lease that it was seen to have lost.
    lost_at_ms: Option<u64>,
    /// The number of its last failure, or 0.
    failure: u64,
    /// When that failure was observed, by the cluster's clock.
    failed_at_ms: u64,
}

/// The failures of other nodes, numbered in the order in which they were observed.
#[derive(Debug, Default)]
struct Failures {
    peers: HashMap<NodeId, Peer>,
    last: u64,
}

impl Failures {
    fn observe(&mut self, state: &State, me: NodeId) {
        for (id, node) in state.nodes.iter().filter(|(id, _)| *id != me) {
            let peer = self.peers.entry(id).or_insert(Peer {
                epoch: node.epoch,
                lost_at_ms: None,
                failure: 0,
                failed_at_ms: 0,
            });
            let has_restarted = peer.epoch != 0 && peer.epoch != node.epoch && peer.lost_at_ms.is_none();
            let lost_at_ms = (node.state == NodeState::Lost).then_some(node.lease_until_ms);
            let is_recent = lost_at_ms.is_some_and(|at| state.now_ms.saturating_sub(at) < FAILURE_AGE_MAX_MS);
            if has_restarted || is_recent && lost_at_ms != peer.lost_at_ms {
                self.last += 1;
                (peer.failure, peer.failed_at_ms) = (self.last, state.now_ms);
            }
            (peer.epoch, peer.lost_at_ms) = (node.epoch, lost_at_ms);
        }
    }

    /// The nodes with a failure after number `settled` that may still have effects. A new export has settled none.
    fn after(&self, settled: u64, now_ms: u64) -> Vec<NodeId> {
        let is_recent = |peer: &Peer| now_ms.saturating_sub(peer.failed_at_ms) < FAILURE_AGE_MAX_MS;
        self.peers.iter().filter(|(_, peer)| peer.failure > settled && is_recent(peer)).map(|(id, _)| *id).collect()
    }
}

/// The progress of one export.
#[derive(Clone, Copy, Debug, Default)]
struct Gate {
    /// All failures up to this number are settled.
    settled: u64,
    /// Since when failures are being settled.
    settling: Option<Instant>,
}

/// This node's part in fencing.
pub struct Fencing {
    node: ThisNode,
    server: Weak<Server>,
    sources: Arc<dyn Sources>,
    failures: Mutex<Failures>,
    gates: Mutex<HashMap<String, watch::Sender<Gate>>>,
}

impl std::fmt::Debug for Fencing {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Fencing").field("node", &self.node).finish_non_exhaustive()
    }
}

/// What a mutation waits for, so that none of another node can overtake it. An error is DELAY.
#[async_trait]
pub(crate) trait Fences: Send + Sync {
    /// Records the failures that the replica shows now.
    fn observe(&self);

    /// Waits until no failed node can change the export any more.
    async fn failures_settled(&self, export: &str) -> Result<(), Status>;

    /// Waits until other nodes have finished an NFSv3 client's mutations of the export, or have lost their leases.
    async fn client_settled(&self, export: &str, client: u64) -> Result<(), Status>;

    fn overdue(&self) -> Vec<String>;
}

struct Standalone;

#[async_trait]
impl Fences for Standalone {
    fn observe(&self) {}

    async fn failures_settled(&self, _: &str) -> Result<(), Status> {
        Ok(())
    }

    async fn client_settled(&self, _: &str, _: u64) -> Result<(), Status> {
        Ok(())
    }

    fn overdue(&self) -> Vec<String> {
        Vec::new()
    }
}

impl Server {
    pub(crate) fn fences(&self) -> &dyn Fences {
        self.cluster.as_ref().map_or(&Standalone, |cluster| &cluster.fencing)
    }

    /// The exports whose mutations have waited for the fencing of a failed node for longer than a call may wait.
    pub fn unfenced_exports(&self) -> Vec<String> {
        self.fences().overdue()
    }
}

impl Fencing {
    /// [`Fencing::run`] must be polled while the server serves.
    pub fn start(node: &ThisNode, server: Weak<Server>, sources: Arc<dyn Sources>) -> Arc<Self> {
        let (failures, gates) = (Mutex::default(), Mutex::default());
        let fencing = Arc::new(Self { node: node.clone(), server, sources, failures, gates });
        node.register_service(fencing.clone());
        fencing
    }

    /// Follows the node table. The leader settles failures without waiting for a mutation.
    pub async fn run(self: Arc<Self>) {
        while let Some(server) = self.server.upgrade() {
            let last = self.last_failure();
            let tree = server.namespace.tree();
            drop(server);
            self.node.plane.read(|state| self.failures.lock().peers.retain(|id, _| state.nodes.node(*id).is_some()));
            self.gates.lock().retain(|name, _| tree.exports().iter().any(|export| export.name == *name));
            if self.node.plane.group().status().leads {
                tree.exports().iter().for_each(|export| drop(self.settle(&export.name, last)));
            }
            drop(tree);
            sleep(POLL).await;
        }
    }

    /// Records new failures, and returns the number of the last.
    fn last_failure(&self) -> u64 {
        self.node.plane.read(|state| {
            let mut failures = self.failures.lock();
            failures.observe(state, self.node.me);
            failures.last
        })
    }

    /// Starts to settle the failures up to `last`, unless that is in progress. `None`: they are settled.
    fn settle(self: &Arc<Self>, export: &str, last: u64) -> Option<watch::Receiver<Gate>> {
        let mut gates = self.gates.lock();
        if gates.get(export).map_or(0, |gate| gate.borrow().settled) >= last {
            return None;
        }
        let gate = gates.entry(export.to_owned()).or_default();
        if gate.borrow().settling.is_none() {
            gate.send_modify(|gate| gate.settling = Some(Instant::now()));
            tokio::spawn(permanent("fencing", self.clone().settle_all(export.to_owned(), gate.clone())));
        }
        Some(gate.subscribe())
    }

    async fn settle_all(self: Arc<Self>, export: String, gate: watch::Sender<Gate>) {
        loop {
            let (settled, now_ms) = (gate.borrow().settled, self.node.plane.read(|state| state.now_ms));
            let (nodes, last) = {
                let failures = self.failures.lock();
                if failures.last == settled {
                    return gate.send_modify(|gate| gate.settling = None);
                }
                (failures.after(settled, now_ms), failures.last)
            };
            stream::iter(nodes).for_each_concurrent(CONCURRENCY, |node| self.settle_node(&export, node)).await;
            gate.send_modify(|gate| gate.settled = last);
        }
    }

    async fn settle_node(&self, export: &str, node: NodeId) {
        let began = Instant::now();
        // Survivors that fence the same node disturb each other, so they retry at different times.
        let delays = ExponentialBuilder::new().with_min_delay(RETRY / 2).with_max_delay(RETRY * 4).with_jitter();
        for delay in delays.without_max_times().build() {
            while let Some(failure_age) = self.age_if_back(node) {
                let reply = self.call(node, export, Selection::Expired, None).await;
                match Verdict::of(&reply, failure_age, began.elapsed()) {
                    Verdict::Settled => return,
                    Verdict::Retry => sleep(RETRY).await,
                    Verdict::Fence => break,
                }
            }
            if self.sources.fence(export, node).await != Err(SourceError::Unavailable)
                || self.server.strong_count() == 0
            {
                return tracing::debug!(export, node = node.0, "fencing of a failed node finished");
            }
            sleep(delay).await;
        }
    }

    /// The time since a node's last failure, if it has a lease again.
    fn age_if_back(&self, node: NodeId) -> Option<Duration> {
        self.node.plane.read(|state| {
            state.nodes.node(node).filter(|node| node.state != NodeState::Lost)?;
            let failed_at_ms = self.failures.lock().peers.get(&node)?.failed_at_ms;
            Some(Duration::from_millis(state.now_ms.saturating_sub(failed_at_ms)))
        })
    }

    async fn call(
        &self,
        node: NodeId,
        export: &str,
        selection: Selection,
        horizon: Option<u64>,
    ) -> Result<Reply, CallError> {
        let request = Request::Settle { export: export.to_owned(), selection, horizon };
        rpc::call(&*self.node.control, node, &request).await
    }
}

#[async_trait]
impl Fences for Arc<Fencing> {
    fn observe(&self) {
        self.last_failure();
    }

    async fn failures_settled(&self, export: &str) -> Result<(), Status> {
        let last = self.last_failure();
        let Some(mut gate) = self.settle(export, last) else { return Ok(()) };
        let settled = timeout(WAIT_MAX, gate.wait_for(|gate| gate.settled >= last)).await;
        if matches!(settled, Ok(Ok(_))) { Ok(()) } else { Err(Status::Delay) }
    }

    async fn client_settled(&self, export: &str, client: u64) -> Result<(), Status> {
        let others: Vec<Home> = self.node.plane.read(|state| {
            let others = PeerSet::Active.in_state(state, self.node.me);
            others.map(|(id, node)| Home { node: id, epoch: node.epoch }).collect()
        });
        let deadline = Instant::now() + WAIT_MAX;
        let settled_at = async |home: Home| {
            let mut horizon = None;
            while self.node.plane.read(|state| state.is_alive(home)) {
                let reply = self.call(home.node, export, Selection::OfClient(client), horizon).await;
                horizon = reply.as_ref().map_or(horizon, |reply| Some(reply.horizon));
                match reply {
                    Ok(reply) if reply.is_settled => break,
                    Err(error) if error.is_unknown_topic() => break,
                    Ok(_) if Instant::now() > deadline => return Err(Status::Delay),
                    // It has a lease and only this node cannot reach it. Waiting longer would block the client for
                    // ever.
                    Err(_) if Instant::now() > deadline => break,
                    _ => sleep(RETRY).await,
                }
            }
            Ok(())
        };
        join_all(others.into_iter().map(settled_at)).await.into_iter().collect()
    }

    fn overdue(&self) -> Vec<String> {
        let is_overdue = |gate: &watch::Sender<Gate>| gate.borrow().settling.is_some_and(|at| at.elapsed() > WAIT_MAX);
        self.gates.lock().iter().filter(|(_, gate)| is_overdue(gate)).map(|(export, _)| export.clone()).collect()
    }
}

#[async_trait]
impl Service<Request> for Fencing {
    async fn handle(&self, _from: NodeId, request: Request) -> Option<Reply> {
        let Request::Settle { export, selection, horizon } = request;
        let server = self.server.upgrade()?;
        let horizon = horizon.unwrap_or_else(|| server.mutations.horizon());
        let has_ended = timeout(CALL_TIMEOUT / 2, server.mutations.settled(&export, selection, horizon)).await.is_ok();
        let is_settled = has_ended && (selection != Selection::Expired || self.sources.is_connected(&export));
        Some(Reply { is_settled, horizon })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_export_does_not_fence_a_node_for_an_old_failure() {
        let peer = Peer { epoch: 2, lost_at_ms: None, failure: 1, failed_at_ms: 5_000 };
        let failures = Failures { peers: [(NodeId(2), peer)].into(), last: 1 };
        assert_eq!(failures.after(0, 6_000), [NodeId(2)]);
        assert_eq!(failures.after(0, 5_000 + FAILURE_AGE_MAX_MS), []);
    }

    #[test]
    fn node_that_has_served_again_for_long_is_not_fenced_for_one_lost_request() {
        let reply = |is_settled| Ok(Reply { is_settled, horizon: 0 });
        let lost = Err(CallError::Unknown("timeout".into()));
        let starting = Err(CallError::NotSent("nobody answers on this topic yet".into()));
        let (now, long) = (Duration::ZERO, Duration::from_secs(3_600));
        assert_eq!(Verdict::of(&reply(true), now, now), Verdict::Settled);
        for unconfirmed in [reply(false), lost, starting] {
            assert_eq!(Verdict::of(&unconfirmed, now, now), Verdict::Fence);
            assert_eq!(Verdict::of(&unconfirmed, long, now), Verdict::Retry);
            assert_eq!(Verdict::of(&unconfirmed, long, CONFIRMATION_WAIT), Verdict::Fence);
        }
    }
}
