//! Maintains one chunk client ([`Peer`]) for each other live node in the view, and replaces it if the node's address
//! changes.

use std::{collections::HashMap, net::SocketAddr, sync::Arc};

use forebay_meta::state::NodeId;
use parking_lot::RwLock;

use super::View;
use crate::{
    chunks::{Peer, PeerMetrics, PeerOptions, client::GROWN_CONNECTIONS_MAX},
    identity::PeerIdentity,
    peer_set::PeerSet,
};

/// The connections to all peers together may grow to this number. It is half of what a node accepts, so even if all
/// others read from one node, that has room for a new member.
const CONNECTIONS_MAX: usize = 1_024;

/// Chunk clients for all other nodes.
pub struct Peers {
    identity: PeerIdentity,
    metrics: Arc<PeerMetrics>,
    peers: RwLock<HashMap<NodeId, Arc<Peer>>>,
}

impl Peers {
    /// Creates an empty set.
    pub fn new(identity: PeerIdentity, metrics: Arc<PeerMetrics>) -> Arc<Self> {
        Arc::new(Self { identity, metrics, peers: RwLock::default() })
    }

    /// Adds and removes clients to match `view`. Requires a Tokio runtime.
    pub fn follow(&self, view: &View) {
        let wanted: HashMap<NodeId, SocketAddr> = addresses(view).collect();
        let mut peers = self.peers.write();
        peers.retain(|node, peer| wanted.get(node) == Some(&peer.address()));
        let share = (CONNECTIONS_MAX / wanted.len().max(1)).min(GROWN_CONNECTIONS_MAX);
        for (node, address) in wanted {
            let peer = peers.entry(node).or_insert_with(|| {
                let (identity, metrics) = (self.identity.clone(), self.metrics.clone());
                Arc::new(Peer::new(identity, node, address, PeerOptions::default(), metrics))
            });
            peer.set_connections_max(share);
        }
    }

    /// Closes all connections.
    pub async fn close(&self) {
        let peers: Vec<_> = self.peers.write().drain().map(|(_, peer)| peer).collect();
        for peer in peers {
            peer.close().await;
        }
    }

    /// The chunk client for `node`.
    pub fn peer(&self, node: NodeId) -> Option<Arc<Peer>> {
        self.peers.read().get(&node).cloned()
    }
}

/// Addresses of the nodes to connect to. Failed nodes are excluded: another node may have their address by now, and
/// would refuse the connection.
fn addresses(view: &View) -> impl Iterator<Item = (NodeId, SocketAddr)> {
    PeerSet::Live.in_view(view).filter_map(|(node, record)| Some((node, record.description.peer.parse().ok()?)))
}

#[cfg(test)]
mod tests {
    use forebay_meta::state::{NodeDescription, NodeRecord, NodeState, RingRecord};

    use super::*;

    #[test]
    fn failed_nodes_have_no_peer_address() {
        let node = |id: u64, state| {
            let [nfs, peer, control, zone] = ["127.0.0.1:2049", "127.0.0.1:2050", "", ""].map(str::to_owned);
            let description = NodeDescription { nfs, peer, control, zone, weight: 64, may_vote: true };
            (NodeId(id), NodeRecord { description, state, epoch: 1, lease_until_ms: 0 })
        };
        let nodes = [node(1, NodeState::Serving), node(2, NodeState::Lost), node(3, NodeState::Draining)];
        let ring = RingRecord::default();
        let (nodes, departed) = (Arc::new(nodes.into()), Vec::new());
        let (previous, earlier) = (ring.clone(), Vec::new());
        let view = View { me: NodeId(1), epoch: 1, previous, earlier, ring, nodes, departed };
        assert_eq!(addresses(&view).map(|(node, _)| node).collect::<Vec<_>>(), [NodeId(3)]);
    }
}
