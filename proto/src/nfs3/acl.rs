//! NFSACL version 3, the protocol with which Linux and Solaris read and set POSIX ACLs beside NFSv3.
use super::{Fattr, FileHandle, Outcome, procedure::procedures};
use crate::{
    limits::ACL_ENTRIES_MAX,
    xdr::{List, xdr_struct},
};

pub const PROGRAM: u32 = 100_227;
pub const VERSION: u32 = 3;

/// Bits of [`Acls::mask`]: the entries of the access ACL, their number, and the same of the default ACL.
pub const ACCESS: u32 = 0x1;
pub const ACCESS_COUNT: u32 = 0x2;
pub const DEFAULT: u32 = 0x4;
pub const DEFAULT_COUNT: u32 = 0x8;
pub const ALL: u32 = ACCESS | ACCESS_COUNT | DEFAULT | DEFAULT_COUNT;

/// The flag in the tag of each entry of a default ACL.
pub const DEFAULT_TAG: u32 = 0x1000;

procedures! {
    PROGRAM, VERSION;
    0 Null "NULL" (()) -> ();
    1 GetAcl "GETACL" ((FileHandle, u32)) -> Outcome<(Option<Fattr>, Acls), Option<Fattr>>;
    2 SetAcl "SETACL" ((FileHandle, Acls)) -> Outcome<Option<Fattr>, Option<Fattr>>;
}

xdr_struct! {
    /// `aclent`.
    #[derive(Copy)]
    pub struct Entry { tag: u32, id: u32, permissions: u32 }
}

impl Entry {
    pub fn new(tag: u32, id: u32, permissions: u32) -> Self {
        Self { tag, id, permissions }
    }
}

xdr_struct! {
    /// `secattr`. A list is empty if `mask` asks only for its length.
    #[derive(Default)]
    pub struct Acls {
        mask: u32,
        access_count: u32,
        access: List<Entry, ACL_ENTRIES_MAX>,
        default_count: u32,
        default: List<Entry, ACL_ENTRIES_MAX>,
    }
}
