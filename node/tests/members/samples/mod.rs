//! What each release has stored opens whole. `node/testdata/samples` has the samples, which [`write`] has made.

mod write;

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
    process::Command,
};

use forebay_admin::exports::ExportList;
use forebay_client::Session;
use forebay_fixtures::{Lab, Running, model::Files, ops, process::ADMIN_TOKEN, status};
use forebay_proto::nfs4::{FileHandle, LockType, OpReply, Stateid, Status};
use forebay_server::front::listener;
use forebay_vfs::Time;
use serde::{Deserialize, Serialize};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::restore::{RECOVERY_KEY, forebay, stateid};
use crate::farm::{Farm, done};

/// Files in one chunk and in three. The size of the first is in `RESEEDED_SIZES`.
const FILES: [(&str, usize); 2] = [("small", 1000), ("large", (2 << 20) + 1000)];
/// The first has the source's filehandles within its own, and the second has them in the filehandle table.
const EXPORTS: [(&str, &str); 2] = [("short", "no_root_squash"), ("long", "no_root_squash,filehandles=table")];
/// Their further options from cluster version 5 on. The source forgets its locks, so the lock that must last is local.
const OPTIONS_OF_VERSION_5: [&str; 2] = [",locks=local", ",serve_stale=1d"];
/// Two spellings of the same options.
const RESPELLINGS: [(&str, &str); 4] =
    [("delegations=on", "delegations=read"), ("clients=1", "1"), ("(insecure,", "("), (",sec=sys:krb5p)", ")")];
const HOLDER: &str = "holder";
/// What the files hold while a sample is written, and afterwards.
const STORED: u8 = 0;
const FETCHED: u8 = 1;

#[derive(Clone, Copy)]
struct Sample {
    release: &'static str,
    /// The release that has formed the cluster, which is not finalised since.
    formed_by: Option<&'static str>,
    nodes: usize,
    /// The third byte of the sample's loopback addresses, which its cache keys and its members' records contain.
    net: u8,
}

/// What a sample's client knows.
#[derive(Serialize, Deserialize)]
struct Manifest {
    /// In the order of [`EXPORTS`] and [`FILES`].
    handles: Vec<Vec<u8>>,
    exports: Vec<(String, Vec<String>)>,
    /// The node that alone has the last log entry, which locks bytes 20 to 29.
    leader: usize,
}

/// An NFS server whose files have the same filehandles and attributes in each run.
struct Source {
    _running: (Lab, Running, DropGuard),
}

impl Source {
    async fn start(address: SocketAddr, byte: u8) -> Self {
        let lab = Lab::default().in_memory();
        for (export, _) in EXPORTS {
            FILES.iter().for_each(|(name, size)| lab.files().put(&format!("{export}/{name}"), vec![byte; *size]));
        }
        lab.files().put("other/file", "");
        freeze_times(lab.files());
        let (running, stop) = (lab.start().await, CancellationToken::new());
        tokio::spawn(listener::serve(running.server.clone(), listener::bind(address).unwrap(), stop.clone()));
        Self { _running: (lab, running, stop.drop_guard()) }
    }
}

fn freeze_times(files: &Files) {
    let time = Time { seconds: 1_700_000_000, nanoseconds: 0 };
    for inode in &mut files.0.model.lock().inodes {
        (inode.accessed, inode.modified) = (time, time);
        inode.versions.last_mut().unwrap().ctime_ns = 1_700_000_000_000_000_000;
    }
}

fn tar(arguments: &[&str], archive: &Path, directory: &Path) {
    let status = Command::new("tar").arg("-f").arg(archive).arg("-C").arg(directory).args(arguments).status();
    assert!(status.unwrap().success());
}

fn source_address(farm: &Farm) -> SocketAddr {
    farm.nfs(100)
}

fn exports(farm: &Farm, node: usize) -> Option<Vec<(String, Vec<String>)>> {
    let list: ExportList = serde_json::from_str(&farm.http_get(farm.admin(node), "/v1/exports")?).unwrap();
    Some(list.exports.into_iter().map(|export| (export.name, export.options)).collect())
}

/// Runs a command of the farm's program against a node.
fn command(farm: &Farm, node: usize, arguments: &[&str]) -> Command {
    let mut command = Command::new(farm.program.as_deref().unwrap_or(env!("CARGO_BIN_EXE_forebay").as_ref()));
    command.args(arguments).arg(format!("--admin={}", farm.admin(node))).env("FOREBAY_ADMIN_TOKEN", ADMIN_TOKEN);
    command
}

