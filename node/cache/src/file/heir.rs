//! The file owner's record of the versions that have [inherited](crate::inheritance) the data of a stable one.

use std::time::Instant;

use forebay_coherence::Inheritance;
use forebay_vfs::FileAttributes;

use super::FileState;
use crate::policy::version_of;

/// The most versions on record. Overlapping mutations may end in any order, so the latest does not suffice.
const VERSIONS_MAX: usize = 16;

#[derive(Clone, Debug)]
pub(super) struct Heir {
    /// From the stable version, whose ID the heir has while it is tentative, to the latest one.
    inheritance: Inheritance,
    /// The versions in between, and the latest.
    versions: Vec<u64>,
    proposed_at: Instant,
    /// The proposals of the write intents that have not been released yet.
    proposals: u16,
}

impl FileState {
    fn heir(&self) -> Option<&Heir> {
        self.cold()?.heir.as_deref()
    }

    fn retain_heir(&mut self, keep: impl FnOnce(&mut Heir) -> bool) {
        if let Some(cold) = &mut self.cold {
            cold.heir.take_if(|heir| !keep(heir));
        }
    }

    /// Records the proposal if the mutation in flight has found the cached version, which is stable or an heir itself.
    pub(crate) fn accept_heir(&mut self, proposed: Inheritance, now: Instant) -> bool {
        if self.changing == 0 {
            return false;
        }
        if self.version.is_stable() && self.version_id() == proposed.from {
            let heir = Heir { inheritance: proposed, versions: vec![proposed.to], proposed_at: now, proposals: 1 };
            self.cold_mut().heir = (proposed.from != proposed.to).then(|| Box::new(heir));
            return proposed.from != proposed.to;
        }
        let heir = self.cold.as_mut().and_then(|cold| cold.heir.as_mut());
        let Some(heir) = heir.filter(|heir| heir.versions.contains(&proposed.from)) else { return false };
        if !heir.versions.contains(&proposed.to) {
            heir.versions.drain(..usize::from(heir.versions.len() == VERSIONS_MAX));
            heir.versions.push(proposed.to);
            heir.inheritance.to = proposed.to;
        }
        (heir.proposed_at, heir.proposals) = (now, heir.proposals.saturating_add(1));
        true
    }

    /// Precedes the end of this cache's own mutation. Drops the heir unless the mutation has left the data alone, and
    /// the file in one of the heir's versions.
    pub(crate) fn check_heir(&mut self, unchanged: Option<u64>) {
        self.retain_heir(|heir| unchanged.is_some_and(|version| heir.versions.contains(&version)));
    }

    /// The same for the release of a write intent. Only a proposal shows that its mutation has left the data alone.
    pub(crate) fn check_heir_at_release(&mut self, after: Option<&FileAttributes>) {
        self.retain_heir(|heir| heir.proposals.checked_sub(1).inspect(|left| heir.proposals = *left).is_some());
        self.check_heir(after.map(version_of));
    }

    /// Drops the heir if it is older than this node's ownership, so that the node may have missed a mutation.
    pub(crate) fn check_heir_since(&mut self, owned_since: Option<Instant>) {
        self.retain_heir(|heir| owned_since.is_none_or(|since| heir.proposed_at >= since));
    }

    /// The version ID after a mutation, if there is an heir.
    pub(super) fn heir_id_after_mutation(&mut self) -> Option<u64> {
        let heir = self.cold.as_mut()?.heir.as_mut()?;
        if self.changing == 0 {
            heir.proposals = 0;
        }
        Some(heir.inheritance.from)
    }

    pub(crate) fn is_heir(&self) -> bool {
        self.heir().is_some_and(|heir| heir.inheritance.from == self.version_id())
    }

    /// The version ID under which the data of the version with these attributes is cached, if it is an heir.
    pub(super) fn inherited_id(&self, attributes: &FileAttributes) -> Option<u64> {
        self.heir().filter(|heir| heir.versions.contains(&version_of(attributes))).map(|heir| heir.inheritance.from)
    }

    /// The inheritance that was proposed at this time, if no mutation has put it in doubt.
    pub(crate) fn confirm_heir(&self, proposed_at: Instant) -> Option<Inheritance> {
        self.heir().filter(|heir| heir.proposed_at == proposed_at && self.changing == 0).map(|heir| heir.inheritance)
    }
}
