//! Offers clients' chunks to the store, which declines those that are not worth an eviction, and never makes a client
//! wait long for the device.
//!
//! A chunk that finds the write queue full is *deferred*: the writer takes it from RAM later, if it is still there.

use std::{
    collections::VecDeque,
    mem::ManuallyDrop,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use tokio::sync::OwnedSemaphorePermit;

use super::{
    Core, Health, Job, Store, footprint,
    index::{Chunk, Uses},
    layout::BLOCK,
    log,
};
use crate::{
    epochs::EPOCHS_PER_CAPACITY,
    key::{CHUNK_MAX, ChunkKey, Placement},
    parts::FIRST_PART,
};

/// How long an offer waits for the write queue, unless the device is already behind. That outlasts the sync at the end
/// of a segment.
const QUEUE_WAIT: Duration = Duration::from_millis(250);
/// The number of deferred chunks. Beyond it the oldest one is not written.
const DEFERRED_MAX: usize = 16 << 10;
/// The blocks of deferred chunks that the writer takes at once. They cover the largest chunk.
pub(super) const DEFERRED_BLOCKS: u32 = (CHUNK_MAX / BLOCK) as u32 + 1;

/// An admitted chunk that waits in RAM for space in the write queue.
#[derive(Clone, Copy, Debug)]
pub(super) struct Deferred {
    key: ChunkKey,
    placement: Placement,
    uses: Uses,
    /// Its bytes on the device.
    footprint: u64,
}

/// An admitted chunk with its entry in `Core::offers`. Dropping it takes the store's lock, and removes the entry.
struct Offer<'a> {
    store: &'a Store,
    chunk: Deferred,
    ticket: u64,
}

impl Offer<'_> {
    /// Removes the entry under a lock that is held already. Also returns whether the offer still stood.
    fn end(self, core: &mut Core) -> (Deferred, bool) {
        let offer = ManuallyDrop::new(self);
        (offer.chunk, offer.remove_from(core))
    }

    fn remove_from(&self, core: &mut Core) -> bool {
        core.offers.get(&self.chunk.key) == Some(&self.ticket) && core.offers.remove(&self.chunk.key).is_some()
    }
}

impl Drop for Offer<'_> {
    fn drop(&mut self) {
        self.remove_from(&mut self.store.core.lock());
    }
}

/// The deferred chunks, oldest first.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    chunks: VecDeque<Deferred>,
    pub(super) bytes: u64,
}

impl Backlog {
    pub(super) fn is_empty(&self) -> bool {
        self.chunks.is_empty()
    }

    fn push(&mut self, chunk: Deferred) {
        self.bytes += chunk.footprint;
        self.chunks.push_back(chunk);
    }

    pub(super) fn pop(&mut self) -> Option<Deferred> {
        self.chunks.pop_front().inspect(|chunk| self.bytes -= chunk.footprint)
    }
}

impl Core {
    /// The bytes for unpinned chunks.
    pub(super) fn unpinned_space(&self) -> u64 {
        let usable = self.medium.as_ref().map_or(0, |medium| log::usable_bytes(&medium.superblock));
        usable.saturating_sub(self.index.usage().pinned_bytes + self.pin_record_bytes())
    }

    /// Whether new chunks displace others: the log has wrapped, and removals have left little dead space.
    pub(super) fn is_full(&self) -> bool {
        let usage = self.index.usage();
        self.has_wrapped && usage.bytes - usage.pinned_bytes >= self.unpinned_space() / 4 * 3
    }
}

/// A use that is not known to be `is_separate` from the last one counts only in a later epoch.
fn after_use(chunk: Chunk, now: u32, is_separate: bool) -> Chunk {
    match chunk.read(now) {
        read if !is_separate && chunk.used == now => {
            read.with_count(chunk.uses(now).max(1)).offered(chunk.is_offered())
        }
        read => read,
    }
}

impl Store {
    pub(crate) fn is_full(&self) -> bool {
        self.view.read().is_full
    }

    /// Whether less than half of the store is in use, or it has long idle data and does not miss what it has evicted. A
    /// long loop also leaves data idle for long.
    pub(crate) fn has_spare_room(&self) -> bool {
        let core = self.core.lock();
        let usage = core.index.usage();
        let (space, now) = (core.unpinned_space(), self.ram.epochs.now());
        usage.bytes - usage.pinned_bytes < space / 2
            || core.index.ages.admits(EPOCHS_PER_CAPACITY as u32, now, space)
                && !core.ghost_hits.are_frequent(now, space)
    }

    pub(crate) fn is_healthy(&self) -> bool {
        self.view.read().is_healthy && !self.is_stalled()
    }

