//! The NVMe tier: a log of segments, an in-memory index and one writer thread.
//!
//! * [`insert`] inserts and removes chunks, [`admit`] offers them to the [`policy`], and [`lookup`] reads them.
//! * [`layout`] defines the on-disk format, which [`medium`] reads and verifies on a [`device`].
//! * [`writer`] appends to the [`log`]; [`reclaim`] and [`quota`] evict.
//! * [`watchdog`] ends the waits for a device that hangs.
//! * [`recovery`] rebuilds the index at startup.
//!
//! One lock protects [`Core`], and is never held across I/O or an await. Lookups need only the [`View`] and the shards of
//! their file. These invariants hold under the lock:
//!
//! * A chunk that is neither pending nor indexed reappears after a restart only with the content last stored under its
//!   key. A replaced or removed chunk has a later tombstone in the log, or `unsynced` counts one that is not durable
//!   yet.
//! * Data read from the device enters RAM only if the index still has the location from which it was read.
//! * A chunk waiting to be written is in `pending` with its job's ticket. A job whose ticket no longer matches is
//!   skipped or, if it is already written, not indexed.

use std::{
    collections::{HashMap, VecDeque},
    sync::Arc,
    time::Instant,
};

use bytes::Bytes;
use forebay_percore::{ReadMostly, Sharded};
use index::Index;
use layout::{BLOCK, Record, RecordKind, chunk_blocks};
pub use lookup::OnDevice;
use medium::Medium;
use parking_lot::{Condvar, Mutex, MutexGuard};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use watchdog::{FAIL_AFTER, STALL_AFTER, Watchdog};

use super::{
    hole::stored_length,
    key::{ChunkKey, Placement},
    metrics::CacheMetrics,
    ram::Ram,
};

mod admit;
pub mod aligned;
pub mod device;
mod exchange;
pub(crate) mod forecast;
mod held_parts;
pub mod index;
mod insert;
pub mod layout;
mod log;
mod lookup;
pub mod medium;
pub mod open;
mod pieces;
mod pin_labels;
mod policy;
mod quota;
mod readers;
mod reclaim;
mod recovery;
mod signature;
pub(crate) mod slices;
pub(crate) mod watchdog;
pub mod writer;

pub const SMALL_CHUNK_MAX: usize = 256 << 10;
/// The percentage of the store that may be pinned. With more, reclamation would free too little space.
pub(crate) const PINNED_PERCENT: u64 = 80;

/// Pinning would exceed the limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error(
    "cannot pin {wanted} more bytes: {pinned} are pinned and the limit is {limit} ({PINNED_PERCENT} % of the NVMe \
     store's guaranteed capacity); unpin files or enlarge the store"
)]
pub struct PinLimit {
    /// Additional bytes requested.
    pub wanted: u64,
    /// Bytes already pinned.
    pub pinned: u64,
    /// The limit in bytes.
    pub limit: u64,
}

/// The store accepts no writes, so chunks are cached in RAM only.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("the NVMe store is degraded or closed")]
pub struct Unavailable;

/// A chunk that is waiting to be written.
#[derive(Debug)]
struct Pending {
    bytes: Bytes,
    placement: Placement,
    ticket: u64,
    uses: index::Uses,
}

impl Pending {
    fn footprint(&self) -> u64 {
        footprint(stored_length(&self.bytes) as usize)
    }
}

/// The pending chunks, by file. They change only under the store's lock.
#[derive(Debug, Default)]
struct PendingChunks(Sharded<Mutex<HashMap<ChunkKey, Pending>>>);

impl PendingChunks {
    /// Those of a file, among others.
    fn of_file(&self, file: u128) -> MutexGuard<'_, HashMap<ChunkKey, Pending>> {
        self.0.of(file).lock()
    }

    fn contains(&self, key: &ChunkKey) -> bool {
        self.of_file(key.file).contains_key(key)
    }
}

/// The part of [`Core`] that every lookup needs, and that rarely changes.
struct View {
    table: Arc<index::Table>,
    /// `None` while the device must not be read.
    medium: Option<Arc<Medium>>,
    is_healthy: bool,
    is_full: bool,
    has_wrapped: bool,
}

