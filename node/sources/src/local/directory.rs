//! READDIR: lists a directory in steps, while it may change.
//!
//! A cookie is the kernel's position (`d_off`) plus [`COOKIE_OFFSET`], so it is valid for any descriptor and across
//! restarts. ext4, xfs, btrfs and (since Linux 6.6) tmpfs keep positions stable across changes. A few descriptors stay
//! open between calls, only to save the seek. Entries are cached in `handle_cache.rs` and `readdir_cache.rs`.

use std::{
    collections::VecDeque,
    ops::ControlFlow,
    os::fd::{AsFd, OwnedFd},
    sync::Arc,
    time::Instant,
};

use bytes::Bytes;
use forebay_vfs::{Credentials, DirectoryEntry, EntryObject, FileKind, ObjectId, SourceError, SourceHandle, Time};
use parking_lot::Mutex;
use rustix::{
    fs::{Mode, OFlags, RawDir, SeekFrom, Statx},
    io::Errno,
};

use super::{
    Identity, LocalFile, LocalSource,
    access::SearchRight,
    attributes::changed_at,
    change::{coarse_now, is_settled},
    file::key_of,
    lookup::{Found, require_directory},
    sys::{self, Name, ProcPath},
};

/// NFS reserves the cookies 0, 1 and 2.
pub(super) const COOKIE_OFFSET: u64 = 3;
/// Directory descriptors that stay open between calls, so that as many listings can resume without a seek.
const STREAMS_MAX: usize = 64;
/// Entries looked up per identity switch. Lookups beyond what fits into one reply would be wasted.
const BATCH_ENTRIES: usize = 128;
/// What one `getdents` returns at most: about 1,000 short names.
const BUFFER_BYTES: usize = 32 << 10;

/// Open directories, each where its listing stopped.
#[derive(Debug, Default)]
pub(super) struct Streams(Mutex<VecDeque<Stream>>);

#[derive(Debug)]
struct Stream {
    key: u128,
    fd: OwnedFd,
    /// The position at which the listing resumes.
    position: u64,
    /// The descriptor's offset differs from `position`.
    needs_seek: bool,
}

impl Streams {
    fn take(&self, key: u128, position: u64) -> Option<Stream> {
        let mut streams = self.0.lock();
        let index = streams.iter().position(|stream| stream.key == key && stream.position == position)?;
        streams.remove(index)
    }

    fn put(&self, stream: Stream) {
        let oldest = {
            let mut streams = self.0.lock();
            streams.push_back(stream);
            if streams.len() > STREAMS_MAX { streams.pop_front() } else { None }
        };
        drop(oldest);
    }

    pub(super) fn evict(&self, key: u128) {
        let mut evicted = Vec::new();
        let mut streams = self.0.lock();
        while let Some(index) = streams.iter().position(|stream| stream.key == key) {
            evicted.extend(streams.remove(index));
        }
        drop(streams);
    }

    pub(super) fn clear(&self) {
        let all = std::mem::take(&mut *self.0.lock());
        drop(all);
    }
}

/// An entry as `getdents` returns it.
pub(super) struct RawEntry {
    pub(super) position: u64,
    pub(super) name: Bytes,
    pub(super) fileid: u64,
    pub(super) kind: Option<FileKind>,
}

/// The location of a batch of entries in its directory.
#[derive(Clone, Copy)]
pub(super) struct Span {
    /// The position before the first.
    pub(super) begin: u64,
    /// The directory ends after the last.
    pub(super) is_end: bool,
}

/// The handle and attributes of an entry, obtained by name; `None` if the entry has to be opened.
pub(super) type EntryInfo = Result<Option<EntryObject<Found>>, SourceError>;

