//! Publishing at the source, as NFS clients and scripts see it: `forebay refresh`, an export's root, and one file in
//! several exports.

use std::{fs, path::PathBuf};

use forebay_client::Session;
use forebay_proto::nfs4::{LockType, Op, OpReply, Stateid, Status};

use crate::{
    common::{ops::*, run_retrying},
    farm::Farm,
    members::growth::forebay,
};

/// One node or three. `/tree/sub` is also served as `/sub`.
fn overlapping(nodes: usize) -> Farm {
    let mut farm = Farm::new(if nodes > 1 { nodes } else { 0 });
    farm.options = "no_root_squash,policy=read-mostly";
    fs::create_dir(path(&farm, "sub")).unwrap();
    forebay_fixtures::write_old(path(&farm, "sub/file"), "old").unwrap();
    let export = |name, path| format!("--export={name}={},{}", farm.source_url(path), farm.options);
    let exports = [export("/sub", "/tree/sub"), export("/tree", "/tree")];
    if nodes > 1 {
        (0..nodes).for_each(|node| farm.start_with(node, &exports[..1]));
        farm.wait_for_ring();
    } else {
        farm.start_standalone(0, &exports);
    }
    wait_for_exports(&farm, 2);
    farm
}

fn wait_for_exports(farm: &Farm, count: usize) {
    for node in farm.running() {
        farm.wait("the exports are served", || farm.status(node).is_some_and(|status| status.exports.len() == count));
    }
}

fn path(farm: &Farm, name: &str) -> PathBuf {
    farm.home.path().join("tree").join(name)
}

async fn last(session: &Session, path: &str, op: Op) -> OpReply {
    run_retrying(session, || at_then(path, [op.clone()])).await.pop().unwrap()
}

async fn content(session: &Session, path: &str) -> Result<String, Status> {
    match last(session, path, read(Stateid::ANONYMOUS, 0, 100)).await {
        OpReply::Read(Ok(read)) => Ok(String::from_utf8(read.data.to_vec()).unwrap()),
        other => Err(other.status()),
    }
}

/// Opens a file and requests an exclusive lock.
pub(super) async fn try_lock(session: &Session, path: &str) -> Status {
    let opened = value!([last(session, path, open_fh("opener", BOTH, 0)).await], Open);
    last(session, path, lock(opened.stateid, "locker", LockType::Write, 0, 10)).await.status()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn file_has_one_content_and_one_set_of_locks_in_all_exports() {
    for nodes in [1, 3] {
        let farm = overlapping(nodes);
        let (one, other) = (farm.client(0, "one").await, farm.client(nodes - 1, "other").await);
        for text in ["one", "two", "six"] {
            content(&other, "/sub/file").await.unwrap();
            assert_eq!(last(&one, "/tree/sub/file", write(Stateid::ANONYMOUS, 0, text)).await.status(), Status::Ok);
            assert_eq!(content(&other, "/sub/file").await.as_deref(), Ok(text), "{nodes} nodes");
        }
        assert_eq!(try_lock(&one, "/tree/sub/file").await, Status::Ok);
        assert_eq!(try_lock(&other, "/sub/file").await, Status::Denied, "{nodes} nodes");
        for (offset, expected) in [(9, Status::Denied), (10, Status::Ok)] {
            assert_eq!(last(&other, "/sub/file", lockt("tester", LockType::Read, offset, 1)).await.status(), expected);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn refresh_shows_the_new_state_on_all_nodes() {
    for nodes in [1, 3] {
        let farm = overlapping(nodes);
        forebay_fixtures::write_old(path(&farm, "sub/removed"), "old").unwrap();
        let mut sessions = Vec::new();
        for node in 0..nodes {
            sessions.push(farm.client(node, &format!("client {node}")).await);
        }
        let assert_state = async |expected: [Result<&str, Status>; 3]| {
            for (session, dir) in sessions.iter().flat_map(|session| [(session, "/tree/sub"), (session, "/sub")]) {
                for (name, expected) in ["file", "removed", "added"].into_iter().zip(expected) {
                    let found = content(session, &format!("{dir}/{name}")).await;
                    assert_eq!(found, expected.map(str::to_owned), "{dir}/{name} with {nodes} nodes");
                }
            }
        };
        assert_state([Ok("old"), Ok("old"), Err(Status::NoEnt)]).await;
        forebay_fixtures::write_old(path(&farm, "sub/file"), "longer").unwrap();
        fs::rename(path(&farm, "sub/removed"), path(&farm, "sub/added")).unwrap();

        let list = farm.home.path().join("list");
        fs::write(&list, "/tree/sub/removed\n").unwrap();
        let (succeeded, text) = forebay(&farm, 0, &["refresh", "/tree/sub", "--files-from", list.to_str().unwrap()]);
        assert!(succeeded, "{text}");
        assert_state([Ok("longer"), Err(Status::NoEnt), Ok("old")]).await;
        for (path, reason) in [("/elsewhere", "/tree"), ("tree", "begins with an export name"), ("/tree/..", "`..`")] {
            let (succeeded, text) = forebay(&farm, 0, &["refresh", path]);
            assert!(!succeeded && text.contains(reason), "{path}: {text}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_mount_gets_the_directory_that_the_path_names_now() {
    let farm = overlapping(1);
    let session = farm.client(0, "client").await;
    let mounted = value!([last(&session, "/sub", getfh()).await], GetFh).handle;
    fs::rename(path(&farm, "sub"), path(&farm, "previous")).unwrap();
    fs::create_dir(path(&farm, "sub")).unwrap();
    fs::write(path(&farm, "sub/file"), "new").unwrap();

    let read_now = || tokio::runtime::Handle::current().block_on(content(&session, "/sub/file"));
    tokio::task::block_in_place(|| farm.wait("the new root", || read_now().as_deref() == Ok("new")));
    let earlier = || vec![putfh(&mounted), lookup("file"), read(Stateid::ANONYMOUS, 0, 100)];
    assert_eq!(&value!(run_retrying(&session, earlier).await, Read).data[..], b"old");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_client_network_gets_only_its_own_options() {
    let mut farm = Farm::new(0);
    fs::write(path(&farm, "file"), "text").unwrap();
    // The client is on loopback, and only root may write the file.
    let cases = [
        ("127.0.0.0/8(rw,no_root_squash),10.0.0.0/8(ro)", Status::Ok),
        ("10.0.0.0/8(rw,no_root_squash),127.0.0.0/8(ro)", Status::Rofs),
        ("10.0.0.0/8(rw,no_root_squash),127.0.0.0/8(rw)", Status::Access),
        ("10.0.0.0/8(rw,no_root_squash),127.0.0.0/8", Status::Rofs),
        ("10.0.0.0/8(rw,no_root_squash),*(ro)", Status::Rofs),
        ("10.0.0.0/8(rw),192.0.2.0/24(ro)", Status::NoEnt),
    ];
    let export = |(index, (rules, _))| format!("--export=/e{index}={},{rules}", farm.source_url("/tree"));
    let exports: Vec<_> = cases.into_iter().enumerate().map(export).collect();
    farm.start_standalone(0, &exports);
    wait_for_exports(&farm, cases.len());
    let session = farm.client(0, "client").await;
    for (index, (rules, expected)) in cases.into_iter().enumerate() {
        let written = last(&session, &format!("/e{index}/file"), write(Stateid::ANONYMOUS, 0, "more")).await;
        assert_eq!(written.status(), expected, "{rules}");
    }
}
