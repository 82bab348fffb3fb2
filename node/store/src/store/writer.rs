//! The writer thread, which owns the log and tracks the store's health. A write error never fails an insertion.
//!
//! After an error the store is closed, and later recovered as after a crash, which costs at most the segment that was
//! being written. If it has missed a removal, or keeps failing, it is abandoned with all its content instead: the
//! superblock gets a new UUID if it can still be written, and the store is reopened empty.

use std::{
    collections::{HashMap, VecDeque},
    io,
    sync::Arc,
    thread::JoinHandle,
    time::{Duration, Instant},
};

use forebay_percore::ReadMostly;
use forebay_telemetry::panics::permanent_thread;
use parking_lot::{Condvar, Mutex};
use tokio::sync::{Notify, Semaphore};

use super::{
    Core, Health, Job, Limits, Snapshot, Store, View,
    layout::{BLOCK, CHUNK_RECORD_DEFAULTS, Record, RecordKind, Superblock, TOMBSTONES_MAX, encode_keys},
    log::{Commit, FREE_TARGET, Log, usable_bytes},
    medium::Medium,
    open::{OpenError, Opened, write_superblock},
    quota::Quotas,
    recovery::{self, Recovered},
    watchdog::Watchdog,
};
use crate::{
    hole::stored_length,
    key::ChunkKey,
    metrics::{CacheMetrics, Row},
    ram::Ram,
};

/// Jobs taken from the queue at once.
const JOB_BATCH: usize = 256;

const RETRY_MAX: Duration = Duration::from_secs(10);
/// A store is emptied at this many failures without a pause of this many seconds between them.
const FAILURES_MAX: u32 = 3;
const FAILURES_FORGOTTEN_SECONDS: u64 = 3600;

/// Opens the store, and empties it if the argument is `true`.
pub type Opener = Box<dyn Fn(bool) -> Result<Opened, OpenError> + Send>;

struct Setup {
    limits: Limits,
    ram: Arc<Ram>,
    metrics: Arc<CacheMetrics>,
    inline: Option<Notify>,
}

struct Writer {
    store: Arc<Store>,
    opener: Opener,
    log: Option<Log>,
    quotas: Quotas,
    /// The number of recent failures, and the time of the last one.
    failures: (u32, u64),
    /// When the failed store may next be reopened.
    reopen_at: Instant,
}

impl Store {
    /// Opens and recovers the store, and starts the writer thread.
    ///
    /// # Errors
    /// The store cannot be opened or read, or the thread cannot be spawned.
    pub fn start(
        opener: Opener,
        limits: Limits,
        ram: Arc<Ram>,
        metrics: Arc<CacheMetrics>,
    ) -> Result<(Arc<Self>, JoinHandle<()>), OpenError> {
        let watchdog = Arc::<Watchdog>::default();
        let (watched, now) = (watchdog.clone(), (limits.clock)());
        let opening = move || Ok((read_store(watched.run(|| opener(false))?, now, &watched)?, opener));
        let hangs = |source| OpenError::Io { path: std::path::PathBuf::from("(opening the store)"), source };
        let (recovered, opener) = watchdog.supervise(opening).map_err(hangs)??;
        let writer = Writer::new(recovered, opener, watchdog, Setup { limits, ram, metrics, inline: None });
        let store = Arc::clone(&writer.store);
        let thread = std::thread::Builder::new()
            .name("cache-writer".into())
            .spawn(move || permanent_thread("the writer of the NVMe store", || writer.run()));
        let path = || std::path::PathBuf::from("thread");
        let thread = thread.map_err(|source| OpenError::Io { path: path(), source })?;
        Ok((store, thread))
    }

    /// As [`Store::start`], on the caller's thread. The writer is the future.
    pub(crate) fn start_inline(
        opener: Opener,
        limits: Limits,
        ram: Arc<Ram>,
        metrics: Arc<CacheMetrics>,
    ) -> Result<(Arc<Self>, impl Future<Output = ()>), OpenError> {
        let watchdog = Arc::<Watchdog>::default();
        let recovered = read_store(opener(false)?, (limits.clock)(), &watchdog)?;
        let mut writer =
            Writer::new(recovered, opener, watchdog, Setup { limits, ram, metrics, inline: Some(Notify::new()) });
        let store = Arc::clone(&writer.store);
        Ok((Arc::clone(&store), async move {
            writer.begin();
            while writer.step() {
                let idle_time = store.idle_time(&mut store.core.lock());
                if let Some((inline, time)) = store.inline.as_ref().zip(idle_time) {
                    let _ = tokio::time::timeout(time, inline.notified()).await;
                }
            }
            writer.finish();
        }))
    }

