//! Voter selection: a pure function of the leader's view of the cluster.
//!
//! This module decides when members are added, promoted, demoted and removed. The leader executes one [`Step`] at a
//! time and then calls [`next_step`] again. Invariants: the number of voters is odd; a learner that is lost, draining or
//! far behind is not promoted; while a voter leaves for good, a majority of the chosen voters stays; a stop never lowers
//! the number of voters; no zone has a majority of the voters if the usable nodes allow that.

use std::collections::{BTreeMap, BTreeSet};

use crate::state::{NODE_LEASE_MS, NodeId, NodeRecord, NodeState, Nodes};

/// Maximum log lag of a new voter, in entries: a few milliseconds of work for a busy leader.
const LAG_MAX: u64 = 1_000;

/// The leader's view of the Raft group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GroupView {
    /// The voters; during joint consensus, those of both configurations.
    pub voters: BTreeSet<NodeId>,
    /// Whether the group is in joint consensus. If a leader fails between the two steps of a membership change, its
    /// successor must complete the change. Until then, each configuration needs its own quorum.
    pub is_changing: bool,
    /// Members that do not vote.
    pub learners: BTreeSet<NodeId>,
    /// Log lag of each member, in entries. A member is absent until it has responded to the leader.
    pub lag: BTreeMap<NodeId, u64>,
    /// How long each unresponsive member has not responded, in milliseconds.
    pub silent_ms: BTreeMap<NodeId, u64>,
}

/// The configuration of voter selection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VoterPolicy {
    /// Maximum number of voters: 1, 3, 5 or 7.
    pub voters: usize,
    /// How long a voter may be unresponsive before it is replaced, in milliseconds.
    pub patience_ms: u64,
}

impl Default for VoterPolicy {
    fn default() -> Self {
        // Longer than an election or a process restart, but too short for an operator to notice.
        VoterPolicy { voters: 3, patience_ms: 5_000 }
    }
}

/// The next membership change for the leader to make.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Add a registered node as a learner. The other [`newcomers`] may be added in the same change.
    AddLearner(NodeId),
    /// Make these members the voters; former voters become learners. A leader that is not in the set first transfers
    /// leadership, if a member of the set is already a voter.
    SetVoters(BTreeSet<NodeId>),
    /// Remove a learner that is no longer registered in the metadata store.
    RemoveLearner(NodeId),
}

/// Registered nodes that are not yet members of the Raft group. One membership change adds them all, because each such
/// log entry lists every member and is sent to every member.
pub fn newcomers<'a>(nodes: &'a Nodes, group: &'a GroupView) -> impl Iterator<Item = (NodeId, &'a NodeRecord)> {
    nodes.iter().filter(|(id, _)| !group.voters.contains(id) && !group.learners.contains(id))
}

/// Returns the next membership change, if one is needed. `leader` is the calling node.
pub fn next_step(nodes: &Nodes, group: &GroupView, leader: NodeId, policy: VoterPolicy) -> Option<Step> {
    if let Some((id, _)) = newcomers(nodes, group).next() {
        return Some(Step::AddLearner(id));
    }
    let voters = select_voters(nodes, group, leader, policy);
    if (voters != group.voters || group.is_changing) && !voters.is_empty() {
        return Some(Step::SetVoters(voters));
    }
    group.learners.iter().find(|id| nodes.node(**id).is_none()).copied().map(Step::RemoveLearner)
}

/// Whether the cluster keeps its quorum if the draining node `me` exits. Only voters that have renewed their lease after
/// `since_ms` count. The only voter may exit once it is the last node that runs.
pub fn may_exit(nodes: &Nodes, group: &GroupView, me: NodeId, since_ms: u64) -> bool {
    let stays = |node: &NodeRecord| {
        node.state == NodeState::Serving && node.lease_until_ms > since_ms.saturating_add(NODE_LEASE_MS)
    };
    let staying = group.voters.iter().filter(|id| **id != me && nodes.node(**id).is_some_and(stays)).count();
    !group.is_changing && (!group.voters.contains(&me) || 2 * staying > group.voters.len()) || is_last(nodes, group, me)
}

