//! The chunk cache: a RAM tier over a log-structured store on NVMe.
//!
//! Chunks are opaque bytes here. A device that fails or hangs causes cache misses, never a failed read or insertion.
//!
//! Invariants:
//!
//! * A lookup returns the content last stored under the key. All data from the device is verified by checksum.
//! * While the device is healthy no queued write is dropped: insertions wait when the queue is full.
//! * The RAM tier stays within its capacity. The write queue has a separate bound.
//!
//! Device reads run on blocking threads, at most [`CONCURRENT_READS_MAX`] at a time. With O_DIRECT a read is one
//! blocking system call, so threads are cheap, and the thread handoff is negligible for a chunk. A single thread
//! appends to the log.

use std::{collections::HashMap, sync::Arc, thread::JoinHandle, time::Duration};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

mod compat;
pub mod key;
pub mod metrics;
pub mod ram;
pub mod store;
#[cfg(test)]
mod tests;

pub use key::{CHUNK_MAX, ChunkKey, Placement, Present, Removed, ResidentChunk, Tier};
use metrics::CacheMetrics;
use ram::Ram;
use store::{Limits, Store, writer::Opener};
pub use store::{
    PinLimit, Unavailable,
    index::ExportUsage,
    open::{OpenError, StoreOptions},
};

#[doc(hidden)]
pub use crate::compat::root::*;

