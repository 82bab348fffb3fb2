//! A Linux kernel mounts the server and checks the behaviour that applications see. Each test has its own network,
//! server and guests, so tests can run in parallel. The checks are in `guest/*.sh`. This file sequences the guests and
//! the server faults.
//!
//! `FOREBAY_LAB_SERVER=ganesha` runs the same checks against NFS-Ganesha.

mod cluster;
mod filer_models;
mod kernel_server;
mod source_faults;
mod whole_filer;

use std::{
    collections::BTreeMap,
    fs::{self, Permissions},
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    process::Command,
    sync::atomic::{AtomicBool, Ordering},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use forebay_chaos::lab::{
    kernel_client::{Guest, KernelClient, Outcome},
    net::Net,
    run,
    server::{Behind, Export, Kind, NODES, Server},
};

const FILES: &str = include_str!("../guest/files.sh");
const OTHERS: &str = include_str!("../guest/others.sh");
const WORKLOADS: &str = include_str!("../guest/workloads.sh");
const PAIR: &str = include_str!("../guest/pair.sh");
const DELEGATIONS: &str = include_str!("../guest/delegations.sh");
const WRITER: &str = include_str!("../guest/writer.sh");

/// A short lease keeps the grace period short. Linux renews at most every 5 s, so idle clients would lose a lease
/// shorter than 8 s.
const LEASE_SECONDS: u32 = 10;

/// What the kernel mounts.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Setup {
    Local,
    /// A cache of another file server.
    Cached,
    /// This one of three nodes, in the order of their start.
    Cluster(usize),
}

impl Setup {
    /// Starts the server, and `source` if it has one.
    fn start(self, net: &Net, exports: Vec<Export>, source: Behind) -> Result<Server<'_>> {
        self.start_with_lease(net, exports, source, LEASE_SECONDS)
    }

    fn start_with_lease(self, net: &Net, exports: Vec<Export>, source: Behind, lease: u32) -> Result<Server<'_>> {
        match self {
            Self::Local => Server::start(net, exports, lease),
            Self::Cached => Server::start_behind(net, exports, lease, source, ""),
            Self::Cluster(index) => Server::start_in_cluster(net, exports, lease, Behind::Forebay, index),
        }
    }

    fn is_cluster(self) -> bool {
        matches!(self, Self::Cluster(_))
    }

    /// In a cluster, each mutation costs two more peer messages, which would dominate the test time.
    fn commits(self) -> usize {
        if self.is_cluster() { COMMITS / 2 } else { COMMITS }
    }
}

/// Makes a test of each check in each setup.
macro_rules! in_each_setup {
    ($($check:ident at $node:literal,)*) => {$(
        mod $check {
            #[test]
            fn local() -> anyhow::Result<()> {
                super::$check(super::Setup::Local)
            }

            #[test]
            fn cached() -> anyhow::Result<()> {
                super::$check(super::Setup::Cached)
            }

            #[test]
            fn cluster() -> anyhow::Result<()> {
                super::$check(super::Setup::Cluster($node))
            }
        }
    )*};
}

in_each_setup! {
    directories_git_and_fio at 0,
    files_and_their_attributes at 1,
    open_files_survive_changes_by_another_client at 0,
    read_delegations_avoid_rpcs_on_reopen at 2,
    two_clients_lock_and_share_a_database at 2,
    writer_survives_server_crash_and_drain at 1,
}