/// Whether `me` is the only voter, and no other node has a lease.
pub fn is_last(nodes: &Nodes, group: &GroupView, me: NodeId) -> bool {
    let runs = |(id, node): (NodeId, &NodeRecord)| id != me && node.epoch != 0 && node.state != NodeState::Lost;
    !group.is_changing && group.voters.iter().eq([&me]) && !nodes.iter().any(runs)
}

/// Whether a node that has announced a stop has no vote, or no learner to hand it to.
pub fn may_stop(nodes: &Nodes, group: &GroupView, me: NodeId) -> bool {
    let has_successor = group.voters.contains(&me) && group.learners.iter().any(|id| may_succeed(nodes, *id));
    !group.is_changing && !has_successor
}

/// Whether a learner may take the vote of a node that has stopped and will return.
fn may_succeed(nodes: &Nodes, id: NodeId) -> bool {
    may_vote(nodes, id) && nodes.takes_clients(id)
}

/// Returns the best set of voters currently available.
fn select_voters(nodes: &Nodes, group: &GroupView, leader: NodeId, policy: VoterPolicy) -> BTreeSet<NodeId> {
    let (stopping, others): (Vec<NodeId>, Vec<_>) = group.voters.iter().partition(|id| nodes.has_announced_stop(**id));
    let is_draining = others.iter().filter_map(|id| nodes.node(*id)).any(|it| it.state == NodeState::Draining);
    // A node that does not serve yet cannot drain, so the quorum must not come to depend on it.
    let is_staying =
        |node: &NodeRecord| node.state == NodeState::Serving || node.state == NodeState::Joining && !is_draining;
    let is_usable = |id: &NodeId| {
        let is_silent = *id != leader && group.silent_ms.get(id).is_some_and(|silent| *silent > policy.patience_ms);
        !is_silent && nodes.node(*id).is_some_and(is_staying)
    };
    let mut voters: BTreeSet<NodeId> = group.voters.iter().copied().filter(is_usable).collect();
    let mut candidates: Vec<NodeId> = group.learners.iter().copied().filter(is_usable).collect();
    candidates.retain(|id| group.lag.get(id).is_some_and(|lag| *lag <= LAG_MAX));
    if !stopping.is_empty() && !is_draining {
        candidates.retain(|id| may_succeed(nodes, *id));
    }
    // Nodes that drain together leave the ring one by one, and each transfer of leadership delays proposals.
    let lasts = |id: &NodeId| !nodes.has_announced_drain(*id);
    if is_draining && voters.iter().chain(&candidates).copied().filter(lasts).count() >= policy.voters {
        voters.retain(lasts);
        candidates.retain(lasts);
    }

    let ranking = Ranking::new(nodes, voters.iter().chain(&candidates).copied().filter(lasts), policy);
    while voters.len() < policy.voters {
        let Some(best) = ranking.best_candidate(&voters, &candidates) else { break };
        voters.insert(best);
        candidates.retain(|id| *id != best);
    }
    candidates.retain(lasts);
    improve(&ranking, &mut voters, candidates, leader);
    if is_draining && voters.is_empty() {
        return if 2 * stopping.len() > group.voters.len() { group.voters.clone() } else { [leader].into() };
    }
    // A voter without a replacement keeps its vote, and counts again when it returns. A drain ends only once the others
    // are a majority.
    let most = if is_draining { 2 * voters.len() - 1 } else { usize::MAX };
    let mut missing: Vec<NodeId> =
        group.voters.iter().copied().filter(|id| !voters.contains(id) && nodes.node(*id).is_some()).collect();
    while voters.len().is_multiple_of(2) || voters.len() < group.voters.len().min(policy.voters).min(most) {
        let Some(retained) = missing.pop() else { break };
        voters.insert(retained);
    }
    // Trim to an odd number within the limit. The leader is demoted only in favour of an eligible voter.
    let keep_leader = may_vote(nodes, leader) || !voters.iter().any(|id| may_vote(nodes, *id));
    while voters.len().is_multiple_of(2) || voters.len() > policy.voters.max(1) {
        let others = voters.iter().copied().filter(|id| *id != leader || !keep_leader);
        let unneeded = others.max_by_key(|id| (ranking.rank(&voters, *id), *id));
        let Some(unneeded) = unneeded else { break };
        voters.remove(&unneeded);
    }
    voters
}