fn succeed(farm: &Farm, node: usize, arguments: &[&str]) -> String {
    let output = command(farm, node, arguments).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

async fn read(session: &Session, handle: &FileHandle, size: usize) -> Vec<u8> {
    let mut content = Vec::new();
    while content.len() < size {
        let read = ops::read(Stateid::ANONYMOUS, content.len() as u64, 1 << 20);
        content.extend_from_slice(&value!(done(session, [ops::putfh(handle), read]).await, Read).data);
    }
    content
}

impl Sample {
    fn archive(self) -> PathBuf {
        let kind = match (self.nodes, self.formed_by) {
            (1, None) => "standalone",
            (1, Some(_)) => "unfinalised-standalone",
            (_, None) => "cluster",
            (_, Some(_)) => "unfinalised",
        };
        Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("testdata/samples/{}-{kind}.tar.gz", self.release))
    }

    /// Earlier releases assume who may use an export.
    fn has_version_5(self) -> bool {
        !["101499f", "71c7b94", "f027500", "dbca9236", "fa1b36be"].contains(&self.formed_by.unwrap_or(self.release))
    }

    fn farm(self) -> Farm {
        let mut farm = Farm::at((30, self.net), self.nodes);
        farm.is_plain = !self.has_version_5();
        std::fs::write(farm.home.path().join("recovery"), RECOVERY_KEY).unwrap();
        farm
    }

    fn start(self, farm: &mut Farm, node: usize) {
        let (home, source) = (farm.home.path().display(), source_address(farm));
        let mut flags = vec![
            format!("--cache={home}/store-{node}"),
            format!("--recovery-key-file={home}/recovery"),
            "--cache-size=256MiB".into(),
            "--backup=off".into(),
            "--lease-seconds=600".into(),
        ];
        for ((name, options), further) in EXPORTS.into_iter().zip(OPTIONS_OF_VERSION_5) {
            let further = if self.has_version_5() { further } else { "" };
            flags.push(format!("--export=/{name}=nfs://{source}/data/{name},{options}{further}"));
        }
        if self.nodes == 1 { farm.start_standalone(node, &flags) } else { farm.start_with(node, &flags) }
    }

    fn wait_until_serving(self, farm: &Farm) {
        for node in farm.running() {
            farm.wait("a node serves", || farm.http_get(farm.admin(node), "/healthz").is_some());
        }
        if self.nodes > 1 {
            farm.wait_for_ring();
        }
    }

    fn unpack(self, farm: &Farm) -> Manifest {
        tar(&["-xz"], &self.archive(), farm.home.path());
        serde_json::from_slice(&std::fs::read(farm.home.path().join("manifest.json")).unwrap()).unwrap()
    }

    /// Without its source, the sample still finds the pinned file by name, and keeps the lock that it has had there.
    async fn open_without_source(self) {
        let mut farm = self.farm();
        let manifest = self.unpack(&farm);
        self.start_all(&mut farm, &manifest);
        let session = farm.client(0, "other").await;
        let file = super::restore::handle(&session, "/long/large").await;
        assert_eq!(file.as_bytes()[..], manifest.handles[3]);
        let test = [ops::putfh(&file), ops::lockt("p", LockType::Write, 0, 10)];
        assert_eq!(status(&session, test).await, if self.nodes == 1 { Status::Grace } else { Status::Denied });
    }

    async fn open(self) {
        if self.release == "3764348d" && self.has_version_5() {
            self.open_without_source().await;
        }
        let mut farm = self.farm();
        let _source = Source::start(source_address(&farm), FETCHED).await;
        let manifest = self.unpack(&farm);
        let handles: Vec<_> = manifest.handles.iter().map(|handle| FileHandle::new(handle.clone()).unwrap()).collect();
        self.start_all(&mut farm, &manifest);
        check_exports(&farm, &manifest);
        let session = self.check_lock(&farm, &handles[1]).await;
        // Later builds of 0.1.0 have `RESEEDED_SIZES` too.
        let may_hold_zeros = self.release == "101499f";
        // The source has other bytes under the same attributes, so any READ of it would show.
        for (handle, (name, size)) in handles.iter().zip(FILES.iter().cycle()) {
            let expected = if may_hold_zeros && *name == "small" { FETCHED } else { STORED };
            assert!(read(&session, handle, *size).await == vec![expected; *size], "{name} should hold {expected}");
        }
        let pinned = succeed(&farm, 0, &["check", "--files", "/long/large"]);
        assert!(pinned.lines().any(|line| line.starts_with("yes")), "{pinned}");
        self.check_migration(&farm, &session, &handles[0]).await;
        self.check_backup(&mut farm, &manifest, &handles).await;
    }

    fn start_all(self, farm: &mut Farm, manifest: &Manifest) {
        let order: Vec<_> = (0..self.nodes).map(|node| (manifest.leader + node) % self.nodes).collect();
        order.iter().take(2).for_each(|node| self.start(farm, *node));
        if let Some(last) = order.get(2) {
            // Of two nodes, only the one with the longer log can be elected.
            farm.wait("an election", || farm.http_get(farm.admin(order[1]), "/healthz").is_some());
            self.start(farm, *last);
        }
        self.wait_until_serving(farm);
    }

    /// The holder has its lock again, by adoption or by a reclaim, and no other client has had it in between.
    async fn check_lock(self, farm: &Farm, file: &FileHandle) -> Session {
        let other = farm.client(0, "other").await;
        let test = || [ops::putfh(file), ops::lockt("p", LockType::Write, 0, 10)];
        let expected = if self.nodes == 1 { Status::Grace } else { Status::Denied };
        assert_eq!(status(&other, test()).await, expected);
        let unapplied = [ops::putfh(file), ops::lockt("p", LockType::Write, 20, 10)];
        assert_eq!(status(&other, unapplied).await, expected, "the last log entry");
        let holder = farm.reclaiming_client(0, HOLDER).await;
        let opened = stateid(&done(&holder, [ops::putfh(file), ops::reclaim("o", ops::BOTH, 0)]).await);
        done(&holder, [ops::putfh(file), ops::lock_or_reclaim(opened, "p", LockType::Write, 0, 10, true)]).await;
        done(&holder, [ops::reclaim_complete()]).await;
        let denied = forebay_fixtures::retry(&other, &[Status::Grace, Status::Delay], || test().to_vec()).await;
        assert_eq!(denied.last().map(OpReply::status), Some(Status::Denied));
        holder
    }

    /// Each store is at version 5 now. One from below has kept its meaning, which is a problem until an operator has chosen.
    async fn check_migration(self, farm: &Farm, session: &Session, file: &FileHandle) {
        assert!(succeed(farm, 0, &["upgrade", "status"]).starts_with("cluster version 5"));
        let checks = || farm.metric(0, "forebay_checks_total{export=\"/short\",result=\"repeated\"}");
        let before = checks();
        for _ in 0..2 {
            done(session, [ops::putfh(file), ops::open_fh("o", ops::READ, 0)]).await;
        }
        assert_eq!(checks() > before, self.has_version_5(), "opens are exact");
        if self.has_version_5() {
            assert_eq!(farm.problems(0, "assumed-access") + &farm.problems(0, "assumed-settings"), "");
        } else {
            check_assumptions(farm, self.nodes);
        }
        succeed(farm, 0, &["upgrade", "finalize"]);
        farm.wait("the status", || farm.status(0).is_some_and(|status| status.is_finalised == Some(true)));
    }

    async fn check_backup(self, farm: &mut Farm, manifest: &Manifest, handles: &[FileHandle]) {
        for node in 0..self.nodes {
            farm.kill(node);
            farm.wipe(node);
        }
        let home = farm.home.path().display();
        let (key, data) = (format!("--recovery-key-file={home}/recovery"), format!("--data-dir={home}/data-0"));
        let backup = format!("{home}/backup");
        let mut arguments = vec!["restore", "--reclaim-seconds=1", &key, &data, &backup];
        arguments.extend((self.nodes > 1).then_some("--cluster=farm"));
        let restored = forebay(&arguments);
        assert!(restored.status.success(), "{restored:?}");
        (0..self.nodes).for_each(|node| self.start(farm, node));
        self.wait_until_serving(farm);
        check_exports(farm, manifest);
        let session = farm.client(0, "after the restore").await;
        for (handle, (_, size)) in handles.iter().zip(FILES.iter().cycle()) {
            let last = || vec![ops::putfh(handle), ops::read(Stateid::ANONYMOUS, *size as u64 - 1, 2)];
            let last = value!(forebay_fixtures::retry(&session, &[Status::Grace, Status::Delay], last).await, Read);
            assert_eq!((last.data.len(), last.eof), (1, true));
        }
    }
}

