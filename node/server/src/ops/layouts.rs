//! pNFS flexfiles layouts, with which clients read large files directly from the stripe owners (RFC 8881 §18.40,
//! §18.43, §18.44; RFC 8435).
//!
//! Individual layouts are not tracked. A recall asks a client to return all of its layouts.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use forebay_proto::{
    cluster::STRIPE_BYTES,
    limits::IO_MAX,
    nfs4::{
        Bitmap, OpNumber, Stateid, Status,
        callback::{CallbackOp, CbLayoutRecallArgs, LayoutRecallWhat},
        flex_files::{
            DataServer, DeviceError, DeviceVersion, FlexDevice, FlexLayout, IOMODE_ANY, IOMODE_READ, IOMODE_RW,
            IoErrors, LAYOUT_TYPE, Mirror, NetAddress,
        },
        open,
        ops::{
            getdeviceinfo::{DeviceAddress, GetDeviceInfoArgs, GetDeviceInfoOk, GetDeviceInfoReply},
            layouterror::LayoutErrorArgs,
            layoutget::{Layout, LayoutContent, LayoutGetArgs, LayoutGetOk, LayoutGetReply},
            layoutreturn::{LayoutReturnArgs, LayoutReturnOk, LayoutReturnWhat},
        },
    },
    rpc::Credential,
    xdr::{List, Opaque, Reader, Xdr},
};
use forebay_vfs::Credentials;
use xxhash_rust::xxh3::xxh3_64;

use super::{Context, authorize, authorize_by_permission, confirmation, regular};
use crate::{
    files::{ExportObject, attributes},
    server::Server,
    state::{clients::ClientShared, sessions::Session},
};

/// Smaller files get no layout and are read through the home node.
pub(super) const FILE_SIZE_MIN: u64 = attributes::SMALLEST_LAYOUT;
/// Ranks mirrors, of which a layout has one.
const EFFICIENCY: u32 = 1;
/// The retry interval of layout recalls.
const RECALL_RETRY: Duration = Duration::from_millis(500);
/// The prefix of a layout stateid. No other stateid begins with these bytes.
const STATEID_PREFIX: [u8; 4] = [0xff; 4];

/// The stateid of all of a client's layouts of a file.
fn stateid(cx: &Context<'_>, client: &ClientShared, node: &ExportObject) -> Stateid {
    let name = [&client.id.0.to_be_bytes()[..], &node.key().0.to_be_bytes(), &cx.server.epoch().to_be_bytes()].concat();
    let mut other = [0; 12];
    other[..4].copy_from_slice(&STATEID_PREFIX);
    other[4..].copy_from_slice(&xxh3_64(&name).to_be_bytes());
    Stateid { seqid: client.next_layout(), other }
}

pub async fn get(cx: &Context<'_>, args: &LayoutGetArgs) -> LayoutGetReply {
    match layout(cx, args).await {
        Ok(layout) => LayoutGetReply::Ok(layout),
        Err(status) if is_lost_by_linux(status) => LayoutGetReply::Err(Status::LayoutUnavailable),
        Err(status) => LayoutGetReply::Err(status),
    }
}

/// Whether a failed LAYOUTGET must be reported as LAYOUTUNAVAILABLE, so that the client gets the error from a READ. When
/// Linux resends a direct read, it takes these errors for the end of the file: `nfs_direct_read_completion` skips a
/// request that is marked `NFS_IOHDR_REDO`, and `nfs_read_sync_pgio_error` ignores its error.
pub(crate) fn is_lost_by_linux(status: Status) -> bool {
    matches!(status, Status::Access | Status::Stale | Status::Io)
}

