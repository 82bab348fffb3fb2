//! The RAM tier: a weighted cache of chunks, and a list of the cached chunks of each file. It performs no I/O.
//!
//! The sum of [`weight`] over all entries never exceeds the capacity. Unread chunks have a budget beside it.

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
    },
};

use bytes::Bytes;
use forebay_pages::{ZERO_COPY_MIN, freeze, is_frozen};
use parking_lot::{Mutex, MutexGuard};
use quick_cache::{DefaultHashBuilder, Lifecycle, OptionsBuilder, Weighter, sync::Cache};
use tokio::sync::Semaphore;

use super::{
    epochs::{Epochs, REUSE_AFTER},
    hole::is_hole,
    key::{ChunkKey, Fill, Placement, ResidentChunk},
    unread::{Filter, Unread},
    weight::weight,
};

/// Minimum shard size. A shard must hold many 1 MiB chunks, or eviction would be close to random.
const SHARD_MIN: u64 = 256 << 20;
const SHARDS_MAX: u64 = 64;
/// Bytes of each shard reserved for newly inserted (cold) chunks. Even a full cache must retain a chunk until all its
/// parts are read, or it would be fetched twice.
const NEW_MIN: u64 = 32 << 20;
/// Lower and upper bound of the fraction of the cache that is reserved for new chunks.
const NEW_SHARE: (f64, f64) = (0.03, 0.25);
/// Unread chunks may take `1 / UNREAD_SHARE` of the capacity in addition, and at least the minimum.
const UNREAD_SHARE: u64 = 10;
const UNREAD_MIN: u64 = 8 << 20;
/// The stores' indexes take their memory from the tier in steps of `1 / OVERHEAD_STEPS` of it, or of the minimum. They
/// leave it a quarter.
const OVERHEAD_STEPS: u64 = 64;
const OVERHEAD_STEP_MIN: u64 = 1 << 20;
/// Number of lock shards for the per-file chunk lists.
const FILE_SHARDS: usize = 64;
/// The tier is weighed again once `1 / WEIGHING_STEPS` of it has been inserted or removed. That locks all of its shards.
const WEIGHING_STEPS: u64 = 1_024;
/// A chunk is frozen after it has been sent this many times. Freezing costs about what that many zero-copy sends save.
const SENT_BEFORE_FROZEN: usize = 4;

/// This many hits are reported as [`Notice::Reread`], each this many seconds after the use before it.
const REREADS: u8 = 2;
const REREAD_AFTER_SECONDS: u64 = 2;

#[derive(Clone, Debug)]
struct Entry {
    bytes: Bytes,
    expires: u64,
    /// Bytes of this chunk sent in large pieces; `None` if it is too small to freeze, or already frozen.
    sent: Option<Arc<AtomicUsize>>,
    /// The epoch of its insertion, or of the last hit that was reported as [`Notice::Reused`].
    epoch: u32,
    /// The remaining hits to report as [`Notice::Reread`], and the earliest time for the next.
    rereads: u8,
    reread_at: u64,
    /// It was prefetched, and no client has read it yet.
    is_unread: bool,
}

/// What a hit means for the NVMe store.
#[derive(Debug)]
pub(crate) enum Notice {
    Nothing,
    /// A later use within the same epochs, which in a large store last for hours.
    Reread,
    Reused,
    /// The first read of a prefetched chunk, which has evicted these entries.
    FirstRead(Placement, Evicted),
}

#[derive(Clone, Debug)]
struct Weight;

impl Weighter<ChunkKey, Entry> for Weight {
    fn weight(&self, _: &ChunkKey, entry: &Entry) -> u64 {
        weight(&entry.bytes)
    }
}

/// Collects evicted entries, so that their memory is freed after the locks are released.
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

/// The entries that an insertion evicted. Pass them to [`Ram::finish_eviction`] after releasing other locks.
#[derive(Debug)]
#[must_use = "pass this to `finish_eviction` to update the files' chunk lists"]
pub struct Evicted(Vec<(ChunkKey, Entry)>);

/// The memory of the stores' indexes.
#[derive(Default)]
struct Overheads {
    by_store: HashMap<usize, u64>,
    /// The part of the tier's capacity that they have taken.
    taken: u64,
}

