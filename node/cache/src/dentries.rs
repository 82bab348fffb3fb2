//! The compact dentry cache of a directory, and the limit that all directories of a source share.
//!
//! Names are not stored. They are identified by 96 bits of a keyed hash, so clients cannot choose names that collide.
//! The first 64 bits ignore case, so that all spellings of a name can be found.

use std::{
    hash::{BuildHasher, Hasher, RandomState},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicI64, Ordering},
    },
};

use hashbrown::{HashTable, hash_table::Entry};
use siphasher::sip128::{Hasher128, SipHasher13};
use smallvec::SmallVec;

use super::{key::Key, listed_names::ListedNames};

/// Approximate memory of one dentry: its slot in a table that is two thirds full.
pub(crate) const DENTRY_BYTES: u64 = 40;

/// Spellings of one name share a place in the table, so their number bounds the time of a lookup.
const SPELLINGS_MAX: usize = 16;

/// The dentry limit and the hash key that all directories of a source share.
#[derive(Debug)]
pub(crate) struct DentryBudget {
    /// How many more dentries may be cached.
    left: AtomicI64,
    hasher: SipHasher13,
}

impl DentryBudget {
    /// Creates a budget of `names` dentries.
    pub fn new(names: i64) -> Arc<Self> {
        let random = || RandomState::new().build_hasher().finish();
        Arc::new(Self { left: AtomicI64::new(names), hasher: SipHasher13::new_with_keys(random(), random()) })
    }

    /// Raises the limit by `names`, which may be negative.
    pub fn grow(&self, names: i64) {
        self.left.fetch_add(names, Ordering::Relaxed);
    }

    /// How many more dentries may be cached.
    pub(crate) fn left(&self) -> i64 {
        self.left.load(Ordering::Relaxed)
    }

    fn digest(&self, name: &[u8]) -> Digest {
        let hash = |bytes| {
            let mut hasher = self.hasher;
            hasher.write(bytes);
            hasher.finish128()
        };
        let exact = hash(name);
        let lower: SmallVec<[u8; 64]>;
        let folded = if name.iter().any(u8::is_ascii_uppercase) {
            lower = name.iter().map(u8::to_ascii_lowercase).collect();
            hash(&lower)
        } else {
            exact
        };
        Digest([folded.h1 as u32, (folded.h1 >> 32) as u32, exact.h2 as u32])
    }
}

/// The dentries of one directory.
#[derive(Debug)]
pub(crate) struct DentryCache {
    entries: HashTable<Dentry>,
    /// Those that are no longer served. They only say what a mutation may expect.
    retired: HashTable<Dentry>,
    listed: Option<Box<ListedNames>>,
    budget: Arc<DentryBudget>,
    /// Whether the directory is in the queue for the eviction of names, and has been searched since its last turn.
    pub(crate) is_queued: bool,
    is_used: AtomicBool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Digest([u32; 3]);

impl Digest {
    /// The hash for the table.
    fn hash(self) -> u64 {
        u64::from(self.0[0]) << 32 | u64::from(self.0[1])
    }
}

#[derive(Debug)]
struct Dentry {
    digest: Digest,
    /// [`Key::NONE`] for a negative dentry.
    target: Key,
}

impl DentryCache {
    pub fn new(budget: Arc<DentryBudget>) -> Self {
        let (entries, retired) = Default::default();
        Self { entries, retired, listed: None, budget, is_queued: false, is_used: AtomicBool::new(false) }
    }

    pub(crate) fn take_used(&mut self) -> bool {
        std::mem::take(self.is_used.get_mut())
    }

    /// The key that a name resolves to: `None` if it is not cached, `Some(None)` for a negative dentry.
    pub fn get(&self, name: &[u8]) -> Option<Option<u128>> {
        self.is_used.store(true, Ordering::Relaxed);
        if self.entries.is_empty() {
            return None;
        }
        let digest = self.budget.digest(name);
        let dentry = self.entries.find(digest.hash(), |dentry| dentry.digest == digest)?;
        Some((dentry.target != Key::NONE).then(|| dentry.target.into()))
    }

    /// The key that a name resolved to before [`DentryCache::retire`].
    pub(crate) fn get_retired(&self, name: &[u8]) -> Option<u128> {
        let digest = self.budget.digest(name);
        Some(self.retired.find(digest.hash(), |dentry| dentry.digest == digest)?.target.into())
    }

    /// Stops serving all dentries, and keeps the positive ones.
    pub(crate) fn retire(&mut self) {
        self.clear_listing();
        let before = self.entries.len() + self.retired.len();
        for dentry in std::mem::take(&mut self.entries).into_iter().filter(|dentry| dentry.target != Key::NONE) {
            let digest = dentry.digest;
            self.retired.entry(digest.hash(), |it| it.digest == digest, |it| it.digest.hash()).insert(dentry);
        }
        self.budget.grow((before - self.retired.len()) as i64);
    }

