//! A node's current ring and its ring history.
//!
//! This module applies views of the cluster to the [`Owner`] and the [`Holder`]. It tracks who owns an object, since
//! when, and which nodes owned its stripes before. It does no I/O and reads no clock.

use std::{
    collections::{BTreeSet, VecDeque},
    sync::Arc,
    time::Instant,
};

use forebay_cluster::View;
use forebay_meta::state::{FileKey, NodeId, NodeState, RingRecord};
use forebay_proto::cluster::{Ring as Placement, RingEpoch, Stripe, Weight};

use super::{Holder, MutationId, Owner, Ring, kept::keepers};

/// Number of former rings whose stripe owners are still tried for data.
const FORMER_MAX: usize = 8;
/// Number of rings in the history of file ownership.
const RINGS: usize = 4;

/// The current ring or a former one.
#[derive(Clone, Debug)]
struct Past {
    ring: Arc<Placement>,
    /// When the ring converged. Since then no grant of a former owner is valid.
    settled: Option<Instant>,
}

/// A ring that is new to a node.
#[derive(Clone, Debug)]
pub struct Turned {
    ring: Arc<Placement>,
    /// Its predecessor, if this node skipped that ring.
    before: Option<Arc<Placement>>,
}

/// One node's rings.
#[derive(Clone, Debug, Default)]
pub struct Rings {
    past: VecDeque<Past>,
    /// Former rings, for finding the former owners of moved stripes.
    former: VecDeque<Arc<Placement>>,
}

impl Rings {
    /// Returns the rings in `view` that are newer than `epoch`, oldest first. If the view lacks some, it returns only
    /// the latest, and every file counts as moved.
    ///
    /// `make` builds a ring, which takes tenths of a second for hundreds of nodes. Pass [`Rings::make`] or a cache of
    /// it.
    pub fn turned(epoch: u64, view: &View, mut make: impl FnMut(&RingRecord) -> Option<Arc<Placement>>) -> Vec<Turned> {
        if view.ring.epoch <= epoch {
            return Vec::new();
        }
        let known = view.earlier.iter().map(|ring| &**ring).chain([&view.previous, &view.ring]);
        let missed: Vec<&RingRecord> = known.filter(|ring| ring.epoch > epoch).collect();
        let are_all = epoch > 0 && missed.iter().map(|ring| ring.epoch).eq(epoch + 1..=view.ring.epoch);
        if are_all && let Some(rings) = missed.into_iter().map(&mut make).collect::<Option<Vec<_>>>() {
            return rings.into_iter().map(|ring| Turned { ring, before: None }).collect();
        }
        let ring = make(&view.ring);
        ring.into_iter().map(|ring| Turned { ring, before: make(&view.previous) }).collect()
    }

    /// Builds the ring of a record. Returns `None` if it has no members.
    pub fn make(record: &RingRecord) -> Option<Arc<Placement>> {
        let weight = |units: u32| Weight::new(units.clamp(Weight::MIN.units(), Weight::MAX.units()));
        let member = |(node, units): &(NodeId, u32)| (*node, weight(*units).unwrap_or(Weight::STANDARD));
        let members: Vec<_> = record.members.iter().map(member).collect();
        Placement::new(RingEpoch(record.epoch), &members).ok().map(Arc::new)
    }

    /// Applies a view of the metadata store and its new rings. Returns the mutations that became ready.
    pub fn follow(
        &mut self,
        view: &View,
        turned: Vec<Turned>,
        owner: &mut Owner,
        holder: &mut Holder,
    ) -> Vec<MutationId> {
        turned.into_iter().for_each(|turned| self.turn(view, turned, owner, holder));
        let settling: Vec<NodeId> = owner.settling().collect();
        for node in settling {
            if view.nodes.get(&node).is_none_or(|record| record.state == NodeState::Lost) {
                owner.lost(node);
            }
        }
        let ready = view.departed.iter().flat_map(|node| owner.departed(*node)).collect();
        if view.nodes.get(&view.me).is_some_and(|me| me.state == NodeState::Lost) {
            owner.lease_lost();
        }
        ready
    }

    /// The current ring.
    pub fn latest(&self) -> Option<&Arc<Placement>> {
        self.past.back().map(|past| &past.ring)
    }

    pub fn owner_of(&self, key: FileKey) -> Option<NodeId> {
        self.latest().map(|ring| ring.file_owner(key))
    }

    /// Returns an object's registry replicas in each ring since the last converged one, oldest first. Returns `None` if
    /// the history has no converged ring.
    pub fn keepers_since_settled(&self, key: FileKey) -> Option<Vec<Vec<NodeId>>> {
        let settled = self.past.iter().rposition(|past| past.settled.is_some())?;
        Some(self.past.range(settled..).map(|past| keepers(&past.ring, key).collect()).collect())
    }

