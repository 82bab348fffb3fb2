//! Serves repeated READDIRs from memory, and uses inotify watches to detect changed entries.
//!
//! The attributes of an entry that may have changed are read again. The result reflects every change that completed
//! before the call, except those that raise no event (see [`AGE_MAX`]).

use std::{ops::ControlFlow, sync::Arc, time::Instant};

use forebay_vfs::{Credentials, DirectoryEntry, EntryObject, FileAttributes, FileKind, ObjectId, SourceError, Time};
use rustix::fs::StatVfsMountFlags;

use super::{
    LocalFile, LocalSource,
    access::{SearchRight, from_mode, plain_permissions},
    change::{coarse_now, nanoseconds},
    directory::{COOKIE_OFFSET, EntryInfo, RawEntry, Span, stable_ctime, stable_ctime_from},
    readdir_cache::{AGE_MAX, Batch, Entry},
    sys::Name,
    watches::{Queue, Watch},
};

/// With `relatime`, a read updates an `atime` that is at least this old.
const RELATIME_SECONDS: i64 = 24 * 60 * 60;

/// The progress of a listing that is served from the cache.
pub(super) struct Progress {
    /// The position at which the listing resumes.
    pub(super) position: u64,
    pub(super) taken: usize,
    /// `Some` if the call is complete, with whether the end of the directory was reached.
    pub(super) finished: Option<bool>,
}

/// Watches of a batch's entries, and their epoch.
pub(super) struct Watched {
    epoch: u64,
    watches: Vec<Option<Watch>>,
}

impl LocalSource {
    /// Passes cached entries after `position` to `sink`, until there is no valid batch.
    pub(super) fn list_from_cache(
        &self,
        cred: &Credentials,
        dir: &LocalFile,
        position: u64,
        max_entries: usize,
        sink: &mut dyn FnMut(DirectoryEntry<Arc<LocalFile>>) -> ControlFlow<()>,
    ) -> Result<Progress, SourceError> {
        let mut progress = Progress { position, taken: 0, finished: None };
        let Some(queue) = self.watches.queue() else { return Ok(progress) };
        let Some(stat) = plain_permissions(cred, dir)? else { return Ok(progress) };
        let mask = from_mode(cred, &stat);
        let Some(changed) = stable_ctime_from(dir, &stat).filter(|_| mask.read && mask.execute) else {
            return Ok(progress);
        };
        let epoch = queue.catch_up();
        while let Some(batch) = self.readdir_cache.find(dir.key, progress.position, changed, epoch) {
            let Some(refreshed) = self.refresh_entries(dir, &batch, &queue)? else { break };
            let mut refreshed = refreshed.into_iter().peekable();
            for (index, entry) in batch.entries.iter().enumerate() {
                let attributes = match refreshed.next_if(|(changed_index, _)| *changed_index == index) {
                    Some((_, attributes)) => attributes,
                    None => entry.attributes.clone(),
                };
                if progress.taken == max_entries || sink(entry.to_directory_entry(attributes)).is_break() {
                    progress.finished = Some(false);
                    return Ok(progress);
                }
                progress.taken += 1;
                progress.position = entry.position;
            }
            if batch.is_end {
                progress.finished = Some(true);
                break;
            }
        }
        Ok(progress)
    }

    /// Reads the attributes of entries that may have changed, and returns them by index. `None` if the batch is
    /// outdated.
    fn refresh_entries(
        &self,
        dir: &LocalFile,
        batch: &Batch,
        queue: &Queue,
    ) -> Result<Option<Vec<(usize, FileAttributes)>>, SourceError> {
        let mut refreshed = Vec::new();
        for (index, entry) in batch.entries.iter().enumerate() {
            if entry.watch.is_some_and(|watch| queue.is_armed(watch)) {
                continue;
            }
            match self.entry_info(&SearchRight::Checked, dir, &entry.name, Some(entry.handle)) {
                Ok(Some(EntryObject::Told { attributes, .. })) => refreshed.push((index, attributes)),
                _ => return Ok(None),
            }
        }
        let is_same = refreshed.is_empty() || stable_ctime(dir)? == Some(batch.changed);
        Ok(is_same.then_some(refreshed))
    }