/// Replaces each voter for which a candidate has a better rank. The leader comes last.
fn improve(ranking: &Ranking<'_>, voters: &mut BTreeSet<NodeId>, mut candidates: Vec<NodeId>, leader: NodeId) {
    let mut order: Vec<NodeId> = voters.iter().rev().copied().collect();
    order.sort_by_key(|id| *id == leader);
    for voter in order {
        voters.remove(&voter);
        let is_better = |best: &NodeId| ranking.rank(voters, *best) < ranking.rank(voters, voter);
        let better = ranking.best_candidate(voters, &candidates).filter(is_better);
        candidates.retain(|id| Some(*id) != better);
        voters.insert(better.unwrap_or(voter));
    }
}

/// Whether the node is registered and eligible to vote (not a Spot instance).
fn may_vote(nodes: &Nodes, id: NodeId) -> bool {
    nodes.node(id).is_some_and(|node| node.description.may_vote)
}

/// Orders nodes by how likely they are to fail together with the voters.
struct Ranking<'a> {
    nodes: &'a Nodes,
    /// The most voters of one zone that are no majority. `None` if some zone must have more.
    zone_limit: Option<usize>,
}

impl<'a> Ranking<'a> {
    fn new(nodes: &'a Nodes, usable: impl Iterator<Item = NodeId>, policy: VoterPolicy) -> Self {
        let mut zones: BTreeMap<&str, usize> = BTreeMap::new();
        for node in usable.filter_map(|id| nodes.node(id)) {
            *zones.entry(&node.description.zone).or_default() += 1;
        }
        let minority = policy.voters.min(zones.values().sum()).saturating_sub(1) / 2;
        let is_possible = zones.values().map(|count| minority.min(*count)).sum::<usize>() > 2 * minority;
        Self { nodes, zone_limit: is_possible.then_some(minority) }
    }

    fn best_candidate(&self, voters: &BTreeSet<NodeId>, candidates: &[NodeId]) -> Option<NodeId> {
        candidates.iter().copied().min_by_key(|id| (self.rank(voters, *id), *id))
    }

