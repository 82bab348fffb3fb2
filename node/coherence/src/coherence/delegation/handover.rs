//! Moves delegation records to their new replicas after a ring change, and fetches this node's records after a start.
//!
//! Invariant: a node drops a record only after it has sent it to the new replicas.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, Instant},
};

use forebay_cluster::View;
use forebay_meta::state::{NodeId, NodeState};
use forebay_proto::cluster::Ring as Placement;
use forebay_vfs::delegation::DelegationRecord;
use futures_util::future::join_all;
use tokio::sync::mpsc;

use super::{
    messages::{Message, PAGE_MAX, Response},
    protocol::{FetchedRecords, RETRY_TIMEOUT},
    table::{HandoverPlan, KeySnapshot, RecordKey},
};
use crate::{
    coherence::{Coherence, RETRY_DELAY},
    ring_history::REGISTRY_REPLICAS,
};

/// If as many nodes as there are replicas fail within this time, records may have been lost.
const FAILURE_WINDOW: Duration = Duration::from_secs(10);

/// A ring change.
pub(crate) struct RingTransition {
    previous: Option<Arc<Placement>>,
    current: Arc<Placement>,
    /// The boot epoch of each node at the time of the change.
    boot_epochs: Vec<(NodeId, u32)>,
    /// The nodes that have left the ring without draining.
    failed: Vec<NodeId>,
}

impl RingTransition {
    /// `view` must be the one that has brought the change. In a later one, a node that has drained looks like a failed one.
    pub(crate) fn new(previous: Option<Arc<Placement>>, current: Arc<Placement>, view: &View) -> Self {
        let has_drained = |node: &NodeId| view.nodes.get(node).is_some_and(|it| it.state == NodeState::Draining);
        let members = previous.iter().flat_map(|ring| ring.members()).map(|(node, _)| *node);
        let failed = members.filter(|node| !current.contains(*node) && !has_drained(node)).collect();
        let boot_epochs = view.nodes.iter().map(|(node, record)| (*node, record.epoch)).collect();
        Self { previous, current, boot_epochs, failed }
    }
}

/// The nodes that failed without draining within [`FAILURE_WINDOW`], each with the time at which that was first seen.
#[derive(Debug, Default)]
pub(super) struct RecentFailures(BTreeMap<NodeId, Instant>);

impl RecentFailures {
    /// Adds failed nodes. Returns whether all replicas of a record may be among the recent failures.
    fn record(&mut self, nodes: impl IntoIterator<Item = NodeId>, now: Instant) -> bool {
        self.0.retain(|_, at| now.saturating_duration_since(*at) < FAILURE_WINDOW);
        for node in nodes {
            self.0.entry(node).or_insert(now);
        }
        self.0.len() >= REGISTRY_REPLICAS
    }
}

impl Coherence {
    /// Hands delegation records over to their new replicas after each ring change.
    pub(crate) async fn run_handovers(self: Arc<Self>, mut transitions: mpsc::UnboundedReceiver<RingTransition>) {
        let (mut last_boot, mut is_complete) = (BTreeMap::new(), true);
        while let Some(RingTransition { previous, current, boot_epochs, failed }) = transitions.recv().await {
            // A restarted node has lost its records, even if no ring without it was ever seen.
            let restarted =
                boot_epochs.into_iter().filter(|(node, boot)| last_boot.insert(*node, *boot) != Some(*boot));
            let restarted = restarted.map(|(node, _)| node).collect();
            is_complete = self.hand_over(previous.as_deref(), &current, (&restarted, failed), is_complete).await;
            self.inner.write().owner.end_handover();
            self.tick();
        }
    }

