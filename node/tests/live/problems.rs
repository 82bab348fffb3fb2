//! Each problem of the health model is caused on real processes, appears in every view, and clears.

use std::{
    fs::{self, Permissions},
    io::{Read as _, Write as _},
    net::{SocketAddr, TcpListener, TcpStream},
    os::unix::fs::PermissionsExt as _,
    process::Command,
};

use forebay_chaos::lab::net::Net;
use forebay_client::{Session, SessionOptions};
use forebay_fixtures::process::Process;

use crate::{
    farm::Farm,
    live::{ADMIN_TOKEN, browser::Browser, forebay, live, output_text},
};

/// Waits until the node's metric, its live view, `top`, `status` and `doctor` all show the problem `what`, whose
/// description contains `cause`. Returns whether the commands have succeeded.
fn appears(farm: &Farm, node: usize, what: &str, cause: &str) -> bool {
    farm.wait(what, || farm.metrics(node).contains(&format!("forebay_problems{{problem=\"{what}\"")));
    let admin = farm.admin(node);
    farm.wait(what, || live(admin).troubles.iter().any(|it| it.finding.what == what));
    let [top, status, doctor] = [&["top", "--once"][..], &["status"], &["doctor", "--interval=0.5"]].map(|arguments| {
        let output = forebay(admin, arguments);
        assert!(output_text(&output).contains(cause), "{arguments:?} lacks `{cause}`:\n{}", output_text(&output));
        output.status.success()
    });
    assert!(top && status == doctor);
    status
}

fn clears(farm: &Farm, node: usize, what: &str) {
    let is_absent = |text: Option<String>| text.is_some_and(|text| !text.contains(&format!("\"{what}\"")));
    farm.wait(what, || {
        ["/metrics", "/v1/live", "/v1/problems"]
            .map(|path| farm.http_get(farm.admin(node), path))
            .into_iter()
            .all(is_absent)
    });
}

#[test]
fn problems_of_sources_disks_and_backups_appear_and_clear() {
    const FILER: usize = 0;
    const NODE: usize = 1;
    let mut farm = Farm::new(0);
    let home = farm.home.path().to_owned();
    let (tree, disk, key) = (home.join("tree"), home.join("disk"), home.join("token"));
    let chmod = |name: &str, mode| fs::set_permissions(tree.join(name), Permissions::from_mode(mode)).unwrap();
    fs::create_dir_all(tree.join("locked/inner")).unwrap();
    chmod("locked", 0o700);
    let filer = [format!("--export=/vol=file://{},backup=visible", tree.display())];
    let source = format!("nfs://{}/vol", farm.nfs(FILER));
    let mut node = [
        format!("--export=/typo={source}/tols,backup=off"),
        format!("--export=/locked={source}/locked/inner,backup=off"),
        format!("--export=/home={source},no_root_squash"),
        "--cache=/dev/nvme99n1".into(),
        "--cache-size=32MiB".into(),
        format!("--recovery-key-file={}", key.display()),
        "--backup-seconds=1".into(),
    ];
    fs::write(key, "a recovery key that is long enough for the node").unwrap();
    farm.start_standalone(NODE, &node);
    assert!(!appears(&farm, NODE, "source-down", "Connection refused"));
    farm.start_standalone(FILER, &filer);
    clears(&farm, NODE, "source-down");

    appears(&farm, NODE, "export-not-found", "tols: the server has no such path");
    appears(&farm, NODE, "export-refused", "/locked is unusable");
    appears(&farm, NODE, "nvme-degraded", "RAM only");
    appears(&farm, NODE, "backup-failed", "the backup to /home fails");
    assert!(!std::path::Path::new("/dev/nvme99n1").exists());
    let browser = Browser::start();
    browser.open(&format!("http://{}/", farm.admin(NODE)));
    browser.unlock(ADMIN_TOKEN);
    for text in ["no such path", "denies access", "RAM only", "backup to /home", "exports it to the address"] {
        browser.wait_for("#troubles", text);
    }
    if let Some(directory) = std::env::var_os("FOREBAY_PICTURES") {
        browser.resize(1280, 370, "light");
        fs::write(std::path::Path::new(&directory).join("live-problems.png"), browser.screenshot()).unwrap();
    }

    fs::create_dir(tree.join("tols")).unwrap();
    chmod("locked", 0o755);
    chmod("", 0o777);
    ["export-not-found", "export-refused", "backup-failed"].into_iter().for_each(|what| clears(&farm, NODE, what));
    farm.kill(NODE);
    node[3] = format!("--cache={}", disk.display());
    farm.start_standalone(NODE, &node);
    clears(&farm, NODE, "nvme-degraded");
    browser.wait_for("#health", "healthy");
    assert!(forebay(farm.admin(NODE), &["status"]).status.success());
}

#[test]
fn failed_pin_and_rule_without_exports_are_problems() {
    let mut farm = Farm::new(0);
    let home = farm.home.path().to_owned();
    forebay_fixtures::write_old(home.join("tree/small"), "content").unwrap();
    forebay_fixtures::write_old(home.join("tree/too-large"), vec![1; 40 << 20]).unwrap();
    let node = [
        format!("--export=/t={},no_root_squash", farm.source_url("/tree")),
        format!("--export=/all=nfs://{}/,discover=on,127.0.0.0/8", farm.nfs(1)),
        format!("--cache={}", home.join("disk").display()),
        "--cache-size=32MiB".into(),
    ];
    farm.start_standalone(0, &node);
    assert!(!appears(&farm, 0, "discovery-failed", "cannot discover"), "the problem is critical");
    assert!(!forebay(farm.admin(0), &["pin", "/t"]).status.success());
    appears(&farm, 0, "pin-failed", "has failed for");
    assert!(!farm.http_get(farm.admin(0), "/status").unwrap().contains("too-large"), "problems name no paths");
    assert!(forebay(farm.admin(0), &["unpin", "/t"]).status.success());
    clears(&farm, 0, "pin-failed");
}