/// The RAM tier.
pub struct Ram {
    cache: Cache<ChunkKey, Entry, Weight, DefaultHashBuilder, Collect>,
    files: Vec<Mutex<HashMap<u128, Versions>>>,
    hasher: DefaultHashBuilder,
    capacity: u64,
    clock: fn() -> u64,
    freezing: Arc<Semaphore>,
    /// Locked after a shard of `files`.
    unread: Mutex<Unread>,
    unread_filter: Filter,
    is_full: AtomicBool,
    /// The weight that was inserted or removed since `is_full` was set.
    unweighed: AtomicU64,
    overheads: Mutex<Overheads>,
    pub(crate) epochs: Epochs,
}

impl std::fmt::Debug for Ram {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Ram").field("capacity", &self.capacity).field("weight", &self.cache.weight()).finish()
    }
}

pub(crate) fn gains_from_freezing(bytes: &[u8]) -> bool {
    bytes.len() >= ZERO_COPY_MIN && !is_frozen(bytes) && !is_hole(bytes)
}

impl Ram {
    /// Creates a tier of `capacity` bytes. `clock` returns Unix seconds.
    pub fn new(capacity: u64, clock: fn() -> u64) -> Self {
        let shards = usize::try_from((capacity / SHARD_MIN).clamp(1, SHARDS_MAX)).unwrap_or(1);
        let shards = if shards.is_power_of_two() { shards } else { shards.next_power_of_two() / 2 };
        let new_share = (shards as u64 * NEW_MIN) as f64 / capacity.max(1) as f64;
        let items = usize::try_from(capacity / (256 << 10)).unwrap_or(usize::MAX).max(shards * 32);
        let options = OptionsBuilder::new()
            .shards(shards)
            .estimated_items_capacity(items)
            .hot_allocation(1.0 - new_share.clamp(NEW_SHARE.0, NEW_SHARE.1))
            // Each shard's capacity is rounded up, so leave a margin.
            .weight_capacity(capacity.saturating_sub(shards as u64))
            .build()
            .expect("both capacities are set");
        let (hasher, unread) = (DefaultHashBuilder::default(), Unread::new((capacity / UNREAD_SHARE).max(UNREAD_MIN)));
        Self {
            cache: Cache::with_options(options, Weight, hasher.clone(), Collect),
            files: (0..FILE_SHARDS).map(|_| Mutex::default()).collect(),
            hasher,
            capacity,
            clock,
            freezing: Arc::new(Semaphore::new(1)),
            unread_filter: unread.filter.clone(),
            unread: Mutex::new(unread),
            is_full: AtomicBool::new(capacity == 0),
            unweighed: AtomicU64::new(0),
            overheads: Mutex::default(),
            epochs: Epochs::default(),
        }
    }

    fn files(&self, file: u128) -> &Mutex<HashMap<u128, Versions>> {
        &self.files[self.hasher.hash_one(file) as usize % FILE_SHARDS]
    }

