//! Maps NFSv3 status codes to source errors.

use forebay_proto::nfs3::Status;
use forebay_vfs::SourceError;

use crate::nfs4;

pub(super) fn source_error(status: Status) -> SourceError {
    match status {
        Status::NoDev => SourceError::Errno(libc::ENXIO),
        Status::ServerFault => SourceError::Errno(libc::EIO),
        // The other codes have the same numbers in NFSv4.
        status => nfs4::errors::source_error(status.number().into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn source_statuses_reach_clients_unchanged() {
        for (status, front) in [
            (Status::Perm, "PERM"),
            (Status::NoEnt, "NOENT"),
            (Status::Access, "ACCESS"),
            (Status::Exist, "EXIST"),
            (Status::Xdev, "XDEV"),
            (Status::NotDir, "NOTDIR"),
            (Status::IsDir, "ISDIR"),
            (Status::Inval, "INVAL"),
            (Status::NoSpc, "NOSPC"),
            (Status::Rofs, "ROFS"),
            (Status::NameTooLong, "NAMETOOLONG"),
            (Status::NotEmpty, "NOTEMPTY"),
            (Status::Dquot, "DQUOT"),
            (Status::Stale, "STALE"),
            (Status::BadHandle, "BADHANDLE"),
            (Status::BadCookie, "NOT_SAME"),
            (Status::Jukebox, "DELAY"),
            (Status::NotSupp, "NOTSUPP"),
            (Status::Io, "IO"),
            (Status::Unknown(4711), "IO"),
        ] {
            assert_eq!(forebay_proto::nfs4::Status::from(source_error(status)).name(), front, "{status:?}");
        }
    }
}
