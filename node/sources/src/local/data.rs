//! READ, WRITE and COMMIT.
//!
//! Data descriptors are opened as root and cached, one read-only and one read-write per object. These methods do not
//! check permissions, because an open file stays usable after its mode has changed. The caller MUST check them. Only
//! bytes that the kernel has initialised are appended to a buffer.

use std::sync::{Arc, atomic::Ordering};

use bytes::BytesMut;
use forebay_pages::{Piped, ZERO_COPY_MIN};
use forebay_vfs::{Credentials, FileKind, ReadOutcome, SourceError};
use rustix::{
    fs::{Mode, OFlags},
    io::Errno,
};

use super::{
    Identity, LocalFile, LocalSource,
    attributes::changed_at,
    change::{coarse_now, nanoseconds},
    file::DataFile,
    sys,
    sys::ProcPath,
};

/// A call of [`LocalSource::write`] with at least this many bytes MUST run on a blocking thread. The write takes longer
/// than the thread switch, and the connection can receive the next call in the meantime.
pub(super) const BLOCKING_WRITE_MIN: usize = 128 << 10;
/// A file that changed more recently is not read by zero-copy: it is likely to change again, and pages in flight would
/// show a partial write.
const ZERO_COPY_MIN_AGE_NS: u64 = 1_000_000_000;
/// Number of bytes sampled to establish that a range is not all zeros.
const ZERO_PROBE_BYTES: usize = 512;

impl LocalSource {
    /// Appends up to `len` bytes at `offset` to `buf`, fewer only at the end of the file.
    ///
    /// Does NOT check permission: the caller MUST have checked that the client may read. With `nowait`, returns
    /// `WouldBlock` instead of waiting for the disk, and also if the file system does not support non-blocking reads.
    pub fn read(
        &self,
        file: &LocalFile,
        offset: u64,
        len: usize,
        buf: &mut BytesMut,
        nowait: bool,
    ) -> Result<ReadOutcome, SourceError> {
        let data = self.reader(file)?;
        let before = buf.len();
        let result = self.read_all(file, &data, offset, len, buf, nowait);
        if matches!(result, Ok(ReadOutcome::Done { .. })) {
            self.read_bytes.fetch_add((buf.len() - before) as u64, Ordering::Relaxed);
        } else {
            buf.truncate(before);
        }
        result
    }

    fn read_all(
        &self,
        file: &LocalFile,
        data: &DataFile,
        offset: u64,
        len: usize,
        buf: &mut BytesMut,
        nowait: bool,
    ) -> Result<ReadOutcome, SourceError> {
        let flags = if nowait && !file.mount.is_memory { libc::RWF_NOWAIT } else { 0 };
        buf.reserve(len);
        let mut bytes = 0;
        loop {
            // No file has a byte at or beyond 2^63 - 1, and the kernel refuses ranges that reach beyond.
            let position = i64::try_from(offset.saturating_add(bytes as u64)).unwrap_or(i64::MAX);
            let last = usize::try_from(i64::MAX - position).unwrap_or(usize::MAX);
            let spare = buf.spare_capacity_mut();
            let wanted = (len - bytes).min(spare.len()).min(last);
            let read = match sys::read_at(data.as_fd(), &mut spare[..wanted], position, flags) {
                Ok(read) => read,
                Err(Errno::AGAIN | Errno::OPNOTSUPP) if flags != 0 => return Ok(ReadOutcome::WouldBlock),
                Err(errno) => return Err(errno.into()),
            };
            // SAFETY: the kernel initialized `read` bytes (at most `wanted`) of the spare capacity.
            unsafe { buf.set_len(buf.len() + read) };
            bytes += read;
            let stat = self.live_stat_of(file, data)?;
            let eof = offset.saturating_add(bytes as u64) >= stat.stx_size;
            if eof || bytes == len || (read == 0 && flags == 0) {
                return Ok(ReadOutcome::Done { bytes, eof: eof || (read == 0 && wanted > 0) });
            }
            // Short and not at the end: the rest has to come from a disk.
            if flags != 0 {
                return Ok(ReadOutcome::WouldBlock);
            }
        }
    }

    /// The number of bytes from `offset` to the end of the file, if a zero-copy read is worthwhile.
    pub(super) fn zero_copy_length(&self, file: &LocalFile, offset: u64) -> Option<usize> {
        let stat = self.live_stat(file).ok()?;
        let is_stable = nanoseconds(coarse_now()).abs_diff(nanoseconds(changed_at(&stat))) > ZERO_COPY_MIN_AGE_NS;
        usize::try_from(stat.stx_size.checked_sub(offset)?).ok().filter(|length| is_stable && *length >= ZERO_COPY_MIN)
    }

    /// Splices exactly `count` bytes from the page cache. With `no_zeros`, returns `None` if they begin with zeros.
    /// Waits for the disk, and does NOT check permission.
    pub(super) fn read_pages(&self, file: &LocalFile, offset: u64, count: usize, no_zeros: bool) -> Option<Piped> {
        let data = self.reader(file).ok()?;
        let piped = Piped::of_file(data.as_fd(), offset, count).filter(|piped| piped.len() == count)?;
        let mut first = [0; ZERO_PROBE_BYTES];
        if no_zeros && (rustix::io::pread(data.as_fd(), &mut first, offset).is_err() || first == [0; ZERO_PROBE_BYTES])
        {
            return None;
        }
        self.read_bytes.fetch_add(count as u64, Ordering::Relaxed);
        Some(piped)
    }

