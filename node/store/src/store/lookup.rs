//! Looks up, reads and verifies chunks, and drops corrupt ones.
//!
//! The lock is not held during a device read. The chunk enters RAM only in a critical section that finds its location
//! unchanged.

use std::sync::Arc;

use bytes::Bytes;

use super::{
    Core, Store, index,
    medium::{Medium, ReadError},
};
use crate::key::{ChunkKey, Present, Tier};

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
    fn look_up(&self, key: &ChunkKey) -> Lookup {
        let mut core = self.core.lock();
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
        core.index.touch(key);
        Lookup::OnDevice(medium, chunk)
    }

    /// Returns the chunk if it is waiting to be written, `Ok(None)` on a miss, or `Err` if it needs [`Store::read`].
    pub fn in_memory(&self, key: &ChunkKey) -> Result<Option<Bytes>, OnDevice> {
        match self.look_up(key) {
            Lookup::Missing => Ok(None),
            Lookup::InMemory(bytes) => Ok(Some(bytes)),
            Lookup::OnDevice(..) => Err(OnDevice),
        }
    }

    /// Reads and verifies a chunk, and promotes it to RAM. Blocks on device I/O.
    pub fn read(&self, key: &ChunkKey) -> Option<(Bytes, Tier)> {
        // Retry if the chunk was moved during the read. That cannot happen often in a row.
        for _ in 0..4 {
            let (medium, chunk) = match self.look_up(key) {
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
                    let evicted = self.ram.insert(*key, bytes.clone(), expires);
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
