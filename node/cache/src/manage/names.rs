//! Records the names of warmed and pinned trees for an outage, and releases them.
//!
//! Every node walks the trees, and makes the records that it owns. For a pin it also makes those of which it holds the second
//! copy. The directories above a tree are recorded too, so that new mounts reach it.

use std::{
    collections::{BTreeMap, HashSet},
    sync::Arc,
    time::Duration,
};

use forebay_meta::state::FileKey;
use forebay_store::PinLimit;
use forebay_vfs::{
    Credentials, FileKind, ObjectId, SourceError,
    remote::{ObjectInfo, SourceCalls as _},
};
use futures_util::{StreamExt as _, stream};
use tokio::sync::Semaphore;

use super::{
    SelectedTarget,
    progress::Progress,
    selection::Stripes,
    walk::{DEPTH_MAX, RetryTimer, Step, Walk},
    warm::SOURCE_TIMEOUT,
};
use crate::{
    CachedFile, CachedSource, for_client,
    journal::Period,
    policy::STABLE_AFTER,
    stored_names::{
        record::{Body, ENTRIES_MAX, Record, Root},
        shelf::{BUCKETS, Family, Slot},
        survey::Survey,
    },
};

/// The directories that are surveyed at a time.
const CONCURRENT_SURVEYS: usize = 8;
/// The directories that are collected before they are surveyed.
const DIRECTORIES_MAX: usize = 1_024;
/// The objects whose parents are collected before they are stored.
const PARENTS_MAX: usize = 1 << 18;

/// What decides when the names of an export's pins are recorded again.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Upkeep {
    pub interval: Duration,
    /// Changes when whole periods have become void.
    pub renewals: u64,
    /// Changes when some may have become void.
    pub revision: u64,
    /// The source does not answer, so a pin could only lose what it has.
    pub is_source_down: bool,
}

impl Upkeep {
    /// That of a pin in two exports.
    pub fn plus(self, other: Self) -> Self {
        Self {
            interval: self.interval.min(other.interval),
            renewals: self.renewals.wrapping_add(other.renewals),
            revision: self.revision.wrapping_add(other.revision),
            is_source_down: self.is_source_down && other.is_source_down,
        }
    }
}

impl CachedSource {
    /// Whether warming and pinning record names for an outage.
    pub fn keeps_names(&self) -> bool {
        self.context.serves_stale() && self.context.journal.is_enabled()
    }

    /// `None` if the export keeps no names.
    pub fn upkeep(&self) -> Option<Upkeep> {
        let counts = self.context.journal.read(|journal| (journal.renewals(), journal.revision()));
        let (renewals, revision) = counts.unwrap_or_default();
        let upkeep = Upkeep {
            interval: self.policy().serve_stale / 4,
            renewals: u64::from(renewals) + 1,
            revision,
            is_source_down: self.names.is_needed(),
        };
        self.keeps_names().then_some(upkeep)
    }
}

/// What a walk has found of the names that lead to a tree's files.
enum Name {
    Directory(ObjectId),
    /// The keys of an object and of a directory that lists it.
    Parent(u128, u128),
}

impl SelectedTarget<'_> {
    /// The directories from the one above the target up to the root.
    pub(super) async fn ancestors(&self) -> Result<Vec<Arc<CachedFile>>, SourceError> {
        let (mut next, mut ancestors) = (self.above.clone(), Vec::new());
        while let Some(dir) = next.filter(|_| ancestors.len() < DEPTH_MAX as usize) {
            // The target's path has just been resolved.
            let found_in = dir.state().cold().and_then(|cold| Some(cold.found.as_ref()?.parent));
            next = match found_in.filter(|_| !dir.is_root()).and_then(|key| self.source.attributes.table.peek(key)) {
                None => self.source.parent(&self.user, &dir).await?,
                known => known,
            };
            ancestors.push(dir);
        }
        Ok(ancestors)
    }

    /// The names that a step of the walk has found.
    fn names_of(&self, step: &Step) -> Vec<Name> {
        let Step::Page { dir: Some(dir), entries, subdirectories, .. } = step else { return Vec::new() };
        let below = subdirectories.iter().map(|id| self.source.attributes.key_of(id));
        let parents = entries.iter().map(|entry| entry.key).chain(below).map(|key| Name::Parent(key, *dir));
        parents.chain(subdirectories.iter().copied().map(Name::Directory)).collect()
    }

    /// A directory above the target, with its entries.
    async fn names_in(&self, dir: &Arc<CachedFile>) -> Result<Vec<Name>, SourceError> {
        let (mut names, mut cookie) = (vec![Name::Directory(dir.id())], Some(0));
        while let Some(after) = cookie.filter(|_| names.len() <= ENTRIES_MAX) {
            let page = self.source.directories.page_to_walk(&self.user, dir, after, false).await?;
            names.extend(page.files().map(|(_, file)| Name::Parent(file.key(), dir.key())));
            cookie = (!page.page.eof).then_some(page.page.last);
        }
        Ok(names)
    }

    /// The directory whose listing a step completes, if the command applies to all of it.
    fn finished_by(&self, step: &Step) -> Option<u128> {
        step.finished_directory().filter(|_| self.pattern.is_none())
    }

    /// Lets the store evict the record of a directory.
    pub(super) async fn unpin_names(&self, step: &Step) {
        self.unpin_slots(self.finished_by(step).into_iter().map(Slot::Directory).collect()).await;
    }

    /// Lets the store evict the records that the pins of an export share. Call it once the last is gone.
    pub async fn unpin_shared_names(&self) {
        if self.source.context.journal.read(|_| ()).is_some() {
            let ancestors = self.ancestors().await.unwrap_or_default();
            let ancestors = ancestors.iter().map(|dir| Slot::Directory(dir.key()));
            self.unpin_slots((0..BUCKETS).map(Slot::Parents).chain([Slot::Root]).chain(ancestors).collect()).await;
        }
    }

    async fn unpin_slots(&self, slots: Vec<Slot>) {
        for slot in slots {
            if let Some(key) = self.stored_key(Family::Pinned, slot) {
                // Only pinning can fail.
                let _ = self.source.data.cache.pin_file(key, false).await;
            }
        }
    }

    pub(super) async fn evict_names(&self, step: &Step) {
        for family in Family::ALL {
            if let Some(key) = self.finished_by(step).and_then(|dir| self.stored_key(family, Slot::Directory(dir))) {
                self.source.data.cache.remove_file(key).await;
            }
        }
    }

    /// The key of a record, if this node has one.
    fn stored_key(&self, family: Family, slot: Slot) -> Option<u128> {
        Some(self.source.names.shelf.key(family, slot))
            .filter(|key| self.source.data.cache.any_version(*key, 0).is_some())
    }
}

