//! Looks up, reads and verifies chunks, and drops corrupt ones.
//!
//! The lock is not held during a device read. The chunk enters RAM only in a critical section that finds its location
//! unchanged.

use std::{collections::HashMap, ops::Range, sync::Arc};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{OnceCell, Semaphore};

use super::{
    Core, Store, index,
    medium::{Medium, ReadError},
};
use crate::{
    CONCURRENT_READS_MAX,
    inherited::{Inherited, MARKER_INDEX},
    key::{ChunkKey, Fill, Placement, Present, Tier},
};

type SharedRead = Arc<OnceCell<Option<(Bytes, Tier)>>>;

/// The device reads in flight.
#[derive(Debug)]
pub(super) struct Reads {
    permits: Arc<Semaphore>,
    /// Reads of whole chunks, by key and block.
    shared: Mutex<HashMap<(ChunkKey, u32), SharedRead>>,
}

impl Default for Reads {
    fn default() -> Self {
        Self { permits: Arc::new(Semaphore::new(CONCURRENT_READS_MAX)), shared: Mutex::default() }
    }
}

/// A caller's share in a read. The read is unlisted once it is complete, or its last caller is cancelled.
struct Share<'a> {
    reads: &'a Reads,
    at: (ChunkKey, u32),
    read: SharedRead,
}

impl Drop for Share<'_> {
    fn drop(&mut self) {
        let mut shared = self.reads.shared.lock();
        let read = std::mem::take(&mut self.read);
        let is_over = read.initialized() || Arc::strong_count(&read) == 2;
        if is_over && shared.get(&self.at).is_some_and(|listed| Arc::ptr_eq(listed, &read)) {
            shared.remove(&self.at);
        }
    }
}

/// The result of looking up a key in `pending` and the index.
enum Lookup {
    Missing,
    InMemory(Bytes),
    OnDevice(Arc<Medium>, index::Chunk),
}

/// The chunk is on the device and must be read with [`Store::read`].
#[derive(Debug, Clone, Copy)]
pub struct OnDevice;

impl Store {
    fn look_up(&self, key: &ChunkKey, is_use: bool) -> Lookup {
        self.look_up_in(&mut self.core.lock(), key, is_use)
    }

    fn look_up_in(&self, core: &mut Core, key: &ChunkKey, is_use: bool) -> Lookup {
        if core.has_timed_out {
            return Lookup::Missing;
        }
        let now = (self.limits.clock)();
        if let Some(pending) = core.pending.get(key) {
            let expired = pending.placement.expires.is_some_and(|at| at <= now);
            return if expired { Lookup::Missing } else { Lookup::InMemory(pending.bytes.clone()) };
        }
        let (Some(chunk), Some(medium)) = (core.index.find(key), core.medium.clone()) else { return Lookup::Missing };
        if chunk.expired(now) {
            // The record holds the expiry time too, so no tombstone is needed.
            core.index.remove(key);
            self.metrics.evicted_ttl.increment(1);
            return Lookup::Missing;
        }
        if is_use {
            self.touch(core, key);
        }
        Lookup::OnDevice(medium, chunk)
    }

    /// Returns the chunk if it is waiting to be written, `Ok(None)` on a miss, or `Err` if it needs [`Store::read`].
    pub fn in_memory(&self, key: &ChunkKey) -> Result<Option<Bytes>, OnDevice> {
        match self.look_up(key, true) {
            Lookup::Missing => Ok(None),
            Lookup::InMemory(bytes) => Ok(Some(bytes)),
            Lookup::OnDevice(..) => Err(OnDevice),
        }
    }

