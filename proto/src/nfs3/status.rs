//! `nfsstat3` (RFC 1813 §2.6), and results that depend on it. `mountstat3` has the same numbers.

use crate::xdr::{Reader, Writer, Xdr, XdrError, xdr_status};

xdr_status! {
    /// The status of a call.
    Status {
        0 Ok "OK", 1 Perm "PERM", 2 NoEnt "NOENT", 5 Io "IO", 6 Nxio "NXIO", 13 Access "ACCES", 17 Exist "EXIST",
        18 Xdev "XDEV", 19 NoDev "NODEV", 20 NotDir "NOTDIR", 21 IsDir "ISDIR", 22 Inval "INVAL", 27 Fbig "FBIG",
        28 NoSpc "NOSPC", 30 Rofs "ROFS", 31 Mlink "MLINK", 63 NameTooLong "NAMETOOLONG", 66 NotEmpty "NOTEMPTY",
        69 Dquot "DQUOT", 70 Stale "STALE", 71 Remote "REMOTE", 10001 BadHandle "BADHANDLE", 10002 NotSync "NOT_SYNC",
        10003 BadCookie "BAD_COOKIE", 10004 NotSupp "NOTSUPP", 10005 TooSmall "TOOSMALL", 10006 ServerFault "SERVERFAULT",
        10007 BadType "BADTYPE", 10008 Jukebox "JUKEBOX",
    }
}

/// A failed result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Failed<F> {
    /// The error. Never [`Status::Ok`].
    pub status: Status,
    /// The body returned with the error, usually attributes.
    pub told: F,
}

/// A procedure's result: `T` on success, or the status and `F` on failure.
pub type Outcome<T, F> = Result<T, Failed<F>>;

impl<T: Xdr, F: Xdr> Xdr for Outcome<T, F> {
    fn encode(&self, writer: &mut Writer) {
        match self {
            Ok(body) => {
                Status::Ok.encode(writer);
                body.encode(writer);
            }
            Err(failed) => {
                failed.status.encode(writer);
                failed.told.encode(writer);
            }
        }
    }
    fn decode(reader: &mut Reader) -> Result<Self, XdrError> {
        match Status::decode(reader)? {
            Status::Ok => T::decode(reader).map(Ok),
            status => Ok(Err(Failed { status, told: F::decode(reader)? })),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_numbers_round_trip() {
        for &status in Status::NAMED {
            assert_eq!(Status::from(status.number()), status);
        }
        assert_eq!(Status::from(4711), Status::Unknown(4711));
    }
}
