//! Converts attributes between NFSv3 and the VFS types.
//!
//! NFSv3 has no change attribute. It is always derived from `ctime` alone, so that values from WCC data and from full
//! attributes are comparable.

use forebay_proto::nfs3::{Fattr, FileType, NfsTime, Sattr, SetTime as WireSetTime, WccData, access};
use forebay_vfs::{AccessMask, FileAttributes, FileKind, SetAttributes, SetTime, SourceFsid, Time};

/// The bits requested in every ACCESS.
pub(super) const ALL_ACCESS: u32 =
    access::READ | access::LOOKUP | access::MODIFY | access::EXTEND | access::DELETE | access::EXECUTE;

/// The change attribute: nanoseconds since 1970. The largest that can be sent is below 2^63.
pub(super) fn change(changed: NfsTime) -> u64 {
    u64::from(changed.seconds) * 1_000_000_000 + u64::from(changed.nanoseconds)
}

/// The pre-operation change attribute, if the source returned one.
pub(super) fn before(wcc: &WccData) -> Option<u64> {
    wcc.before.map(|attributes| change(attributes.changed))
}

pub(super) fn object(fattr: &Fattr) -> FileAttributes {
    FileAttributes {
        fsid: SourceFsid(fattr.fsid),
        fileid: fattr.fileid,
        mounted_on_fileid: fattr.fileid,
        kind: kind(fattr.kind),
        mode: fattr.mode & 0o7777,
        links: fattr.links,
        uid: fattr.uid,
        gid: fattr.gid,
        size: fattr.size,
        space_used: fattr.used,
        device: (fattr.device.major, fattr.device.minor),
        accessed: time(fattr.accessed),
        modified: time(fattr.modified),
        changed: time(fattr.changed),
        created: None,
        change: change(fattr.changed),
    }
}

/// Converts the result of ACCESS to the three bits of `access(2)`.
pub(super) fn access_mask(kind: FileKind, granted: u32) -> AccessMask {
    let execute = if kind == FileKind::Directory { access::LOOKUP } else { access::EXECUTE };
    AccessMask {
        read: granted & access::READ != 0,
        write: granted & access::MODIFY != 0,
        execute: granted & execute != 0,
    }
}

/// Converts attributes to `sattr3`.
pub(super) fn to_sattr(set: &SetAttributes) -> Sattr {
    Sattr {
        mode: set.masked_mode(),
        uid: set.uid,
        gid: set.gid,
        size: set.size,
        accessed: set_time(set.accessed),
        modified: set_time(set.modified),
    }
}

/// A time before 1970 or after 2106 is clamped, as Linux does on an NFSv3 mount.
fn set_time(time: Option<SetTime>) -> WireSetTime {
    match time {
        None => WireSetTime::Leave,
        Some(SetTime::Now) => WireSetTime::ServerTime,
        Some(SetTime::To(time)) => WireSetTime::ClientTime(match u32::try_from(time.seconds) {
            Ok(seconds) => NfsTime { seconds, nanoseconds: time.nanoseconds },
            Err(_) => NfsTime { seconds: if time.seconds < 0 { 0 } else { u32::MAX }, nanoseconds: 0 },
        }),
    }
}

fn time(time: NfsTime) -> Time {
    Time { seconds: time.seconds.into(), nanoseconds: time.nanoseconds.min(999_999_999) }
}

fn kind(kind: FileType) -> FileKind {
    match kind {
        FileType::Regular => FileKind::Regular,
        FileType::Directory => FileKind::Directory,
        FileType::Symlink => FileKind::Symlink,
        FileType::Fifo => FileKind::Fifo,
        FileType::Socket => FileKind::Socket,
        FileType::BlockDevice => FileKind::BlockDevice,
        FileType::CharDevice => FileKind::CharDevice,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn out_of_range_times_are_clamped_and_others_preserved() {
        let set = |seconds| SetAttributes {
            modified: Some(SetTime::To(Time { seconds, nanoseconds: 7 })),
            ..SetAttributes::default()
        };
        for (given, seconds) in [(-1, 0), (1 << 32, u32::MAX)] {
            assert_eq!(to_sattr(&set(given)).modified, WireSetTime::ClientTime(NfsTime { seconds, nanoseconds: 0 }));
        }
        let sattr = to_sattr(&set(u32::MAX.into()));
        assert_eq!(sattr.modified, WireSetTime::ClientTime(NfsTime { seconds: u32::MAX, nanoseconds: 7 }));
        assert_eq!(sattr.accessed, WireSetTime::Leave);
    }

    #[test]
    fn the_change_attribute_grows_with_every_nanosecond_and_never_overflows() {
        let at = |seconds, nanoseconds| change(NfsTime { seconds, nanoseconds });
        assert!(at(1, 999_999_999) < at(2, 0) && at(2, 0) < at(2, 1));
        assert!(at(u32::MAX, u32::MAX) < 1 << 63);
    }
}