impl LocalSource {
    /// Passes at most `max_entries` entries after `cookie` (0: from the start) to `sink`, as the caller. With
    /// `want_files`, each entry is also looked up. `sink` breaks if an entry does not fit, and that entry is not
    /// consumed. Returns `true` if all entries up to the end were consumed. `EINVAL` for a cookie that is detectably
    /// invalid.
    pub fn read_directory(
        &self,
        cred: &Credentials,
        dir: &LocalFile,
        cookie: u64,
        max_entries: usize,
        want_files: bool,
        sink: &mut dyn FnMut(DirectoryEntry<Arc<LocalFile>>) -> ControlFlow<()>,
    ) -> Result<bool, SourceError> {
        require_directory(dir)?;
        let position = match cookie {
            0 => 0,
            cookie => cookie.checked_sub(COOKIE_OFFSET).ok_or(Errno::INVAL)?,
        };
        let mut taken = 0;
        let mut position = position;
        if want_files {
            let progress = self.list_from_cache(cred, dir, position, max_entries, sink)?;
            if let Some(is_end) = progress.finished {
                return Ok(is_end);
            }
            (position, taken) = (progress.position, progress.taken);
        }
        let mut stream = self.retry_open(|| self.open_stream(cred, dir, position))?;
        if stream.needs_seek {
            rustix::fs::seek(&stream.fd, SeekFrom::Start(stream.position))?;
        }
        let mut buffer = Vec::with_capacity(BUFFER_BYTES);
        let mut entries = RawDir::new(stream.fd.as_fd(), buffer.spare_capacity_mut());
        let mut batch = Vec::new();
        let is_end = loop {
            let remaining = max_entries - taken;
            if remaining == 0 {
                break false;
            }
            let is_end = next_batch(&mut entries, remaining.min(BATCH_ENTRIES), &mut batch)?;
            let count = batch.len();
            let span = Span { begin: stream.position, is_end };
            let sent = self.send(cred, dir, span, &mut batch, want_files, sink)?;
            if let Some(position) = sent.last {
                stream.position = position;
            }
            taken += sent.count;
            if sent.count < count || is_end {
                break is_end && sent.count == count;
            }
        };
        stream.needs_seek = true;
        if entries.is_buffer_empty() && batch.is_empty() {
            stream.needs_seek = false;
        }
        if !is_end && taken > 0 {
            self.streams.put(stream);
        }
        Ok(is_end)
    }

    /// Checks that the caller may read the directory, and returns a cached or new descriptor for `position`.
    fn open_stream(&self, cred: &Credentials, dir: &LocalFile, position: u64) -> Result<Stream, SourceError> {
        let path = ProcPath::new(dir.as_fd());
        // A new listing starts on a new descriptor: some file systems decide at open which entries one shows.
        let old = if position == 0 { None } else { self.streams.take(dir.key, position) };
        let _as_caller = Identity::assume(cred)?;
        if let Some(stream) = old
            && sys::effective_access(dir.as_fd(), libc::R_OK).is_ok()
        {
            return Ok(stream);
        }
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let fd = rustix::fs::openat(rustix::fs::CWD, path.as_c_str(), flags, Mode::empty())?;
        Ok(Stream { key: dir.key, fd, position, needs_seek: position != 0 })
    }

    /// Passes a batch to `sink`. Entries that were not consumed stay in `batch`.
    fn send(
        &self,
        cred: &Credentials,
        dir: &LocalFile,
        span: Span,
        batch: &mut Vec<RawEntry>,
        want_files: bool,
        sink: &mut dyn FnMut(DirectoryEntry<Arc<LocalFile>>) -> ControlFlow<()>,
    ) -> Result<Sent, SourceError> {
        let found = if want_files { self.find_batch(cred, dir, span, batch)? } else { Vec::new() };
        let mut found = found.into_iter();
        let opened = |result: Result<Arc<LocalFile>, SourceError>| Some(result.map(EntryObject::Open));
        let mut sent = Sent { count: 0, last: None };
        for entry in batch.iter() {
            let file = match found.next() {
                None => None,
                Some(Err(SourceError::Errno(libc::EMFILE))) => opened(self.lookup(cred, dir, &entry.name)),
                Some(Err(error)) => Some(Err(error)),
                Some(Ok(EntryObject::Told { id, attributes })) => Some(Ok(EntryObject::Told { id, attributes })),
                // The name may refer to another file by now.
                Some(Ok(EntryObject::Open(found))) => match self.admit_found(found) {
                    Err(SourceError::Stale) => opened(self.lookup(cred, dir, &entry.name)),
                    admitted => opened(admitted),
                },
            };
            // Skip an entry that was removed since the directory was read.
            let is_removed = matches!(file, Some(Err(SourceError::Errno(libc::ENOENT))));
            if !is_removed {
                let (name, fileid, kind) = (entry.name.clone(), entry.fileid, entry.kind);
                let cookie = entry.position.wrapping_add(COOKIE_OFFSET);
                if sink(DirectoryEntry { cookie, name, fileid, kind, file }).is_break() {
                    break;
                }
            }
            sent.count += 1;
            sent.last = Some(entry.position);
        }
        batch.drain(..sent.count);
        Ok(sent)
    }

