//! A node's current ring and its ring history.
//!
//! This module applies views of the cluster to the [`Owner`] and the [`GrantHolder`]. It tracks who owns an object,
//! since when, and which nodes owned its stripes before. It does no I/O and reads no clock.

use std::{
    collections::{BTreeSet, VecDeque},
    sync::Arc,
    time::Instant,
};

use forebay_cluster::View;
use forebay_meta::state::{FileKey, NodeId, NodeState, RingRecord};
use forebay_proto::cluster::{Ring as Placement, RingEpoch, Stripe, Weight};

use super::{GrantHolder, MutationId, Owner, Ownership};

/// Number of former rings whose stripe owners are still tried for data.
const FORMER_MAX: usize = 8;
/// Number of registry replicas, in addition to the home node. Several Spot instances can be reclaimed at once.
pub(crate) const REGISTRY_REPLICAS: usize = 3;

/// The registry replicas of a file: its file owner and that node's successors.
pub(crate) fn replicas(ring: &Placement, file: FileKey) -> impl Iterator<Item = NodeId> {
    std::iter::once(ring.file_owner(file)).chain(ring.successors(file).take(REGISTRY_REPLICAS - 1))
}
/// Number of rings in the history of file ownership: all that are in memory anyway.
const HISTORY_MAX: usize = FORMER_MAX + 1;

/// The current ring or a former one.
#[derive(Clone, Debug)]
struct HistoryEntry {
    ring: Arc<Placement>,
    /// When the ring converged. Since then no grant of a former owner is valid.
    converged_at: Option<Instant>,
}

/// A ring that is new to a node.
#[derive(Clone, Debug)]
pub struct RingChange {
    ring: Arc<Placement>,
    /// Its predecessor, if this node skipped that ring.
    previous: Option<Arc<Placement>>,
}

/// One node's rings.
#[derive(Clone, Debug, Default)]
pub struct RingHistory {
    history: VecDeque<HistoryEntry>,
    /// Former rings, for finding the former owners of moved stripes.
    former: VecDeque<Arc<Placement>>,
}

impl RingHistory {
    /// Returns the rings in `view` that are newer than `epoch`, oldest first. If the view lacks some, it returns only
    /// the latest, and every file counts as moved.
    ///
    /// `build` builds a ring, which takes tenths of a second for hundreds of nodes. Pass [`RingHistory::build`] or a
    /// cache of it.
    pub fn changes_since(
        epoch: u64,
        view: &View,
        mut build: impl FnMut(&RingRecord) -> Option<Arc<Placement>>,
    ) -> Vec<RingChange> {
        if view.ring.epoch <= epoch {
            return Vec::new();
        }
        let known = view.earlier.iter().map(|ring| &**ring).chain([&view.previous, &view.ring]);
        let missed: Vec<&RingRecord> = known.filter(|ring| ring.epoch > epoch).collect();
        let is_gapless = epoch > 0 && missed.iter().map(|ring| ring.epoch).eq(epoch + 1..=view.ring.epoch);
        if is_gapless && let Some(rings) = missed.into_iter().map(&mut build).collect::<Option<Vec<_>>>() {
            return rings.into_iter().map(|ring| RingChange { ring, previous: None }).collect();
        }
        let ring = build(&view.ring);
        ring.into_iter().map(|ring| RingChange { ring, previous: build(&view.previous) }).collect()
    }

    /// Builds the ring of a record. Returns `None` if it has no members.
    pub fn build(record: &RingRecord) -> Option<Arc<Placement>> {
        Self::build_with(record, |node| node.0)
    }

    /// As [`RingHistory::build`], with the members' ring tokens.
    pub(crate) fn build_with(record: &RingRecord, token: impl Fn(NodeId) -> u64) -> Option<Arc<Placement>> {
        let weight = |units: u32| Weight::new(units.clamp(Weight::MIN.units(), Weight::MAX.units()));
        let member = |(node, units): &(NodeId, u32)| (*node, weight(*units).unwrap_or(Weight::STANDARD));
        let members: Vec<_> = record.members.iter().map(member).collect();
        Placement::with_tokens(RingEpoch(record.epoch), &members, token).ok().map(Arc::new)
    }

