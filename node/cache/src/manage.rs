//! Operator commands on a subtree: check how much of it is cached, evict it, pin it or warm it.
//!
//! A path and an optional pattern select the files. The path is resolved at the source. Below it the commands follow
//! no symbolic link, and they never leave the export. They test for presence without reading data.
//!
//! Invariants:
//! * Memory is bounded for any number of files, because they are processed one directory page at a time.
//! * Dropping a future cancels the work. Only requests that are already in flight complete.
//! * Files that are deleted during the walk are counted, but are not failures.

pub mod inspection;
pub mod names;
pub mod outlook;
mod paths;
pub mod progress;
mod queue;
pub mod selection;
mod stale_pins;
mod walk;
pub mod warm;
mod window;

use std::{
    collections::HashSet,
    ffi::OsStr,
    os::unix::ffi::OsStrExt as _,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use forebay_store::{ChunkKey, PinLimit, Present, parts};
use forebay_vfs::{Credentials, FileAttributes, FileKind, SourceError};
use globset::GlobMatcher;
use serde::{Deserialize, Serialize};

use self::{
    progress::Progress,
    selection::{Selection, Stripes},
    walk::{RetryTimer, Step, TreeEntry, Walk},
};
use super::{
    CHUNK, CachedFile, CachedSource,
    policy::{SMALL_FILE_MAX, is_stable, version_of},
};

/// Why a path cannot be resolved. `at` is its prefix up to the failing component, relative to the export's root.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PathError {
    #[error("`..` is not supported in a path; specify the target directly")]
    Dots,
    #[error("/{at} is a symbolic link that is absolute, leads out of the export or loops; specify its target")]
    Symlink { at: String },
    #[error("/{at}: {}", reason(*.error))]
    Source { at: String, error: SourceError },
}

impl PathError {
    /// Whether the source has said that the path does not exist.
    pub fn is_missing(&self) -> bool {
        matches!(self, Self::Source { error: SourceError::Errno(libc::ENOENT), .. })
    }
}

/// A path in an export, and the files selected below it.
#[derive(Clone, Debug)]
pub struct Target {
    /// The export's cache.
    pub source: Arc<CachedSource>,
    /// The credentials for requests to the source.
    pub user: Credentials,
    /// The directory or file that the path resolves to.
    pub top: Arc<CachedFile>,
    /// The directory in which `top` was found.
    pub above: Option<Arc<CachedFile>>,
    /// The last component of the path; empty at the export's root.
    pub name: Bytes,
    /// The path as the operator gave it, for display.
    pub label: String,
    /// Matched against paths relative to `top`, or against the name if `top` is a file.
    pub pattern: Option<GlobMatcher>,
}

/// A target, narrowed by a selection.
#[derive(Clone, Debug)]
pub struct SelectedTarget<'a> {
    target: &'a Target,
    selection: Selection,
    stripes: Stripes,
    /// The stripes that a pin keeps on this node.
    pinned: Stripes,
}

impl std::ops::Deref for SelectedTarget<'_> {
    type Target = Target;

    fn deref(&self) -> &Target {
        self.target
    }
}

/// How much of one file is cached.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileRow {
    /// The path as a client sees it.
    pub path: String,
    /// The file's size in bytes.
    pub size: u64,
    /// Bytes in RAM.
    pub ram_bytes: u64,
    /// Bytes on NVMe that are not in RAM.
    pub nvme_bytes: u64,
}

/// Describes a source error for an operator.
pub fn reason(error: SourceError) -> String {
    match error {
        SourceError::Errno(libc::EACCES | libc::EPERM) => {
            "permission denied by the source (warming runs as root, or as nobody if the export squashes root); name \
             another user with --uid and --gid"
                .into()
        }
        SourceError::Errno(errno) => std::io::Error::from_raw_os_error(errno).to_string(),
        other => other.to_string(),
    }
}

/// Whether the error means that the object or the name no longer exists.
fn is_deleted(error: SourceError) -> bool {
    matches!(error, SourceError::Stale | SourceError::BadHandle | SourceError::Errno(libc::ENOENT))
}

impl CachedSource {
    /// Resolves a path below the export's root to an object and its directory. Every name is looked up at the source,
    /// or in the cache if the source is unreachable. Relative links within the export are followed.
    ///
    /// # Errors
    /// The path does not exist, contains `..` or another kind of link, or the source fails a lookup.
    pub async fn resolve_path(
        self: &Arc<Self>,
        user: &Credentials,
        path: &[u8],
    ) -> Result<(Arc<CachedFile>, Option<Arc<CachedFile>>), PathError> {
        self.resolve_path_since(user, path, Instant::now()).await
    }

