//! Inserts, replaces, removes and pins chunks: updates the in-memory state and queues jobs for the writer.
//!
//! This module performs no I/O, and never waits with the lock held. A job is queued in the same critical section as the
//! change that it records, so the log has the changes in order.

use std::{collections::HashMap, ops::RangeInclusive};

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, oneshot};

use super::{
    Core, Health, Job, Pending, PinLimit, Store, control, footprint, index,
    layout::{RecordKind, chunk_blocks},
};
use crate::{
    hole::stored_length,
    inherited::MARKER_INDEX,
    key::{ChunkKey, Placement, Removed},
};

/// A guard that removes a pending chunk if its insertion is cancelled while it waits for queue space.
struct InsertGuard<'a> {
    store: &'a Store,
    key: ChunkKey,
    ticket: u64,
}

impl Drop for InsertGuard<'_> {
    fn drop(&mut self) {
        let mut core = self.store.core.lock();
        if core.has_ticket(&self.key, self.ticket) {
            core.take_pending(&self.key);
            // An earlier insertion of the key may be on its way to the device, untracked from now on.
            core.queue_tombstone(self.key);
        }
    }
}

impl Store {
    /// Inserts a chunk into RAM and queues it for the writer. Waits while the queue is full.
    ///
    /// # Errors
    /// The pin limit is reached. The chunk is cached, but not pinned.
    pub async fn insert(&self, key: ChunkKey, bytes: Bytes, placement: Placement) -> Result<(), PinLimit> {
        self.insert_as(key, bytes, placement, None).await
    }

    /// As [`Store::insert`]. A chunk that is `received` from another node with these uses does not enter RAM, and
    /// ages no other.
    pub(crate) async fn insert_as(
        &self,
        key: ChunkKey,
        bytes: Bytes,
        placement: Placement,
        received: Option<index::Uses>,
    ) -> Result<(), PinLimit> {
        let length = stored_length(&bytes);
        let blocks = chunk_blocks(length);
        let (guard, pinned) = {
            let mut core = self.core.lock();
            let evicted = received.is_none().then(|| self.ram.insert(key, bytes.clone(), placement.expires));
            let finish = || self.metrics.evicted_ram.increment(evicted.map_or(0, |it| self.ram.finish_eviction(it)));
            if !self.accepts(&core, length as usize) {
                drop(core);
                finish();
                return Ok(());
            }
            // Another node may offer an outdated version, which must not displace what clients use here.
            self.remove_other_versions(&mut core, key.file, key.version, received.is_some());
            if received.is_none() {
                self.ram.epochs.advance(footprint(length as usize));
            }
            let (ticket, pinned) =
                self.register(&mut core, key, bytes, placement, received.unwrap_or(index::Uses::Several));
            drop(core);
            finish();
            (InsertGuard { store: self, key, ticket }, pinned)
        };
        let permit =
            if received.is_some() { self.reserve_for_transfer(blocks).await } else { self.reserve(blocks).await };
        let Some(permit) = permit else { return pinned };
        let mut core = self.core.lock();
        if core.health == Health::Healthy && core.has_ticket(&key, guard.ticket) {
            core.queue.push_back(Job::Write { key, ticket: guard.ticket, space: permit });
            self.wake(core);
            std::mem::forget(guard);
        } else {
            drop(core);
        }
        pinned
    }