    /// Caches a dentry. Returns `false` if it is new and the budget is exhausted.
    pub fn set(&mut self, name: &[u8], target: Option<u128>) -> bool {
        let target = target.map_or(Key::NONE, Key::from);
        let digest = self.budget.digest(name);
        if let Ok(retired) = self.retired.find_entry(digest.hash(), |dentry| dentry.digest == digest) {
            retired.remove();
            self.budget.grow(1);
        }
        let is_spelling = |dentry: &&Dentry| dentry.digest.hash() == digest.hash();
        if self.entries.iter_hash(digest.hash()).filter(is_spelling).count() >= SPELLINGS_MAX {
            self.remove_cases(digest);
        }
        match self.entries.entry(digest.hash(), |dentry| dentry.digest == digest, |dentry| dentry.digest.hash()) {
            Entry::Occupied(mut dentry) => dentry.get_mut().target = target,
            Entry::Vacant(slot) => {
                if self.budget.left.fetch_sub(1, Ordering::Relaxed) <= 0 {
                    self.budget.left.fetch_add(1, Ordering::Relaxed);
                    return false;
                }
                slot.insert(Dentry { digest, target });
            }
        }
        true
    }

    pub fn remove(&mut self, name: &[u8]) {
        let digest = self.budget.digest(name);
        if let Ok(dentry) = self.entries.find_entry(digest.hash(), |dentry| dentry.digest == digest) {
            dentry.remove();
            self.budget.left.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Removes every name that a source could take for this one. Sources fold other characters than ASCII by tables of
    /// their own, so such a name removes all.
    pub(crate) fn remove_spellings(&mut self, name: &[u8]) {
        if name.is_ascii() { self.remove_cases(self.budget.digest(name)) } else { self.clear() }
    }

    fn remove_cases(&mut self, digest: Digest) {
        for table in [&mut self.entries, &mut self.retired] {
            while let Ok(dentry) = table.find_entry(digest.hash(), |dentry| dentry.digest.hash() == digest.hash()) {
                dentry.remove();
                self.budget.grow(1);
            }
        }
    }

    pub(crate) fn listed(&self) -> Option<&ListedNames> {
        self.listed.as_deref()
    }

    /// Changes the listed names, and drops them if the budget does not cover the result.
    pub(crate) fn update_listing(&mut self, update: impl FnOnce(&mut ListedNames)) {
        let before = self.listing_charge();
        update(self.listed.get_or_insert_default());
        let growth = self.listing_charge() - before;
        if self.budget.left.fetch_sub(growth, Ordering::Relaxed) < growth {
            self.clear_listing();
        }
    }

    pub(crate) fn clear_listing(&mut self) {
        self.budget.grow(self.listing_charge());
        self.listed = None;
    }

    /// The memory of the listed names, in dentries.
    fn listing_charge(&self) -> i64 {
        self.listed().map_or(0, |listed| (listed.memory() as u64).div_ceil(DENTRY_BYTES).cast_signed())
    }

    pub fn clear(&mut self) {
        self.clear_listing();
        self.budget.grow((self.entries.len() + self.retired.len()) as i64);
        (self.entries, self.retired) = Default::default();
    }
}

impl Drop for DentryCache {
    fn drop(&mut self) {
        self.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(number: u128) -> Option<u128> {
        Some(number << 64 | number)
    }

    #[test]
    fn dentry_resolves_to_the_latest_value() {
        let mut names = DentryCache::new(DentryBudget::new(10));
        assert_eq!(names.get(b"a"), None);
        assert!(names.set(b"a", key(1)) && names.set(b"b", None) && names.set(b"", key(3)));
        assert_eq!((names.get(b"a"), names.get(b"b"), names.get(b"")), (Some(key(1)), Some(None), Some(key(3))));
        assert!(names.set(b"a", None) && names.set(b"b", key(2)));
        assert_eq!((names.get(b"a"), names.get(b"b")), (Some(None), Some(key(2))));
        names.remove(b"a");
        names.remove(b"never");
        assert_eq!((names.get(b"a"), names.get(b"b"), names.get(b"c")), (None, Some(key(2)), None));
        names.clear();
        assert_eq!(names.get(b"b"), None);
    }

    #[test]
    fn dentry_limit_is_shared_by_all_directories() {
        let budget = DentryBudget::new(3);
        let (mut one, mut other) = (DentryCache::new(budget.clone()), DentryCache::new(budget.clone()));
        assert!(one.set(b"a", key(1)) && one.set(b"b", key(2)) && other.set(b"a", key(3)));
        assert!(!other.set(b"b", key(4)) && other.set(b"a", key(5)), "an existing dentry can always be updated");
        one.remove(b"a");
        assert!(other.set(b"b", key(4)) && !one.set(b"a", key(1)));
        drop(other);
        assert!(one.set(b"a", key(1)) && one.set(b"c", key(1)) && !one.set(b"d", key(1)));
        budget.grow(1);
        assert!(one.set(b"d", key(1)));
    }

    #[test]
    fn dentry_size_matches_its_accounting() {
        // The table's load factor is at most seven eighths, and half of that after it has grown.
        assert_eq!(size_of::<Dentry>(), 24);
        let full = (size_of::<Dentry>() + 1) as f64 * 8.0 / 7.0;
        assert!((full..=2.0 * full).contains(&(DENTRY_BYTES as f64)));
    }
}
