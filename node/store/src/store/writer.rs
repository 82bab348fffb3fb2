//! The writer thread, which owns the log and tracks the store's health. A write error never fails an insertion.
//!
//! After an error the store is abandoned with all its content: the superblock gets a new UUID if it can still be
//! written, and the store is later reopened empty. Keeping the content would require tracking all removals during the
//! outage.

use std::{
    collections::{HashMap, VecDeque},
    io,
    sync::Arc,
    thread::JoinHandle,
    time::Duration,
};

use forebay_telemetry::panics::permanent_thread;
use parking_lot::{Condvar, Mutex};
use tokio::sync::Semaphore;

use super::{
    Core, Health, Job, Limits, Store,
    layout::{BLOCK, CHUNK_RECORD_DEFAULTS, Record, RecordKind, Superblock, TOMBSTONES_MAX, encode_keys},
    log::{Commit, Log},
    medium::Medium,
    open::{OpenError, Opened, write_superblock},
    quota::Quotas,
    recovery::{self, Recovered},
    watchdog::Watchdog,
};
use crate::{key::ChunkKey, metrics::CacheMetrics, ram::Ram};

/// Jobs taken from the queue at once.
const JOB_BATCH: usize = 256;

/// Opens the store, and empties it if the argument is `true`.
pub type Opener = Box<dyn Fn(bool) -> Result<Opened, OpenError> + Send>;

struct Writer {
    store: Arc<Store>,
    opener: Opener,
    log: Option<Log>,
    quotas: Quotas,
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
        metrics.recovered_damage.increment(recovered.damaged);
        let queue_blocks = u32::try_from(limits.queue_bytes / BLOCK as u64).unwrap_or(u32::MAX).clamp(2, 1 << 28);
        let unwritten = recovered.pinned_files.iter().filter(|(_, written)| **written == 0);
        let queue = unwritten.map(|(file, _)| pin_job(*file)).collect();
        let core = Core {
            index: recovered.index,
            medium: Some(Arc::clone(&recovered.log.medium)),
            pending: HashMap::new(),
            pending_pinned: 0,
            queue,
            pinned_files: recovered.pinned_files,
            partly_pinned: Default::default(),
            pending_tombstones: Vec::new(),
            unsynced: 0,
            tickets: 0,
            health: Health::Healthy,
            has_timed_out: false,
        };
        let store = Arc::new(Self {
            core: Mutex::new(core),
            wake: Condvar::new(),
            queue_space: Arc::new(Semaphore::new(queue_blocks as usize)),
            queue_blocks,
            quotas: Mutex::new(limits.quotas.clone()),
            limits,
            watchdog,
            ram,
            metrics,
        });
        store.metrics.degraded.set(0.0);
        let writer = Writer { store: Arc::clone(&store), opener, log: Some(recovered.log), quotas: Quotas::default() };
        let thread = std::thread::Builder::new()
            .name("cache-writer".into())
            .spawn(move || permanent_thread("the writer of the NVMe store", || writer.run()));
        let path = || std::path::PathBuf::from("thread");
        let thread = thread.map_err(|source| OpenError::Io { path: path(), source })?;
        Ok((store, thread))
    }
}

fn read_store(opened: Opened, now: u64, watchdog: &Arc<Watchdog>) -> Result<Recovered, OpenError> {
    let medium = Arc::new(Medium::new(watchdog.watch(opened.device), opened.superblock));
    recovery::recover(medium, now, opened.session)
        .map_err(|source| OpenError::Io { path: std::path::PathBuf::from("(reading the store)"), source })
}

fn pin_job(file: u128) -> Job {
    let record = super::control(RecordKind::Pin, ChunkKey { file, version: 0, index: 0 });
    Job::Control { record, space: None, done: None, unsynced: 0 }
}

impl Writer {
    fn run(mut self) {
        let result = self.enforce_quotas();
        self.degrade_on_error(result);
        loop {
            let (mut jobs, tombstones, closing) = self.next_jobs();
            let idle = jobs.is_empty() && tombstones.is_empty();
            let result = if idle && !closing { self.check_health() } else { self.work(&mut jobs, tombstones) };
            self.degrade_on_error(result);
            if self.store.core.lock().has_timed_out {
                self.degrade(&io::ErrorKind::TimedOut.into());
            }
            self.store.publish();
            if closing && self.store.core.lock().queue.is_empty() {
                break;
            }
        }
        if let Some(log) = self.log.as_mut() {
            let result = log.seal(&self.store);
            self.degrade_on_error(result);
        }
    }