    /// Reads size and link count through the data descriptor. `Stale` if the file is unlinked and not pinned.
    fn live_stat_of(&self, file: &LocalFile, data: &DataFile) -> Result<rustix::fs::Statx, SourceError> {
        let mask = rustix::fs::StatxFlags::SIZE | rustix::fs::StatxFlags::NLINK;
        let stat = rustix::fs::statx(data.as_fd(), c"", rustix::fs::AtFlags::EMPTY_PATH, mask)?;
        if stat.stx_nlink == 0 && !self.shared.is_pinned(file.key) {
            self.shared.evict(file.key);
            return Err(SourceError::Stale);
        }
        Ok(stat)
    }

    /// Writes at `offset` with the caller's identity, so that quotas apply and suid and sgid are cleared. The write may
    /// be short (disk full, quota), but writes at least one byte unless `data` is empty. With `stable`, the data is on
    /// disk on return.
    ///
    /// Does NOT check permission: the caller MUST have checked that the client may write.
    pub fn write(
        &self,
        cred: &Credentials,
        file: &LocalFile,
        offset: u64,
        data: &[u8],
        stable: bool,
    ) -> Result<usize, SourceError> {
        let target = self.writer(file)?;
        if offset.checked_add(data.len() as u64).is_none_or(|end| i64::try_from(end).is_err()) {
            return Err(Errno::FBIG.into());
        }
        let result = {
            let _as_caller = Identity::assume(cred)?;
            write_all(&target, offset, data, stable)
        };
        self.shared.release_unpinned_writer(file.key);
        self.record_change(file);
        result
    }

    /// Flushes a file's data, or a directory's entries, to disk.
    ///
    /// An error, including that of an earlier write-back, may be reported to only one caller. On `Err` the NFS server
    /// MUST therefore change its write verifier, so that all clients resend their uncommitted data.
    pub fn commit(&self, file: &LocalFile) -> Result<(), SourceError> {
        if file.kind() == FileKind::Directory {
            let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
            let open = || Ok(rustix::fs::openat(file.as_fd(), c".", flags, Mode::empty())?);
            return Ok(rustix::fs::fsync(self.retry_open(open)?)?);
        }
        let data = match self.shared.find_data(file.key, true) {
            Some(data) => data,
            None => self.reader(file)?,
        };
        let synced = data.sync();
        self.shared.release_unpinned_writer(file.key);
        match self.shared.take_failure(file.key) {
            Some(errno) => Err(errno.into()),
            None => Ok(synced?),
        }
    }

    /// Like [`LocalSource::commit`], but also flushes owner, mode and times, which `fdatasync` may skip. Does nothing
    /// for symbolic links, FIFOs, sockets and devices, which cannot be synced.
    pub(crate) fn commit_all(&self, file: &LocalFile) -> Result<(), SourceError> {
        match file.kind() {
            FileKind::Directory => self.commit(file),
            FileKind::Regular => {
                self.commit(file)?;
                Ok(rustix::fs::fsync(self.reader(file)?.as_fd())?)
            }
            _ => Ok(()),
        }
    }

    /// A descriptor to read data from.
    pub(super) fn reader(&self, file: &LocalFile) -> Result<Arc<DataFile>, SourceError> {
        self.data_file(file, false)
    }

    /// A descriptor to write data to.
    pub(super) fn writer(&self, file: &LocalFile) -> Result<Arc<DataFile>, SourceError> {
        self.data_file(file, true)
    }

    fn data_file(&self, file: &LocalFile, writable: bool) -> Result<Arc<DataFile>, SourceError> {
        match file.kind() {
            FileKind::Regular => {}
            FileKind::Directory => return Err(Errno::ISDIR.into()),
            _ => return Err(Errno::INVAL.into()),
        }
        if let Some(data) = self.shared.find_data(file.key, writable) {
            return Ok(data);
        }
        let access = if writable { OFlags::RDWR } else { OFlags::RDONLY };
        let flags = access | OFlags::CLOEXEC | OFlags::NOCTTY;
        let path = ProcPath::new(file.as_fd());
        let fd = self.retry_open(|| Ok(rustix::fs::openat(rustix::fs::CWD, path.as_c_str(), flags, Mode::empty())?))?;
        Ok(self.shared.insert_data(file.key, writable, fd))
    }
}

/// The write loop. It runs with the thread's current identity.
fn write_all(target: &DataFile, offset: u64, data: &[u8], stable: bool) -> Result<usize, SourceError> {
    let mut written = 0;
    let mut flags = if stable { libc::RWF_DSYNC } else { 0 };
    while written < data.len() {
        let position = i64::try_from(offset + written as u64).map_err(|_| Errno::FBIG)?;
        match sys::write_at(target.as_fd(), &data[written..], position, flags) {
            Ok(0) => break,
            Ok(bytes) => written += bytes,
            Err(Errno::OPNOTSUPP) if flags != 0 => flags = 0,
            Err(_) if written > 0 => break,
            Err(errno) => return Err(errno.into()),
        }
    }
    if flags == 0 && written > 0 {
        if stable {
            target.mark_dirty();
            target.sync()?;
        } else {
            target.record_write(written, written >= BLOCKING_WRITE_MIN);
        }
    }
    Ok(written)
}
