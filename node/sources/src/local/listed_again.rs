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
    directory::{COOKIE_OFFSET, RawEntry, Span, Told, quiet_since, quiet_time},
    kept_listings::{AGE_MAX, Batch, Entry},
    sys::Name,
    watches::{Queue, Watch},
};

/// With `relatime`, a read updates an `atime` that is at least this old.
const ACCESS_SECONDS: i64 = 24 * 60 * 60;

/// The progress of a listing that is served from the cache.
pub(super) struct Progress {
    /// The position at which the listing resumes.
    pub(super) position: u64,
    pub(super) taken: usize,
    /// `Some` if the call is complete, with whether the end of the directory was reached.
    pub(super) over: Option<bool>,
}

/// Watches of a batch's entries, and their epoch.
pub(super) struct Watched {
    epoch: u64,
    watches: Vec<Option<Watch>>,
}

impl LocalSource {
    /// Passes cached entries after `position` to `sink`, until there is no valid batch.
    pub(super) fn tell_again(
        &self,
        cred: &Credentials,
        dir: &LocalFile,
        position: u64,
        max_entries: usize,
        sink: &mut dyn FnMut(DirectoryEntry<Arc<LocalFile>>) -> ControlFlow<()>,
    ) -> Result<Progress, SourceError> {
        let mut progress = Progress { position, taken: 0, over: None };
        let Some(queue) = self.watches.queue() else { return Ok(progress) };
        let Some(stat) = plain_permissions(cred, dir)? else { return Ok(progress) };
        let right = from_mode(cred, &stat);
        let Some(changed) = quiet_time(dir, &stat).filter(|_| right.read && right.execute) else { return Ok(progress) };
        let epoch = queue.catch_up();
        while let Some(batch) = self.kept_listings.find(dir.key, progress.position, changed, epoch) {
            let Some(anew) = self.ask_anew(dir, &batch, &queue)? else { break };
            let mut anew = anew.into_iter().peekable();
            for (place, entry) in batch.entries.iter().enumerate() {
                let attributes = match anew.next_if(|(asked, _)| *asked == place) {
                    Some((_, attributes)) => attributes,
                    None => entry.attributes.clone(),
                };
                if progress.taken == max_entries || sink(entry.told(attributes)).is_break() {
                    progress.over = Some(false);
                    return Ok(progress);
                }
                progress.taken += 1;
                progress.position = entry.position;
            }
            if batch.is_end {
                progress.over = Some(true);
                break;
            }
        }
        Ok(progress)
    }

    /// Reads the attributes of entries that may have changed, and returns them by index. `None` if the batch is
    /// outdated.
    fn ask_anew(
        &self,
        dir: &LocalFile,
        batch: &Batch,
        queue: &Queue,
    ) -> Result<Option<Vec<(usize, FileAttributes)>>, SourceError> {
        let mut anew = Vec::new();
        for (place, entry) in batch.entries.iter().enumerate() {
            if entry.watch.is_some_and(|watch| queue.is_quiet(watch)) {
                continue;
            }
            match self.told(&SearchRight::Checked, dir, &entry.name, Some(entry.handle)) {
                Ok(Some(EntryObject::Told { attributes, .. })) => anew.push((place, attributes)),
                _ => return Ok(None),
            }
        }
        let is_same = anew.is_empty() || quiet_since(dir)? == Some(batch.changed);
        Ok(is_same.then_some(anew))
    }

    /// Adds watches to a batch that is listed repeatedly, and refreshes `told` for each newly watched entry. `last`
    /// must have been fetched before `told` was read. `None` if `last` is outdated or not recent.
    pub(super) fn watch_batch(
        &self,
        right: &SearchRight,
        dir: &LocalFile,
        (last, changed): (&Batch, Time),
        batch: &[RawEntry],
        told: &mut [Told],
    ) -> Option<Watched> {
        if last.changed != changed || last.asked.elapsed() > self.kept_listings.age_max() * 2 {
            return None;
        }
        let queue = self.watches.queue_or_new()?;
        let epoch = queue.catch_up();
        let (flags, now) = (rustix::fs::fstatvfs(dir.as_fd()).ok()?.f_flag, coarse_now());
        let watch = |(place, (entry, told)): (usize, (&RawEntry, &mut Told))| {
            let Ok(Some(EntryObject::Told { id, attributes })) = told else { return None };
            let access = reads_show(attributes, flags, now);
            let known = last.entries.get(place).filter(|known| last.epoch == epoch && known.fileid == entry.fileid);
            let known = known.and_then(|known| known.watch);
            if let Some(watch) = known.filter(|watch| queue.is_quiet(*watch) && (watch.access || !access)) {
                return Some(watch);
            }
            if !is_worth_a_watch(attributes, access, now) {
                return None;
            }
            let watch = queue.watch(dir.as_fd(), Name::parse(&entry.name).ok()?.as_c_str(), access)?;
            *told = self.told(right, dir, &entry.name, Some(id.handle));
            Some(watch)
        };
        let watches = batch.iter().zip(told).enumerate().map(watch).collect();
        Some(Watched { epoch, watches })
    }

    /// Caches a batch. Without watches, only the time of the listing is recorded.
    pub(super) fn keep_batch<'a>(
        &self,
        dir: &LocalFile,
        (span, changed): (Span, Time),
        asked: Instant,
        entries: impl Iterator<Item = (&'a RawEntry, &'a Told)>,
        watched: Option<Watched>,
    ) {
        let mut batch = Batch { changed, epoch: 0, asked, is_end: span.is_end, entries: Vec::new() };
        if let Some(Watched { epoch, watches }) = watched {
            let entry = |((raw, told), watch): ((&RawEntry, &Told), Option<Watch>)| {
                let Ok(Some(EntryObject::Told { id, attributes })) = told else { return None };
                let (position, name, attributes) = (raw.position, raw.name.clone(), attributes.clone());
                Some(Entry { position, name, fileid: raw.fileid, kind: raw.kind, handle: id.handle, attributes, watch })
            };
            let Some(entries) = entries.zip(watches).map(entry).collect() else { return };
            (batch.epoch, batch.entries) = (epoch, entries);
        }
        self.kept_listings.keep(dir.key, span.begin, batch);
    }
}

impl Entry {
    fn told(&self, attributes: FileAttributes) -> DirectoryEntry<Arc<LocalFile>> {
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
fn reads_show(file: &FileAttributes, flags: StatVfsMountFlags, now: Time) -> bool {
    let (accessed, modified, changed) = (file.accessed, file.modified, file.changed);
    let is_old = now.seconds.saturating_sub(accessed.seconds) >= ACCESS_SECONDS - AGE_MAX.as_secs().cast_signed();
    !flags.contains(StatVfsMountFlags::NOATIME)
        && (!flags.contains(StatVfsMountFlags::RELATIME) || accessed <= modified || accessed <= changed || is_old)
}

/// Whether to watch an entry. A recently changed file is likely to change again. A watch on a directory would fire for
/// every file in it, and a watch misses accesses to symbolic links and devices.
fn is_worth_a_watch(file: &FileAttributes, access: bool, now: Time) -> bool {
    let has_events = match file.kind {
        FileKind::Regular => true,
        FileKind::Symlink => !access,
        _ => false,
    };
    has_events
        && file.changed < now
        && nanoseconds(now).wrapping_sub(nanoseconds(file.changed)) > AGE_MAX.as_nanos() as u64
}
