//! ACCESS: computes the caller's permissions on an object.
//!
//! The general path calls `faccessat2` with the caller's identity, so that ACLs, capabilities and file system specifics
//! apply. Switching identity costs ten times as much as the check, and the kernel checks one set of bits per call. The
//! fast path therefore decides from the mode, owner and group in a fresh `statx`. It applies on file systems that use
//! only the kernel's generic check (ext4, xfs, tmpfs, f2fs), if the object has no ACL or the caller is root.
//!
//! Both paths give the same result, and a test compares them. The absence of an ACL is cached for one `ctime`, and only
//! once no further change can get that `ctime`.

use std::sync::atomic::Ordering;

use forebay_vfs::{AccessMask, Credentials, FileKind, SourceError, Time, volume::AccessAndAttributes};
use rustix::{
    fs::{StatVfsMountFlags, Statx, StatxAttributes},
    io::Errno,
};

use super::{
    Identity, LocalFile, LocalSource,
    change::{coarse_now, is_settled, nanoseconds},
    sys::{self, ProcPath},
};

/// Proof that names may be looked up in a directory: the thread acts as the caller, or the caller's right was checked.
pub(super) enum SearchRight {
    /// The kernel checks each lookup for as long as the identity is held.
    AsCaller(#[expect(dead_code, reason = "held, never read")] Identity),
    /// The permission was already checked, and lookups run as root.
    Checked,
}

impl LocalSource {
    /// The caller's access mask, including ACLs. The general path takes one check if everything is allowed, and
    /// otherwise one more per bit.
    pub fn access(&self, cred: &Credentials, file: &LocalFile) -> Result<AccessMask, SourceError> {
        Self::compute_access(cred, file, plain_permissions(cred, file)?.as_ref())
    }

    /// Like `access`, and also returns a regular file's attributes if the fast path has read them.
    pub(super) fn access_and_attributes(
        &self,
        cred: &Credentials,
        file: &LocalFile,
    ) -> Result<AccessAndAttributes, SourceError> {
        let stat = plain_permissions(cred, file)?;
        let mask = Self::compute_access(cred, file, stat.as_ref())?;
        // Directories and unlinked files need the additional checks of `attributes`.
        let stat = stat.as_ref().filter(|stat| file.kind() == FileKind::Regular && stat.stx_nlink > 0);
        Ok(AccessAndAttributes { may: mask, attributes: stat.map(|stat| self.attributes_from(file, stat)) })
    }

    fn compute_access(cred: &Credentials, file: &LocalFile, plain: Option<&Statx>) -> Result<AccessMask, SourceError> {
        if let Some(stat) = plain {
            let mut mask = from_mode(cred, stat);
            if mask.write || mask.execute {
                let flags = file.mount.flags()?;
                let has_storage = matches!(file.kind(), FileKind::Regular | FileKind::Directory | FileKind::Symlink);
                mask.write &= !(has_storage && flags.contains(StatVfsMountFlags::RDONLY));
                mask.write &= !stat.stx_attributes.contains(StatxAttributes::IMMUTABLE);
                mask.execute &= !(file.kind() == FileKind::Regular && flags.contains(StatVfsMountFlags::NOEXEC));
            }
            return Ok(mask);
        }
        let as_caller = Identity::assume(cred)?;
        match sys::effective_access(file.as_fd(), libc::R_OK | libc::W_OK | libc::X_OK) {
            Ok(()) => return Ok(AccessMask { read: true, write: true, execute: true }),
            Err(Errno::NOSYS) => {
                drop(as_caller);
                return emulate(cred, file);
            }
            Err(_) => {}
        }
        Ok(AccessMask {
            read: allowed(file, libc::R_OK)?,
            write: allowed(file, libc::W_OK)?,
            execute: allowed(file, libc::X_OK)?,
        })
    }

    /// Obtains search permission on `dir`. With `AsCaller`, the kernel may still refuse each lookup.
    pub(super) fn search_right(&self, cred: &Credentials, dir: &LocalFile) -> Result<SearchRight, SourceError> {
        // No mode or ACL can deny root a search.
        if cred.uid == 0 && cred.gid != u32::MAX && dir.mount.is_uniform && dir.kind() == FileKind::Directory {
            return Ok(SearchRight::Checked);
        }
        match plain_permissions(cred, dir)? {
            Some(stat) if from_mode(cred, &stat).execute => Ok(SearchRight::Checked),
            Some(_) => Err(Errno::ACCESS.into()),
            None => Ok(SearchRight::AsCaller(Identity::assume(cred)?)),
        }
    }