    /// Records that the current ring has converged.
    pub fn settled(&mut self, now: Instant) {
        if let Some(past) = self.past.back_mut() {
            past.settled.get_or_insert(now);
        }
    }

    /// Returns since when `me` has been the only possible owner of an object. Attributes requested earlier may be
    /// stale.
    pub fn mine_since(&self, me: NodeId, key: FileKey) -> Option<Instant> {
        let mine = self.past.iter().rev().take_while(|past| past.ring.file_owner(key) == me);
        mine.filter_map(|past| past.settled).min()
    }

    /// The owners of a stripe in former rings, newest first, possibly with duplicates.
    pub fn former_owners(&self, key: FileKey, stripe: Stripe) -> impl Iterator<Item = NodeId> + '_ {
        self.former.iter().rev().map(move |ring| ring.stripe_owner(key, stripe))
    }

    fn turn(&mut self, view: &View, Turned { ring, before }: Turned, owner: &mut Owner, holder: &mut Holder) {
        let epoch = ring.epoch().0;
        if epoch > owner.epoch() + 1 {
            self.past.clear();
        }
        self.former.extend(self.latest().cloned().or(before));
        if self.former.len() > FORMER_MAX {
            self.former.pop_front();
        }
        let is_there = |state: NodeState| state != NodeState::Lost;
        let former =
            view.nodes.iter().filter(|(node, record)| **node != view.me && record.epoch > 0 && is_there(record.state));
        let former: BTreeSet<NodeId> = former.map(|(node, _)| *node).collect();
        let placement = {
            let ring = ring.clone();
            Arc::new(move |key| Some(ring.file_owner(key)))
        };
        let members = ring.members().iter().map(|(node, _)| *node).collect();
        let turned = Ring { epoch, members, placement };
        owner.ring_changed(turned.clone(), &former);
        holder.ring_changed(turned);
        self.past.push_back(Past { ring, settled: None });
        if self.past.len() > RINGS {
            self.past.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use forebay_meta::{
        Command, State,
        state::{Changes, NodeDescription},
    };

    use super::*;

    const ME: NodeId = NodeId(1);
    const FILES: u64 = 200;

    fn join(state: &mut State, node: NodeId) {
        let [nfs, peer, control, zone] = [(); 4].map(|()| String::new());
        let description = NodeDescription { nfs, peer, control, zone, weight: 64, may_vote: true };
        let epoch = state.epoch + 1;
        let serves = Command::SetNodeState { node, epoch, state: NodeState::Serving };
        for command in [Command::Join { node, description }, Command::StartEpoch { node }, serves] {
            state.apply(&command, &mut Changes::default());
        }
    }

    /// A node that is alone in a converged ring and then sees a view in which `more` nodes have joined one by one.
    fn after(more: u64) -> (Rings, Owner, Instant) {
        let (mut state, began) = (State::default(), Instant::now());
        let (mut rings, mut owner, mut holder) = (Rings::default(), Owner::new(ME, 0, 0), Holder::new(ME, 0));
        owner.is_first();
        join(&mut state, ME);
        for joins in [0, more] {
            (0..joins).for_each(|other| join(&mut state, NodeId(2 + other)));
            let view = View::news(&state, (ME, 1), None).expect("there is no previous view");
            let turned = Rings::turned(owner.epoch(), &view, Rings::make);
            rings.follow(&view, turned, &mut owner, &mut holder);
            owner.tick(0);
            if owner.is_settled() {
                rings.settled(began);
            }
        }
        (rings, owner, began)
    }

    #[test]
    fn ownership_is_tracked_across_rapid_ring_changes() {
        let (rings, owner, began) = after(3);
        assert_eq!(owner.epoch(), 4);
        let files: Vec<_> = (0..FILES).map(|fileid| FileKey { fsid: 1, fileid }).collect();
        let mine: Vec<_> = files.iter().filter(|file| rings.owner_of(**file) == Some(ME)).collect();
        assert!(mine.len() > 20 && mine.len() < 100, "a quarter");
        assert!(mine.iter().all(|file| rings.mine_since(ME, **file) == Some(began)));
        assert_eq!(rings.former_owners(files[0], Stripe(0)).count(), 3, "each former owner is queried for data");
    }

    #[test]
    fn all_files_count_as_moved_if_ring_history_is_exceeded() {
        let (rings, owner, _) = after(20);
        assert_eq!(owner.epoch(), 21);
        let mine = (0..FILES).map(|fileid| FileKey { fsid: 1, fileid });
        assert!(mine.into_iter().all(|file| rings.mine_since(ME, file).is_none()));
    }
}
