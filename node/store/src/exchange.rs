//! The exchange of chunks with other nodes: what this node has, what it should pass on first, and what it accepts.

use bytes::Bytes;

use crate::{
    CHUNK_MAX, Cache, ChunkKey, Placement,
    claim::{Claim, StoredChunk},
    hole,
    store::index::{COUNT_MAX, HALF_LIFE},
};

impl Cache {
    pub fn has_store(&self) -> bool {
        !self.stores.is_empty()
    }

    /// Whether a chunk is in a store, or queued for one.
    pub fn is_stored(&self, key: &ChunkKey) -> bool {
        let key = self.inherited.key(key);
        self.stores.running().any(|store| store.contains(&key).is_some())
    }

    /// A cached version of a file that has this chunk, and the chunk's length.
    pub fn any_version(&self, file: u128, index: u32) -> Option<(u64, u32)> {
        let mut stored: Vec<_> = self.stores.running().flat_map(|store| store.versions(file)).collect();
        // The versions of stored names are ordered by age.
        stored.sort_unstable();
        let mut versions = stored.into_iter().rev().chain(self.ram.versions(file));
        versions.find_map(|version| {
            let key = ChunkKey { file, version, index };
            let stored = self.stores.running().find_map(|store| store.length_of(&key));
            Some((self.inherited.latest(file, version), stored.or_else(|| Some(self.ram.peek(&key)?.len() as u32))?))
        })
    }

    /// The stored chunks that `select` accepts, in batches that each take a short time to collect.
    pub fn scan<'a>(
        &'a self,
        select: impl Fn(&StoredChunk) -> bool + Copy + Send + 'a,
    ) -> impl Iterator<Item = Vec<StoredChunk>> + Send + 'a {
        let batches = self.stores.running().flat_map(move |store| store.scan(select));
        batches.map(|mut batch| {
            batch.iter_mut().for_each(|it| it.key.version = self.inherited.latest(it.key.file, it.key.version));
            batch
        })
    }

    /// As [`Cache::scan`] for all stored chunks, the most valuable first. One that is read meanwhile may be missed.
    pub fn by_value(&self) -> impl Iterator<Item = Vec<StoredChunk>> + Send {
        (0..=COUNT_MAX as u8).rev().flat_map(|value| self.scan(move |chunk| chunk.value() == value))
    }

    /// Records whether a chunk has been offered to the node that should have it too. The record is reset when a chunk is
    /// used in a later [`Cache::era`], so that its copy stays as fresh.
    pub fn set_offered(&self, key: &ChunkKey, is_offered: bool) {
        let key = self.inherited.key(key);
        self.stores.running().for_each(|store| store.set_offered(&key, is_offered));
    }

    /// A number that increases whenever a quarter of the stores' capacity has been used.
    pub fn era(&self) -> u32 {
        self.ram.epochs.now() / HALF_LIFE
    }

    /// Reads a chunk that another node is taking. That is no use of it, and does not bring it into RAM.
    pub async fn get_for_transfer(&self, key: &ChunkKey) -> Option<Bytes> {
        let key = self.inherited.key(key);
        if let Some(bytes) = self.ram.peek(&key) {
            return Some(bytes);
        }
        for store in self.stores.in_order(&key) {
            if let Some(bytes) = store.get_unnoticed(key).await {
                return Some(bytes);
            }
        }
        None
    }

    /// Records that another node owns and protects a chunk. Unless it is pinned or hot here, it becomes a spare copy, which
    /// is evicted first.
    pub fn demote(&self, key: &ChunkKey) {
        let key = self.inherited.key(key);
        self.stores.running().for_each(|store| store.demote(&key));
    }

    /// Records that both a chunk and its second copy belong on other nodes. Unless it is pinned, it becomes a spare copy.
    pub fn make_spare(&self, key: &ChunkKey) {
        let key = self.inherited.key(key);
        self.stores.running().for_each(|store| store.make_spare(&key));
    }

    /// Records that a copy has lost its original. It counts as reused again, and is due to be offered.
    pub fn promote(&self, key: &ChunkKey) {
        let key = self.inherited.key(key);
        for store in self.stores.running() {
            // A spare copy is not renewed, so its original may have been used much later.
            store.renew_claim(&key, Claim::Reused { idle: HALF_LIFE as u16 });
            store.set_offered(&key, false);
        }
    }

    /// Whether to fetch a chunk that another node offers. If it is stored already, the claim applies to that.
    pub fn wants(&self, key: &ChunkKey, claim: Claim) -> bool {
        let key = self.inherited.key(key);
        if let Some(store) = self.stores.running().find(|store| store.contains(&key).is_some()) {
            store.renew_claim(&key, claim);
            return false;
        }
        self.stores.home(&key).is_some_and(|it| it.uses_for(claim).is_some())
    }

    /// Writes a chunk that [`Cache::wants`] to a store, and not to RAM. Of the file's other versions it replaces only
    /// copies. Waits while earlier chunks fill the space for transfers in the write queue.
    pub async fn receive(&self, key: ChunkKey, bytes: Bytes, placement: Placement, claim: Claim) {
        let key = self.inherited.key(&key);
        if let Some(store) = self.stores.home(&key).filter(|_| bytes.len() <= CHUNK_MAX)
            && let Some(uses) = store.uses_for(claim)
        {
            // A chunk beyond the pin limit is reported when its file is pinned again.
            let _ = store.insert_as(key, hole::compact(&key, bytes), placement, Some(uses)).await;
        }
    }
}