    /// The unread chunks, unless none belongs to the key's chunk. The file's shard must be locked.
    fn unread_near(&self, key: &ChunkKey) -> Option<MutexGuard<'_, Unread>> {
        self.unread_filter.may_have(key).then(|| self.unread.lock())
    }

    /// Records that about this weight was inserted or removed.
    fn reweigh(&self, weight: u64) {
        if self.unweighed.fetch_add(weight, Ordering::Relaxed) + weight >= self.capacity / WEIGHING_STEPS {
            self.unweighed.store(0, Ordering::Relaxed);
            self.is_full.store(self.cache.weight() >= self.cache.capacity() / 4 * 3, Ordering::Relaxed);
        }
    }

    /// Returns the chunk if it is cached and has not expired.
    pub fn find(&self, key: &ChunkKey) -> Option<Bytes> {
        let (bytes, notice) = self.read(key)?;
        if let Notice::FirstRead(_, evicted) = notice {
            self.finish_eviction(evicted);
        }
        Some(bytes)
    }

    /// As [`Ram::find`]. A repeated hit takes no lock of this module, except once in every few epochs.
    pub(crate) fn read(&self, key: &ChunkKey) -> Option<(Bytes, Notice)> {
        let Some(entry) = self.cache.get(key) else { return self.read_unread(key) };
        if self.has_expired(entry.expires) {
            return self.read_unread(key);
        }
        let epoch = self.epochs.now();
        let is_reused = epoch.saturating_sub(entry.epoch) >= REUSE_AFTER;
        if !is_reused && !entry.is_unread && (entry.rereads == 0 || (self.clock)() < entry.reread_at) {
            return Some((entry.bytes, Notice::Nothing));
        }
        let _no_insertions = self.files(key.file).lock();
        let state = |it: &Entry| (it.epoch, it.rereads, it.is_unread);
        let Some(current) = self.cache.peek(key).filter(|it| state(it) == state(&entry)) else {
            return Some((entry.bytes, Notice::Nothing));
        };
        let (notice, epoch, rereads) = match (current.is_unread, is_reused) {
            (true, _) => (Notice::FirstRead(Placement::default(), Evicted(Vec::new())), epoch, current.rereads),
            (false, true) => (Notice::Reused, epoch, current.rereads.saturating_sub(1)),
            (false, false) => (Notice::Reread, current.epoch, current.rereads.saturating_sub(1)),
        };
        let reread_at = (self.clock)() + REREAD_AFTER_SECONDS;
        // The weight is unchanged, so this evicts nothing.
        let _ = self.cache.replace(*key, Entry { epoch, rereads, reread_at, is_unread: false, ..current }, true);
        Some((entry.bytes, notice))
    }

    fn read_unread(&self, key: &ChunkKey) -> Option<(Bytes, Notice)> {
        let mut files = self.files(key.file).lock();
        let Some(waiting) = self.unread_near(key).and_then(|mut unread| unread.take(key)) else {
            // Another reader may just have moved the chunk into the tier.
            return self.peek_tier(key).map(|bytes| (bytes, Notice::Nothing));
        };
        if self.has_expired(expiry(waiting.placement.expires)) {
            return None;
        }
        let evicted = self.insert_listed(&mut files, *key, waiting.bytes.clone(), (waiting.placement.expires, false));
        Some((waiting.bytes, Notice::FirstRead(waiting.placement, evicted)))
    }

    fn has_expired(&self, expires: u64) -> bool {
        expires != 0 && expires <= (self.clock)()
    }

    fn peek_tier(&self, key: &ChunkKey) -> Option<Bytes> {
        self.cache.peek(key).filter(|entry| !self.has_expired(entry.expires)).map(|entry| entry.bytes)
    }

    /// As [`Ram::find`], but does not count as an access.
    pub(crate) fn peek(&self, key: &ChunkKey) -> Option<Bytes> {
        self.peek_tier(key).or_else(|| {
            let _no_moves = self.files(key.file).lock();
            let unread = self.unread_near(key);
            let waiting = unread
                .as_ref()
                .and_then(|unread| unread.get(key))
                .filter(|waiting| !self.has_expired(expiry(waiting.placement.expires)));
            waiting.map(|waiting| waiting.bytes.clone()).or_else(|| self.peek_tier(key))
        })
    }

    pub(crate) fn is_unread(&self, key: &ChunkKey) -> bool {
        self.cache
            .peek(key)
            .map_or_else(|| self.unread_near(key).is_some_and(|it| it.get(key).is_some()), |entry| entry.is_unread)
    }

    /// Whether an insertion may evict. Shards fill unevenly, so that begins before the capacity is reached.
    pub(crate) fn is_full(&self) -> bool {
        self.is_full.load(Ordering::Relaxed)
    }

    /// Sets the memory that one store's index takes from the capacity.
    pub(crate) fn set_overhead(&self, store: usize, bytes: u64) {
        let Overheads { by_store, taken } = &mut *self.overheads.lock();
        by_store.insert(store, bytes);
        let wanted = by_store.values().sum::<u64>().min(self.capacity / 4 * 3);
        if wanted.abs_diff(*taken) < (self.capacity / OVERHEAD_STEPS).max(OVERHEAD_STEP_MIN) {
            return;
        }
        *taken = wanted;
        self.cache.set_capacity((self.capacity - wanted).saturating_sub(SHARDS_MAX));
        self.reweigh(self.capacity);
        for files in &self.files {
            files.lock().retain(|&file, chunks| {
                chunks.retain(|&(version, index)| self.cache.contains_key(&ChunkKey { file, version, index }));
                !chunks.is_empty()
            });
        }
    }

    /// Whether a chunk that is prefetched now can be expected to stay until it is read.
    pub(crate) fn has_room_for(&self, fill: Fill, coming: u64) -> bool {
        !self.is_full() || self.unread.lock().has_room(fill, coming, (self.clock)())
    }

    /// Inserts a chunk into the tier. One that is prefetched waits beside it if the tier is full or the chunk is durable.
    pub(crate) fn place(&self, key: ChunkKey, bytes: Bytes, placement: Placement, fill: Fill) -> Evicted {
        let mut files = self.files(key.file).lock();
        let is_unread = matches!(fill, Fill::Stream | Fill::Guess) && self.peek_tier(&key).is_none();
        if is_unread && (placement.durable || self.is_full()) {
            self.unread.lock().insert(key, bytes, placement, fill, (self.clock)());
            return Evicted(Vec::new());
        }
        self.unread_near(&key).and_then(|mut unread| unread.take(&key));
        self.insert_listed(&mut files, key, bytes, (placement.expires, is_unread))
    }

    /// Records that `part` of a chunk is sent to a socket.
    ///
    /// Once the chunk has been sent often enough, returns a job that freezes it, which should not run on a connection's
    /// thread. Only one such job exists at a time; other chunks get their turn when they are next sent.
    pub fn note_sent(self: &Arc<Self>, key: ChunkKey, part: &[u8]) -> Option<impl FnOnce() + use<>> {
        if !gains_from_freezing(part) {
            return None;
        }
        let Entry { bytes, sent, .. } = self.cache.peek(&key)?;
        let sent = sent?;
        if sent.fetch_add(part.len(), Ordering::Relaxed) + part.len() < SENT_BEFORE_FROZEN * bytes.len() {
            return None;
        }
        let (permit, ram) = (self.freezing.clone().try_acquire_owned().ok()?, self.clone());
        // Reset the count, so that a failed freeze is not retried on every read.
        sent.store(0, Ordering::Relaxed);
        Some(move || {
            ram.freeze(&key);
            drop(permit);
        })
    }

    fn freeze(&self, key: &ChunkKey) {
        let Some(Entry { bytes, sent: Some(sent), .. }) = self.cache.peek(key) else { return };
        let Some(bytes) = freeze(&bytes) else { return };
        let _no_insertions = self.files(key.file).lock();
        if let Some(current) =
            self.cache.peek(key).filter(|it| it.sent.as_ref().is_some_and(|now| Arc::ptr_eq(now, &sent)))
        {
            // The weight is unchanged, so this evicts nothing. It fails if the entry has just been evicted.
            let _ = self.cache.replace(*key, Entry { bytes, sent: None, ..current }, true);
        }
    }

    /// Whether the chunk is cached and has not expired. Does not count as an access.
    pub fn contains(&self, key: &ChunkKey) -> bool {
        self.peek(key).is_some()
    }

    /// Inserts a chunk, replacing any with the same key. `expires` is in Unix seconds.
    pub fn insert(&self, key: ChunkKey, bytes: Bytes, expires: Option<u64>) -> Evicted {
        self.place(key, bytes, Placement { expires, ..Placement::default() }, Fill::Read)
    }

    fn insert_listed(
        &self,
        files: &mut HashMap<u128, Versions>,
        key: ChunkKey,
        bytes: Bytes,
        (expires, is_unread): (Option<u64>, bool),
    ) -> Evicted {
        let (sent, weight) = (gains_from_freezing(&bytes).then(Arc::default), weight(&bytes));
        let (epoch, reread_at) = (self.epochs.now(), (self.clock)() + REREAD_AFTER_SECONDS);
        let entry = Entry { bytes, expires: expiry(expires), sent, epoch, rereads: REREADS, reread_at, is_unread };
        let evicted = Evicted(self.cache.insert_with_lifecycle(key, entry));
        self.reweigh(weight);
        if self.cache.contains_key(&key) {
            let chunks = files.entry(key.file).or_default();
            if let Err(at) = chunks.binary_search(&(key.version, key.index)) {
                chunks.insert(at, (key.version, key.index));
            }
        }
        evicted
    }

    /// Removes evicted chunks from the per-file lists, and returns their number.
    pub(crate) fn finish_eviction(&self, evicted: Evicted) -> u64 {
        let mut count = 0;
        for (key, _) in &evicted.0 {
            let mut files = self.files(key.file).lock();
            if !self.cache.contains_key(key) {
                count += 1;
                Self::unlist(&mut files, key);
            }
        }
        count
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

    /// Removes a chunk and returns its length.
    pub fn remove(&self, key: &ChunkKey) -> Option<u64> {
        let mut files = self.files(key.file).lock();
        let unread =
            self.unread_near(key).and_then(|mut unread| unread.take(key)).map(|waiting| waiting.bytes.len() as u64);
        let Some((_, entry)) = self.cache.remove(key) else { return unread };
        Self::unlist(&mut files, key);
        drop(files);
        self.reweigh(weight(&entry.bytes));
        Some(entry.bytes.len() as u64)
    }

    /// Removes the chunks of all versions of a file, and returns their keys and lengths.
    pub fn remove_file(&self, file: u128) -> Vec<(ChunkKey, u64)> {
        let mut files = self.files(file).lock();
        let chunks = files.remove(&file).unwrap_or_default();
        let mut unread = self.unread.lock();
        let mut removed = unread.of_file(file);
        removed.iter().for_each(|(key, _)| drop(unread.take(key)));
        drop(unread);
        for (version, index) in chunks {
            let key = ChunkKey { file, version, index };
            if let Some((_, entry)) = self.cache.remove(&key) {
                removed.push((key, entry.bytes.len() as u64));
                self.reweigh(weight(&entry.bytes));
            }
        }
        removed
    }

    /// The index and length of each cached chunk of one file version.
    pub fn of_file(&self, file: u128, version: u64) -> Vec<(u32, u32)> {
        let chunks = self.files(file).lock().get(&file).cloned().unwrap_or_default();
        let of_version = chunks.into_iter().filter(|(listed, _)| *listed == version);
        let unread = self.unread.lock().of_file(file).into_iter().filter(|(key, _)| key.version == version);
        of_version
            .filter_map(|(_, index)| {
                let entry = self.cache.peek(&ChunkKey { file, version, index })?;
                Some((index, u32::try_from(entry.bytes.len()).ok()?))
            })
            .chain(unread.map(|(key, length)| (key.index, length as u32)))
            .collect()
    }

    /// The cached indices within a range of one chunk's parts, in the file and version of `key`.
    pub(crate) fn indices_within(&self, key: &ChunkKey, indices: std::ops::Range<u32>) -> Vec<u32> {
        let files = self.files(key.file).lock();
        let listed = files.get(&key.file).map_or(&[][..], |chunks| &chunks[..]);
        let [from, to] =
            [indices.start, indices.end].map(|index| listed.partition_point(|it| *it < (key.version, index)));
        let [first, end] = [indices.start, indices.end].map(|index| ChunkKey { index, ..*key });
        let unread = self.unread_near(&first);
        let unread = unread.iter().flat_map(|unread| unread.indices_within(first..end));
        listed[from..to].iter().map(|(_, index)| *index).chain(unread).collect()
    }

    pub(crate) fn versions(&self, file: u128) -> Vec<u64> {
        let mut versions: Vec<_> = self.files(file).lock().get(&file).into_iter().flatten().map(|it| it.0).collect();
        versions.dedup();
        versions
    }

    /// All cached chunks, except holes.
    pub fn all(&self) -> Vec<ResidentChunk> {
        let resident = |(key, entry): (ChunkKey, Entry)| {
            let length = u32::try_from(entry.bytes.len()).ok().filter(|_| !is_hole(&entry.bytes))?;
            Some(ResidentChunk { key, length, expires: (entry.expires != 0).then_some(entry.expires) })
        };
        self.cache.iter().filter_map(resident).collect()
    }

    /// Bytes in use, as estimated by [`weight`].
    pub fn weight(&self) -> u64 {
        self.cache.weight()
    }

    /// Number of chunks.
    pub fn chunks(&self) -> u64 {
        self.cache.len() as u64
    }

    /// Capacity in bytes.
    pub fn capacity(&self) -> u64 {
        self.capacity
    }
}

