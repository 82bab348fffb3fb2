//! The tier in memory.
//!
//! Owns: the bytes kept in RAM, and which chunks of a file are among them. Never does: I/O, waiting.
//! Invariant: [`weight_of`] the entries' lengths, summed, is at most the capacity, always.

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use bytes::Bytes;
use forebay_pages::{WORTH, freeze, is_frozen};
use parking_lot::Mutex;
use quick_cache::{DefaultHashBuilder, Lifecycle, OptionsBuilder, Weighter, sync::Cache};
use tokio::sync::Semaphore;

use super::key::{ChunkKey, Held};

/// What an entry costs beside its allocation: two maps' slots.
const ENTRY_OVERHEAD: u64 = 256;

/// Memory that a chunk of so many bytes takes: what it came in is a little longer than it, and the allocator rounds that up.
/// Measured with mimalloc: 1.17 bytes a byte for chunks of 1 MiB.
pub const fn weight_of(length: u64) -> u64 {
    length + length / 6 + ENTRY_OVERHEAD
}

/// A shard must hold many chunks of 1 MiB, or chance would decide what stays.
const SHARD_MIN: u64 = 256 << 20;
const SHARDS_MAX: u64 = 64;
/// Of a shard, what is for chunks that have just come: a full cache must keep what was read ahead until its reader is there, or it would be
/// fetched twice.
const NEW_MIN: u64 = 32 << 20;
/// The share for those is at least the first of these, and however small the cache is at most the second.
const NEW_SHARE: (f64, f64) = (0.03, 0.25);
/// Locks over which files are spread.
const FILE_SHARDS: usize = 64;
/// To freeze a chunk costs about what sending it so many times without a copy saves.
const SENT_BEFORE_FROZEN: usize = 4;

#[derive(Clone, Debug)]
struct Entry {
    bytes: Bytes,
    expires: u64,
    /// Bytes that were sent of it in large pieces; `None` if it is small, or frozen.
    sent: Option<Arc<AtomicUsize>>,
}

#[derive(Clone, Debug)]
struct Weight;

impl Weighter<ChunkKey, Entry> for Weight {
    fn weight(&self, _: &ChunkKey, entry: &Entry) -> u64 {
        weight_of(entry.bytes.len() as u64)
    }
}

/// Collects what a request evicted, so that megabytes are freed after the locks.
#[derive(Clone, Debug)]
struct Collect;

impl Lifecycle<ChunkKey, Entry> for Collect {
    type RequestState = Vec<(ChunkKey, Entry)>;

    fn begin_request(&self) -> Self::RequestState {
        Vec::new()
    }

    fn on_evict(&self, evicted: &mut Self::RequestState, key: ChunkKey, entry: Entry) {
        evicted.push((key, entry));
    }
}

type Versions = Vec<(u64, u32)>;

/// What an insertion pushed out. Hand it to [`Ram::settle`] after other locks are released.
#[derive(Debug)]
#[must_use = "the list of a file's chunks is put right by `settle`"]
pub struct PushedOut(Vec<(ChunkKey, Entry)>);

/// The tier. See the module.
pub struct Ram {
    cache: Cache<ChunkKey, Entry, Weight, DefaultHashBuilder, Collect>,
    files: Vec<Mutex<HashMap<u128, Versions>>>,
    hasher: DefaultHashBuilder,
    capacity: u64,
    clock: fn() -> u64,
    freezing: Arc<Semaphore>,
}

impl std::fmt::Debug for Ram {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Ram").field("capacity", &self.capacity).field("weight", &self.cache.weight()).finish()
    }
}

impl Ram {
    /// A tier of `capacity` bytes; `clock` tells seconds since 1970.
    pub fn new(capacity: u64, clock: fn() -> u64) -> Self {
        let shards = usize::try_from((capacity / SHARD_MIN).clamp(1, SHARDS_MAX)).unwrap_or(1);
        let shards = if shards.is_power_of_two() { shards } else { shards.next_power_of_two() / 2 };
        let new_share = (shards as u64 * NEW_MIN) as f64 / capacity.max(1) as f64;
        let items = usize::try_from(capacity / (256 << 10)).unwrap_or(usize::MAX).max(shards * 32);
        let options = OptionsBuilder::new()
            .shards(shards)
            .estimated_items_capacity(items)
            .hot_allocation(1.0 - new_share.clamp(NEW_SHARE.0, NEW_SHARE.1))
            // Shares are rounded up.
            .weight_capacity(capacity.saturating_sub(shards as u64))
            .build()
            .expect("both capacities are set");
        let hasher = DefaultHashBuilder::default();
        Self {
            cache: Cache::with_options(options, Weight, hasher.clone(), Collect),
            files: (0..FILE_SHARDS).map(|_| Mutex::default()).collect(),
            hasher,
            capacity,
            clock,
            freezing: Arc::new(Semaphore::new(1)),
        }
    }

