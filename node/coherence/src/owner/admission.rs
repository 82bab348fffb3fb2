//! Admits write intents at the file owner. Concurrent intents on one object share a single mutation of the [`Owner`],
//! and thus one round of invalidations. The mutation ends with its last intent.
//!
//! Invariants: no intent joins a mutation before all grants for the object are invalidated, and at most one intent
//! covers a given name in a directory.

use bytes::Bytes;
use forebay_meta::state::{FileKey, NodeId};

use super::{BeginOutcome, MutationId, Owner, Refusal};

/// Identifies a write intent at the file owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct IntentId(pub u64);

/// A write intent within a mutation.
#[derive(Clone, Debug)]
pub(super) struct Intent {
    id: IntentId,
    names: Vec<Bytes>,
}

/// A request for a write intent.
#[derive(Clone, Debug)]
pub(crate) struct IntentRequest {
    pub writer: NodeId,
    /// The epoch of the ring by which the requester chose this file owner.
    pub epoch: u64,
    pub key: FileKey,
    /// The requester's sequence number for the mutation.
    pub number: u64,
    /// The affected names, if the object is a directory.
    pub names: Vec<Bytes>,
}

/// The result of an [`IntentRequest`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Admission {
    /// The intent is admitted. If it began the mutation, grants may have to be invalidated before it proceeds.
    Admitted { id: IntentId, pending: Option<PendingInvalidation> },
    /// Another intent conflicts, or the file owner is not ready. Retry soon.
    Wait,
    /// This node is not the file owner, or the ring epochs differ.
    Refused(Refusal),
}

/// The grant holders that a mutation waits for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PendingInvalidation {
    pub mutation: MutationId,
    pub holders: Vec<NodeId>,
}

/// Whether an admitted intent may mutate its object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Readiness {
    Ready,
    /// Invalidations are outstanding.
    Invalidating,
    /// The node lease has expired, or another node may have owned the object since the mutation began.
    NotOwner,
}

impl Owner {
    /// Adds a write intent to the object's mutation, which it begins if there is none.
    pub(crate) fn admit_intent(&mut self, request: &IntentRequest, now: u64) -> Admission {
        let (mutation, pending) = match self.mutation_in_flight(request.key) {
            Some(mutation) if !self.can_join(mutation, &request.names, now) => return Admission::Wait,
            Some(_) if request.epoch != self.epoch() => return Admission::Refused(Refusal::StaleRing(self.epoch())),
            Some(mutation) => (mutation, None),
            None => match self.begin(request.writer, request.epoch, request.key, request.number, now) {
                BeginOutcome::Ready(mutation) => (mutation, None),
                BeginOutcome::Recall(mutation, holders) => (mutation, Some(PendingInvalidation { mutation, holders })),
                BeginOutcome::Refused(Refusal::NoLease | Refusal::Settling | Refusal::Busy) => return Admission::Wait,
                BeginOutcome::Refused(refusal) => return Admission::Refused(refusal),
            },
        };
        let id = IntentId(self.next_intent);
        self.next_intent += 1;
        if let Some(mutation) = self.mutations.get_mut(&mutation) {
            mutation.intents.push(Intent { id, names: request.names.clone() });
        }
        Admission::Admitted { id, pending }
    }

    fn can_join(&self, id: MutationId, names: &[Bytes], now: u64) -> bool {
        let overlaps = |intent: &Intent| intent.names.iter().any(|name| names.contains(name));
        self.may_proceed(id, now)
            && self.mutations.get(&id).is_some_and(|mutation| !mutation.intents.iter().any(overlaps))
    }

    /// Whether the intents that were admitted for an object may mutate it now.
    pub(crate) fn readiness(&self, key: FileKey, now: u64) -> Readiness {
        let is_ready = |id: &MutationId| self.mutations.get(id).is_some_and(|mutation| mutation.ready);
        match self.mutation_in_flight(key).filter(is_ready) {
            Some(id) if self.may_proceed(id, now) => Readiness::Ready,
            Some(_) => Readiness::NotOwner,
            None => Readiness::Invalidating,
        }
    }

    /// Removes a write intent. Returns whether this node has owned the object throughout.
    pub(crate) fn remove_intent(&mut self, key: FileKey, intent: IntentId, now: u64) -> bool {
        let Some(id) = self.mutation_in_flight(key) else { return false };
        let Some(mutation) = self.mutations.get_mut(&id) else { return false };
        let Some(index) = mutation.intents.iter().position(|member| member.id == intent) else { return false };
        mutation.intents.swap_remove(index);
        if mutation.intents.is_empty() { self.finish(id, now) } else { self.may_proceed(id, now) }
    }
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeSet, sync::Arc};

    use super::*;
    use crate::{Heartbeat, Ownership};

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

    /// Admits an intent that needs no invalidation.
    fn admit(owner: &mut Owner, names: &[&'static str], now: u64) -> IntentId {
        match owner.admit_intent(&request(names), now) {
            Admission::Admitted { id, pending: None } => id,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn mutations_run_concurrently_unless_they_share_a_name() {
        let mut owner = owner();
        let first = admit(&mut owner, &["a"], 10_001);
        let second = admit(&mut owner, &["b"], 10_002);
        assert_eq!(owner.admit_intent(&request(&["c", "a"]), 10_003), Admission::Wait);
        assert!(!owner.can_serve(KEY, 10_003));
        assert!(owner.remove_intent(KEY, first, 10_004));
        assert!(!owner.remove_intent(KEY, first, 10_004), "it has left");
        let third = admit(&mut owner, &["c", "a"], 10_005);
        assert!(owner.remove_intent(KEY, second, 10_006) && owner.remove_intent(KEY, third, 10_007));
        assert!(owner.can_serve(KEY, 10_008) && owner.mutations.is_empty());
    }

    #[test]
    fn joining_waits_for_invalidation_and_lease_expiry_is_reported() {
        let mut owner = owner();
        let holder = NodeId(2);
        let heartbeat = Heartbeat { from: holder, incarnation: None, epoch: 1 };
        owner.heartbeat(heartbeat, 10_001);
        owner.grant(holder, 1, KEY, 1, 10_002);
        let Admission::Admitted { id: first, pending: Some(pending) } = owner.admit_intent(&request(&[]), 10_003)
        else {
            panic!()
        };
        assert_eq!(pending.holders, [holder]);
        assert_eq!(owner.readiness(KEY, 10_004), Readiness::Invalidating);
        assert_eq!(owner.admit_intent(&request(&[]), 10_004), Admission::Wait);
        assert!(owner.acknowledged(pending.mutation, holder));
        assert_eq!(owner.readiness(KEY, 10_005), Readiness::Ready);
        let second = admit(&mut owner, &[], 10_005);
        assert!(owner.remove_intent(KEY, first, 10_006));
        assert_eq!(owner.readiness(KEY, 99_999), Readiness::NotOwner);
        assert!(!owner.remove_intent(KEY, second, 99_999), "the node lease has expired");
    }
}
