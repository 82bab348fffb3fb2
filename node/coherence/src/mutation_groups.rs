//! Groups concurrent write intents on one object into a single mutation of the [`Owner`].
//!
//! This is a pure state machine at the file owner. Invariants: no intent joins a group before all grants for the object
//! are invalidated, and at most one intent covers a given name in a directory.

use ahash::HashMap;
use bytes::Bytes;
use forebay_meta::state::{FileKey, NodeId};

use super::owner::{BeginOutcome, MutationId, Owner, Refusal};

/// Identifies a write intent at the file owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct IntentId(pub u64);

#[derive(Debug)]
struct Group {
    mutation: MutationId,
    is_ready: bool,
    members: Vec<IntentId>,
    names: Vec<(IntentId, Bytes)>,
}

/// A request for a write intent.
#[derive(Clone, Debug)]
pub struct IntentRequest {
    pub writer: NodeId,
    /// The epoch of the ring by which the requester chose this file owner.
    pub epoch: u64,
    pub key: FileKey,
    /// The requester's sequence number for the mutation.
    pub number: u64,
    /// The affected names, if the object is a directory.
    pub names: Vec<Bytes>,
}

/// The result of a [`IntentRequest`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Admission {
    /// The intent is in a group. If nodes are listed, their grants must be invalidated before it may proceed.
    Member(IntentId, Option<(MutationId, Vec<NodeId>)>),
    /// Another intent conflicts, or the file owner is not ready. Retry soon.
    Wait,
    /// This node is not the file owner, or the ring epochs differ.
    Refused(Refusal),
}

#[derive(Debug, Default)]
pub struct MutationGroups {
    by_key: HashMap<FileKey, Group>,
    next: u64,
}

impl MutationGroups {
    /// Starts a group for the object, or joins the existing one.
    pub fn enter(&mut self, owner: &mut Owner, request: &IntentRequest, now: u64) -> Admission {
        let intent = IntentId(self.next + 1);
        if let Some(group) = self.by_key.get_mut(&request.key) {
            let overlaps = group.names.iter().any(|(_, name)| request.names.contains(name));
            if !group.is_ready || overlaps || !owner.may_proceed(group.mutation, now) {
                return Admission::Wait;
            }
            if request.epoch != owner.epoch() {
                return Admission::Refused(Refusal::StaleRing(owner.epoch()));
            }
            self.next = intent.0;
            group.members.push(intent);
            group.names.extend(request.names.iter().map(|name| (intent, name.clone())));
            return Admission::Member(intent, None);
        }
        let (mutation, holders) = match owner.begin(request.writer, request.epoch, request.key, request.number, now) {
            BeginOutcome::Ready(mutation) => (mutation, None),
            BeginOutcome::Recall(mutation, nodes) => (mutation, Some((mutation, nodes))),
            BeginOutcome::Refused(Refusal::NoLease | Refusal::Settling | Refusal::Busy) => return Admission::Wait,
            BeginOutcome::Refused(refusal) => return Admission::Refused(refusal),
        };
        self.next = intent.0;
        let names = request.names.iter().map(|name| (intent, name.clone())).collect();
        self.by_key.insert(request.key, Group { mutation, is_ready: holders.is_none(), members: vec![intent], names });
        Admission::Member(intent, holders)
    }

    /// Marks a group as ready: all grants for its object are invalidated.
    pub fn mark_ready(&mut self, mutation: MutationId) {
        let group = self.by_key.values_mut().find(|group| group.mutation == mutation);
        group.into_iter().for_each(|group| group.is_ready = true);
    }

    /// Whether a member may mutate the object now. Returns `None` while invalidations are outstanding.
    pub fn can_proceed(&self, owner: &Owner, key: FileKey, now: u64) -> Option<bool> {
        let group = self.by_key.get(&key)?;
        group.is_ready.then(|| owner.may_proceed(group.mutation, now))
    }