    /// As [`CachedSource::resolve_path`], for one of the paths of a command that `began` earlier. They share the
    /// lookups of their directories.
    async fn resolve_path_since(
        self: &Arc<Self>,
        user: &Credentials,
        path: &[u8],
        began: Instant,
    ) -> Result<(Arc<CachedFile>, Option<Arc<CachedFile>>), PathError> {
        let mut remaining: Vec<_> = components(path).collect();
        if remaining.iter().any(|name| name == "..") {
            return Err(PathError::Dots);
        }
        let root = self.attributes.root_since(user, began).await;
        let mut current = root.map_err(|error| PathError::Source { at: String::new(), error })?;
        // The directories above `current`, each with the name that was looked up in it.
        let (mut above, mut link, mut links) = (Vec::<(Arc<CachedFile>, Bytes)>::new(), String::new(), 0);
        while let Some(name) = remaining.pop() {
            if name == ".." {
                current = above.pop().ok_or_else(|| PathError::Symlink { at: link.clone() })?.0;
                continue;
            }
            let at = above.iter().map(|(_, name)| name).chain([&name]).map(|name| String::from_utf8_lossy(name));
            let at = at.collect::<Vec<_>>().join("/");
            let failed = |error| PathError::Source { at: at.clone(), error };
            let child = match self.directories.lookup_at_source(user, &current, &name, began).await {
                Err(SourceError::Unavailable) => self.lookup(user, &current, &name).await,
                child => child,
            };
            let child = child.map_err(failed)?;
            if child.kind() != FileKind::Symlink {
                above.push((std::mem::replace(&mut current, child), name));
                continue;
            }
            let target = self.read_link(user, &child).await.map_err(failed)?;
            (link, links) = (at, links + 1);
            if target.starts_with(b"/") || links > LINKS_MAX {
                return Err(PathError::Symlink { at: link });
            }
            remaining.extend(components(&target));
        }
        Ok((current, above.pop().map(|(dir, _)| dir)))
    }

    /// A file's version ID and size; `None` if none of its data can be cached.
    fn version_and_size(&self, entry: &TreeEntry) -> Option<(u64, u64)> {
        match self.attributes.table.peek(entry.key) {
            Some(file) => {
                let state = file.state();
                (!state.gone).then_some((state.data_id(), state.attributes.size))
            }
            None => is_stable(&entry.attributes, self.context.clock.now())
                .then(|| (version_of(&entry.attributes), entry.attributes.size)),
        }
    }

    /// Whether a file has data whose cached version is tentative. Such data stays in RAM, and is dropped when the
    /// version becomes stable.
    fn is_tentative(&self, entry: &TreeEntry) -> bool {
        self.attributes.table.peek(entry.key).is_some_and(|file| {
            let state = file.state();
            state.attributes.size > 0 && !state.data_version().is_stable()
        })
    }

    /// Whether a file is completely cached. Reads no data.
    fn is_present(&self, entry: &TreeEntry) -> bool {
        let size = entry.attributes.size;
        let Some((version_id, cached_size)) = self.version_and_size(entry) else { return false };
        let has = |index: u64| {
            let index = u32::try_from(index).unwrap_or(u32::MAX);
            self.data.cache.contains(&ChunkKey { file: entry.key, version: version_id, index }).is_some()
        };
        let last = size.div_ceil(CHUNK).saturating_sub(1);
        if size == 0 || cached_size != size || !has(0) || !has(last) {
            return size == 0;
        }
        // The chunk list is scanned only for files of more than two chunks.
        last <= 1 || self.whole_chunks(entry, version_id).map(|chunk| u64::from(chunk.length)).sum::<u64>() == size
    }

    /// The cached chunks of a version. Warming completes those of which only parts are cached.
    fn whole_chunks(&self, entry: &TreeEntry, version_id: u64) -> impl Iterator<Item = Present> {
        self.data.cache.file_presence(entry.key, version_id).filter(|chunk| chunk.index < parts::FIRST_PART)
    }

    /// The cached bytes of a file's selected stripes.
    fn bytes_cached(&self, entry: &TreeEntry, stripes: &Stripes) -> u64 {
        let Some((version_id, size)) = self.version_and_size(entry) else { return 0 };
        if size <= CHUNK {
            return if stripes.has_chunk(entry.key, 0) && self.is_present(entry) { size } else { 0 };
        }
        let chunks = self.whole_chunks(entry, version_id);
        chunks.filter(|chunk| stripes.has_chunk(entry.key, chunk.index.into())).map(|it| u64::from(it.length)).sum()
    }

