//! Cached ACCESS results of an object, by user.

use std::{sync::LazyLock, time::Instant};

use forebay_vfs::{AccessMask, Credentials};
use smallvec::SmallVec;

use super::FileState;

/// The maximum number of users whose access masks are cached for one object.
const RIGHTS_MAX: usize = 16;

/// Access masks, each with its user's digest and the time of the request. Most objects have one or two.
pub(super) type Rights = SmallVec<[(u64, AccessMask, Stamp); 2]>;

/// A compact time: seconds since one day before the first stamp of this process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Stamp(u32);

impl Stamp {
    /// Earlier than every other stamp.
    pub const NEVER: Self = Self(0);

    /// Converts an instant, with a resolution of one second.
    pub fn at(moment: Instant) -> Self {
        static BEGUN: LazyLock<Instant> = LazyLock::new(Instant::now);
        const DAY: u64 = 24 * 60 * 60;
        let since = moment.saturating_duration_since(*BEGUN).as_secs() + DAY;
        let before = BEGUN.saturating_duration_since(moment).as_secs();
        Self(u32::try_from(since.saturating_sub(before)).unwrap_or(u32::MAX))
    }
}

impl FileState {
    /// The access mask of the user with this digest, if it was requested at or after `since`. Masks expire even if the
    /// object is unchanged, because only the source knows about changes of group membership.
    pub fn rights(&self, user: u64, since: Stamp) -> Option<AccessMask> {
        let known = self.rights.as_ref()?.iter().find(|(known, _, asked)| *known == user && *asked >= since);
        known.map(|(_, mask, _)| *mask)
    }

    /// Caches a user's access mask, and evicts the oldest if the list is full.
    pub fn set_rights(&mut self, user: u64, mask: AccessMask, asked: Stamp) {
        let rights = self.rights.get_or_insert_default();
        rights.retain(|(known, ..)| *known != user);
        if rights.len() == RIGHTS_MAX {
            rights.remove(0);
        }
        rights.push((user, mask, asked));
    }

    /// Whether the user may search: by the cached access mask or, without one, by a successful lookup.
    pub fn may_search(&self, user: u64, since: Stamp) -> bool {
        if let Some(rights) = self.rights(user, since) {
            return rights.execute;
        }
        let proven = self.more().and_then(|more| more.search_proven);
        proven.is_some_and(|(known, seen)| known == user && seen >= since)
    }
}

/// Hashes a user's credentials. The hash must be of good quality, because two users with one digest share permissions.
pub fn digest(user: &Credentials) -> u64 {
    // Hashed in one call, because setting up a streaming hasher costs more than hashing the IDs.
    let ids = [user.uid, user.gid].into_iter().chain(user.groups.iter().copied());
    let ids: smallvec::SmallVec<[[u8; 4]; 20]> = ids.map(u32::to_be_bytes).collect();
    xxhash_rust::xxh3::xxh3_64(ids.as_flattened())
}