fn files_and_their_attributes(setup: Setup) -> Result<()> {
    let net = Net::create()?;
    let tree = Tree::create()?;
    let data = tree.directory("data", 0o755)?;
    let squash = tree.directory("squash", 0o777)?;
    let anon = tree.directory("anon", 0o777)?;
    let read_only = tree.directory("ro", 0o755)?;
    let elsewhere = tree.directory("elsewhere", 0o755)?;
    fs::write(squash.join("private"), "for its owner")?;
    fs::set_permissions(squash.join("private"), Permissions::from_mode(0o600))?;
    fs::write(read_only.join("file"), "to be read\n")?;
    let below = Mounted::tmpfs(tree.directory("data/below", 0o755)?)?;
    fs::write(below.0.join("file"), "deeper\n")?;

    let export = |name, directory: &PathBuf, options| Export { name, directory: directory.clone(), options };
    let exports = vec![
        export("/data", &data, "rw,no_root_squash"),
        export("/squash", &squash, "rw"),
        export("/anon", &anon, "rw,all_squash,anonuid=4000,anongid=4001,nfs3=off"),
        export("/ro", &read_only, "ro,no_root_squash"),
        export("/elsewhere", &elsewhere, "rw,192.0.2.0/24"),
    ];
    let mut server = setup.start(&net, exports, Behind::Ganesha)?;
    // NFS-Ganesha 4.3 has no extended attributes, and the cache does not emulate them.
    let xattrs = if setup == Setup::Cached { "no" } else { "yes" };
    let versions = if setup != Setup::Local { "3 4.2" } else { "3 4.1 4.2" };
    let guest = client(&net, FILES).variable("HOST_TOTAL", total_bytes(&data)?).variable("XATTRS", xattrs);
    let guest = guest.variable("VERSIONS", versions);
    let outcome = guest.limit(Duration::from_secs(400)).run(&net)?;
    check_outcome("files", outcome)?;
    server.terminate()?;
    Ok(())
}

fn directories_git_and_fio(setup: Setup) -> Result<()> {
    let net = Net::create()?;
    let tree = Tree::create()?;
    let data = tree.directory("data", 0o755)?;
    let large_dir = tree.directory("data/crowd", 0o755)?;
    for number in 0..10_000 {
        fs::write(large_dir.join(format!("stay-{number:05}")), "")?;
    }
    make_repository(tree.path(), &data.join("origin.git"), setup.commits())?;
    // Use Forebay as the source, because NFS-Ganesha 4.3 omits thousands of entries when listing a changing directory.
    let mut server = setup.start(&net, plain_export(&data), Behind::Forebay)?;

    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| churn(&large_dir, &stop));
        let result = workloads(&net, setup);
        stop.store(true, Ordering::Relaxed);
        result
    })?;
    server.terminate()?;
    Ok(())
}

fn two_clients_lock_and_share_a_database(setup: Setup) -> Result<()> {
    let net = Net::create()?;
    let tree = Tree::create()?;
    let data = tree.directory("data", 0o777)?;
    let mut server = setup.start(&net, plain_export(&data), Behind::Ganesha)?;
    pair(&net)?;
    server.terminate()?;
    Ok(())
}

fn open_files_survive_changes_by_another_client(setup: Setup) -> Result<()> {
    let net = Net::create()?;
    let tree = Tree::create()?;
    let data = tree.directory("data", 0o777)?;
    let inherits = tree.directory("data/inherits", 0o777)?;
    // Default ACL: u::rwx g::rwx o::r-x.
    let acl = "0x0200000001000700ffffffff04000700ffffffff20000500ffffffff";
    run(Command::new("setfattr").args(["-n", "system.posix_acl_default", "-v", acl]).arg(&inherits))?;
    let mut server = setup.start(&net, plain_export(&data), Behind::Forebay)?;
    // In a cluster, the two mounts use different nodes.
    let ports = (0..NODES).map(|node| server.nfs_address_of(node).port()).filter(|port| *port != 2049);
    let other = ports.max().filter(|_| setup.is_cluster()).unwrap_or(2049);
    let guest = client(&net, OTHERS).variable("OTHER_PORT", other).limit(Duration::from_secs(120));
    check_outcome("others", guest.run(&net)?)?;
    server.terminate()?;
    Ok(())
}

/// Returns the server's NFSv4 operation counts, excluding session overhead.
fn operation_counts(server: &Server<'_>) -> Result<BTreeMap<String, u64>> {
    const SESSION_OPERATIONS: [&str; 3] = ["SEQUENCE", "PUTFH", "RECLAIM_COMPLETE"];
    let metrics = server.admin_get("/metrics")?;
    let counts = metrics.lines().filter_map(|line| {
        let (operation, count) =
            line.strip_prefix("forebay_nfs_operation_seconds_count{operation=\"")?.split_once("\"} ")?;
        Some((operation.to_owned(), count.parse().ok()?))
    });
    Ok(counts.filter(|(operation, _)| !SESSION_OPERATIONS.contains(&operation.as_str())).collect())
}

