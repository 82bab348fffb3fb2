//! MOUNT version 3 (RFC 1813 §5), which resolves an export path to a filehandle.

use super::{Chain, FileHandle, Outcome, procedure::procedures};
use crate::{
    limits::{MOUNT_NAME_MAX, MOUNT_PATH_MAX, SHORT_LIST_MAX},
    xdr::{List, Opaque, xdr_struct},
};

pub const PROGRAM: u32 = 100_005;
pub const VERSION: u32 = 3;

/// `dirpath`.
pub type DirPath = Opaque<MOUNT_PATH_MAX>;

procedures! { PROGRAM, VERSION;
    0 Null "NULL" (()) -> ();
    1 Mnt "MNT" (DirPath) -> Outcome<MountOk, ()>;
    2 Dump "DUMP" (()) -> Mounts;
    3 Umnt "UMNT" (DirPath) -> ();
    4 UmntAll "UMNTALL" (()) -> ();
    5 Export "EXPORT" (()) -> Exports;
}

xdr_struct! {
    /// `mountres3_ok`.
    pub struct MountOk {
        root: FileHandle,
        /// The authentication flavours that the export accepts.
        flavors: List<u32, SHORT_LIST_MAX>,
    }
}

xdr_struct! {
    /// `mountbody`: a client and the path it has mounted, as recorded by the server.
    pub struct Mount { host: Opaque<MOUNT_NAME_MAX>, path: DirPath }
}

pub type Mounts = Chain<Mount>;

impl super::ProcedureResult for Mounts {}

xdr_struct! {
    /// `exportnode`: a path and the groups that may mount it. An empty list means no restriction.
    pub struct ExportNode { path: DirPath, groups: Chain<Opaque<MOUNT_NAME_MAX>> }
}

pub type Exports = Chain<ExportNode>;

impl super::ProcedureResult for Exports {}
