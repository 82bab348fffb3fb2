//! What the source has let each user do with an object: ACCESS results and lookups.

use std::{
    num::NonZeroU64,
    sync::{
        Arc, LazyLock,
        atomic::{AtomicU32, Ordering},
    },
    time::Instant,
};

use forebay_vfs::{AccessMask, Credentials};
use smallvec::SmallVec;

use super::{
    FileState,
    access_overflow::{Overflow, Spilled},
};

/// The maximum number of access masks in the cache entry itself.
const ACCESS_ENTRIES_MAX: usize = 16;

/// An access mask and the time of its request.
type TimedMask = (AccessMask, CoarseTime);
pub(crate) type AccessOverflow = Overflow<TimedMask>;

/// Access masks by user digest. Most objects have one or two.
#[derive(Debug, Default)]
pub(super) struct AccessEntries {
    /// These take precedence over spilled entries.
    recent: SmallVec<[(u64, TimedMask); 2]>,
    spilled: Option<Box<Spilled<TimedMask>>>,
    facts_id: Option<NonZeroU64>,
}

/// The digest under which a user's successful lookup is stored like an access mask, unless it is the last one.
fn searcher(user: u64) -> u64 {
    xxhash_rust::xxh3::xxh3_64_with_seed(&user.to_be_bytes(), 1)
}

/// A compact time: ticks since one day before the first stamp of this process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CoarseTime(u32);

impl CoarseTime {
    /// Earlier than every other stamp.
    pub const NEVER: Self = Self(0);

    /// Converts an instant, with a resolution of an eighth of a second. The range is 17 years.
    pub fn at(instant: Instant) -> Self {
        static START: LazyLock<Instant> = LazyLock::new(Instant::now);
        const TICK_MS: u64 = 125;
        const DAY_MS: u64 = 24 * 60 * 60 * 1000;
        let since = instant.saturating_duration_since(*START).as_millis() as u64 + DAY_MS;
        let before = START.saturating_duration_since(instant).as_millis() as u64;
        Self(u32::try_from(since.saturating_sub(before) / TICK_MS).unwrap_or(u32::MAX))
    }

    /// The first time that is certainly later than `instant`.
    pub(crate) fn after(instant: Instant) -> Self {
        Self(Self::at(instant).0.saturating_add(1))
    }
}

/// A [`CoarseTime`] that only advances, from [`CoarseTime::NEVER`].
#[derive(Debug, Default)]
pub(crate) struct CoarseHorizon(AtomicU32);

impl CoarseHorizon {
    pub(crate) fn advance(&self, to: CoarseTime) {
        self.0.fetch_max(to.0, Ordering::AcqRel);
    }

    #[inline]
    pub(crate) fn get(&self) -> CoarseTime {
        CoarseTime(self.0.load(Ordering::Acquire))
    }
}

impl FileState {
    /// The access mask of the user with this digest, if it was requested at or after `since`. Masks expire even if the
    /// object is unchanged, because only the source knows about changes of group membership.
    pub fn access(&self, user: u64, since: CoarseTime) -> Option<AccessMask> {
        let entries = self.access.as_ref()?;
        let recent = entries.recent.iter().find(|(entry, _)| *entry == user).map(|(_, mask)| *mask);
        let (mask, requested_at) = recent.or_else(|| entries.spilled.as_ref()?.get(user))?;
        (requested_at >= since).then_some(mask)
    }

    /// Caches a user's access mask in the entry itself, and evicts the oldest if that is full.
    pub(crate) fn set_access(&mut self, user: u64, mask: AccessMask, requested_at: CoarseTime) {
        let entries = self.access.get_or_insert_default();
        entries.recent.retain(|(cached_user, _)| *cached_user != user);
        if entries.recent.len() == ACCESS_ENTRIES_MAX {
            entries.recent.remove(0);
            // The evicted mask may have superseded one of these.
            entries.spilled = None;
        }
        entries.recent.push((user, (mask, requested_at)));
    }

    /// As [`FileState::set_access`], but makes room by moving masks to `overflow`.
    pub(crate) fn add_access(&mut self, user: u64, mask: AccessMask, at: CoarseTime, overflow: &Arc<AccessOverflow>) {
        let AccessEntries { recent, spilled, .. } = &mut **self.access.get_or_insert_default();
        if recent.len() == ACCESS_ENTRIES_MAX && recent.iter().all(|(cached_user, _)| *cached_user != user) {
            spilled.get_or_insert_with(|| Box::new(Spilled::new(overflow))).extend(recent.drain(..));
        }
        self.set_access(user, mask, at);
    }

    /// Whether the user may search: by the cached access mask or, without one, by a successful lookup.
    pub fn may_search(&self, user: u64, since: CoarseTime) -> bool {
        if let Some(mask) = self.access(user, since) {
            return mask.execute;
        }
        let Some((last, at)) = self.cold().and_then(|cold| cold.search_proven) else { return false };
        if user == last { at >= since } else { self.access(searcher(user), since).is_some() }
    }

    /// Records that a lookup has proved the user's search permission.
    pub(crate) fn prove_search(&mut self, user: u64, at: CoarseTime, overflow: &Arc<AccessOverflow>) {
        if let Some((other, at)) = self.cold_mut().search_proven.replace((user, at)).filter(|(other, _)| *other != user)
        {
            self.add_access(searcher(other), AccessMask::default(), at, overflow);
        }
    }

    /// The ID under which the object's [facts](crate::facts) are cached, if any are.
    pub(crate) fn facts_id(&self) -> Option<u64> {
        Some(self.access.as_ref()?.facts_id?.get())
    }

    /// As [`FileState::facts_id`]. If there is none, `nonce` becomes it.
    pub(crate) fn facts_id_or(&mut self, nonce: u64) -> u64 {
        self.access.get_or_insert_default().facts_id.get_or_insert(NonZeroU64::MIN | nonce).get()
    }
}

/// Hashes a user's credentials. The hash must be of good quality, because two users with one digest share permissions.
pub fn digest(user: &Credentials) -> u64 {
    // Hashed in one call, because setting up a streaming hasher costs more than hashing the IDs.
    let mut ids = SmallVec::<[[u8; 4]; 20]>::from_slice(&[user.uid.to_be_bytes(), user.gid.to_be_bytes()]);
    user.groups.iter().for_each(|group| ids.push(group.to_be_bytes()));
    xxhash_rust::xxh3::xxh3_64(ids.as_flattened())
}
