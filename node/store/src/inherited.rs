//! Versions that have inherited the data of an earlier version. Their chunks stay stored under the earlier version's
//! keys, so nothing is copied. The loss of an entry causes misses.
//!
//! A *marker* takes a file's latest entry across restarts. It is a chunk of the earlier version, so it is pinned,
//! superseded and removed with that, and its data is the later version's ID.

use std::sync::OnceLock;

use bytes::Bytes;
use quick_cache::{UnitWeighter, sync::Cache};

use crate::ChunkKey;

/// The index of a marker. A file would need 4 PiB to have such a chunk, whose length then tells it apart.
pub(crate) const MARKER_INDEX: u32 = u32::MAX;
/// The table has one entry for this many bytes of RAM for data, which is about a fiftieth of it.
const RAM_PER_ENTRY: u64 = 8 << 10;

#[derive(Debug)]
pub(crate) struct Inherited {
    /// The stored version, by file and version. Allocated at first use, so that hits take no lock until then.
    stored: OnceLock<Cache<(u128, u64), u64>>,
    /// The latest version that has inherited a stored one.
    latest: OnceLock<Cache<(u128, u64), u64>>,
    pub(crate) entries_max: u64,
}

impl Inherited {
    pub(crate) fn new(ram: u64) -> Self {
        Self { stored: OnceLock::new(), latest: OnceLock::new(), entries_max: (ram / RAM_PER_ENTRY).max(1024) }
    }

    /// Returns the marker of the new entry.
    pub(crate) fn insert(&self, file: u128, version: u64, stored: u64) -> (ChunkKey, Bytes) {
        let new = || Cache::with_weighter(1024, self.entries_max, UnitWeighter);
        self.stored.get_or_init(new).insert((file, version), stored);
        self.latest.get_or_init(new).insert((file, stored), version);
        (ChunkKey { file, version: stored, index: MARKER_INDEX }, Bytes::copy_from_slice(&version.to_le_bytes()))
    }

    pub(crate) fn restore(&self, marker: &ChunkKey, data: &[u8]) {
        if let Ok(version) = data.try_into() {
            self.insert(marker.file, u64::from_le_bytes(version), marker.version);
        }
    }

    /// The version under which other nodes know the chunks of a stored one.
    pub(crate) fn latest(&self, file: u128, stored: u64) -> u64 {
        let latest = self.latest.get().and_then(|table| table.get(&(file, stored)));
        latest.filter(|latest| self.version(file, *latest) == stored).unwrap_or(stored)
    }

    /// The version under which the chunks of `version` are stored.
    #[inline]
    pub(crate) fn version(&self, file: u128, version: u64) -> u64 {
        self.stored.get().and_then(|table| table.get(&(file, version))).unwrap_or(version)
    }

    #[inline]
    pub(crate) fn key(&self, key: &ChunkKey) -> ChunkKey {
        ChunkKey { version: self.version(key.file, key.version), ..*key }
    }
}