    /// `EACCES` unless the caller may do all of `mask`.
    pub(super) fn require_access(
        &self,
        cred: &Credentials,
        file: &LocalFile,
        mask: AccessMask,
    ) -> Result<(), SourceError> {
        let granted = self.access(cred, file)?;
        let is_enough =
            (granted.read || !mask.read) && (granted.write || !mask.write) && (granted.execute || !mask.execute);
        if is_enough { Ok(()) } else { Err(Errno::ACCESS.into()) }
    }
}

/// Checks one permission bit with the thread's current identity.
fn allowed(file: &LocalFile, mode: libc::c_int) -> Result<bool, SourceError> {
    match sys::effective_access(file.as_fd(), mode) {
        Ok(()) => Ok(true),
        Err(Errno::ACCESS | Errno::PERM | Errno::ROFS | Errno::TXTBSY) => Ok(false),
        Err(errno) => Err(errno.into()),
    }
}

/// Fallback to the mode bits, for sandboxes that block `faccessat2`. ACLs are not evaluated: if there is one, only the
/// owner gets any access, which may grant too little but never too much.
fn emulate(cred: &Credentials, file: &LocalFile) -> Result<AccessMask, SourceError> {
    let stat = sys::stat(file.as_fd())?;
    if cred.uid == 0 {
        return Ok(from_mode(cred, &stat));
    }
    let path = ProcPath::new(file.as_fd());
    let has_acl = rustix::fs::getxattr_query(path.as_c_str(), c"system.posix_acl_access").is_ok();
    if has_acl && cred.uid != stat.stx_uid {
        return Ok(AccessMask::default());
    }
    Ok(from_mode(cred, &stat))
}

/// The access that the mode bits give the caller. Root may do everything except execute a file without execute bits.
pub(super) fn from_mode(cred: &Credentials, stat: &Statx) -> AccessMask {
    let mode = u32::from(stat.stx_mode);
    if cred.uid == 0 {
        let execute = sys::kind_of_mode(mode) == FileKind::Directory || mode & 0o111 != 0;
        return AccessMask { read: true, write: true, execute };
    }
    let bits = if cred.uid == stat.stx_uid {
        mode >> 6
    } else if cred.gid == stat.stx_gid || cred.groups.contains(&stat.stx_gid) {
        mode >> 3
    } else {
        mode
    };
    AccessMask { read: bits & 4 != 0, write: bits & 2 != 0, execute: bits & 1 != 0 }
}

/// Returns the object's `statx` if mode, owner and group alone determine this caller's access.
pub(super) fn plain_permissions(cred: &Credentials, file: &LocalFile) -> Result<Option<Statx>, SourceError> {
    // -1 is not a valid user or group ID: leave it to the kernel to refuse.
    if !file.mount.is_uniform || cred.uid == u32::MAX || cred.gid == u32::MAX {
        return Ok(None);
    }
    let stat = sys::stat(file.as_fd())?;
    if cred.uid == 0 {
        return Ok(Some(stat));
    }
    let changed = Time { seconds: stat.stx_ctime.tv_sec, nanoseconds: stat.stx_ctime.tv_nsec };
    let stamp = nanoseconds(changed);
    if stamp != 0 && file.no_acl_at.load(Ordering::Relaxed) == stamp {
        return Ok(Some(stat));
    }
    if !is_settled(changed, coarse_now()) {
        return Ok(None);
    }
    let path = ProcPath::new(file.as_fd());
    let acl = rustix::fs::getxattr_query(path.as_c_str(), c"system.posix_acl_access");
    // Do not cache the result if the object changed between `statx` and `getxattr`.
    let ctime_after = sys::stat(file.as_fd())?.stx_ctime;
    if !matches!(acl, Err(Errno::NODATA | Errno::OPNOTSUPP))
        || (ctime_after.tv_sec, ctime_after.tv_nsec) != (stat.stx_ctime.tv_sec, stat.stx_ctime.tv_nsec)
    {
        return Ok(None);
    }
    file.no_acl_at.store(stamp, Ordering::Relaxed);
    Ok(Some(stat))
}