async fn layout(cx: &Context<'_>, args: &LayoutGetArgs) -> Result<LayoutGetOk, Status> {
    let node = regular(cx.file()?)?;
    // Data servers are read over unencrypted NFSv3 with AUTH_SYS.
    let is_plain = cx.caller.shown.is_none() && !matches!(cx.caller.credential, Credential::Vouched(_));
    let is_allowed = node.export.options.allows_layouts() && is_plain;
    let devices = cx.server.devices().filter(|_| is_allowed).ok_or(Status::LayoutUnavailable)?;
    match (args.layout_type, args.iomode) {
        (LAYOUT_TYPE, IOMODE_READ) => {}
        // Writes must go through the home node.
        (LAYOUT_TYPE, IOMODE_RW) => return Err(Status::LayoutUnavailable),
        (LAYOUT_TYPE, _) => return Err(Status::BadIomode),
        _ => return Err(Status::UnknownLayoutType),
    }
    if cx.stateid(&args.stateid)?.other[..4] == STATEID_PREFIX {
        authorize_by_permission(cx, node, open::ACCESS_READ).await?;
    } else {
        authorize(cx, node, &args.stateid, open::ACCESS_READ).await?;
        confirmation::wait(cx, node, &args.stateid).await?;
    }
    let attrs = node.attributes(cx.caller).await?;
    if attrs.size < FILE_SIZE_MIN || cx.client()?.is_layout_refused(node.key(), cx.server.now()) {
        return Err(Status::LayoutUnavailable);
    }
    // Data servers read as the file's owner, whom the source may squash or refuse.
    let owner = Credentials::new(attrs.uid, attrs.gid, []);
    if attrs.uid == forebay_vfs::UNKNOWN_ID
        || !node.volume().access(&owner, &node.file, cx.call(forebay_vfs::volume::Use::Attributes)).await?.read
    {
        return Err(Status::LayoutUnavailable);
    }
    // A client that cannot reach the nodes would wait a minute for each mirror, so there is only one.
    let holders = node.volume().data_holders(&*node.file, args.offset);
    let device = holders.into_iter().find_map(|holder| devices.device(holder)).ok_or(Status::LayoutUnavailable)?;
    let (handle, stateid) = (cx.server.namespace.read_capability(node)?, stateid(cx, cx.client()?, node));
    cx.server.namespace.node_registered(cx.current()?).await?;
    // The client reads as the file's owner, because it sends no supplementary groups to a data server.
    let digits = |id: u32| Opaque::new(id.to_string()).ok_or(Status::ServerFault);
    let (user, group) = (digits(attrs.uid)?, digits(attrs.gid)?);
    let handles = List::new(vec![handle]).ok_or(Status::ServerFault)?;
    let server = DataServer { device, efficiency: EFFICIENCY, stateid: Stateid::ANONYMOUS, handles, user, group };
    let mirror = Mirror { servers: List::new(vec![server]).ok_or(Status::ServerFault)? };
    let mirrors = List::new(vec![mirror]).ok_or(Status::ServerFault)?;
    let body = FlexLayout { stripe_unit: 0, mirrors, flags: 0, statistics_hint: 0 }.to_bytes();
    let content = LayoutContent { layout_type: LAYOUT_TYPE, body: Opaque::new(body).ok_or(Status::ServerFault)? };
    let length = if wants_whole_file(args) { u64::MAX } else { STRIPE_BYTES };
    let layout = Layout { offset: args.offset - args.offset % STRIPE_BYTES, length, iomode: IOMODE_READ, content };
    cx.server.metrics.layouts.increment(1);
    Ok(LayoutGetOk { return_on_close: false, stateid, layouts: List::new(vec![layout]).ok_or(Status::ServerFault)? })
}

/// Linux before 5.7 rejects a layout of less than the whole file, and always asks for that. Later versions ask for it
/// only together with an OPEN, whose stateid is then the current one.
fn wants_whole_file(args: &LayoutGetArgs) -> bool {
    (args.offset, args.length) == (0, u64::MAX) && args.stateid != Stateid::CURRENT
}

/// GETDEVICEINFO: returns a node's address.
pub(crate) fn device_info(cx: &Context<'_>, args: &GetDeviceInfoArgs) -> GetDeviceInfoReply {
    if args.layout_type != LAYOUT_TYPE {
        return GetDeviceInfoReply::Err(Status::UnknownLayoutType);
    }
    // The layouts that such a client still has must not make it wait for another data server.
    let is_refused = cx.client().is_ok_and(|client| client.failed_data_server(cx.server.now()).is_some());
    let address = cx.server.devices().filter(|_| !is_refused).and_then(|devices| devices.address(&args.device));
    let Some(body) = address.and_then(device) else { return GetDeviceInfoReply::Err(Status::NoEnt) };
    // The layout type and the length precede the body.
    let size = u32::try_from(body.len() + 8).unwrap_or(u32::MAX);
    if args.max_count != 0 && args.max_count < size {
        return GetDeviceInfoReply::TooSmall(size);
    }
    let address = DeviceAddress { layout_type: LAYOUT_TYPE, body };
    GetDeviceInfoReply::Ok(GetDeviceInfoOk { address, notifications: Bitmap::EMPTY })
}

