//! Helpers for pNFS flexfiles reads (RFC 8435): LAYOUTGET, GETDEVICEINFO, and NFSv3 READ from a data server.
//!
//! The caller keeps the layouts and chooses among their data servers.

use std::net::{IpAddr, SocketAddr};

use forebay_proto::{
    nfs3::{self, ReadOk, call_record},
    nfs4::{
        Bitmap, FileHandle, Op, Stateid,
        flex_files::{DataServer, DeviceId, FlexDevice, FlexLayout, IOMODE_READ, LAYOUT_TYPE},
        ops::{
            getdeviceinfo::{GetDeviceInfoArgs, GetDeviceInfoReply},
            layoutget::{LayoutGetArgs, LayoutGetReply},
        },
    },
    rpc::{AuthSys, Credential},
    xdr::{List, Opaque, Reader, Xdr},
};

use super::{CallError, Connection, connection::accepted};

/// The `maxcount` for layouts and device addresses, as in Linux.
const MAX_COUNT: u32 = 4096;

/// A layout segment: a byte range of a file and the data servers that have it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Segment {
    pub offset: u64,
    pub length: u64,
    /// In order of preference.
    pub servers: Vec<DataServer>,
}

/// LAYOUTGET of the current file, for reading at `offset`.
pub fn get(stateid: Stateid, offset: u64) -> Op {
    Op::LayoutGet(LayoutGetArgs {
        signal_available: false,
        layout_type: LAYOUT_TYPE,
        iomode: IOMODE_READ,
        offset,
        length: 4096,
        min_length: 4096,
        stateid,
        max_count: MAX_COUNT,
    })
}

/// Decodes a LAYOUTGET reply; `None` unless it holds exactly one valid flexfiles layout.
pub fn segment(reply: &LayoutGetReply) -> Option<Segment> {
    let LayoutGetReply::Ok(ok) = reply else { return None };
    let [layout] = &ok.layouts[..] else { return None };
    let flex = FlexLayout::from_bytes(layout.content.body.as_bytes().clone()).ok()?;
    let servers = flex.mirrors.iter().flat_map(|mirror| mirror.servers.iter().cloned()).collect();
    Some(Segment { offset: layout.offset, length: layout.length, servers })
}

/// GETDEVICEINFO.
pub fn device(device: DeviceId) -> Op {
    let (layout_type, max_count, notifications) = (LAYOUT_TYPE, MAX_COUNT, Bitmap::EMPTY);
    Op::GetDeviceInfo(GetDeviceInfoArgs { device, layout_type, max_count, notifications })
}

/// The device's address from a GETDEVICEINFO reply; `None` if it is invalid or the device does not offer NFSv3.
pub fn address(reply: &GetDeviceInfoReply) -> Option<SocketAddr> {
    let GetDeviceInfoReply::Ok(ok) = reply else { return None };
    let device = FlexDevice::from_bytes(ok.address.body.as_bytes().clone()).ok()?;
    device.versions.iter().find(|version| version.version == nfs3::VERSION)?;
    // A universal address (RFC 5665 §5.2.3.3): the IP address, then the two bytes of the port.
    let text = std::str::from_utf8(&device.addresses.first()?.address).ok()?;
    let (text, low) = text.rsplit_once('.')?;
    let (ip, high) = text.rsplit_once('.')?;
    let port = u16::from_be_bytes([high.parse().ok()?, low.parse().ok()?]);
    Some(SocketAddr::new(ip.parse::<IpAddr>().ok()?, port))
}

/// The AUTH_SYS credential that the layout specifies for a data server.
pub fn credential(server: &DataServer) -> Option<Credential> {
    let number = |digits: &[u8]| std::str::from_utf8(digits).ok()?.parse().ok();
    let (uid, gid) = (number(&server.user)?, number(&server.group)?);
    let machine_name = Opaque::new("forebay")?;
    Some(Credential::Sys(AuthSys { stamp: 0, machine_name, uid, gid, groups: List::default() }))
}

/// Sends an NFSv3 READ to a data server, with the filehandle from the layout.
pub async fn read(
    device: &Connection,
    handle: &FileHandle,
    offset: u64,
    count: u32,
) -> Result<Result<ReadOk, nfs3::Status>, CallError> {
    // A filehandle that exceeds the NFSv3 size limit is invalid.
    let Some(file) = Opaque::new(handle.as_bytes().clone()) else { return Ok(Err(nfs3::Status::BadHandle)) };
    let arguments = nfs3::ReadArgs { file, offset, count };
    let record = call_record::<nfs3::Read>(device.next_xid(), device.credential(), &arguments);
    let mut results: Reader = accepted(device.raw(record).await?)?;
    let reply: <nfs3::Read as nfs3::Procedure>::Reply = Xdr::decode(&mut results)?;
    Ok(reply.map_err(|failed| failed.status))
}

#[cfg(test)]
mod tests {
    use forebay_proto::nfs4::{
        flex_files::{DeviceVersion, NetAddress},
        ops::getdeviceinfo::{DeviceAddress, GetDeviceInfoOk},
    };

    use super::*;

    fn parse(text: &'static str, version: u32) -> Option<SocketAddr> {
        let addresses = List::new(vec![NetAddress { netid: Opaque::new("tcp")?, address: Opaque::new(text)? }])?;
        let version = DeviceVersion { version, minor_version: 0, read_size: 1, write_size: 1, tightly_coupled: false };
        let body = Opaque::new(FlexDevice { addresses, versions: List::new(vec![version])? }.to_bytes())?;
        let address = DeviceAddress { layout_type: LAYOUT_TYPE, body };
        address_of(GetDeviceInfoOk { address, notifications: Bitmap::EMPTY })
    }

    fn address_of(ok: GetDeviceInfoOk) -> Option<SocketAddr> {
        address(&GetDeviceInfoReply::Ok(ok))
    }

    #[test]
    fn universal_addresses_are_parsed_and_invalid_ones_rejected() {
        assert_eq!(parse("10.0.0.7.8.1", 3), "10.0.0.7:2049".parse().ok());
        assert_eq!(parse("fd00::7.8.1", 3), "[fd00::7]:2049".parse().ok());
        for invalid in ["", "10.0.0.7", "10.0.0.7.8", "10.0.0.7.8.256", "10.0.0.7.8.1.1", "a.8.1", "\u{fe}.8.1"] {
            assert_eq!(parse(invalid, 3), None, "{invalid}");
        }
        assert_eq!(parse("10.0.0.7.8.1", 4), None, "NFSv4 data servers are not supported");
    }
}
