//! pNFS reads of large files: the layouts that clients receive, and what the filehandles in them permit.

use std::net::SocketAddr;

use forebay_client::{Session, SessionOptions, layouts};
use forebay_proto::{
    nfs3::{self, GetAttr, Read, ReadArgs, Status as Status3, Write, WriteArgs},
    nfs4::{
        Bitmap, Op, OpReply, Stateid, Status, access,
        callback::CallbackOp,
        flex_files::{DataServer, DeviceError, DeviceId, IOMODE_READ, IOMODE_RW, IoErrors, LAYOUT_TYPE},
        ops::{
            getdeviceinfo::{GetDeviceInfoArgs, GetDeviceInfoReply},
            layouterror::LayoutErrorArgs,
            layoutget::LayoutGetArgs,
            layoutreturn::{LayoutReturnArgs, LayoutReturnFile, LayoutReturnWhat},
        },
    },
    xdr::{List, Opaque, Xdr as _},
};

use crate::{
    common::{
        HANG_TIMEOUT, credential,
        holder::{Holder, OnRecall},
        nfs3_client::Client,
        ops, retry_status, run, run_retrying, status,
    },
    farm::{Farm, admin_command},
};

const SIZE: usize = 5 << 20;

fn layout(path: &str, iomode: u32, layout_type: u32) -> Vec<Op> {
    let (offset, length, min_length, max_count) = (4 << 20, u64::MAX, 4096, 4096);
    let (stateid, signal_available) = (Stateid::ANONYMOUS, false);
    let args = LayoutGetArgs { signal_available, layout_type, iomode, offset, length, min_length, stateid, max_count };
    ops::at_then(path, [Op::LayoutGet(args)])
}

/// The data servers in the layout of the first stripe.
pub async fn servers(session: &Session) -> Vec<DataServer> {
    servers_of(session, 0).await
}

/// The distinct data servers of many stripes, including those beyond the end of the file.
pub(super) async fn stripe_owners(session: &Session) -> Vec<DataServer> {
    let mut all = std::collections::BTreeMap::new();
    for stripe in 0..64 {
        all.extend(servers_of(session, stripe).await.into_iter().map(|server| (server.device, server)));
    }
    all.into_values().collect()
}

async fn servers_of(session: &Session, stripe: u64) -> Vec<DataServer> {
    let get = || ops::at_then("/tree/large", [layouts::get(Stateid::ANONYMOUS, (stripe << 26) + (4 << 20))]);
    let replies = run_retrying(session, get).await;
    let Some(OpReply::LayoutGet(reply)) = replies.last() else { panic!("{replies:?}") };
    let servers = layouts::segment(reply).unwrap_or_else(|| panic!("{reply:?}"));
    assert_eq!((servers.offset, servers.length), (stripe << 26, 64 << 20), "the layout covers one stripe");
    assert_eq!(servers.servers.len(), 1, "a client that cannot reach the nodes would wait for each mirror");
    servers.servers
}

async fn device(session: &Session, device: DeviceId, max_count: u32) -> GetDeviceInfoReply {
    let args = GetDeviceInfoArgs { device, layout_type: LAYOUT_TYPE, max_count, notifications: Bitmap::EMPTY };
    match run(session, [Op::GetDeviceInfo(args)]).await.pop() {
        Some(OpReply::GetDeviceInfo(reply)) => reply,
        other => panic!("{other:?}"),
    }
}