/// Returns the operation counts since `before`.
fn operation_counts_since(server: &Server<'_>, before: &BTreeMap<String, u64>) -> Result<BTreeMap<String, u64>> {
    let delta = |(operation, count)| (before.get(&operation).map_or(count, |before| count - before), operation);
    let sent = operation_counts(server)?.into_iter().map(delta).filter(|(count, _)| *count > 0);
    Ok(sent.map(|(count, operation)| (operation, count)).collect())
}

/// Under read delegations, rereading a thousand files needs no RPC until another client changes one.
fn read_delegations_avoid_rpcs_on_reopen(setup: Setup) -> Result<()> {
    let net = Net::create()?;
    let tree = Tree::create()?;
    let data = tree.directory("data", 0o755)?;
    let set = tree.directory("data/set", 0o755)?;
    (0..1000).try_for_each(|number| {
        forebay_fixtures::write_old(set.join(number.to_string()), format!("{number}\n").repeat(number % 90))
    })?;
    let digest = run(Command::new("sh").current_dir(&data).args(["-c", "cat $(seq -f set/%g 0 999) | md5sum"]))?;
    // With source locks, a client gets no delegation for a file that it may modify.
    let options = "rw,no_root_squash,delegations=read,locks=local";
    let exports = vec![Export { name: "/data", directory: data, options }];
    // Linux returns a delegation that has been unused for two thirds of a lease.
    let lease_seconds = 3 * LEASE_SECONDS;
    let mut server = setup.start_with_lease(&net, exports, Behind::Forebay, lease_seconds)?;
    let guest = client(&net, DELEGATIONS).variable("DIGEST", digest.split(' ').next().context("a digest")?);
    // In a cluster, the writer uses another node.
    let guest = guest.variable("OTHER_PORT", if setup.is_cluster() { server.nfs_address_of(0).port() } else { 2049 });
    let mut guest = guest.limit(Duration::from_secs(200)).boot(&net)?;
    guest.wait_for("MARK known")?;
    let before = operation_counts(&server)?;
    guest.signal("again")?;
    guest.wait_for("MARK read")?;
    let sent = operation_counts_since(&server, &before)?;
    println!("the first time {before:?}, the second {sent:?}");
    ensure!(sent.is_empty(), "the second pass sent RPCs: {sent:?}");
    // Disconnect the client for longer than its lease, so that it may lose its delegations.
    let before = operation_counts(&server)?;
    guest.disconnect(Duration::from_secs(u64::from(lease_seconds) + 10))?;
    guest.signal("lost")?;
    guest.wait_for("MARK back")?;
    let sent = operation_counts_since(&server, &before)?;
    println!("after the lease was lost: {sent:?}");
    let tests = sent.get("TEST_STATEID").copied().unwrap_or(0);
    ensure!(tests <= 2 * 1000, "{tests} TEST_STATEID calls for a thousand files");
    guest.signal("change")?;
    check_outcome("delegations", guest.wait()?)?;
    server.terminate()?;
    Ok(())
}

/// Runs a client that lists a large directory, uses a Git repository and verifies its writes.
fn workloads(net: &Net, setup: Setup) -> Result<()> {
    let version = if setup != Setup::Local { "4.2" } else { "3" };
    let guest = client(net, WORKLOADS).variable("VERSION", version).variable("COMMITS", setup.commits()).memory_mb(256);
    check_outcome("workloads", guest.limit(Duration::from_secs(400)).run(net)?)
}

/// Two clients lock, wait for each other and share a database.
fn pair(net: &Net) -> Result<()> {
    pair_at(net, [2049, 2049], 40)
}

