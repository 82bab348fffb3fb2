//! The local directory source (`file:///path`), which addresses objects by kernel file handle.
//!
//! [`LocalSource`] maps a [`SourceHandle`] to system calls for one export. It knows nothing of NFS or stateids. Its
//! methods are synchronous and thread-safe.
//!
//! Invariants:
//!
//! - **Caller's identity.** Operations that POSIX checks a permission for run as the caller ([`Identity`]). The
//!   exceptions are opening by handle and `stat` of an open object (as NFS requires), data descriptors, which root
//!   opens after the NFS server has checked access ([`LocalSource::read`], [`LocalSource::write`]), and search
//!   permission where mode, owner and group alone decide it (`access.rs`).
//! - **One component at a time.** A name is one path component, and symbolic links are never followed. `..` is reached
//!   only through [`LocalSource::parent`], which verifies that the result is within the export.
//! - **Handles.** A handle is the kernel's `[handle_type][f_handle]`, paired with an fsid. It survives renames,
//!   remounts and restarts, and is accepted only if the kernel returns the same bytes for the object. As with any NFS
//!   server without subtree checking, a handle of an object that was moved out of the export still gives access to it
//!   and its descendants, but not to its parent.
//! - **No lock is held across a blocking system call**, except during mount table scans, which block only each other.
//!
//! Limitation: before Linux 6.6, tmpfs numbers directory entries by position, so a listing of a tmpfs directory that
//! changes concurrently may miss or repeat an entry.

mod access;
mod acl;
mod attributes;
mod buffers;
mod cached_readdir;
mod change;
mod change_info;
mod create;
mod data;
mod directory;
mod entries;
mod extent;
mod file;
mod handle_cache;
mod identity;
mod lookup;
mod mounts;
mod readdir_cache;
mod set_attributes;
mod sys;
#[cfg(test)]
mod tests;
mod volume;
mod watches;
mod xattr;

