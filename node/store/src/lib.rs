//! The chunk cache: a RAM tier over a log-structured store on NVMe.
//!
//! Chunks are opaque bytes here. A device that fails or hangs causes cache misses, never a failed read or insertion.
//!
//! Invariants:
//!
//! * A lookup returns the content last stored under the key. All data from the device is verified by checksum.
//! * While the device is healthy no queued write is dropped. [`Cache::insert`] waits when the queue is full.
//! * The RAM tier stays within its capacity. The write queues and the unread chunks have separate bounds.
//!
//! Device reads run on threads of the calling worker, or on idle ones of another. With O_DIRECT a read is one blocking
//! system call, so threads are cheap, and the thread handoff is negligible for a chunk. A single thread appends to each log.

use std::{
    collections::{HashMap, HashSet},
    ops::{Range, RangeInclusive},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use forebay_telemetry::metrics::Count;
use parking_lot::Mutex;

mod claim;
mod epochs;
mod exchange;
mod fetch_memory;
pub mod hole;
mod inherited;
pub mod key;
pub mod metrics;
pub mod parts;
pub mod ram;
pub mod store;
mod stores;
#[cfg(test)]
mod tests;
mod unread;
mod weight;

pub use claim::{Claim, StoredChunk};
pub use fetch_memory::FetchMemory;
use inherited::{Inherited, MARKER_INDEX};
pub(crate) use key::CHUNK_MAX;
pub use key::{ChunkKey, Fill, Placement, Present, Removed, ResidentChunk, Tier};
use metrics::CacheMetrics;
use ram::{Evicted, Notice, Ram};
use store::{
    Limits,
    forecast::{Forecaster, Sample, Totals},
    index::Uses,
    open::STRIDE,
    writer::Opener,
};
pub use store::{
    PinLimit, SMALL_CHUNK_MAX, Unavailable,
    forecast::{FORECAST_SIZES, Forecast},
    index::ExportUsage,
    open::{OpenError, StoreOptions, room_in},
};
use stores::{Common, Stores};

/// Default size of the write queue in bytes.
pub const QUEUE_BYTES: u64 = 64 << 20;
/// The devices divide the write queue, but none gets less than this.
const QUEUE_SHARE_MIN: u64 = 8 << 20;
/// Upper bound on the interval between attempts to reopen a failed store. The writer caps the interval at 10 s.
pub const RETRY: Duration = Duration::from_secs(30);

/// The cache configuration.
#[derive(Clone, Debug)]
pub struct CacheOptions {
    /// Bytes of RAM for chunks.
    pub ram_bytes: u64,
    /// The NVMe store; `None` for a RAM-only cache.
    pub store: Option<StoreOptions>,
    /// NVMe quotas in bytes, by export.
    pub quotas: HashMap<u64, u64>,
    /// Size of the write queue in bytes.
    pub queue_bytes: u64,
}

impl CacheOptions {
    pub fn ram(ram_bytes: u64) -> Self {
        Self { ram_bytes, store: None, quotas: HashMap::new(), queue_bytes: QUEUE_BYTES }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TierStats {
    /// Bytes in use, including overhead.
    pub bytes: u64,
    /// Number of chunks.
    pub chunks: u64,
    /// Capacity in bytes.
    pub capacity: u64,
    /// Lookups served by this tier.
    pub hits: u64,
    /// Chunks evicted, not counting explicit removals.
    pub evictions: u64,
}

/// A snapshot of the cache's statistics.
#[derive(Clone, Debug, Default)]
pub struct Stats {
    pub ram: TierStats,
    pub nvme: TierStats,
    /// Lookups that found the chunk in neither tier.
    pub misses: u64,
    /// Chunks that failed verification when read from the device.
    pub checksum_failures: u64,
    /// Failed device reads, writes and attempts to reopen.
    pub store_errors: u64,
    /// Bytes in the write queue.
    pub queued_bytes: u64,
    /// Total time that insertions have waited for space in the write queue.
    pub inserts_waited: Duration,
    /// Bytes that are pinned.
    pub pinned_bytes: u64,
    /// Bytes of chunks copied when their segment was reclaimed.
    pub copied_bytes: u64,
    /// Whether the store has failed and has not been reopened yet.
    pub degraded: bool,
    /// Bytes on NVMe by export.
    pub exports: Vec<ExportUsage>,
}

/// The two-tier chunk cache. The crate documentation lists its invariants.
#[derive(Debug)]
pub struct Cache {
    ram: Arc<Ram>,
    stores: Stores,
    inherited: Arc<Inherited>,
    metrics: Arc<CacheMetrics>,
    forecaster: Mutex<Forecaster>,
    /// The bytes that clients have read.
    served: Count,
    /// The part of those that bypassed the cache.
    bypassed: Count,
    clock: fn() -> u64,
    fetch_memory: std::sync::OnceLock<FetchMemory>,
}

fn wall_clock() -> u64 {
    std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).map_or(0, |time| time.as_secs())
}

impl Cache {
    /// Opens the cache and recovers the store's index.
    ///
    /// # Errors
    /// The store cannot be opened. The caller can fall back to [`CacheOptions::ram`].
    pub fn open(options: CacheOptions) -> Result<Arc<Self>, OpenError> {
        let (cache, mut errors) = Self::open_devices(&options, &[]);
        errors.pop().map_or(Ok(cache), Err)
    }

    /// Like [`Cache::open`], with stores on further devices. The cache uses those that can be opened, and the errors
    /// of the others are returned. A large store is used once it has recovered.
    pub fn open_devices(options: &CacheOptions, further: &[StoreOptions]) -> (Arc<Self>, Vec<OpenError>) {
        let devices: Vec<_> = options.store.iter().chain(further).cloned().collect();
        Self::build(options, devices.len(), (wall_clock, RETRY), |common| Stores::open(&devices, STRIDE, common))
    }

    fn build(
        options: &CacheOptions,
        devices: usize,
        (clock, retry): (fn() -> u64, Duration),
        open: impl FnOnce(&Common) -> (Stores, Vec<OpenError>),
    ) -> (Arc<Self>, Vec<OpenError>) {
        let metrics = Arc::new(CacheMetrics::default());
        metrics.ram.capacity.set(options.ram_bytes as f64);
        let queue_bytes = (options.queue_bytes / devices.max(1) as u64).max(options.queue_bytes.min(QUEUE_SHARE_MIN));
        let limits = Limits { queue_bytes, quotas: options.quotas.clone(), clock, retry };
        let inherited = Arc::new(Inherited::new(options.ram_bytes));
        let common = Common { limits, ram: Arc::new(Ram::new(options.ram_bytes, clock)), metrics, inherited };
        let (stores, errors) = open(&common);
        let forecaster = Mutex::new(Forecaster::new(Totals { seconds: clock(), ..Totals::default() }));
        let [served, bypassed] = [(); 2].map(|()| Count::new(::metrics::Counter::noop()));
        let Common { ram, metrics, inherited, .. } = common;
        (
            Arc::new(Self {
                ram,
                stores,
                inherited,
                metrics,
                forecaster,
                served,
                bypassed,
                clock,
                fetch_memory: Default::default(),
            }),
            errors,
        )
    }

    /// Like [`Cache::open`], with a custom store opener, clock and health check interval.
    ///
    /// # Errors
    /// As [`Cache::open`].
    pub fn open_with(
        options: &CacheOptions,
        opener: Option<Opener>,
        clock: fn() -> u64,
        retry: Duration,
    ) -> Result<Arc<Self>, OpenError> {
        let open = |common: &Common| Stores::open_with(opener.into_iter().collect(), common);
        let (cache, mut errors) = Self::build(options, 1, (clock, retry), open);
        errors.pop().map_or(Ok(cache), Err)
    }

    /// Returns the chunk if it is in RAM, without copying it.
    pub fn ram(&self, key: &ChunkKey) -> Option<Bytes> {
        let key = &self.inherited.key(key);
        let bytes = self.read_ram(key)?;
        self.metrics.hits_ram.increment(1);
        Some(bytes)
    }

    /// As [`Cache::ram`], but does not count as a read.
    pub fn peek(&self, key: &ChunkKey) -> Option<Bytes> {
        self.ram.peek(&self.inherited.key(key))
    }

    /// Records that a client has received a prefetched chunk without looking it up.
    pub fn note_read(&self, key: &ChunkKey) {
        let key = &self.inherited.key(key);
        if self.ram.is_unread(key) {
            self.read_ram(key);
        }
    }

    fn read_ram(&self, key: &ChunkKey) -> Option<Bytes> {
        let (bytes, notice) = self.ram.read(key)?;
        match notice {
            Notice::Nothing => {}
            Notice::Reread => self.record_read(key),
            Notice::Reused => {
                self.record_read(key);
                self.sample(key, bytes.len()).into_iter().for_each(|it| self.forecaster.lock().record_reuse(it));
            }
            Notice::FirstRead(placement, evicted) => {
                self.finish_eviction(evicted);
                if let Some(store) = placement.durable.then(|| self.stores.home(key)).flatten() {
                    self.record_request(key, bytes.len());
                    store.offer_now(*key, bytes.clone(), placement);
                } else {
                    self.stores.running().for_each(|store| store.record_first_read(key));
                }
            }
        }
        Some(bytes)
    }

    fn record_read(&self, key: &ChunkKey) {
        self.stores.in_order(key).into_iter().find(|store| store.record_read(key));
    }

    fn sample(&self, key: &ChunkKey, length: usize) -> Option<Sample> {
        Sample::of(key, length, self.ram.epochs.capacity())
    }

    fn record_request(&self, key: &ChunkKey, length: usize) {
        if let Some(sample) = self.sample(key, length) {
            self.forecaster.lock().record_request(sample, || self.totals());
        }
    }

    /// Records bytes that a client has read, from any tier.
    pub fn note_served(&self, bytes: u64) {
        self.served.increment(bytes);
    }

    /// Records bytes that were read from the source without being cached.
    pub fn note_bypassed(&self, bytes: u64) {
        self.bypassed.increment(bytes);
    }

    /// The misses that stores of other sizes would have had.
    pub fn forecast(&self) -> Forecast {
        self.forecaster.lock().forecast(self.ram.epochs.capacity(), self.totals())
    }

    fn totals(&self) -> Totals {
        Totals { seconds: (self.clock)(), served: self.served.sum(), bypassed: self.bypassed.sum() }
    }

    fn finish_eviction(&self, evicted: Evicted) {
        self.metrics.evicted_ram.increment(self.ram.finish_eviction(evicted));
    }

    /// Records that `part` of a chunk in RAM is sent to a socket. A frequently sent chunk is moved to frozen pages,
    /// which can be sent without a copy.
    pub fn note_sent(&self, key: &ChunkKey, part: &[u8]) {
        // Small reads are spared the lookup of inherited versions.
        if !ram::gains_from_freezing(part) {
            return;
        }
        let Some(freeze) = self.ram.note_sent(self.inherited.key(key), part) else { return };
        match tokio::runtime::Handle::try_current() {
            Ok(runtime) => drop(runtime.spawn_blocking(freeze)),
            Err(_) => freeze(),
        }
    }

    /// Returns the chunk from RAM, or else reads it from the device and promotes it to RAM.
    pub async fn get(self: &Arc<Self>, key: &ChunkKey) -> Option<(Bytes, Tier)> {
        let key = &self.inherited.key(key);
        let found = match self.read_ram(key) {
            Some(bytes) => Some((bytes, Tier::Ram)),
            // The read may have been shared with read-ahead.
            None => self.get_from_stores(key, Fill::Read).await.inspect(|_| self.note_read(key)),
        };
        match found {
            Some((_, Tier::Ram)) => self.metrics.hits_ram.increment(1),
            Some((_, Tier::Nvme)) => self.metrics.hits_nvme.increment(1),
            None => self.metrics.misses.increment(1),
        }
        found
    }

    async fn get_from_stores(&self, key: &ChunkKey, fill: Fill) -> Option<(Bytes, Tier)> {
        for store in self.stores.in_order(key) {
            if let Some(found) = store.get(*key, fill).await {
                if found.1 == Tier::Nvme {
                    self.record_request(key, found.0.len());
                }
                return Some(found);
            }
        }
        None
    }

    /// Reads a small range of a chunk from the device, and does not promote the chunk. `None` if the chunk is in RAM, is
    /// missing, or must be read whole with [`Cache::get`].
    pub async fn get_part(&self, key: &ChunkKey, range: Range<usize>) -> Option<Bytes> {
        let key = &self.inherited.key(key);
        if self.ram.contains(key) {
            return None;
        }
        for store in self.stores.in_order(key) {
            if let Some(part) = store.get_part(*key, range.clone()).await {
                self.metrics.hits_nvme.increment(1);
                return Some(part);
            }
        }
        None
    }

    /// Reads a chunk from the device into RAM, ahead of a stream.
    pub async fn read_ahead(&self, key: &ChunkKey) {
        let key = &self.inherited.key(key);
        if let Some((_, Tier::Nvme)) = self.get_from_stores(key, Fill::Stream).await {
            self.metrics.hits_nvme.increment(1);
        }
    }

    /// Returns the fastest tier that has the chunk, without any I/O.
    pub fn contains(&self, key: &ChunkKey) -> Option<Tier> {
        let key = &self.inherited.key(key);
        if self.ram.contains(key) {
            return Some(Tier::Ram);
        }
        self.stores.running().find_map(|store| store.contains(key))
    }

    /// Whether new chunks displace others from the cache as a whole.
    pub fn is_full(&self) -> bool {
        if self.stores.is_empty() { self.ram.is_full() } else { self.stores.running().any(|store| store.is_full()) }
    }

    /// Whether a chunk that enters RAM may displace another.
    pub fn is_ram_full(&self) -> bool {
        self.ram.is_full()
    }

    /// Whether a chunk that is prefetched now, after `coming` bytes, can be expected to stay until it is read.
    pub fn has_room_for(&self, fill: Fill, coming: u64) -> bool {
        self.ram.has_room_for(fill, coming) || !self.stores.is_empty() && !self.is_full()
    }

    /// As [`Cache::has_room_for`], for [`Cache::read_ahead`].
    pub fn may_read_ahead(&self) -> bool {
        self.ram.has_room_for(Fill::Stream, 0)
    }

    /// Whether the stores can take a copy of another node's chunk that will not soon cost them one of their own.
    pub fn has_spare_room(&self) -> bool {
        self.stores.running().all(|store| store.has_spare_room())
    }

    /// Caches a fetched chunk, as far as its reason justifies. Only [`Fill::Warm`] waits long for a device, and
    /// stores zeros as a hole.
    ///
    /// The key must not have been used for different content.
    pub async fn admit(&self, key: ChunkKey, bytes: Bytes, placement: Placement, fill: Fill) {
        let key = self.inherited.key(&key);
        if fill == Fill::Warm {
            // A chunk beyond the pin limit is reported when its file is pinned again.
            let _ = self.insert(key, hole::compact(&key, bytes), placement).await;
            return;
        }
        let home = (placement.durable && bytes.len() <= CHUNK_MAX).then(|| self.stores.home(&key)).flatten();
        let uses = if fill == Fill::Read { Uses::One } else { Uses::None };
        // A prefetched chunk enters a full tier at its first read.
        let is_postponed = fill != Fill::Read && home.is_some_and(|store| store.is_full());
        self.finish_eviction(self.ram.place(
            key,
            bytes.clone(),
            Placement { durable: is_postponed, ..placement },
            fill,
        ));
        if let Some(store) = home.filter(|_| !is_postponed) {
            self.record_request(&key, bytes.len());
            store.offer(key, bytes, placement, uses).await;
        }
    }

    /// Inserts a chunk into RAM and, if it is durable, queues it for the device. Waits while the write queue is full.
    ///
    /// The key must not have been used for different content; see [`Cache::replace_in_ram`] for that.
    ///
    /// # Errors
    /// The pin limit is reached. The chunk is cached, but not pinned.
    pub async fn insert(&self, key: ChunkKey, bytes: Bytes, placement: Placement) -> Result<(), PinLimit> {
        let key = self.inherited.key(&key);
        if placement.durable && bytes.len() <= CHUNK_MAX {
            self.stores.all().await;
            if let Some(store) = self.stores.home(&key) {
                self.record_request(&key, hole::stored_length(&bytes) as usize);
                return store.insert(key, bytes, placement).await;
            }
        }
        self.finish_eviction(self.ram.insert(key, bytes, placement.expires));
        Ok(())
    }

    /// Replaces a chunk's content after a write-through. On return RAM has the new content, and the old content is
    /// durably removed from the device. Costs a device sync if the device may have the old content.
    pub async fn replace_in_ram(&self, key: ChunkKey, bytes: Bytes, placement: Placement) {
        let key = self.inherited.key(&key);
        for store in self.stores.all().await {
            store.replace_in_ram(key, bytes.clone(), placement).await;
        }
        self.finish_eviction(self.ram.insert(key, bytes, placement.expires));
    }

    /// Removes a chunk. The removal is durable after the next [`Cache::flush`].
    pub async fn remove(&self, key: &ChunkKey) -> Removed {
        let key = &self.inherited.key(key);
        let mut removed = self.ram.remove(key).map_or(Removed::default(), |bytes| Removed { chunks: 1, bytes });
        for store in self.stores.all().await {
            removed = std::cmp::max_by_key(removed, store.remove(key).await, |removed| removed.chunks);
        }
        removed
    }

    /// Removes all chunks of all versions of a file, like [`Cache::remove`], and unpins the file.
    pub async fn remove_file(&self, file: u128) -> Removed {
        let mut chunks: HashMap<_, _> = self.ram.remove_file(file).into_iter().collect();
        for store in self.stores.all().await {
            chunks.extend(store.take_file(file).await);
        }
        Removed { chunks: chunks.len() as u64, bytes: chunks.values().sum() }
    }

    /// Frees the RAM of a file whose cached versions are all outdated.
    pub fn remove_from_ram(&self, file: u128) {
        self.ram.remove_file(file);
    }

    /// Removes the stored chunks of a file's other versions, pinned or not.
    pub fn supersede(&self, file: u128, version: u64) {
        let version = self.inherited.version(file, version);
        self.stores.running().for_each(|store| store.supersede(file, version));
    }

    /// Makes the cached chunks of version `from` of a file serve version `to` as well, which must have the same
    /// content. `placement` is that of the file's chunks.
    pub fn inherit(&self, file: u128, (from, to): (u64, u64), placement: Placement) {
        let stored = self.inherited.version(file, from);
        let store = self.stores.running().find(|store| store.versions(file).contains(&stored));
        if store.is_some() || self.ram.versions(file).contains(&stored) {
            let (marker, data) = self.inherited.insert(file, to, stored);
            store.into_iter().for_each(|store| store.write_marker(marker, data.clone(), placement));
        }
    }

    /// Pins or unpins a file's present and future chunks on the device. The setting survives restarts.
    ///
    /// # Errors
    /// Pinning would exceed the limit, or there is no store. Nothing is changed.
    pub async fn pin_file(&self, file: u128, pinned: bool) -> Result<(), PinLimit> {
        self.pin(file, pinned.then_some(0), None).await
    }

    /// As [`Cache::pin_file`]. With `part`, it pins the future chunks and the present ones whose index `part` accepts, and
    /// unpins the others until a restart. A `label` other than 0 replaces the pin's label, by
    /// which [`Cache::pinned_as`] finds it.
    ///
    /// # Errors
    /// As [`Cache::pin_file`].
    pub async fn pin_as(
        &self,
        file: u128,
        label: u64,
        part: Option<&(dyn Fn(u32) -> bool + Sync)>,
    ) -> Result<(), PinLimit> {
        self.pin(file, Some(label), part).await
    }

    /// The label of a file's pin; 0 if it has none.
    pub fn pin_label(&self, file: u128) -> u64 {
        self.stores.running().map(|store| store.pin_label(file)).max().unwrap_or(0)
    }

    /// The files whose pins have one of these labels.
    pub async fn pinned_as(&self, labels: RangeInclusive<u64>) -> HashSet<u128> {
        self.stores.all().await.into_iter().flat_map(|store| store.pinned_as(&labels)).collect()
    }

    async fn pin(
        &self,
        file: u128,
        label: Option<u64>,
        part: Option<&(dyn Fn(u32) -> bool + Sync)>,
    ) -> Result<(), PinLimit> {
        let (stores, mut new) = (self.stores.all().await, Vec::new());
        if label.is_some() && stores.is_empty() {
            return Err(PinLimit { wanted: 0, pinned: 0, limit: 0 });
        }
        for store in stores {
            new.extend((!store.is_pinned(file)).then_some(store));
            if let Err(limit) = store.pin_chunks(file, label, part).await {
                for store in new {
                    store.pin_file(file, false).await?;
                }
                return Err(limit);
            }
        }
        Ok(())
    }

    /// Whether the file's pin has a `part`. Its other chunks should then not be written to the device.
    pub fn is_partly_pinned(&self, file: u128) -> bool {
        self.stores.running().any(|store| store.is_partly_pinned(file))
    }

    /// Queues a chunk for the device if it is only in RAM. Either way it then counts as reused.
    pub async fn persist(&self, key: ChunkKey, placement: Placement) {
        let key = self.inherited.key(&key);
        if !self.stores.is_empty()
            && !self.stores.running().any(|store| store.protect(&key))
            && let Some(bytes) = self.ram.peek(&key)
        {
            // A chunk beyond the pin limit is reported when its file is pinned again.
            let _ = self.insert(key, hole::compact(&key, bytes), placement).await;
        }
    }

    /// Sets an export's quota on the device in bytes; `None` removes it.
    pub fn set_quota(&self, export: u64, quota: Option<u64>) {
        self.stores.set_quota(export, quota);
    }

    /// Unpins an export's files, which makes their chunks evictable.
    pub async fn unpin_export(&self, export: u64) {
        for store in self.stores.all().await {
            store.unpin_export(export).await;
        }
    }

    /// The cached chunks of one file version, in index order.
    pub fn file_presence(&self, file: u128, version: u64) -> impl Iterator<Item = Present> {
        let version = self.inherited.version(file, version);
        let stored = self.stores.running().flat_map(|store| store.of_file(file, version));
        let mut found: std::collections::BTreeMap<u32, Present> =
            stored.map(|present| (present.index, present)).collect();
        for (index, length) in self.ram.of_file(file, version) {
            found.insert(index, Present { index, tier: Tier::Ram, length });
        }
        found.remove(&MARKER_INDEX);
        found.into_values()
    }

    pub fn in_ram(&self) -> Vec<ResidentChunk> {
        self.ram.all()
    }

    /// Waits until all queued writes and removals are on stable storage.
    ///
    /// # Errors
    /// The store is degraded or closed.
    pub async fn flush(&self) -> Result<(), Unavailable> {
        let mut outcome = Ok(());
        for store in self.stores.all().await {
            outcome = outcome.and(store.flush().await);
        }
        if self.stores.is_partial() { Err(Unavailable) } else { outcome }
    }

    /// Returns the current statistics. Also updates the gauges, so call it before rendering metrics.
    pub fn stats(&self) -> Stats {
        let metrics = &self.metrics;
        let snapshot = self.stores.snapshot();
        let ram = TierStats {
            bytes: self.ram.weight(),
            chunks: self.ram.chunks(),
            capacity: self.ram.capacity(),
            hits: metrics.hits_ram.sum(),
            evictions: metrics.evicted_ram.sum(),
        };
        metrics.ram.bytes.set(ram.bytes as f64);
        metrics.ram.chunks.set(ram.chunks as f64);
        let usage = snapshot.usage;
        let evicted = [&metrics.evicted_capacity, &metrics.evicted_quota, &metrics.evicted_ttl];
        let nvme = TierStats {
            bytes: usage.bytes,
            chunks: usage.chunks,
            capacity: snapshot.capacity,
            hits: metrics.hits_nvme.sum(),
            evictions: evicted.iter().map(|count| count.sum()).sum(),
        };
        Stats {
            ram,
            nvme,
            misses: metrics.misses.sum(),
            checksum_failures: metrics.checksum_failures.sum(),
            store_errors: metrics.errors_read.sum() + metrics.errors_write.sum() + metrics.errors_open.sum(),
            queued_bytes: snapshot.queued,
            inserts_waited: metrics.inserts_waited(),
            pinned_bytes: usage.pinned_bytes,
            copied_bytes: metrics.copied_bytes.sum(),
            degraded: snapshot.degraded,
            exports: usage.exports,
        }
    }

    /// Writes the queued chunks, seals the log so that the next start is fast, and stops the writer thread. Chunks
    /// inserted afterwards stay in RAM only.
    pub async fn close(&self) {
        for (store, writer) in self.stores.stop() {
            store.unless_stalled(async { tokio::task::spawn_blocking(move || writer.join()).await }).await;
        }
    }

    /// Opens a cache with one store that uses no thread, for a device that never blocks. The future is the store's writer,
    /// which the caller must run. It ends after [`Cache::close`].
    ///
    /// # Errors
    /// The store cannot be opened.
    pub fn open_inline(
        options: &CacheOptions,
        opener: Opener,
    ) -> Result<(Arc<Self>, impl Future<Output = ()> + use<>), OpenError> {
        let mut writer = None;
        let (cache, mut errors) =
            Self::build(options, 1, (wall_clock, RETRY), |common| match Stores::open_inline(opener, common) {
                Ok((stores, future)) => {
                    writer = Some(future);
                    (stores, Vec::new())
                }
                Err(error) => (Stores::default(), vec![error]),
            });
        writer.map(|writer| (cache, writer)).ok_or_else(|| errors.remove(0))
    }

    /// The data that each tier has for a key. That does not count as a use of it.
    pub async fn copies(&self, key: &ChunkKey) -> Vec<(Tier, Bytes)> {
        let key = self.inherited.key(key);
        let mut copies = Vec::from_iter(self.ram.peek(&key).map(|bytes| (Tier::Ram, bytes)));
        for store in self.stores.running() {
            copies.extend(store.get_unnoticed(key).await.map(|bytes| (Tier::Nvme, bytes)));
        }
        copies
    }

    pub fn is_pinned(&self, file: u128) -> bool {
        self.stores.running().any(|store| store.is_pinned(file))
    }

    /// A number for each store of a cache, which stays with its device until it is formatted again.
    pub fn store_ids(&self) -> Vec<u64> {
        self.stores.ids()
    }
}
