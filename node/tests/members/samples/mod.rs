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
            (1, _) => "standalone",
            (_, None) => "cluster",
            (_, Some(_)) => "unfinalised",
        };
        Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("testdata/samples/{}-{kind}.tar.gz", self.release))
    }

    /// Earlier releases assume who may use an export.
    fn has_version_5(self) -> bool {
        !["101499f", "71c7b94", "f027500", "dbca9236", "fa1b36be"].contains(&self.release)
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

    async fn open(self) {
        let mut farm = self.farm();
        let _source = Source::start(source_address(&farm), FETCHED).await;
        tar(&["-xz"], &self.archive(), farm.home.path());
        let manifest = std::fs::read(farm.home.path().join("manifest.json")).unwrap();
        let manifest: Manifest = serde_json::from_slice(&manifest).unwrap();
        let handles: Vec<_> = manifest.handles.iter().map(|handle| FileHandle::new(handle.clone()).unwrap()).collect();
        self.start_all(&mut farm, &manifest);
        check_exports(&farm, &manifest);
        let mut session = self.check_lock(&farm, &handles[1]).await;
        // Later builds of 0.1.0 have `RESEEDED_SIZES` too.
        let may_hold_zeros = self.release == "101499f";
        // The source has other bytes under the same attributes, so any READ of it would show.
        for (handle, (name, size)) in handles.iter().zip(FILES.iter().cycle()) {
            let expected = if may_hold_zeros && *name == "small" { FETCHED } else { STORED };
            assert!(read(&session, handle, *size).await == vec![expected; *size], "{name} should hold {expected}");
        }
        let pinned = succeed(&farm, 0, &["check", "--files", "/long/large"]);
        assert!(pinned.lines().any(|line| line.starts_with("yes")), "{pinned}");
        if self.release == "fa1b36be" {
            assert_eq!(farm.status(0).unwrap().is_finalised, Some(false));
            if self.nodes == 1 {
                self.complete_lines(&mut farm);
                session = self.check_lock(&farm, &handles[1]).await;
            }
            self.check_finalisation(&farm, &session, &handles[0]).await;
            farm.wait("the status", || farm.status(0).is_some_and(|status| status.is_finalised == Some(true)));
            if self.nodes > 1 {
                check_assumptions(&farm);
            }
        }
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

    /// A standalone node is not finalised while its lines leave access unstated. Restarts it with lines that do not.
    fn complete_lines(self, farm: &mut Farm) {
        let refusal = command(farm, 0, &["upgrade", "finalize"]).output().unwrap();
        let text = String::from_utf8_lossy(&refusal.stderr);
        for (name, _) in EXPORTS {
            let start = format!("/{name}=nfs://{}/data/{name},", source_address(farm));
            let is_replacement =
                |line: &str| [&*start, "no_root_squash", "*", "rw", "insecure"].iter().all(|it| line.contains(it));
            assert!(!refusal.status.success() && text.lines().any(is_replacement), "{refusal:?}");
        }
        assert_eq!(farm.status(0).unwrap().is_finalised, Some(false));
        farm.kill(0);
        farm.is_plain = false;
        self.start(farm, 0);
        farm.is_plain = true;
        self.wait_until_serving(farm);
    }

    /// Opens become exact at the finalisation, unless the operator keeps the second.
    async fn check_finalisation(self, farm: &Farm, session: &Session, file: &FileHandle) {
        let is_checked = async || {
            let checks = || farm.metric(0, "forebay_checks_total{export=\"/short\",result=\"repeated\"}");
            let before = checks();
            done(session, [ops::putfh(file), ops::open_fh("o", ops::READ, 0)]).await;
            done(session, [ops::putfh(file), ops::open_fh("o", ops::READ, 0)]).await;
            checks() > before
        };
        assert!(!is_checked().await);
        assert!(succeed(farm, 0, &["upgrade", "status"]).contains("\n  /short\n"));
        let (refused, remedy): (&[&str], _) = match self.nodes {
            1 => (&["upgrade", "finalize", "--one-second"], "follow_clients=off,policy=one-second,serve_stale=60\n"),
            _ => (&["export", "set", "/short", "policy=one-second"], "`forebay upgrade finalize`"),
        };
        let refusal = command(farm, 0, refused).output().unwrap();
        assert!(!refusal.status.success() && String::from_utf8_lossy(&refusal.stderr).contains(remedy), "{refusal:?}");
        let keeps_second = self.nodes > 1 && self.formed_by.is_none();
        let arguments = ["upgrade", "finalize", "--one-second"];
        assert!(succeed(farm, 0, &arguments[..2 + usize::from(keeps_second)]).contains("\n  /short\n"));
        if keeps_second {
            let (_, options) = exports(farm, 0).unwrap().into_iter().find(|(name, _)| name == "/short").unwrap();
            assert!(options.join(",").contains("policy=one-second,serve_stale=60"), "{options:?}");
            // The reply to a change waits until it is applied, and so is the finalisation.
            succeed(farm, 0, &["export", "set", "/long", "slots=9"]);
            return assert!(!is_checked().await);
        }
        tokio::time::timeout(forebay_fixtures::HANG_TIMEOUT, async { while !is_checked().await {} }).await.unwrap();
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

/// A finalised cluster states what the release has assumed, which is a problem until an operator has chosen.
fn check_assumptions(farm: &Farm) {
    let listed = exports(farm, 0).unwrap();
    let stated = |name: &str| {
        let (_, options) = listed.iter().find(|export| export.0 == name).unwrap();
        ["*", "rw", "follow_clients=off", "insecure"].map(|option| options.iter().any(|it| it == option))
    };
    assert_eq!(stated("/short"), [true; 4], "{listed:?}");
    assert_eq!(stated("/limited")[..3], [false, false, true], "{listed:?}");
    let assumed = || {
        let problems = farm.problems(0, "assumed-access");
        ["/short", "/cached"].map(|name| problems.contains(name))
    };
    farm.wait("assumed-access", || assumed() == [true, true]);
    farm.wait("assumed-settings", || farm.problems(0, "assumed-settings").contains("--persistent-disks"));
    succeed(farm, 0, &["export", "set", "/short", "rw"]);
    farm.wait("the end of one problem", || assumed() == [false, true]);
}

fn check_exports(farm: &Farm, manifest: &Manifest) {
    let today = |options: &[String]| -> Vec<_> {
        options.iter().map(|option| option.replace("delegations=on", "delegations=read")).collect()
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
        let is_kept = |option: &String| option.starts_with("source_quotas=") || today(&found.1).contains(option);
        assert!(today(options).iter().all(is_kept), "{options:?} became {found:?}");
    }
}

macro_rules! samples {
    ($($name:ident: $release:literal, $formed_by:expr, $nodes:literal, $net:literal;)*) => {$(
        mod $name {
            const SAMPLE: super::Sample =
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
}
