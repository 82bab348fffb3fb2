//! Schedules backups. The leader writes one to each destination after the metadata store has changed.
//!
//! The leader confirms its quorum before each backup. Large backups are written less often, to limit their average rate
//! at the source. A failing destination is logged once, until it succeeds again.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    io,
    path::PathBuf,
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

use forebay_cache::CachedSource;
use forebay_cluster::join::{AUTHORITY_CERTIFICATE, AUTHORITY_KEY};
use forebay_meta::{MetadataStore, backup::BackupMark};
use parking_lot::Mutex;
use tokio::sync::mpsc;

use super::{
    OMITTED_SECRETS, RecoveryKey,
    destination::{self, Destination},
    folder::{Folder, Pieces},
    format::{Encryptor, Header},
};

/// Interval between checks for changes.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The average bytes per second that backups write to a local directory.
const DIRECTORY_RATE: f64 = (8 << 20) as f64;
/// The part of a source's sustained rate that backups may use.
const BUDGET_SHARE: f64 = 0.05;
/// The sustained rate that is assumed of a source without a limiting `budget=`: the smallest that Amazon EFS has.
const ASSUMED_RATE: f64 = (1 << 20) as f64;
/// Encrypted pieces that are buffered ahead of the writer.
const BUFFERED_PIECES: usize = 2;

/// Produces backups of the metadata store.
#[derive(Clone, Debug)]
pub struct BackupProducer {
    metadata: MetadataStore,
    key: RecoveryKey,
    /// The cluster's name; empty for a standalone node.
    name: String,
}

impl BackupProducer {
    pub fn new(metadata: MetadataStore, key: RecoveryKey, name: String) -> Self {
        Self { metadata, key, name }
    }

    /// Streams an encrypted backup of the current state. The end marker is sent only on success.
    ///
    /// # Errors
    /// The metadata store cannot be read, or encryption failed.
    pub async fn backup(&self, created_ms: u64) -> Result<Pieces, String> {
        self.backup_with(&self.header(created_ms)?, OMITTED_SECRETS).await
    }

    /// As [`BackupProducer::backup`], for this node's own recovery, which must not undo a rotation of the join token.
    pub(crate) async fn local_copy(&self) -> Result<Pieces, String> {
        self.backup_with(&self.header(0)?, &[AUTHORITY_CERTIFICATE, AUTHORITY_KEY]).await
    }

    /// Writes a backup of the current state. Returns its header and its size in bytes.
    pub(crate) async fn write_to(&self, folder: &Folder) -> io::Result<(Header, u64)> {
        let header = self.header(destination::next_time(folder, wall_ms()).await?).map_err(io::Error::other)?;
        let pieces = self.backup_with(&header, OMITTED_SECRETS).await.map_err(io::Error::other)?;
        destination::store(folder, &header, pieces).await.map(|bytes| (header, bytes))
    }

    /// The header for a backup made at `made_ms`.
    fn header(&self, created_ms: u64) -> Result<Header, String> {
        let cluster = self.metadata.read(|state| state.identity.as_ref().map(|identity| identity.cluster.clone()));
        let cluster = cluster.ok_or("the metadata store has no cluster identity yet")?;
        Ok(Header { cluster, name: self.name.clone(), made_ms: created_ms })
    }

    async fn backup_with(&self, header: &Header, omitted: &'static [&'static str]) -> Result<Pieces, String> {
        let (mut encryptor, preamble) = Encryptor::start(&self.key, header).map_err(|error| error.to_string())?;
        let mut chunks = self.metadata.backup(omitted).await.map_err(|error| error.to_string())?;
        let (sender, receiver) = mpsc::channel(BUFFERED_PIECES);
        tokio::spawn(async move {
            let mut piece = Ok(preamble);
            loop {
                let failed = piece.is_err();
                if sender.send(piece).await.is_err() || failed {
                    return;
                }
                piece = match chunks.recv().await {
                    Some(Ok(chunk)) => encryptor.chunk(&chunk).map_err(|error| error.to_string()),
                    Some(Err(error)) => Err(error.to_string()),
                    None => break,
                };
            }
            // The receiver may have been dropped.
            drop(sender.send(Ok(Encryptor::end())).await);
        });
        Ok(receiver)
    }
}

/// Milliseconds since 1970.
pub fn wall_ms() -> u64 {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

/// The status of one backup destination.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BackupStatus {
    /// The destination's name.
    pub to: String,
    /// When this process last wrote a backup there, in milliseconds since 1970.
    pub made_ms: Option<u64>,
    pub bytes: u64,
    /// The metadata store has not changed since that backup.
    pub is_current: bool,
    /// Why the last try failed.
    pub error: Option<String>,
}

struct Target {
    destination: Destination,
    mark: Option<BackupMark>,
    next: Instant,
}

/// How long to wait after a backup of this size, so that backups use a small part of what the place allows.
fn delay_after(destination: &Destination, bytes: u64) -> Duration {
    let rate = match destination {
        Destination::Directory(_) => DIRECTORY_RATE,
        Destination::Export(source) => BUDGET_SHARE * source.remote().sustained_rate().unwrap_or(ASSUMED_RATE),
    };
    Duration::from_secs_f64(bytes as f64 / rate.min(DIRECTORY_RATE))
}

