//! How a cache entry changes when a mutation begins and ends.

use std::time::Instant;

use forebay_vfs::FileAttributes;

use super::{FileState, Provenance, ShortAge};
use crate::{dentries::DentryCache, policy::Policy, version::Version};

/// The outcome of a mutation, for [`FileState::end_mutation`].
#[derive(Clone, Copy, Debug)]
pub struct MutationOutcome<'a> {
    /// The post-operation attributes; `None` if they are unknown.
    pub after: Option<&'a FileAttributes>,
    pub began: Instant,
    /// The mutation sequence number at its end.
    pub epoch: u64,
    /// The cached content that is valid for the new version, if any.
    pub carried: Option<CarriedContent>,
    /// No other mutation overlapped with this one.
    pub is_exclusive: bool,
}

/// The content that stays cached across a mutation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CarriedContent {
    /// Everything, under the same version ID, because the mutation changed only attributes.
    Same,
    /// The content that was carried over to this new version ID.
    NewVersion(u64),
}

impl FileState {
    /// Records the start of a mutation, whose sequence number is `ticket`.
    pub fn begin_mutation(&mut self, ticket: u64) {
        self.changing = self.changing.saturating_add(1);
        self.epoch = ticket;
        // Dentries may be carried across the mutation, but a listing no longer shows which names are missing.
        if let Some(dentries) = self.dentries() {
            dentries.clear_listing();
        }
    }

    /// Whether the mutation `ticket` is the only change since the last validation: no other one overlapped with it, and
    /// the pre-operation change attribute `before` equals the cached one.
    pub(crate) fn is_only_mutation(&self, ticket: u64, before: Option<u64>) -> bool {
        self.changing == 1 && self.epoch == ticket && self.asked.is_some() && before == Some(self.attributes.change)
    }

    pub fn end_mutation(&mut self, outcome: MutationOutcome<'_>, nonce: u64, policy: &Policy) {
        let MutationOutcome { after, began, epoch, carried, is_exclusive } = outcome;
        self.changing = self.changing.saturating_sub(1);
        self.set_changed(true);
        self.epoch = epoch;
        (self.grant, self.grant_age) = (0, ShortAge::ZERO);
        let carried_ms = carried.and_then(|_| self.carried_until(began, policy));
        self.carried_ms = carried_ms.unwrap_or(0);
        let version_id = match carried.filter(|_| carried_ms.is_some()) {
            Some(CarriedContent::Same) => self.version_id(),
            Some(CarriedContent::NewVersion(version_id)) => version_id,
            None => {
                self.end_dentries(if carried.is_some() { DentryCache::retire } else { DentryCache::clear });
                self.clear_access();
                nonce
            }
        };
        let inherited = self.inherited_id_after_mutation().inspect(|_| self.carried_ms = 0);
        // The source's clock may hide another machine's write in the same tick as this mutation.
        self.version = Version::tentative(inherited.unwrap_or(version_id));
        self.window = policy.min_timeout(self.attributes.kind);
        self.window_since = began;
        match after {
            Some(after) => {
                if !self.has_permissions_of(after) {
                    self.clear_access();
                }
                self.attributes = after.clone();
                // The order in which the source executed overlapping mutations is unknown.
                self.asked = is_exclusive.then_some(began);
                self.provenance = if is_exclusive { Provenance::Complete } else { Provenance::Overlapped };
            }
            None => self.blurred = true,
        }
        if self.blurred {
            // The post-operation attributes of overlapping mutations may predate the one whose outcome is unknown.
            self.asked = None;
            self.provenance = Provenance::Incomplete;
            self.blurred = self.changing > 0;
        }
    }
}