/// Like [`pair`], with a separate server port for each client.
fn pair_at(net: &Net, ports: [u16; 2], increments: usize) -> Result<()> {
    // Each transaction waits for the other client's, which can take most of a second on a busy machine.
    let timeout = Duration::from_secs(360 + increments as u64);
    let boot = |role: &str, version: &str| {
        let client = client(net, PAIR).variable("ROLE", role).variable("VERSION", version);
        let client = client.variable("PORT", ports[usize::from(role == "b")]);
        client.variable("INCREMENTS", increments).limit(timeout).boot(net)
    };
    // Use different minor versions, since locks must conflict across them.
    let (mut a, mut b) = (boot("a", "4.2")?, boot("b", "4.1")?);

    a.wait_for("MARK locked")?;
    b.signal("try")?;
    b.wait_for("MARK waiting")?;
    std::thread::sleep(Duration::from_millis(500));
    a.signal("release")?;
    a.wait_for("MARK released")?;
    b.wait_for("MARK granted")?;
    a.signal("busy-again")?;
    a.wait_for("MARK tried")?;
    b.signal("drop")?;

    for mark in ["ready", "counted"] {
        a.wait_for(&format!("MARK {mark}"))?;
        b.wait_for(&format!("MARK {mark}"))?;
        let next = if mark == "ready" { "count" } else { "verify" };
        a.signal(next)?;
        b.signal(next)?;
    }
    check_outcome("client a", a.wait()?)?;
    check_outcome("client b", b.wait()?)
}

fn writer_survives_server_crash_and_drain(setup: Setup) -> Result<()> {
    let net = Net::create()?;
    let tree = Tree::create()?;
    let data = tree.directory("data", 0o755)?;
    let mut server = setup.start(&net, plain_export(&data), Behind::Ganesha)?;
    let mut guest = client(&net, WRITER).variable("VERSION", "4.2").limit(Duration::from_secs(240)).boot(&net)?;
    wait_for_acks(&mut guest, 20)?;

    for _ in 0..2 {
        server.kill9()?;
        std::thread::sleep(Duration::from_secs(1));
        let before_restart = acknowledged(&guest);
        server.restart()?;
        wait_for_acks(&mut guest, 20)?;
        let in_file = fs::read_to_string(data.join("ledger"))?.lines().count();
        ensure!(in_file >= before_restart, "{before_restart} lines were acknowledged, {in_file} are in the file");
    }

    let drained_in = server.terminate().context("SIGTERM with a client mounted and writing")?;
    println!("drained in {drained_in:?}");
    server.restart()?;
    wait_for_acks(&mut guest, 20)?;

    stop_writer(guest, &data)?;
    server.terminate()?;
    Ok(())
}

fn client(net: &Net, script: &str) -> KernelClient {
    KernelClient::new(script).variable("SERVER", net.server_address())
}

fn plain_export(directory: &Path) -> Vec<Export> {
    vec![Export { name: "/data", directory: directory.into(), options: "rw,no_root_squash,delegations=on" }]
}

/// For an NFSv3 source, and for delegations of files that the client may modify.
fn export_with_local_locks(directory: &Path) -> Vec<Export> {
    vec![Export { name: "/data", directory: directory.into(), options: "rw,no_root_squash,delegations=on,locks=local" }]
}

/// Prints a guest's output, and fails if a check failed or the script did not finish.
pub(crate) fn check_outcome(name: &str, outcome: Outcome) -> Result<()> {
    println!("--- {name}, against {:?}\n{}", Kind::from_environment(), outcome.output);
    let failed: Vec<&str> = outcome.output.lines().filter(|line| line.starts_with("FAIL")).collect();
    ensure!(outcome.status == 0 && failed.is_empty(), "{name}: status {}:\n{}", outcome.status, failed.join("\n"));
    ensure!(outcome.output.contains("finished, 0 failed"), "{name}: the script did not finish");
    Ok(())
}

/// The last `acked N` a writer printed.
fn acknowledged(guest: &Guest) -> usize {
    let console = guest.console();
    let last = console.lines().rev().find_map(|line| line.strip_prefix("acked "));
    last.and_then(|number| number.parse().ok()).unwrap_or(0)
}

/// Stops a writer, and checks that its file in `data` has exactly the acknowledged lines.
fn stop_writer(guest: Guest, data: &Path) -> Result<()> {
    guest.signal("stop")?;
    let outcome = guest.wait()?;
    let lines = outcome.output.lines().filter(|line| line.starts_with("acked ")).count();
    check_outcome("writer", outcome)?;
    let expected: String = (0..lines).map(|number| format!("line {number}\n")).collect();
    ensure!(fs::read_to_string(data.join("ledger"))? == expected, "the file is not the {lines} acknowledged lines");
    Ok(())
}