    /// Returns a pending or stored chunk, and promotes it to RAM. Concurrent calls share one device read.
    pub(crate) async fn get(self: &Arc<Self>, key: ChunkKey, fill: Fill) -> Option<(Bytes, Tier)> {
        let at = match self.look_up(&key, true) {
            Lookup::Missing => return None,
            Lookup::InMemory(bytes) => return Some((bytes, Tier::Ram)),
            Lookup::OnDevice(_, chunk) => (key, chunk.block),
        };
        let share = Share { reads: &self.reads, at, read: self.reads.shared.lock().entry(at).or_default().clone() };
        let read = async || match self.ram.peek(&key) {
            // A read that has just ended has promoted the chunk.
            Some(bytes) => Some((bytes, Tier::Ram)),
            None => self.on_thread(move |store| store.read_as(&key, fill)).await,
        };
        share.read.get_or_init(read).await.clone()
    }

    /// Reads a range of a stored chunk without promoting it. `None` unless that is cheaper than reading all of it.
    pub(crate) async fn get_part(self: &Arc<Self>, key: ChunkKey, range: Range<usize>) -> Option<Bytes> {
        let (medium, chunk) = {
            let core = &mut *self.core.lock();
            let Lookup::OnDevice(medium, chunk) = self.look_up_in(core, &key, false) else { return None };
            match chunk.length() as usize {
                length if range.is_empty() || range.end > length || range.len() > length / 4 => return None,
                ..=super::SMALL_CHUNK_MAX => _ = self.touch(core, &key),
                _ => self.record_part_read(core, &key),
            }
            (medium, chunk)
        };
        let part = self.on_thread(move |_| medium.read_part(&key, &chunk, &range)).await?;
        self.core.lock().index.find(&key).is_some_and(|now| now.block == chunk.block).then_some(part)
    }

    /// Reads a chunk without counting a use or promoting it.
    pub(crate) async fn get_unnoticed(self: &Arc<Self>, key: ChunkKey) -> Option<Bytes> {
        let (medium, chunk) = match self.look_up(&key, false) {
            Lookup::Missing => return None,
            Lookup::InMemory(bytes) => return Some(bytes),
            Lookup::OnDevice(medium, chunk) => (medium, chunk),
        };
        let (read, medium) = self.on_thread(move |_| Some((medium.read_chunk(&key, &chunk), medium))).await?;
        let mut core = self.core.lock();
        core.medium.as_ref().filter(|now| Arc::ptr_eq(now, &medium) && !core.has_timed_out)?;
        core.index.find(&key).filter(|now| now.block == chunk.block)?;
        if matches!(read, Err(ReadError::Corrupt)) {
            self.drop_corrupt(&mut core, &key);
            self.wake(core);
        }
        read.ok()
    }

