//! The two sets of other nodes to which a node sends a request that concerns all of them.

use forebay_meta::{
    State,
    state::{NodeId, NodeRecord, NodeState},
};

use crate::View;

/// A selection of the other nodes by their membership state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerSet {
    /// The nodes that have not failed. A joining node is included, although it may not handle every topic yet.
    Live,
    /// The nodes that are serving or draining.
    Active,
}

impl PeerSet {
    /// Whether the set includes the nodes in this state.
    pub fn includes(self, state: NodeState) -> bool {
        match self {
            Self::Live => state != NodeState::Lost,
            Self::Active => matches!(state, NodeState::Serving | NodeState::Draining),
        }
    }

    /// The peers of `me` according to a replica of the metadata store, in the order of their IDs.
    pub fn in_state(self, state: &State, me: NodeId) -> impl Iterator<Item = (NodeId, &NodeRecord)> {
        state.nodes.iter().filter(move |(id, node)| *id != me && self.includes(node.state))
    }

    /// The IDs of [`PeerSet::in_state`].
    pub fn ids(self, state: &State, me: NodeId) -> Vec<NodeId> {
        self.in_state(state, me).map(|(id, _)| id).collect()
    }

    /// The peers according to a view, in the order of their IDs.
    pub fn in_view(self, view: &View) -> impl Iterator<Item = (NodeId, &NodeRecord)> {
        let nodes = view.nodes.iter().map(|(id, node)| (*id, node));
        nodes.filter(move |(id, node)| *id != view.me && self.includes(node.state))
    }
}

#[cfg(test)]
mod tests {
    use forebay_meta::{
        Command,
        state::{Changes, NodeDescription},
    };

    use super::*;

    #[test]
    fn sets_differ_only_in_joining_nodes() {
        let states = [NodeState::Joining, NodeState::Serving, NodeState::Draining, NodeState::Lost];
        assert_eq!(states.map(|state| PeerSet::Live.includes(state)), [true, true, true, false]);
        assert_eq!(states.map(|state| PeerSet::Active.includes(state)), [false, true, true, false]);
    }

    #[test]
    fn state_and_view_give_the_same_peers_without_this_node() {
        let mut state = State::default();
        let (me, joining) = (NodeId(1), NodeId(2));
        for node in [me, joining] {
            let [nfs, peer, control, zone] = [(); 4].map(|()| node.0.to_string());
            let description = NodeDescription { nfs, peer, control, zone, weight: 64, may_vote: true };
            let _ = state.apply(&Command::Join { node, description }, &mut Changes::default());
        }
        let view = View::if_changed(&state, (me, 1), None).expect("there is no previous view");
        for (set, expected) in [(PeerSet::Live, vec![joining]), (PeerSet::Active, Vec::new())] {
            assert_eq!(set.ids(&state, me), expected);
            assert_eq!(set.in_view(&view).map(|(id, _)| id).collect::<Vec<_>>(), expected);
        }
    }
}