    fn files(&self, file: u128) -> &Mutex<HashMap<u128, Versions>> {
        &self.files[self.hasher.hash_one(file) as usize % FILE_SHARDS]
    }

    /// The chunk, if it is here and has not expired.
    pub fn find(&self, key: &ChunkKey) -> Option<Bytes> {
        let entry = self.cache.get(key)?;
        if entry.expires != 0 && entry.expires <= (self.clock)() {
            return None;
        }
        Some(entry.bytes)
    }

    /// This part of a chunk goes to a socket. A chunk that does so again and again is to be moved to where that takes no copy: that work, which is for
    /// another thread than a connection's. One chunk at a time; others have their turn when they are sent again.
    pub fn note_sent(self: &Arc<Self>, key: ChunkKey, part: &[u8]) -> Option<impl FnOnce() + use<>> {
        if part.len() < WORTH || is_frozen(part) {
            return None;
        }
        let Entry { bytes, sent, .. } = self.cache.peek(&key)?;
        let sent = sent?;
        if sent.fetch_add(part.len(), Ordering::Relaxed) + part.len() < SENT_BEFORE_FROZEN * bytes.len() {
            return None;
        }
        let (turn, ram) = (self.freezing.clone().try_acquire_owned().ok()?, self.clone());
        // If there is no room it is not tried with every read.
        sent.store(0, Ordering::Relaxed);
        Some(move || {
            ram.freeze(&key);
            drop(turn);
        })
    }

    fn freeze(&self, key: &ChunkKey) {
        let Some(Entry { bytes, expires, sent: Some(sent) }) = self.cache.peek(key) else { return };
        let Some(bytes) = freeze(&bytes) else { return };
        let _no_insertions = self.files(key.file).lock();
        if self.cache.peek(key).and_then(|entry| entry.sent).is_some_and(|now| Arc::ptr_eq(&now, &sent)) {
            // Of the same weight, it pushes nothing out. It fails if it was pushed out itself just now.
            let _ = self.cache.replace(*key, Entry { bytes, expires, sent: None }, true);
        }
    }

    /// Whether it is here, without counting as a use.
    pub fn contains(&self, key: &ChunkKey) -> bool {
        self.cache.peek(key).is_some_and(|entry| entry.expires == 0 || entry.expires > (self.clock)())
    }

    /// Keeps a chunk, in place of one of that name. `expires` is in seconds since 1970.
    pub fn insert(&self, key: ChunkKey, bytes: Bytes, expires: Option<u64>) -> PushedOut {
        let sent = (bytes.len() >= WORTH && !is_frozen(&bytes)).then(Arc::default);
        let entry = Entry { bytes, expires: expires.map_or(0, |at| at.max(1)), sent };
        let mut files = self.files(key.file).lock();
        let pushed_out = PushedOut(self.cache.insert_with_lifecycle(key, entry));
        if self.cache.contains_key(&key) {
            let chunks = files.entry(key.file).or_default();
            if let Err(at) = chunks.binary_search(&(key.version, key.index)) {
                chunks.insert(at, (key.version, key.index));
            }
        }
        pushed_out
    }

    /// Puts the lists of files right after an insertion; says how many chunks were evicted.
    pub fn settle(&self, pushed_out: PushedOut) -> u64 {
        let mut evicted = 0;
        for (key, _) in &pushed_out.0 {
            let mut files = self.files(key.file).lock();
            if !self.cache.contains_key(key) {
                evicted += 1;
                Self::unlist(&mut files, key);
            }
        }
        evicted
    }

    fn unlist(files: &mut HashMap<u128, Versions>, key: &ChunkKey) {
        let Some(chunks) = files.get_mut(&key.file) else { return };
        if let Ok(at) = chunks.binary_search(&(key.version, key.index)) {
            chunks.remove(at);
        }
        if chunks.is_empty() {
            files.remove(&key.file);
        }
    }

    /// Takes a chunk out; its length.
    pub fn remove(&self, key: &ChunkKey) -> Option<u64> {
        let mut files = self.files(key.file).lock();
        let (_, entry) = self.cache.remove(key)?;
        Self::unlist(&mut files, key);
        drop(files);
        Some(entry.bytes.len() as u64)
    }

    /// Takes a file's chunks out, of all versions.
    pub fn remove_file(&self, file: u128) -> Vec<(ChunkKey, u64)> {
        let mut files = self.files(file).lock();
        let chunks = files.remove(&file).unwrap_or_default();
        let mut removed = Vec::with_capacity(chunks.len());
        for (version, index) in chunks {
            let key = ChunkKey { file, version, index };
            if let Some((_, entry)) = self.cache.remove(&key) {
                removed.push((key, entry.bytes.len() as u64));
            }
        }
        removed
    }