    /// Sends records to their new replicas after a ring change. The handoff is not complete until this returns.
    ///
    /// Calls must be sequential. `was_complete` is the result of the previous call, and `restarted` are the nodes that
    /// have started since. Returns `false` if the ring changed again, in which case the next call sends all records.
    async fn hand_over(
        &self,
        previous: Option<&Placement>,
        current: &Placement,
        (restarted, failed): (&BTreeSet<NodeId>, Vec<NodeId>),
        was_complete: bool,
    ) -> bool {
        let (others, is_new) = (self.active_peers(), previous.is_none());
        if is_new && !others.is_empty() {
            self.catch_up(current.epoch().0, &others).await;
        } else if is_new && self.inner.read().owner.is_first_boot() {
            self.registry.table.lock().mark_complete();
        } else if is_new || self.registry.failures.lock().record(failed, Instant::now()) {
            // Failed nodes or earlier processes may have left clients with unrecorded delegations.
            self.mark_incomplete();
        }
        let KeySnapshot { keys, received } = self.registry.table.lock().snapshot();
        let moved = HandoverPlan::new(&keys, previous.filter(|_| was_complete), current, restarted, self.me);
        let epoch = current.epoch().0;
        let results = join_all(moved.transfers.iter().map(|(node, keys)| self.replicate_to(*node, keys, epoch))).await;
        if results.contains(&false) {
            return false;
        }
        for keys in moved.dropped.chunks(PAGE_MAX) {
            self.registry.table.lock().remove_moved(keys, received, self.me);
        }
        true
    }

    /// Sends records to one new replica. Returns `false` if the ring changed again.
    async fn replicate_to(&self, node: NodeId, keys: &[RecordKey], epoch: u64) -> bool {
        for page in keys.chunks(PAGE_MAX) {
            let records: Vec<DelegationRecord> = {
                let table = self.registry.table.lock();
                page.iter().filter_map(|key| table.get(*key).cloned()).collect()
            };
            let message = Message::Replicate { epoch, records: records.clone() };
            let mut ring_epoch = self.ring_epoch.subscribe();
            let is_acked = tokio::select! {
                biased;
                response = self.send_with_retry(node, &message) => response == Some(Response::Done),
                _ = ring_epoch.wait_for(|current| *current != epoch) => return false,
            };
            if is_acked {
                continue;
            }
            // That replica would allow mutations without a recall, so recall the delegations of this node's clients.
            let own = records.iter().filter(|record| record.home == self.me);
            let deadline = Instant::now() + RETRY_TIMEOUT;
            join_all(own.map(|record| async move {
                let is_recorded = || self.registry.table.lock().get(RecordKey::of(record)).is_some();
                while self.active_peers().contains(&node) && is_recorded() && Instant::now() < deadline {
                    if !self.recall_at_home(self.me, record).await {
                        tokio::time::sleep(RETRY_DELAY).await;
                    }
                }
            }))
            .await;
        }
        true
    }

    /// Fetches this node's records from the other nodes after a start.
    async fn catch_up(&self, epoch: u64, others: &[NodeId]) {
        let requests = others.iter().map(|node| async move {
            let FetchedRecords { records, is_complete } =
                self.fetch_all_pages(*node, |last| Message::CatchUp { epoch, after: last.map(RecordKey::of) }).await;
            let mut table = self.registry.table.lock();
            for record in records {
                table.insert(record);
            }
            is_complete
        });
        let all_complete = join_all(requests).await.into_iter().all(|is_complete| is_complete);
        if all_complete { self.registry.table.lock().mark_complete() } else { self.mark_incomplete() }
    }

    fn mark_incomplete(&self) {
        tracing::info!("delegation records may be missing; mutations briefly wait for clients that have no home node");
        self.registry.table.lock().mark_incomplete(self.now());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_may_be_lost_if_three_different_nodes_fail_within_the_window() {
        let (mut failures, start) = (RecentFailures::default(), Instant::now());
        assert!(!failures.record([NodeId(1), NodeId(2)], start));
        assert!(!failures.record([NodeId(2)], start), "a node counts once");
        assert!(failures.record([NodeId(3)], start + FAILURE_WINDOW / 2));
    }

    #[test]
    fn failure_expires_one_window_after_it_was_first_seen() {
        let (mut failures, start) = (RecentFailures::default(), Instant::now());
        assert!(!failures.record([NodeId(1)], start));
        assert!(!failures.record([NodeId(1), NodeId(2)], start + FAILURE_WINDOW / 2));
        assert!(!failures.record([NodeId(3)], start + FAILURE_WINDOW));
        assert!(failures.record([NodeId(4)], start + FAILURE_WINDOW));
    }
}