fn check_assumptions(farm: &Farm, nodes: usize) {
    let listed = exports(farm, 0).unwrap();
    let stated = |name: &str| {
        let (_, options) = listed.iter().find(|export| export.0 == name).unwrap();
        ["*", "rw", "follow_clients=off", "insecure", "policy=one-second", "serve_stale=60", "locks=local"]
            .map(|option| options.iter().any(|it| it == option))
    };
    assert_eq!(stated("/short"), [true; 7], "{listed:?}");
    let assumed = |problem: &str| ["/short", "/long"].map(|name| farm.problems(0, problem).contains(name));
    for problem in ["assumed-access", "assumed-local-locks"] {
        farm.wait(problem, || assumed(problem) == [true, true]);
    }
    farm.wait("assumed-settings", || farm.problems(0, "assumed-settings").contains("--id-domain"));
    if nodes > 1 {
        assert_eq!(stated("/limited")[..3], [false, false, true], "{listed:?}");
        succeed(farm, 0, &["export", "set", "/short", "rw"]);
        farm.wait("the end of one problem", || assumed("assumed-access") == [false, true]);
    }
}

fn check_exports(farm: &Farm, manifest: &Manifest) {
    let today = |options: &[String]| -> Vec<_> {
        options
            .iter()
            .map(|option| RESPELLINGS.iter().fold(option.clone(), |it, (old, new)| it.replace(old, new)))
            .collect()
    };
    // A discovery rule has the name of an export that it finds, whose options follow from the rule's.
    let is_given = |(_, options): &&(String, Vec<String>)| !options.contains(&"(discovered)".into());
    let listed = exports(farm, 0).unwrap();
    for (name, options) in manifest.exports.iter().filter(is_given) {
        let found = listed
            .iter()
            .filter(is_given)
            .find(|export| export.0 == *name)
            .unwrap_or_else(|| panic!("{name} in {listed:?}"));
        // The flavours are stated for the export, or in each of its client rules.
        let has_flavours = |options: &[String]| options.iter().any(|option| option.contains("sec=sys:krb5p"));
        assert_eq!(has_flavours(options), has_flavours(&found.1), "{options:?} became {found:?}");
        let is_kept = |option: &String| {
            option.starts_with("source_quotas=") || option == "sec=sys:krb5p" || today(&found.1).contains(option)
        };
        assert!(today(options).iter().all(is_kept), "{options:?} became {found:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unfinalised_cluster_refuses_an_upgrade_from_the_previous_release() {
    let (sample, previous) = (unfinalised_3764348d::SAMPLE, crate::farm::previous_release());
    let mut farm = sample.farm();
    let _source = Source::start(source_address(&farm), FETCHED).await;
    let manifest = sample.unpack(&farm);
    farm.program = Some(previous.clone());
    sample.start_all(&mut farm, &manifest);
    farm.kill(2);
    farm.program = None;
    sample.start(&mut farm, 2);
    let exit = farm.nodes[2].as_mut().unwrap().wait(forebay_fixtures::HANG_TIMEOUT);
    assert!(exit.is_some_and(|exit| !exit.success()) && farm.log(2).contains("is not finalised on 0.4.0"), "{exit:?}");

    // The remedy that the refusal names.
    farm.program = Some(previous);
    sample.start(&mut farm, 2);
    sample.wait_until_serving(&farm);
    assert!(succeed(&farm, 2, &["upgrade", "status"]).starts_with("cluster version 4"));
    farm.wait("the finalisation", || command(&farm, 0, &["upgrade", "finalize"]).output().unwrap().status.success());
    farm.kill(2);
    farm.program = None;
    sample.start(&mut farm, 2);
    sample.wait_until_serving(&farm);
}

macro_rules! samples {
    ($($name:ident: $release:literal, $formed_by:expr, $nodes:literal, $net:literal;)*) => {$(
        mod $name {
            pub(super) const SAMPLE: super::Sample =
                super::Sample { release: $release, formed_by: $formed_by, nodes: $nodes, net: $net };

            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn opens_whole() {
                SAMPLE.open().await;
            }

            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            #[ignore = "chaos/write-samples runs this"]
            async fn is_written() {
                SAMPLE.write().await;
            }
        }
    )*};
}

samples! {
    standalone_101499f: "101499f", None, 1, 1;
    cluster_101499f: "101499f", None, 3, 2;
    standalone_71c7b94: "71c7b94", None, 1, 3;
    cluster_71c7b94: "71c7b94", None, 3, 4;
    standalone_f027500: "f027500", None, 1, 5;
    cluster_f027500: "f027500", None, 3, 6;
    standalone_dbca9236: "dbca9236", None, 1, 7;
    cluster_dbca9236: "dbca9236", None, 3, 8;
    standalone_fa1b36be: "fa1b36be", None, 1, 9;
    cluster_fa1b36be: "fa1b36be", None, 3, 10;
    unfinalised_fa1b36be: "fa1b36be", Some("dbca9236"), 3, 11;
    standalone_567b1640: "567b1640", None, 1, 12;
    cluster_567b1640: "567b1640", None, 3, 13;
    standalone_3764348d: "3764348d", None, 1, 14;
    cluster_3764348d: "3764348d", None, 3, 15;
    unfinalised_standalone_3764348d: "3764348d", Some("fa1b36be"), 1, 16;
    unfinalised_3764348d: "3764348d", Some("fa1b36be"), 3, 17;
}
