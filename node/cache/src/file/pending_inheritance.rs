//! The file owner's record of the versions that have [inherited](crate::inheritance) the data of a stable one.

use std::time::Instant;

use forebay_coherence::Inheritance;
use forebay_vfs::FileAttributes;

use super::FileState;
use crate::policy::version_of;

/// The most versions on record. Overlapping mutations may end in any order, so the latest does not suffice.
const VERSIONS_MAX: usize = 16;

#[derive(Clone, Debug)]
pub(super) struct PendingInheritance {
    /// From the stable version, whose ID the later ones have while they are tentative, to the latest one.
    inheritance: Inheritance,
    /// The versions in between, and the latest.
    versions: Vec<u64>,
    proposed_at: Instant,
    /// The proposals of the write intents that have not been released yet.
    proposals: u16,
}

impl FileState {
    fn pending_inheritance(&self) -> Option<&PendingInheritance> {
        self.cold()?.inheritance.as_deref()
    }

    fn retain_pending(&mut self, keep: impl FnOnce(&mut PendingInheritance) -> bool) {
        if let Some(cold) = &mut self.cold {
            cold.inheritance.take_if(|pending| !keep(pending));
        }
    }

    /// Records the proposal if the mutation in flight has found the cached version, which is stable or on this record.
    pub(crate) fn accept_inheritance(&mut self, proposed: Inheritance, now: Instant) -> bool {
        if self.changing == 0 {
            return false;
        }
        if self.version.is_stable() && self.version_id() == proposed.from {
            let pending = PendingInheritance {
                inheritance: proposed,
                versions: vec![proposed.to],
                proposed_at: now,
                proposals: 1,
            };
            self.cold_mut().inheritance = (proposed.from != proposed.to).then(|| Box::new(pending));
            return proposed.from != proposed.to;
        }
        let pending = self.cold.as_mut().and_then(|cold| cold.inheritance.as_mut());
        let Some(pending) = pending.filter(|pending| pending.versions.contains(&proposed.from)) else { return false };
        if !pending.versions.contains(&proposed.to) {
            pending.versions.drain(..usize::from(pending.versions.len() == VERSIONS_MAX));
            pending.versions.push(proposed.to);
            pending.inheritance.to = proposed.to;
        }
        (pending.proposed_at, pending.proposals) = (now, pending.proposals.saturating_add(1));
        true
    }

    /// Precedes the end of this cache's own mutation. Drops the record unless the mutation has left the data alone, and
    /// the file in one of the recorded versions.
    pub(crate) fn check_inheritance(&mut self, unchanged: Option<u64>) {
        self.retain_pending(|pending| unchanged.is_some_and(|version| pending.versions.contains(&version)));
    }

    /// The same for the release of a write intent. Only a proposal shows that its mutation has left the data alone.
    pub(crate) fn check_inheritance_at_release(&mut self, after: Option<&FileAttributes>) {
        self.retain_pending(|pending| {
            pending.proposals.checked_sub(1).inspect(|left| pending.proposals = *left).is_some()
        });
        self.check_inheritance(after.map(version_of));
    }

    /// Drops the record if it is older than this node's ownership, so that the node may have missed a mutation.
    pub(crate) fn check_inheritance_since(&mut self, owned_since: Option<Instant>) {
        self.retain_pending(|pending| owned_since.is_none_or(|since| pending.proposed_at >= since));
    }

    /// The version ID after a mutation, if an inheritance is pending.
    pub(super) fn inherited_id_after_mutation(&mut self) -> Option<u64> {
        let pending = self.cold.as_mut()?.inheritance.as_mut()?;
        if self.changing == 0 {
            pending.proposals = 0;
        }
        Some(pending.inheritance.from)
    }

    pub(crate) fn has_inherited_id(&self) -> bool {
        self.pending_inheritance().is_some_and(|pending| pending.inheritance.from == self.version_id())
    }

    /// The version ID under which the data of the version with these attributes is cached, if it is on the record.
    pub(super) fn inherited_id(&self, attributes: &FileAttributes) -> Option<u64> {
        self.pending_inheritance()
            .filter(|pending| pending.versions.contains(&version_of(attributes)))
            .map(|pending| pending.inheritance.from)
    }

    /// The inheritance that was proposed at this time, if no mutation has put it in doubt.
    pub(crate) fn confirm_inheritance(&self, proposed_at: Instant) -> Option<Inheritance> {
        self.pending_inheritance()
            .filter(|pending| pending.proposed_at == proposed_at && self.changing == 0)
            .map(|pending| pending.inheritance)
    }
}
