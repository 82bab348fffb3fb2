//! Resolves the names that a mutation removes or replaces, without a round trip if the source verifies the result.
//!
//! An existing name is verified by its filehandle. A missing one is verified by the directory's change attribute, which
//! only pays while nobody else changes the directory. The new name of a RENAME is rarely cached, so a long [`Run`] of
//! mutations lists its directory once.

use std::{
    collections::HashSet,
    sync::{
        Arc,
        atomic::{
            AtomicBool, AtomicUsize,
            Ordering::{Acquire, Release},
        },
    },
    time::Instant,
};

use forebay_vfs::{
    Credentials, FileKind, ObjectId, SourceError,
    remote::{DirectoryChange, SourceCalls as _, relink::Known},
    volume::{Basis, Evidence},
};
use parking_lot::Mutex;

use crate::{CachedFile, CachedSource, NO_ENTRY, listed_names::folded, speculative};

/// A run lists its directory after this many lookups of missing names.
const MISSES_MIN: usize = 4;
/// Each of those lookups pays for this many names, up to the maximum. A listing that finds more is abandoned.
const NAMES_PER_MISS: usize = 4 << 10;
const NAMES_MAX: usize = 256 << 10;
/// The memory for all runs of an export, and that of one without its names.
const RUNS_BYTES: u64 = 4 << 20;
const RUN_BYTES: u64 = 256;

/// A name and what it is taken to lead to.
#[derive(Clone, Debug)]
pub(crate) struct Named<'a> {
    pub(crate) dir: &'a Arc<CachedFile>,
    pub(crate) name: &'a [u8],
    pub(crate) object: Option<Arc<CachedFile>>,
    pub(crate) evidence: Evidence,
}

impl Named<'_> {
    /// `id` is that of the object.
    pub(crate) fn known<'a>(&self, id: &'a Option<ObjectId>) -> Known<'a> {
        match (id, self.evidence) {
            (Some(id), Evidence::Verified { .. }) => Known::Is(id),
            (Some(id), Evidence::Recent) => Known::Seen(id),
            (None, Evidence::Verified { change }) => Known::MissingAt(change),
            _ => Known::Nothing,
        }
    }

    pub(crate) fn is_verified(&self) -> bool {
        matches!(self.evidence, Evidence::Verified { .. })
    }
}

/// This node's consecutive mutations of a directory, between which the source has reported no other change.
#[derive(Clone, Debug, Default)]
struct Run {
    /// The directory's change attribute before and after the last of them.
    before: u64,
    change: u64,
    /// Another change came just before the last one, so the next verification would probably fail.
    is_contended: bool,
    /// The recent lookups of missing names, and the time of the first. They pay for one listing.
    misses: usize,
    first_miss: Option<Instant>,
    names: Option<Arc<Names>>,
    /// When the directory was last listed, for this run or an earlier one.
    listed: Option<Instant>,
    /// The memory of `names` when the run was stored. A weight must not change.
    bytes: u64,
}

/// The hashes of all names that a directory has had since its listing began.
#[derive(Debug, Default)]
struct Names {
    hashes: Mutex<HashSet<u32>>,
    is_complete: AtomicBool,
    /// The number of names at which the listing was abandoned, or 0.
    abandoned_at: AtomicUsize,
}

#[derive(Clone, Debug)]
struct Memory;

impl quick_cache::Weighter<u128, Run> for Memory {
    fn weight(&self, _: &u128, run: &Run) -> u64 {
        RUN_BYTES + run.bytes
    }
}

/// The latest run of each directory, by its key.
#[derive(Debug)]
pub(crate) struct Runs(quick_cache::sync::Cache<u128, Run, Memory>);

impl Default for Runs {
    fn default() -> Self {
        Self(quick_cache::sync::Cache::with_weighter(1, RUNS_BYTES, Memory))
    }
}

impl Runs {
    fn store(&self, dir: u128, run: Run) {
        let bytes = run.names.as_ref().map_or(0, |names| 6 * names.hashes.lock().capacity() as u64);
        self.0.insert(dir, Run { bytes, ..run });
    }

    /// Records a mutation, which may have added a name. `is_only_change`: the cached attributes were those before it.
    pub(crate) fn record(&self, dir: u128, change: &DirectoryChange, added: Option<&[u8]>, is_only_change: bool) {
        let mut run = self.0.get(&dir).unwrap_or_default();
        if !is_only_change || run.change != change.before {
            run = Run { listed: run.listed, ..Run::default() };
        }
        run.names = run.names.filter(|names| {
            let mut hashes = names.hashes.lock();
            hashes.extend(added.map(folded));
            hashes.len() <= 2 * NAMES_MAX
        });
        self.store(dir, Run { before: change.before, change: change.after, is_contended: !is_only_change, ..run });
    }

