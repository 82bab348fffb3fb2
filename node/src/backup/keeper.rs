//! Schedules backups. The leader writes one to each destination after the metadata store has changed.
//!
//! The leader confirms its quorum before each backup. Large backups are written less often, to limit their average rate
//! at the source. A failing destination is logged once, until it succeeds again.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    path::PathBuf,
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

use forebay_cache::CachedSource;
use forebay_meta::{MetadataStore, copy::CopyMark};
use parking_lot::Mutex;
use tokio::sync::mpsc;

use super::{
    OWN_SECRETS, RecoveryKey,
    place::{Pieces, Place},
    sealed::{Head, Sealer},
};

/// Interval between checks for changes.
const LOOK: Duration = Duration::from_millis(500);
/// The average bytes per second that backups write to a local directory.
const DIRECTORY_RATE: f64 = (8 << 20) as f64;
/// The part of a source's sustained rate that backups may use.
const BUDGET_SHARE: f64 = 0.05;
/// The sustained rate that is assumed of a source without a limiting `budget=`: the smallest that Amazon EFS has.
const ASSUMED_RATE: f64 = (1 << 20) as f64;
/// Encrypted pieces that are buffered ahead of the writer.
const AHEAD: usize = 2;

/// Produces backups of the metadata store.
#[derive(Clone, Debug)]
pub struct Copier {
    plane: MetadataStore,
    key: RecoveryKey,
    /// The cluster's name; empty for a standalone node.
    name: String,
}

impl Copier {
    pub fn new(plane: MetadataStore, key: RecoveryKey, name: String) -> Self {
        Self { plane, key, name }
    }

    /// Streams an encrypted backup of the current state. The end marker is sent only on success.
    ///
    /// # Errors
    /// The metadata store cannot be read, or encryption failed.
    pub async fn copy(&self, made_ms: u64) -> Result<Pieces, String> {
        self.copy_as(&self.head(made_ms)?).await
    }

    /// The header for a backup made at `made_ms`.
    fn head(&self, made_ms: u64) -> Result<Head, String> {
        let cluster = self.plane.read(|state| state.identity.as_ref().map(|identity| identity.cluster.clone()));
        let cluster = cluster.ok_or("the metadata store has no cluster identity yet")?;
        Ok(Head { cluster, name: self.name.clone(), made_ms })
    }