    /// How long the writer may sleep. `None` if it has work.
    fn idle_time(&self, core: &mut Core) -> Option<Duration> {
        self.queue_deferred(core);
        let is_idle = core.queue.is_empty() && core.pending_tombstones.is_empty() && core.health != Health::Closing;
        is_idle.then(|| self.limits.retry.min(if core.held.is_empty() { RETRY_MAX } else { Duration::from_secs(1) }))
    }
}

fn read_store(opened: Opened, now: u64, watchdog: &Arc<Watchdog>) -> Result<Recovered, OpenError> {
    let medium = Arc::new(Medium::new(watchdog.watch(opened.device), opened.superblock));
    recovery::recover(medium, now, opened.session)
        .map_err(|source| OpenError::Io { path: std::path::PathBuf::from("(reading the store)"), source })
}

fn pin_job(record: Record) -> Job {
    Job::Control { record, space: None, done: None, unsynced: 0 }
}

impl Writer {
    fn new(recovered: Recovered, opener: Opener, watchdog: Arc<Watchdog>, setup: Setup) -> Self {
        let Setup { limits, ram, metrics, inline } = setup;
        metrics.recovered_damage.increment(recovered.damaged);
        let queue_blocks = u32::try_from(limits.queue_bytes / BLOCK as u64).unwrap_or(u32::MAX).clamp(2, 1 << 28);
        let unwritten = recovered.pinned_files.iter().filter(|(_, written)| **written == 0);
        let queue = unwritten.map(|(file, _)| pin_job(recovered.pin_labels.record(*file, true))).collect();
        let core = Core {
            index: recovered.index,
            medium: Some(Arc::clone(&recovered.log.medium)),
            pending: Arc::default(),
            pending_pinned: 0,
            queue,
            deferred: Default::default(),
            held: Default::default(),
            ghosts: Default::default(),
            ghost_hits: Default::default(),
            has_wrapped: recovered.log.free.len() <= FREE_TARGET,
            unpinned_exports: Vec::new(),
            removals: 0,
            synced_removals: 0,
            offers: HashMap::new(),
            has_missed_removal: false,
            pinned_files: recovered.pinned_files,
            pin_labels: recovered.pin_labels,
            partly_pinned: Default::default(),
            pending_tombstones: Vec::new(),
            unsynced: 0,
            tickets: 0,
            health: Health::Healthy,
            has_timed_out: false,
        };
        ram.epochs.add_capacity(usable_bytes(&recovered.log.medium.superblock));
        let store = Arc::new(Store {
            view: ReadMostly::new(View::of(&core)),
            pending: core.pending.clone(),
            core: Mutex::new(core),
            wake: Condvar::new(),
            inline,
            queue_space: Arc::new(Semaphore::new(queue_blocks as usize)),
            transfer_space: Arc::new(Semaphore::new(super::exchange::TRANSFER_BLOCKS as usize)),
            deferred_space: Arc::new(Semaphore::new(super::admit::DEFERRED_BLOCKS as usize)),
            queue_blocks,
            quotas: Mutex::new(limits.quotas.clone()),
            limits,
            watchdog,
            ram,
            row: metrics.add_row(),
            metrics,
            reads: Default::default(),
            readers: Default::default(),
        });
        store.publish();
        store.charge_index();
        Self {
            store,
            opener,
            log: Some(recovered.log),
            quotas: Quotas::default(),
            failures: (0, 0),
            reopen_at: Instant::now(),
        }
    }

    fn run(mut self) {
        self.begin();
        loop {
            let mut core = self.store.core.lock();
            if let Some(time) = self.store.idle_time(&mut core) {
                self.store.wake.wait_for(&mut core, time);
            }
            drop(core);
            if !self.step() {
                return self.finish();
            }
        }
    }

    fn begin(&mut self) {
        let result = self.enforce_quotas();
        self.degrade_on_error(result);
    }

    /// Does the next jobs, or checks the device if there are none. Returns `false` once the store is closed and has no more.
    fn step(&mut self) -> bool {
        let (mut jobs, tombstones, closing) = self.next_jobs();
        let idle = jobs.is_empty() && tombstones.is_empty();
        let result = if idle && !closing { self.check_health() } else { self.work(&mut jobs, tombstones) };
        self.degrade_on_error(result);
        if self.store.core.lock().has_timed_out {
            self.degrade(&io::ErrorKind::TimedOut.into());
        }
        self.store.publish();
        let core = self.store.core.lock();
        !(closing && core.queue.is_empty() && core.deferred.is_empty() && core.held.is_empty())
    }

