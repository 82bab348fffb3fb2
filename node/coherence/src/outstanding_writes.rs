//! Tracks, as a pure state machine, the mutations that this node's clients have in flight to the source.
//!
//! A mutation is visible at the source long before it may be acknowledged. While the file owner has a write intent for
//! it, no node serves the earlier state. Two failures can end that protection early:
//!
//! - The file owner fails and another node takes over. The handoff therefore waits until the source has executed the
//!   mutations that began under former owners.
//! - This node's lease expires and file owners drop its intents. This node therefore does not serve the possible effect
//!   of such a mutation until a file owner has learned of it again.

use ahash::HashMap;
use bytes::Bytes;
use forebay_meta::state::{FileKey, NodeId};

use super::{DRIFT_MS, INTENT_TIMEOUT_MS, Ownership};

#[derive(Clone, Debug)]
struct OutstandingWrite {
    key: FileKey,
    /// The affected names, if the object is a directory.
    names: Vec<Bytes>,
    owner: NodeId,
    since: u64,
    /// The write intent does not expire at the file owner before this time.
    intent_expiry: u64,
    /// The source has replied.
    is_executed: bool,
    /// The object has moved to another file owner since the mutation began.
    moved: bool,
    /// The mutation is orphaned: this node's lease expired, so file owners have dropped its intent.
    is_orphaned: bool,
}

/// The mutations in flight, by sequence number.
#[derive(Clone, Debug, Default)]
pub(super) struct OutstandingWrites(HashMap<u64, OutstandingWrite>);

impl OutstandingWrites {
    /// Records a mutation whose write intent was acquired at `owner`, so that it may go to the source.
    pub(super) fn begin(&mut self, number: u64, (key, names): (FileKey, Vec<Bytes>), owner: NodeId, now: u64) {
        let intent_expiry = 0;
        let write = OutstandingWrite {
            key,
            names,
            owner,
            since: now,
            intent_expiry,
            is_executed: false,
            moved: false,
            is_orphaned: false,
        };
        self.0.insert(number, write);
    }

    /// Sets the intent's expiry, given that it was requested no earlier than `requested_at`.
    pub(super) fn set_expiry(&mut self, number: u64, requested_at: u64) {
        if let Some(write) = self.0.get_mut(&number) {
            write.intent_expiry = requested_at + INTENT_TIMEOUT_MS - DRIFT_MS;
        }
    }

    /// Whether the write intent is still valid, so that the client may get its reply without an RPC to the file owner.
    /// While this node has its lease, no other node takes the file over before this node has seen the new ring.
    pub(super) fn is_valid(&self, number: u64, now: u64) -> bool {
        self.0.get(&number).is_some_and(|write| !write.moved && !write.is_orphaned && now < write.intent_expiry)
    }

    /// Reuses the intent for another mutation. Returns `false` if it is no longer valid.
    pub(super) fn reuse(&mut self, number: u64, now: u64) -> bool {
        let is_valid = self.is_valid(number, now);
        if let Some(write) = self.0.get_mut(&number).filter(|_| is_valid) {
            write.is_executed = false;
        }
        is_valid
    }

    /// Records that the source has executed the mutation, or never will.
    pub(super) fn mark_executed(&mut self, number: u64) {
        if let Some(write) = self.0.get_mut(&number) {
            write.is_executed = true;
        }
    }

    /// Removes a mutation whose end the current file owner has learned of.
    pub(super) fn end(&mut self, number: u64) {
        self.0.remove(&number);
    }

    /// Applies a ring change. `skipped` means that rings were skipped.
    pub(super) fn ring_changed(&mut self, ring: &Ownership, skipped: bool) {
        for write in self.0.values_mut() {
            write.moved |= skipped || (ring.placement)(write.key) != Some(write.owner);
        }
    }

    /// Marks all mutations as orphaned, because the node lease expired.
    pub(super) fn orphan_all(&mut self) {
        self.0.values_mut().for_each(|write| write.is_orphaned = true);
    }

    /// Whether the source has executed all mutations that began under former owners, except those that have expired.
    pub(super) fn is_handoff_ready(&self, now: u64) -> bool {
        !self.0.values().any(|write| write.moved && !write.is_executed && now < write.since + INTENT_TIMEOUT_MS)
    }