    /// Lowest is best: within its zone's limit, then eligible before Spot, then fewest other voters in the zone.
    fn rank(&self, voters: &BTreeSet<NodeId>, id: NodeId) -> (bool, bool, usize) {
        let zone = |id| self.nodes.node(id).map(|node| &node.description.zone);
        let Some(own) = zone(id) else { return (true, true, usize::MAX) };
        let neighbours = voters.iter().filter(|voter| **voter != id && zone(**voter) == Some(own)).count();
        (self.zone_limit.is_some_and(|limit| neighbours >= limit), !may_vote(self.nodes, id), neighbours)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::{Changes, Command, Home, NodeDescription, State};

    /// Builds a state with nodes numbered from 1, given as (zone, may vote).
    fn cluster(nodes: &[(&str, bool)]) -> State {
        let mut state = State::default();
        for (index, (zone, may_vote)) in nodes.iter().enumerate() {
            let node = NodeId(index as u64 + 1);
            let description = NodeDescription {
                nfs: String::new(),
                peer: String::new(),
                control: String::new(),
                zone: (*zone).into(),
                weight: 1,
                may_vote: *may_vote,
            };
            state.apply(&Command::Join { node, description }, &mut Changes::default());
            set_state(&mut state, node.0, NodeState::Serving);
        }
        state
    }

    fn ids(list: &[u64]) -> BTreeSet<NodeId> {
        list.iter().copied().map(NodeId).collect()
    }

    fn group(voters: &[u64], learners: &[u64]) -> GroupView {
        let lag = voters.iter().chain(learners).map(|id| (NodeId(*id), 0)).collect();
        GroupView { voters: ids(voters), learners: ids(learners), lag, ..GroupView::default() }
    }

    /// Executes membership steps until none is left.
    fn converge(state: &State, group: &mut GroupView, leader: u64) {
        for _ in 0..50 {
            match next_step(&state.nodes, group, NodeId(leader), VoterPolicy::default()) {
                None => return,
                Some(Step::AddLearner(id)) => {
                    assert!(group.learners.insert(id));
                    group.lag.insert(id, 0);
                }
                Some(Step::SetVoters(voters)) => {
                    assert!(voters != group.voters || group.is_changing);
                    let all: BTreeSet<NodeId> = group.voters.union(&group.learners).copied().collect();
                    assert!(voters.is_subset(&all), "only members vote");
                    group.learners = all.difference(&voters).copied().collect();
                    group.voters = voters;
                    group.is_changing = false;
                }
                Some(Step::RemoveLearner(id)) => assert!(group.learners.remove(&id)),
            }
        }
        panic!("voter selection does not converge: {group:?}");
    }

    #[test]
    fn a_cluster_grows_to_three_voters_in_three_zones() {
        let state = cluster(&[("a", true), ("a", true), ("b", true), ("c", true), ("a", false)]);
        let mut group = group(&[1], &[]);
        converge(&state, &mut group, 1);
        assert_eq!((&group.voters, &group.learners), (&ids(&[1, 3, 4]), &ids(&[2, 5])));
        let pair = cluster(&[("a", true), ("b", true)]);
        let mut two = super::tests::group(&[1], &[]);
        converge(&pair, &mut two, 1);
        assert_eq!(two.voters, ids(&[1]), "two voters are less available than one");
    }

    #[test]
    fn spot_nodes_vote_only_to_keep_the_majority_out_of_one_zone() {
        // Every cluster of up to five nodes, each in one of three zones and eligible or not.
        for (size, code) in (3..=5).flat_map(|size| (0..6_usize.pow(size)).map(move |code| (size, code))) {
            let kind = |digit: usize| (["a", "b", "c"][digit % 3], digit >= 3);
            let kinds: Vec<_> = (0..size).map(|place| kind(code / 6_usize.pow(place) % 6)).collect();
            let mut group = group(&[1], &[]);
            converge(&cluster(&kinds), &mut group, 1);
            let voters: Vec<_> = group.voters.iter().map(|id| kinds[id.0 as usize - 1]).collect();
            let zones = |of: &[(&str, bool)]| of.iter().map(|it| it.0).collect::<BTreeSet<_>>().len();
            let eligible = |of: &[(&'static str, bool)]| of.iter().copied().filter(|it| it.1).collect::<Vec<_>>();
            if zones(&kinds) == 3 {
                assert_eq!((zones(&voters), eligible(&voters).len()), (3, zones(&eligible(&kinds))), "{kinds:?}");
            } else {
                assert_eq!(eligible(&voters).len(), eligible(&kinds).len().min(3), "{kinds:?}");
            }
        }
    }

    #[test]
    fn spot_leader_is_replaced_by_on_demand_voters() {
        let state = cluster(&[("a", false), ("a", true), ("b", true), ("c", true)]);
        let mut full = group(&[1, 2, 3], &[4]);
        converge(&state, &mut full, 1);
        assert_eq!(full.voters, ids(&[2, 3, 4]));
        let mut first = group(&[1], &[2]);
        converge(&state, &mut first, 1);
        assert_eq!(first.voters, ids(&[2, 3, 4]));
        let few = cluster(&[("a", false), ("a", true), ("b", true)]);
        let mut small = group(&[1], &[]);
        converge(&few, &mut small, 1);
        assert_eq!(small.voters, ids(&[1, 2, 3]), "better a Spot instance than two voters");
    }

    #[test]
    fn lagging_learner_is_not_promoted() {
        let state = cluster(&[("a", true), ("b", true), ("c", true)]);
        let mut group = group(&[1], &[2, 3]);
        group.lag.insert(NodeId(3), LAG_MAX + 1);
        converge(&state, &mut group, 1);
        assert_eq!(group.voters, ids(&[1]));
        group.lag.insert(NodeId(3), LAG_MAX);
        converge(&state, &mut group, 1);
        assert_eq!(group.voters, ids(&[1, 2, 3]));
    }

    #[test]
    fn unresponsive_voter_is_replaced_only_if_a_candidate_exists() {
        let state = cluster(&[("a", true), ("b", true), ("c", true), ("c", false)]);
        let mut group = group(&[1, 2, 3], &[4]);
        group.silent_ms.insert(NodeId(3), 4_000);
        converge(&state, &mut group, 1);
        assert_eq!(group.voters, ids(&[1, 2, 3]), "it may be restarting");
        group.silent_ms.insert(NodeId(3), 6_000);
        converge(&state, &mut group, 1);
        assert_eq!(group.voters, ids(&[1, 2, 4]), "a Spot instance is better than an unresponsive voter");
        group.silent_ms.insert(NodeId(2), 6_000);
        converge(&state, &mut group, 1);
        assert_eq!(group.voters, ids(&[1, 2, 4]), "there is no replacement");
        group.silent_ms.clear();
        converge(&state, &mut group, 1);
        assert_eq!(group.voters, ids(&[1, 2, 3]), "an On-Demand instance is back");
    }

    #[test]
    fn interrupted_membership_change_is_completed() {
        let state = cluster(&[("a", true), ("b", true), ("c", true)]);
        let mut group = GroupView { is_changing: true, ..group(&[1, 2, 3], &[]) };
        let step = next_step(&state.nodes, &group, NodeId(2), VoterPolicy::default());
        assert_eq!(step, Some(Step::SetVoters(ids(&[1, 2, 3]))));
        converge(&state, &mut group, 2);
        assert!(!group.is_changing);
    }

    #[test]
    fn voters_that_drain_together_are_replaced_in_one_change_if_enough_nodes_stay() {
        let cases: [(&[u64], _); 5] = [
            (&[1], [2, 3, 4]),
            (&[1, 2], [3, 4, 5]),
            (&[1, 4], [2, 3, 5]),
            (&[1, 2, 3, 4], [5, 6, 7]),
            (&[1, 2, 3, 4, 5], [2, 3, 4]),
        ];
        for (announced, expected) in cases {
            // The nodes that drain would otherwise be preferred.
            let mut state = cluster(&[1, 2, 3, 4, 5, 6, 7].map(|node| ("a", node <= 4)));
            for node in ids(announced) {
                let epoch = state.nodes.node(node).unwrap().epoch;
                state.apply(&Command::AnnounceDrain(Home { node, epoch }), &mut Changes::default());
            }
            let mut group = group(&[1, 2, 3], &[4, 5, 6, 7]);
            let step = |state: &State| next_step(&state.nodes, &group, NodeId(1), VoterPolicy::default());
            assert_eq!(step(&state), None, "more announcements may follow {announced:?}");
            set_state(&mut state, 1, NodeState::Draining);
            assert_eq!(step(&state), Some(Step::SetVoters(ids(&expected))), "{announced:?}");
            converge(&state, &mut group, expected[0]);
            assert_eq!(group.voters, ids(&expected), "{announced:?}");
        }
    }

    #[test]
    fn draining_and_departed_nodes_are_not_voters() {
        let mut state = cluster(&[("a", true), ("b", true), ("c", true), ("b", true)]);
        let mut group = group(&[1, 2, 3], &[4]);
        set_state(&mut state, 2, NodeState::Draining);
        converge(&state, &mut group, 1);
        assert_eq!(group.voters, ids(&[1, 3, 4]));
        for departed in [2, 3] {
            state.apply(&Command::Leave { node: NodeId(departed) }, &mut Changes::default());
        }
        converge(&state, &mut group, 1);
        assert_eq!(
            (&group.voters, group.learners.len()),
            (&ids(&[1]), 1),
            "two nodes have one voter, and departed nodes are not members"
        );
    }

    #[test]
    fn draining_leader_is_demoted_only_if_a_replacement_exists() {
        let mut state = cluster(&[("a", true), ("b", true), ("c", true), ("a", true)]);
        set_state(&mut state, 1, NodeState::Draining);
        let mut spare = group(&[1, 2, 3], &[4]);
        converge(&state, &mut spare, 1);
        assert_eq!(spare.voters, ids(&[2, 3, 4]));
        state.apply(&Command::Leave { node: NodeId(4) }, &mut Changes::default());
        let mut no_spare = group(&[1, 2, 3], &[]);
        converge(&state, &mut no_spare, 1);
        assert_eq!(no_spare.voters, ids(&[1, 2, 3]), "without a replacement it stays a voter until it leaves");
    }

    fn set_state(state: &mut State, node: u64, to: NodeState) {
        let node = NodeId(node);
        state.apply(&Command::StartEpoch { node }, &mut Changes::default());
        state.apply(&Command::SetNodeState { node, epoch: state.epoch, state: to }, &mut Changes::default());
    }

    #[test]
    fn voters_are_spread_over_the_zones_again() {
        let state = cluster(&[("a", true), ("a", true), ("b", true), ("c", false), ("c", true)]);
        let mut group = group(&[1, 2, 3], &[4, 5]);
        converge(&state, &mut group, 2);
        assert_eq!(group.voters, ids(&[2, 3, 5]), "the leader stays, and a Spot instance is no improvement");
    }

    /// Every set of five nodes drains, under every leader, and each node exits as soon as it may.
    #[test]
    fn no_set_of_drains_costs_the_quorum() {
        let cases = (1..32_u64).flat_map(|set| (1..=3).flat_map(move |leader| [(set, leader, 3), (set, leader, 5)]));
        for (set, mut leader, size) in cases {
            let mut state = cluster(&[("a", true), ("b", true), ("c", true), ("a", false), ("b", false)][..size]);
            let mut group = group(&[1, 2, 3], &[4, 5][..size - 3]);
            let mut running: BTreeSet<u64> = (1..=size as u64).collect();
            let draining: Vec<u64> = running.iter().copied().filter(|node| set >> (node - 1) & 1 == 1).collect();
            state.apply(&Command::Tick { now_ms: 1 }, &mut Changes::default());
            running.iter().for_each(|node| set_state(&mut state, *node, NodeState::Serving));
            draining.iter().for_each(|node| set_state(&mut state, *node, NodeState::Draining));
            for node in draining.iter().cycle().take(3 * draining.len()) {
                if may_exit(&state.nodes, &group, NodeId(*node), 0) && running.remove(node) {
                    set_state(&mut state, *node, NodeState::Lost);
                }
                let alive: Vec<u64> = group.voters.iter().map(|id| id.0).filter(|id| running.contains(id)).collect();
                assert!(running.is_empty() || 2 * alive.len() > group.voters.len(), "{draining:?}: {group:?}");
                leader = alive.iter().copied().find(|id| *id == leader).or(alive.first().copied()).unwrap_or(leader);
                converge(&state, &mut group, leader);
            }
            assert_eq!(running.len(), size - draining.len(), "{draining:?} do not all exit: {group:?}");
        }
    }

    /// Every set of five nodes stops, together or in turn, and each node exits as soon as it may.
    #[test]
    fn stops_keep_the_number_of_voters_and_give_no_vote_to_a_spot_node() {
        for (set, is_together) in (1..32_u64).flat_map(|set| [(set, true), (set, false)]) {
            let mut state = cluster(&[("a", true), ("a", true), ("a", true), ("a", true), ("a", false)]);
            let mut group = group(&[1, 2, 3], &[4, 5]);
            let stop = |state: &mut State, node: u64| {
                set_state(state, node, NodeState::Draining);
                let home = Home { node: NodeId(node), epoch: state.epoch };
                state.apply(&Command::AnnounceStop(home), &mut Changes::default());
                home
            };
            let stopping: Vec<u64> = (1..=5).filter(|node| set >> (node - 1) & 1 == 1).collect();
            if is_together {
                for node in &stopping {
                    stop(&mut state, *node);
                }
            }
            for node in &stopping {
                let Home { node, epoch } = stop(&mut state, *node);
                converge(&state, &mut group, 3);
                assert!(may_stop(&state.nodes, &group, node), "{stopping:?}: {group:?}");
                state.apply(&Command::SetNodeState { node, epoch, state: NodeState::Lost }, &mut Changes::default());
                group.silent_ms.insert(node, 60_000);
                converge(&state, &mut group, 3);
                assert!(group.voters.len() == 3 && !group.voters.contains(&NodeId(5)), "{stopping:?}: {group:?}");
            }
            let has_handed_over = group.voters.contains(&NodeId(4));
            assert!(stopping.contains(&4) || has_handed_over == (stopping[0] <= 3), "{stopping:?}: {group:?}");
        }
    }

    #[test]
    fn last_vote_goes_only_to_a_node_that_serves() {
        let (mut state, mut group) = (cluster(&[("a", true); 2]), group(&[1], &[2]));
        set_state(&mut state, 1, NodeState::Draining);
        for (other, voter) in [(NodeState::Joining, 1), (NodeState::Lost, 1), (NodeState::Serving, 2)] {
            set_state(&mut state, 2, other);
            converge(&state, &mut group, 1);
            assert_eq!(group.voters, ids(&[voter]), "{other:?}");
        }
    }

    #[test]
    fn voter_that_may_have_died_does_not_let_another_exit() {
        let (mut state, group) = (cluster(&[("a", true); 3]), group(&[1, 2, 3], &[]));
        for (node, expected) in [(2, false), (3, true)] {
            let renewal = Command::RenewLeases { nodes: vec![(NodeId(node), node as u32)], now_ms: 200 };
            state.apply(&renewal, &mut Changes::default());
            assert_eq!(may_exit(&state.nodes, &group, NodeId(1), 100), expected);
        }
    }

    #[test]
    fn voter_selection_converges_to_an_odd_number_of_voters() {
        for seed in 1..2_000_u64 {
            let mut random = fastrand::Rng::with_seed(seed);
            let mut next = |below: u64| random.u64(..below);
            let size = next(7) + 1;
            let kinds: Vec<_> = (0..size).map(|_| (["a", "b", "c"][next(3) as usize], next(3) > 0)).collect();
            let state = cluster(&kinds);
            let mut group = group(&[1], &[]);
            converge(&state, &mut group, 1);
            for _ in 0..10 {
                let id = NodeId(next(size) + 1);
                match next(4) {
                    0 => drop(group.silent_ms.insert(id, next(10_000))),
                    1 => drop(group.silent_ms.remove(&id)),
                    2 => drop(group.lag.insert(id, next(2 * LAG_MAX))),
                    _ => group.silent_ms.clear(),
                }
                let before = group.voters.clone();
                converge(&state, &mut group, 1);
                assert!(group.voters.len() % 2 == 1 && group.voters.len() <= 3, "seed {seed}: {group:?}");
                let leader_stays = group.voters.contains(&NodeId(1)) || !kinds[0].1;
                assert!(leader_stays, "seed {seed}: an eligible leader stays a voter");
                assert!(
                    group.voters.len() >= before.len(),
                    "seed {seed}: unresponsiveness alone does not reduce the voters: {before:?} {group:?}"
                );
            }
        }
    }
}