/// The backup scheduler.
#[derive(Debug)]
pub struct BackupScheduler {
    producer: BackupProducer,
    interval: Duration,
    /// Each destination's status, and the state of the metadata store at its last backup.
    statuses: Mutex<BTreeMap<String, (BackupStatus, Option<BackupMark>)>>,
}

/// The backup destinations.
#[derive(Debug, Default)]
pub struct Targets {
    /// Exports with a remote source, by name.
    pub exports: Vec<(String, Arc<CachedSource>)>,
    /// Local directories, by name.
    pub directories: Vec<(String, PathBuf)>,
}

impl BackupScheduler {
    /// Creates the scheduler. Backups start with [`BackupScheduler::run`].
    pub fn new(producer: BackupProducer, interval: Duration) -> Arc<Self> {
        Arc::new(Self { producer, interval, statuses: Mutex::default() })
    }

    /// The producer, for backups on demand.
    pub fn producer(&self) -> &BackupProducer {
        &self.producer
    }

    /// The status of each destination, as far as this process has written to it.
    pub fn statuses(&self) -> Vec<BackupStatus> {
        let mark = self.producer.metadata.backup_mark();
        let statuses = self.statuses.lock();
        let current = |(status, backed_up): &(BackupStatus, Option<BackupMark>)| BackupStatus {
            is_current: *backed_up == Some(mark),
            ..status.clone()
        };
        statuses.values().map(current).collect()
    }

    /// Runs the scheduler and never returns. `list_targets` is called in each round, because exports can change.
    pub async fn run(self: Arc<Self>, list_targets: impl Fn() -> Targets) {
        let mut targets: BTreeMap<String, Target> = BTreeMap::new();
        loop {
            self.update_targets(&mut targets, list_targets());
            tokio::time::sleep(POLL_INTERVAL).await;
            if !self.producer.metadata.group().status().leads {
                continue;
            }
            let now = Instant::now();
            for (to, target) in &mut targets {
                let mark = self.producer.metadata.backup_mark();
                if now >= target.next && target.mark != Some(mark) {
                    self.write_backup(to, target, mark).await;
                }
            }
        }
    }

    /// Updates the destinations. A name that now refers to a different place counts as a new destination.
    fn update_targets(&self, targets: &mut BTreeMap<String, Target>, wanted: Targets) {
        let exports = wanted.exports.into_iter().map(|(name, source)| (name, Destination::Export(source)));
        let directories = wanted.directories.into_iter().map(|(name, path)| (name, Destination::Directory(path)));
        let wanted: BTreeMap<String, Destination> = exports.chain(directories).collect();
        targets.retain(|to, target| wanted.get(to).is_some_and(|destination| destination.is_same(&target.destination)));
        let mut statuses = self.statuses.lock();
        statuses.retain(|to, _| targets.contains_key(to));
        for (to, destination) in wanted {
            if let Entry::Vacant(new) = targets.entry(to.clone()) {
                new.insert(Target { destination, mark: None, next: Instant::now() });
                statuses.insert(to.clone(), (BackupStatus { to, ..BackupStatus::default() }, None));
            }
        }
    }

    async fn write_backup(&self, to: &str, target: &mut Target, mark: BackupMark) {
        let (started, created_ms) = (Instant::now(), wall_ms());
        let written = async {
            // Confirm that the state is current, so that a deposed leader does not write an outdated backup.
            let confirmed = self.producer.metadata.catch_up().await;
            confirmed.map_err(|error| error.to_string())?;
            let written = self.producer.write_to(&target.destination.open().await?).await;
            written.map(|(_, bytes)| bytes).map_err(|error| target.destination.describe(&error))
        };
        let written = written.await;
        let elapsed = started.elapsed();
        let bytes = *written.as_ref().unwrap_or(&0);
        target.next = Instant::now() + self.interval.max(delay_after(&target.destination, bytes));
        let mut statuses = self.statuses.lock();
        let Some((status, backed_up)) = statuses.get_mut(to) else { return };
        let to = to.to_owned();
        match written {
            Ok(bytes) => {
                if status.made_ms.is_none() || status.error.is_some() {
                    tracing::info!(to, bytes, ms = elapsed.as_millis(), "metadata backup written");
                }
                (target.mark, *backed_up) = (Some(mark), Some(mark));
                *status = BackupStatus { to: to.clone(), made_ms: Some(created_ms), bytes, ..BackupStatus::default() };
                ::metrics::counter!("forebay_backup_copies_total", "to" => to.clone()).increment(1);
                ::metrics::gauge!("forebay_backup_bytes", "to" => to.clone()).set(bytes as f64);
                ::metrics::gauge!("forebay_backup_duration_seconds", "to" => to).set(elapsed.as_secs_f64());
            }
            Err(reason) => {
                if status.error.is_none() {
                    tracing::error!(
                        to,
                        reason,
                        "metadata backup failed; if all nodes are lost, clients' filehandles may become stale"
                    );
                }
                status.error = Some(reason);
                ::metrics::counter!("forebay_backup_failures_total", "to" => to).increment(1);
            }
        }
    }

    /// Updates the backup age gauges.
    pub fn observe(&self) {
        for (status, _) in self.statuses.lock().values() {
            if let Some(created_ms) = status.made_ms {
                let age = wall_ms().saturating_sub(created_ms) as f64 / 1000.0;
                ::metrics::gauge!("forebay_backup_age_seconds", "to" => status.to.clone()).set(age);
            }
        }
    }
}