impl View {
    fn of(core: &Core) -> Self {
        Self {
            table: core.index.table.clone(),
            medium: core.medium.clone().filter(|_| !core.has_timed_out),
            is_healthy: core.health == Health::Healthy,
            is_full: core.is_full(),
            has_wrapped: core.has_wrapped,
        }
    }

    /// The medium is replaced only together with the index.
    fn is_of(&self, core: &Core) -> bool {
        Arc::ptr_eq(&self.table, &core.index.table)
            && self.medium.is_some() == (core.medium.is_some() && !core.has_timed_out)
            && (self.is_healthy, self.is_full, self.has_wrapped)
                == (core.health == Health::Healthy, core.is_full(), core.has_wrapped)
    }
}

/// A job for the writer thread.
enum Job {
    /// Write a pending chunk, if it still has this ticket.
    Write { key: ChunkKey, ticket: u64, space: OwnedSemaphorePermit },
    /// Write a record without payload, and signal `done` once it is durable. `unsynced` is its share of
    /// `Core::unsynced`.
    Control { record: Record, space: Option<OwnedSemaphorePermit>, done: Option<oneshot::Sender<()>>, unsynced: usize },
    /// Signal once all earlier jobs are durable.
    Flush(oneshot::Sender<()>),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Health {
    Healthy,
    Degraded,
    Closing,
}

/// The store's state under its lock. The module documentation lists the invariants.
struct Core {
    index: Index,
    medium: Option<Arc<Medium>>,
    pending: Arc<PendingChunks>,
    pending_pinned: u64,
    queue: VecDeque<Job>,
    /// The tickets of admitted chunks that are neither queued nor deferred yet. A removal withdraws them.
    offers: HashMap<ChunkKey, u64>,
    deferred: admit::Backlog,
    held: held_parts::HeldParts,
    ghosts: policy::Ghosts,
    ghost_hits: policy::GhostHits,
    /// Whether the log has had to reclaim a segment.
    has_wrapped: bool,
    /// The number of removals and replacements so far, and when all tombstones were last durable.
    removals: u64,
    synced_removals: u64,
    /// Pinned files, each with the sequence number of its `Pin` record, or 0 until that is written.
    pinned_files: HashMap<u128, u64>,
    pin_labels: pin_labels::PinLabels,
    /// The pinned files of which this node should hold only some chunks. Not persistent.
    partly_pinned: std::collections::HashSet<u128>,
    /// The exports that were unpinned while the store had no index.
    unpinned_exports: Vec<u64>,
    /// Keys that still need a tombstone: corrupt chunks, quota evictions and cancelled insertions.
    pending_tombstones: Vec<ChunkKey>,
    /// The number of tombstones that are not durable yet, for keys that have already left the index.
    unsynced: usize,
    tickets: u64,
    health: Health,
    /// A removal may be missing from the log of the failed store, which must therefore be reopened empty.
    has_missed_removal: bool,
    /// The writer must close the store when the device lets it.
    has_timed_out: bool,
}

impl Core {
    fn take_pending(&mut self, key: &ChunkKey) -> Option<Pending> {
        let pending = self.pending.of_file(key.file).remove(key)?;
        if pending.placement.pinned {
            self.pending_pinned = self.pending_pinned.saturating_sub(pending.footprint());
        }
        Some(pending)
    }

    fn record_removal(&mut self) {
        self.removals += 1;
        self.has_missed_removal |= self.health == Health::Degraded;
    }

    fn pin_record_bytes(&self) -> u64 {
        self.pinned_files.len() as u64 * 2 * BLOCK as u64
    }

    fn has_ticket(&self, key: &ChunkKey, ticket: u64) -> bool {
        self.pending.of_file(key.file).get(key).is_some_and(|pending| pending.ticket == ticket)
    }

    /// Schedules a tombstone for a key that has left the index.
    fn queue_tombstone(&mut self, key: ChunkKey) {
        self.pending_tombstones.push(key);
        self.unsynced += 1;
    }

