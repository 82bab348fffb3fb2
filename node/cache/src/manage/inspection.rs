//! What is cached of files, and whether it is what the source has.

use std::{collections::HashMap, sync::Arc, time::Duration};

use forebay_store::{
    ChunkKey, Tier,
    parts::{self, Blocks},
};
use futures_util::{StreamExt as _, stream};
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

use super::{
    FileRow, SelectedTarget,
    outlook::{Forecast, Outlook},
    progress::Progress,
    reason,
    selection::Stripes,
    walk::TreeEntry,
};
use crate::{
    CachedSource,
    data::chunk_length,
    for_client,
    ownership::ChunkSpec,
    policy::{SMALL_FILE_MAX, version_of},
};

/// A node verifies this many files at a time, and this many chunks of each.
const FILES_VERIFIED: usize = 8;
const CHUNKS_VERIFIED: usize = 4;

/// A version of a file, as all nodes know it.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct FileVersion {
    /// The number of its export in the store.
    pub(crate) export: u64,
    /// The halves of its key.
    file: (u64, u64),
    /// The ID that it has once it is stable.
    version: u64,
    size: u64,
}

impl FileVersion {
    fn key(&self) -> u128 {
        u128::from(self.file.0) << 64 | u128::from(self.file.1)
    }
}

#[derive(Debug)]
pub struct CheckedFile {
    /// What this node has.
    pub row: FileRow,
    pub version: FileVersion,
}

/// What a node has of a file.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct Presence {
    pub ram_bytes: u64,
    /// The bytes that are only on NVMe.
    pub nvme_bytes: u64,
    pub is_pinned: bool,
    /// The time since the source has confirmed the version.
    pub validated: Option<Duration>,
}

/// A comparison of cached data with the source's.
#[derive(Clone, Copy, Debug)]
pub struct Verification {
    /// The share of the chunks, which are chosen at random.
    pub percent: u8,
    /// This node's ID, for the report.
    pub node: u64,
}

impl CachedSource {
    /// What this node has of the stripes that it owns.
    pub(crate) fn own_presence(&self, file: &FileVersion) -> Presence {
        self.presence(file, &Stripes::of(self.context.ownership.ring(), None))
    }

    fn presence(&self, file: &FileVersion, stripes: &Stripes) -> Presence {
        let (cache, key) = (&self.data.cache, file.key());
        // Each node has its own ID for a tentative version.
        let known = self.attributes.table.peek(key).and_then(|known| {
            let state = known.state();
            (version_of(&state.attributes) == file.version).then(|| (state.data_id(), state.asked))
        });
        let (version, asked) = known.unwrap_or((file.version, None));
        let entries: Vec<_> = match file.size {
            ..=SMALL_FILE_MAX => {
                cache.contains(&ChunkKey { file: key, version, index: 0 }).map(|tier| (0, tier)).into_iter().collect()
            }
            _ => cache.file_presence(key, version).map(|it| (it.index, it.tier)).collect(),
        };
        // Parts may overlap each other and their chunk.
        let (mut presence, mut counted) = (Presence::default(), HashMap::<u32, Blocks>::new());
        for ((index, run), tier) in entries.into_iter().map(|(index, tier)| (parts::locate(index), tier)) {
            if stripes.has_chunk(key, index.into()) {
                let counted = counted.entry(index).or_default();
                let sum = if tier == Tier::Ram { &mut presence.ram_bytes } else { &mut presence.nvme_bytes };
                *sum += (run - *counted).bytes(chunk_length(file.size, index.into()));
                *counted = *counted | run;
            }
        }
        Presence { is_pinned: cache.is_pinned(key), validated: asked.map(|at| at.elapsed()), ..presence }
    }
}