    /// Adds a chunk to `pending`. Returns its ticket, and an error if it should be pinned but exceeds the limit.
    pub(super) fn register(
        &self,
        core: &mut Core,
        key: ChunkKey,
        bytes: Bytes,
        mut placement: Placement,
        uses: index::Uses,
    ) -> (u64, Result<(), PinLimit>) {
        core.take_pending(&key);
        let mut outcome = Ok(());
        if placement.pinned || core.pinned_files.contains_key(&key.file) && !matches!(uses, index::Uses::Copy { .. }) {
            let (wanted, limit) = (footprint(stored_length(&bytes) as usize), Self::pin_limit(core));
            let replaced = core.index.find(&key).filter(index::Chunk::pinned).map_or(0, |chunk| chunk.footprint());
            let pinned = (core.index.usage().pinned_bytes + core.pending_pinned).saturating_sub(replaced);
            placement.pinned = pinned + wanted <= limit;
            if placement.pinned {
                core.pending_pinned += wanted;
            } else {
                outcome = Err(PinLimit { wanted, pinned, limit });
            }
        }
        core.tickets += 1;
        let ticket = core.tickets;
        core.pending.of_file(key.file).insert(key, Pending { bytes, placement, ticket, uses });
        (ticket, outcome)
    }

    /// Removes the stored chunks of a file's other versions, pinned or not.
    pub(crate) fn supersede(&self, file: u128, version: u64) {
        if self.versions(file).iter().all(|stored| *stored == version) {
            return;
        }
        let mut core = self.core.lock();
        if core.health == Health::Healthy {
            self.remove_other_versions(&mut core, file, version, false);
        }
        if !core.pending_tombstones.is_empty() {
            self.wake(core);
        }
    }

    fn remove_other_versions(&self, core: &mut Core, file: u128, version: u64, only_copies: bool) {
        let chunks = core.index.of_versions(file, |other| other != version).into_iter();
        // From the end, where a removal moves no other entry.
        for (key, _) in chunks.rev().filter(|(_, chunk)| !only_copies || chunk.is_copy()) {
            core.index.remove(&key);
            core.queue_tombstone(key);
            self.metrics.evicted_removed.increment(1);
        }
    }

    /// Stores new content for a chunk in RAM, and durably removes the old content from the device.
    pub async fn replace_in_ram(&self, key: ChunkKey, bytes: Bytes, placement: Placement) {
        if self.try_replace_in_ram(key, &bytes, placement) {
            return;
        }
        let permit = self.reserve(2).await;
        let (done, synced) = oneshot::channel();
        self.replace_with_tombstone(key, bytes, placement, permit, done);
        // An error means that the store has failed. It is then reopened empty, so the old content is gone too. A
        // stalled store writes the tombstone when the device returns.
        self.unless_stalled(synced).await;
    }

    /// Replaces the chunk in RAM and returns `true` if no tombstone is needed, or none can be written.
    fn try_replace_in_ram(&self, key: ChunkKey, bytes: &Bytes, placement: Placement) -> bool {
        let mut core = self.core.lock();
        core.record_removal();
        core.offers.remove(&key);
        if core.needs_tombstone(&key) && core.health == Health::Healthy {
            return false;
        }
        let evicted = self.ram.insert(key, bytes.clone(), placement.expires);
        drop(core);
        self.metrics.evicted_ram.increment(self.ram.finish_eviction(evicted));
        true
    }

    fn replace_with_tombstone(
        &self,
        key: ChunkKey,
        bytes: Bytes,
        placement: Placement,
        permit: Option<OwnedSemaphorePermit>,
        done: oneshot::Sender<()>,
    ) {
        let mut core = self.core.lock();
        let evicted = self.ram.insert(key, bytes, placement.expires);
        self.remove_key(&mut core, &key);
        if core.health == Health::Healthy {
            let record = control(RecordKind::Tombstone, key);
            core.queue.push_back(Job::Control { record, space: permit, done: Some(done), unsynced: 1 });
            core.unsynced += 1;
        }
        self.wake(core);
        self.metrics.evicted_ram.increment(self.ram.finish_eviction(evicted));
    }

    /// Removes a key from `pending` and the index, but not from the RAM tier. Returns the length of its data.
    fn remove_key(&self, core: &mut Core, key: &ChunkKey) -> Option<u64> {
        core.record_removal();
        core.offers.remove(key);
        let pending = core.take_pending(key).map(|pending| pending.bytes.len() as u64);
        let indexed = core.index.remove(key).map(|chunk| u64::from(chunk.length()));
        if indexed.is_some() {
            self.metrics.evicted_removed.increment(1);
        }
        pending.or(indexed)
    }