    /// Whether the key could reappear after a restart unless a tombstone is written.
    fn needs_tombstone(&self, key: &ChunkKey) -> bool {
        self.unsynced > 0 || self.pending.contains(key) || self.index.find(key).is_some()
    }
}

/// Bytes on the device of a chunk of `length` bytes.
fn footprint(length: usize) -> u64 {
    u64::from(chunk_blocks(u32::try_from(length).unwrap_or(u32::MAX >> 8))) * BLOCK as u64
}

/// Runtime settings of the store.
#[derive(Debug, Clone)]
pub struct Limits {
    /// Size of the write queue in bytes.
    pub queue_bytes: u64,
    /// Initial quotas in bytes, by export.
    pub quotas: HashMap<u64, u64>,
    /// Returns Unix seconds.
    pub clock: fn() -> u64,
    /// Idle time after which the writer checks the device, or tries to reopen a failed store. Capped at 10 s.
    pub retry: std::time::Duration,
}

/// The NVMe tier, shared by callers and the writer thread.
pub struct Store {
    core: Mutex<Core>,
    /// Written under the lock of `core`. A reader must not take that lock.
    view: ReadMostly<View>,
    pending: Arc<PendingChunks>,
    wake: Condvar,
    /// Set if the store has no threads. It takes the place of `wake`.
    inline: Option<tokio::sync::Notify>,
    queue_space: Arc<Semaphore>,
    /// Space for deferred chunks, which would otherwise wait behind every insertion.
    deferred_space: Arc<Semaphore>,
    /// Space for other nodes' chunks, which would otherwise fill the queue in front of clients' chunks.
    transfer_space: Arc<Semaphore>,
    queue_blocks: u32,
    limits: Limits,
    /// Current quotas in bytes, by export.
    quotas: Mutex<HashMap<u64, u64>>,
    pub(crate) watchdog: Arc<Watchdog>,
    ram: Arc<Ram>,
    metrics: Arc<CacheMetrics>,
    /// This store's row in the gauges.
    row: usize,
    reads: lookup::Reads,
    readers: readers::Readers,
}

impl std::fmt::Debug for Store {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Store").field("limits", &self.limits).finish_non_exhaustive()
    }
}

impl Store {
    /// The limit on pinned bytes; 0 while the store is degraded.
    fn pin_limit(core: &Core) -> u64 {
        core.medium.as_ref().map_or(0, |medium| log::pin_limit(&medium.superblock))
    }

    /// Whether a chunk of `length` bytes can be written now.
    fn accepts(&self, core: &Core, length: usize) -> bool {
        let blocks = (footprint(length) / BLOCK as u64) as u32;
        let fits = core.medium.as_ref().is_some_and(|medium| log::fits(&medium.superblock, blocks));
        core.health == Health::Healthy && fits && !self.is_stalled()
    }

    /// Reserves `blocks` blocks in the write queue, waiting if it is full. `None`: the store is stalled.
    async fn reserve(&self, blocks: u32) -> Option<OwnedSemaphorePermit> {
        let blocks = blocks.min(self.queue_blocks);
        if let Ok(permit) = Arc::clone(&self.queue_space).try_acquire_many_owned(blocks) {
            return Some(permit);
        }
        let started = Instant::now();
        let permit = self.unless_stalled(Arc::clone(&self.queue_space).acquire_many_owned(blocks)).await;
        self.metrics.waited(started.elapsed());
        Some(permit?.expect("the semaphore is never closed"))
    }