#[test]
fn lost_quorum_appears_and_clears() {
    let mut farm = Farm::new(3);
    (0..3).for_each(|node| farm.start(node));
    farm.wait_for_ring();
    farm.wait_for_voters();
    farm.kill(1);
    farm.kill(2);
    // The survivor's node lease has not ended yet.
    let status = output_text(&forebay(farm.admin(0), &["status"]));
    assert!(status.starts_with("CRITICAL no-quorum") && status.contains("1 of 3 voters"), "{status}");
    assert!(!appears(&farm, 0, "no-quorum", "no quorum"));
    assert!(farm.metrics(0).contains("\nforebay_quorum 0\n"));
    farm.start(1);
    clears(&farm, 0, "no-quorum");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_clients_with_one_name_appear_and_clear() {
    let mut farm = Farm::new(0);
    let export = format!("--export=/t={}", farm.source_url("/tree"));
    farm.start_standalone(0, &[export, "--lease-seconds=5".into()]);
    farm.wait("the node", || farm.status(0).is_some());
    for verifier in [1, 2, 1] {
        assert!(!farm.metrics(0).contains("duplicate-client"), "a restart is no problem");
        let options = SessionOptions { verifier: [verifier; 8], ..SessionOptions::new(farm.nfs(0), "twin", 0, 0) };
        Session::open(&options).await.unwrap();
    }
    assert!(appears(&farm, 0, "duplicate-client", "two clients are named `twin`"));
    clears(&farm, 0, "duplicate-client");
}

/// A path to a source on which the owner 7654321 becomes the name `ab@x.yz`.
fn with_owner_name(source: SocketAddr) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for mut node in listener.incoming().flatten() {
            let mut source = TcpStream::connect(source).unwrap();
            let (mut from, mut to) = (node.try_clone().unwrap(), source.try_clone().unwrap());
            std::thread::spawn(move || std::io::copy(&mut from, &mut to));
            std::thread::spawn(move || {
                let mut buffer = vec![0; 1 << 16];
                while let Ok(length @ 1..) = source.read(&mut buffer) {
                    while let Some(at) = buffer[..length].windows(7).position(|it| it == b"7654321") {
                        buffer[at..at + 7].copy_from_slice(b"ab@x.yz");
                    }
                    let _ = node.write_all(&buffer[..length]);
                }
            });
        }
    });
    address
}

#[test]
fn unmappable_owner_appears_and_clears() {
    let mut farm = Farm::new(0);
    let (tree, export) =
        (farm.home.path().join("tree"), [format!("--export=/t=nfs://{}/tree", with_owner_name(farm.source_address()))]);
    std::os::unix::fs::chown(&tree, Some(7_654_321), None).unwrap();
    farm.start_standalone(0, &export);
    assert!(appears(&farm, 0, "unmapped-owners", "ab@x.yz"));
    // Without a restart, a name that no longer occurs is reported for an hour.
    std::os::unix::fs::chown(&tree, Some(0), None).unwrap();
    farm.kill(0);
    farm.start_standalone(0, &export);
    clears(&farm, 0, "unmapped-owners");
}

#[test]
fn node_with_the_wrong_token_says_what_it_waits_for() {
    let mut farm = Farm::new(2);
    let token = farm.home.path().join("other-token");
    fs::write(&token, "another token that is long enough").unwrap();
    farm.start(0);
    farm.start_with(1, &[format!("--token-file={}", token.display())]);
    let expected = format!("found 1 of 2 nodes; {}", farm.control(0));
    farm.wait("the reason", || {
        let text = output_text(&forebay(farm.admin(1), &["status"]));
        text.contains("the node is starting") && text.contains(&expected) && text.contains("token")
    });
}

#[test]
fn admin_port_that_is_not_on_loopback_needs_the_token_which_a_local_command_finds() {
    let (net, home) = (Net::create().unwrap(), tempfile::tempdir().unwrap());
    let [admin, monitor] = [9049, 9050].map(|port| SocketAddr::from((net.server_address(), port)));
    let in_net = |arguments: &[&str]| {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", net.name(), env!("CARGO_BIN_EXE_forebay")]).args(arguments);
        command.arg(format!("--admin={admin}")).env_remove("FOREBAY_ADMIN_TOKEN");
        command
    };
    let (export, data) = (format!("/t=file://{},*,ro", home.path().display()), home.path().join("data"));
    let mut serve = in_net(&["serve", "--export", &export, "--monitor", &monitor.to_string()]);
    let _node = Process::spawn(serve.arg("--data-dir").arg(&data), &home.path().join("log")).unwrap();
    forebay_fixtures::wait_until("the node", || {
        net.get(monitor, "/metrics").is_ok() && net.get(admin, "/status").is_ok()
    });
    assert!(net.get(admin, "/v1/live").is_err_and(|error| error.to_string().contains("401")));
    assert!(net.get(monitor, "/status").is_err_and(|error| error.to_string().contains("404")));
    let evict = output_text(&in_net(&["clients", "evict", "7"]).output().unwrap());
    assert!(evict.contains("no such client"), "{evict}");
}