use std::{
    fmt,
    os::fd::{AsFd, OwnedFd},
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use forebay_vfs::{Credentials, FileKind, ObjectId, SourceError, SourceFsid, SourceHandle};
use rustix::{
    fs::{Mode, OFlags},
    io::Errno,
    process::{Resource, getrlimit},
};

use self::{
    change::CoarseChanges,
    change_info::ChangeTracker,
    directory::Streams,
    file::Shared,
    handle_cache::HandleCache,
    mounts::{Mount, Mounts},
    readdir_cache::ReaddirCache,
    watches::Watches,
};
pub use self::{
    file::LocalFile,
    identity::{Identity, drop_resource_capability},
    volume::LocalVolume,
};

/// Descriptors assumed where the limit is infinite.
const OPEN_FILES_DEFAULT: u64 = 1 << 20;

/// How a [`LocalSource`] is opened.
#[derive(Clone, Debug, Default)]
pub struct LocalOptions {
    /// Maximum number of cached idle descriptors. `None`: half of `RLIMIT_NOFILE`.
    pub max_open_files: Option<usize>,
    /// Do not rely on multigrain timestamps even where the kernel's version says they are there.
    pub assume_coarse_clock: bool,
}

/// Why a directory cannot be exported: a full sentence that says what to do.
#[derive(Debug, thiserror::Error)]
#[error("cannot export {root}: {reason}", root = root.display())]
pub struct OpenError {
    /// The directory as given.
    pub root: PathBuf,
    /// What is wrong and what to do.
    pub reason: String,
}

/// One exported directory. Share it by [`Arc`].
pub struct LocalSource {
    shared: Arc<Shared>,
    mounts: Mounts,
    changes: CoarseChanges,
    streams: Streams,
    handle_cache: HandleCache,
    readdir_cache: ReaddirCache,
    watches: Watches,
    change_tracker: ChangeTracker,
    root: Arc<LocalFile>,
    /// `st_dev` and inode number of the root, to recognise it when walking up.
    root_identity: (u64, u64),
    read_bytes: AtomicU64,
}

impl LocalSource {
    /// Opens the directory `root` as an export. The process must be root, see [`OpenError`] for what else is needed.
    pub fn open(root: &Path, options: LocalOptions) -> Result<Self, OpenError> {
        let refused = |reason: String| OpenError { root: root.to_owned(), reason };
        if let Some(reason) = identity::missing_privilege() {
            return Err(refused(reason.to_owned()));
        }
        let path = open_root(root).map_err(refused)?;
        let probe = Credentials::new(65_534, 65_534, [65_534]);
        Identity::assume(&probe).map(drop).map_err(|_| {
            refused("this process cannot switch to another user; run as root, outside a user namespace".into())
        })?;
        let (handle, _) = sys::name_to_handle(path.as_fd(), c"").map_err(|error| {
            refused(match error {
                SourceError::NoHandle => "its file system does not support file handles; export a directory on ext4, \
                    xfs, btrfs or tmpfs, or mount the overlay with nfs_export=on,index=on"
                    .to_owned(),
                other => format!("cannot get its file handle: {other}; check the path"),
            })
        })?;
        let fine = kernel_has_fine_clocks() && !options.assume_coarse_clock;
        let mounts = Mounts::new(path.as_fd(), fine).map_err(|errno| {
            refused(format!("cannot read it: {errno}; check that /proc is mounted and that root can read it"))
        })?;
        check_handle(&mounts, path.as_fd(), &handle).map_err(refused)?;

        let shared = Arc::new(Shared::new(options.max_open_files.unwrap_or_else(default_open_files)));
        Self::with_root(shared, mounts, path, handle).map_err(|error| refused(format!("stat failed with {error}")))
    }

    fn with_root(
        shared: Arc<Shared>,
        mounts: Mounts,
        path: OwnedFd,
        handle: SourceHandle,
    ) -> Result<Self, SourceError> {
        let stat = sys::stat(&path)?;
        let mount = mounts.by_id(stat.stx_mnt_id).ok_or(SourceError::NoHandle)?;
        let id = ObjectId { fsid: mount.fsid_of(path.as_fd(), &stat)?, handle };
        let root = Arc::new(LocalFile::new(&shared, path, mount, &id, FileKind::Directory, true));
        Ok(Self {
            shared,
            mounts,
            changes: CoarseChanges::new(),
            streams: Streams::default(),
            handle_cache: HandleCache::new(),
            readdir_cache: ReaddirCache::new(),
            watches: Watches::default(),
            change_tracker: ChangeTracker::default(),
            root,
            root_identity: (sys::device(&stat), stat.stx_ino),
            read_bytes: AtomicU64::new(0),
        })
    }

    /// Bytes of data that were read so far.
    pub fn read_bytes(&self) -> u64 {
        self.read_bytes.load(Ordering::Relaxed)
    }

    /// The export's root directory.
    pub fn root(&self) -> Arc<LocalFile> {
        Arc::clone(&self.root)
    }

    /// Resolves a handle: `Stale` if the object is gone, `BadHandle` if the handle is malformed. Permissions are
    /// checked only when the object is used.
    pub fn resolve(&self, fsid: SourceFsid, handle: &SourceHandle) -> Result<Arc<LocalFile>, SourceError> {
        if let Some(file) = self.find_open(fsid, handle) {
            return Ok(file);
        }
        let mut mount = self.mounts.by_fsid(fsid);
        if mount.is_none() && self.mounts.have_changed() {
            self.mounts.scan(self.root.as_fd());
            mount = self.mounts.by_fsid(fsid);
        }
        if let Some(mount) = mount {
            return self.resolve_on(mount, fsid, handle);
        }
        // A subvolume has an fsid of its own, but is reached through any mount of its file system.
        let candidates = self.mounts.with_subvolumes();
        candidates.into_iter().find_map(|mount| self.resolve_on(mount, fsid, handle).ok()).ok_or(SourceError::Stale)
    }

    /// An object that is open already.
    fn find_open(&self, fsid: SourceFsid, handle: &SourceHandle) -> Option<Arc<LocalFile>> {
        let is_root = fsid == self.root.fsid() && handle == self.root.handle();
        if is_root { Some(self.root()) } else { self.shared.find(fsid, handle) }
    }

    fn resolve_on(
        &self,
        mount: Arc<Mount>,
        fsid: SourceFsid,
        handle: &SourceHandle,
    ) -> Result<Arc<LocalFile>, SourceError> {
        let path = self.retry_open(|| sys::open_by_handle(mount.fd.as_fd(), handle))?;
        // Some file systems ignore parts of a handle. Accept only the exact bytes that the kernel returns.
        let (canonical, _) = sys::name_to_handle(path.as_fd(), c"")?;
        if canonical != *handle {
            return Err(SourceError::BadHandle);
        }
        let file = self.admit(path, mount, canonical)?;
        if file.fsid() == fsid { Ok(file) } else { Err(SourceError::Stale) }
    }

    /// Adds an opened object to the cache. `Stale` if it is unlinked and not already cached or pinned.
    fn admit(&self, path: OwnedFd, mount: Arc<Mount>, handle: SourceHandle) -> Result<Arc<LocalFile>, SourceError> {
        let stat = sys::stat(&path)?;
        let id = ObjectId { fsid: mount.fsid_of(path.as_fd(), &stat)?, handle };
        if let Some(file) = self.find_open(id.fsid, &id.handle) {
            return Ok(file);
        }
        if stat.stx_nlink == 0 {
            return Err(SourceError::Stale);
        }
        let kind = sys::kind_of_mode(u32::from(stat.stx_mode));
        let file = Arc::new(LocalFile::new(&self.shared, path, mount, &id, kind, false));
        self.shared.insert(&file);
        Ok(file)
    }

    /// Closes cached descriptors of objects that were deleted out of band, which frees their space, and closes idle
    /// write descriptors. Returns the number of deleted objects.
    ///
    /// Call this periodically (every 10 s) on a blocking thread: it flushes data that clients never committed.
    pub(crate) fn release_deleted(&self) -> usize {
        self.streams.clear();
        self.watches.sweep();
        self.sweep_change_tracker();
        self.shared.sweep_writers();
        let cached = self.shared.cached();
        let deleted = cached.iter().filter(|file| {
            !self.shared.is_pinned(file.key) && sys::stat(&file.path).is_ok_and(|stat| stat.stx_nlink == 0)
        });
        deleted.map(|file| self.shared.evict(file.key)).count()
    }

    /// Runs `open`. If the process is out of descriptors, empties the caches and retries once.
    fn retry_open<T>(&self, open: impl Fn() -> Result<T, SourceError>) -> Result<T, SourceError> {
        match open() {
            Err(SourceError::Errno(libc::EMFILE)) => {
                self.shared.close_idle();
                self.streams.clear();
                open()
            }
            result => result,
        }
    }
}

impl fmt::Debug for LocalSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LocalSource").field("root", &self.root).field("shared", &self.shared).finish_non_exhaustive()
    }
}