#[derive(Debug, thiserror::Error)]
enum KeepError {
    #[error("{}", super::reason(*.0))]
    Source(#[from] SourceError),
    #[error(transparent)]
    Full(#[from] PinLimit),
    #[error("the metadata store has no quorum")]
    NoPeriod,
}

/// Records the names of the targets of one command, as far as their exports keep names. A warming records only trees.
pub async fn keep(targets: &[SelectedTarget<'_>], is_pin: bool, progress: &Progress) {
    let mut by_export = BTreeMap::<u64, Vec<_>>::new();
    for target in targets.iter().filter(|target| is_pin || target.top.kind() == FileKind::Directory) {
        if target.source.keeps_names() && target.source.data.cache.has_store() {
            by_export.entry(target.source.data.export).or_default().push(target);
        }
    }
    for targets in by_export.into_values() {
        if let Err(error) = Keeper::run(&targets, is_pin, progress).await {
            progress.fail(targets[0].label.clone(), format!("cannot keep its names for an outage: {error}"));
        }
    }
}

/// Records the targets of one export.
struct Keeper<'a> {
    source: &'a CachedSource,
    user: &'a Credentials,
    family: Family,
    stripes: Stripes,
    period: Period,
    large: Semaphore,
    retry: Arc<RetryTimer>,
    directories: Vec<ObjectId>,
    /// The directories with a version that was too recent, as far as there is room.
    unsettled: Vec<ObjectId>,
    parents: Vec<(u64, FileKey)>,
}

impl<'a> Keeper<'a> {
    async fn run(targets: &[&'a SelectedTarget<'_>], is_pin: bool, progress: &Progress) -> Result<(), KeepError> {
        let first = targets[0];
        let mut keeper = Self {
            source: &first.source,
            user: &first.user,
            family: if is_pin { Family::Pinned } else { Family::Warmed },
            stripes: if is_pin { first.pinned.clone() } else { first.stripes.clone() },
            period: first.source.names.begin_period().await.ok_or(KeepError::NoPeriod)?,
            large: Semaphore::new(1),
            retry: Arc::new(RetryTimer::new(SOURCE_TIMEOUT)),
            directories: Vec::new(),
            unsettled: Vec::new(),
            parents: Vec::new(),
        };
        keeper.keep_root().await?;
        let mut ancestors = HashSet::new();
        for target in targets {
            if target.above.as_ref().is_some_and(|above| !ancestors.contains(&above.key())) {
                for dir in
                    target.ancestors().await?.iter().filter(|dir| ancestors.insert(dir.key())).collect::<Vec<_>>()
                {
                    keeper.add(target.names_in(dir).await.unwrap_or_default()).await?;
                }
            }
            if target.top.kind() == FileKind::Directory {
                keeper.add(vec![Name::Directory(target.top.id())]).await?;
                let mut walk = Walk::new(target, false, keeper.retry.clone());
                while let Some(step) = walk.next().await {
                    if let Step::Page { path, .. } = &step {
                        progress.at(target.display_path(path));
                    }
                    keeper.add(target.names_of(&step)).await?;
                }
            }
        }
        keeper.keep_directories().await?;
        keeper.keep_parents().await?;
        if !keeper.unsettled.is_empty() {
            tokio::time::sleep(STABLE_AFTER).await;
            keeper.period = first.source.names.begin_period().await.ok_or(KeepError::NoPeriod)?;
            keeper.directories = std::mem::take(&mut keeper.unsettled);
            keeper.keep_directories().await?;
        }
        Ok(())
    }

    fn holds(&self, slot: Slot) -> bool {
        self.stripes.has_chunk(self.source.names.shelf.key(self.family, slot), 0)
    }

    async fn store(&self, slot: Slot, body: Body) -> Result<(), PinLimit> {
        let names = &self.source.names;
        names.shelf.store((self.family, slot), &Record { period: self.period, body }, names.retention()).await
    }

    async fn add(&mut self, names: Vec<Name>) -> Result<(), KeepError> {
        for name in names {
            match name {
                Name::Directory(id) if self.holds(Slot::Directory(self.source.attributes.key_of(&id))) => {
                    self.directories.push(id);
                }
                Name::Parent(key, dir) if self.holds(Slot::of_parent(key)) => {
                    self.parents.push((key as u64, FileKey::of_digest(dir)));
                }
                _ => {}
            }
        }
        if self.directories.len() >= DIRECTORIES_MAX {
            self.keep_directories().await?;
        }
        if self.parents.len() >= PARENTS_MAX {
            self.keep_parents().await?;
        }
        tokio::task::yield_now().await;
        Ok(())
    }

    async fn keep_root(&self) -> Result<(), KeepError> {
        if self.holds(Slot::Root) {
            let (source, ctx) = (self.source.context.ownership.source(), for_client(self.user));
            let ObjectInfo { id, attributes, .. } = source.root(&ctx).await?;
            let (space, acl_model) = (source.space(&ctx, &id).await.ok(), source.determine_acl_model().await?);
            self.store(Slot::Root, Body::Root(Box::new(Root { id, attributes, space, acl_model }))).await?;
        }
        Ok(())
    }

    async fn keep_directories(&mut self) -> Result<(), KeepError> {
        let directories = std::mem::take(&mut self.directories);
        let kept = stream::iter(directories).map(|id| self.keep_directory(id)).buffer_unordered(CONCURRENT_SURVEYS);
        let unsettled: Vec<_> = futures_util::TryStreamExt::try_collect(kept).await?;
        self.unsettled.extend(unsettled.into_iter().flatten());
        self.unsettled.truncate(DIRECTORIES_MAX);
        Ok(())
    }

    /// Returns the directory if it or an entry has changed too recently.
    async fn keep_directory(&self, id: ObjectId) -> Result<Option<ObjectId>, KeepError> {
        let (source, key) = (self.source, self.source.attributes.key_of(&id));
        let earlier = async || match source.names.shelf.own(self.family, Slot::Directory(key)).await?.body {
            Body::Directory(directory) => Some(*directory),
            _ => None,
        };
        let is_pin = self.family == Family::Pinned;
        // In a cluster, a directory's users may be known only to other nodes.
        let (mut others, possible) = source.attributes.users_of(key);
        others.extend(possible.into_iter().filter(|_| is_pin));
        let survey = Survey { context: &source.context, period: self.period, is_pin, large: &self.large };
        let surveyed = loop {
            match survey.directory(&id, (self.user, others.clone()), earlier()).await {
                Err(SourceError::Unavailable) if self.retry.wait().await => {}
                surveyed => break surveyed,
            }
        };
        match surveyed {
            Ok(directory) => {
                self.retry.reset();
                let is_settled = directory.objects().all(|object| object.is_settled);
                self.store(Slot::Directory(key), Body::Directory(Box::new(directory))).await?;
                Ok((!is_settled).then_some(id))
            }
            Err(SourceError::Unavailable) => Err(SourceError::Unavailable.into()),
            // `forebay check` names the directory.
            Err(error) => {
                tracing::debug!(%error, "cannot record a directory");
                Ok(None)
            }
        }
    }

    /// Adds the collected parents to those that are stored, and drops the expired ones.
    async fn keep_parents(&mut self) -> Result<(), KeepError> {
        let (names, mut found) = (&self.source.names, std::mem::take(&mut self.parents));
        let oldest = self.period.number.saturating_sub(names.retention().as_secs().try_into().unwrap_or(u32::MAX));
        found.sort_unstable_by_key(|(key, _)| key % BUCKETS);
        for bucket in found.chunk_by(|one, other| one.0 % BUCKETS == other.0 % BUCKETS) {
            let (slot, _turn) = (Slot::of_parent(bucket[0].0.into()), names.merging.lock().await);
            let stored = names.shelf.newest(self.family, slot, |_| true).await;
            let mut parents = stored.as_ref().and_then(Record::parents).cloned().unwrap_or_default();
            parents.retain(|_, (_, period)| *period >= oldest);
            parents.extend(bucket.iter().map(|(key, dir)| (*key, (*dir, self.period.number))));
            self.store(slot, Body::Parents(parents)).await?;
        }
        Ok(())
    }
}