/// Resolves a device ID to its address, as a client does.
pub async fn address(session: &Session, id: DeviceId) -> SocketAddr {
    layouts::address(&device(session, id, 4096).await).expect("a device's address")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn layouts_direct_clients_to_stripe_owners() {
    let mut farm = Farm::new(3);
    (0..3).for_each(|node| farm.start_with(node, &["--client-address=advertised".into()]));
    farm.wait_for_ring();
    let data: Vec<u8> = (0..SIZE).map(|at| (at / 7) as u8).collect();
    forebay_fixtures::write_old(farm.home.path().join("tree/large"), &data).unwrap();
    std::fs::write(farm.home.path().join("tree/small"), "small").unwrap();
    let session = farm.client(0, "a").await;
    // A node fetches the other nodes' client addresses in the background.
    let mut data_servers = stripe_owners(&session).await;
    while data_servers.len() < 3 {
        tokio::time::sleep(std::time::Duration::from_millis(50)).await;
        data_servers = stripe_owners(&session).await;
    }
    let mut at = Vec::new();
    for server in &data_servers {
        let addr = address(&session, server.device).await;
        at.push(addr);
        let uid: u32 = std::str::from_utf8(&server.user).unwrap().parse().unwrap();
        let client = Client::connect(addr, credential(uid)).await;
        let file = Opaque::new(server.handles[0].as_bytes().clone()).unwrap();
        let reading = ReadArgs { file: file.clone(), offset: 4 << 20, count: 1 << 20 };
        let read = client.call::<Read>(reading).await.unwrap();
        assert!(read.data[..] == data[4 << 20..] && read.eof, "from {addr}");
        // The filehandle permits reading this file and nothing else.
        assert_eq!(client.call::<GetAttr>(file.clone()).await.unwrap_err().status, Status3::BadHandle);
        let (count, data, stable) = (1, Opaque::new("x").unwrap(), nfs3::StableHow::FileSync);
        let writing = WriteArgs { file, offset: 0, count, stable, data };
        assert_eq!(client.call::<Write>(writing).await.unwrap_err().status, Status3::BadHandle);
    }
    at.sort();
    assert_eq!(at, [0, 1, 2].map(|node| farm.nfs(node)));
    let GetDeviceInfoReply::TooSmall(enough) = device(&session, data_servers[0].device, 20).await else {
        panic!("no TOOSMALL")
    };
    assert!(matches!(device(&session, data_servers[0].device, enough).await, GetDeviceInfoReply::Ok(_)));
    assert_eq!(device(&session, [9; 16], 4096).await, GetDeviceInfoReply::Err(Status::NoEnt));

    for (refused, why) in [
        (layout("/tree/small", IOMODE_READ, LAYOUT_TYPE), Status::LayoutUnavailable),
        (layout("/tree/large", IOMODE_RW, LAYOUT_TYPE), Status::LayoutUnavailable),
        (layout("/tree/large", 7, LAYOUT_TYPE), Status::BadIomode),
        (layout("/tree/large", IOMODE_READ, 1), Status::UnknownLayoutType),
        (layout("/tree", IOMODE_READ, LAYOUT_TYPE), Status::IsDir),
    ] {
        assert_eq!(status(&session, refused.clone()).await, why, "{refused:?}");
    }
    // `forebay doctor` reports a client that never requests a layout.
    let old = farm.client(0, "old").await;
    let mut output = String::new();
    // The report needs a minimum number of reads, for which a slow machine needs a longer interval.
    for interval in ["1", "4", "16"] {
        let admin = farm.admin(0).to_string();
        let doctor_task = tokio::task::spawn_blocking(move || {
            let mut doctor = admin_command();
            doctor.args(["doctor", "--interval", interval, "--admin", &admin]).output().unwrap()
        });
        while !doctor_task.is_finished() {
            run(&old, ops::at_then("/tree/large", [ops::read(Stateid::ANONYMOUS, 4 << 20, 1024)])).await;
            // Renews the lease of the client that has the layouts.
            run(&session, []).await;
        }
        output = String::from_utf8_lossy(&doctor_task.await.unwrap().stdout).into_owned();
        if output.contains("old (forebay ") {
            break;
        }
    }
    assert!(output.contains("old (forebay ") && output.contains("nfs_layout_flexfiles"), "{output}");
    assert!(!output.contains("a (forebay "), "a client that uses layouts is not reported: {output}");
    std::os::unix::fs::chown(farm.home.path().join("tree/large"), Some(7), Some(8)).unwrap();
    let private = std::os::unix::fs::PermissionsExt::from_mode(0o600);
    std::fs::set_permissions(farm.home.path().join("tree/large"), private).unwrap();
    let other_user = Session::open(&SessionOptions::new(farm.nfs(1), "b", 1000, 1000)).await.unwrap();
    let wanted = run_retrying(&other_user, || layout("/tree/large", IOMODE_READ, LAYOUT_TYPE)).await;
    assert_eq!(wanted.last().unwrap().status(), Status::LayoutUnavailable, "without access {}", access::READ);

    farm.kill(1);
    while address_is_known(&session, &data_servers, farm.nfs(1)).await {
        tokio::time::sleep(std::time::Duration::from_millis(50)).await;
    }
    assert_eq!(stripe_owners(&session).await.len(), 2, "layouts omit a failed node");
}

async fn address_is_known(session: &Session, layout: &[DataServer], gone: SocketAddr) -> bool {
    for server in layout {
        if layouts::address(&device(session, server.device, 4096).await) == Some(gone) {
            return true;
        }
    }
    false
}

/// Linux asks for a new layout after each error at a data server. Only the server can end that loop.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_layout_is_granted_for_a_file_that_data_servers_cannot_read() {
    let mut farm = Farm::new(1);
    farm.start_with(0, &["--client-address=advertised".into()]);
    farm.wait_for_ring();
    let tree = farm.home.path().join("tree");
    for name in ["large", "refused"] {
        forebay_fixtures::write_old(tree.join(name), vec![1; SIZE]).unwrap();
    }
    // Data servers read as the file's owner, who has no read permission here.
    std::os::unix::fs::chown(tree.join("refused"), Some(4001), None).unwrap();
    std::fs::set_permissions(tree.join("refused"), std::os::unix::fs::PermissionsExt::from_mode(0o044)).unwrap();
    let (session, other) = (farm.client(0, "a").await, farm.client(0, "b").await);
    let get = |path| layout(path, IOMODE_READ, LAYOUT_TYPE);
    let device = servers(&session).await[0].device;
    assert_eq!(status(&session, get("/tree/refused")).await, Status::LayoutUnavailable);
    report(&session, device, Status::Io).await;
    assert_eq!(status(&session, get("/tree/large")).await, Status::LayoutUnavailable);
    assert_eq!(status(&other, get("/tree/large")).await, Status::Ok, "other clients are not affected");
}

