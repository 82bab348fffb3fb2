//! Groups concurrent write intents on one object into a single mutation of the [`Owner`].
//!
//! This is a pure state machine at the file owner. Invariants: no intent joins a group before all grants for the object
//! are invalidated, and at most one intent covers a given name in a directory.

use ahash::HashMap;
use bytes::Bytes;
use forebay_meta::state::{FileKey, NodeId};

use super::owner::{Begun, MutationId, Owner, Refusal};

/// Identifies a write intent at the file owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct HoldId(pub u64);

#[derive(Debug)]
struct Group {
    mutation: MutationId,
    is_ready: bool,
    members: Vec<HoldId>,
    names: Vec<(HoldId, Bytes)>,
}

/// A request for a write intent.
#[derive(Clone, Debug)]
pub struct HoldRequest {
    pub by: NodeId,
    /// The epoch of the ring by which the requester chose this file owner.
    pub epoch: u64,
    pub key: FileKey,
    /// The requester's sequence number for the mutation.
    pub number: u64,
    /// The affected names, if the object is a directory.
    pub names: Vec<Bytes>,
}

/// The result of a [`HoldRequest`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Entered {
    /// The intent is in a group. If nodes are listed, their grants must be invalidated before it may proceed.
    Member(HoldId, Option<(MutationId, Vec<NodeId>)>),
    /// Another intent conflicts, or the file owner is not ready. Retry soon.
    Wait,
    /// This node is not the file owner, or the ring epochs differ.
    Refused(Refusal),
}

#[derive(Debug, Default)]
pub struct Groups {
    by_key: HashMap<FileKey, Group>,
    next: u64,
}

impl Groups {
    /// Starts a group for the object, or joins the existing one.
    pub fn enter(&mut self, owner: &mut Owner, request: &HoldRequest, now: u64) -> Entered {
        let hold = HoldId(self.next + 1);
        if let Some(group) = self.by_key.get_mut(&request.key) {
            let overlaps = group.names.iter().any(|(_, name)| request.names.contains(name));
            if !group.is_ready || overlaps || !owner.may_proceed(group.mutation, now) {
                return Entered::Wait;
            }
            if request.epoch != owner.epoch() {
                return Entered::Refused(Refusal::StaleRing(owner.epoch()));
            }
            self.next = hold.0;
            group.members.push(hold);
            group.names.extend(request.names.iter().map(|name| (hold, name.clone())));
            return Entered::Member(hold, None);
        }
        let (mutation, recall) = match owner.begin(request.by, request.epoch, request.key, request.number, now) {
            Begun::Ready(mutation) => (mutation, None),
            Begun::Recall(mutation, nodes) => (mutation, Some((mutation, nodes))),
            Begun::Refused(Refusal::NoLease | Refusal::Settling | Refusal::Busy) => return Entered::Wait,
            Begun::Refused(refusal) => return Entered::Refused(refusal),
        };
        self.next = hold.0;
        let names = request.names.iter().map(|name| (hold, name.clone())).collect();
        self.by_key.insert(request.key, Group { mutation, is_ready: recall.is_none(), members: vec![hold], names });
        Entered::Member(hold, recall)
    }

    /// Marks a group as ready: all grants for its object are invalidated.
    pub fn ready(&mut self, mutation: MutationId) {
        let group = self.by_key.values_mut().find(|group| group.mutation == mutation);
        group.into_iter().for_each(|group| group.is_ready = true);
    }

    /// Whether a member may mutate the object now. Returns `None` while invalidations are outstanding.
    pub fn may_proceed(&self, owner: &Owner, key: FileKey, now: u64) -> Option<bool> {
        let group = self.by_key.get(&key)?;
        group.is_ready.then(|| owner.may_proceed(group.mutation, now))
    }

    /// Removes a member. Returns whether this node has owned the object throughout.
    pub fn leave(&mut self, owner: &mut Owner, key: FileKey, hold: HoldId, now: u64) -> bool {
        let Some(group) = self.by_key.get_mut(&key) else { return false };
        let Some(place) = group.members.iter().position(|member| *member == hold) else { return false };
        group.members.swap_remove(place);
        group.names.retain(|(member, _)| *member != hold);
        let good = group.is_ready && owner.may_proceed(group.mutation, now);
        if !group.members.is_empty() {
            return good;
        }
        let mutation = group.mutation;
        self.by_key.remove(&key);
        owner.finish(mutation, now) && good
    }
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeSet, sync::Arc};

    use super::{super::ring::Ring, *};

    const ME: NodeId = NodeId(1);
    const KEY: FileKey = FileKey { fsid: 0, fileid: 7 };

    fn owner() -> Owner {
        let mut owner = Owner::new(ME, 0, 0);
        owner.ring_changed(
            Ring { epoch: 1, members: BTreeSet::from([ME]), placement: Arc::new(|_| Some(ME)) },
            &BTreeSet::new(),
        );
        owner.leased(10_000, 3_000);
        owner.tick(10_000);
        owner
    }

    fn request(names: &[&'static str]) -> HoldRequest {
        let names = names.iter().map(|name| Bytes::from_static(name.as_bytes())).collect();
        HoldRequest { by: ME, epoch: 1, key: KEY, number: 1, names }
    }

    #[test]
    fn mutations_run_concurrently_unless_they_share_a_name() {
        let (mut owner, mut groups) = (owner(), Groups::default());
        let Entered::Member(first, None) = groups.enter(&mut owner, &request(&["a"]), 10_001) else { panic!() };
        let Entered::Member(second, None) = groups.enter(&mut owner, &request(&["b"]), 10_002) else { panic!() };
        assert_eq!(groups.enter(&mut owner, &request(&["c", "a"]), 10_003), Entered::Wait);
        assert!(!owner.may_tell(KEY, 10_003));
        assert!(groups.leave(&mut owner, KEY, first, 10_004));
        assert!(!groups.leave(&mut owner, KEY, first, 10_004), "it has left");
        let Entered::Member(third, None) = groups.enter(&mut owner, &request(&["c", "a"]), 10_005) else { panic!() };
        assert!(groups.leave(&mut owner, KEY, second, 10_006) && groups.leave(&mut owner, KEY, third, 10_007));
        assert!(owner.may_tell(KEY, 10_008) && groups.by_key.is_empty());
    }

    #[test]
    fn joining_waits_for_invalidation_and_lease_expiry_is_reported() {
        let (mut owner, mut groups) = (owner(), Groups::default());
        let holder = NodeId(2);
        let heartbeat = super::super::Heartbeat { from: holder, incarnation: None, epoch: 1 };
        owner.heartbeat(heartbeat, 10_001);
        owner.grant(holder, 1, KEY, 1, 10_002);
        let Entered::Member(first, Some((mutation, recall))) = groups.enter(&mut owner, &request(&[]), 10_003) else {
            panic!()
        };
        assert_eq!(recall, [holder]);
        assert_eq!(groups.may_proceed(&owner, KEY, 10_004), None);
        assert_eq!(groups.enter(&mut owner, &request(&[]), 10_004), Entered::Wait);
        assert!(owner.acknowledged(mutation, holder));
        groups.ready(mutation);
        assert_eq!(groups.may_proceed(&owner, KEY, 10_005), Some(true));
        let Entered::Member(second, None) = groups.enter(&mut owner, &request(&[]), 10_005) else { panic!() };
        assert!(groups.leave(&mut owner, KEY, first, 10_006));
        assert!(!groups.leave(&mut owner, KEY, second, 99_999), "the node lease has expired");
    }
}
