//! The leader's watch over half-failed nodes, itself included. [`super::quarantine`] makes the decisions.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use forebay_meta::{
    raft::Status,
    state::{NodeId, NodeState},
};

use super::{
    leader::Leader,
    messages::HeartbeatReply,
    quarantine::{Quarantine, Report, Verdict},
    voters::transfer_leadership,
};

const INTERVAL: Duration = Duration::from_millis(250);
/// A leader whose own replica makes no progress for this many intervals resigns. Node leases last a second longer.
/// Intervals are counted, so that a suspension of the process is no stall.
const RESIGN_AFTER: u32 = 8;
/// It tries again after this many.
const RESIGN_EVERY: u32 = 20;

impl Leader {
    fn with_quarantine<T>(&self, f: impl FnOnce(&mut Quarantine) -> T) -> T {
        f(self.quarantine.lock().get_or_insert_with(|| Quarantine::new(self.vitals.verdict(), Instant::now())))
    }

    /// Handles a heartbeat with a report. `None`: this node is not the leader.
    pub(super) async fn on_report(&self, node: NodeId, report: Report) -> Option<HeartbeatReply> {
        if !self.metadata.group().status().leads {
            return None;
        }
        let epoch = report.epoch;
        let verdict = self.with_quarantine(|quarantine| {
            quarantine.record(node, report, Instant::now());
            quarantine.verdict().clone()
        });
        let is_renewed = !verdict.quarantined.contains_key(&node) && self.on_heartbeat(node, epoch).await;
        Some(HeartbeatReply { is_renewed, verdict, successor: *self.whereabouts.successor.lock() })
    }

    /// A task of its own, because a disk that hangs also stops the renewal of leases.
    pub(super) async fn run_supervision(self: Arc<Self>) {
        let (mut last, mut stalled) = (None, 0_u32);
        loop {
            tokio::time::sleep(INTERVAL).await;
            let status = self.metadata.group().status();
            if !status.leads {
                (stalled, *self.quarantine.lock()) = (0, None);
                continue;
            }
            let verdict = self.assess();
            let position = status.matched.get(&status.id).map_or(status.applied, |stored| status.applied.min(*stored));
            stalled = if std::mem::replace(&mut last, position) == position { stalled + 1 } else { 0 };
            let is_due = stalled % RESIGN_EVERY == RESIGN_AFTER;
            let is_behind = is_due && is_quorum_ahead(&status, position);
            if is_behind {
                tracing::error!("writes to the data directory hang; transferring leadership");
            }
            if is_behind || is_due && self.is_deaf(&status) || verdict.quarantined.contains_key(&self.me) {
                transfer_leadership(self.metadata.group(), &|node, _| !verdict.quarantined.contains_key(&node)).await;
            }
        }
    }

    /// Whether no quorum has sent heartbeats lately. If the voters still receive this leader's entries, they would never
    /// elect another.
    fn is_deaf(&self, status: &Status) -> bool {
        let last_seen = self.last_seen.lock();
        let is_heard = |id: &&u64| {
            **id == status.id || last_seen.get(&NodeId(**id)).is_some_and(|at| at.elapsed() < INTERVAL * RESIGN_AFTER)
        };
        2 * status.voters.iter().filter(is_heard).count() <= status.voters.len()
    }

    fn assess(&self) -> Verdict {
        let (now_ms, draining) = self.metadata.read(|state| {
            let draining = state.nodes.iter().filter(|(_, node)| node.state == NodeState::Draining);
            (state.now_ms, draining.map(|(id, _)| id).collect())
        });
        self.with_quarantine(|quarantine| {
            let before = quarantine.verdict().quarantined.clone();
            quarantine.assess(Instant::now(), self.me, now_ms, &draining);
            let after = &quarantine.verdict().quarantined;
            for (node, fault) in after.iter().filter(|(node, _)| !before.contains_key(node)) {
                tracing::warn!(node = node.0, reason = %fault, "node quarantined");
            }
            for node in before.keys().filter(|node| !after.contains_key(node)) {
                tracing::info!(node = node.0, "quarantine ended");
            }
            quarantine.verdict().clone()
        })
    }
}

/// Whether the other voters form a quorum that has stored more than `position`. Otherwise no leader would do better.
fn is_quorum_ahead(status: &Status, position: Option<u64>) -> bool {
    let is_ahead = |id: &&u64| **id != status.id && status.matched.get(id).is_some_and(|matched| *matched > position);
    2 * status.voters.iter().filter(is_ahead).count() > status.voters.len()
}
