//! Obtains attributes that are not newer than a result, although NFSv3 returns post-operation attributes.
//!
//! If the post-operation attributes equal those known before the call, the object did not change, and they describe the
//! result. Otherwise the call is repeated. After [`TRIES`] replies the earlier attributes are returned, which at worst
//! make the data appear older than it is.
//!
//! Cached attributes alone are never returned: they were either received during the same request or confirmed by it.

use forebay_proto::nfs3::{Fattr, NfsTime};
use forebay_vfs::SourceHandle;
use quick_cache::sync::Cache;

/// Number of replies after which the earlier attributes are returned.
const TRIES: u32 = 3;
/// Capacity of the attribute cache. A miss costs one GETATTR.
const CACHE_CAPACITY: usize = 8192;

/// The attributes that identify a version. Size and `mtime` help if the server's clock is coarse.
fn version(fattr: &Fattr) -> (NfsTime, NfsTime, u64) {
    (fattr.changed, fattr.modified, fattr.size)
}

/// Whether both are of one version of an object.
pub(super) fn same_version(one: &Fattr, other: &Fattr) -> bool {
    version(one) == version(other)
}

/// The most recent attributes received for each object.
#[derive(Debug)]
pub(super) struct AttrCache(Cache<SourceHandle, Fattr>);

impl Default for AttrCache {
    fn default() -> Self {
        Self(Cache::new(CACHE_CAPACITY))
    }
}

impl AttrCache {
    /// Records attributes that were just received.
    pub fn insert(&self, handle: &SourceHandle, fattr: &Fattr) {
        self.0.insert(*handle, *fattr);
    }

    /// The most recent attributes of an object.
    pub fn get(&self, handle: &SourceHandle) -> Option<Fattr> {
        self.0.get(handle)
    }
}

#[derive(Debug)]
pub(super) struct PreOpTracker {
    before: Option<Fattr>,
    /// `before` was received during this request, not taken from the cache.
    fresh: bool,
    tries: u32,
}

impl PreOpTracker {
    /// Starts from the cached attributes, if any.
    pub fn new(cached: Option<Fattr>) -> Self {
        Self { before: cached, fresh: false, tries: 0 }
    }

    /// The attributes from before the next call. If `None`, fetch them and pass them to [`Self::set_before`].
    pub fn before(&self) -> Option<Fattr> {
        self.before
    }

    /// Records attributes that were received before the next call.
    pub fn set_before(&mut self, fattr: Fattr) {
        (self.before, self.fresh) = (Some(fattr), true);
    }

    /// Evaluates a reply's post-operation attributes. `unchanged`: all of them match those before. Returns
    /// the attributes to report with the result, or `None` if the call must be repeated.
    pub fn evaluate(&mut self, after: Option<Fattr>, unchanged: bool) -> Option<Fattr> {
        self.tries += 1;
        match after {
            Some(after) if unchanged => Some(after),
            Some(_) if self.fresh && self.tries >= TRIES => self.before,
            Some(after) => {
                self.set_before(after);
                None
            }
            None if self.fresh => self.before,
            None => {
                self.before = None;
                None
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use forebay_proto::nfs3::{DeviceNumbers, FileType};

    use super::*;

    fn at(second: u32) -> Fattr {
        let time = NfsTime { seconds: second, nanoseconds: 0 };
        Fattr {
            kind: FileType::Regular,
            mode: 0,
            links: 1,
            uid: 0,
            gid: 0,
            size: 0,
            used: 0,
            device: DeviceNumbers::default(),
            fsid: 1,
            fileid: 2,
            accessed: time,
            modified: time,
            changed: time,
        }
    }

    /// Simulates replies with the versions in `after`. Returns the reported version and the number of calls.
    fn run(cached: Option<u32>, fetched: u32, after: &[Option<u32>]) -> (u32, usize) {
        let mut pre_op = PreOpTracker::new(cached.map(at));
        for (index, after) in after.iter().enumerate() {
            if pre_op.before().is_none() {
                pre_op.set_before(at(fetched));
            }
            let after = after.map(at);
            let same = after.zip(pre_op.before()).is_some_and(|(after, before)| same_version(&after, &before));
            if let Some(fattr) = pre_op.evaluate(after, same) {
                return (fattr.changed.seconds, index + 1);
            }
        }
        panic!("no result after {after:?}");
    }

    #[test]
    fn unchanged_attributes_need_one_call() {
        assert_eq!(run(Some(5), 0, &[Some(5)]), (5, 1));
        assert_eq!(run(None, 5, &[Some(5)]), (5, 1));
    }

    #[test]
    fn changed_attributes_cause_retries_then_the_older_ones_are_returned() {
        assert_eq!(run(Some(1), 0, &[Some(5), Some(5)]), (5, 2));
        assert_eq!(run(None, 1, &[Some(2), Some(3), Some(4)]), (3, 3));
        assert_eq!(run(Some(0), 0, &[Some(2), Some(3), Some(4), Some(4)]), (3, 3));
    }

    #[test]
    fn cached_attributes_are_never_returned_unconfirmed() {
        // The replies have no attributes, and the cached ones may be old.
        assert_eq!(run(Some(1), 7, &[None, None]), (7, 2));
        assert_eq!(run(None, 7, &[None]), (7, 1));
    }
}
