//! Cluster membership and communication between nodes: node leases, TLS identities, control RPCs and chunk transfer.
//!
//! This crate knows nothing about the NFS protocol, files or caching.

#[cfg(feature = "member")]
pub mod address;
#[cfg(feature = "member")]
pub mod chunks;
pub mod codec;
pub mod control;
#[cfg(feature = "member")]
pub mod host;
#[cfg(feature = "member")]
pub mod identity;
#[cfg(feature = "member")]
pub mod join;
#[cfg(feature = "member")]
mod lease_runtime;
pub mod listen;
#[cfg(feature = "member")]
pub mod membership;
pub mod options;
pub mod peer_set;
#[cfg(feature = "member")]
pub mod peers;
#[cfg(feature = "member")]
mod renewal;
pub mod rpc;
#[cfg(feature = "member")]
pub mod transport;

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use forebay_meta::{
    State,
    state::{NodeId, NodeRecord, NodeState, RingRecord},
};

/// Duration of a peer lease: how long a grant holder may use a file owner's grants without a renewal.
pub const PEER_LEASE_MS: u64 = 3_000;
/// Allowance for clock drift between two nodes over one lease: 1% (a hundred times the drift of quartz) plus 20 ms.
pub const DRIFT_MS: u64 = PEER_LEASE_MS / 100 + 20;

/// A snapshot of the membership from the local replica of the metadata store. It may lag, but never moves backwards.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct View {
    pub me: NodeId,
    /// The boot epoch of this process, assigned by the metadata store.
    pub epoch: u32,
    /// The current ring.
    pub ring: RingRecord,
    /// The ring before the current one.
    pub previous: RingRecord,
    /// Earlier rings that this node still knows, oldest first. A consumer of views may have skipped some of them.
    pub earlier: Vec<Arc<RingRecord>>,
    /// All node records. Their lease times may be stale, because a renewal alone produces no new view.
    pub nodes: Arc<BTreeMap<NodeId, NodeRecord>>,
    /// Nodes that have announced their shutdown. In contrast, a node whose lease expired may still serve its clients.
    pub departed: Vec<NodeId>,
}

impl View {
    /// Builds the view of `state` for the given node and boot epoch. Returns `None` if it differs from `previous` in
    /// nothing but lease renewals, which happen constantly.
    pub fn if_changed(state: &State, (me, epoch): (NodeId, u32), previous: Option<&Self>) -> Option<Self> {
        let nodes = &state.nodes;
        let is_same = |(old, (id, node)): ((&NodeId, &NodeRecord), (NodeId, &NodeRecord))| {
            let (NodeRecord { description, state, epoch, .. }, (old_id, old_node)) = (node, old);
            (*old_id, &old_node.description, old_node.state, old_node.epoch) == (id, description, *state, *epoch)
        };
        let is_unchanged = previous.is_some_and(|previous| {
            let is_same_ring = previous.ring == *nodes.ring() && previous.nodes.len() == nodes.iter().count();
            is_same_ring && previous.nodes.iter().zip(nodes.iter()).all(is_same)
        });
        (!is_unchanged).then(|| Self {
            me,
            epoch,
            ring: nodes.ring().clone(),
            previous: nodes.previous_ring().clone(),
            earlier: nodes.earlier_rings().cloned().collect(),
            nodes: Arc::new(nodes.iter().map(|(id, node)| (id, node.clone())).collect()),
            departed: departed(state),
        })
    }
}

/// Nodes that have announced their shutdown and whose last lease has not expired yet.
pub fn departed(state: &State) -> Vec<NodeId> {
    let has_departed = |node: &NodeRecord| node.state == NodeState::Lost && node.lease_until_ms > state.now_ms;
    state.nodes.iter().filter(|(_, node)| has_departed(node)).map(|(id, _)| id).collect()
}

/// The metadata store's guarantee that this node's files are not reassigned before `sent + valid`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeLease {
    /// When this node sent the renewal request.
    pub sent: Instant,
    pub valid: Duration,
}

#[cfg(test)]
mod tests {
    use forebay_meta::{
        Command,
        state::{Changes, NodeDescription},
    };

    use super::*;

    #[test]
    fn lease_renewal_does_not_change_the_view() {
        let mut state = State::default();
        let apply = |state: &mut State, command| drop(state.apply(&command, &mut Changes::default()));
        let (node, me) = (NodeId(1), (NodeId(2), 5));
        let [nfs, peer, control, zone] = [(); 4].map(|()| String::new());
        let description = NodeDescription { nfs, peer, control, zone, weight: 64, may_vote: true };
        apply(&mut state, Command::Join { node, description: description.clone() });
        apply(&mut state, Command::StartEpoch { node });
        let previous = View::if_changed(&state, me, None).expect("there is no previous view");
        assert_eq!((previous.me, previous.epoch), me);
        apply(&mut state, Command::RenewLeases { nodes: vec![(node, 1)], now_ms: 100 });
        assert_ne!(previous.nodes[&node], *state.nodes.node(node).expect("it joined"));
        assert_eq!(View::if_changed(&state, me, Some(&previous)), None);
        let serving = Command::SetNodeState { node, epoch: 1, state: NodeState::Serving };
        let rejoin = Command::Join { node, description: NodeDescription { zone: "b".into(), ..description } };
        for command in [serving, Command::StartEpoch { node }, rejoin, Command::Leave { node }] {
            let before = View::if_changed(&state, me, None);
            apply(&mut state, command.clone());
            assert_ne!(View::if_changed(&state, me, before.as_ref()), None, "{command:?}");
        }
    }
}
