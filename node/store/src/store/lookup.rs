//! Looks up, reads and verifies chunks, and drops corrupt ones.
//!
//! A lookup takes the store's lock only to change something, and never during a device read. The chunk enters RAM only in a critical section that finds its location
//! unchanged.

use std::{collections::HashMap, ops::Range, sync::Arc};

use bytes::Bytes;
use forebay_percore::Sharded;
use parking_lot::Mutex;
use tokio::sync::OnceCell;

use super::{
    Core, Store, index,
    medium::{Medium, ReadError},
};
use crate::{
    hole::hole,
    inherited::{Inherited, MARKER_INDEX},
    key::{ChunkKey, Fill, Placement, Present, Tier},
};

type SharedRead = Arc<OnceCell<Option<(Bytes, Tier)>>>;

/// The reads of whole chunks in flight, by key and block.
pub(super) type Reads = Sharded<Mutex<HashMap<(ChunkKey, u32), SharedRead>>>;

/// A caller's share in a read. The read is unlisted once it is complete, or its last caller is cancelled.
struct Share<'a> {
    reads: &'a Mutex<HashMap<(ChunkKey, u32), SharedRead>>,
    at: (ChunkKey, u32),
    read: SharedRead,
}

impl Drop for Share<'_> {
    fn drop(&mut self) {
        let mut shared = self.reads.lock();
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
        let (view, now) = (self.view.read(), (self.limits.clock)());
        let Some(medium) = &view.medium else { return Lookup::Missing };
        if let Some(pending) = self.pending.of_file(key.file).get(key) {
            let expired = pending.placement.expires.is_some_and(|at| at <= now);
            return if expired { Lookup::Missing } else { Lookup::InMemory(pending.bytes.clone()) };
        }
        let Some(chunk) = view.table.find(key) else { return Lookup::Missing };
        let found = if chunk.is_hole() { Lookup::InMemory(hole()) } else { Lookup::OnDevice(medium.clone(), chunk) };
        drop(view);
        if chunk.expired(now) {
            self.drop_expired(key, now);
            return Lookup::Missing;
        }
        if is_use {
            self.record_device_read(key, chunk);
        }
        found
    }

    /// The record holds the expiry time too, so no tombstone is needed.
    fn drop_expired(&self, key: &ChunkKey, now: u64) {
        let index = &mut self.core.lock().index;
        if index.find(key).is_some_and(|chunk| chunk.expired(now)) {
            index.remove(key);
            self.metrics.evicted_ttl.increment(1);
        }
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
        let reads = self.reads.of(key.file);
        let share = Share { reads, at, read: reads.lock().entry(at).or_default().clone() };
        let read = async || match self.ram.peek(&key) {
            // A read that has just ended has promoted the chunk.
            Some(bytes) => Some((bytes, Tier::Ram)),
            None => {
                let store = Arc::clone(self);
                self.on_thread(move || store.read_as(&key, fill)).await
            }
        };
        share.read.get_or_init(read).await.clone()
    }

    /// Reads a range of a stored chunk without promoting it. `None` unless that is cheaper than reading all of it.
    pub(crate) async fn get_part(self: &Arc<Self>, key: ChunkKey, range: Range<usize>) -> Option<Bytes> {
        let Lookup::OnDevice(medium, chunk) = self.look_up(&key, false) else { return None };
        match chunk.length() as usize {
            length if range.is_empty() || range.end > length || range.len() > length / 4 => return None,
            ..=super::SMALL_CHUNK_MAX => self.record_device_read(&key, chunk),
            _ => self.record_part_read(&key, chunk),
        }
        let part = self.on_thread(move || medium.read_part(&key, &chunk, &range)).await?;
        self.view.read().table.find(&key).is_some_and(|now| now.block == chunk.block).then_some(part)
    }

    /// Reads a chunk without counting a use or promoting it.
    pub(crate) async fn get_unnoticed(self: &Arc<Self>, key: ChunkKey) -> Option<Bytes> {
        let (medium, chunk) = match self.look_up(&key, false) {
            Lookup::Missing => return None,
            Lookup::InMemory(bytes) => return Some(bytes),
            Lookup::OnDevice(medium, chunk) => (medium, chunk),
        };
        let (read, medium) = self.on_thread(move || Some((medium.read_chunk(&key, &chunk), medium))).await?;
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
    async fn on_thread<T: Send + 'static>(&self, read: impl FnOnce() -> Option<T> + Send + 'static) -> Option<T> {
        if self.inline.is_some() { read() } else { self.unless_stalled(self.readers.run(read)).await?? }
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
        let now = (self.limits.clock)();
        if let Some(pending) = self.pending.of_file(key.file).get(key) {
            return pending.placement.expires.is_none_or(|at| at > now).then_some(Tier::Ram);
        }
        self.view.read().table.find(key).filter(|chunk| !chunk.expired(now)).map(|_| Tier::Nvme)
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
        self.view.read().table.find(key).map(|chunk| chunk.length())
    }

    /// The indices within a range that are on the device, in the file and version of `key`.
    pub(crate) fn indices_within(&self, key: &ChunkKey, indices: Range<u32>) -> Vec<u32> {
        self.view.read().table.indices_within(key, indices)
    }

    pub(crate) fn versions(&self, file: u128) -> Vec<u64> {
        self.view.read().table.versions(file)
    }

    /// The pending and indexed chunks of one file version.
    pub fn of_file(&self, file: u128, version: u64) -> Vec<Present> {
        let core = self.core.lock();
        let now = (self.limits.clock)();
        let on_device = core.index.of_file(file, Some(version)).into_iter().filter(|(_, chunk)| !chunk.expired(now));
        let mut found: Vec<Present> = on_device
            .map(|(key, chunk)| Present { index: key.index, tier: Tier::Nvme, length: chunk.length() })
            .collect();
        for (key, pending) in
            self.pending.of_file(file).iter().filter(|(key, _)| key.file == file && key.version == version)
        {
            let length = u32::try_from(pending.bytes.len()).unwrap_or(u32::MAX);
            found.push(Present { index: key.index, tier: Tier::Ram, length });
        }
        found
    }
}
