//! Whether a tree would be readable with the source down. Each node examines what it should have.

use std::collections::HashSet;

use forebay_store::{ChunkKey, parts};
use forebay_vfs::FileKind;
use serde::{Deserialize, Serialize};

use super::{
    SelectedTarget,
    walk::{Step, TreeEntry},
};
use crate::{
    CHUNK,
    journal::Subject,
    policy::version_of,
    stored_names::{
        record::Record,
        shelf::{Family, Slot},
    },
};

/// What is not on NVMe, or not current.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Gaps {
    /// Listings, and objects in them.
    pub names: u64,
    /// File data.
    pub bytes: u64,
    /// A path that lacks something.
    pub example: Option<String>,
}

impl Gaps {
    pub fn is_empty(&self) -> bool {
        self.example.is_none()
    }

    fn add(&mut self, names: u64, bytes: u64, path: impl FnOnce() -> String) {
        (self.names, self.bytes) = (self.names.saturating_add(names), self.bytes.saturating_add(bytes));
        if (names, bytes) != (0, 0) {
            self.example.get_or_insert_with(path);
        }
    }

    fn plus(mut self, other: Self) -> Self {
        self.add(other.names, other.bytes, || other.example.unwrap_or_default());
        self
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Outlook {
    /// Otherwise the export has no `serve_stale`, and the other fields are empty.
    pub keeps_names: bool,
    /// The time until the oldest names may no longer be served.
    pub seconds: Option<u64>,
    pub missing: Gaps,
    /// What is on fewer than two nodes; `None` if there is only one.
    pub missing_copies: Option<Gaps>,
    /// The objects that not every user could read or execute as usual.
    pub private_objects: u64,
    pub unpinned_files: u64,
}

impl Outlook {
    /// Combines the parts of two nodes.
    pub fn plus(self, other: Self) -> Self {
        Self {
            keeps_names: self.keeps_names && other.keeps_names,
            seconds: self.seconds.into_iter().chain(other.seconds).min(),
            missing: self.missing.plus(other.missing),
            missing_copies: self.missing_copies.into_iter().chain(other.missing_copies).reduce(Gaps::plus),
            private_objects: self.private_objects.saturating_add(other.private_objects),
            unpinned_files: self.unpinned_files.saturating_add(other.unpinned_files),
        }
    }
}

/// An [`Outlook`] in the making.
pub(super) struct Forecast<'a> {
    target: &'a SelectedTarget<'a>,
    outlook: Option<Outlook>,
    /// The [`Slot::Parents`] that have been examined.
    buckets: HashSet<Slot>,
}

impl<'a> Forecast<'a> {
    /// Examines the way to the target.
    pub(super) async fn begin(target: &'a SelectedTarget<'a>, is_wanted: bool) -> Self {
        let (source, has_peers) = (&target.source, target.source.context.ownership.owners() > 1);
        let keeps_names = source.keeps_names();
        let missing_copies = (keeps_names && has_peers).then(Gaps::default);
        let outlook = Outlook { keeps_names, missing_copies, ..Outlook::default() };
        let outlook = (is_wanted && (!has_peers || !target.stripes.are_all())).then_some(outlook);
        let mut forecast = Self { target, outlook, buckets: HashSet::new() };
        if keeps_names && forecast.outlook.is_some() {
            let above = || format!("{}/..", target.label.trim_end_matches('/'));
            forecast.examine(Slot::Root, &above).await;
            match target.ancestors().await {
                Ok(ancestors) => {
                    for dir in ancestors {
                        forecast.examine_as(Slot::Directory(dir.key()), false, &above).await;
                    }
                }
                Err(_) => forecast.outlook.iter_mut().for_each(|outlook| outlook.missing.add(1, 0, above)),
            }
        }
        forecast
    }

    pub(super) fn end(self) -> Option<Outlook> {
        self.outlook
    }