    /// Records a read of a chunk that was served from RAM. Returns whether this store has it.
    pub(crate) fn record_read(&self, key: &ChunkKey) -> bool {
        let mut core = self.core.lock();
        let (is_stored, now) = (self.count_use(&mut core, key, true), self.ram.epochs.now());
        if !is_stored && core.ghosts.take(key, now).is_some() {
            core.ghosts.insert(key, now, now);
        }
        is_stored
    }

    /// Records the first read from RAM of a prefetched chunk, unless the store has counted a use of it already.
    pub(crate) fn record_first_read(&self, key: &ChunkKey) {
        let mut core = self.core.lock();
        if let Some(pending) = self.pending.of_file(key.file).get_mut(key).filter(|pending| pending.uses == Uses::None)
        {
            pending.uses = Uses::One;
        } else if core.index.find(key).is_some_and(|chunk| chunk.is_unread()) {
            self.count_use(&mut core, key, true);
        }
    }

    pub(super) fn touch(&self, core: &mut Core, key: &ChunkKey) -> bool {
        // In a full store the several READs of one chunk must not make it look hot.
        self.count_use(core, key, !core.has_wrapped)
    }

    /// Records a read from the device. One that changes nothing, as most of a busy chunk's, does not take the store's lock.
    pub(super) fn record_device_read(&self, key: &ChunkKey, chunk: Chunk) {
        let is_separate = !self.view.read().has_wrapped;
        if after_use(chunk, self.ram.epochs.now(), is_separate) != chunk {
            self.touch(&mut self.core.lock(), key);
        }
    }

    /// As [`Store::record_device_read`], for a small part of a chunk. It dates from the previous epoch, so that a read of
    /// the whole chunk that follows counts as a separate use.
    pub(super) fn record_part_read(&self, key: &ChunkKey, chunk: Chunk) {
        let epoch = self.ram.epochs.now().saturating_sub(1);
        let read = |chunk: Chunk| chunk.read_in_part(epoch.max(chunk.used));
        if read(chunk) != chunk {
            let before = self.core.lock().index.change(key, read);
            self.ram.epochs.advance(before.filter(|chunk| chunk.used < epoch).map_or(0, |chunk| chunk.footprint()));
        }
    }

    fn count_use(&self, core: &mut Core, key: &ChunkKey, is_separate: bool) -> bool {
        let now = self.ram.epochs.now();
        let before = core.index.change(key, |chunk| after_use(chunk, now, is_separate));
        before.inspect(|chunk| self.ram.epochs.advance(if chunk.used == now { 0 } else { chunk.footprint() })).is_some()
    }

    /// Offers a chunk that a client is reading or is expected to read, and that has been inserted into RAM.
    pub(crate) async fn offer(&self, key: ChunkKey, bytes: Bytes, placement: Placement, uses: Uses) {
        self.supersede(key.file, key.version);
        let Some(offer) = self.admit(key, bytes.len(), placement, uses) else { return };
        let mut space = self.try_reserve(bytes.len());
        if space.is_none() && self.core.lock().deferred.is_empty() {
            let (started, blocks) = (Instant::now(), self.queue_share(bytes.len()));
            let waiting = tokio::time::timeout(QUEUE_WAIT, Arc::clone(&self.queue_space).acquire_many_owned(blocks));
            space = waiting.await.ok().and_then(Result::ok);
            self.metrics.waited(started.elapsed());
        }
        self.queue_or_defer(offer, bytes, space);
    }

    /// As [`Store::offer`], without any wait. The chunk has waited in RAM, so its version may not be the current one.
    pub(crate) fn offer_now(&self, key: ChunkKey, bytes: Bytes, placement: Placement) {
        if let Some(offer) = self.admit(key, bytes.len(), placement, Uses::One) {
            let space = self.try_reserve(bytes.len());
            self.queue_or_defer(offer, bytes, space);
        }
    }

    /// Queues the marker of an inherited version in place of the earlier one, unless the queue is full.
    pub(crate) fn write_marker(&self, key: ChunkKey, bytes: Bytes, placement: Placement) {
        let Some(space) = self.try_reserve(bytes.len()) else { return };
        let mut core = self.core.lock();
        if self.accepts(&core, bytes.len()) {
            let (ticket, _) = self.register(&mut core, key, bytes, placement, Uses::Several);
            core.queue.push_back(Job::Write { key, ticket, space });
            self.wake(core);
        }
    }

