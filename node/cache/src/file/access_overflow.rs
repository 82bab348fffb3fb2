//! The access masks of objects that have more users than a cache entry holds. They share part of the metadata memory,
//! and those of cold objects are evicted first.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

/// Few expected lists give the cache few shards, each large enough for a list of thousands of users.
const LISTS_EXPECTED: usize = 128;
/// The memory of an empty list.
const LIST_BYTES: usize = 96;

/// The entries of one object, each with its user's digest, sorted by that.
type List<T> = Arc<[(u64, T)]>;

#[derive(Clone, Debug)]
struct Bytes;

impl<T> quick_cache::Weighter<u64, List<T>> for Bytes {
    fn weight(&self, _: &u64, list: &List<T>) -> u64 {
        (LIST_BYTES + size_of_val(&**list)) as u64
    }
}

#[derive(Debug)]
pub(crate) struct Overflow<T> {
    lists: quick_cache::sync::Cache<u64, List<T>, Bytes>,
    next_id: AtomicU64,
}

impl<T: Copy> Overflow<T> {
    pub(crate) fn new(bytes: u64) -> Arc<Self> {
        let lists = quick_cache::sync::Cache::with_weighter(LISTS_EXPECTED, bytes, Bytes);
        Arc::new(Self { lists, next_id: AtomicU64::new(0) })
    }

    pub(crate) fn set_capacity(&self, bytes: u64) {
        self.lists.set_capacity(bytes);
    }
}

/// One object's list, which is removed on drop.
#[derive(Debug)]
pub(super) struct Spilled<T: Copy> {
    overflow: Arc<Overflow<T>>,
    id: u64,
}

impl<T: Copy> Spilled<T> {
    pub(super) fn new(overflow: &Arc<Overflow<T>>) -> Self {
        Self { overflow: overflow.clone(), id: overflow.next_id.fetch_add(1, Ordering::Relaxed) }
    }

    pub(super) fn get(&self, user: u64) -> Option<T> {
        let list = self.overflow.lists.get(&self.id)?;
        list.binary_search_by_key(&user, |(user, _)| *user).ok().map(|index| list[index].1)
    }

    /// Adds entries, which replace earlier ones of the same users.
    pub(super) fn extend(&self, entries: impl Iterator<Item = (u64, T)>) {
        // Removed first, so that no replaced entry remains if the new list is too long to be admitted.
        let before = self.overflow.lists.remove(&self.id).map(|(_, list)| list).unwrap_or_default();
        let mut list: Vec<_> = entries.chain(before.iter().copied()).collect();
        list.sort_by_key(|(user, _)| *user);
        list.dedup_by_key(|(user, _)| *user);
        self.overflow.lists.insert(self.id, list.into());
    }
}

impl<T: Copy> Drop for Spilled<T> {
    fn drop(&mut self) {
        self.overflow.lists.remove(&self.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_keep_the_newest_entry_of_each_user_within_the_budget() {
        const BUDGET: u64 = 1 << 20;
        let overflow = Overflow::new(BUDGET);
        let lists: Vec<_> = (0..1000).map(|_| Spilled::new(&overflow)).collect();
        for list in &lists {
            list.extend((0..1000).map(|user| (user, "old")));
            list.extend([(7, "new")].into_iter());
            assert_eq!((list.get(7), list.get(1000)), (Some("new"), None));
        }
        assert!((BUDGET / 2..=BUDGET).contains(&overflow.lists.weight()), "{}", overflow.lists.weight());
        drop(lists);
        assert_eq!(overflow.lists.weight(), 0);
    }
}