/// The root as `O_PATH`, or what is wrong with it.
fn open_root(root: &Path) -> Result<OwnedFd, String> {
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    rustix::fs::open(root, flags, Mode::empty()).map_err(|errno| match errno {
        Errno::NOENT => "no such directory; create it or correct the export's URL".to_owned(),
        Errno::NOTDIR => "not a directory; specify the directory that contains the files".to_owned(),
        errno => format!("cannot open it: {errno}; check that it exists and that root can open it"),
    })
}

/// Verifies that the root can be opened by handle, as all client requests require.
fn check_handle(mounts: &Mounts, root: std::os::fd::BorrowedFd<'_>, handle: &SourceHandle) -> Result<(), String> {
    let id = sys::stat(root).map_err(|errno| format!("stat failed with {errno}; check the file system"))?.stx_mnt_id;
    let mount =
        mounts.by_id(id).ok_or_else(|| "the kernel reports no mount IDs; Linux 5.8 or later is required".to_owned())?;
    sys::open_by_handle(mount.fd.as_fd(), handle).map(drop).map_err(|error| match error {
        SourceError::Errno(libc::EPERM) => "opening files by handle requires CAP_DAC_READ_SEARCH; run as root, \
            outside a user namespace, and in a container add that capability"
            .to_owned(),
        other => format!("its file system cannot open files by handle ({other}); export another file system"),
    })
}

/// Half of what the process may open.
fn default_open_files() -> usize {
    let limit = getrlimit(Resource::Nofile).current.unwrap_or(OPEN_FILES_DEFAULT).min(OPEN_FILES_DEFAULT);
    usize::try_from(limit / 2).unwrap_or(1024)
}

/// Linux 6.13 brought multigrain timestamps.
fn kernel_has_fine_clocks() -> bool {
    let release = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let mut numbers = release.split(|c: char| !c.is_ascii_digit()).map(|part| part.parse::<u32>().unwrap_or(0));
    let version = (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0));
    version >= (6, 13)
}

impl LocalSource {
    /// This source's part of the write verifier. A write reads it before it begins, and a commit after it has ended.
    fn write_verifier(&self) -> u64 {
        self.shared.dropped_failures.load(std::sync::atomic::Ordering::Acquire)
    }
}