    /// Applies the admission policy. Chunks of pinned files are exempt from it.
    fn admit(&self, key: ChunkKey, length: usize, placement: Placement, uses: Uses) -> Option<Offer<'_>> {
        let mut core = self.core.lock();
        if !self.accepts(&core, length) || core.pending.contains(&key) || self.touch(&mut core, &key) {
            return None;
        }
        self.ram.epochs.advance(footprint(length));
        let now = self.ram.epochs.now();
        let interval = core.ghosts.take(&key, now);
        core.ghost_hits.record(interval.map_or(0, |_| footprint(length)), now);
        let is_exempt = placement.pinned || core.pinned_files.contains_key(&key.file) || !core.is_full();
        if !is_exempt && interval.is_some_and(|interval| !core.index.ages.admits(interval, now, core.unpinned_space()))
        {
            core.ghosts.insert(&key, now, now);
            self.metrics.declined_policy.increment(1);
            return None;
        }
        core.tickets += 1;
        let (ticket, uses) = (core.tickets, if interval.is_some() { Uses::Several } else { uses });
        core.offers.insert(key, ticket);
        Some(Offer { store: self, chunk: Deferred { key, placement, uses, footprint: footprint(length) }, ticket })
    }

    fn queue_share(&self, length: usize) -> u32 {
        ((footprint(length) / BLOCK as u64) as u32).min(self.queue_blocks)
    }

    fn try_reserve(&self, length: usize) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.queue_space).try_acquire_many_owned(self.queue_share(length)).ok()
    }

    fn queue_or_defer(&self, offer: Offer<'_>, bytes: Bytes, space: Option<OwnedSemaphorePermit>) {
        let mut core = self.core.lock();
        let (chunk, has_stood) = offer.end(&mut core);
        if core.health != Health::Healthy {
            return;
        }
        match space {
            // Without its copy in RAM the chunk may have been removed or replaced meanwhile.
            Some(space) => match self.ram.peek(&chunk.key) {
                Some(bytes) => self.queue_write(&mut core, chunk, bytes, space),
                None if has_stood => self.queue_write(&mut core, chunk, bytes, space),
                None => self.metrics.declined_busy.increment(1),
            },
            None => {
                if core.deferred.chunks.len() == DEFERRED_MAX {
                    core.deferred.pop();
                    self.metrics.declined_busy.increment(1);
                }
                core.deferred.push(chunk);
            }
        }
        self.wake(core);
    }

    fn queue_write(&self, core: &mut Core, chunk: Deferred, bytes: Bytes, space: OwnedSemaphorePermit) {
        // A chunk beyond the pin limit is reported when its file is pinned again.
        let (ticket, _) = self.register(core, chunk.key, bytes, chunk.placement, chunk.uses);
        if chunk.key.index >= FIRST_PART && Arc::ptr_eq(space.semaphore(), &self.queue_space) {
            self.hold_part(core, chunk.key, ticket, space);
        } else {
            core.queue.push_back(Job::Write { key: chunk.key, ticket, space });
        }
    }

    /// Queues the held parts that are due, and deferred chunks while there is space.
    pub(super) fn queue_deferred(&self, core: &mut Core) {
        self.release_due_parts(core);
        while let Some(blocks) = core.deferred.chunks.front().map(|chunk| (chunk.footprint / BLOCK as u64) as u32)
            && let Ok(space) = Arc::clone(&self.deferred_space).try_acquire_many_owned(blocks)
            && let Some(chunk) = core.deferred.pop()
        {
            match self.ram.peek(&chunk.key) {
                Some(bytes) => self.queue_write(core, chunk, bytes, space),
                None => self.metrics.declined_busy.increment(1),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::{content, durable, formatted, key, superblock, without_ram};

    #[tokio::test]
    async fn admitted_chunk_is_withdrawn_only_by_its_own_removal() {
        let (admitted, sibling) = (key(1, 0), key(1, 1));
        let others = [("replace", sibling, true), ("remove", sibling, true), ("remove file", key(2, 0), true)];
        let own = [("replace", admitted, false), ("remove", admitted, false), ("remove file", sibling, false)];
        for (change, changed, is_written) in others.into_iter().chain(own) {
            let cache = without_ram(&formatted(&superblock(64, 16)));
            let store = cache.stores.home(&admitted).unwrap();
            drop(store.admit(admitted, 3000, durable(), Uses::One).unwrap());
            assert!(store.core.lock().offers.is_empty());
            let offer = store.admit(admitted, 3000, durable(), Uses::One).unwrap();
            match change {
                "replace" => cache.replace_in_ram(changed, content(2, 3000), durable()).await,
                "remove" => drop(cache.remove(&changed).await),
                _ => drop(cache.remove_file(changed.file).await),
            }
            store.queue_or_defer(offer, content(1, 3000), store.try_reserve(3000));
            assert_eq!(cache.get(&admitted).await.is_some(), is_written, "{change} {changed:?}");
            assert!(store.core.lock().offers.is_empty());
        }
    }
}