    /// Adds watches to a batch that is listed repeatedly, and refreshes `infos` for each newly watched entry. `last`
    /// must have been fetched before `infos` was read. `None` if `last` is outdated or not recent.
    pub(super) fn watch_batch(
        &self,
        right: &SearchRight,
        dir: &LocalFile,
        (last, changed): (&Batch, Time),
        batch: &[RawEntry],
        infos: &mut [EntryInfo],
    ) -> Option<Watched> {
        if last.changed != changed || last.fetched_at.elapsed() > self.readdir_cache.age_max() * 2 {
            return None;
        }
        let queue = self.watches.queue_or_new()?;
        let epoch = queue.catch_up();
        let (flags, now) = (rustix::fs::fstatvfs(dir.as_fd()).ok()?.f_flag, coarse_now());
        let watch = |(index, (entry, info)): (usize, (&RawEntry, &mut EntryInfo))| {
            let Ok(Some(EntryObject::Told { id, attributes })) = info else { return None };
            let access = read_updates_atime(attributes, flags, now);
            let cached = last.entries.get(index).filter(|cached| last.epoch == epoch && cached.fileid == entry.fileid);
            let cached = cached.and_then(|cached| cached.watch);
            if let Some(watch) = cached.filter(|watch| queue.is_armed(*watch) && (watch.access || !access)) {
                return Some(watch);
            }
            if !should_watch(attributes, access, now) {
                return None;
            }
            let watch = queue.watch(dir.as_fd(), Name::parse(&entry.name).ok()?.as_c_str(), access)?;
            *info = self.entry_info(right, dir, &entry.name, Some(id.handle));
            Some(watch)
        };
        let watches = batch.iter().zip(infos).enumerate().map(watch).collect();
        Some(Watched { epoch, watches })
    }

    /// Caches a batch. Without watches, only the time of the listing is recorded.
    pub(super) fn cache_batch<'a>(
        &self,
        dir: &LocalFile,
        (span, changed): (Span, Time),
        fetched_at: Instant,
        entries: impl Iterator<Item = (&'a RawEntry, &'a EntryInfo)>,
        watched: Option<Watched>,
    ) {
        let mut batch = Batch { changed, epoch: 0, fetched_at, is_end: span.is_end, entries: Vec::new() };
        if let Some(Watched { epoch, watches }) = watched {
            let entry = |((raw, info), watch): ((&RawEntry, &EntryInfo), Option<Watch>)| {
                let Ok(Some(EntryObject::Told { id, attributes })) = info else { return None };
                let (position, name, attributes) = (raw.position, raw.name.clone(), attributes.clone());
                Some(Entry { position, name, fileid: raw.fileid, kind: raw.kind, handle: id.handle, attributes, watch })
            };
            let Some(entries) = entries.zip(watches).map(entry).collect() else { return };
            (batch.epoch, batch.entries) = (epoch, entries);
        }
        self.readdir_cache.insert(dir.key, span.begin, batch);
    }
}

impl Entry {
    fn to_directory_entry(&self, attributes: FileAttributes) -> DirectoryEntry<Arc<LocalFile>> {
        let id = ObjectId { fsid: attributes.fsid, handle: self.handle };
        DirectoryEntry {
            cookie: self.position.wrapping_add(COOKIE_OFFSET),
            name: self.name.clone(),
            fileid: self.fileid,
            kind: self.kind,
            file: Some(Ok(EntryObject::Told { id, attributes })),
        }
    }
}

/// Whether the next read of the file updates its `atime`.
fn read_updates_atime(file: &FileAttributes, flags: StatVfsMountFlags, now: Time) -> bool {
    let (accessed, modified, changed) = (file.accessed, file.modified, file.changed);
    let is_old = now.seconds.saturating_sub(accessed.seconds) >= RELATIME_SECONDS - AGE_MAX.as_secs().cast_signed();
    !flags.contains(StatVfsMountFlags::NOATIME)
        && (!flags.contains(StatVfsMountFlags::RELATIME) || accessed <= modified || accessed <= changed || is_old)
}

/// Whether to watch an entry. A recently changed file is likely to change again. A watch on a directory would fire for
/// every file in it, and a watch misses accesses to symbolic links and devices.
fn should_watch(file: &FileAttributes, access: bool, now: Time) -> bool {
    let has_events = match file.kind {
        FileKind::Regular => true,
        FileKind::Symlink => !access,
        _ => false,
    };
    has_events
        && file.changed < now
        && nanoseconds(now).wrapping_sub(nanoseconds(file.changed)) > AGE_MAX.as_nanos() as u64
}
