//! A draining node's steps out of the ring and out of the quorum.
//!
//! Invariant: while the cluster has a quorum, a voter leaves for good only when the quorum no longer needs it. A voter
//! that stops and will return keeps its vote unless a learner can take it.

use std::{
    pin::pin,
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

use forebay_meta::{
    Command,
    state::{Home, NodeState},
    voters::{self, may_stop},
};
use tokio::time::{sleep, timeout};

use super::{
    Cluster, HEARTBEAT, HEARTBEAT_RETRY, LEAVE_TIMEOUT,
    start::propose,
    voters::{group_view, step_down},
};
use crate::View;

/// A drain stops waiting once it has not reached a quorum for this long, which exceeds an election.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(5);
/// A drain gives up its data after this long in quarantine, which exceeds each of the first three probations.
const QUARANTINE_TIMEOUT: Duration = Duration::from_secs(30);

impl Cluster {
    /// Makes the coming drain a stop, after which this node returns with its data directory.
    pub fn declare_stop(&self) {
        self.is_stopping.store(true, Ordering::Relaxed);
    }

    fn is_stopping(&self) -> bool {
        self.is_stopping.load(Ordering::Relaxed)
    }

    fn announcement(&self) -> Command {
        let home = Home { node: self.me, epoch: self.epoch };
        if self.is_stopping() { Command::AnnounceStop(home) } else { Command::AnnounceDrain(home) }
    }

    /// Tells the other nodes to send no more clients here. A drain does not wait for that, because it may have no quorum.
    pub fn announce_drain(&self) {
        let (metadata, announcement) = (self.plane.clone(), self.announcement());

        self.run(async move {
            propose(&metadata, announcement).await;
            tracing::info!("drain announced to the other nodes");
        });
    }

    /// Leaves the ring gracefully, so that the new file owners need not wait for this node's lease to expire, and waits
    /// until the quorum does not need this node. If all nodes drain, the leader waits for the others. `ring_epochs`
    /// has the epoch of the ring that this node uses.
    pub async fn leave(&self, mut ring_epochs: tokio::sync::watch::Receiver<u64>) {
        self.serving_tx.send_replace(false);
        self.join_service.is_draining.store(true, Ordering::Relaxed);
        let since_ms = self.plane.read(|state| state.now_ms);
        let drain = async {
            if !self.set_state(NodeState::Draining).await {
                return;
            }
            // Stay up while the new file owners confirm the handoff with this node.
            let has_left = |view: &Option<Arc<View>>| {
                view.as_ref()
                    .is_none_or(|view| view.nodes.get(&self.me).is_none_or(|me| me.state != NodeState::Serving))
            };
            let mut views = self.view.clone();
            let epoch = views.wait_for(has_left).await.ok().and_then(|view| Some(view.as_ref()?.ring.epoch));
            let _ = ring_epochs.wait_for(|current| *current >= epoch.unwrap_or_default()).await;
            sleep(HEARTBEAT).await;
        };
        if timeout(LEAVE_TIMEOUT, drain).await.is_err() {
            tracing::warn!("timed out leaving the ring; peers will wait for the node lease to expire");
        }
        if self.is_stopping() {
            let _ = timeout(QUORUM_TIMEOUT, self.until_vote_is_handed_over()).await;
        } else {
            self.until_not_needed(since_ms).await;
        }
        let is_serving =
            |id, _| self.plane.read(|state| state.nodes.ring().members.iter().any(|(node, _)| *node == id));
        step_down(self.plane.group(), &[&is_serving, &|_, _| true]).await;
    }

    /// Returns as soon as there is no quorum.
    async fn until_vote_is_handed_over(&self) {
        while matches!(timeout(LEAVE_TIMEOUT, self.plane.catch_up()).await, Ok(Ok(()))) {
            let group = group_view(&self.plane.group().status());
            if self.plane.read(|state| may_stop(&state.nodes, &group, self.me)) {
                return;
            }
            sleep(HEARTBEAT_RETRY).await;
        }
    }

    async fn until_not_needed(&self, since_ms: u64) {
        let began = Instant::now();
        let (mut contact, mut has_logged) = (self.lease.borrow().map_or(began, |lease| lease.sent), false);
        loop {
            if matches!(timeout(LEAVE_TIMEOUT, self.plane.catch_up()).await, Ok(Ok(()))) {
                contact = Instant::now();
                let group = group_view(&self.plane.group().status());
                if self.plane.read(|state| voters::may_exit(&state.nodes, &group, self.me, since_ms)) {
                    return;
                }
                self.stay_draining().await;
            } else if contact.elapsed() > QUORUM_TIMEOUT {
                return;
            }
            if began.elapsed() > QUORUM_TIMEOUT && !std::mem::replace(&mut has_logged, true) {
                tracing::info!("waiting until the other nodes have a quorum without this one, or have stopped");
            }
            sleep(HEARTBEAT_RETRY).await;
        }
    }

    /// Runs `work`, and returns to the draining state whenever the lease has lapsed, since peers do not connect to a lost
    /// node. `None`: a quarantine prevents that.
    pub async fn while_draining<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let (mut work, mut welcome_at) = (pin!(work), Instant::now());
        while welcome_at.elapsed() < QUARANTINE_TIMEOUT {
            // The work pauses below, so that its end cannot leave the node serving.
            if let Ok(result) = timeout(HEARTBEAT, &mut work).await {
                return Some(result);
            }
            if !self.is_quarantined() {
                self.stay_draining().await;
                welcome_at = Instant::now();
            }
        }
        None
    }

    /// The leader shrinks the voters only for a node in the draining state. That state needs a lease, which a lost node
    /// gets only by serving.
    async fn stay_draining(&self) {
        let state = self.plane.read(|state| state.nodes.node(self.me).map(|node| node.state));
        if state == Some(NodeState::Lost) {
            self.set_state(NodeState::Serving).await;
        }
        if state != Some(NodeState::Draining) {
            self.set_state(NodeState::Draining).await;
        }
    }

    async fn set_state(&self, state: NodeState) -> bool {
        let command = Command::SetNodeState { node: self.me, epoch: self.epoch, state };
        let set = async {
            // The leader takes a draining voter that has not announced a stop for one that leaves.
            if self.is_stopping() && !self.plane.read(|state| state.nodes.has_announced_stop(self.me)) {
                propose(&self.plane, self.announcement()).await;
            }
            // Leadership moves while nodes drain, which can fail a proposal.
            propose(&self.plane, command).await;
        };
        timeout(LEAVE_TIMEOUT, set).await.is_ok()
    }

    /// Announces this node's shutdown, so that peers stop contacting it before its lease expires. The node must no
    /// longer own files.
    pub async fn announce_departure(&self) {
        // A node that was admitted before the drain may have started since.
        if !self.is_stopping() && self.plane.group().status().voters.iter().eq([&self.me.0]) && !self.is_last() {
            let _ = timeout(QUORUM_TIMEOUT, self.until_not_needed(0)).await;
        }
        // If this fails, the others detect the shutdown when the lease expires.
        self.set_state(NodeState::Lost).await;
    }

    /// Whether this node is the only voter, and no other node has a lease. After [`Cluster::close`] that cannot change,
    /// and the local replica is the cluster's final state.
    pub fn is_last(&self) -> bool {
        let group = group_view(&self.plane.group().status());
        self.plane.read(|state| voters::is_last(&state.nodes, &group, self.me))
    }
}
