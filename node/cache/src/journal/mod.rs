//! A node's end of the replicated [change journal](forebay_meta::state::Journal) of a source.
//!
//! Invariants:
//! * A mutation is acknowledged only once no period that began before it vouches for its objects.
//! * A period is used only [`NOTICE`] after it has begun. A mutation that has not heard of it has ended by then.
//! * A period vouches only for objects whose ctime precedes it, so those that were created later need no mark.
//! * A journal without a period costs a mutation no write.

mod age_clock;

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use forebay_meta::{
    Command, MetadataStore,
    state::{self, AgeReading, JournalChange, MARKS_MAX, Reply},
};
use forebay_vfs::{FileAttributes, Time, shared_calls::SharedCalls};
use parking_lot::Mutex;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use self::age_clock::{AgeClock, TICK_MS};
use crate::wall_clock;

/// A mutation consults a replica that is at most this old.
const NOTICE: Duration = Duration::from_millis(250);
/// The timeout of a proposal or a catch-up, which a client's read may wait for.
const METADATA_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a replica counts as current for the call that has confirmed it.
const CONFIRMED_FOR: Duration = Duration::from_secs(10);
/// The most objects whose creation is remembered.
const BIRTHS_MAX: u64 = 16_384;
/// The second of a change that has just happened.
const NOW: u32 = u32::MAX;

/// What a mark is about. File IDs also cover other links and other exports. A collision only voids too much.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Subject {
    /// The directory that the export's path names.
    Root,
    File(u64),
    /// The object with this key, whose file ID is unknown.
    Handle(u128),
    /// The rights to a file of the user with this digest.
    Rights(u64, u64),
}

impl Subject {
    fn number(self) -> u64 {
        match self {
            Self::Root => u64::MAX,
            Self::File(fileid) => fileid,
            Self::Handle(key) => key as u64,
            Self::Rights(fileid, user) => xxh3_64_with_seed(&fileid.to_be_bytes(), user),
        }
    }
}

/// The seconds of a time, as periods count them.
pub(crate) fn second_of(time: Time) -> u32 {
    time.seconds.clamp(0, u32::MAX.into()) as u32
}

/// Whether a mark for an object that was `born` in this second would void anything.
fn lacks(journal: &state::Journal, subject: Subject, born: Option<u32>, second: u32) -> bool {
    born.is_none_or(|born| Some(born) < journal.latest()) && journal.lacks(subject.number(), second)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(crate) struct Period {
    pub(crate) era: u64,
    pub(crate) number: u32,
    /// When it began, by the [`AgeClock`].
    began_ms: u64,
}

impl Period {
    /// Whether the period can vouch for these attributes.
    pub(crate) fn follows(&self, attributes: &FileAttributes) -> bool {
        second_of(attributes.changed) < self.number
    }
}

/// The metadata store, as all exports of a node use it.
pub struct Journals {
    store: MetadataStore,
    clock: Mutex<Option<AgeClock>>,
    /// When the latest catch-up began, unless it has failed.
    confirmed: Mutex<Option<Instant>>,
    confirming: SharedCalls<()>,
}

impl std::fmt::Debug for Journals {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Journals").finish_non_exhaustive()
    }
}

impl Journals {
    pub fn new(store: MetadataStore) -> Arc<Self> {
        let (clock, confirmed) = (Mutex::default(), Mutex::default());
        Arc::new(Self { store, clock, confirmed, confirming: SharedCalls::default() })
    }

    /// Records the time if that is due. Call it about once a second.
    pub async fn tick(&self) {
        if let Some(recorded) = self.store.read(|state| state.journals.open().next().map(|_| state.journals.clock)) {
            let now = self.now();
            if now.age_ms - recorded.age_ms >= TICK_MS {
                self.propose(JournalChange::Tick(now)).await;
            }
        }
    }

    fn now(&self) -> AgeReading {
        let recorded = self.store.read(|state| state.journals.clock);
        let (wall_ms, mut clock) = ((wall_clock() / 1_000_000) as u64, self.clock.lock());
        let now = Instant::now();
        clock.get_or_insert_with(|| AgeClock::resume(recorded, wall_ms, now)).read(recorded, wall_ms, now)
    }

    async fn propose(&self, change: JournalChange) -> Option<Reply> {
        tokio::time::timeout(METADATA_TIMEOUT, self.store.propose(Command::ChangeJournal(change))).await.ok()?.ok()
    }

    /// Brings the replica up to date with all that was committed before this call, and returns whether it has.
    async fn confirm(&self) -> bool {
        let catch_up = || async {
            let began = Instant::now();
            let is_current = matches!(tokio::time::timeout(METADATA_TIMEOUT, self.store.catch_up()).await, Ok(Ok(())));
            *self.confirmed.lock() = is_current.then_some(began);
            is_current
        };
        self.confirming.share((), catch_up).await
    }