    /// Removes a chunk. The removal is durable after the next [`Store::flush`].
    pub async fn remove(&self, key: &ChunkKey) -> Removed {
        let permit = self.reserve(2).await;
        let mut core = self.core.lock();
        let needed = core.needs_tombstone(key);
        let in_ram = self.ram.remove(key);
        let on_device = self.remove_key(&mut core, key);
        if needed && core.health == Health::Healthy {
            core.queue.push_back(Job::Control {
                record: control(RecordKind::Tombstone, *key),
                space: permit,
                done: None,
                unsynced: 1,
            });
            core.unsynced += 1;
        }
        self.wake(core);
        in_ram.or(on_device).map_or(Removed::default(), |bytes| Removed { chunks: 1, bytes })
    }

    /// Removes all chunks of all versions of a file, like [`Store::remove`], and unpins the file.
    pub async fn remove_file(&self, file: u128) -> Removed {
        let chunks = self.take_file(file).await;
        Removed { chunks: chunks.len() as u64, bytes: chunks.values().sum() }
    }

    /// As [`Store::remove_file`]. Returns the length of each chunk.
    pub(crate) async fn take_file(&self, file: u128) -> HashMap<ChunkKey, u64> {
        let permit = self.reserve(2).await;
        let mut core = self.core.lock();
        core.record_removal();
        core.offers.retain(|key, _| key.file != file);
        let mut chunks: HashMap<ChunkKey, u64> = self.ram.remove_file(file).into_iter().collect();
        let of_file = core.index.of_file(file, None).into_iter().rev().map(|(key, _)| key);
        let keys: Vec<ChunkKey> =
            of_file.chain(self.pending.of_file(file).keys().filter(|key| key.file == file).copied()).collect();
        for key in &keys {
            if let Some(length) = self.remove_key(&mut core, key) {
                chunks.insert(*key, length);
            }
        }
        let pinned = core.pinned_files.remove(&file).is_some();
        core.pin_labels.set(file, 0);
        core.partly_pinned.remove(&file);
        if (!keys.is_empty() || pinned || core.unsynced > 0) && core.health == Health::Healthy {
            let record = control(RecordKind::FileTombstone, ChunkKey { file, version: 0, index: 0 });
            core.queue.push_back(Job::Control { record, space: permit, done: None, unsynced: 1 });
            core.unsynced += 1;
        }
        self.wake(core);
        chunks
    }

    /// Pins or unpins a file's present and future chunks.
    ///
    /// # Errors
    /// The file's chunks would exceed the pin limit. Nothing is changed.
    pub async fn pin_file(&self, file: u128, pinned: bool) -> Result<(), PinLimit> {
        self.pin_chunks(file, pinned.then_some(0), None).await
    }