/// Maximum concurrent device reads. Further reads wait, since a deeper queue would not be faster.
pub const CONCURRENT_READS_MAX: usize = 64;
/// Default size of the write queue in bytes.
pub const QUEUE_BYTES: u64 = 64 << 20;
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
    store: Option<Arc<Store>>,
    metrics: Arc<CacheMetrics>,
    reads: Arc<Semaphore>,
    writer: Mutex<Option<JoinHandle<()>>>,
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
        let opener: Option<Opener> = options.store.clone().map(|store| {
            let open = move |fresh| store::open::open(&store, fresh, wall_clock());
            Box::new(open) as Opener
        });
        Self::open_with(&options, opener, wall_clock, RETRY)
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
        let metrics = Arc::new(CacheMetrics::default());
        let ram = Arc::new(Ram::new(options.ram_bytes, clock));
        metrics.ram.capacity.set(options.ram_bytes as f64);
        let (mut store, mut writer) = (None, None);
        if let Some(opener) = opener {
            let limits = Limits { queue_bytes: options.queue_bytes, quotas: options.quotas.clone(), clock, retry };
            let (started, thread) = Store::start(opener, limits, Arc::clone(&ram), Arc::clone(&metrics))?;
            (store, writer) = (Some(started), Some(thread));
        }
        let reads = Arc::new(Semaphore::new(CONCURRENT_READS_MAX));
        Ok(Arc::new(Self { ram, store, metrics, reads, writer: Mutex::new(writer) }))
    }

    /// Returns the chunk if it is in RAM, without copying it.
    pub fn ram(&self, key: &ChunkKey) -> Option<Bytes> {
        let bytes = self.ram.find(key)?;
        self.metrics.hits_ram.increment(1);
        Some(bytes)
    }

    /// Records that `part` of a chunk in RAM is sent to a socket. A frequently sent chunk is moved to frozen pages,
    /// which can be sent without a copy.
    pub fn note_sent(&self, key: &ChunkKey, part: &[u8]) {
        let Some(freeze) = self.ram.note_sent(*key, part) else { return };
        match tokio::runtime::Handle::try_current() {
            Ok(runtime) => drop(runtime.spawn_blocking(freeze)),
            Err(_) => freeze(),
        }
    }

    /// Returns the chunk from RAM, or else reads it from the device and promotes it to RAM.
    pub async fn get(self: &Arc<Self>, key: &ChunkKey) -> Option<(Bytes, Tier)> {
        let found = match self.ram.find(key) {
            Some(bytes) => Some((bytes, Tier::Ram)),
            None => self.get_from_store(key).await,
        };
        match found {
            Some((_, Tier::Ram)) => self.metrics.hits_ram.increment(1),
            Some((_, Tier::Nvme)) => self.metrics.hits_nvme.increment(1),
            None => self.metrics.misses.increment(1),
        }
        found
    }

    async fn get_from_store(&self, key: &ChunkKey) -> Option<(Bytes, Tier)> {
        let store = Arc::clone(self.store.as_ref()?);
        match store.in_memory(key) {
            Ok(found) => found.map(|bytes| (bytes, Tier::Ram)),
            Err(store::OnDevice) => {
                let (reader, key) = (Arc::clone(&store), *key);
                let read = async {
                    let permit = Arc::clone(&self.reads).acquire_owned().await.ok()?;
                    let read = move || {
                        let _permit = permit;
                        reader.read(&key)
                    };
                    // A join error means that the runtime is shutting down or the read panicked. Both count as a miss.
                    tokio::task::spawn_blocking(read).await.ok()?
                };
                store.unless_stalled(read).await?
            }
        }
    }

    /// Returns the fastest tier that has the chunk, without any I/O.
    pub fn contains(&self, key: &ChunkKey) -> Option<Tier> {
        if self.ram.contains(key) {
            return Some(Tier::Ram);
        }
        self.store.as_ref()?.contains(key)
    }

    /// Inserts a chunk into RAM and, if it is durable, queues it for the device. Waits while the write queue is full.
    ///
    /// The key must not have been used for different content; see [`Cache::replace_in_ram`] for that.
    ///
    /// # Errors
    /// The pin limit is reached. The chunk is cached, but not pinned.
    pub async fn insert(&self, key: ChunkKey, bytes: Bytes, placement: Placement) -> Result<(), PinLimit> {
        match &self.store {
            Some(store) if placement.durable && bytes.len() <= CHUNK_MAX => store.insert(key, bytes, placement).await,
            _ => {
                let evicted = self.ram.insert(key, bytes, placement.expires);
                self.metrics.evicted_ram.increment(self.ram.finish_eviction(evicted));
                Ok(())
            }
        }
    }

    /// Replaces a chunk's content after a write-through. On return RAM has the new content, and the old content is
    /// durably removed from the device. Costs a device sync if the device may have the old content.
    pub async fn replace_in_ram(&self, key: ChunkKey, bytes: Bytes, placement: Placement) {
        match &self.store {
            Some(store) => store.replace_in_ram(key, bytes, placement).await,
            None => {
                let evicted = self.ram.insert(key, bytes, placement.expires);
                self.metrics.evicted_ram.increment(self.ram.finish_eviction(evicted));
            }
        }
    }

    /// Removes a chunk. The removal is durable after the next [`Cache::flush`].
    pub async fn remove(&self, key: &ChunkKey) -> Removed {
        match &self.store {
            Some(store) => store.remove(key).await,
            None => self.ram.remove(key).map_or(Removed::default(), |bytes| Removed { chunks: 1, bytes }),
        }
    }

    /// Removes all chunks of all versions of a file, like [`Cache::remove`], and unpins the file.
    pub async fn remove_file(&self, file: u128) -> Removed {
        match &self.store {
            Some(store) => store.remove_file(file).await,
            None => {
                let removed = self.ram.remove_file(file);
                Removed { chunks: removed.len() as u64, bytes: removed.iter().map(|(_, bytes)| bytes).sum() }
            }
        }
    }

    /// Pins or unpins a file's present and future chunks on the device. The setting survives restarts.
    ///
    /// # Errors
    /// Pinning would exceed the limit, or there is no store. Nothing is changed.
    pub async fn pin_file(&self, file: u128, pinned: bool) -> Result<(), PinLimit> {
        match &self.store {
            Some(store) => store.pin_file(file, pinned).await,
            None if pinned => Err(PinLimit { wanted: 0, pinned: 0, limit: 0 }),
            None => Ok(()),
        }
    }

    /// Pins a file's future chunks, and the present ones whose index `part` accepts. It unpins the others, until a restart.
    ///
    /// # Errors
    /// As [`Cache::pin_file`].
    pub async fn pin_part(&self, file: u128, part: &(dyn Fn(u32) -> bool + Sync)) -> Result<(), PinLimit> {
        match &self.store {
            Some(store) => store.pin_chunks(file, true, Some(part)).await,
            None => self.pin_file(file, true).await,
        }
    }

    /// Whether the file's pin is from [`Cache::pin_part`]. Its other chunks should then not be written to the device.
    pub fn is_partly_pinned(&self, file: u128) -> bool {
        self.store.as_ref().is_some_and(|store| store.is_partly_pinned(file))
    }

    /// Queues a chunk for the device if it is only in RAM.
    pub async fn persist(&self, key: ChunkKey, placement: Placement) {
        if self.store.as_ref().is_some_and(|store| !store.is_on_device(&key))
            && let Some(bytes) = self.ram(&key)
        {
            // A chunk beyond the pin limit is reported when its file is pinned again.
            let _ = self.insert(key, bytes, placement).await;
        }
    }

    /// Sets an export's quota on the device in bytes; `None` removes it.
    pub fn set_quota(&self, export: u64, quota: Option<u64>) {
        if let Some(store) = &self.store {
            store.set_quota(export, quota);
        }
    }

    /// Unpins an export's files, which makes their chunks evictable.
    pub async fn unpin_export(&self, export: u64) {
        if let Some(store) = &self.store {
            store.unpin_export(export).await;
        }
    }

    /// The cached chunks of one file version, in index order.
    pub fn file_presence(&self, file: u128, version: u64) -> impl Iterator<Item = Present> {
        let stored = self.store.as_ref().map(|store| store.of_file(file, version)).unwrap_or_default();
        let mut found: std::collections::BTreeMap<u32, Present> =
            stored.into_iter().map(|present| (present.index, present)).collect();
        for (index, length) in self.ram.of_file(file, version) {
            found.insert(index, Present { index, tier: Tier::Ram, length });
        }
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
        match &self.store {
            Some(store) => store.flush().await,
            None => Ok(()),
        }
    }

    /// Returns the current statistics. Also updates the gauges, so call it before rendering metrics.
    pub fn stats(&self) -> Stats {
        let metrics = &self.metrics;
        let snapshot = self.store.as_ref().map(|store| store.snapshot());
        let ram = TierStats {
            bytes: self.ram.weight(),
            chunks: self.ram.chunks(),
            capacity: self.ram.capacity(),
            hits: metrics.hits_ram.sum(),
            evictions: metrics.evicted_ram.sum(),
        };
        metrics.ram.bytes.set(ram.bytes as f64);
        metrics.ram.chunks.set(ram.chunks as f64);
        if let Some(store) = &self.store {
            store.publish();
        }
        let usage = snapshot.as_ref().map(|snapshot| snapshot.usage.clone()).unwrap_or_default();
        let evicted = [&metrics.evicted_capacity, &metrics.evicted_quota, &metrics.evicted_ttl];
        let nvme = TierStats {
            bytes: usage.bytes,
            chunks: usage.chunks,
            capacity: snapshot.as_ref().map_or(0, |snapshot| snapshot.capacity),
            hits: metrics.hits_nvme.sum(),
            evictions: evicted.iter().map(|count| count.sum()).sum(),
        };
        Stats {
            ram,
            nvme,
            misses: metrics.misses.sum(),
            checksum_failures: metrics.checksum_failures.sum(),
            store_errors: metrics.errors_read.sum() + metrics.errors_write.sum() + metrics.errors_open.sum(),
            queued_bytes: snapshot.as_ref().map_or(0, |snapshot| snapshot.queued),
            inserts_waited: metrics.inserts_waited(),
            pinned_bytes: usage.pinned_bytes,
            copied_bytes: metrics.copied_bytes.sum(),
            degraded: snapshot.is_some_and(|snapshot| snapshot.degraded),
            exports: usage.exports,
        }
    }

    /// Memory used by the store's index, in bytes. Traverses the index.
    pub fn index_memory(&self) -> usize {
        self.store.as_ref().map_or(0, |store| store.index_memory())
    }

    /// Writes the queued chunks, seals the log so that the next start is fast, and stops the writer thread. Chunks
    /// inserted afterwards stay in RAM only.
    pub async fn close(&self) {
        let Some(store) = &self.store else { return };
        store.stop();
        let writer = self.writer.lock().take();
        if let Some(writer) = writer {
            store.unless_stalled(async { tokio::task::spawn_blocking(move || writer.join()).await }).await;
        }
    }
}

impl Drop for Cache {
    fn drop(&mut self) {
        // Join the writer, so that the store's file lock is released by the time the cache is gone.
        let Some(store) = &self.store else { return };
        store.stop();
        if let Some(writer) = self.writer.lock().take().filter(|_| !store.is_stalled()) {
            writer.join().ok();
        }
    }
}
