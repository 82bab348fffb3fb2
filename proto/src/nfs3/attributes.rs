//! NFSv3 file attributes, as returned and as set (RFC 1813 §2.5.5, §2.6).

use super::{FileType, NfsTime};
use crate::xdr::{xdr_struct, xdr_union};

xdr_struct! {
    /// `specdata3`: a device's numbers.
    #[derive(Copy, Default)]
    pub struct DeviceNumbers { major: u32, minor: u32 }
}

xdr_struct! {
    /// `fattr3`.
    #[derive(Copy)]
    pub struct Fattr {
        kind: FileType,
        mode: u32,
        links: u32,
        uid: u32,
        gid: u32,
        size: u64,
        used: u64,
        device: DeviceNumbers,
        fsid: u64,
        fileid: u64,
        accessed: NfsTime,
        modified: NfsTime,
        /// Last change of attributes (`ctime`).
        changed: NfsTime,
    }
}

xdr_struct! {
    /// `wcc_attr`: the attributes that show whether an object has changed.
    #[derive(Copy)]
    pub struct WccAttr { size: u64, modified: NfsTime, changed: NfsTime }
}

xdr_struct! {
    /// `wcc_data`: attributes just before and after an operation, each optional (weak cache consistency).
    #[derive(Copy, Default)]
    pub struct WccData { before: Option<WccAttr>, after: Option<Fattr> }
}

xdr_union! {
    /// `set_atime`, `set_mtime`.
    #[derive(Copy, Default)]
    pub enum SetTime {
        #[default]
        0 => Leave,
        /// The server's clock.
        1 => ServerTime,
        2 => ClientTime(NfsTime),
    }
}

xdr_struct! {
    /// `sattr3`: the attributes to set. `None` leaves an attribute unchanged.
    #[derive(Copy, Default)]
    pub struct Sattr {
        mode: Option<u32>,
        uid: Option<u32>,
        gid: Option<u32>,
        size: Option<u64>,
        accessed: SetTime,
        modified: SetTime,
    }
}