    /// Looks up a batch of entries with one search permission check.
    fn find_batch(
        &self,
        cred: &Credentials,
        dir: &LocalFile,
        span: Span,
        batch: &[RawEntry],
    ) -> Result<Vec<Result<EntryObject<Found>, SourceError>>, SourceError> {
        let right = match self.search_right(cred, dir) {
            Ok(right) => right,
            // A caller with read but no search permission gets the names, and this error for each entry.
            Err(error) => return Ok(batch.iter().map(|_| Err(error)).collect()),
        };
        let open = |entry: &RawEntry| {
            let found = self.find_name(&right, dir, &Name::parse(&entry.name)?)?;
            Ok(EntryObject::Open(found))
        };
        let fetched_at = Instant::now();
        let Some(before) = stable_ctime(dir)? else { return Ok(batch.iter().map(open).collect()) };
        let begin = batch.first().map_or(0, |entry| entry.position);
        let cached = self.handle_cache.find(dir.key, begin, before);
        let handle = |index, inode| cached.as_ref().and_then(|cached| cached.handle(index, inode));
        // Fetch the previous batch before reading attributes, so that its watches cover all later changes.
        let last = self.readdir_cache.last(dir.key, span.begin);
        let mut infos: Vec<EntryInfo> = batch
            .iter()
            .enumerate()
            .map(|(index, entry)| self.entry_info(&right, dir, &entry.name, handle(index, entry.fileid)))
            .collect();
        let watched = last.and_then(|last| self.watch_batch(&right, dir, (&last, before), batch, &mut infos));
        if stable_ctime(dir)? != Some(before) {
            return Ok(batch.iter().map(open).collect());
        }
        if cached.is_none_or(|cached| cached.len() < batch.len()) {
            let handles = infos.iter().map(|info| match info {
                Ok(Some(EntryObject::Told { id, .. })) => Some(&id.handle),
                _ => None,
            });
            self.handle_cache.insert(dir.key, begin, before, batch.iter().map(|entry| entry.fileid).zip(handles));
        }
        self.cache_batch(dir, (span, before), fetched_at, batch.iter().zip(&infos), watched);
        let found = batch.iter().zip(infos).map(|(entry, info)| info.transpose().unwrap_or_else(|| open(entry)));
        Ok(found.collect())
    }

    /// Gets an entry's handle and attributes by name. This takes two system calls (one if the handle is `cached`)
    /// instead of five for opening it. The results describe the same object only if the directory did not change in
    /// between, which the caller MUST verify. `None` if the entry has to be opened, such as the root of another file
    /// system.
    pub(super) fn entry_info(
        &self,
        _right: &SearchRight,
        dir: &LocalFile,
        name: &[u8],
        cached: Option<SourceHandle>,
    ) -> EntryInfo {
        let name = Name::parse(name)?;
        let stat = sys::stat_name(dir.as_fd(), name.as_c_str())?;
        let (handle, mount) = match cached {
            Some(handle) => (handle, stat.stx_mnt_id),
            None => sys::name_to_handle(dir.as_fd(), name.as_c_str())?,
        };
        if mount != dir.mount.id || stat.stx_mnt_id != dir.mount.id || handle == *self.root.handle() {
            return Ok(None);
        }
        let id = ObjectId { fsid: dir.mount.fsid, handle };
        let attributes = self.convert_stat(&stat, id.fsid, key_of(id.fsid, &id.handle), &dir.mount);
        Ok(Some(EntryObject::Told { id, attributes }))
    }
}

/// The directory's `ctime`, if any further change is certain to alter it.
pub(super) fn stable_ctime(dir: &LocalFile) -> Result<Option<Time>, SourceError> {
    if !dir.mount.is_uniform {
        return Ok(None);
    }
    Ok(stable_ctime_from(dir, &sys::stat(dir.as_fd())?))
}

/// Like `stable_ctime`, from the `statx` result of a directory on a uniform mount.
pub(super) fn stable_ctime_from(dir: &LocalFile, stat: &Statx) -> Option<Time> {
    let changed = changed_at(stat);
    (dir.mount.has_fine_directories || is_settled(changed, coarse_now())).then_some(changed)
}

/// The number of entries that `sink` consumed, and the position after the last.
struct Sent {
    count: usize,
    last: Option<u64>,
}

/// Reads up to `max` entries, or until the `getdents` buffer is used up. Returns `true` at the end of the directory.
fn next_batch<Fd: AsFd>(
    entries: &mut RawDir<'_, Fd>,
    max: usize,
    batch: &mut Vec<RawEntry>,
) -> Result<bool, SourceError> {
    while batch.len() < max {
        if !batch.is_empty() && entries.is_buffer_empty() {
            return Ok(false);
        }
        let entry = match entries.next() {
            None => return Ok(true),
            // A directory that was removed cannot be read.
            Some(Err(Errno::NOENT)) => return Err(SourceError::Stale),
            Some(entry) => entry?,
        };
        let name = entry.file_name().to_bytes();
        if matches!(name, b"." | b"..") {
            continue;
        }
        batch.push(RawEntry {
            position: entry.next_entry_cookie(),
            name: Bytes::copy_from_slice(name),
            fileid: entry.ino(),
            kind: sys::kind_of_type(entry.file_type()),
        });
    }
    Ok(false)
}
