//! Which nodes should have a stripe, and which may have it from earlier rings. The module does no I/O.

use std::sync::Arc;

use forebay_cluster::View;
use forebay_coherence::coherence::Coherence;
use forebay_meta::state::{FileKey, NodeId, NodeState};
use forebay_proto::cluster::{Ring, Stripe};
use metrics::{Counter, counter};

use crate::CHUNK;

/// The successors that are always searched. They have owned the stripe while its owner was restarting.
const SUCCESSORS: usize = 2;
/// The most nodes that are searched for one chunk.
const SEARCHED_MAX: usize = 16;

/// A stripe of a file.
pub(super) type Place = (FileKey, Stripe);

pub(super) fn place_of(file: u128, index: u32) -> Place {
    (FileKey::of_digest(file), Stripe::of(u64::from(index) * CHUNK))
}

/// Counts the bytes that arrive from nodes in other zones.
pub(super) struct CrossZoneMeter(Arc<Coherence>, Counter);

impl CrossZoneMeter {
    pub(super) fn new(coherence: Arc<Coherence>) -> Self {
        Self(coherence, counter!("forebay_peer_cross_zone_bytes_total"))
    }

    pub(super) fn count(&self, from: NodeId, bytes: usize) {
        if Layout::is_other_zone(&self.0, from) {
            self.1.increment(bytes as u64);
        }
    }
}

/// A ring, with its nodes' zones and states.
#[derive(Clone)]
pub(super) struct Layout {
    pub(super) ring: Arc<Ring>,
    view: Arc<View>,
    has_zones: bool,
}

impl Layout {
    pub(super) fn of(coherence: &Coherence) -> Option<Self> {
        let (ring, view) = coherence.ring_and_view()?;
        let mut layout = Self { ring, view, has_zones: false };
        let members = layout.ring.members();
        layout.has_zones = members.iter().any(|(node, _)| layout.zone(*node) != layout.zone(members[0].0));
        Some(layout)
    }

    /// As [`Layout::is_remote`], without building a layout.
    pub(super) fn is_other_zone(coherence: &Coherence, node: NodeId) -> bool {
        coherence.ring_and_view().is_some_and(|(ring, view)| Self { ring, view, has_zones: false }.is_remote(node))
    }

    fn zone(&self, node: NodeId) -> &str {
        self.view.nodes.get(&node).map_or("", |record| &record.description.zone)
    }

    /// Whether traffic between this node and that one leaves a zone.
    pub(super) fn is_remote(&self, node: NodeId) -> bool {
        self.zone(node) != self.zone(self.view.me)
    }

    /// Whether a node is in the ring or draining, and so may be searched.
    pub(super) fn is_live(&self, node: NodeId) -> bool {
        self.ring.contains(node) || self.view.nodes.get(&node).is_some_and(|record| record.state == NodeState::Draining)
    }

    pub(super) fn owner(&self, (file, stripe): Place) -> NodeId {
        self.ring.stripe_owner(file, stripe)
    }

    /// The node for the second copy: the first successor in another zone than the owner's, if there are several zones.
    pub(super) fn copy_holder(&self, (file, stripe): Place) -> Option<NodeId> {
        let mut nodes = self.ring.preference(file, stripe);
        let owner = nodes.next()?;
        nodes.find(|node| !self.has_zones || self.zone(*node) != self.zone(owner))
    }

    /// The stripe's owner in a ring without this node and those that `is_out` accepts.
    pub(super) fn next_owner(&self, (file, stripe): Place, is_out: impl Fn(NodeId) -> bool) -> Option<NodeId> {
        self.ring.preference(file, stripe).find(|node| *node != self.view.me && !is_out(*node))
    }

    /// The other nodes that may have a stripe, given its `recent` owners.
    ///
    /// Node IDs increase, and any node that owned the stripe in an earlier ring preceded all nodes of that time in its
    /// preference list. So it has a lower ID than all that precede it now, which holds for about ln(n) of n nodes.
    pub(super) fn holders(&self, place: Place, recent: Vec<NodeId>) -> Vec<NodeId> {
        let (oldest, mut lowest) = (self.ring.members()[0].0, NodeId(u64::MAX));
        let mut nodes = recent;
        for (position, node) in self.ring.preference(place.0, place.1).enumerate() {
            if position <= SUCCESSORS || node < lowest {
                nodes.push(node);
            }
            lowest = lowest.min(node);
            if position >= SUCCESSORS && lowest == oldest {
                break;
            }
        }
        nodes.extend(self.copy_holder(place));
        nodes.retain(|node| *node != self.view.me);
        // The oldest nodes have had the most.
        nodes.sort_unstable();
        nodes.dedup();
        let draining = self.view.nodes.iter().filter(|(_, record)| record.state == NodeState::Draining);
        let others = draining.map(|(node, _)| *node).filter(|node| *node != self.view.me && !nodes.contains(node));
        nodes.extend(others.take(SEARCHED_MAX).collect::<Vec<_>>());
        nodes.truncate(SEARCHED_MAX);
        nodes
    }
}

#[cfg(test)]
impl Layout {
    /// The layout of these nodes in one zone, as node 1 sees it.
    pub(super) fn of_nodes(epoch: u64, nodes: &[u64]) -> Self {
        use forebay_proto::cluster::{RingEpoch, Weight};

        let members: Vec<_> = nodes.iter().map(|node| (NodeId(*node), Weight::STANDARD)).collect();
        let view = View::if_changed(&forebay_meta::state::State::default(), (NodeId(1), 1), None).unwrap();
        Self { ring: Arc::new(Ring::new(RingEpoch(epoch), &members).unwrap()), view: Arc::new(view), has_zones: false }
    }
}