    /// See [`CachingVolume::last_mutation`](forebay_vfs::volume::caching::CachingVolume::last_mutation).
    pub(crate) fn last_mutation(&self, dir: u128) -> Option<(u64, u64)> {
        self.0.get(&dir).filter(|run| !run.is_contended).map(|run| (run.before, run.change))
    }
}

impl CachedSource {
    /// Resolves a name for a mutation. One that the user cannot look up counts as missing, and the mutation reports why.
    pub(crate) async fn resolve_to_change<'a>(
        self: &Arc<Self>,
        user: &Credentials,
        (dir, name): (&'a Arc<CachedFile>, &'a [u8]),
        basis: Basis,
    ) -> Result<Named<'a>, SourceError> {
        let verifies = basis == Basis::Expectation && self.context.remote.verifies_names(&dir.id());
        if verifies && let Some(expected) = self.expectation(dir, name) {
            return Ok(expected);
        }
        let object = match Box::pin(self.lookup(user, dir, name)).await {
            Ok(object) => Some(object),
            Err(NO_ENTRY | SourceError::Errno(libc::EACCES)) => None,
            // The file may be open, so it must not be removed.
            Err(error) => return Err(error),
        };
        if verifies && object.is_none() {
            self.on_missing_name(user, dir);
            // The owner has not seen that reply, and the write intent would look the name up again.
            if self.directories.bypasses_owner(dir)
                && let Some(expected) = self.expectation(dir, name)
            {
                return Ok(expected);
            }
        }
        let evidence = match object {
            Some(_) if verifies && dir.state().is_recent() => {
                Evidence::Verified { change: dir.state().attributes.change }
            }
            _ => evidence_of_dentry(dir),
        };
        Ok(Named { dir, name, object, evidence })
    }

    /// A name as it is cached, however long ago.
    pub(crate) fn named<'a>(&self, dir: &'a Arc<CachedFile>, name: &'a [u8]) -> Named<'a> {
        let key = dir.state().name(name).flatten();
        let object = key.and_then(|key| self.attributes.table.get(key));
        Named { dir, name, object, evidence: evidence_of_dentry(dir) }
    }

    /// What a name leads to unless the directory has changed unnoticed. That needs no grant, since the source verifies it.
    fn expectation<'a>(&self, dir: &'a Arc<CachedFile>, name: &'a [u8]) -> Option<Named<'a>> {
        let (dentry, change) = {
            let state = dir.state();
            (state.expected_name(name), state.last_attributes()?.change)
        };
        let is_missing = || {
            let run = self.runs.0.get(&dir.key()).unwrap_or_default();
            let is_unlisted = |names: &Arc<Names>| {
                self.is_within_timeout(run.listed)
                    && names.is_complete.load(Acquire)
                    && !names.hashes.lock().contains(&folded(name))
            };
            !run.is_contended && (dentry.is_some() || run.change == change && run.names.iter().any(is_unlisted))
        };
        let object = match dentry.flatten() {
            Some(key) => Some(self.attributes.table.get(key).filter(|file| file.state().has_names())?),
            None if is_missing() => None,
            None => return None,
        };
        dir.state().is_recent().then_some(Named { dir, name, object, evidence: Evidence::Verified { change } })
    }

    /// A listing serves for a limited time, because a change may hide behind each mutation.
    fn is_within_timeout(&self, since: Option<Instant>) -> bool {
        since.is_some_and(|at| at.elapsed() < self.policy().min_timeout(FileKind::Directory))
    }

    /// Counts the lookup of a missing name for a run, and lists the directory in the background if that is due.
    fn on_missing_name(&self, user: &Credentials, dir: &CachedFile) {
        let Some(mut run) = self.runs.0.get(&dir.key()) else { return };
        if !self.is_within_timeout(run.first_miss) {
            (run.misses, run.first_miss) = (0, Some(Instant::now()));
        }
        run.misses += 1;
        let limit = (run.misses * NAMES_PER_MISS).min(NAMES_MAX);
        let may_finish = run.names.iter().any(|names| (1..=limit / 2).contains(&names.abandoned_at.load(Acquire)));
        if run.misses >= MISSES_MIN
            && self.context.may_speculate()
            && (may_finish || !self.is_within_timeout(run.listed))
        {
            let names = Arc::<Names>::default();
            (run.names, run.listed) = (Some(names.clone()), Some(Instant::now()));
            let (remote, ctx, id) = (self.context.remote.clone(), speculative(user), dir.id());
            tokio::spawn(async move {
                match remote.list_names(&ctx, &id, limit).await {
                    Ok(listed) if listed.len() < limit => {
                        names.hashes.lock().extend(listed.iter().map(|name| folded(name)));
                        names.is_complete.store(true, Release);
                    }
                    Ok(_) => names.abandoned_at.store(limit, Release),
                    Err(_) => {}
                }
            });
        }
        self.runs.store(dir.key(), run);
    }
}

fn evidence_of_dentry(dir: &CachedFile) -> Evidence {
    if dir.state().is_recent() { Evidence::Recent } else { Evidence::None }
}