    /// Whether the NVMe store has taken all chunks of a file's selected stripes.
    fn is_stored(&self, entry: &TreeEntry, stripes: &Stripes) -> bool {
        let Some((version, size)) = self.version_and_size(entry) else { return false };
        let next = |index| stripes.next_chunk((entry.key, size), index);
        std::iter::successors(next(0), |index| next(index + 1)).all(|index| {
            let index = u32::try_from(index).unwrap_or(u32::MAX);
            self.data.cache.is_stored(&ChunkKey { file: entry.key, version, index })
        })
    }

    /// Writes the chunks of a file's selected stripes that are only in RAM to the NVMe store, in place of other versions.
    async fn persist_stripes(&self, entry: &TreeEntry, stripes: &Stripes) {
        let (cache, is_selected) =
            (&self.data.cache, |index: u32| stripes.has_chunk(entry.key, parts::locate(index).0.into()));
        if let Some((version, size)) = self.version_and_size(entry).filter(|_| !self.is_tentative(entry)) {
            cache.supersede(entry.key, version);
            let indices: Vec<_> = match size {
                ..=SMALL_FILE_MAX => vec![0],
                _ => cache.file_presence(entry.key, version).map(|chunk| chunk.index).collect(),
            };
            for index in indices.into_iter().filter(|index| is_selected(*index)) {
                cache.persist(ChunkKey { file: entry.key, version, index }, self.data.placement(true)).await;
            }
        }
    }

    /// Evicts an object's cache entry. An entry that is in use is cleared instead, so that no second one is created.
    fn evict_object(&self, key: u128) {
        if !self.attributes.table.remove_unused(key)
            && let Some(file) = self.attributes.table.peek(key)
        {
            file.state().clear_metadata();
        }
    }
}

impl Target {
    pub fn select(&self, selection: Selection) -> SelectedTarget<'_> {
        let ownership = &self.source.context.ownership;
        let ring = ownership.ring().filter(|_| selection.own_stripes_only);
        let pinned = Stripes::of(ring.clone(), self.source.keeps_names().then(|| ownership.copy_layout()).flatten());
        let stripes = if selection.with_copies { pinned.clone() } else { Stripes::of(ring, None) };
        SelectedTarget { target: self, selection, stripes, pinned }
    }

    /// As [`SelectedTarget::evict`], for all of the target.
    pub async fn evict(&self, progress: &Progress) {
        self.select(Selection::default()).evict(progress).await;
    }

    /// As [`SelectedTarget::pin`], for all of the target.
    pub async fn pin(&self, pinned: bool, progress: &Progress) {
        self.select(Selection::default()).pin(pinned, progress).await;
    }
}