    async fn copy_as(&self, head: &Head) -> Result<Pieces, String> {
        let (mut sealer, begin) = Sealer::begin(&self.key, head).map_err(|error| error.to_string())?;
        let mut chunks = self.plane.copy(OWN_SECRETS).await.map_err(|error| error.to_string())?;
        let (sender, receiver) = mpsc::channel(AHEAD);
        tokio::spawn(async move {
            let mut piece = Ok(begin);
            loop {
                let failed = piece.is_err();
                if sender.send(piece).await.is_err() || failed {
                    return;
                }
                piece = match chunks.recv().await {
                    Some(Ok(chunk)) => sealer.chunk(&chunk).map_err(|error| error.to_string()),
                    Some(Err(error)) => Err(error.to_string()),
                    None => break,
                };
            }
            // The receiver may have been dropped.
            drop(sender.send(Ok(Sealer::end())).await);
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
pub struct Standing {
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
    place: Place,
    mark: Option<CopyMark>,
    next: Instant,
}

/// How long to wait after a backup of this size, so that backups use a small part of what the place allows.
fn pause_after(place: &Place, bytes: u64) -> Duration {
    let rate = match place {
        Place::Directory(_) => DIRECTORY_RATE,
        Place::Export(source) => BUDGET_SHARE * source.remote().sustained_rate().unwrap_or(ASSUMED_RATE),
    };
    Duration::from_secs_f64(bytes as f64 / rate.min(DIRECTORY_RATE))
}

/// The backup scheduler.
#[derive(Debug)]
pub struct Keeper {
    copier: Copier,
    every: Duration,
    /// Each destination's status, and the state of the metadata store at its last backup.
    standings: Mutex<BTreeMap<String, (Standing, Option<CopyMark>)>>,
}

/// The backup destinations.
#[derive(Debug, Default)]
pub struct Targets {
    /// Exports with a remote source, by name.
    pub exports: Vec<(String, Arc<CachedSource>)>,
    /// Local directories, by name.
    pub directories: Vec<(String, PathBuf)>,
}

impl Keeper {
    /// Creates the scheduler. Backups start with [`Keeper::run`].
    pub fn new(copier: Copier, every: Duration) -> Arc<Self> {
        Arc::new(Self { copier, every, standings: Mutex::default() })
    }

    /// The producer, for backups on demand.
    pub fn copier(&self) -> &Copier {
        &self.copier
    }

    /// The status of each destination, as far as this process has written to it.
    pub fn standings(&self) -> Vec<Standing> {
        let mark = self.copier.plane.copy_mark();
        let standings = self.standings.lock();
        let told = |(standing, copied): &(Standing, Option<CopyMark>)| Standing {
            is_current: *copied == Some(mark),
            ..standing.clone()
        };
        standings.values().map(told).collect()
    }

    /// Runs the scheduler and never returns. `wanted` is called in each round, because exports can change.
    pub async fn run(self: Arc<Self>, wanted: impl Fn() -> Targets) {
        let mut targets: BTreeMap<String, Target> = BTreeMap::new();
        loop {
            self.aim(&mut targets, wanted());
            tokio::time::sleep(LOOK).await;
            if !self.copier.plane.group().status().leads {
                continue;
            }
            let now = Instant::now();
            for (to, target) in &mut targets {
                let mark = self.copier.plane.copy_mark();
                if now >= target.next && target.mark != Some(mark) {
                    self.copy_to(to, target, mark).await;
                }
            }
        }
    }

    /// Updates the destinations. A name that now refers to a different place counts as a new destination.
    fn aim(&self, targets: &mut BTreeMap<String, Target>, wanted: Targets) {
        let exports = wanted.exports.into_iter().map(|(name, source)| (name, Place::Export(source)));
        let directories = wanted.directories.into_iter().map(|(name, path)| (name, Place::Directory(path)));
        let wanted: BTreeMap<String, Place> = exports.chain(directories).collect();
        targets.retain(|to, target| wanted.get(to).is_some_and(|place| place.is(&target.place)));
        let mut standings = self.standings.lock();
        standings.retain(|to, _| targets.contains_key(to));
        for (to, place) in wanted {
            if let Entry::Vacant(new) = targets.entry(to.clone()) {
                new.insert(Target { place, mark: None, next: Instant::now() });
                standings.insert(to.clone(), (Standing { to, ..Standing::default() }, None));
            }
        }
    }

    async fn copy_to(&self, to: &str, target: &mut Target, mark: CopyMark) {
        let (began, made_ms) = (Instant::now(), wall_ms());
        let written = async {
            // Confirm that the state is current, so that a deposed leader does not write an outdated backup.
            let led = self.copier.plane.catch_up().await;
            led.map_err(|error| error.to_string())?;
            let head = self.copier.head(made_ms)?;
            target.place.write(&head, self.copier.copy_as(&head).await?).await
        };
        let written = written.await;
        let took = began.elapsed();
        let bytes = *written.as_ref().unwrap_or(&0);
        target.next = Instant::now() + self.every.max(pause_after(&target.place, bytes));
        let mut standings = self.standings.lock();
        let Some((standing, copied)) = standings.get_mut(to) else { return };
        let to = to.to_owned();
        match written {
            Ok(bytes) => {
                if standing.made_ms.is_none() || standing.error.is_some() {
                    tracing::info!(to, bytes, ms = took.as_millis(), "metadata backup written");
                }
                (target.mark, *copied) = (Some(mark), Some(mark));
                *standing = Standing { to: to.clone(), made_ms: Some(made_ms), bytes, ..Standing::default() };
                ::metrics::counter!("forebay_backup_copies_total", "to" => to.clone()).increment(1);
                ::metrics::gauge!("forebay_backup_bytes", "to" => to.clone()).set(bytes as f64);
                ::metrics::gauge!("forebay_backup_duration_seconds", "to" => to).set(took.as_secs_f64());
            }
            Err(why) => {
                if standing.error.is_none() {
                    tracing::error!(
                        to,
                        why,
                        "metadata backup failed; if all nodes are lost, clients' filehandles may become stale"
                    );
                }
                standing.error = Some(why);
                ::metrics::counter!("forebay_backup_failures_total", "to" => to).increment(1);
            }
        }
    }

    /// Updates the backup age gauges.
    pub fn observe(&self) {
        for (standing, _) in self.standings.lock().values() {
            if let Some(made_ms) = standing.made_ms {
                let age = wall_ms().saturating_sub(made_ms) as f64 / 1000.0;
                ::metrics::gauge!("forebay_backup_age_seconds", "to" => standing.to.clone()).set(age);
            }
        }
    }
}
