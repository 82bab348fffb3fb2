//! The names under which nodes hold state at a source. They are those of release 0.4.0.
//!
//! A source knows its clients, opens and locks only by these. A release that changed one could not take over the locks of
//! its predecessor, or fence its sessions.

use std::{
    collections::BTreeSet,
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
};

use bytes::Bytes;
use forebay_fixtures::{
    Lab, Running,
    link::{Link, by_record},
    ops, run_retrying,
};
use forebay_proto::{
    nfs4::{self, CompoundHeader, LockType, Op, ops::lock::Locker},
    rpc::{Call, Credential},
    xdr::{Reader, Xdr as _},
};
use parking_lot::Mutex;

use super::restore::stateid;
use crate::farm::{Farm, admin_command};

/// Those of every node. Root opens for reading and for writing. The owners of a lock are the key of its file.
const COMMON_NAMES: [&str; 6] = [
    "client forebay comparison UUID",
    "machine forebay",
    "open 0.0.2d06800538d394c2.1",
    "open 0.0.2d06800538d394c2.2",
    "open 0000000051401ac6f30f292abf1335ff",
    "lock 0000000051401ac6f30f292abf1335ff",
];
const LOCK_CLIENT: &str = "client forebay CLUSTER locks SOURCE with the fixed verifier";

struct Source {
    /// Two addresses of the one server.
    links: [Link; 2],
    names: Arc<Mutex<BTreeSet<String>>>,
    _running: (Lab, Running),
}

fn shown(name: &[u8]) -> String {
    match name.iter().all(|byte| byte.is_ascii_graphic() || *byte == b' ') {
        true => String::from_utf8_lossy(name).into_owned(),
        false => name.iter().map(|byte| format!("{byte:02x}")).collect(),
    }
}

fn names_in(record: Bytes) -> Vec<String> {
    let Call { header, mut arguments } = Call::decode(Reader::new(record)).unwrap();
    let mut names = Vec::new();
    if let Credential::Sys(sys) = &header.credential {
        names.push(format!("machine {}", shown(&sys.machine_name)));
    }
    if (header.program, header.version, header.procedure) == (nfs4::PROGRAM, nfs4::VERSION, nfs4::PROC_COMPOUND) {
        let count = CompoundHeader::decode(&mut arguments).unwrap().operations;
        names.extend((0..count).filter_map(|_| match Op::decode(&mut arguments).unwrap() {
            Op::ExchangeId(args) => {
                let verifier = if args.owner.verifier == *b"forebay\0" { " with the fixed verifier" } else { "" };
                Some(format!("client {}{verifier}", shown(&args.owner.owner)))
            }
            Op::Open(args) => Some(format!("open {}", shown(&args.owner.owner))),
            Op::LockT(args) => Some(format!("lock {}", shown(&args.owner.owner))),
            Op::Lock(args) => match args.locker {
                Locker::New(new) => Some(format!("lock {}", shown(&new.lock_owner.owner))),
                Locker::Existing(_) => None,
            },
            _ => None,
        }));
    }
    names
}

impl Source {
    async fn start() -> Self {
        let lab = Lab::default().in_memory();
        ["one/file", "two/file", "three/file"].iter().for_each(|path| lab.files().put(path, "content"));
        let (running, names) = (lab.start().await, Arc::<Mutex<BTreeSet<String>>>::default());
        let links = [names.clone(), names.clone()].map(|seen| {
            let taps = move |_: &_, _| {
                let seen = seen.clone();
                let calls = by_record(move |record| {
                    seen.lock().extend(names_in(record.clone()));
                    Some(record)
                });
                [calls, Box::new(Some)]
            };
            Link::start(SocketAddr::from((Ipv4Addr::LOCALHOST, 0)), &[running.address], taps).unwrap()
        });
        Self { links, names, _running: (lab, running) }
    }

    /// Exports that cannot share a connection.
    fn exports(&self) -> [String; 3] {
        [("one", 0, 16), ("two", 0, 8), ("three", 1, 16)].map(|(name, link, slots)| {
            let address = self.links[link].address;
            format!("--export=/{name}=nfs://{address}/data/{name},no_root_squash,connections=2,slots={slots}")
        })
    }

