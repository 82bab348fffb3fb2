//! User and group quotas of a local file system. Project quotas already show in `statvfs`.

use std::os::fd::{AsRawFd, BorrowedFd};

use forebay_vfs::SourceError;

use super::{LocalFile, LocalSource};

const USER: libc::c_int = 0;
const GROUP: libc::c_int = 1;
/// The unit of the limits in `dqblk`.
const BLOCK: u64 = 1024;

impl LocalSource {
    /// Bytes that the quotas of a file's owner and group still allow. `None`: this process may not read them.
    pub(super) fn quota_available(&self, file: &LocalFile) -> Result<Option<u64>, SourceError> {
        let attributes = self.attributes(file)?;
        let of = |kind, id| available(file.as_fd(), kind, id);
        Ok(of(USER, attributes.uid).zip(of(GROUP, attributes.gid)).map(|(user, group)| user.min(group)))
    }
}

fn available(file: BorrowedFd<'_>, kind: libc::c_int, id: u32) -> Option<u64> {
    // SAFETY: `dqblk` consists of integers.
    let mut quota: libc::dqblk = unsafe { std::mem::zeroed() };
    let command = libc::QCMD(libc::Q_GETQUOTA, kind);
    // SAFETY: the descriptor is open, and Q_GETQUOTA writes one `dqblk`.
    if unsafe { libc::syscall(libc::SYS_quotactl_fd, file.as_raw_fd(), command, id, &raw mut quota) } != 0 {
        // Other errors mean that quotas are off, or that the ID has none.
        let is_denied = std::io::Error::last_os_error().raw_os_error() == Some(libc::EPERM);
        return (!is_denied || has_no_quota_support(file)).then_some(u64::MAX);
    }
    // A soft limit is enforced once its grace period is over.
    let limit = [quota.dqb_bsoftlimit, quota.dqb_bhardlimit].into_iter().filter(|limit| *limit > 0).min();
    Some(limit.map_or(u64::MAX, |blocks| blocks.saturating_mul(BLOCK).saturating_sub(quota.dqb_curspace)))
}

/// Whether the file system shows no sign of quotas. Q_GETFMT needs no privilege.
fn has_no_quota_support(file: BorrowedFd<'_>) -> bool {
    [USER, GROUP].into_iter().all(|kind| {
        let mut format = 0_u32;
        // SAFETY: the descriptor is open, and Q_GETFMT writes four bytes.
        unsafe {
            libc::syscall(libc::SYS_quotactl_fd, file.as_raw_fd(), libc::QCMD(libc::Q_GETFMT, kind), 0, &raw mut format)
                != 0
        }
    })
}
