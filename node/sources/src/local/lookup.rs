//! LOOKUP and LOOKUPP.
//!
//! A lookup resolves one component with the caller's permissions. It never follows a symbolic link, and never returns a
//! directory above the export's root.

use std::{
    os::fd::{AsFd, OwnedFd},
    sync::Arc,
};

use forebay_vfs::{Credentials, FileKind, SourceError};
use rustix::{
    fs::{Mode, OFlags},
    io::Errno,
};

use super::{Identity, LocalFile, LocalSource, access::SearchRight, mounts::Mount, sys, sys::Name};

/// Steps up before a directory counts as outside the export; `PATH_MAX` allows 2048.
const DEPTH_MAX: usize = 4096;

/// How objects are opened when walking.
pub(super) const WALK: OFlags = OFlags::PATH.union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);

/// Maximum attempts to look up a name that keeps being replaced. Against a process that only replaces it, more than
/// half of the attempts fail. Each takes microseconds, and a missing name ends the loop at once.
const ATTEMPTS_MAX: usize = 1_000;

/// Maps `Stale` to `ENOENT`, for a name that was removed during its lookup.
fn stale_to_enoent(error: SourceError) -> SourceError {
    if error == SourceError::Stale { Errno::NOENT.into() } else { error }
}

/// The result of the part of a lookup that runs with the caller's permissions.
pub(super) enum Found {
    /// It is open already.
    Cached(Arc<LocalFile>),
    /// It had to be opened.
    Open(OwnedFd),
}

impl LocalSource {
    /// The object called `name` in `dir`, as the caller. Never follows symbolic links; crosses into mounted file
    /// systems.
    pub fn lookup(&self, cred: &Credentials, dir: &LocalFile, name: &[u8]) -> Result<Arc<LocalFile>, SourceError> {
        require_directory(dir)?;
        let name = Name::parse(name)?;
        let mut result = Err(SourceError::Stale);
        // A stale result may mean that the name was atomically replaced. It then never ceased to exist, so retry.
        for _ in 0..ATTEMPTS_MAX {
            let found = self.retry_open(|| self.find_name(&self.search_right(cred, dir)?, dir, &name))?;
            result = self.admit_found(found);
            if !matches!(result, Err(SourceError::Stale)) {
                break;
            }
        }
        result.map_err(stale_to_enoent)
    }

    /// The part of a lookup that needs the caller's right: one system call for an object that is already open.
    pub(super) fn find_name(&self, _right: &SearchRight, dir: &LocalFile, name: &Name) -> Result<Found, SourceError> {
        let (handle, mount) = sys::name_to_handle(dir.as_fd(), name.as_c_str())?;
        // A handle identifies a cached object only on a mount without subvolumes.
        let uniform = |mount: &Mount| mount.is_uniform.then_some(mount.fsid);
        let fsid = if mount == dir.mount.id {
            uniform(&dir.mount)
        } else {
            self.mounts.by_id(mount).and_then(|mount| uniform(&mount))
        };
        match fsid.and_then(|fsid| self.find_open(fsid, &handle)) {
            Some(file) => Ok(Found::Cached(file)),
            None => Ok(Found::Open(rustix::fs::openat(dir.as_fd(), name.as_c_str(), WALK, Mode::empty())?)),
        }
    }

    /// The part of a lookup that is done as root.
    pub(super) fn admit_found(&self, found: Found) -> Result<Arc<LocalFile>, SourceError> {
        match found {
            Found::Cached(file) => Ok(file),
            Found::Open(path) => self.admit_open(path),
        }
    }

    /// Registers an opened object, and rescans the mount table if its mount is unknown.
    pub(super) fn admit_open(&self, path: OwnedFd) -> Result<Arc<LocalFile>, SourceError> {
        let (handle, id) = sys::name_to_handle(path.as_fd(), c"")?;
        let mount = match self.mounts.by_id(id) {
            Some(mount) => mount,
            None => {
                self.mounts.scan(self.root.as_fd());
                self.mounts.by_id(id).ok_or(SourceError::NoHandle)?
            }
        };
        self.admit(path, mount, handle)
    }

    /// The parent of a directory, as the caller; `None` at the export's root; `Stale` if the directory is no longer
    /// below the export. Climbs out of mounted file systems.
    pub fn parent(&self, cred: &Credentials, dir: &LocalFile) -> Result<Option<Arc<LocalFile>>, SourceError> {
        require_directory(dir)?;
        if dir.is_root() {
            return Ok(None);
        }
        let parent = {
            let _as_caller = Identity::assume(cred)?;
            rustix::fs::openat(dir.as_fd(), c"..", WALK | OFlags::DIRECTORY, Mode::empty())
        };
        // Above a bind mount's root there is no name for "..".
        let parent = parent.map_err(|errno| if errno == Errno::NOENT { SourceError::Stale } else { errno.into() })?;
        self.require_below_root(&parent)?;
        self.admit_open(parent).map(Some)
    }

    /// Walks up from a directory to the export's root; `Stale` if it reaches the system's root instead. Runs as root,
    /// because it checks the location and not the caller's permissions.
    fn require_below_root(&self, dir: &OwnedFd) -> Result<(), SourceError> {
        let stat = sys::stat(dir)?;
        let mut position = (sys::device(&stat), stat.stx_ino);
        let mut above: Option<OwnedFd> = None;
        for _ in 0..DEPTH_MAX {
            if position == self.root_identity {
                return Ok(());
            }
            let current = above.as_ref().unwrap_or(dir);
            let next = rustix::fs::openat(current, c"..", WALK | OFlags::DIRECTORY, Mode::empty())
                .map_err(|errno| if errno == Errno::NOENT { SourceError::Stale } else { errno.into() })?;
            let stat = sys::stat(&next)?;
            let next_identity = (sys::device(&stat), stat.stx_ino);
            if next_identity == position {
                break;
            }
            position = next_identity;
            above = Some(next);
        }
        Err(SourceError::Stale)
    }
}

/// `ENOTDIR` for what is not a directory.
pub(super) fn require_directory(file: &LocalFile) -> Result<(), SourceError> {
    if file.kind() == FileKind::Directory { Ok(()) } else { Err(Errno::NOTDIR.into()) }
}
