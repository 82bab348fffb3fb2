//! The writer's state machine: the mutations that this node's clients have in flight to the source.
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

/// One node's state as a writer, at any file owner. A mutation is identified by its number from
/// [`GrantHolder::begin_mutation`](super::GrantHolder::begin_mutation).
///
/// Get it from [`Owner::writer`](super::Owner::writer): the handoff waits for the writer, so the owner contains it and
/// notifies it of changes to the node lease and the ring.
#[derive(Clone, Debug, Default)]
pub struct Writer {
    /// The end of the node lease.
    lease_until: u64,
    writes: HashMap<u64, OutstandingWrite>,
}

impl Writer {
    /// Records a mutation whose write intent was acquired at `owner`, so that it may go to the source. `names` are the
    /// affected names, if the object is a directory.
    pub fn begin(&mut self, number: u64, key: FileKey, names: Vec<Bytes>, owner: NodeId, now: u64) {
        let write = OutstandingWrite {
            key,
            names,
            owner,
            since: now,
            intent_expiry: 0,
            is_executed: false,
            moved: false,
            is_orphaned: false,
        };
        self.writes.insert(number, write);
    }

    /// Records that the write intent was requested no earlier than `requested_at`, which determines its expiry.
    pub(crate) fn set_intent_start(&mut self, number: u64, requested_at: u64) {
        if let Some(write) = self.writes.get_mut(&number) {
            write.intent_expiry = requested_at + INTENT_TIMEOUT_MS - DRIFT_MS;
        }
    }

    /// Whether the write intent is still valid, so that the client may get its reply without an RPC to the file owner.
    /// While this node has its lease, no other node takes the file over before this node has seen the new ring.
    pub(crate) fn is_intent_valid(&self, number: u64, now: u64) -> bool {
        let is_valid = |write: &OutstandingWrite| !write.moved && !write.is_orphaned && now < write.intent_expiry;
        self.has_lease(now) && self.writes.get(&number).is_some_and(is_valid)
    }

    /// Reuses the intent for another mutation of the same object. Returns `false` if it is no longer valid.
    pub(crate) fn reuse_intent(&mut self, number: u64, now: u64) -> bool {
        let is_valid = self.is_intent_valid(number, now);
        if let Some(write) = self.writes.get_mut(&number).filter(|_| is_valid) {
            write.is_executed = false;
        }
        is_valid
    }

    /// Records that the source has executed the mutation, or never will.
    pub fn mark_executed(&mut self, number: u64) {
        if let Some(write) = self.writes.get_mut(&number) {
            write.is_executed = true;
        }
    }

    /// Removes a mutation whose end the current file owner has learned of.
    pub fn end(&mut self, number: u64) {
        self.writes.remove(&number);
    }

    /// Applies a ring change. `skipped` means that rings were skipped.
    pub(super) fn ring_changed(&mut self, ring: &Ownership, skipped: bool) {
        for write in self.writes.values_mut() {
            write.moved |= skipped || (ring.placement)(write.key) != Some(write.owner);
        }
    }

    /// Records that a request sent at `sent` has renewed the node lease, which now ends at `until`.
    pub(super) fn lease_renewed(&mut self, sent: u64, until: u64) {
        if !self.has_lease(sent) {
            self.lease_lost();
        }
        self.lease_until = until;
    }

    /// Records that the node lease has ended, which orphans all mutations.
    pub(super) fn lease_lost(&mut self) {
        self.lease_until = 0;
        self.writes.values_mut().for_each(|write| write.is_orphaned = true);
    }

    fn has_lease(&self, now: u64) -> bool {
        now < self.lease_until
    }

    /// Whether the source has executed all mutations that began under former owners, except those that have expired.
    pub(super) fn is_handoff_ready(&self, now: u64) -> bool {
        !self.writes.values().any(|write| write.moved && !write.is_executed && now < write.since + INTENT_TIMEOUT_MS)
    }