impl SelectedTarget<'_> {
    /// Totals how much is cached, and sends one row for each file to `rows`, if given. Metadata that has expired under
    /// the policy is fetched again. With `own_stripes_only`, the totals still describe this node's whole cache, and
    /// `present_bytes` are the cached bytes of its own stripes.
    ///
    /// A verification runs first. Its bytes count as fetched, and each difference as a failure.
    ///
    /// Returns this node's part of the outlook, unless it sends rows or covers only one node of a cluster.
    pub async fn check(
        &self,
        progress: &Progress,
        verification: Option<Verification>,
        rows: Option<&mpsc::Sender<CheckedFile>>,
    ) -> Option<Outlook> {
        let (mut walk, mut forecast) = (self.walk(), Forecast::begin(self, rows.is_none()).await);
        while let Some(step) = walk.next().await {
            forecast.add(&step).await;
            let entries = self.files_of(step, progress, &Stripes(None));
            if let Some(how) = verification {
                stream::iter(&entries).for_each_concurrent(FILES_VERIFIED, |it| self.verify(it, how, progress)).await;
            }
            for entry in entries {
                let (file, size) = (((entry.key >> 64) as u64, entry.key as u64), entry.attributes.size);
                let known = self.source.attributes.table.peek(entry.key);
                let version =
                    known.map_or_else(|| version_of(&entry.attributes), |it| version_of(&it.state().attributes));
                let version = FileVersion { export: self.source.data.export, file, version, size };
                let of = |stripes| self.source.presence(&version, stripes);
                let Presence { ram_bytes, nvme_bytes, .. } = of(&Stripes(None));
                let own = if self.stripes.are_all() { Presence::default() } else { of(&self.stripes) };
                progress.update(|totals| {
                    totals.present_bytes += own.ram_bytes + own.nvme_bytes;
                    totals.done_files += 1;
                    totals.done_bytes += size;
                    totals.ram_bytes += ram_bytes;
                    totals.nvme_bytes += nvme_bytes;
                });
                let Some(rows) = rows else { continue };
                let row = FileRow { path: self.display_path(&entry.path), size, ram_bytes, nvme_bytes };
                if rows.send(CheckedFile { row, version }).await.is_err() {
                    return None;
                }
            }
            // A walk of a cached tree would otherwise never yield.
            tokio::task::yield_now().await;
        }
        forecast.end()
    }

    /// Discards the chunks of a file that differ from the source's. A pin stays, and applies to them when they return.
    async fn verify(&self, entry: &TreeEntry, how: Verification, progress: &Progress) {
        let (source, ctx) = (&self.source, for_client(&self.user));
        // Data under a tentative version is dropped within seconds.
        let version = version_of(&entry.attributes);
        let compare = async |index: u32| {
            let key = ChunkKey { file: entry.key, version, index };
            let chunk = ChunkSpec {
                id: entry.id,
                key,
                attributes: entry.attributes.clone(),
                is_stable: true,
                is_warming: true,
            };
            let read = source.context.ownership.read_at_source(&ctx, &chunk).await.map_err(reason)?;
            if version_of(&read.attributes) != version {
                return Err(
                    "the source has a newer version; `forebay refresh` makes the nodes see it at once".to_owned()
                );
            }
            progress.update(|totals| totals.fetched_bytes += chunk.length());
            for (tier, cached) in source.data.cache.copies(&key).await {
                if cached != read.data.bytes {
                    let same = cached.iter().zip(&read.data.bytes).take_while(|(one, other)| one == other).count();
                    let (offset, tier) =
                        (chunk.offset() + same as u64, if tier == Tier::Ram { "in RAM" } else { "on NVMe" });
                    let text = format!(
                        "byte {offset} {tier} of node {} differed from the source's; its chunk is discarded",
                        how.node
                    );
                    tracing::warn!(path = self.display_path(&entry.path), "{text}");
                    progress.fail(self.display_path(&entry.path), text);
                    source.data.cache.remove(&key).await;
                }
            }
            Ok(())
        };
        let cached = source.data.cache.file_presence(entry.key, version).map(|chunk| chunk.index);
        let sample: Vec<_> = cached.filter(|_| fastrand::u8(..100) < how.percent).collect();
        let mut results = stream::iter(sample).map(compare).buffer_unordered(CHUNKS_VERIFIED);
        while let Some(result) = results.next().await {
            if let Err(reason) = result {
                return progress.fail(self.display_path(&entry.path), reason);
            }
        }
    }
}

/// What this node has of the stripes that it owns, of files in these exports.
pub fn own_presence(sources: &[Arc<CachedSource>], files: &[FileVersion]) -> Vec<Presence> {
    let sources: HashMap<_, _> = sources.iter().map(|source| (source.data.export, source)).collect();
    let of = |file: &FileVersion| sources.get(&file.export).map(|source| source.own_presence(file));
    files.iter().map(|file| of(file).unwrap_or_default()).collect()
}