async fn report(session: &Session, device: DeviceId, error: Status) {
    let errors = List::new(vec![DeviceError { device, status: error, operation: 25 }]).unwrap();
    let report = LayoutErrorArgs { offset: 0, length: 4096, stateid: Stateid::ANONYMOUS, errors };
    assert_eq!(status(session, ops::at_then("/tree/large", [Op::LayoutError(report)])).await, Status::Ok);
}

/// NFSv4.1 has no LAYOUTERROR, so a client reports errors when it returns a layout.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connection_error_in_a_layout_return_recalls_the_clients_layouts() {
    let mut farm = Farm::new(1);
    farm.start_with(0, &["--client-address=advertised".into()]);
    farm.wait_for_ring();
    forebay_fixtures::write_old(farm.home.path().join("tree/large"), vec![1; SIZE]).unwrap();
    let options = SessionOptions { is_called: true, minor_version: 1, ..SessionOptions::new(farm.nfs(0), "a", 0, 0) };
    let Holder { session, mut callbacks, .. } = Holder::connect(options, OnRecall::Return).await;
    let device = stripe_owners(&session).await[0].device;
    let errors = List::new(vec![DeviceError { device, status: Status::Nxio, operation: 0 }]).unwrap();
    let (offset, length, stateid) = (0, 4096, Stateid::ANONYMOUS);
    let mut body = List::<_, 1>::new(vec![IoErrors { offset, length, stateid, errors }]).unwrap().to_bytes().to_vec();
    // An empty list of statistics follows.
    body.extend([0; 4]);
    let what = LayoutReturnWhat::File(LayoutReturnFile { offset, length, stateid, body: Opaque::new(body).unwrap() });
    let args = LayoutReturnArgs { reclaim: false, layout_type: LAYOUT_TYPE, iomode: IOMODE_READ, what };
    assert_eq!(status(&session, ops::at_then("/tree/large", [Op::LayoutReturn(args)])).await, Status::Ok);
    let recall = tokio::time::timeout(HANG_TIMEOUT, callbacks.recv()).await.expect("no recall");
    assert!(matches!(recall, Some(CallbackOp::LayoutRecall(_))), "{recall:?}");
    farm.wait("the client is named", || farm.log(0).contains("client cannot read from a data server"));
    let get = || layout("/tree/large", IOMODE_READ, LAYOUT_TYPE);
    assert_eq!(retry_status(&session, get).await, Status::LayoutUnavailable);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_that_cannot_reach_a_running_node_loses_its_layouts_and_is_named() {
    let mut farm = Farm::new(3);
    (0..3).for_each(|node| farm.start_with(node, &["--client-address=advertised".into()]));
    farm.wait_for_ring();
    farm.wait_for_voters();
    forebay_fixtures::write_old(farm.home.path().join("tree/large"), vec![1; SIZE]).unwrap();
    let (firewalled, unlucky) = (farm.client(0, "firewalled").await, farm.client(0, "unlucky").await);
    let mut devices = std::collections::HashMap::new();
    while devices.len() < 3 {
        for server in stripe_owners(&unlucky).await {
            devices.insert(address(&unlucky, server.device).await, server.device);
        }
    }
    let (failed, running) = (devices[&farm.nfs(1)], devices[&farm.nfs(2)]);
    farm.kill(1);
    report(&unlucky, failed, Status::Nxio).await;
    report(&firewalled, running, Status::Nxio).await;
    let problems = |farm: &Farm| farm.http_get(farm.admin(0), "/status").unwrap_or_default();
    let expected = format!("\"`firewalled` cannot read from the pNFS data server at {}", farm.nfs(2));
    farm.wait("the client is named", || problems(&farm).contains(&expected));
    farm.wait_for_ring();
    let get = || layout("/tree/large", IOMODE_READ, LAYOUT_TYPE);
    assert_eq!(retry_status(&firewalled, get).await, Status::LayoutUnavailable);
    assert_eq!(device(&firewalled, running, 4096).await, GetDeviceInfoReply::Err(Status::NoEnt));
    assert_eq!(retry_status(&unlucky, get).await, Status::Ok, "a node's failure is not the client's fault");
    farm.start_with(1, &["--client-address=advertised".into()]);
    farm.wait_for_ring();
    assert!(problems(&farm).contains(&expected), "another node's restart changes nothing");
    farm.kill(2);
    farm.wait("the pause ends with its node", || {
        farm.http_get(farm.admin(0), "/status").is_some_and(|status| !status.contains("`firewalled` cannot read"))
    });
}