    fn is_confirmed(&self, within: Duration) -> bool {
        self.confirmed.lock().is_some_and(|began| began.elapsed() < within)
    }
}

/// The journal of one source. Without a metadata store it never has a period.
pub(crate) struct Journal {
    all: Option<Arc<Journals>>,
    source: u64,
    /// The changes that this node has seen and not committed yet, by subject. They count here already.
    seen: Mutex<HashMap<u64, u32>>,
    has_seen: AtomicBool,
    /// The seconds in which this node has created objects, by file system and file ID, if the source reports no birth times.
    births: quick_cache::sync::Cache<(u64, u64), u32>,
    /// Clients do not wait for a commit while they fail.
    is_failing: AtomicBool,
    committing: SharedCalls<()>,
}

impl Journal {
    pub(crate) fn new(all: Option<Arc<Journals>>, url: &str) -> Self {
        Self {
            all,
            source: xxh3_64(url.as_bytes()),
            seen: Mutex::default(),
            has_seen: AtomicBool::new(false),
            births: quick_cache::sync::Cache::with_weighter(1, BIRTHS_MAX, quick_cache::UnitWeighter),
            is_failing: AtomicBool::new(false),
            committing: SharedCalls::default(),
        }
    }

    /// Whether the node keeps journals.
    pub(crate) fn is_enabled(&self) -> bool {
        self.all.is_some()
    }

    /// Reads the journal in this node's replica.
    pub(crate) fn read<T>(&self, read: impl FnOnce(&state::Journal) -> T) -> Option<T> {
        self.all.as_ref()?.store.read(|state| state.journals.get(self.source).map(read))
    }

    pub(crate) fn is_open(&self) -> bool {
        self.read(state::Journal::latest).flatten().is_some()
    }

    /// Begins a period that stays usable for `keep`, and waits until it may be used. `now` is the source's time in nanoseconds.
    pub(crate) async fn begin(&self, now: i128, keep: Duration) -> Option<Period> {
        let (all, second) = (self.all.as_ref()?, u32::try_from(now / 1_000_000_000).ok()?);
        let (now, keep_ms) = (all.now(), u64::try_from(keep.as_millis()).unwrap_or(u64::MAX));
        let begin = JournalChange::Begin { source: self.source, era: fastrand::u64(..), second, now, keep_ms };
        let Reply::Epoch(number) = all.propose(begin).await? else { return None };
        // A change whose ctime precedes the period must also precede what is read in it.
        tokio::time::sleep(NOTICE + Duration::from_secs(number.saturating_sub(second).min(3).into())).await;
        all.confirm().await.then_some(Period { era: self.read(state::Journal::era)?, number, began_ms: now.age_ms })
    }

    /// The time since a period began.
    pub(crate) fn age(&self, period: &Period) -> Duration {
        let since = |all: &Arc<Journals>| Duration::from_millis(all.now().age_ms.saturating_sub(period.began_ms));
        self.all.as_ref().map_or(Duration::MAX, since)
    }

    /// Makes [`Journal::is_current`] true for the rest of a call, if the metadata store answers.
    pub(crate) async fn confirm(&self) {
        if let Some(all) = &self.all {
            all.confirm().await;
        }
    }

    pub(crate) fn is_current(&self) -> bool {
        self.all.as_ref().is_some_and(|all| all.is_confirmed(CONFIRMED_FOR))
    }

    /// Whether what was read of these subjects in a period still holds, as far as this node knows.
    pub(crate) fn holds<const N: usize>(&self, period: u32, subjects: [Subject; N]) -> bool {
        let (numbers, seen) = (subjects.map(Subject::number), self.seen.lock());
        let is_unseen = seen.len() <= MARKS_MAX && numbers.iter().all(|it| seen.get(it).is_none_or(|at| *at < period));
        drop(seen);
        is_unseen && self.read(|journal| journal.holds(period, &numbers)) == Some(true)
    }

    /// Whether the source has refused the user with this digest a file, in any period that is not void.
    pub(crate) fn has_refused(&self, fileid: u64, user: u64) -> bool {
        let subject = Subject::Rights(fileid, user).number();
        self.seen.lock().contains_key(&subject) || self.read(|journal| journal.has_mark(subject)) == Some(true)
    }

    pub(crate) fn see_creation(&self, attributes: &FileAttributes) {
        if attributes.created.is_none() && self.is_open() {
            self.births.insert((attributes.fsid.0, attributes.fileid), second_of(attributes.changed));
        }
    }

