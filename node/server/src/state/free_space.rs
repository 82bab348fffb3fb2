//! Briefly cached free space and quotas, for the space limits of write delegations.

use ahash::HashMap;
use parking_lot::Mutex;

use super::Now;

/// How long an answer of the source is used.
const VALID_MS: u64 = 5_000;

/// Free bytes of file systems, by their indices.
#[derive(Debug, Default)]
pub struct FreeSpaceCache(Mutex<HashMap<u32, (Now, u64)>>);

impl FreeSpaceCache {
    /// Returns the cached free space, or `None` if the source must be asked.
    pub fn free(&self, fsid: u32, now: Now) -> Option<u64> {
        self.0.lock().get(&fsid).filter(|(at, _)| now.since(*at) < VALID_MS).map(|(_, free)| *free)
    }

    pub fn insert(&self, fsid: u32, free: u64, now: Now) {
        self.0.lock().insert(fsid, (now, free));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cached_free_space_expires() {
        let cache = FreeSpaceCache::default();
        cache.insert(1, 77, Now(10));
        assert_eq!(cache.free(1, Now(10 + VALID_MS - 1)), Some(77));
        assert_eq!((cache.free(1, Now(10 + VALID_MS)), cache.free(2, Now(10))), (None, None));
    }
}

/// How long a user gets no space promised after the source has refused a write for lack of it.
const EXHAUSTED_MS: u64 = 60_000;
/// The table size from which expired entries are pruned.
const PRUNE_AT: usize = 4_096;

/// An fsid index, a uid and a gid.
pub(crate) type QuotaKey = (u32, u32, u32);

/// Recent answers about quotas, and recent refusals.
#[derive(Debug, Default)]
pub(crate) struct Quotas {
    available: Mutex<HashMap<QuotaKey, (Now, u64)>>,
    /// By file system index and uid.
    exhausted: Mutex<HashMap<(u32, u32), Now>>,
}

impl Quotas {
    pub(crate) fn available(&self, key: QuotaKey, now: Now) -> Option<u64> {
        self.available.lock().get(&key).filter(|(at, _)| now.since(*at) < VALID_MS).map(|(_, bytes)| *bytes)
    }

    pub(crate) fn set_available(&self, key: QuotaKey, bytes: u64, now: Now) {
        let mut available = self.available.lock();
        if available.len() >= PRUNE_AT {
            available.retain(|_, (at, _)| now.since(*at) < VALID_MS);
        }
        available.insert(key, (now, bytes));
    }

    pub(crate) fn is_exhausted(&self, fsid: u32, uid: u32, now: Now) -> bool {
        self.exhausted.lock().get(&(fsid, uid)).is_some_and(|at| now.since(*at) < EXHAUSTED_MS)
    }

    /// Records a refusal. Returns whether it is the first for a while.
    pub(crate) fn set_exhausted(&self, fsid: u32, uid: u32, now: Now) -> bool {
        let mut exhausted = self.exhausted.lock();
        exhausted.retain(|_, at| now.since(*at) < EXHAUSTED_MS);
        exhausted.insert((fsid, uid), now).is_none()
    }
}
