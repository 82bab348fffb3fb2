//! A member's search for the rest of its cluster, through the join endpoints of its seeds.
//!
//! It finds members that have moved, and other Raft groups with the cluster's ID.

use std::{collections::BTreeSet, net::SocketAddr, sync::Arc, time::Duration};

use forebay_meta::{
    MetadataStore,
    state::{NODES_SKIPPED, NodeState},
};
use futures_util::future::join_all;

use super::{
    census::Census,
    client,
    files::Membership,
    messages::{JoinReply, JoinRequest, Sighting},
    whereabouts::Whereabouts,
};

const ROUND_INTERVAL: Duration = Duration::from_secs(1);
/// With a quorum, only the leader searches, in one of this many rounds.
const LEADER_ROUNDS: u64 = 15;
/// Seeds, and members, that a round tries. Each costs both ends a TLS handshake, and all nodes search at the same time.
const ADDRESSES_PER_ROUND: usize = 8;

/// The items that a round tries.
fn share<T: Clone>(all: &[T], turn: usize) -> Vec<T> {
    let first = turn.wrapping_mul(ADDRESSES_PER_ROUND) % all.len().max(1);
    all.iter().cycle().skip(first).take(ADDRESSES_PER_ROUND.min(all.len())).cloned().collect()
}

impl Sighting {
    /// Whether this node's Raft group is later than that of `other`. A restore skips node IDs, so those of two groups
    /// are close only if both were restored from one state. Neither is later then.
    pub fn supersedes(&self, other: &Self) -> bool {
        self.authority != other.authority && self.node.saturating_sub(other.node) > NODES_SKIPPED / 2
    }

    /// Whether this node's replica has a later state than that of `other`.
    pub fn is_more_recent_than(&self, other: &Self) -> bool {
        self.supersedes(other) || self.authority == other.authority && self.applied > other.applied
    }
}

/// A member's knowledge of its cluster that needs no quorum.
pub struct Search {
    pub(crate) census: Census,
    pub(crate) whereabouts: Arc<Whereabouts>,
    /// The local replica.
    pub metadata: MetadataStore,
}

impl std::fmt::Debug for Search {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Search").field("seeds", &self.census.seeds).finish_non_exhaustive()
    }
}

impl Search {
    pub fn membership(&self) -> &Membership {
        &self.whereabouts.membership
    }

    /// This node, as it introduces itself to others.
    pub fn me(&self) -> Sighting {
        self.whereabouts.sighting()
    }

    /// A node of a later Raft group with the same cluster ID, once one is known.
    pub fn successor(&self) -> Option<u64> {
        *self.whereabouts.successor.lock()
    }

    /// Records such a node. A leader tells all members with its replies to their heartbeats.
    pub fn set_successor(&self, node: u64) {
        *self.whereabouts.successor.lock() = Some(node);
    }

    /// A node of another Raft group that has reported a quorum since the last call.
    pub fn take_rival(&self) -> Option<Sighting> {
        self.whereabouts.rival.lock().take()
    }

    /// The other nodes with this cluster ID that respond now.
    pub async fn survivors(&self) -> Vec<Sighting> {
        let seeds = self.resolve(self.census.seeds.names().await.unwrap_or_default()).await;
        self.ask(&seeds | &self.members().into_iter().collect()).await
    }

    /// Never returns.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut turn = self.membership().node as usize;
        for round in 0_u64.. {
            tokio::time::sleep(ROUND_INTERVAL).await;
            let (me, leads) = (self.me(), self.metadata.group().status().leads);
            let is_due = leads && round.is_multiple_of(LEADER_ROUNDS);
            if me.has_quorum && !is_due {
                continue;
            }
            turn = turn.wrapping_add(1);
            let (names, members) = (self.census.seeds.names().await.unwrap_or_default(), self.members());
            let addresses = if me.has_quorum {
                // Only a seed that is not a member can belong to another group.
                let seeds = self.resolve(names).await;
                share(&seeds.into_iter().filter(|seed| !members.contains(seed)).collect::<Vec<_>>(), turn)
            } else {
                let seeds: Vec<_> = self.resolve(share(&names, turn)).await.into_iter().collect();
                [share(&seeds, turn), share(&members, turn)].concat()
            };
            let found = self.ask(addresses.into_iter().collect()).await;
            let rivals = found.into_iter().filter(|other| other.authority != me.authority && other.has_quorum);
            if let Some(rival) = rivals.max_by_key(|other| other.node) {
                *self.whereabouts.rival.lock() = Some(rival);
            }
        }
    }

    /// The nodes that ran when the replica was last updated.
    fn members(&self) -> Vec<SocketAddr> {
        let running: Vec<_> = self.metadata.read(|state| {
            state.nodes.iter().filter(|(_, node)| node.state != NodeState::Lost).map(|(id, _)| id).collect()
        });
        running.into_iter().filter_map(|node| self.whereabouts.locate(node)).collect()
    }

    async fn resolve(&self, names: Vec<String>) -> BTreeSet<SocketAddr> {
        let resolved = join_all(names.iter().map(|name| client::resolve(&*self.census.seeds, name))).await;
        resolved.into_iter().flatten().flatten().collect()
    }

    async fn ask(&self, addresses: BTreeSet<SocketAddr>) -> Vec<Sighting> {
        let me = self.me();
        let replies = join_all(addresses.into_iter().map(|address| self.introduce(address, &me))).await;
        let is_other = |it: &Sighting| it.cluster == me.cluster && (it.node, &it.authority) != (me.node, &me.authority);
        let others: Vec<_> = replies.into_iter().flatten().filter(is_other).collect();
        others.iter().for_each(|other| self.whereabouts.learn(other));
        others
    }

    async fn introduce(&self, address: SocketAddr, me: &Sighting) -> Option<Sighting> {
        match self.census.call(address, &JoinRequest::Introduce(me.clone())).await? {
            JoinReply::Introduced(other) => Some(other),
            _ => None,
        }
    }
}
