//! A standalone node in front of another that acts as the filer.

use forebay_client::{Session, SessionOptions};
use forebay_proto::{
    nfs3::{self, mount},
    nfs4::{Op, Status},
    rpc::{self, AcceptStatus, CallHeader, ReplyHeader},
    xdr::{Encoded, Opaque, Reader, Xdr as _},
};

use super::restore::handle;
use crate::{
    common::{
        authority::{Authority, pem},
        credential,
        nfs3_client::{Client, dir_op},
        ops, retry, retry_status, run_retrying, status,
    },
    farm::{Farm, admin_command},
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_discovers_the_exports_of_a_source_that_requires_its_certificate() {
    let (mut farm, authority) = (Farm::new(0), Authority::new());
    let files = authority.files(&farm.nfs(0).ip().to_string(), true);
    let (certificate, key) = authority.issue("cache.example", false);
    let (tree, clients) = (farm.home.path().join("tree"), files.clients.unwrap());
    std::fs::write(tree.join("file"), "content").unwrap();
    let flag = |name: &str, path: &std::path::Path| format!("--tls-{name}={}", path.display());
    let export = |name: &str| format!("--export=/vol/{name}=file://{},certificate=cache.example", tree.display());
    let filer = [
        flag("certificate", &files.certificate),
        flag("key", &files.key),
        flag("clients", &clients),
        export("a"),
        export("b"),
    ];
    farm.start_standalone(0, &filer);
    let node = [
        format!("--export=/t=nfs://{}/vol,discover=on,source_tls=on,rescan=1s", farm.nfs(0)),
        flag("sources", &clients),
        flag("source-certificate", &authority.file("node.pem", &pem("CERTIFICATE", &certificate))),
        flag("source-key", &authority.file("node.key", &pem("PRIVATE KEY", &key.serialize_der()))),
    ];
    farm.start_standalone(1, &node);
    farm.start_standalone(2, &node[..2]);

    farm.wait("two exports", || farm.export(1, &["list"]).1.matches("(discovered)").count() == 2);
    // The list shows the table, which the node applies a moment later.
    farm.wait("both are served", || farm.status(1).is_some_and(|status| status.exports.len() == 2));
    let session = Session::open(&SessionOptions::new(farm.nfs(1), "a", 0, 0)).await.unwrap();
    assert_eq!(run_retrying(&session, || ops::at("/t/b/file")).await.last().unwrap().status(), Status::Ok);
    farm.wait("the node without a certificate finds nothing", || has_failed_scan(&farm, 2));
}

#[test]
fn failed_scan_removes_no_export() {
    let mut farm = Farm::new(0);
    let export = |name: &str| format!("--export=/vol/{name}=file://{}", farm.home.path().join("tree").display());
    let filer = [export("a"), export("b")];
    farm.start_standalone(0, &filer);
    farm.start_standalone(1, &[format!("--export=/t=nfs://{}/vol,discover=on,rescan=1s,timeout=2s", farm.nfs(0))]);
    let discovered = |farm: &Farm| farm.export(1, &["list"]).1.matches("(discovered)").count();
    farm.wait("two exports", || discovered(&farm) == 2);

    farm.kill(0);
    farm.wait("a scan fails", || has_failed_scan(&farm, 1));
    // An export is removed when it is missing from two scans.
    std::thread::sleep(std::time::Duration::from_secs(6));
    assert_eq!(discovered(&farm), 2);

    farm.start_standalone(0, &filer[..1]);
    farm.wait("the withdrawn export is removed", || discovered(&farm) == 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nfs4_clients_start_at_their_root_and_nfs3_clients_use_whole_paths() {
    let mut farm = Farm::new(0);
    let export = |name: &str| format!("--export={name}={}", farm.source_url("/tree"));
    farm.start_standalone(0, &[export("/srv/nfs/tools"), export("/other"), "--nfs4-root=/srv/nfs/".into()]);
    farm.wait("the node", || farm.status(0).is_some());
    let (four, three) = (farm.client(0, "a").await, Client::connect(farm.nfs(0), credential(0)).await);
    assert_eq!(handle(&four, "/tools").await.as_bytes(), three.mount("/srv/nfs/tools").await.as_bytes());
    assert_eq!(status(&four, ops::at_then("/tools", [Op::LookupP(())])).await, Status::Ok);
    for outside in [ops::at("/other"), ops::at_then("/tools", [Op::LookupP(()), Op::LookupP(())])] {
        assert_eq!(status(&four, outside).await, Status::NoEnt);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mount_of_a_closed_export_is_refused_unless_it_leads_to_an_open_one() {
    let mut farm = Farm::new(0);
    let exports = [("/a", "192.0.2.1"), ("/a/b/closed", "192.0.2.1"), ("/a/c/open", "*")];
    let source = farm.source_url("/tree");
    farm.start_standalone(0, &exports.map(|(name, clients)| format!("--export={name}={source},{clients},ro")));
    farm.wait("the node", || farm.status(0).is_some());
    let client = Client::connect(farm.nfs(0), credential(0)).await;
    for (path, is_mounted) in [("/a", true), ("/a/b", false), ("/a/b/closed", false), ("/a/c/open", true)] {
        assert_eq!(client.call::<mount::Mnt>(Opaque::new(path).unwrap()).await.is_ok(), is_mounted, "{path}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_without_nfs4_answers_mount_over_udp_and_reports_refused_versions() {
    let mut farm = Farm::new(0);
    let export = |number| format!("--export=/export-with-a-long-name-{number}={}", farm.source_url("/tree"));
    let flags: Vec<_> = (0..4).map(export).chain(["--nfs4=off".into(), "--mount-port=20048".into()]).collect();
    farm.start_standalone(0, &flags);
    farm.wait("the node", || farm.status(0).is_some());
    let (port, path) = (farm.address(0, 20_048), "/export-with-a-long-name-0");
    let root = Client::connect(port, credential(0)).await.mount(path).await;
    let socket = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
    socket.connect(port).await.unwrap();
    let ask = async |call: Encoded| {
        let mut reply = Vec::with_capacity(2048);
        let (sent, _) = (socket.send(&call.to_bytes()).await.unwrap(), socket.recv_buf(&mut reply).await);
        assert!(reply.len() <= 2 * sent);
        rpc::Reply::decode(Reader::new(reply.into())).unwrap()
    };
    let mut mounted = ask(nfs3::call_record::<mount::Mnt>(1, &credential(0), &Opaque::new(path).unwrap())).await;
    assert_eq!(<mount::Mnt as nfs3::Procedure>::Reply::decode(&mut mounted.results).unwrap().unwrap().root, root);
    let listed = ask(nfs3::call_record::<mount::Export>(2, &rpc::Credential::None, &())).await;
    assert_eq!(listed.header, ReplyHeader::Accepted(AcceptStatus::SystemError));

    let client = Client::connect(farm.nfs(0), credential(0)).await;
    for (version, is_reported) in [(4, false), (2, true)] {
        let header =
            CallHeader { xid: version, program: nfs3::PROGRAM, version, procedure: 0, credential: credential(0) };
        let reply = client.raw(header.record(&bytes::Bytes::new()).to_vec()).await.unwrap();
        let mismatch = ReplyHeader::Accepted(AcceptStatus::ProgramMismatch { low: 3, high: 3 });
        assert_eq!(rpc::Reply::decode(Reader::new(reply)).unwrap().header, mismatch);
        match is_reported {
            true => farm.wait("the problem", || farm.problems(0, "version-refused").contains("with vers=3")),
            false => assert_eq!(farm.metric(0, "forebay_nfs_wrong_version_total"), 0.0),
        }
    }
}

fn has_failed_scan(farm: &Farm, node: usize) -> bool {
    let admin = format!("--admin={}", farm.admin(node));
    let doctor = admin_command().args(["doctor", &admin]).output();
    String::from_utf8_lossy(&doctor.unwrap().stdout).contains("cannot discover the exports")
}

#[test]
fn probe_reports_in_text_and_changes_nothing_without_a_scratch_directory() {
    let mut farm = Farm::new(0);
    let tree = farm.home.path().join("tree");
    forebay_fixtures::write_old(tree.join("confidential"), vec![b'x'; 8 << 20]).unwrap();
    farm.start_standalone(0, &[format!("--export=/vol=file://{},no_root_squash", tree.display())]);
    farm.wait("the export is served", || farm.status(0).is_some_and(|status| status.exports.len() == 1));
    let modified = || std::fs::metadata(&tree).unwrap().modified().unwrap();
    let before = modified();
    for (scheme, acls) in [("nfs", "nfs4"), ("nfs3", "posix")] {
        let url = format!("{scheme}://{}/vol", farm.nfs(0));
        let output = admin_command().args(["probe", &url]).output().unwrap();
        let report = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.success(), "{report}{}", String::from_utf8_lossy(&output.stderr));
        let row = |name: &str| report.lines().find(|line| line.starts_with(name)).unwrap_or_default();
        assert!(row("ACLs").ends_with(acls) && row("Read throughput").ends_with("/s"), "{report}");
        assert!(!report.contains("confidential") && modified() == before, "{report}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_fail_once_an_outage_has_lasted_for_the_limit() {
    let mut farm = Farm::new(0);
    let tree = farm.home.path().join("tree");
    std::fs::write(tree.join("file"), "content").unwrap();
    let filer = [format!("--export=/vol=file://{},no_root_squash", tree.display())];
    farm.start_standalone(0, &filer);
    let export = |name, option| format!("--export=/{name}=nfs://{}/vol,no_root_squash,timeout=1s{option}", farm.nfs(0));
    farm.start_standalone(1, &[export("soft", ",fail_after=2s"), export("hard", "")]);
    farm.wait("the nodes", || (0..2).all(|node| farm.status(node).is_some()));
    let (four, three) = (farm.client(1, "a").await, Client::connect(farm.nfs(1), credential(0)).await);
    let root = three.mount("/soft").await;
    let handles = [handle(&four, "/soft").await, handle(&four, "/hard").await];
    let call = |export: usize, op: &Op| vec![ops::putfh(&handles[export]), op.clone()];
    farm.kill(0);
    let (lookup, remove) = (ops::lookup("other"), ops::remove("file"));
    assert_eq!(retry_status(&four, || call(0, &lookup)).await, Status::Io);
    assert_eq!(status(&four, call(0, &remove)).await, Status::Io);
    assert_eq!(three.call::<nfs3::Lookup>(dir_op(&root, "other")).await.unwrap_err().status, nfs3::Status::Io);
    assert_eq!(status(&four, call(1, &lookup)).await, Status::Delay);
    farm.start_standalone(0, &filer);
    let replies = retry(&four, &[Status::Io, Status::Delay], || call(0, &lookup)).await;
    assert_eq!(replies.last().unwrap().status(), Status::NoEnt);
    assert!(tree.join("file").exists(), "a mutation that has failed is not executed later");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn of_very_many_exports_only_those_in_use_have_metrics() {
    let mut farm = Farm::new(0);
    let export = |number| {
        std::fs::create_dir(farm.home.path().join(format!("tree/e{number}"))).unwrap();
        format!("--export=/e{number}={}", farm.source_url(&format!("/tree/e{number}")))
    };
    let exports: Vec<_> = (0..101).map(export).collect();
    farm.start_standalone(0, &exports);
    farm.wait("the node", || farm.status(0).is_some());
    handle(&farm.client(0, "a").await, "/e7").await;
    let metrics = farm.metrics(0);
    let labelled = |label| metrics.lines().filter(move |line| line.contains(label));
    for label in ["export=\"", "source=\""] {
        assert!(labelled(label).count() > 0);
        assert_eq!(labelled(label).find(|line| !line.contains("/e7\"")), None);
    }
}