    fn finish(mut self) {
        if let Some(log) = self.log.as_mut() {
            let result = log.seal(&self.store);
            self.degrade_on_error(result);
        } else if self.has_missed_removal() {
            // Best effort, so that the next start does not restore removed chunks.
            drop(self.store.watchdog.run(|| (self.opener)(true)));
        }
    }

    /// The next jobs, the keys that need tombstones, and whether the store is closing.
    fn next_jobs(&self) -> (VecDeque<Job>, Vec<ChunkKey>, bool) {
        let mut core = self.store.core.lock();
        self.store.queue_deferred(&mut core);
        let count = core.queue.len().min(JOB_BATCH);
        let jobs = core.queue.drain(..count).collect();
        (jobs, std::mem::take(&mut core.pending_tombstones), core.health == Health::Closing)
    }

    /// Writes the jobs and tombstones. After an error the caller drops the remaining `jobs`, but only once the store is
    /// marked degraded.
    fn work(&mut self, jobs: &mut VecDeque<Job>, tombstones: Vec<ChunkKey>) -> io::Result<()> {
        let Some(log) = self.log.as_mut() else { return Ok(()) };
        while let Some(job) = jobs.pop_front() {
            match job {
                Job::Write { key, ticket, space: permit } => {
                    if let Some((record, bytes)) = self.store.pending_record(&key, ticket) {
                        log.append(&self.store, record, &bytes, Commit::New { ticket, _permit: permit })?;
                    }
                }
                Job::Control { record, space: permit, done, unsynced } => {
                    log.append(&self.store, record, &[], Commit::Control { _permit: permit, done, unsynced })?;
                }
                Job::Flush(done) => {
                    log.waiters.push(done);
                    log.write_batch(&self.store)?;
                }
            }
        }
        for keys in tombstones.chunks(TOMBSTONES_MAX) {
            let payload = encode_keys(keys);
            let length = u32::try_from(payload.len()).expect("at most a block");
            let record = Record { kind: RecordKind::TombstoneList, length, ..CHUNK_RECORD_DEFAULTS };
            log.append(&self.store, record, &payload, Commit::TombstoneList(keys.len()))?;
        }
        log.write_batch(&self.store)?;
        // Enforce quotas before completing flushes, so that they hold when `flush` returns.
        self.enforce_quotas()?;
        match self.log.as_mut() {
            Some(log) if log.needs_sync() => log.sync(&self.store),
            _ => Ok(()),
        }
    }

    fn enforce_quotas(&mut self) -> io::Result<()> {
        self.log.as_ref().map_or(Ok(()), |log| self.quotas.enforce(log, &self.store))
    }

    /// While idle, checks that the device is still in place, or tries to reopen a failed store.
    fn check_health(&mut self) -> io::Result<()> {
        match &self.log {
            Some(log) => log.medium.device.check(),
            None => {
                self.reopen();
                Ok(())
            }
        }
    }

    fn degrade_on_error(&mut self, result: io::Result<()>) {
        if let Err(error) = result {
            self.degrade(&error);
        }
    }

    fn degrade(&mut self, error: &io::Error) {
        let Some(log) = self.log.take() else { return };
        self.store.metrics.errors_write.increment(1);
        tracing::error!(
            %error,
            "NVMe store failed; caching without it. Check the device and its free space. Retrying every {} s",
            self.store.limits.retry.min(RETRY_MAX).as_secs()
        );
        self.count_failure();
        self.reopen_at = Instant::now() + self.store.limits.retry.min(RETRY_MAX);
        let mut core = self.store.core.lock();
        if core.health == Health::Healthy {
            core.health = Health::Degraded;
        }
        let dropped = (std::mem::take(&mut core.index), core.medium.take(), core.queue.drain(..).collect::<Vec<_>>());
        let pending: Vec<_> = core.pending.0.iter().map(|shard| std::mem::take(&mut *shard.lock())).collect();
        (core.pending_pinned, core.has_wrapped) = (0, false);
        (core.deferred, core.held) = Default::default();
        core.pinned_files.values_mut().for_each(|written| *written = 0);
        core.pending_tombstones.clear();
        core.has_missed_removal |= core.unsynced > 0 && core.removals != core.synced_removals;
        let is_abandoned = core.has_missed_removal;
        (core.unsynced, core.has_timed_out) = (0, false);
        self.store.update_view(&core);
        drop(core);
        self.store.publish();
        if is_abandoned {
            let renamed = Superblock { uuid: uuid::Uuid::new_v4().as_u128(), ..log.medium.superblock };
            // Best effort on a failed device. This matters only if the process restarts before the store is reopened.
            write_superblock(log.medium.device.as_ref(), &renamed).ok();
        }
        // Dropping these wakes the callers that wait for a sync or for queue space.
        drop((log, dropped, pending));
    }

