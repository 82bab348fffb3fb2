//! The tasks of every node: renewing its node lease, entering the ring and publishing its view of the cluster.
//!
//! A node counts its lease from before it sent the heartbeat, so the lease never ends later on the node than in the
//! metadata store.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use forebay_meta::{
    Command, MetadataStore, Reply,
    state::{NODE_LEASE_MS, NodeId, NodeState},
};
use tokio::sync::watch;

use super::{
    HEARTBEAT, HEARTBEAT_RETRY, VIEW_POLL_INTERVAL,
    leader::Leader,
    messages::{HealthRequest, HeartbeatReply},
};
use crate::{NodeLease, View, control::Control, peers::Peers, rpc};

/// The tasks that run on every node, leader or not.
#[derive(Clone)]
pub(super) struct Node {
    pub(super) me: NodeId,
    pub(super) epoch: u32,
    /// The earliest time at which the node can enter the ring without delaying other nodes.
    pub(super) ready_at: Instant,
    pub(super) metadata: MetadataStore,
    pub(super) control: Arc<dyn Control>,
    pub(super) leader: Arc<Leader>,
}

impl Node {
    pub(super) async fn run_heartbeats(
        self,
        lease: watch::Sender<Option<NodeLease>>,
        mut serving: watch::Receiver<bool>,
    ) {
        loop {
            let sent = Instant::now();
            let reply = self.send_heartbeat().await;
            let is_renewed = reply.as_ref().is_some_and(|reply| reply.is_renewed);
            let is_quarantined = reply.as_ref().is_some_and(|reply| reply.verdict.quarantined.contains_key(&self.me));
            let is_welcome = reply.is_some() && !is_quarantined;
            if let Some(successor) = reply.as_ref().and_then(|reply| reply.successor) {
                *self.leader.whereabouts.successor.lock() = Some(successor);
            }
            self.leader.vitals.on_reply(reply.map(|reply| reply.verdict));
            if is_renewed {
                lease.send_replace(Some(NodeLease { sent, valid: Duration::from_millis(NODE_LEASE_MS) }));
            }
            let record = self.metadata.read(|state| state.nodes.node(self.me).map(|node| (node.epoch, node.state)));
            let is_outside_ring = matches!(record, Some((_, NodeState::Joining | NodeState::Lost)));
            let is_ready =
                || Instant::now() >= self.ready_at || self.metadata.read(|state| state.nodes.ring().members.is_empty());
            if is_outside_ring && is_welcome && *serving.borrow() && is_ready() {
                let state = NodeState::Serving;
                let serve = Command::SetNodeState { node: self.me, epoch: self.epoch, state };
                match self.metadata.propose(serve).await {
                    Ok(Reply::Done) => tracing::info!(node = self.me.0, "node marked as serving"),
                    Ok(_) => tracing::error!("another process has taken over this node ID; this process owns no files"),
                    Err(error) => tracing::warn!(%error, "cannot mark node as serving in the metadata store; retrying"),
                }
            }
            let delay = if is_renewed || is_quarantined { HEARTBEAT } else { HEARTBEAT_RETRY };
            tokio::select! {
                () = tokio::time::sleep(delay.saturating_sub(sent.elapsed())) => {}
                _ = serving.changed() => {}
            }
        }
    }

    /// `None`: no leader has replied.
    async fn send_heartbeat(&self) -> Option<HeartbeatReply> {
        let leader = NodeId(self.metadata.group().status().leader?);
        let report = self.leader.vitals.report(self.epoch, self.metadata.read(|state| state.now_ms));
        if leader == self.me {
            return self.leader.on_report(self.me, report).await;
        }
        rpc::call(&*self.control, leader, &HealthRequest::Heartbeat(report)).await.ok()?
    }

    /// Publishes the view of the cluster whenever it changes.
    pub(super) async fn refresh_view(self, view: watch::Sender<Option<Arc<View>>>, peers: Arc<Peers>) {
        loop {
            let changed =
                self.metadata.read(|state| View::if_changed(state, (self.me, self.epoch), view.borrow().as_deref()));
            if let Some(changed) = changed {
                peers.follow(&changed);
                view.send_replace(Some(Arc::new(changed)));
            }
            tokio::time::sleep(VIEW_POLL_INTERVAL).await;
        }
    }
}
