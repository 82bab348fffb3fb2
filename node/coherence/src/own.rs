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

use super::{DRIFT_MS, HOLD_MAX_MS, Ring};

#[derive(Clone, Debug)]
struct Change {
    key: FileKey,
    /// The affected names, if the object is a directory.
    names: Vec<Bytes>,
    owner: NodeId,
    since: u64,
    /// The write intent does not expire at the file owner before this time.
    held_until: u64,
    /// The source has replied.
    is_made: bool,
    /// The object has moved to another file owner since the mutation began.
    moved: bool,
    /// The mutation is orphaned: this node's lease expired, so file owners have dropped its intent.
    is_adrift: bool,
}

/// The mutations in flight, by sequence number.
#[derive(Clone, Debug, Default)]
pub(super) struct OwnChanges(HashMap<u64, Change>);

impl OwnChanges {
    /// Records a mutation whose write intent was acquired at `owner`, so that it may go to the source.
    pub(super) fn begin(&mut self, number: u64, (key, names): (FileKey, Vec<Bytes>), owner: NodeId, now: u64) {
        let held_until = 0;
        let change =
            Change { key, names, owner, since: now, held_until, is_made: false, moved: false, is_adrift: false };
        self.0.insert(number, change);
    }

    /// Sets the intent's expiry, given that it was requested no earlier than `asked`.
    pub(super) fn held_since(&mut self, number: u64, asked: u64) {
        if let Some(change) = self.0.get_mut(&number) {
            change.held_until = asked + HOLD_MAX_MS - DRIFT_MS;
        }
    }

    /// Whether the write intent is still valid, so that the client may get its reply without an RPC to the file owner.
    /// While this node has its lease, no other node takes the file over before this node has seen the new ring.
    pub(super) fn is_held(&self, number: u64, now: u64) -> bool {
        self.0.get(&number).is_some_and(|change| !change.moved && !change.is_adrift && now < change.held_until)
    }

    /// Reuses the intent for another mutation. Returns `false` if it is no longer valid.
    pub(super) fn again(&mut self, number: u64, now: u64) -> bool {
        let is_held = self.is_held(number, now);
        if let Some(change) = self.0.get_mut(&number).filter(|_| is_held) {
            change.is_made = false;
        }
        is_held
    }

    /// Records that the source has executed the mutation, or never will.
    pub(super) fn made(&mut self, number: u64) {
        if let Some(change) = self.0.get_mut(&number) {
            change.is_made = true;
        }
    }

    /// Removes a mutation whose end the current file owner has learned of.
    pub(super) fn end(&mut self, number: u64) {
        self.0.remove(&number);
    }

    /// Applies a ring change. `left_out` means that rings were skipped.
    pub(super) fn ring_changed(&mut self, ring: &Ring, left_out: bool) {
        for change in self.0.values_mut() {
            change.moved |= left_out || (ring.placement)(change.key) != Some(change.owner);
        }
    }

    /// Marks all mutations as orphaned, because the node lease expired.
    pub(super) fn lapse(&mut self) {
        self.0.values_mut().for_each(|change| change.is_adrift = true);
    }

    /// Whether the source has executed all mutations that began under former owners, except those that have expired.
    pub(super) fn have_settled(&self, now: u64) -> bool {
        !self.0.values().any(|change| change.moved && !change.is_made && now < change.since + HOLD_MAX_MS)
    }