    /// Waits for work, up to the health check interval. Returns the next jobs, the keys that need tombstones, and
    /// whether the store is closing.
    fn next_jobs(&self) -> (VecDeque<Job>, Vec<ChunkKey>, bool) {
        let mut core = self.store.core.lock();
        if core.queue.is_empty() && core.pending_tombstones.is_empty() && core.health != Health::Closing {
            self.store.wake.wait_for(&mut core, self.store.limits.retry.min(Duration::from_secs(10)));
        }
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
        self.store.metrics.degraded.set(1.0);
        tracing::error!(
            %error,
            "NVMe store failed; caching in RAM only. Check the device and its free space. Retrying every {} s with \
             an empty store",
            self.store.limits.retry.as_secs()
        );
        let mut core = self.store.core.lock();
        if core.health == Health::Healthy {
            core.health = Health::Degraded;
        }
        let dropped = (std::mem::take(&mut core.index), core.medium.take(), core.queue.drain(..).collect::<Vec<_>>());
        let pending = std::mem::take(&mut core.pending);
        core.pending_pinned = 0;
        core.pinned_files.values_mut().for_each(|written| *written = 0);
        core.pending_tombstones.clear();
        (core.unsynced, core.has_timed_out) = (0, false);
        drop(core);
        let renamed = Superblock { uuid: uuid::Uuid::new_v4().as_u128(), ..log.medium.superblock };
        // Best effort on a failed device. This matters only if the process restarts before the store is reopened.
        write_superblock(log.medium.device.as_ref(), &renamed).ok();
        // Dropping these wakes the callers that wait for a sync or for queue space.
        drop((log, dropped, pending));
    }

    fn reopen(&mut self) {
        let now = (self.store.limits.clock)();
        let recovered = match (self.opener)(true).and_then(|opened| read_store(opened, now, &self.store.watchdog)) {
            Ok(recovered) => recovered,
            Err(error) => {
                self.store.metrics.errors_open.increment(1);
                tracing::debug!(%error, "NVMe store still unavailable");
                return;
            }
        };
        let mut core = self.store.core.lock();
        if core.health != Health::Degraded {
            return;
        }
        core.medium = Some(Arc::clone(&recovered.log.medium));
        core.health = Health::Healthy;
        let pinned: Vec<u128> = core.pinned_files.keys().copied().collect();
        core.queue.extend(pinned.into_iter().map(pin_job));
        drop(core);
        self.log = Some(recovered.log);
        self.quotas = Quotas::default();
        self.store.metrics.degraded.set(0.0);
        tracing::info!("NVMe store recovered and is empty");
    }
}

impl Store {
    /// The record and data of a pending chunk, if its ticket still matches.
    fn pending_record(&self, key: &ChunkKey, ticket: u64) -> Option<(Record, bytes::Bytes)> {
        let core = self.core.lock();
        let pending = core.pending.get(key).filter(|pending| pending.ticket == ticket)?;
        let record = Record {
            key: *key,
            pinned: pending.placement.pinned,
            length: u32::try_from(pending.bytes.len()).ok()?,
            export: pending.placement.export,
            expires: pending.placement.expires.map_or(0, |at| u32::try_from(at).unwrap_or(u32::MAX).max(1)),
            ..CHUNK_RECORD_DEFAULTS
        };
        Some((record, pending.bytes.clone()))
    }

    /// Sets the gauges.
    pub fn publish(&self) {
        let now = self.snapshot();
        self.metrics.nvme.bytes.set(now.usage.bytes as f64);
        self.metrics.nvme.chunks.set(now.usage.chunks as f64);
        self.metrics.nvme.capacity.set(now.capacity as f64);
        self.metrics.pinned_bytes.set(now.usage.pinned_bytes as f64);
        self.metrics.queue_bytes.set(now.queued as f64);
        self.metrics.degraded.set(f64::from(u8::from(now.degraded)));
    }
}
