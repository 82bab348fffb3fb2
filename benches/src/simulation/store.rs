//! The simulated cluster's metadata store and the leader's tasks.
//!
//! Real commands are applied to the real state machine, and Raft membership is tracked. Replication is not simulated:
//! there is one copy, which the nodes see with a delay.

use std::{collections::BTreeMap, sync::Arc};

use forebay_cluster::View;
use forebay_meta::{
    Command, Reply, State, node_expiry,
    state::{Bytes, Changes, NodeDescription, NodeId, NodeState},
    voters::{self, GroupView, Step, VoterPolicy},
};

use super::traffic::Tally;

/// The permanent leader. Elections are not simulated.
pub const LEADER: NodeId = NodeId(1);

#[derive(Default)]
pub struct Store {
    pub state: State,
    pub group: GroupView,
    /// The latest view published to the nodes.
    pub view: Option<Arc<View>>,
    /// Pending lease renewals: the node, its boot epoch, and when it sent the request.
    pub renewals: Vec<(NodeId, u32, u64)>,
    pub last_contact: BTreeMap<NodeId, u64>,
    /// The applied commands with their times, if recording is enabled.
    pub log: Option<Vec<(u64, Command)>>,
}

impl Store {
    pub fn apply(&mut self, command: Command, now: u64, tally: &mut Tally) -> Reply {
        let mut changes = Changes::default();
        let reply = self.state.apply(&command, &mut changes);
        tally.proposals += 1;
        tally.log_bytes += command.encode().len() as u64;
        tally.rows += changes.rows().len() as u64;
        let row = |change: &forebay_meta::state::Change| change.key.len() + change.value.as_ref().map_or(0, Vec::len);
        tally.row_bytes += changes.rows().iter().map(row).sum::<usize>() as u64;
        if let Some(log) = &mut self.log {
            log.push((now, command));
        }
        reply
    }

    /// Admits a machine and returns its node ID.
    pub fn admit(&mut self, machine: u64, now: u64, tally: &mut Tally) -> NodeId {
        let key = Bytes(machine.to_be_bytes().repeat(4));
        let Reply::Node(node) = self.apply(Command::AdmitNode { key }, now, tally) else {
            panic!("the metadata store admits no more nodes")
        };
        node
    }

    /// Renews the pending node leases as the leader does. Returns each node, its request time, and whether its lease
    /// holds.
    pub fn renew(&mut self, now: u64, tally: &mut Tally) -> Vec<(NodeId, u64, bool)> {
        let renewals = std::mem::take(&mut self.renewals);
        let nodes = renewals.iter().map(|(node, epoch, _)| (*node, *epoch)).collect();
        self.apply(Command::RenewLeases { nodes, now_ms: now }, now, tally);
        let is_renewed = |node: NodeId, epoch| {
            let record = self.state.nodes.node(node);
            record.is_some_and(|record| record.epoch == epoch && record.state != NodeState::Lost)
        };
        renewals.into_iter().map(|(node, epoch, sent)| (node, sent, is_renewed(node, epoch))).collect()
    }

    /// Runs one step of Raft membership reconciliation. Returns the new learners, or `None` if the group did not
    /// change.
    pub fn reconcile_membership(&mut self, now: u64, tally: &mut Tally) -> Option<Vec<NodeId>> {
        let idle_ms = |id: &NodeId| (*id, now - self.last_contact.get(id).copied().unwrap_or(0));
        let members: Vec<NodeId> = self.group.voters.union(&self.group.learners).copied().collect();
        self.group.silent_ms = members.iter().filter(|id| **id != LEADER).map(idle_ms).collect();
        self.group.lag = members.iter().map(|id| (*id, 0)).collect();
        let Some(step) = voters::next_step(&self.state.nodes, &self.group, LEADER, VoterPolicy::default()) else {
            if let Some(node) = node_expiry::next(&self.state, &self.group) {
                self.apply(Command::Leave { node }, now, tally);
            }
            return None;
        };
        let mut new = Vec::new();
        match step {
            Step::AddLearner(_) => new.extend(voters::newcomers(&self.state.nodes, &self.group).map(|(id, _)| id)),
            Step::SetVoters(voters) => {
                let learners = members.into_iter().filter(|id| !voters.contains(id)).collect();
                (self.group.voters, self.group.learners) = (voters, learners);
            }
            Step::RemoveLearner(node) => drop(self.group.learners.remove(&node)),
        }
        self.group.learners.extend(new.iter().copied());
        tally.membership_bytes += self.membership_bytes();
        Some(new)
    }

    /// Estimates the size of a membership log entry from the members' IDs and addresses.
    fn membership_bytes(&self) -> u64 {
        let members = self.group.voters.iter().chain(&self.group.learners);
        let address = |id: &NodeId| self.state.nodes.node(*id).map_or(0, |node| node.description.control.len());
        members.map(|id| 4 + address(id) as u64).sum()
    }

    pub fn members(&self) -> u64 {
        (self.group.voters.len() + self.group.learners.len()) as u64
    }

    /// Returns a new view if the state has changed in a way that nodes must see.
    pub fn poll_view(&mut self, tally: &mut Tally) -> Option<Arc<View>> {
        let view = View::if_changed(&self.state, (NodeId(0), 0), self.view.as_deref())?;
        tally.views += 1;
        self.view = Some(Arc::new(view));
        self.view.clone()
    }
}

/// Describes a node in one of three zones. The first three nodes are On-Demand, and the others Spot.
pub fn describe(node: NodeId) -> NodeDescription {
    let address = |port: u16| format!("10.{}.{}.{}:{port}", node.0 >> 16 & 255, node.0 >> 8 & 255, node.0 & 255);
    NodeDescription {
        nfs: address(2049),
        peer: address(2050),
        control: address(2051),
        zone: format!("eu-west-1{}", ["a", "b", "c"][node.0 as usize % 3]),
        weight: forebay_proto::cluster::Weight::STANDARD.units(),
        may_vote: node.0 <= 3,
    }
}
