//! The attributes `acl` (RFC 8881 §6.2.1) and `fs_locations` (§11.16).
//!
//! Their values are long and rarely requested, so they are not part of [`Attributes`](super::Attributes).
//! [`Fattr::take`](super::Fattr::take) and [`Fattr::with`](super::Fattr::with) move them in and out of a list.
use super::{Component, LimitedOpaque, attr::Principal};
use crate::{
    limits::{ACL_ENTRIES_MAX, SHORT_LIST_MAX},
    xdr::{List, xdr_struct},
};

/// The number of the attribute `acl`.
pub const ACL: u32 = 12;
/// The number of the attribute `fs_locations`.
pub const FS_LOCATIONS: u32 = 24;
/// `aclsupport` of a file system that has ALLOW and DENY entries.
pub const SUPPORT_ALLOW_DENY: u32 = 0x3;

/// `acetype4`.
pub mod kind {
    pub const ALLOW: u32 = 0;
    pub const DENY: u32 = 1;
}

/// `aceflag4`.
pub mod flag {
    pub const FILE_INHERIT: u32 = 0x1;
    pub const DIRECTORY_INHERIT: u32 = 0x2;
    pub const NO_PROPAGATE_INHERIT: u32 = 0x4;
    pub const INHERIT_ONLY: u32 = 0x8;
    pub const IDENTIFIER_GROUP: u32 = 0x40;
}

/// `acemask4`.
pub mod mask {
    pub const READ_DATA: u32 = 0x1;
    pub const WRITE_DATA: u32 = 0x2;
    pub const APPEND_DATA: u32 = 0x4;
    pub const EXECUTE: u32 = 0x20;
    pub const DELETE_CHILD: u32 = 0x40;
    pub const READ_ATTRIBUTES: u32 = 0x80;
    pub const WRITE_ATTRIBUTES: u32 = 0x100;
    pub const DELETE: u32 = 0x1_0000;
    pub const READ_ACL: u32 = 0x2_0000;
    pub const WRITE_ACL: u32 = 0x4_0000;
    pub const WRITE_OWNER: u32 = 0x8_0000;
    pub const SYNCHRONIZE: u32 = 0x10_0000;
}

xdr_struct! {
    /// `nfsace4`.
    pub struct AclEntry { kind: u32, flags: u32, mask: u32, who: Principal }
}

impl AclEntry {
    pub fn new(kind: u32, flags: u32, mask: u32, who: Principal) -> Self {
        Self { kind, flags, mask, who }
    }
}

/// The value of `acl`.
pub type AclEntries = List<AclEntry, ACL_ENTRIES_MAX>;

/// `pathname4`.
pub type Pathname = List<Component, 256>;

xdr_struct! {
    /// `fs_location4`: servers that have a file system, and its path on them.
    pub struct FsLocation { servers: List<LimitedOpaque, SHORT_LIST_MAX>, path: Pathname }
}

xdr_struct! {
    /// `fs_locations4`.
    pub struct FsLocations {
        /// The file system's path on the server that was asked.
        root: Pathname,
        locations: List<FsLocation, SHORT_LIST_MAX>,
    }
}