    /// Whether the file owner knows of every local mutation that may have affected this object or name at the source.
    pub(super) fn is_known_to_owner(&self, key: FileKey, name: Option<&[u8]>, now: u64) -> bool {
        let touches = |write: &&OutstandingWrite| {
            let has_name = |name: &[u8]| write.names.iter().any(|changed| changed == name);
            write.key == key && name.map_or(write.names.is_empty(), has_name)
        };
        !self.0.values().filter(touches).any(|write| write.is_orphaned || now >= write.since + INTENT_TIMEOUT_MS)
    }
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeSet, sync::Arc};

    use super::{super::Owner, *};

    const ME: NodeId = NodeId(1);
    const OTHER: NodeId = NodeId(2);
    const FILE: FileKey = FileKey { fsid: 0, fileid: 7 };
    const DIR: FileKey = FileKey { fsid: 0, fileid: 8 };

    fn ring(epoch: u64, owner: NodeId) -> Ownership {
        Ownership { epoch, members: BTreeSet::from([ME, owner]), placement: Arc::new(move |_| Some(owner)) }
    }

    /// A member of a converged ring in which the other node owns everything, with a lease until 13 s.
    fn owner() -> Owner {
        let mut owner = Owner::new(ME, 0, 0);
        owner.ring_changed(ring(1, OTHER), &BTreeSet::new());
        owner.renew_lease(10_000, 3_000);
        owner.tick(10_000);
        owner
    }

    #[test]
    fn handoff_waits_for_mutations_registered_at_a_failed_owner() {
        let mut owner = owner();
        owner.begin_write(1, (FILE, Vec::new()), OTHER, 10_000);
        assert!(owner.is_handoff_complete(10_001), "the file owner has the write intent");
        owner.ring_changed(ring(2, ME), &BTreeSet::new());
        assert!(!owner.is_handoff_complete(10_002));
        owner.tick(10_003);
        assert!(!owner.is_converged(), "this node waits for itself too");
        assert!(owner.is_handoff_complete(10_000 + INTENT_TIMEOUT_MS), "the wait is bounded");
        owner.mark_executed(1);
        assert!(owner.is_handoff_complete(10_004));
        owner.tick(10_004);
        assert!(owner.is_converged());
    }

    /// An intent covers one mutation after another, as long as no other node can have become the file owner.
    #[test]
    fn write_intent_is_reusable_until_the_file_owner_may_have_changed() {
        let with_intent = |now| {
            let mut owner = owner();
            owner.begin_write(1, (FILE, Vec::new()), OTHER, now);
            owner.set_intent_start(1, now);
            owner.mark_executed(1);
            owner
        };
        let is_reusable = |owner: &mut Owner, now| (owner.is_intent_valid(1, now), owner.reuse_intent(1, now));
        let mut owner = with_intent(10_000);
        assert_eq!(is_reusable(&mut owner, 12_999), (true, true));
        assert_eq!(
            is_reusable(&mut owner, 13_000),
            (false, false),
            "without a node lease, no peer waits for this node"
        );
        owner.renew_lease(12_500, 3_000);
        assert_eq!(is_reusable(&mut owner, 13_000), (true, true), "the lease never expired");
        owner.renew_lease(15_500, 3_000);
        assert_eq!(
            is_reusable(&mut owner, 15_501),
            (false, false),
            "the lease expired, so file owners dropped the intent"
        );

        let mut owner = with_intent(10_000);
        assert!(owner.reuse_intent(1, 10_001));
        owner.ring_changed(ring(2, ME), &BTreeSet::new());
        assert_eq!(is_reusable(&mut owner, 10_002), (false, false));
        assert!(!owner.is_handoff_complete(10_003), "the second mutation is in flight");
        owner.mark_executed(1);
        assert!(owner.is_handoff_complete(10_004));

        let mut owner = with_intent(10_000);
        for sent in [12_500, 15_000, 17_500, 19_000] {
            owner.renew_lease(sent, 3_000);
        }
        assert_eq!(is_reusable(&mut owner, 10_000 + INTENT_TIMEOUT_MS - DRIFT_MS - 1), (true, true));
        assert_eq!(
            is_reusable(&mut owner, 10_000 + INTENT_TIMEOUT_MS - DRIFT_MS),
            (false, false),
            "the file owner may expire the intent"
        );
    }

    #[test]
    fn orphaned_mutation_blocks_serving_until_it_is_reported_to_the_owner() {
        let mut owner = owner();
        owner.begin_write(1, (FILE, Vec::new()), OTHER, 10_000);
        owner.begin_write(2, (DIR, vec![Bytes::from_static(b"name")]), OTHER, 10_000);
        let exposed = |owner: &Owner, now| {
            let name = |name: &'static [u8]| owner.can_expose(DIR, Some(name), now);
            [owner.can_expose(FILE, None, now), name(b"name"), name(b"other"), owner.can_expose(DIR, None, now)]
        };
        assert_eq!(exposed(&owner, 12_999), [true; 4]);
        assert_eq!(exposed(&owner, 13_000), [false, false, true, true], "the lease has expired");
        owner.renew_lease(12_500, 3_000);
        assert_eq!(exposed(&owner, 13_000), [true; 4], "the lease never expired");
        owner.renew_lease(15_500, 3_000);
        owner.mark_executed(1);
        assert_eq!(
            exposed(&owner, 15_501),
            [false, false, true, true],
            "the lease expired, and file owners have not been notified since"
        );
        owner.end_write(1);
        assert_eq!(exposed(&owner, 15_502), [true, false, true, true]);
        owner.begin_write(3, (FILE, Vec::new()), OTHER, 15_600);
        for sent in [18_000, 20_500, 23_000] {
            owner.renew_lease(sent, 3_000);
        }
        assert!(
            owner.can_expose(FILE, None, 25_599) && !owner.can_expose(FILE, None, 25_600),
            "the intent has timed out"
        );
    }
}