    /// The second in which an object was created.
    pub(crate) fn birth_of(&self, attributes: &FileAttributes) -> Option<u32> {
        attributes.created.map(second_of).or_else(|| self.births.get(&(attributes.fsid.0, attributes.fileid)))
    }

    /// Notes a version that is new to this node. `now` is the source's time in nanoseconds.
    pub(crate) fn see_version(&self, attributes: &FileAttributes, now: i128) {
        let Some(latest) = self.read(state::Journal::latest).flatten() else { return };
        // A period may have been numbered before the source's clock was set back, or was found to lag.
        let lead = latest.max((wall_clock() / 1_000_000_000) as u32).saturating_sub((now / 1_000_000_000) as u32);
        self.note(
            Subject::File(attributes.fileid),
            Some(attributes),
            second_of(attributes.changed).saturating_add(lead),
        );
    }

    /// Notes a change that no ctime shows. If `object` is newer than all periods, that needs no mark.
    pub(crate) fn see(&self, subject: Subject, object: Option<&FileAttributes>) {
        self.note(subject, object, NOW);
    }

    fn note(&self, subject: Subject, object: Option<&FileAttributes>, second: u32) {
        let born = object.and_then(|object| self.birth_of(object));
        if self.read(|journal| lacks(journal, subject, born, second)) == Some(true) {
            let mut seen = self.seen.lock();
            if seen.len() <= MARKS_MAX {
                seen.entry(subject.number()).and_modify(|at| *at = second.max(*at)).or_insert(second);
            }
            self.has_seen.store(true, Ordering::Release);
        }
    }

    /// Whether a call should wait for [`Journal::commit_seen`] before it shows a change.
    #[inline]
    pub(crate) fn should_commit(&self) -> bool {
        self.has_seen.load(Ordering::Acquire) && !self.is_failing.load(Ordering::Relaxed)
    }

    /// Tries to commit the changes that this node has seen.
    pub(crate) async fn commit_seen(&self) {
        let Some(all) = self.all.as_ref().filter(|_| self.has_seen.load(Ordering::Acquire)) else { return };
        let commit = || async {
            let (source, sent) = (self.source, self.seen.lock().clone());
            let change = match sent.len() {
                0 => return,
                1..=MARKS_MAX => JournalChange::Mark { source, marks: sent.clone().into_iter().collect() },
                _ => JournalChange::Close { source },
            };
            // The changes must count here without a gap.
            let is_done = all.propose(change).await.is_some() && all.confirm().await;
            self.is_failing.store(!is_done, Ordering::Relaxed);
            let mut seen = self.seen.lock();
            seen.retain(|subject, second| !is_done || sent.get(subject) != Some(second));
            self.has_seen.store(!seen.is_empty(), Ordering::Release);
        };
        self.committing.share((), commit).await;
    }

    /// Whether a period that this node has heard of may vouch for an object. With `is_shared`, other sources lead to it too.
    pub(crate) fn may_vouch(&self, is_shared: bool) -> bool {
        match &self.all {
            Some(all) if is_shared => all.store.read(|state| state.journals.open().next().is_some()),
            _ => self.is_open(),
        }
    }

    /// Marks the objects of a mutation that has ended, by file ID and [birth](Journal::birth_of), however long that takes.
    pub(crate) async fn record_mutation(&self, objects: &[(u64, Option<u32>)], is_shared: bool) {
        let Some(all) = &self.all else { return };
        while !all.is_confirmed(NOTICE) && !all.confirm().await {
            tokio::time::sleep(NOTICE).await;
        }
        let changes: Vec<_> = all.store.read(|state| {
            let change = |(source, journal): (u64, &state::Journal)| {
                let due = objects.iter().filter(|(fileid, born)| lacks(journal, Subject::File(*fileid), *born, NOW));
                let marks: Vec<_> = due.map(|(fileid, _)| (Subject::File(*fileid).number(), NOW)).collect();
                (!marks.is_empty()).then_some(JournalChange::Mark { source, marks })
            };
            match is_shared {
                true => state.journals.open().filter_map(change).collect(),
                false => state.journals.get(self.source).and_then(|it| change((self.source, it))).into_iter().collect(),
            }
        });
        for change in changes {
            while all.propose(change.clone()).await.is_none() {
                tokio::time::sleep(NOTICE).await;
            }
        }
    }

    /// Voids all periods, and returns whether that is certain.
    pub(crate) async fn close(&self) -> bool {
        let Some(all) = &self.all else { return true };
        // A period may just have begun at another node.
        if all.confirm().await && !self.is_open() {
            return true;
        }
        all.propose(JournalChange::Close { source: self.source }).await.is_some() && all.confirm().await
    }
}