    /// Applies a view of the metadata store and its new rings. Returns the mutations that became ready.
    pub fn apply_view(
        &mut self,
        view: &View,
        changes: Vec<RingChange>,
        owner: &mut Owner,
        holder: &mut GrantHolder,
    ) -> Vec<MutationId> {
        changes.into_iter().for_each(|changes| self.apply_change(view, changes, owner, holder));
        let pending: Vec<NodeId> = owner.pending_handoffs().collect();
        for node in pending {
            if view.nodes.get(&node).is_none_or(|record| record.state == NodeState::Lost) {
                owner.node_failed(node);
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
        self.history.back().map(|entry| &entry.ring)
    }

    pub fn owner_of(&self, key: FileKey) -> Option<NodeId> {
        self.latest().map(|ring| ring.file_owner(key))
    }

    /// Records that the current ring has converged.
    pub fn mark_converged(&mut self, now: Instant) {
        if let Some(entry) = self.history.back_mut() {
            entry.converged_at.get_or_insert(now);
        }
    }

    /// Returns since when `me` has been the only possible owner of an object. Attributes requested earlier may be
    /// stale.
    pub fn owned_since(&self, me: NodeId, key: FileKey) -> Option<Instant> {
        self.convergences_as_owner(me, key).min()
    }

    /// Whether [`RingHistory::owned_since`] is no later than `time`. The current ring usually decides that.
    pub(crate) fn has_owned_since(&self, me: NodeId, key: FileKey, time: Instant) -> bool {
        self.convergences_as_owner(me, key).any(|at| at <= time)
    }

    /// When the rings converged in which `me` has owned an object without a break, newest first.
    fn convergences_as_owner(&self, me: NodeId, key: FileKey) -> impl Iterator<Item = Instant> {
        let owned = self.history.iter().rev().take_while(move |entry| entry.ring.file_owner(key) == me);
        owned.filter_map(|entry| entry.converged_at)
    }

    /// The owners of a stripe in former rings, newest first, possibly with duplicates.
    pub(crate) fn former_owners(&self, key: FileKey, stripe: Stripe) -> impl Iterator<Item = NodeId> + '_ {
        self.former.iter().rev().map(move |ring| ring.stripe_owner(key, stripe))
    }

    fn apply_change(
        &mut self,
        view: &View,
        RingChange { ring, previous }: RingChange,
        owner: &mut Owner,
        holder: &mut GrantHolder,
    ) {
        let epoch = ring.epoch().0;
        if epoch > owner.epoch() + 1 {
            self.history.clear();
        }
        self.former.extend(self.latest().cloned().or(previous));
        if self.former.len() > FORMER_MAX {
            self.former.pop_front();
        }
        let is_live = |state: NodeState| state != NodeState::Lost;
        let former =
            view.nodes.iter().filter(|(node, record)| **node != view.me && record.epoch > 0 && is_live(record.state));
        let former: BTreeSet<NodeId> = former.map(|(node, _)| *node).collect();
        let owner_of = {
            let ring = ring.clone();
            Arc::new(move |key| Some(ring.file_owner(key)))
        };
        let members = ring.members().iter().map(|(node, _)| *node).collect();
        let ownership = Ownership { epoch, members, placement: owner_of };
        owner.ring_changed(ownership.clone(), &former);
        holder.ring_changed(ownership);
        self.history.push_back(HistoryEntry { ring, converged_at: None });
        if self.history.len() > HISTORY_MAX {
            self.history.pop_front();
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

    /// A node that is alone in a converged ring and then sees a view in which `count` nodes have joined one by one.
    fn after_joins(count: u64) -> (RingHistory, Owner, Instant) {
        let (mut state, started) = (State::default(), Instant::now());
        let (mut rings, mut owner, mut holder) =
            (RingHistory::default(), Owner::new(ME, 0, 0), GrantHolder::new(ME, 0));
        owner.mark_first_boot();
        join(&mut state, ME);
        for joins in [0, count] {
            (0..joins).for_each(|other| join(&mut state, NodeId(2 + other)));
            let view = View::if_changed(&state, (ME, 1), None).expect("there is no previous view");
            let changes = RingHistory::changes_since(owner.epoch(), &view, RingHistory::build);
            rings.apply_view(&view, changes, &mut owner, &mut holder);
            owner.tick(0);
            if owner.is_converged() {
                rings.mark_converged(started);
            }
        }
        (rings, owner, started)
    }

    #[test]
    fn ownership_is_tracked_across_rapid_ring_changes() {
        let (rings, owner, started) = after_joins(3);
        assert_eq!(owner.epoch(), 4);
        let files: Vec<_> = (0..FILES).map(|fileid| FileKey { fsid: 1, fileid }).collect();
        let owned: Vec<_> = files.iter().filter(|file| rings.owner_of(**file) == Some(ME)).collect();
        assert!(owned.len() > 20 && owned.len() < 100, "a quarter");
        assert!(owned.iter().all(|file| rings.owned_since(ME, **file) == Some(started)));
        assert_eq!(rings.former_owners(files[0], Stripe(0)).count(), 3, "each former owner is queried for data");
    }

    #[test]
    fn unmoved_files_stay_valid_while_eight_nodes_join_at_once() {
        let (rings, _, started) = after_joins(8);
        for file in (0..FILES).map(|fileid| FileKey { fsid: 1, fileid }) {
            assert_eq!(rings.has_owned_since(ME, file, started), rings.owner_of(file) == Some(ME));
            assert!(!rings.has_owned_since(ME, file, started - std::time::Duration::from_nanos(1)));
        }
    }

    #[test]
    fn all_files_count_as_moved_if_ring_history_is_exceeded() {
        let (rings, owner, _) = after_joins(20);
        assert_eq!(owner.epoch(), 21);
        let owned = (0..FILES).map(|fileid| FileKey { fsid: 1, fileid });
        assert!(owned.into_iter().all(|file| rings.owned_since(ME, file).is_none()));
    }
}