    /// Runs a device read on a blocking thread. `None` also if the store stalls.
    async fn on_thread<T: Send + 'static>(
        self: &Arc<Self>,
        read: impl FnOnce(&Self) -> Option<T> + Send + 'static,
    ) -> Option<T> {
        if self.inline.is_some() {
            return read(self);
        }
        let store = Arc::clone(self);
        let read = async {
            let permit = Arc::clone(&self.reads.permits).acquire_owned().await.ok()?;
            let read = move || {
                let _permit = permit;
                read(&store)
            };
            // A join error means that the runtime is shutting down or the read panicked. Both count as a miss.
            tokio::task::spawn_blocking(read).await.ok()?
        };
        self.unless_stalled(read).await?
    }

    /// Reads and verifies a chunk, and promotes it to RAM. Blocks on device I/O.
    pub fn read(&self, key: &ChunkKey) -> Option<(Bytes, Tier)> {
        self.read_as(key, Fill::Read)
    }

    fn read_as(&self, key: &ChunkKey, fill: Fill) -> Option<(Bytes, Tier)> {
        // Retry if the chunk was moved during the read. That cannot happen often in a row.
        for _ in 0..4 {
            let (medium, chunk) = match self.look_up(key, false) {
                Lookup::Missing => return None,
                Lookup::InMemory(bytes) => return Some((bytes, Tier::Ram)),
                Lookup::OnDevice(medium, chunk) => (medium, chunk),
            };
            let read = medium.read_chunk(key, &chunk);
            let mut core = self.core.lock();
            let same_block = core.index.find(key).is_some_and(|now| now.block == chunk.block);
            let same_medium = core.medium.as_ref().is_some_and(|now| Arc::ptr_eq(now, &medium));
            match read {
                Err(ReadError::Io(error)) => {
                    drop(core);
                    self.metrics.errors_read.increment(1);
                    tracing::debug!(%error, "cannot read a chunk from the NVMe store");
                    return None;
                }
                _ if !(same_block && same_medium) || core.has_timed_out => {}
                Err(ReadError::Corrupt) => {
                    self.drop_corrupt(&mut core, key);
                    self.wake(core);
                    return None;
                }
                Ok(bytes) => {
                    let expires = (chunk.expires != 0).then(|| u64::from(chunk.expires));
                    let evicted =
                        self.ram.place(*key, bytes.clone(), Placement { expires, ..Placement::default() }, fill);
                    drop(core);
                    self.metrics.evicted_ram.increment(self.ram.finish_eviction(evicted));
                    return Some((bytes, Tier::Nvme));
                }
            }
        }
        None
    }

    /// Removes a corrupt chunk and schedules a tombstone, so that it is not read again after a restart either.
    fn drop_corrupt(&self, core: &mut Core, key: &ChunkKey) {
        core.index.remove(key);
        core.queue_tombstone(*key);
        self.metrics.checksum_failures.increment(1);
    }

    /// Returns the tier of a pending or indexed chunk. Does not consult the RAM tier.
    pub fn contains(&self, key: &ChunkKey) -> Option<Tier> {
        let core = self.core.lock();
        let now = (self.limits.clock)();
        if let Some(pending) = core.pending.get(key) {
            return pending.placement.expires.is_none_or(|at| at > now).then_some(Tier::Ram);
        }
        core.index.find(key).filter(|chunk| !chunk.expired(now)).map(|_| Tier::Nvme)
    }

    /// Reads the stored markers into the table. Blocks on device I/O.
    pub(crate) fn restore_markers(&self, table: &Inherited) {
        let core = self.core.lock();
        let Some(medium) = core.medium.clone() else { return };
        let markers = core.index.all().filter(|(key, _)| key.index == MARKER_INDEX);
        let markers: Vec<_> = markers.take(table.entries_max as usize).collect();
        drop(core);
        for (key, chunk) in markers {
            match medium.read_chunk(&key, &chunk) {
                Ok(data) => table.restore(&key, &data),
                Err(ReadError::Corrupt) => {}
                Err(ReadError::Io(_)) => return,
            }
        }
    }

    pub(crate) fn length_of(&self, key: &ChunkKey) -> Option<u32> {
        self.core.lock().index.find(key).map(|chunk| chunk.length())
    }

    /// The indices within a range that are on the device, in the file and version of `key`.
    pub(crate) fn indices_within(&self, key: &ChunkKey, indices: Range<u32>) -> Vec<u32> {
        let core = self.core.lock();
        let chunks = core.index.of_version(key);
        let [from, to] = [indices.start, indices.end].map(|index| chunks.partition_point(|it| it.index() < index));
        chunks[from..to].iter().map(index::Chunk::index).collect()
    }

    pub(crate) fn versions(&self, file: u128) -> Vec<u64> {
        self.core.lock().index.versions(file).collect()
    }

    /// The pending and indexed chunks of one file version.
    pub fn of_file(&self, file: u128, version: u64) -> Vec<Present> {
        let core = self.core.lock();
        let now = (self.limits.clock)();
        let on_device = core.index.of_file(file, Some(version)).into_iter().filter(|(_, chunk)| !chunk.expired(now));
        let mut found: Vec<Present> = on_device
            .map(|(key, chunk)| Present { index: key.index, tier: Tier::Nvme, length: chunk.length() })
            .collect();
        for (key, pending) in core.pending.iter().filter(|(key, _)| key.file == file && key.version == version) {
            let length = u32::try_from(pending.bytes.len()).unwrap_or(u32::MAX);
            found.push(Present { index: key.index, tier: Tier::Ram, length });
        }
        found
    }
}
