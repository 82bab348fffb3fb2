//! The Raft leader's state and its lease service, which commits node lease renewals in batches.
//!
//! Invariants:
//!
//! * The metadata store's clock advances only by time that a leader has measured while leading.
//! * A lease never starts before it was requested, and a renewal is confirmed only after it is committed.

use std::{
    collections::HashMap,
    sync::Arc,
    time::{Duration, Instant},
};

use forebay_meta::{
    Command, MetadataStore,
    state::{NodeId, NodeState},
};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::{HEARTBEAT_TIMEOUT, LEASE_TICK, quarantine::Quarantine, vitals::Vitals};
use crate::join::Whereabouts;

/// Maximum advance of the metadata store's clock in one tick, so that a stalled leader does not expire leases.
const CLOCK_STEP_MAX: Duration = Duration::from_secs(1);

/// The leader's duties and their state. Present on every node, but idle unless the node is the Raft leader.
pub(super) struct Leader {
    pub(super) metadata: MetadataStore,
    pub(super) me: NodeId,
    pub(super) voters: usize,
    /// Nodes that wait to have their leases renewed.
    pending: Mutex<Vec<PendingRenewal>>,
    pub(super) last_seen: Mutex<HashMap<NodeId, Instant>>,
    pub(super) leader_since: Mutex<Option<Instant>>,
    pub(super) vitals: Arc<Vitals>,
    pub(super) whereabouts: Arc<Whereabouts>,
    /// `None` while this node does not lead.
    pub(super) quarantine: Mutex<Option<Quarantine>>,
}

struct PendingRenewal {
    node: NodeId,
    epoch: u32,
    reply: oneshot::Sender<bool>,
}

/// Maximum pending lease renewals: two for each node of the largest possible cluster.
const PENDING_MAX: usize = 2_048;

impl Leader {
    pub(super) fn new(
        metadata: MetadataStore,
        me: NodeId,
        voters: usize,
        vitals: Arc<Vitals>,
        whereabouts: Arc<Whereabouts>,
    ) -> Self {
        Self {
            metadata,
            me,
            voters,
            pending: Mutex::default(),
            last_seen: Mutex::default(),
            leader_since: Mutex::default(),
            vitals,
            whereabouts,
            quarantine: Mutex::default(),
        }
    }

    /// Queues a node's heartbeat for the next commit, and returns whether its lease was renewed.
    pub(super) async fn on_heartbeat(&self, node: NodeId, epoch: u32) -> bool {
        let (reply, renewed) = oneshot::channel();
        {
            let mut pending = self.pending.lock();
            if pending.len() >= PENDING_MAX {
                return false;
            }
            pending.push(PendingRenewal { node, epoch, reply });
        }
        self.last_seen.lock().insert(node, Instant::now());
        tokio::time::timeout(HEARTBEAT_TIMEOUT, renewed).await.is_ok_and(|renewed| renewed.unwrap_or(false))
    }

    /// While this node is the leader, advances the metadata store's clock and renews leases every [`LEASE_TICK`].
    pub(super) async fn run_lease_loop(self: Arc<Self>) {
        let (mut time, mut last) = (None, Instant::now());
        loop {
            tokio::time::sleep(LEASE_TICK).await;
            if !self.metadata.group().status().leads {
                time = None;
                *self.leader_since.lock() = None;
                self.pending.lock().clear();
                continue;
            }
            if time.is_none() {
                // The previous leader's heartbeat times are unknown, so treat every node as seen just now.
                self.last_seen.lock().clear();
                last = Instant::now();
                *self.leader_since.lock() = Some(last);
            }
            // Take the requests before reading the clock: a lease must not start before it was requested.
            let pending = std::mem::take(&mut *self.pending.lock());
            let now = Instant::now();
            let elapsed = now.duration_since(last).min(CLOCK_STEP_MAX);
            last = now;
            let committed = self.metadata.read(|state| state.now_ms);
            let now_ms = committed.max(time.unwrap_or(committed) + u64::try_from(elapsed.as_millis()).unwrap_or(0));
            time = Some(now_ms);
            self.renew(pending, now_ms).await;
        }
    }

    async fn renew(&self, pending: Vec<PendingRenewal>, now_ms: u64) {
        let nodes = pending.iter().map(|pending| (pending.node, pending.epoch)).collect();
        let renewed = self.metadata.propose(Command::RenewLeases { nodes, now_ms }).await.is_ok();
        for PendingRenewal { node, epoch, reply } in pending {
            let is_renewed = renewed
                && self.metadata.read(|state| {
                    let record = state.nodes.node(node);
                    record.is_some_and(|record| record.epoch == epoch && record.state != NodeState::Lost)
                });
            // The heartbeat may have timed out.
            let _ = reply.send(is_renewed);
        }
    }
}