/// An expiry time as entries store it, where 0 means never.
fn expiry(expires: Option<u64>) -> u64 {
    expires.map_or(0, |at| at.max(1))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::weight::weight_of;

    static CHUNK: [u8; 1 << 20] = [0; 1 << 20];

    fn put(ram: &Ram, file: u128, index: u32) {
        let key = ChunkKey { file, version: 1, index };
        let evicted = ram.insert(key, Bytes::from_static(&CHUNK), None);
        ram.finish_eviction(evicted);
    }

    #[test]
    fn chunk_is_frozen_after_repeated_large_sends() {
        let (ram, key) = (Arc::new(Ram::new(64 << 20, || 1)), ChunkKey { file: 1, version: 1, index: 0 });
        let content: Bytes = (0..2 * ZERO_COPY_MIN).map(|at| (at % 251) as u8).collect();
        ram.finish_eviction(ram.insert(key, content.clone(), Some(9)));
        let weight = ram.weight();
        assert!((0..1000).all(|_| ram.note_sent(key, &content[..4096]).is_none()));
        for _ in 0..2 * SENT_BEFORE_FROZEN {
            assert!(!is_frozen(&ram.find(&key).unwrap()));
            ram.note_sent(key, &content[ZERO_COPY_MIN..]).into_iter().for_each(|freeze| freeze());
        }
        assert!(ram.find(&key).is_some_and(|found| is_frozen(&found) && found == content));
        assert_eq!((ram.weight(), ram.all()[0].expires, ram.remove_file(1).len()), (weight, Some(9), 1));
    }

    #[test]
    fn freezing_is_serial_and_does_not_restore_removed_chunks() {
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

    #[test]
    fn hit_in_a_part_does_not_lock_the_unread_chunks() {
        let (ram, chunk) = (Ram::new(64 << 20, || 1), ChunkKey { file: 1, version: 1, index: 0 });
        let part = crate::parts::key_of(chunk, 1 << 20, crate::parts::Blocks::covering(&(0..1)));
        ram.finish_eviction(ram.insert(part, Bytes::from_static(&CHUNK[..1]), None));
        let (guess, durable) = (ChunkKey { index: 1, ..chunk }, Placement { durable: true, ..Placement::default() });
        ram.finish_eviction(ram.place(guess, Bytes::from_static(&CHUNK), durable, Fill::Guess));
        assert!(ram.unread_near(&guess).is_some());
        assert!([chunk, part].iter().all(|key| ram.unread_near(key).is_none()));
        assert!(ram.find(&guess).is_some() && ram.unread_near(&guess).is_none());
    }

    #[test]
    fn fullness_follows_insertions_and_removals() {
        let ram = Ram::new(4 << 30, || 1);
        let filled = (0..).take_while(|_| !ram.is_full()).inspect(|index| put(&ram, 1, *index)).count();
        assert!((filled as u64 * weight_of(1 << 20)).abs_diff(3 << 30) <= 8 << 20, "{filled}");
        ram.remove_file(1);
        assert!(!ram.is_full());
    }

    #[test]
    fn indexes_take_their_memory_from_the_tier() {
        let ram = Ram::new(100 << 20, || 1);
        for (store, mib, left) in [(0, 20, 80), (1, 30, 50), (1, 900, 25), (1, 0, 80)] {
            ram.set_overhead(store, mib << 20);
            (0..100).for_each(|index| put(&ram, u128::from(mib), index));
            assert!((left - 2..=left).contains(&(ram.weight() >> 20)), "{} for {left} MiB", ram.weight());
            let listed: usize = ram.files.iter().map(|files| files.lock().values().flatten().count()).sum();
            assert_eq!(listed as u64, ram.chunks());
        }
    }

    /// This must hold even if the cache is full of hot chunks.
    #[test]
    fn read_ahead_chunks_are_not_evicted_before_use() {
        for mib in [256_u64, 300, 512, 1 << 10, 2 << 10, 5 << 10, 16 << 10, 64 << 10] {
            let ram = Ram::new(mib << 20, || 1);
            let all = u32::try_from((mib << 20) / weight_of(1 << 20)).unwrap() + 100;
            for index in 0..all {
                put(&ram, 0, index);
            }
            for _ in 0..3 {
                (0..all).for_each(|index| drop(ram.find(&ChunkKey { file: 0, version: 1, index })));
            }
            // The largest read-ahead that can be in flight, spread over the files of several readers.
            let readahead = u32::try_from(mib / 32).unwrap().clamp(4, 64);
            for round in 1..50_u128 {
                let keys: Vec<_> = (0..readahead).map(|at| (round * 64 + u128::from(at / 8), at % 8)).collect();
                keys.iter().for_each(|(file, index)| put(&ram, *file, *index));
                let found = keys
                    .iter()
                    .filter(|(file, index)| ram.find(&ChunkKey { file: *file, version: 1, index: *index }).is_some());
                assert_eq!(found.count(), keys.len(), "with {mib} MiB");
            }
        }
    }
}