impl SelectedTarget<'_> {
    /// Persists and pins a file's selected stripes.
    async fn pin_stripes(&self, entry: &TreeEntry) -> Result<(), PinLimit> {
        self.source.persist_stripes(entry, &self.stripes).await;
        let is_selected = |index: u32| self.pinned.has_chunk(entry.key, parts::locate(index).0.into());
        let is_whole = self.pinned.bytes(entry.key, entry.attributes.size) == entry.attributes.size;
        let part = (!is_whole).then_some::<&(dyn Fn(u32) -> bool + Sync)>(&is_selected);
        self.source.data.cache.pin_as(entry.key, self.label_for(entry.key), part).await
    }

    /// Whether a pin keeps anything of a file on this node.
    fn is_pinned_here(&self, entry: &TreeEntry) -> bool {
        self.pinned.files(entry.key) > 0 || self.pinned.bytes(entry.key, entry.attributes.size) > 0
    }

    fn is_excluded(&self, relative: &[u8]) -> bool {
        self.selection.exclusions.matches(relative, || self.display_path(relative))
    }

    /// The file count and the bytes that this node contributes for a file.
    fn share(&self, entry: &TreeEntry) -> (u64, u64) {
        (self.stripes.files(entry.key), self.stripes.bytes(entry.key, entry.attributes.size))
    }

    /// Whether an entry is a regular file that matches the pattern.
    fn is_selected(&self, entry: &TreeEntry) -> bool {
        let path = OsStr::from_bytes(&entry.path);
        entry.attributes.kind == FileKind::Regular
            && self.pattern.as_ref().is_none_or(|glob| glob.is_match(path))
            && !self.selection.exclusions.matches_file(|| self.display_path(&entry.path))
            && (self.top.kind() == FileKind::Directory || !self.is_excluded(&entry.path))
    }

    /// Converts a path relative to `top` to the path that a client sees.
    fn display_path(&self, relative: &[u8]) -> String {
        let label = self.label.trim_end_matches('/');
        if self.top.kind() != FileKind::Directory || relative.is_empty() {
            return if label.is_empty() { "/".into() } else { label.into() };
        }
        format!("{label}/{}", String::from_utf8_lossy(relative))
    }

    /// Counts a step of the walk in `progress`, and returns its selected files. With `stripes`, the totals count only those.
    fn files_of(&self, step: Step, progress: &Progress, stripes: &Stripes) -> Vec<TreeEntry> {
        match step {
            Step::Failed { path, error } if is_deleted(error) => {
                tracing::debug!(path = %self.display_path(&path), "path disappeared during the tree walk");
                progress.update(|totals| totals.vanished += 1);
                Vec::new()
            }
            Step::Failed { path, error } => {
                progress.fail(self.display_path(&path), reason(error));
                Vec::new()
            }
            Step::Page { path, entries, complete, .. } => {
                progress.at(self.display_path(&path));
                let (files, others): (Vec<_>, Vec<_>) = entries.into_iter().partition(|entry| self.is_selected(entry));
                let others = others.iter().filter(|entry| !is_dir_or_regular(&entry.attributes)).count() as u64;
                progress.update(|totals| {
                    totals.directories += u64::from(complete);
                    totals.others += others;
                    totals.files += files.iter().map(|entry| stripes.files(entry.key)).sum::<u64>();
                    totals.bytes +=
                        files.iter().map(|entry| stripes.bytes(entry.key, entry.attributes.size)).sum::<u64>();
                });
                files
            }
        }
    }

    fn walk(&self) -> Walk<'_> {
        Walk::new(self, false, Arc::new(RetryTimer::new(Duration::ZERO)))
    }

    /// Evicts the files' data, dentries, attributes and directory pages, and unpins the files.
    pub async fn evict(&self, progress: &Progress) {
        let (mut walk, mut dirs) = (self.walk(), HashSet::new());
        while let Some(step) = walk.next().await {
            let finished_dir = step.finished_directory();
            self.evict_names(&step).await;
            for entry in self.files_of(step, progress, &Stripes(None)) {
                let removed = self.source.data.cache.remove_file(entry.key).await;
                self.source.evict_object(entry.key);
                progress.update(|totals| {
                    totals.done_files += 1;
                    totals.done_bytes += entry.attributes.size;
                    totals.removed_chunks += removed.chunks;
                    totals.removed_bytes += removed.bytes;
                });
            }
            if let Some(dir) = finished_dir {
                self.source.evict_object(dir);
                dirs.insert(dir);
            }
            if dirs.len() >= EVICT_BATCH_DIRS {
                self.source.directories.evict_pages(&std::mem::take(&mut dirs));
            }
            tokio::task::yield_now().await;
        }
        if let Some(parent) = self.above.as_ref().filter(|_| self.top.kind() != FileKind::Directory) {
            parent.state().remove_name(&self.name);
            dirs.insert(parent.key());
        }
        self.source.directories.evict_pages(&dirs);
        // Without a flush, a restart could bring evicted data back.
        if let Err(error) = self.source.data.cache.flush().await {
            progress.fail(self.label.clone(), format!("evicted, but the data may reappear after a restart: {error}"));
        }
    }

    /// Pins or unpins the files' data, including data that is cached later. Fetches no data.
    pub async fn pin(&self, pinned: bool, progress: &Progress) {
        let mut walk = self.walk();
        while let Some(step) = walk.next().await {
            if !pinned {
                self.unpin_names(&step).await;
            }
            for entry in self.files_of(step, progress, &self.stripes) {
                let (files, bytes) = self.share(&entry);
                let outcome = match pinned && self.is_pinned_here(&entry) {
                    true => self.pin_stripes(&entry).await,
                    false => self.source.data.cache.pin_file(entry.key, false).await,
                };
                match outcome {
                    Ok(()) => progress.update(|totals| totals.pinned_files += files),
                    Err(error) => progress.fail(self.display_path(&entry.path), error.to_string()),
                }
                progress.update(|totals| {
                    totals.done_files += files;
                    totals.done_bytes += bytes;
                });
            }
            tokio::task::yield_now().await;
        }
    }
}

/// The number of directories whose pages are evicted in one scan of the page cache.
const EVICT_BATCH_DIRS: usize = 10_000;

fn is_dir_or_regular(attributes: &FileAttributes) -> bool {
    matches!(attributes.kind, FileKind::Directory | FileKind::Regular)
}

/// The maximum number of symbolic links in a path, as in Linux.
const LINKS_MAX: usize = 40;

/// The names in a path, the last one first.
fn components(path: &[u8]) -> impl Iterator<Item = Bytes> {
    path.rsplit(|byte| *byte == b'/').filter(|name| !name.is_empty() && *name != b".").map(Bytes::copy_from_slice)
}
