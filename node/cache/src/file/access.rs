//! Cached ACCESS results of an object, by user.

use std::{sync::LazyLock, time::Instant};

use forebay_vfs::{AccessMask, Credentials};
use smallvec::SmallVec;

use super::FileState;

/// The maximum number of users whose access masks are cached for one object.
const ACCESS_ENTRIES_MAX: usize = 16;

/// Access masks, each with its user's digest and the time of the request. Most objects have one or two.
pub(super) type AccessEntries = SmallVec<[(u64, AccessMask, CoarseTime); 2]>;

/// A compact time: seconds since one day before the first stamp of this process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CoarseTime(u32);

impl CoarseTime {
    /// Earlier than every other stamp.
    pub const NEVER: Self = Self(0);

    /// Converts an instant, with a resolution of one second.
    pub fn at(instant: Instant) -> Self {
        static START: LazyLock<Instant> = LazyLock::new(Instant::now);
        const DAY: u64 = 24 * 60 * 60;
        let since = instant.saturating_duration_since(*START).as_secs() + DAY;
        let before = START.saturating_duration_since(instant).as_secs();
        Self(u32::try_from(since.saturating_sub(before)).unwrap_or(u32::MAX))
    }
}

impl FileState {
    /// The access mask of the user with this digest, if it was requested at or after `since`. Masks expire even if the
    /// object is unchanged, because only the source knows about changes of group membership.
    pub fn access(&self, user: u64, since: CoarseTime) -> Option<AccessMask> {
        let entry =
            self.access.as_ref()?.iter().find(|(entry, _, requested_at)| *entry == user && *requested_at >= since);
        entry.map(|(_, mask, _)| *mask)
    }

    /// Caches a user's access mask, and evicts the oldest if the list is full.
    pub fn set_access(&mut self, user: u64, mask: AccessMask, requested_at: CoarseTime) {
        let entries = self.access.get_or_insert_default();
        entries.retain(|(cached_user, ..)| *cached_user != user);
        if entries.len() == ACCESS_ENTRIES_MAX {
            entries.remove(0);
        }
        entries.push((user, mask, requested_at));
    }

    /// Whether the user may search: by the cached access mask or, without one, by a successful lookup.
    pub fn may_search(&self, user: u64, since: CoarseTime) -> bool {
        if let Some(mask) = self.access(user, since) {
            return mask.execute;
        }
        let proven = self.cold().and_then(|cold| cold.search_proven);
        proven.is_some_and(|(cached_user, proven_at)| cached_user == user && proven_at >= since)
    }
}

/// Hashes a user's credentials. The hash must be of good quality, because two users with one digest share permissions.
pub fn digest(user: &Credentials) -> u64 {
    // Hashed in one call, because setting up a streaming hasher costs more than hashing the IDs.
    let ids = [user.uid, user.gid].into_iter().chain(user.groups.iter().copied());
    let ids: smallvec::SmallVec<[[u8; 4]; 20]> = ids.map(u32::to_be_bytes).collect();
    xxhash_rust::xxh3::xxh3_64(ids.as_flattened())
}