    /// Removes a member. Returns whether this node has owned the object throughout.
    pub fn leave(&mut self, owner: &mut Owner, key: FileKey, intent: IntentId, now: u64) -> bool {
        let Some(group) = self.by_key.get_mut(&key) else { return false };
        let Some(index) = group.members.iter().position(|member| *member == intent) else { return false };
        group.members.swap_remove(index);
        group.names.retain(|(member, _)| *member != intent);
        let is_valid = group.is_ready && owner.may_proceed(group.mutation, now);
        if !group.members.is_empty() {
            return is_valid;
        }
        let mutation = group.mutation;
        self.by_key.remove(&key);
        owner.finish(mutation, now) && is_valid
    }
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeSet, sync::Arc};

    use super::{super::ownership::Ownership, *};

    const ME: NodeId = NodeId(1);
    const KEY: FileKey = FileKey { fsid: 0, fileid: 7 };

    fn owner() -> Owner {
        let mut owner = Owner::new(ME, 0, 0);
        owner.ring_changed(
            Ownership { epoch: 1, members: BTreeSet::from([ME]), placement: Arc::new(|_| Some(ME)) },
            &BTreeSet::new(),
        );
        owner.renew_lease(10_000, 3_000);
        owner.tick(10_000);
        owner
    }

    fn request(names: &[&'static str]) -> IntentRequest {
        let names = names.iter().map(|name| Bytes::from_static(name.as_bytes())).collect();
        IntentRequest { writer: ME, epoch: 1, key: KEY, number: 1, names }
    }

    #[test]
    fn mutations_run_concurrently_unless_they_share_a_name() {
        let (mut owner, mut groups) = (owner(), MutationGroups::default());
        let Admission::Member(first, None) = groups.enter(&mut owner, &request(&["a"]), 10_001) else { panic!() };
        let Admission::Member(second, None) = groups.enter(&mut owner, &request(&["b"]), 10_002) else { panic!() };
        assert_eq!(groups.enter(&mut owner, &request(&["c", "a"]), 10_003), Admission::Wait);
        assert!(!owner.can_serve(KEY, 10_003));
        assert!(groups.leave(&mut owner, KEY, first, 10_004));
        assert!(!groups.leave(&mut owner, KEY, first, 10_004), "it has left");
        let Admission::Member(third, None) = groups.enter(&mut owner, &request(&["c", "a"]), 10_005) else { panic!() };
        assert!(groups.leave(&mut owner, KEY, second, 10_006) && groups.leave(&mut owner, KEY, third, 10_007));
        assert!(owner.can_serve(KEY, 10_008) && groups.by_key.is_empty());
    }

    #[test]
    fn joining_waits_for_invalidation_and_lease_expiry_is_reported() {
        let (mut owner, mut groups) = (owner(), MutationGroups::default());
        let holder = NodeId(2);
        let heartbeat = super::super::Heartbeat { from: holder, incarnation: None, epoch: 1 };
        owner.heartbeat(heartbeat, 10_001);
        owner.grant(holder, 1, KEY, 1, 10_002);
        let Admission::Member(first, Some((mutation, holders))) = groups.enter(&mut owner, &request(&[]), 10_003)
        else {
            panic!()
        };
        assert_eq!(holders, [holder]);
        assert_eq!(groups.can_proceed(&owner, KEY, 10_004), None);
        assert_eq!(groups.enter(&mut owner, &request(&[]), 10_004), Admission::Wait);
        assert!(owner.acknowledged(mutation, holder));
        groups.mark_ready(mutation);
        assert_eq!(groups.can_proceed(&owner, KEY, 10_005), Some(true));
        let Admission::Member(second, None) = groups.enter(&mut owner, &request(&[]), 10_005) else { panic!() };
        assert!(groups.leave(&mut owner, KEY, first, 10_006));
        assert!(!groups.leave(&mut owner, KEY, second, 99_999), "the node lease has expired");
    }
}