    pub(super) async fn add(&mut self, step: &Step) {
        let Some(outlook) = self.outlook.as_mut().filter(|outlook| outlook.keeps_names) else { return };
        let target = self.target;
        let (dir, path, entries) = match step {
            Step::Page { dir, path, entries, complete, .. } => (dir.filter(|_| *complete), path, entries),
            Step::Failed { path, .. } => return outlook.missing.add(1, 0, || target.display_path(path)),
        };
        if let Some(dir) = dir {
            self.examine(Slot::Directory(dir), &|| target.display_path(path)).await;
        }
        for entry in entries.iter().filter(|entry| target.is_selected(entry)) {
            if self.buckets.insert(Slot::of_parent(entry.key)) {
                self.examine(Slot::of_parent(entry.key), &|| target.display_path(&entry.path)).await;
            }
            self.examine_data(entry);
        }
    }

    fn examine_data(&mut self, entry: &TreeEntry) {
        let (Some(outlook), target) = (&mut self.outlook, self.target) else { return };
        let (cache, size, path) =
            (&target.source.data.cache, entry.attributes.size, || target.display_path(&entry.path));
        let (mut own, mut all) = (target.stripes.bytes(entry.key, size), target.pinned.bytes(entry.key, size));
        outlook.unpinned_files += target.stripes.files(entry.key) * u64::from(!cache.is_pinned(entry.key));
        if all > 0 {
            // A record leads to the stable version, whatever ID the entry in RAM has now.
            let version = version_of(&entry.attributes);
            let indices: Vec<_> = match size {
                ..=CHUNK => vec![0],
                _ => cache
                    .file_presence(entry.key, version)
                    .map(|it| it.index)
                    .filter(|it| *it < parts::FIRST_PART)
                    .collect(),
            };
            for index in
                indices.into_iter().filter(|&index| cache.is_stored(&ChunkKey { file: entry.key, version, index }))
            {
                let length = crate::data::chunk_length(size, index.into());
                own = own.saturating_sub(length * u64::from(target.stripes.has_chunk(entry.key, index.into())));
                all = all.saturating_sub(length * u64::from(target.pinned.has_chunk(entry.key, index.into())));
            }
        }
        outlook.missing.add(0, own, path);
        outlook.missing_copies.iter_mut().for_each(|gaps| gaps.add(0, all, path));
    }

    async fn examine(&mut self, slot: Slot, path: &(impl Fn() -> String + Sync)) {
        self.examine_as(slot, true, path).await;
    }

    /// The record's owner looks for it as a client's call would. Both it and the holder of the copy look for their own.
    async fn examine_as(&mut self, slot: Slot, with_entries: bool, path: &(impl Fn() -> String + Sync)) {
        let (Some(outlook), target) = (&mut self.outlook, self.target) else { return };
        let (names, journal) = (&target.source.names, &target.source.context.journal);
        let left = |record: &Record| target.source.policy().serve_stale.saturating_sub(journal.age(&record.period));
        let holds = |record: &Record| match (record.directory(), slot) {
            (Some(directory), _) => names.holds(&record.period, &directory.own) && !left(record).is_zero(),
            (None, Slot::Root) => journal.holds(record.period.number, [Subject::Root]),
            _ => true,
        };
        let key = names.shelf.key(Family::Pinned, slot);
        if let Some(gaps) = outlook.missing_copies.as_mut().filter(|_| target.pinned.has_chunk(key, 0)) {
            let has_own = names.shelf.own(Family::Pinned, slot).await.is_some_and(|record| holds(&record));
            gaps.add((!has_own).into(), 0, path);
        }
        if !target.stripes.has_chunk(key, 0) {
            return;
        }
        let mut record = names.shelf.newest(Family::Pinned, slot, holds).await;
        if record.is_none() {
            record = names.shelf.newest(Family::Warmed, slot, holds).await;
        }
        let Some(record) = record else { return outlook.missing.add(1, 0, path) };
        let Some(directory) = record.directory() else { return };
        outlook.seconds = outlook.seconds.into_iter().chain([left(&record).as_secs()]).min();
        // Subdirectories have their own records.
        let entries = directory.entries.iter().filter(|_| with_entries);
        let files = entries.filter_map(|it| Some((&it.name, it.object.as_ref()?)));
        for (name, object) in files.filter(|(_, object)| object.attributes.kind != FileKind::Directory) {
            let path = || format!("{}/{}", path().trim_end_matches('/'), String::from_utf8_lossy(name));
            outlook.missing.add((!names.holds(&record.period, object)).into(), 0, path);
            outlook.private_objects += u64::from(!object.is_public());
        }
        outlook.private_objects += u64::from(!directory.own.is_public());
    }
}