    /// Whether the file owner knows of every local mutation that may have affected this object or name at the source.
    pub(super) fn are_known(&self, key: FileKey, name: Option<&[u8]>, now: u64) -> bool {
        let touches = |change: &&Change| {
            let is_named = |name: &[u8]| change.names.iter().any(|changed| changed == name);
            change.key == key && name.map_or(change.names.is_empty(), is_named)
        };
        !self.0.values().filter(touches).any(|change| change.is_adrift || now >= change.since + HOLD_MAX_MS)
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

    fn ring(epoch: u64, owner: NodeId) -> Ring {
        Ring { epoch, members: BTreeSet::from([ME, owner]), placement: Arc::new(move |_| Some(owner)) }
    }

    /// A member of a converged ring in which the other node owns everything, with a lease until 13 s.
    fn owner() -> Owner {
        let mut owner = Owner::new(ME, 0, 0);
        owner.ring_changed(ring(1, OTHER), &BTreeSet::new());
        owner.leased(10_000, 3_000);
        owner.tick(10_000);
        owner
    }

    #[test]
    fn handoff_waits_for_mutations_registered_at_a_failed_owner() {
        let mut owner = owner();
        owner.change_goes_out(1, (FILE, Vec::new()), OTHER, 10_000);
        assert!(owner.has_released(10_001), "the file owner has the write intent");
        owner.ring_changed(ring(2, ME), &BTreeSet::new());
        assert!(!owner.has_released(10_002));
        owner.tick(10_003);
        assert!(!owner.is_settled(), "this node waits for itself too");
        assert!(owner.has_released(10_000 + HOLD_MAX_MS), "the wait is bounded");
        owner.change_is_made(1);
        assert!(owner.has_released(10_004));
        owner.tick(10_004);
        assert!(owner.is_settled());
    }

    /// An intent covers one mutation after another, as long as no other node can have become the file owner.
    #[test]
    fn write_intent_is_reusable_until_the_file_owner_may_have_changed() {
        let taken = |now| {
            let mut owner = owner();
            owner.change_goes_out(1, (FILE, Vec::new()), OTHER, now);
            owner.change_is_held_since(1, now);
            owner.change_is_made(1);
            owner
        };
        let serves = |owner: &mut Owner, now| (owner.change_is_held(1, now), owner.change_goes_out_again(1, now));
        let mut owner = taken(10_000);
        assert_eq!(serves(&mut owner, 12_999), (true, true));
        assert_eq!(serves(&mut owner, 13_000), (false, false), "without a node lease, no peer waits for this node");
        owner.leased(12_500, 3_000);
        assert_eq!(serves(&mut owner, 13_000), (true, true), "the lease never expired");
        owner.leased(15_500, 3_000);
        assert_eq!(serves(&mut owner, 15_501), (false, false), "the lease expired, so file owners dropped the intent");

        let mut owner = taken(10_000);
        assert!(owner.change_goes_out_again(1, 10_001));
        owner.ring_changed(ring(2, ME), &BTreeSet::new());
        assert_eq!(serves(&mut owner, 10_002), (false, false));
        assert!(!owner.has_released(10_003), "the second mutation is in flight");
        owner.change_is_made(1);
        assert!(owner.has_released(10_004));

        let mut owner = taken(10_000);
        for sent in [12_500, 15_000, 17_500, 19_000] {
            owner.leased(sent, 3_000);
        }
        assert_eq!(serves(&mut owner, 10_000 + HOLD_MAX_MS - DRIFT_MS - 1), (true, true));
        assert_eq!(
            serves(&mut owner, 10_000 + HOLD_MAX_MS - DRIFT_MS),
            (false, false),
            "the file owner may expire the intent"
        );
    }

    #[test]
    fn orphaned_mutation_blocks_serving_until_it_is_reported_to_the_owner() {
        let mut owner = owner();
        owner.change_goes_out(1, (FILE, Vec::new()), OTHER, 10_000);
        owner.change_goes_out(2, (DIR, vec![Bytes::from_static(b"name")]), OTHER, 10_000);
        let shown = |owner: &Owner, now| {
            let name = |name: &'static [u8]| owner.may_show(DIR, Some(name), now);
            [owner.may_show(FILE, None, now), name(b"name"), name(b"other"), owner.may_show(DIR, None, now)]
        };
        assert_eq!(shown(&owner, 12_999), [true; 4]);
        assert_eq!(shown(&owner, 13_000), [false, false, true, true], "the lease has expired");
        owner.leased(12_500, 3_000);
        assert_eq!(shown(&owner, 13_000), [true; 4], "the lease never expired");
        owner.leased(15_500, 3_000);
        owner.change_is_made(1);
        assert_eq!(
            shown(&owner, 15_501),
            [false, false, true, true],
            "the lease expired, and file owners have not been notified since"
        );
        owner.change_is_known(1);
        assert_eq!(shown(&owner, 15_502), [true, false, true, true]);
        owner.change_goes_out(3, (FILE, Vec::new()), OTHER, 15_600);
        for sent in [18_000, 20_500, 23_000] {
            owner.leased(sent, 3_000);
        }
        assert!(owner.may_show(FILE, None, 25_599) && !owner.may_show(FILE, None, 25_600), "the intent has timed out");
    }
}
