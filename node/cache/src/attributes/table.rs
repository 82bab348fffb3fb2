//! The bounded table of cached objects, by key.
//!
//! An entry that is in use is never evicted, because each object must have only one [`CachedFile`].

use std::sync::Arc;

use crate::{CachedFile, key::Key};

/// Exempts entries from eviction while they are referenced outside the table.
#[derive(Clone, Debug)]
struct InUse;

impl quick_cache::Lifecycle<Key, Arc<CachedFile>> for InUse {
    type RequestState = ();

    fn is_pinned(&self, _key: &Key, file: &Arc<CachedFile>) -> bool {
        Arc::strong_count(file) > 1
    }

    fn begin_request(&self) {}

    fn on_evict(&self, _state: &mut (), _key: Key, _file: Arc<CachedFile>) {}
}

type Files =
    quick_cache::sync::Cache<Key, Arc<CachedFile>, quick_cache::UnitWeighter, quick_cache::DefaultHashBuilder, InUse>;

#[derive(Debug)]
pub struct Table(Files);

impl Table {
    /// Creates a table with a capacity of `objects` entries.
    pub fn new(objects: usize) -> Self {
        let hasher = quick_cache::DefaultHashBuilder::default();
        Self(Files::with(objects, objects as u64, quick_cache::UnitWeighter, hasher, InUse))
    }

    pub(crate) fn set_capacity(&self, objects: usize) {
        self.0.set_capacity(objects as u64);
    }

    /// Returns an entry and counts the access for the eviction policy.
    pub fn get(&self, key: u128) -> Option<Arc<CachedFile>> {
        self.0.get(&Key::from(key))
    }

    /// Returns an entry without affecting its eviction.
    pub fn peek(&self, key: u128) -> Option<Arc<CachedFile>> {
        self.0.peek(&Key::from(key))
    }

    pub fn get_or_insert_with(&self, key: u128, new: impl FnOnce() -> CachedFile) -> Arc<CachedFile> {
        let new = || Ok::<_, std::convert::Infallible>(Arc::new(new()));
        let Ok(file) = self.0.get_or_insert_with(&Key::from(key), new);
        file
    }

    pub fn remove(&self, key: u128) {
        self.0.remove(&Key::from(key));
    }

    /// Removes an entry unless it is in use. Returns whether it was removed.
    pub(crate) fn remove_unused(&self, key: u128) -> bool {
        self.0.remove_if(&Key::from(key), |file| Arc::strong_count(file) == 1).is_some()
    }

    pub(crate) fn keys(&self) -> Vec<Key> {
        self.0.iter().map(|(key, _)| key).collect()
    }

    pub fn len(&self) -> usize {
        self.0.len()
    }
}