/// Waits for `count` more acknowledged lines. A client retries after 10 s and the grace period is one lease, so a
/// minute is ample.
fn wait_for_acks(guest: &mut Guest, count: usize) -> Result<()> {
    let goal = acknowledged(guest) + count;
    let started = Instant::now();
    while acknowledged(guest) < goal {
        ensure!(
            started.elapsed() < Duration::from_secs(60),
            "the writer made no progress; its console:\n{}",
            guest.console()
        );
        std::thread::sleep(Duration::from_millis(50));
    }
    Ok(())
}

/// Creates and removes names out of band until `stop` is set.
fn churn(directory: &Path, stop: &AtomicBool) {
    let mut round = 0;
    while !stop.load(Ordering::Relaxed) {
        let names: Vec<PathBuf> = (0..50).map(|number| directory.join(format!("host-{round}-{number}"))).collect();
        names.iter().for_each(|name| fs::write(name, "").expect("the directory is the test's own"));
        std::thread::sleep(Duration::from_millis(5));
        names.iter().for_each(|name| fs::remove_file(name).expect("nobody else removes it"));
        round += 1;
    }
}

/// How many commits the repository has.
const COMMITS: usize = 12;

/// A bare repository of a few hundred small files.
fn make_repository(scratch: &Path, bare: &Path, commits: usize) -> Result<()> {
    let work = scratch.join("work");
    fs::create_dir(&work)?;
    let git = |directory: &Path, arguments: &[&str]| {
        let identity =
            "-c user.name=Lab -c user.email=lab@example.com -c init.defaultBranch=main -c gc.auto=0".split(' ');
        let mut command = Command::new("git");
        command.env("GIT_CONFIG_GLOBAL", "/dev/null").args(identity).arg("-C").arg(directory).args(arguments);
        run(&mut command).context("is git installed? apt-get install git")
    };
    git(&work, &["init", "-q"])?;
    for commit in 0..commits {
        for file in 0..25 {
            let path = work.join(format!("folder-{}", (commit + file) % 7));
            fs::create_dir_all(&path)?;
            fs::write(path.join(format!("file-{commit}-{file}")), format!("{commit} {file}\n").repeat(file * 40 + 1))?;
        }
        fs::write(work.join("file-0"), format!("after {commit}\n"))?;
        git(&work, &["add", "-A"])?;
        git(&work, &["commit", "-q", "-m", &format!("Commit {commit}")])?;
    }
    let target = bare.to_str().context("a path in UTF-8")?;
    git(&work, &["clone", "-q", "--bare", "--no-hardlinks", ".", target])?;
    Ok(())
}

fn total_bytes(directory: &Path) -> Result<u64> {
    let output = run(Command::new("stat").args(["-f", "-c", "%b %S"]).arg(directory))?;
    let (blocks, size) = output.trim().split_once(' ').context("two numbers")?;
    Ok(blocks.parse::<u64>()? * size.parse::<u64>()?)
}

/// A world-searchable temporary directory tree.
struct Tree(tempfile::TempDir);

impl Tree {
    fn create() -> Result<Tree> {
        let root = tempfile::Builder::new().prefix("forebay-tree-").tempdir()?;
        fs::set_permissions(root.path(), Permissions::from_mode(0o755))?;
        Ok(Tree(root))
    }

    fn path(&self) -> &Path {
        self.0.path()
    }

    fn directory(&self, name: &str, mode: u32) -> Result<PathBuf> {
        let path = self.path().join(name);
        fs::create_dir(&path)?;
        fs::set_permissions(&path, Permissions::from_mode(mode))?;
        Ok(path)
    }
}

/// A memory file system of 8 MB, unmounted on drop.
struct Mounted(PathBuf);

impl Mounted {
    fn tmpfs(at: PathBuf) -> Result<Mounted> {
        run(Command::new("mount").args(["-t", "tmpfs", "-o", "size=8m", "tmpfs"]).arg(&at))?;
        Ok(Mounted(at))
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        if let Err(error) = run(Command::new("umount").arg("-l").arg(&self.0)) {
            eprintln!("{error:#}");
        }
    }
}