    /// Waits for `work`, unless the store is or becomes stalled.
    pub(crate) async fn unless_stalled<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let result = self.watchdog.within(STALL_AFTER, work).await;
        if result.is_none() && self.watchdog.exceeds(FAIL_AFTER) {
            let mut core = self.core.lock();
            if core.health == Health::Healthy {
                (core.health, core.has_timed_out) = (Health::Degraded, true);
            }
            self.wake(core);
        }
        result
    }

    pub(crate) fn is_stalled(&self) -> bool {
        self.watchdog.exceeds(STALL_AFTER)
    }

    fn update_view(&self, core: &Core) {
        if !self.view.read().is_of(core) {
            *self.view.write() = View::of(core);
        }
    }

    fn wake(&self, core: MutexGuard<'_, Core>) {
        self.update_view(&core);
        drop(core);
        match &self.inline {
            Some(inline) => inline.notify_one(),
            None => _ = self.wake.notify_one(),
        }
    }

    /// Waits until all queued writes and removals are on stable storage.
    ///
    /// # Errors
    /// The store is degraded or closed, or fails during the flush.
    pub async fn flush(&self) -> Result<(), Unavailable> {
        let (done, synced) = oneshot::channel();
        self.request_flush(done);
        self.watchdog.within(FAIL_AFTER, synced).await.and_then(Result::ok).ok_or(Unavailable)
    }

    fn request_flush(&self, done: oneshot::Sender<()>) {
        let mut core = self.core.lock();
        if core.health == Health::Healthy {
            core.release_parts(|_, _| true);
            core.queue.push_back(Job::Flush(done));
        }
        self.wake(core);
    }

    /// Sets or removes an export's quota. It is enforced from the next write on.
    pub fn set_quota(&self, export: u64, quota: Option<u64>) {
        let mut quotas = self.quotas.lock();
        match quota {
            Some(quota) => quotas.insert(export, quota),
            None => quotas.remove(&export),
        };
    }

    /// Unpins all files that have chunks charged to `export`.
    pub async fn unpin_export(&self, export: u64) {
        let files: Vec<u128> = {
            let mut core = self.core.lock();
            if core.medium.is_none() && !core.unpinned_exports.contains(&export) {
                core.unpinned_exports.push(export);
            }
            core.pinned_files.keys().filter(|file| core.index.belongs_to(**file, export)).copied().collect()
        };
        for file in files {
            // Only pinning can fail.
            let _ = self.pin_file(file, false).await;
        }
    }

    /// Signals the writer to finish the queued jobs and exit.
    pub fn stop(&self) {
        let mut core = self.core.lock();
        core.health = Health::Closing;
        // A long backlog would delay the shutdown.
        while core.deferred.bytes > crate::QUEUE_BYTES {
            core.deferred.pop();
        }
        self.wake(core);
    }

    /// Returns the usage totals, the capacity and queued bytes, and whether the store is degraded.
    pub fn snapshot(&self) -> Snapshot {
        let core = self.core.lock();
        self.update_view(&core);
        let free = self.queue_space.available_permits() as u64;
        let deferred = u64::from(admit::DEFERRED_BLOCKS) - self.deferred_space.available_permits() as u64;
        let received = u64::from(exchange::TRANSFER_BLOCKS) - self.transfer_space.available_permits() as u64;
        Snapshot {
            usage: core.index.usage().clone(),
            capacity: core.medium.as_ref().map_or(0, |medium| medium.superblock.blocks() * BLOCK as u64),
            queued: (u64::from(self.queue_blocks).saturating_sub(free) + deferred + received) * BLOCK as u64
                + core.deferred.bytes,
            degraded: core.health == Health::Degraded || self.is_stalled(),
        }
    }

    /// Takes the memory of the index from the RAM tier.
    fn charge_index(&self) {
        let core = self.core.lock();
        let bytes = core.index.estimated_memory() + core.ghosts.memory() as u64;
        drop(core);
        self.ram.set_overhead(self.row, bytes);
    }
}

/// A snapshot of the store's statistics.
#[derive(Debug, Clone, Default)]
pub struct Snapshot {
    pub usage: index::Usage,
    pub capacity: u64,
    pub queued: u64,
    pub degraded: bool,
}

impl Snapshot {
    /// The sum of this and another store.
    pub(crate) fn plus(mut self, other: &Self) -> Self {
        self.usage.chunks += other.usage.chunks;
        self.usage.bytes += other.usage.bytes;
        self.usage.pinned_bytes += other.usage.pinned_bytes;
        for usage in &other.usage.exports {
            match self.usage.exports.iter_mut().find(|sum| sum.export == usage.export) {
                Some(sum) => sum.bytes += usage.bytes,
                None => self.usage.exports.push(*usage),
            }
        }
        let (capacity, queued) = (self.capacity + other.capacity, self.queued + other.queued);
        Self { capacity, queued, degraded: self.degraded || other.degraded, ..self }
    }
}

/// Builds a record without payload. Its sequence number is assigned when it is appended.
fn control(kind: RecordKind, key: ChunkKey) -> Record {
    Record { kind, pinned: false, sequence: 0, key, length: 0, export: 0, expires: 0 }
}
