//! Selects failed nodes for removal: a pure function of the leader's view of the cluster.
//!
//! Removal is needed because the node table is bounded and the leader keeps contacting every member, live or not. The
//! leader removes one node at a time. A removed node that returns joins as a new node and keeps its cache.

use crate::{
    state::{NODES_MAX, NodeId, NodeState, State},
    voters::GroupView,
};

/// A node whose lease expired this long ago is not expected to return.
const REMOVE_AFTER_MS: u64 = 4 * 3_600_000;
/// Above this number of registered nodes, failed nodes are removed early, oldest first. Otherwise upgrades and Spot
/// interruptions, which replace a fleet within hours, would fill the table and block joins.
const EARLY_REMOVAL_NODES: usize = NODES_MAX / 8 * 5;
/// Minimum time since lease expiry for an early removal. It lets the node's clients fail over or expire.
const EARLY_REMOVAL_MIN_MS: u64 = 600_000;
/// Failed nodes are also removed early while they outnumber both this and the live nodes. Each costs the leader a
/// replication stream, and every replica a longer record for each log entry.
const FAILED_RETAINED: usize = 16;
/// Minimum time since lease expiry for that removal. A node that is cut off may have to be fenced for 16 minutes.
const SURPLUS_REMOVAL_MIN_MS: u64 = 20 * 60_000;

/// Returns the next node to remove.
pub fn next(state: &State, group: &GroupView) -> Option<NodeId> {
    let failed = || state.nodes.iter().filter(|(_, node)| node.state == NodeState::Lost);
    let has_failed_for = |ms: u64| move |until: u64| until.saturating_add(ms) <= state.now_ms;
    let oldest = failed().min_by_key(|(_, node)| node.lease_until_ms);
    if let Some((id, _)) = oldest.filter(|(_, node)| has_failed_for(REMOVE_AFTER_MS)(node.lease_until_ms)) {
        return Some(id);
    }
    let (registered, failures) = (state.nodes.iter().count(), failed().count());
    let is_full = registered > EARLY_REMOVAL_NODES;
    if is_full || failures > FAILED_RETAINED.max(registered - failures) {
        let is_old = has_failed_for(if is_full { EARLY_REMOVAL_MIN_MS } else { SURPLUS_REMOVAL_MIN_MS });
        let has_clients = |id: NodeId| state.clients.iter().any(|client| client.home.node == id);
        let mut expired: Vec<_> = failed().filter(|(_, node)| is_old(node.lease_until_ms)).collect();
        expired.sort_by_key(|(_, node)| node.lease_until_ms);
        if let Some((id, _)) = expired.into_iter().find(|(id, _)| !group.voters.contains(id) && !has_clients(*id)) {
            return Some(id);
        }
    }
    // A node that joined but never started has no lease to expire, so use the time for which it was unresponsive.
    let never_started = state.nodes.iter().filter(|(_, node)| node.epoch == 0);
    let is_unresponsive = |id: &NodeId| group.silent_ms.get(id).is_some_and(|silent_ms| *silent_ms >= REMOVE_AFTER_MS);
    never_started.map(|(id, _)| id).find(is_unresponsive)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::{Bytes, Changes, ClientRecord, Command, Home, NODE_LEASE_MS, NodeDescription, Reply};

    fn apply(state: &mut State, command: &Command) -> Reply {
        state.apply(command, &mut Changes::default())
    }

    /// Joins a new node and, if `start`, starts its process.
    fn join(state: &mut State, start: bool) -> NodeId {
        let node = NodeId(state.nodes.iter().last().map_or(1, |(id, _)| id.0 + 1));
        let [nfs, peer, control, zone] = [(); 4].map(|()| String::new());
        let description = NodeDescription { nfs, peer, control, zone, weight: 64, may_vote: false };
        assert_eq!(apply(state, &Command::Join { node, description }), Reply::Done);
        if start {
            apply(state, &Command::StartEpoch { node });
        }
        node
    }

    fn advance(state: &mut State, ms: u64) {
        apply(state, &Command::Tick { now_ms: state.now_ms + ms });
    }

    fn remove_all(state: &mut State, group: &GroupView) -> Vec<NodeId> {
        let remove = || next(state, group).inspect(|&node| drop(apply(state, &Command::Leave { node })));
        std::iter::from_fn(remove).collect()
    }

    #[test]
    fn failed_node_is_removed_after_four_hours() {
        let (mut state, group) = (State::default(), GroupView::default());
        let node = join(&mut state, true);
        advance(&mut state, NODE_LEASE_MS);
        advance(&mut state, REMOVE_AFTER_MS - 1);
        assert_eq!(next(&state, &group), None);
        advance(&mut state, 1);
        assert_eq!(next(&state, &group), Some(node));
    }

    #[test]
    fn node_table_stays_bounded_under_churn() {
        let (mut state, group) = (State::default(), GroupView::default());
        // Every eleven minutes, 330 short-lived nodes join.
        for round in 1..=20 {
            for _ in 0..330 {
                join(&mut state, true);
            }
            advance(&mut state, 660_000);
            remove_all(&mut state, &group);
            assert_eq!(state.nodes.iter().count(), 330, "only the newest are left in round {round}");
        }
    }

    #[test]
    fn surplus_of_failed_nodes_is_removed_once_it_needs_no_fencing() {
        for (live, failed, removed) in [(3, 16, 0), (3, 20, 4), (50, 50, 0), (50, 60, 10)] {
            let (mut state, group) = (State::default(), GroupView { voters: [NodeId(1)].into(), ..Default::default() });
            for _ in 0..failed {
                join(&mut state, true);
            }
            advance(&mut state, NODE_LEASE_MS + SURPLUS_REMOVAL_MIN_MS - 1);
            for _ in 0..live {
                join(&mut state, true);
            }
            assert_eq!(next(&state, &group), None);
            advance(&mut state, 1);
            assert_eq!(remove_all(&mut state, &group), (2..).take(removed).map(NodeId).collect::<Vec<_>>());
        }
    }

    #[test]
    fn failed_node_is_not_removed_while_its_clients_may_fail_over() {
        let (mut state, group) = (State::default(), GroupView::default());
        for _ in 0..=EARLY_REMOVAL_NODES {
            join(&mut state, true);
        }
        let home = Home { node: NodeId(1), epoch: 1 };
        let owner = || Bytes(b"client".to_vec());
        let record = ClientRecord {
            owner: owner(),
            clientid: 1,
            verifier: [0; 8],
            principal: owner(),
            home,
            sequence: 1,
            reclaim_until_ms: None,
        };
        apply(&mut state, &Command::RecordClientAfter { record, known: None });
        advance(&mut state, NODE_LEASE_MS + EARLY_REMOVAL_MIN_MS - 1);
        assert_eq!(next(&state, &group), None);
        advance(&mut state, 1);
        assert_eq!(next(&state, &group), Some(NodeId(2)));
    }

    #[test]
    fn node_that_never_started_is_eventually_removed() {
        let (mut state, mut group) = (State::default(), GroupView::default());
        let node = join(&mut state, false);
        advance(&mut state, 2 * REMOVE_AFTER_MS);
        group.silent_ms.insert(node, REMOVE_AFTER_MS - 1);
        assert_eq!(next(&state, &group), None, "it may still be catching up on the log");
        group.silent_ms.insert(node, REMOVE_AFTER_MS);
        assert_eq!(next(&state, &group), Some(node));
    }
}
