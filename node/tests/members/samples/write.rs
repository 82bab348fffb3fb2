//! Has a release write its sample. `FOREBAY_RELEASES` is the directory in which `chaos/previous-release` has built them.

use std::{path::Path, process::Command, time::Duration};

use forebay_client::Session;
use forebay_fixtures::{ops, run};
use forebay_proto::nfs4::{LockType, Op};
use tokio::time::{sleep, timeout};

use super::{EXPORTS, FILES, HOLDER, Manifest, STORED, Sample, Source, command, exports, source_address, succeed, tar};
use crate::{
    farm::{Farm, done},
    members::restore::{handle, stateid},
};

/// Exports with each option of any release at another value than its default. A release stores those that it knows.
const OPTIONS: [(&str, &str); 5] = [
    (
        "/cached",
        "*,rw policy=read-mostly acregmin=7 acregmax=1.5m acdirmin=9s acdirmax=2h lookupcache=positive source_writers=none \
         serve_stale=1d on_partition=serve readahead=3M prefetch=off fetch_written=on quota=1.5GiB ttl=2d \
         metadata=2MiB atime=off connections=2 slots=8 timeout=20s fail_after=5m delegations=on source_quotas=none \
         budget=bursting:1TiB budget_balance=10G budget_scope=cluster audit=on pnfs=off nfs3=off backup=visible",
    ),
    ("/limited", "ro,clients=10.0.0.0/8 all_squash anonuid=7 anongid=8 secure groups=server locks=off actimeo=500ms"),
    ("/rules", "10.1.2.3(rw,no_root_squash) *(ro) sec=sys:krb5p tls=required certificate=*.farm.example source_tls=on"),
    ("/named", "@desks(rw) 10.0.0.0/8&@farm(ro) policy=one-second locks=source nocrossmnt"),
    ("/found", "*,ro mountport=20490 discover=on include=/data/* exclude=/data/long follow_clients=on rescan=2h"),
];
/// Releases do not report when their NVMe store has written its index, or when the leader has appended an entry.
const FLUSH_TIME: Duration = Duration::from_secs(15);
const APPEND_TIME: Duration = Duration::from_secs(2);

impl Sample {
    fn start_release(self, farm: &mut Farm, release: &str) {
        let releases = std::env::var_os("FOREBAY_RELEASES").expect("run chaos/write-samples");
        farm.program = Some(Path::new(&releases).join(release).join("debug/forebay").into());
        (0..self.nodes).for_each(|node| self.start(farm, node));
        self.wait_until_serving(farm);
        if self.nodes > 1 {
            farm.wait_for_voters();
        }
    }

    pub(super) async fn write(self) {
        let mut farm = self.farm();
        let _source = Source::start(source_address(&farm), STORED).await;
        if let Some(release) = self.formed_by {
            self.start_release(&mut farm, release);
            (0..self.nodes).for_each(|node| farm.kill(node));
        }
        self.start_release(&mut farm, self.release);
        if self.nodes > 1 {
            self.add_exports(&farm);
        }
        let leader = if self.nodes > 1 { farm.leader() } else { 0 };
        let (session, mut handles) = (farm.client(leader, HOLDER).await, Vec::new());
        for path in EXPORTS.iter().flat_map(|(export, _)| FILES.map(|(name, _)| format!("/{export}/{name}"))) {
            handles.push(handle(&session, &path).await);
        }
        let opened = stateid(&done(&session, [ops::putfh(&handles[1]), ops::open_fh("o", ops::BOTH, 0)]).await);
        done(&session, [ops::putfh(&handles[1]), ops::lock(opened, "p", LockType::Write, 0, 10)]).await;
        if self.has_version_5() {
            let opened = stateid(&done(&session, [ops::putfh(&handles[3]), ops::open_fh("o", ops::BOTH, 0)]).await);
            done(&session, [ops::putfh(&handles[3]), ops::lock(opened, "at the source", LockType::Write, 0, 10)]).await;
        }
        succeed(&farm, 0, &["warm", "/short", "/long"]);
        succeed(&farm, 0, &["pin", "/long/large"]);
        sleep(FLUSH_TIME).await;
        succeed(&farm, 0, &["backup", &format!("--to={}", farm.home.path().join("backup").display())]);
        let manifest = Manifest {
            handles: handles.iter().map(|handle| handle.as_bytes().to_vec()).collect(),
            exports: exports(&farm, 0).unwrap(),
            leader,
        };
        if self.nodes > 1 {
            let lock = [ops::putfh(&handles[1]), ops::lock(opened, "q", LockType::Write, 20, 10)];
            leave_entry_unapplied(&farm, leader, &session, lock).await;
        }
        (0..self.nodes).for_each(|node| farm.kill(node));
        std::fs::write(farm.home.path().join("manifest.json"), serde_json::to_vec(&manifest).unwrap()).unwrap();
        for node in 0..self.nodes {
            let store = farm.home.path().join(format!("store-{node}/forebay.cache"));
            assert!(Command::new("fallocate").arg("--dig-holes").arg(store).status().unwrap().success());
        }
        let stored: Vec<_> =
            (0..self.nodes).flat_map(|node| [format!("data-{node}"), format!("store-{node}")]).collect();
        let mut arguments = vec!["-cSz", "--exclude=LOG*", "manifest.json", "backup"];
        arguments.extend(stored.iter().map(String::as_str));
        tar(&arguments, &self.archive(), farm.home.path());
    }

    fn add_exports(self, farm: &Farm) {
        for (name, options) in OPTIONS {
            let scheme = if name == "/found" { "nfs3" } else { "nfs" };
            // Its `source_tls` would apply to all locks at the source, which has no TLS.
            let server = if name == "/rules" { farm.nfs(101) } else { source_address(farm) };
            let url = format!("{scheme}://{server}/data/other");
            let mut accepted = Vec::new();
            for option in options.split(' ').chain([""]) {
                let export = [&[&*format!("{name}={url}")], &accepted[..], &[option]].concat().join(",");
                // The status also fails for an export that is stored and cannot be served.
                command(farm, 0, &["export", "rm", name]).output().unwrap();
                let mut add = command(farm, 0, &["export", "add", export.trim_end_matches(',')]);
                add.args(Self { formed_by: None, ..self }.has_version_5().then_some("--force")).output().unwrap();
                match exports(farm, 0).unwrap().iter().any(|(stored, _)| stored == name) {
                    true => accepted.push(option),
                    false => println!("{name}: {option} is refused"),
                }
            }
        }
    }
}

/// Has the leader append a second lock to its log, which no follower gets.
async fn leave_entry_unapplied(farm: &Farm, leader: usize, session: &Session, lock: [Op; 2]) {
    assert_eq!(farm.leader(), leader);
    farm.running().into_iter().filter(|node| *node != leader).for_each(|node| farm.freeze(node));
    let replies = timeout(APPEND_TIME, run(session, lock)).await;
    assert!(replies.is_err(), "{replies:?}");
}