    fn has_missed_removal(&self) -> bool {
        self.store.core.lock().has_missed_removal
    }

    fn count_failure(&mut self) {
        let ((count, last), now) = (self.failures, (self.store.limits.clock)());
        self.failures = (if now < last + FAILURES_FORGOTTEN_SECONDS { count + 1 } else { 1 }, now);
    }

    fn reopen(&mut self) {
        if Instant::now() < self.reopen_at {
            return;
        }
        self.reopen_at = Instant::now() + self.store.limits.retry.min(RETRY_MAX);
        let now = (self.store.limits.clock)();
        let is_fresh = self.has_missed_removal() || self.failures.0 >= FAILURES_MAX;
        // A device that accepts no write at all is down, which says nothing about its content.
        let is_writable =
            |opened: &Opened| self.store.watchdog.run(|| write_superblock(opened.device.as_ref(), &opened.superblock));
        let unwritable = |source| OpenError::Io { path: "(writing the superblock)".into(), source };
        let opened =
            (self.opener)(is_fresh).and_then(|opened| is_writable(&opened).map(|()| opened).map_err(unwritable));
        let recovered =
            opened.and_then(|it| read_store(it, now, &self.store.watchdog).inspect_err(|_| self.count_failure()));
        let Recovered { mut index, pinned_files, log, .. } = match recovered {
            Ok(recovered) => recovered,
            Err(error) => {
                self.store.metrics.errors_open.increment(1);
                tracing::debug!(%error, "NVMe store still unavailable");
                return;
            }
        };
        let mut core = self.store.core.lock();
        if core.health != Health::Degraded || core.has_missed_removal && !is_fresh {
            return;
        }
        // Pins may have changed meanwhile.
        for export in std::mem::take(&mut core.unpinned_exports) {
            core.pinned_files.retain(|file, _| !index.belongs_to(*file, export));
        }
        let unpinned = pinned_files.keys().filter(|file| !core.pinned_files.contains_key(file));
        let mut changes: Vec<_> = unpinned.map(|file| (*file, false)).collect();
        for (file, written) in &mut core.pinned_files {
            *written = pinned_files.get(file).copied().unwrap_or(0);
            changes.extend((*written == 0).then_some((*file, true)));
        }
        for (file, pinned) in changes {
            index.of_file(file, None).iter().for_each(|(key, _)| index.pin(key, pinned));
            let record = core.pin_labels.record(file, pinned);
            core.queue.push_back(pin_job(record));
        }
        let chunks = index.usage().chunks;
        (core.index, core.medium, core.health) = (index, Some(Arc::clone(&log.medium)), Health::Healthy);
        (core.has_wrapped, core.has_missed_removal) = (log.free.len() <= FREE_TARGET, false);
        self.store.update_view(&core);
        drop(core);
        (self.log, self.quotas) = (Some(log), Quotas::default());
        tracing::info!(chunks, "NVMe store recovered");
    }
}

impl Store {
    /// The record and data of a pending chunk, if its ticket still matches.
    fn pending_record(&self, key: &ChunkKey, ticket: u64) -> Option<(Record, bytes::Bytes)> {
        let pending = self.pending.of_file(key.file);
        let pending = pending.get(key).filter(|pending| pending.ticket == ticket)?;
        let record = Record {
            key: *key,
            pinned: pending.placement.pinned,
            length: stored_length(&pending.bytes),
            export: pending.placement.export,
            expires: pending.placement.expires.map_or(0, |at| u32::try_from(at).unwrap_or(u32::MAX).max(1)),
            ..CHUNK_RECORD_DEFAULTS
        };
        Some((record, pending.bytes.clone()))
    }

    /// Sets the gauges.
    pub fn publish(&self) {
        let Snapshot { usage, capacity, queued, degraded: is_degraded } = self.snapshot();
        let (bytes, chunks, pinned) = (usage.bytes, usage.chunks, usage.pinned_bytes);
        self.metrics.publish(self.row, Row { bytes, chunks, capacity, pinned, queued, is_degraded });
    }
}