    /// Waits for the expected names, and finds no other. A fencing may also try further ways.
    fn assert_names(&self, farm: &Farm, expected: &[&str]) {
        let status = farm.status(0).unwrap();
        let node = farm.members(0).map(|members| format!("node {} ", members.me));
        let general = |name: &String| {
            let name = name.replace(&status.cluster, "CLUSTER");
            let name = self.links.iter().fold(name, |name, link| name.replace(&link.address.to_string(), "SOURCE"));
            let name = node.as_ref().map_or(name.clone(), |node| name.replace(node, "node ID "));
            let words = name.split(' ').map(|word| if word.len() == 36 && word.contains('-') { "UUID" } else { word });
            words.collect::<Vec<_>>().join(" ")
        };
        let seen = || self.names.lock().iter().map(general).collect::<BTreeSet<_>>();
        let expected: BTreeSet<_> = COMMON_NAMES.iter().chain(expected).map(|name| name.to_string()).collect();
        let is_spare = |name: &str| name.split_once(" way ").is_some_and(|(first, _)| expected.contains(first));
        let others: Vec<_> = seen().into_iter().filter(|name| !expected.contains(name) && !is_spare(name)).collect();
        assert_eq!(others, [""; 0]);
        farm.wait(&format!("{expected:?}, with {:?} so far", seen()), || seen().is_superset(&expected));
    }
}

/// Has the node open a file of each export, and lock and unlock the first.
async fn work(farm: &Farm, source: &Source) {
    let session = farm.client(0, "client").await;
    let open = async |export| {
        stateid(&run_retrying(&session, || ops::at_then(export, [ops::open("o", "file", ops::BOTH, 0)])).await)
    };
    let (opened, _) = (open("/one").await, open("/two").await);
    let at_file = async |op: Op| run_retrying(&session, || ops::at_then("/one/file", [op.clone()])).await;
    let locked = stateid(&at_file(ops::lock(opened, "p", LockType::Write, 0, 1)).await);
    at_file(ops::locku(locked, 0, 1)).await;
    farm.wait("the opens", || source.names.lock().iter().filter(|name| name.starts_with("open 0.0.")).count() == 2);
}

fn start_standalone(farm: &mut Farm, source: &Source) {
    farm.start_standalone(0, &[&source.exports()[..], &["--lease-seconds=5".to_owned()]].concat());
    farm.wait("the node", || farm.http_get(farm.admin(0), "/healthz").is_some());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarted_node_and_probe_keep_their_owners() {
    let (mut farm, source) = (Farm::new(0), Source::start().await);
    start_standalone(&mut farm, &source);
    work(&farm, &source).await;
    assert!(farm.nodes[0].take().unwrap().terminate().success());
    start_standalone(&mut farm, &source);
    let probe = admin_command().args(["probe", &format!("nfs://{}/data/one", source.links[0].address)]).output();
    assert!(probe.unwrap().status.success());
    let expected = [
        LOCK_CLIENT,
        "client forebay CLUSTER SOURCE",
        "client forebay CLUSTER SOURCE way 1",
        "client forebay CLUSTER second SOURCE",
        "client forebay probe UUID",
        "client forebay probe UUID with the fixed verifier",
    ];
    source.assert_names(&farm, &expected);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn moved_node_keeps_its_owners() {
    let (mut farm, source) = (Farm::new(0), Source::start().await);
    start_standalone(&mut farm, &source);
    farm.kill(0);
    farm.change_address(0);
    start_standalone(&mut farm, &source);
    work(&farm, &source).await;
    let expected = [
        "client forebay CLUSTER SOURCE",
        "client forebay CLUSTER second SOURCE",
        "client forebay CLUSTER at UUID SOURCE",
        "client forebay CLUSTER at UUID locks SOURCE with the fixed verifier",
    ];
    source.assert_names(&farm, &expected);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_node_keeps_its_owners() {
    let (mut farm, source) = (Farm::new(1), Source::start().await);
    farm.start_with(0, &[&source.exports()[..], &["--backup=on".to_owned()]].concat());
    farm.wait_for_ring();
    work(&farm, &source).await;
    let expected = [
        LOCK_CLIENT,
        "client forebay starting UUID SOURCE",
        "client forebay CLUSTER node ID SOURCE",
        "client forebay CLUSTER node ID SOURCE way 1",
    ];
    source.assert_names(&farm, &expected);
}
