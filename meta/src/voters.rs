//! Voter selection: a pure function of the leader's view of the cluster.
//!
//! This module decides when members are added, promoted, demoted and removed. The leader executes one [`Step`] at a
//! time and then calls [`next_step`] again. Invariants: a live, eligible voter is never replaced by a better one; the
//! number of voters is odd; a learner whose log is far behind is not promoted.

use std::collections::{BTreeMap, BTreeSet};

use crate::state::{NodeId, NodeRecord, NodeState, Nodes};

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

/// Returns the best set of voters currently available.
fn select_voters(nodes: &Nodes, group: &GroupView, leader: NodeId, policy: VoterPolicy) -> BTreeSet<NodeId> {
    let is_usable = |id: &NodeId| nodes.node(*id).is_some_and(|node| is_healthy(*id, node, group, leader, policy));
    let mut voters: BTreeSet<NodeId> = group.voters.iter().copied().filter(is_usable).collect();
    let mut candidates: Vec<NodeId> = group.learners.iter().copied().filter(is_usable).collect();
    candidates.retain(|id| group.lag.get(id).is_some_and(|lag| *lag <= LAG_MAX));

    replace_spot_voters(nodes, &mut voters, &candidates);
    while voters.len() < policy.voters {
        let Some(best) = best_candidate(nodes, &voters, &candidates) else { break };
        voters.insert(best);
        candidates.retain(|id| *id != best);
    }
    // Demote a voter only if there is a replacement: an unresponsive voter counts again when it returns.
    let mut missing: Vec<NodeId> =
        group.voters.iter().copied().filter(|id| !voters.contains(id) && nodes.node(*id).is_some()).collect();
    while voters.len().is_multiple_of(2) || voters.len() < group.voters.len().min(policy.voters) {
        let Some(retained) = missing.pop() else { break };
        voters.insert(retained);
    }
    // Trim to an odd number within the limit. The leader is demoted only in favour of an eligible voter.
    let keep_leader = may_vote(nodes, leader) || !voters.iter().any(|id| may_vote(nodes, *id));
    while voters.len().is_multiple_of(2) || voters.len() > policy.voters.max(1) {
        let others = voters.iter().copied().filter(|id| *id != leader || !keep_leader);
        let unneeded = others.max_by_key(|id| rank(nodes, &voters, *id));
        let Some(unneeded) = unneeded else { break };
        voters.remove(&unneeded);
    }
    voters
}

/// Replaces voters on Spot instances with eligible candidates. This includes the leader, since the first node of a
/// cluster may be a Spot instance.
fn replace_spot_voters(nodes: &Nodes, voters: &mut BTreeSet<NodeId>, candidates: &[NodeId]) {
    let mut eligible: Vec<NodeId> = candidates.iter().copied().filter(|id| may_vote(nodes, *id)).collect();
    let spot_voters: Vec<NodeId> = voters.iter().copied().filter(|id| !may_vote(nodes, *id)).collect();
    for spot_voter in spot_voters {
        let others: BTreeSet<NodeId> = voters.iter().copied().filter(|id| *id != spot_voter).collect();
        let Some(best) = best_candidate(nodes, &others, &eligible) else { return };
        eligible.retain(|id| *id != best);
        *voters = others;
        voters.insert(best);
    }
}

/// Whether the node is registered and eligible to vote (not a Spot instance).
fn may_vote(nodes: &Nodes, id: NodeId) -> bool {
    nodes.node(id).is_some_and(|node| node.description.may_vote)
}

/// Whether the node is responsive and not draining. A draining leader thus loses its vote and its leadership.
fn is_healthy(id: NodeId, node: &NodeRecord, group: &GroupView, leader: NodeId, policy: VoterPolicy) -> bool {
    let silent = group.silent_ms.get(&id).is_some_and(|silent| *silent > policy.patience_ms);
    node.state != NodeState::Draining && (id == leader || !silent)
}

/// Returns the candidate that is least likely to fail together with the voters.
fn best_candidate(nodes: &Nodes, voters: &BTreeSet<NodeId>, candidates: &[NodeId]) -> Option<NodeId> {
    candidates.iter().copied().min_by_key(|id| rank(nodes, voters, *id))
}

/// Sort key, lowest is best: eligible before Spot, then fewest other voters in the zone, then node ID.
fn rank(nodes: &Nodes, voters: &BTreeSet<NodeId>, id: NodeId) -> (bool, usize, NodeId) {
    let Some(node) = nodes.node(id) else { return (true, usize::MAX, id) };
    let zone = &node.description.zone;
    let others = voters.iter().filter(|voter| **voter != id);
    let neighbours = others.filter(|voter| nodes.node(**voter).is_some_and(|other| other.description.zone == *zone));
    (!node.description.may_vote, neighbours.count(), id)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::{Changes, Command, NodeDescription, State};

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
    fn draining_and_departed_nodes_are_not_voters() {
        let mut state = cluster(&[("a", true), ("b", true), ("c", true), ("b", true)]);
        let mut group = group(&[1, 2, 3], &[4]);
        state.apply(&Command::StartEpoch { node: NodeId(2) }, &mut Changes::default());
        let drain = Command::SetNodeState { node: NodeId(2), epoch: 1, state: NodeState::Draining };
        state.apply(&drain, &mut Changes::default());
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
        state.apply(&Command::StartEpoch { node: NodeId(1) }, &mut Changes::default());
        let drain = Command::SetNodeState { node: NodeId(1), epoch: 1, state: NodeState::Draining };
        state.apply(&drain, &mut Changes::default());
        let mut spare = group(&[1, 2, 3], &[4]);
        converge(&state, &mut spare, 1);
        assert_eq!(spare.voters, ids(&[2, 3, 4]));
        state.apply(&Command::Leave { node: NodeId(4) }, &mut Changes::default());
        let mut no_spare = group(&[1, 2, 3], &[]);
        converge(&state, &mut no_spare, 1);
        assert_eq!(no_spare.voters, ids(&[1, 2, 3]), "without a replacement it stays a voter until it leaves");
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