    /// Pins a file with this label, where 0 keeps its own, or unpins it. With `part`, the present chunks whose index it
    /// rejects are unpinned.
    pub(crate) async fn pin_chunks(
        &self,
        file: u128,
        label: Option<u64>,
        part: Option<&(dyn Fn(u32) -> bool + Sync)>,
    ) -> Result<(), PinLimit> {
        let permit = self.reserve(2).await;
        let mut core = self.core.lock();
        let (chunks, pinned) = (core.index.of_file(file, None), label.is_some());
        let old_label = if core.pinned_files.contains_key(&file) { core.pin_labels.get(file) } else { 0 };
        let label = label.map_or(0, |label| if label == 0 { old_label } else { label });
        // Pins are applied again at every change of the ring, and a record for each file would evict data.
        let is_recorded = core.pinned_files.contains_key(&file) == pinned
            && label == old_label
            && (pinned || chunks.iter().all(|(_, chunk)| !chunk.pinned()));
        let is_wanted = |key: &ChunkKey| pinned && part.is_none_or(|part| key.index == MARKER_INDEX || part(key.index));
        if pinned {
            let bytes = |wanted: bool| -> u64 {
                let changing =
                    chunks.iter().filter(|(key, chunk)| is_wanted(key) == wanted && chunk.pinned() != wanted);
                let is_changing = |(key, pending): &(&ChunkKey, &Pending)| {
                    key.file == file && is_wanted(key) == wanted && pending.placement.pinned != wanted
                };
                let queued: u64 =
                    self.pending.of_file(file).iter().filter(is_changing).map(|it| it.1.footprint()).sum();
                queued + changing.map(|(_, chunk)| chunk.footprint()).sum::<u64>()
            };
            let (additional, current) = (bytes(true), core.index.usage().pinned_bytes + core.pending_pinned);
            let limit = Self::pin_limit(&core);
            let total = (current + additional).saturating_sub(bytes(false));
            // The `Pin` records of very many small files must not take the rest of the store.
            let exceeds = total > limit || limit > 0 && total + core.pin_record_bytes() > limit / 8 * 9;
            // A restart pins the copies of a partly pinned file too, so the total may have to come down in steps.
            if exceeds && (total >= current || !core.pinned_files.contains_key(&file)) {
                return Err(PinLimit { wanted: additional, pinned: current, limit });
            }
            core.pinned_files.entry(file).or_insert(0);
        } else {
            core.pinned_files.remove(&file);
        }
        core.pin_labels.set(file, label);
        if pinned && part.is_some() {
            core.partly_pinned.insert(file);
        } else {
            core.partly_pinned.remove(&file);
        }
        for (key, _) in &chunks {
            core.index.pin(key, is_wanted(key));
        }
        self.pin_pending(&mut core, file, is_wanted);
        if !is_recorded && core.health == Health::Healthy {
            let record = core.pin_labels.record(file, pinned);
            core.queue.push_back(Job::Control { record, space: permit, done: None, unsynced: 0 });
        }
        self.wake(core);
        Ok(())
    }

    /// Marks a chunk as reused now. Returns whether it is on the device or queued for it.
    pub(crate) fn protect(&self, key: &ChunkKey) -> bool {
        let mut core = self.core.lock();
        let is_pending =
            self.pending.of_file(key.file).get_mut(key).map(|pending| pending.uses = index::Uses::Several).is_some();
        let count = core.index.find(key).map(|chunk| chunk.uses(self.ram.epochs.now()));
        let is_stored = self.touch(&mut core, key);
        // No client has read it.
        core.index.change(key, |chunk| chunk.with_count(count.unwrap_or(0)).stored(chunk.used, index::Uses::Several));
        is_pending || is_stored
    }

    pub(crate) fn pin_label(&self, file: u128) -> u64 {
        self.core.lock().pin_labels.get(file)
    }

    pub(crate) fn pinned_as(&self, labels: &RangeInclusive<u64>) -> Vec<u128> {
        self.core.lock().pin_labels.files(labels).collect()
    }

    pub(crate) fn is_pinned(&self, file: u128) -> bool {
        self.core.lock().pinned_files.contains_key(&file)
    }

    pub(crate) fn is_partly_pinned(&self, file: u128) -> bool {
        self.core.lock().partly_pinned.contains(&file)
    }

    fn pin_pending(&self, core: &mut Core, file: u128, is_wanted: impl Fn(&ChunkKey) -> bool) {
        for (key, pending) in self.pending.of_file(file).iter_mut().filter(|(key, _)| key.file == file) {
            let (pinned, bytes, sum) = (is_wanted(key), pending.footprint(), core.pending_pinned);
            if std::mem::replace(&mut pending.placement.pinned, pinned) != pinned {
                core.pending_pinned = if pinned { sum + bytes } else { sum.saturating_sub(bytes) };
            }
        }
    }
}