/// Before 5.7, Linux's `ff_layout_check_layout` rejects a layout unless its offset is 0 and its length all ones.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kernels_that_accept_only_whole_file_layouts_get_them() {
    let mut farm = Farm::new(1);
    farm.start_with(0, &["--client-address=advertised".into()]);
    farm.wait_for_ring();
    forebay_fixtures::write_old(farm.home.path().join("tree/large"), vec![1; SIZE]).unwrap();
    let session = farm.client(0, "a").await;
    let get = |stateid| {
        let Op::LayoutGet(args) = layouts::get(stateid, 0) else { unreachable!() };
        Op::LayoutGet(LayoutGetArgs { length: u64::MAX, ..args })
    };
    let range = |replies: &[OpReply]| {
        let Some(OpReply::LayoutGet(reply)) = replies.last() else { panic!("{replies:?}") };
        layouts::segment(reply).map(|segment| (segment.offset, segment.length))
    };
    let with_open = || ops::at_then("/tree", [ops::open("o", "large", ops::READ, 0), get(Stateid::CURRENT)]);
    let replies = run_retrying(&session, with_open).await;
    assert_eq!(range(&replies), Some((0, 64 << 20)), "all kernels since 4.18 ask for the whole file in an OPEN");
    let opened = super::restore::stateid(&replies);
    assert_eq!(
        range(&run_retrying(&session, || ops::at_then("/tree/large", [get(opened)])).await),
        Some((0, u64::MAX))
    );
}