    /// Whether the source's state of an object, or of a name in a directory, may be served to this node's clients. It
    /// may not while it could reflect a local mutation whose write intent the file owner has dropped.
    pub fn can_expose(&self, key: FileKey, name: Option<&[u8]>, now: u64) -> bool {
        let touches = |write: &&OutstandingWrite| {
            let has_name = |name: &[u8]| write.names.iter().any(|changed| changed == name);
            write.key == key && name.map_or(write.names.is_empty(), has_name)
        };
        let is_dropped = |write: &OutstandingWrite| {
            !self.has_lease(now) || write.is_orphaned || now >= write.since + INTENT_TIMEOUT_MS
        };
        !self.writes.values().filter(touches).any(is_dropped)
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
        owner.writer_mut().begin(1, FILE, Vec::new(), OTHER, 10_000);
        assert!(owner.is_handoff_complete(10_001), "the file owner has the write intent");
        owner.ring_changed(ring(2, ME), &BTreeSet::new());
        assert!(!owner.is_handoff_complete(10_002));
        owner.tick(10_003);
        assert!(!owner.is_converged(), "this node waits for itself too");
        assert!(owner.is_handoff_complete(10_000 + INTENT_TIMEOUT_MS), "the wait is bounded");
        owner.writer_mut().mark_executed(1);
        assert!(owner.is_handoff_complete(10_004));
        owner.tick(10_004);
        assert!(owner.is_converged());
    }

    /// An intent covers one mutation after another, as long as no other node can have become the file owner.
    #[test]
    fn write_intent_is_reusable_until_the_file_owner_may_have_changed() {
        let with_intent = |now| {
            let mut owner = owner();
            owner.writer_mut().begin(1, FILE, Vec::new(), OTHER, now);
            owner.writer_mut().set_intent_start(1, now);
            owner.writer_mut().mark_executed(1);
            owner
        };
        let is_reusable =
            |owner: &mut Owner, now| (owner.writer().is_intent_valid(1, now), owner.writer_mut().reuse_intent(1, now));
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
        assert!(owner.writer_mut().reuse_intent(1, 10_001));
        owner.ring_changed(ring(2, ME), &BTreeSet::new());
        assert_eq!(is_reusable(&mut owner, 10_002), (false, false));
        assert!(!owner.is_handoff_complete(10_003), "the second mutation is in flight");
        owner.writer_mut().mark_executed(1);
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
    fn lost_lease_orphans_earlier_mutations_only() {
        let mut writer = Writer::default();
        writer.lease_renewed(1_000, 4_000);
        writer.begin(1, FILE, Vec::new(), OTHER, 1_000);
        writer.set_intent_start(1, 1_000);
        assert!(writer.is_intent_valid(1, 1_001) && writer.can_expose(FILE, None, 1_001));
        writer.lease_lost();
        writer.lease_renewed(1_002, 4_002);
        writer.begin(2, DIR, Vec::new(), OTHER, 1_003);
        writer.set_intent_start(2, 1_003);
        assert!(!writer.is_intent_valid(1, 1_004) && !writer.can_expose(FILE, None, 1_004));
        assert!(writer.is_intent_valid(2, 1_004) && writer.can_expose(DIR, None, 1_004));
    }

    #[test]
    fn orphaned_mutation_blocks_serving_until_it_is_reported_to_the_owner() {
        let mut owner = owner();
        owner.writer_mut().begin(1, FILE, Vec::new(), OTHER, 10_000);
        owner.writer_mut().begin(2, DIR, vec![Bytes::from_static(b"name")], OTHER, 10_000);
        let exposed = |owner: &Owner, now| {
            let name = |name: &'static [u8]| owner.writer().can_expose(DIR, Some(name), now);
            [
                owner.writer().can_expose(FILE, None, now),
                name(b"name"),
                name(b"other"),
                owner.writer().can_expose(DIR, None, now),
            ]
        };
        assert_eq!(exposed(&owner, 12_999), [true; 4]);
        assert_eq!(exposed(&owner, 13_000), [false, false, true, true], "the lease has expired");
        owner.renew_lease(12_500, 3_000);
        assert_eq!(exposed(&owner, 13_000), [true; 4], "the lease never expired");
        owner.renew_lease(15_500, 3_000);
        owner.writer_mut().mark_executed(1);
        assert_eq!(
            exposed(&owner, 15_501),
            [false, false, true, true],
            "the lease expired, and file owners have not been notified since"
        );
        owner.writer_mut().end(1);
        assert_eq!(exposed(&owner, 15_502), [true, false, true, true]);
        owner.writer_mut().begin(3, FILE, Vec::new(), OTHER, 15_600);
        for sent in [18_000, 20_500, 23_000] {
            owner.renew_lease(sent, 3_000);
        }
        assert!(
            owner.writer().can_expose(FILE, None, 25_599) && !owner.writer().can_expose(FILE, None, 25_600),
            "the intent has timed out"
        );
    }
}
