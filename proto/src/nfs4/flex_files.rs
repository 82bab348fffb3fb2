//! The pNFS flexible file layout (RFC 8435), which directs a client's I/O to data servers.

use super::{Stateid, Status};
use crate::{
    limits::{OPAQUE_LIMIT, SHORT_LIST_MAX},
    nfs4::FileHandle,
    xdr::{List, Opaque, xdr_struct},
};

/// `LAYOUT4_FLEX_FILES`.
pub const LAYOUT_TYPE: u32 = 4;
/// `LAYOUTIOMODE4_READ`, `LAYOUTIOMODE4_RW`, `LAYOUTIOMODE4_ANY` (RFC 8881 §3.3.20).
pub const IOMODE_READ: u32 = 1;
pub const IOMODE_RW: u32 = 2;
pub const IOMODE_ANY: u32 = 3;

/// `deviceid4`.
pub type DeviceId = [u8; 16];

xdr_struct! {
    /// `ff_data_server4`.
    pub struct DataServer {
        device: DeviceId,
        /// Clients read from the mirror with the highest value.
        efficiency: u32,
        stateid: Stateid,
        /// One filehandle for each NFS version that the device supports.
        handles: List<FileHandle, SHORT_LIST_MAX>,
        /// The user ID, in decimal, that the client presents to the data server.
        user: Opaque<OPAQUE_LIMIT>,
        group: Opaque<OPAQUE_LIMIT>,
    }
}
xdr_struct! {
    /// `ff_mirror4`.
    pub struct Mirror { servers: List<DataServer, SHORT_LIST_MAX> }
}
xdr_struct! {
    /// `ff_layout4`.
    pub struct FlexLayout {
        /// 0 means no striping: each mirror has the whole file.
        stripe_unit: u64,
        mirrors: List<Mirror, SHORT_LIST_MAX>,
        flags: u32,
        /// Seconds between LAYOUTSTATS reports. 0 leaves the interval to the client.
        statistics_hint: u32,
    }
}
xdr_struct! {
    /// `netaddr4`.
    pub struct NetAddress { netid: Opaque<16>, address: Opaque<128> }
}
xdr_struct! {
    /// `ff_device_versions4`.
    #[derive(Copy)]
    pub struct DeviceVersion { version: u32, minor_version: u32, read_size: u32, write_size: u32, tightly_coupled: bool }
}
xdr_struct! {
    /// `ff_device_addr4`.
    pub struct FlexDevice {
        addresses: List<NetAddress, SHORT_LIST_MAX>,
        versions: List<DeviceVersion, SHORT_LIST_MAX>,
    }
}
xdr_struct! {
    /// `device_error4` (RFC 7862 §15.6): an error that a client encountered at a device.
    pub struct DeviceError { device: DeviceId, status: Status, operation: u32 }
}
xdr_struct! {
    /// `ff_ioerr4`.
    pub struct IoErrors { offset: u64, length: u64, stateid: Stateid, errors: List<DeviceError, SHORT_LIST_MAX> }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::xdr::Xdr;

    #[test]
    fn layout_encoding_matches_rfc_8435() {
        let server = DataServer {
            device: [1; 16],
            efficiency: 2,
            stateid: Stateid { seqid: 0, other: [3; 12] },
            handles: List::new(vec![Opaque::new("fh").unwrap_or_default()]).unwrap_or_default(),
            user: Opaque::new("7").unwrap_or_default(),
            group: Opaque::new("8").unwrap_or_default(),
        };
        let mirror = Mirror { servers: List::new(vec![server]).unwrap_or_default() };
        let mirrors = List::new(vec![mirror]).unwrap_or_default();
        let layout = FlexLayout { stripe_unit: 0, mirrors, flags: 0, statistics_hint: 0 };
        let one = 0x0101_0101;
        let three = 0x0303_0303;
        let (fh, seven, eight) = (0x6668_0000, 0x3700_0000, 0x3800_0000);
        let words = [0, 0, 1, 1, one, one, one, one, 2, 0, three, three, three, 1, 2, fh, 1, seven, 1, eight, 0, 0];
        assert_eq!(layout.to_bytes()[..], words.map(u32::to_be_bytes).concat());
        assert_eq!(FlexLayout::from_bytes(layout.to_bytes()), Ok(layout));
    }
}