fn device(at: SocketAddr) -> Option<forebay_proto::nfs4::Blob> {
    let (netid, port) = (if at.is_ipv4() { "tcp" } else { "tcp6" }, at.port());
    let address = Opaque::new(format!("{}.{}.{}", at.ip(), port >> 8, port & 0xff))?;
    let addresses = List::new(vec![NetAddress { netid: Opaque::new(netid)?, address }])?;
    // The client would take an NFSv4.1 data server for another connection to the server that it has mounted.
    let version =
        DeviceVersion { version: 3, minor_version: 0, read_size: IO_MAX, write_size: IO_MAX, tightly_coupled: false };
    Opaque::new(FlexDevice { addresses, versions: List::new(vec![version])? }.to_bytes())
}

/// LAYOUTRETURN, which may include error reports.
pub(crate) fn layout_return(cx: &Context<'_>, args: &LayoutReturnArgs) -> Result<LayoutReturnOk, Status> {
    if args.layout_type != LAYOUT_TYPE {
        return Err(Status::UnknownLayoutType);
    }
    if let LayoutReturnWhat::File(file) = &args.what {
        let errors = List::<IoErrors, 64>::decode(&mut Reader::new(file.body.as_bytes().clone()));
        errors.iter().flat_map(|errors| errors.iter()).for_each(|error| record_errors(cx, &error.errors));
    }
    Ok(LayoutReturnOk { stateid: None })
}

/// LAYOUTERROR: the client failed to read from a data server.
pub fn error(cx: &Context<'_>, args: &LayoutErrorArgs) -> Result<(), Status> {
    record_errors(cx, &args.errors);
    Ok(())
}

fn record_errors(cx: &Context<'_>, errors: &[DeviceError]) {
    if let (Ok(client), Some(error)) = (cx.client(), errors.iter().find(|error| error.status == Status::Nxio))
        && client.failed_data_server(cx.server.now()).is_none()
    {
        tokio::spawn(check_data_server(cx.server.clone(), client.clone(), error.clone()));
    }
    // Any other error would recur, and Linux would request layouts for ever instead of reading through this node.
    if errors.iter().any(|error| error.status != Status::Nxio)
        && let (Ok(client), Ok(node)) = (cx.client(), cx.file())
    {
        client.layout_failed(node.key(), cx.server.now());
    }
    let count = errors.len();
    if count > 0 {
        cx.server.metrics.layout_errors.increment(count as u64);
        let client = cx.caller.address;
        tracing::debug!(%client, count, "client reported errors for pNFS reads");
    }
}

/// A data server that has failed is replaced when the ring changes. If it is running, the client's path is at fault.
async fn check_data_server(server: Arc<Server>, client: Arc<ClientShared>, error: DeviceError) -> Option<()> {
    let _only_check = client.check_report()?;
    let data_server = server.devices()?.address_if_running(&error.device).await?;
    // Linux reports a failed connection as an error of no operation.
    let cannot_connect = error.operation != OpNumber::Read as u32;
    let minutes = client.data_server_failed((error.device, data_server), cannot_connect, server.now())? / 60_000;
    let name = server.clients.lock().name(client.id);
    tracing::warn!(client = client.id.0, name, %data_server, minutes, "client cannot read from a data server; it gets no layouts");
    Some(())
}

/// Recalls all layouts after each ring change, since clients would otherwise wait for data servers that are gone.
pub async fn recall_on_ring_change(server: Arc<Server>) {
    let Some(devices) = server.devices() else { return };
    let mut ring_changes = devices.ring_changes();
    loop {
        match tokio::time::timeout(RECALL_RETRY, ring_changes.changed()).await {
            Ok(Ok(())) => server.clients.lock().recall_layouts(),
            Ok(Err(_)) => return,
            // Retry the clients that had no session yet or were busy.
            Err(_) => {}
        }
        server.clients.lock().retain_data_servers(|device| devices.address(device).is_some());
        let clients = server.clients.lock().take_layout_recalls(server.now());
        // One task per client, so that an unresponsive one delays no other.
        for (client, tries) in clients {
            let session = server.sessions.with_back_channel(client.id);
            tokio::spawn(recall(client, session, tries));
        }
    }
}

async fn recall(client: Arc<ClientShared>, session: Option<Arc<Session>>, tries: u32) {
    let what = LayoutRecallWhat::All;
    let recall = CbLayoutRecallArgs { layout_type: LAYOUT_TYPE, iomode: IOMODE_ANY, changed: true, what };
    let status = match session {
        Some(session) => session.callback_status(CallbackOp::LayoutRecall(recall)).await,
        None => None,
    };
    client.recall_again(match status {
        // Linux replies NOMATCHING_LAYOUT whatever it had. Recall once more, in case a layout was in flight.
        Some(Status::Ok | Status::NoMatchingLayout) => u32::from(tries > 1),
        _ => tries - 1,
    });
}