    /// Chunks of a version of a file, with their lengths.
    pub fn of_file(&self, file: u128, version: u64) -> Vec<(u32, u32)> {
        let chunks = self.files(file).lock().get(&file).cloned().unwrap_or_default();
        let of_version = chunks.into_iter().filter(|(of, _)| *of == version);
        of_version
            .filter_map(|(_, index)| {
                let entry = self.cache.peek(&ChunkKey { file, version, index })?;
                Some((index, u32::try_from(entry.bytes.len()).ok()?))
            })
            .collect()
    }

    /// All chunks that are here.
    pub fn all(&self) -> Vec<Held> {
        let held = |(key, entry): (ChunkKey, Entry)| {
            let length = u32::try_from(entry.bytes.len()).ok()?;
            Some(Held { key, length, expires: (entry.expires != 0).then_some(entry.expires) })
        };
        self.cache.iter().filter_map(held).collect()
    }

    /// Bytes it accounts for.
    pub fn weight(&self) -> u64 {
        self.cache.weight()
    }

    /// Number of chunks.
    pub fn chunks(&self) -> u64 {
        self.cache.len() as u64
    }

    /// Bytes it may account for.
    pub fn capacity(&self) -> u64 {
        self.capacity
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    static CHUNK: [u8; 1 << 20] = [0; 1 << 20];

    fn put(ram: &Ram, file: u128, index: u32) {
        let key = ChunkKey { file, version: 1, index };
        let pushed_out = ram.insert(key, Bytes::from_static(&CHUNK), None);
        ram.settle(pushed_out);
    }

    #[test]
    fn a_chunk_is_frozen_once_it_has_been_sent_often_in_large_pieces() {
        let (ram, key) = (Arc::new(Ram::new(64 << 20, || 1)), ChunkKey { file: 1, version: 1, index: 0 });
        let content: Bytes = (0..2 * WORTH).map(|at| (at % 251) as u8).collect();
        ram.settle(ram.insert(key, content.clone(), Some(9)));
        let weight = ram.weight();
        assert!((0..1000).all(|_| ram.note_sent(key, &content[..4096]).is_none()));
        for _ in 0..2 * SENT_BEFORE_FROZEN {
            assert!(!is_frozen(&ram.find(&key).unwrap()));
            ram.note_sent(key, &content[WORTH..]).into_iter().for_each(|freeze| freeze());
        }
        assert!(ram.find(&key).is_some_and(|found| is_frozen(&found) && found == content));
        assert_eq!((ram.weight(), ram.all()[0].expires, ram.remove_file(1).len()), (weight, Some(9), 1));
    }

    #[test]
    fn one_chunk_is_frozen_at_a_time_and_none_comes_back_by_it() {
        let ram = Arc::new(Ram::new(64 << 20, || 1));
        let [first, second] = [0, 1].map(|index| ChunkKey { file: 1, version: 1, index });
        (0..2).for_each(|index| put(&ram, 1, index));
        let due = |key| (0..SENT_BEFORE_FROZEN).find_map(|_| ram.note_sent(key, &CHUNK));
        let freeze_first = due(first).unwrap();
        assert!(due(second).is_none());
        ram.remove(&first);
        freeze_first();
        ram.note_sent(second, &CHUNK).unwrap()();
        assert!(ram.find(&first).is_none() && is_frozen(&ram.find(&second).unwrap()));
    }

    /// However full the cache is of what is read all the time.
    #[test]
    fn what_was_read_ahead_is_there_when_its_reader_comes() {
        for mib in [256_u64, 300, 512, 1 << 10, 2 << 10, 5 << 10, 16 << 10, 64 << 10] {
            let ram = Ram::new(mib << 20, || 1);
            let all = u32::try_from((mib << 20) / weight_of(1 << 20)).unwrap() + 100;
            for index in 0..all {
                put(&ram, 0, index);
            }
            for _ in 0..3 {
                (0..all).for_each(|index| drop(ram.find(&ChunkKey { file: 0, version: 1, index })));
            }
            // As many as may be under way at once, of as many files as there are readers.
            let ahead = u32::try_from(mib / 32).unwrap().clamp(4, 64);
            for round in 1..50_u128 {
                let keys: Vec<_> = (0..ahead).map(|at| (round * 64 + u128::from(at / 8), at % 8)).collect();
                keys.iter().for_each(|(file, index)| put(&ram, *file, *index));
                let found = keys
                    .iter()
                    .filter(|(file, index)| ram.find(&ChunkKey { file: *file, version: 1, index: *index }).is_some());
                assert_eq!(found.count(), keys.len(), "with {mib} MiB");
            }
        }
    }
}
