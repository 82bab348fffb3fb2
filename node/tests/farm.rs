//! A test cluster: a source and nodes in separate processes, each on its own loopback address.

use std::{
    collections::BTreeMap,
    net::{Ipv4Addr, SocketAddr, TcpListener},
    process::Command,
};

use forebay_admin::{Status, cluster::Members};
use forebay_client::{Session, SessionOptions};
use forebay_config::ADMIN_TOKEN_VARIABLE;
use forebay_fixtures::process::{ADMIN_TOKEN, Process, Serve as _};
use forebay_proto::nfs4::{self, Op, OpReply};

const NFS: u16 = 20_490;
const CONTROL: u16 = 20_510;
const PEER: u16 = 20_500;
const ADMIN: u16 = 20_491;

/// Flags that a member gets, unless it has one of those beside them. SIGTERM then makes it leave, a client may move
/// between nodes, and nothing is written to the source.
const MEMBER_FLAGS: [(&str, &[&str]); 3] = [
    ("--persistent-disks=false", &["--persistent-disks"]),
    ("--balancer=any", &["--balancer"]),
    ("--backup=off", &["--backup", "--recovery-key-file"]),
];

/// The join token.
pub const TOKEN: &str = "a token that only the test knows";

/// Asserts that a COMPOUND succeeds. A node may ask for a retry at any time, as when a busy machine causes an election.
pub async fn done(session: &Session, ops: impl IntoIterator<Item = Op>) -> Vec<OpReply> {
    let ops: Vec<_> = ops.into_iter().collect();
    let replies = forebay_fixtures::retry(session, &[nfs4::Status::Delay], || ops.clone()).await;
    assert!(replies.iter().all(|reply| reply.status() == nfs4::Status::Ok), "{replies:?}");
    replies
}

/// The program of the previous release.
pub fn previous_release() -> std::ffi::OsString {
    std::env::var_os("FOREBAY_PREVIOUS").expect("run make test-long ONLY=upgrade")
}

pub struct Farm {
    pub home: tempfile::TempDir,
    /// `a` and `b` of the farm's addresses, 127.a.b.x.
    net: (u8, u8),
    _reservation: TcpListener,
    source: Process,
    pub nodes: Vec<Option<Process>>,
    pub expect: usize,
    pub source_admin: SocketAddr,
    seeds: usize,
    /// The address offset of each node that has been moved.
    moved: BTreeMap<usize, u8>,
    /// The export's options.
    pub options: &'static str,
    /// The program with which nodes start, if it is not this build's.
    pub program: Option<std::ffi::OsString>,
    /// Nodes get the product's defaults. Otherwise export lines are [`completed`], and members get [`MEMBER_FLAGS`].
    pub is_plain: bool,
}

/// This build's program, with the nodes' admin token.
pub fn admin_command() -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_forebay"));
    command.env(ADMIN_TOKEN_VARIABLE, ADMIN_TOKEN);
    command
}

/// The request with the nodes' admin token.
pub fn authorised(request: minreq::Request) -> minreq::Request {
    request.with_header("Authorization", format!("Bearer {ADMIN_TOKEN}"))
}

/// An export line that, unless it says otherwise, lets any client write from any port, whatever its source lists.
pub fn completed(line: &str) -> String {
    let has = |is_stated: fn(&str) -> bool| line.split(',').skip(1).any(is_stated);
    let has_rules = line.contains('(');
    let options = [
        (",*", has_rules || has(|it| it == "*" || it.starts_with(|first: char| first.is_ascii_digit()))),
        (",rw", has_rules || has(|it| matches!(it, "ro" | "rw"))),
        (",insecure", has(|it| matches!(it, "secure" | "insecure"))),
        (",follow_clients=off", !has(|it| it == "discover=on") || has(|it| it.starts_with("follow_clients="))),
    ];
    let missing = options.into_iter().filter(|(_, is_stated)| !is_stated).map(|(option, _)| option);
    [line].into_iter().chain(missing).collect()
}

fn forebay() -> Command {
    program(None)
}

fn program(path: Option<&std::ffi::OsStr>) -> Command {
    let mut command = Command::new(path.unwrap_or(env!("CARGO_BIN_EXE_forebay").as_ref()));
    command.env("FOREBAY_LOG", "info").env("FOREBAY_REBALANCE", "on");
    command
}

fn spawn_source(home: &std::path::Path, address: SocketAddr, admin: SocketAddr) -> Process {
    let mut command = forebay();
    command.serve(&home.join("source"), address, admin);
    let export = format!("--export=/tree=file://{},no_root_squash,backup=visible", home.join("tree").display());
    command.arg(completed(&export));
    Process::spawn(&mut command, &home.join("log-source")).unwrap()
}

impl Farm {
    /// Starts a source with a directory tree, for a cluster of `expect` nodes. No node is started.
    pub fn new(expect: usize) -> Self {
        // Loopback addresses that no other test has.
        Self::in_first_free(std::iter::repeat_with(|| (fastrand::u8(40..240), fastrand::u8(1..250))), expect)
    }

    /// A farm at the addresses 127.`net`.0/24.
    pub fn at(net: (u8, u8), expect: usize) -> Self {
        Self::in_first_free([net].into_iter(), expect)
    }

    fn in_first_free(mut nets: impl Iterator<Item = (u8, u8)>, expect: usize) -> Self {
        let reserve =
            |net: (u8, u8)| Some((net, TcpListener::bind((Ipv4Addr::new(127, net.0, net.1, 254), NFS)).ok()?));
        let (net, _reservation) = nets.find_map(reserve).expect("another run of this test has its addresses");
        let home = tempfile::tempdir().unwrap();
        std::fs::create_dir(home.path().join("tree")).unwrap();
        std::fs::write(home.path().join("token"), TOKEN).unwrap();
        let address = SocketAddr::from((Ipv4Addr::new(127, net.0, net.1, 100), NFS));
        let admin = SocketAddr::new(address.ip(), ADMIN);
        let source = spawn_source(home.path(), address, admin);
        let farm = Self {
            home,
            net,
            _reservation,
            source,
            nodes: Vec::new(),
            expect,
            source_admin: admin,
            seeds: expect,
            moved: BTreeMap::new(),
            options: "no_root_squash",
            program: None,
            is_plain: false,
        };
        farm.wait("the source", || farm.http_get(admin, "/healthz").is_some());
        farm
    }

    /// Nodes join through the first `seeds` nodes.
    pub fn with_seeds(mut self, seeds: usize) -> Self {
        self.seeds = seeds;
        self
    }

    pub fn address(&self, node: usize, port: u16) -> SocketAddr {
        let host = 1 + node as u8 + self.moved.get(&node).copied().unwrap_or(0);
        SocketAddr::from((Ipv4Addr::new(127, self.net.0, self.net.1, host), port))
    }

    pub fn nfs(&self, node: usize) -> SocketAddr {
        self.address(node, NFS)
    }

    pub fn source_address(&self) -> SocketAddr {
        SocketAddr::from((Ipv4Addr::new(127, self.net.0, self.net.1, 100), NFS))
    }

    pub fn admin(&self, node: usize) -> SocketAddr {
        self.address(node, ADMIN)
    }

    pub fn control(&self, node: usize) -> SocketAddr {
        self.address(node, CONTROL)
    }

    /// Starts a node, or starts it again.
    pub fn start(&mut self, node: usize) {
        self.start_with(node, &[]);
    }

    pub fn start_with(&mut self, node: usize, extra: &[String]) {
        let has_flag = |flag: &str| extra.iter().any(|argument| argument.starts_with(flag));
        let seeds: Vec<_> = (0..self.seeds).filter(|_| !has_flag("--join")).map(|seed| self.control(seed)).collect();
        let mut command = self.command(node);
        command.member(self.control(node), self.address(node, PEER), &seeds, Some(self.expect).filter(|it| node < *it));
        command.arg("--cluster=farm").args((!has_flag("--lease-seconds")).then_some("--lease-seconds=10"));
        command.arg(self.line(&format!("--export=/tree=nfs://{}/tree,{}", self.source_address(), self.options)));
        let flags =
            MEMBER_FLAGS.into_iter().filter(|(_, rivals)| !self.is_plain && !rivals.iter().any(|it| has_flag(it)));
        command.args(flags.map(|(flag, _)| flag));
        if !has_flag("--token-file") {
            command.arg("--token-file").arg(self.home.path().join("token"));
        }
        command.args(self.arguments(extra));
        self.launch(node, &mut command);
    }

    /// Starts a node that belongs to no cluster. `extra` has its exports.
    pub fn start_standalone(&mut self, node: usize, extra: &[String]) {
        let mut command = self.command(node);
        command.args(self.arguments(extra));
        self.launch(node, &mut command);
    }

    fn line(&self, line: &str) -> String {
        if self.is_plain { line.to_owned() } else { completed(line) }
    }

    fn arguments(&self, given: &[String]) -> Vec<String> {
        given.iter().map(|it| if it.starts_with("--export=") { self.line(it) } else { it.clone() }).collect()
    }

    /// `forebay serve` with the node's addresses and data directory.
    pub fn command(&self, node: usize) -> Command {
        let (mut command, data) = (program(self.program.as_deref()), self.home.path().join(format!("data-{node}")));
        command.serve(&data, self.nfs(node), self.admin(node)).arg("--ram-cache=64MiB");
        command
    }

    pub fn launch(&mut self, node: usize, command: &mut Command) {
        let process = Process::spawn(command, &self.home.path().join(format!("log-{node}"))).unwrap();
        if self.nodes.len() <= node {
            self.nodes.resize_with(node + 1, || None);
        }
        self.nodes[node] = Some(process);
    }

    /// Assigns the node another address. The node must be stopped.
    pub fn change_address(&mut self, node: usize) {
        *self.moved.entry(node).or_default() += 20;
    }

    pub fn kill(&mut self, node: usize) {
        self.nodes[node].take().unwrap().kill();
    }

    /// Suspends the node with SIGSTOP until it is thawed. Its peers get no notification.
    pub fn freeze(&self, node: usize) {
        self.nodes[node].as_ref().unwrap().signal(libc::SIGSTOP);
    }

    pub fn thaw(&self, node: usize) {
        self.nodes[node].as_ref().unwrap().signal(libc::SIGCONT);
    }

    pub fn wipe(&self, node: usize) {
        std::fs::remove_dir_all(self.home.path().join(format!("data-{node}"))).unwrap();
    }

    pub fn log(&self, node: usize) -> String {
        std::fs::read_to_string(self.home.path().join(format!("log-{node}"))).unwrap_or_default()
    }

    pub fn http_get(&self, admin: SocketAddr, path: &str) -> Option<String> {
        let response = authorised(minreq::get(format!("http://{admin}{path}"))).with_timeout(10).send().ok()?;
        (response.status_code == 200).then(|| response.as_str().unwrap_or_default().to_owned())
    }

    pub fn metrics(&self, node: usize) -> String {
        self.http_get(self.address(node, ADMIN), "/metrics").unwrap_or_default()
    }

    /// The sum of the series that begin with `name`.
    pub fn metric(&self, node: usize, name: &str) -> f64 {
        let value = |line: &str| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap();
        self.metrics(node).lines().filter(|line| line.starts_with(name)).map(value).sum()
    }

    pub fn source_metrics(&self) -> String {
        self.http_get(self.source_admin, "/metrics").unwrap_or_default()
    }

    pub fn status(&self, node: usize) -> Option<Status> {
        serde_json::from_str(&self.http_get(self.address(node, ADMIN), "/status")?).ok()
    }

    /// The cluster's problems of the kind `what`, as JSON.
    pub fn problems(&self, node: usize, what: &str) -> String {
        let Some(body) = self.http_get(self.admin(node), "/v1/problems") else { return String::new() };
        let body: serde_json::Value = serde_json::from_str(&body).unwrap();
        let problems = body["problems"].as_array().unwrap().iter().map(ToString::to_string);
        problems.filter(|problem| problem.contains(&format!("\"{what}\""))).collect()
    }

    pub fn members(&self, node: usize) -> Option<Members> {
        self.status(node)?.members
    }

    pub fn wait(&self, what: &str, condition: impl FnMut() -> bool) {
        forebay_fixtures::wait_until(what, condition);
    }

    /// The indices of the running nodes.
    pub fn running(&self) -> Vec<usize> {
        (0..self.nodes.len()).filter(|node| self.nodes[*node].is_some()).collect()
    }

    /// Waits until all running nodes are in one cluster and agree on the ring and the leader.
    pub fn wait_for_ring(&self) {
        let running = self.running();
        self.wait("one ring of all", || {
            let statuses: Vec<_> = running.iter().filter_map(|node| self.status(*node)).collect();
            let members: Vec<_> = statuses.iter().filter_map(|status| status.members.clone()).collect();
            members.len() == running.len()
                && members.iter().all(|status| {
                    status.ring_members == running.len()
                        && status.leader.is_some()
                        && status.leader == members[0].leader
                        && status.ring_epoch == members[0].ring_epoch
                })
                && statuses.iter().all(|status| status.cluster == statuses[0].cluster)
        });
    }

    /// The URL of `path` at the source, for use in an export.
    pub fn source_url(&self, path: &str) -> String {
        format!("nfs://{}{path}", SocketAddr::from((Ipv4Addr::new(127, self.net.0, self.net.1, 100), NFS)))
    }

    /// Runs `forebay export …` against a node. Returns whether it succeeded, and its output.
    pub fn export(&self, node: usize, arguments: &[&str]) -> (bool, String) {
        let admin = format!("--admin={}", self.address(node, ADMIN));
        let is_line = |argument: &str| arguments[0] == "add" && argument.starts_with('/');
        let arguments = arguments.iter().map(|it| if is_line(it) { self.line(it) } else { (*it).to_owned() });
        let output = admin_command().arg("export").args(arguments).arg(admin).output().unwrap();
        let text = [output.stdout, output.stderr].concat();
        (output.status.success(), String::from_utf8_lossy(&text).into_owned())
    }

    /// The index of the leader.
    pub fn leader(&self) -> usize {
        let members = self.running().into_iter().find_map(|node| self.members(node)?.leader);
        let leader = members.expect("no leader");
        self.running()
            .into_iter()
            .find(|node| self.members(*node).unwrap().me == leader)
            .expect("leader is not running")
    }

    /// Waits for three voters, so that the cluster tolerates the failure of any one node.
    pub fn wait_for_voters(&self) {
        self.wait("three voters", || {
            let members = self.running().into_iter().find_map(|node| self.members(node));
            members.is_some_and(|members| members.nodes.iter().filter(|node| node.role == "voter").count() == 3)
        });
    }

    pub async fn client(&self, node: usize, owner: &str) -> Session {
        Session::open(&SessionOptions::new(self.nfs(node), owner, 0, 0)).await.unwrap()
    }

    /// Like [`Farm::client`], but without sending RECLAIM_COMPLETE.
    pub async fn reclaiming_client(&self, node: usize, owner: &str) -> Session {
        let options = SessionOptions { reclaim_complete: false, ..SessionOptions::new(self.nfs(node), owner, 0, 0) };
        Session::open(&options).await.unwrap()
    }

    /// Suspends or resumes the source's process.
    pub fn freeze_source(&self, is_frozen: bool) {
        self.source.signal(if is_frozen { libc::SIGSTOP } else { libc::SIGCONT });
    }

    /// Kills the source, and starts it again after `outage`.
    pub fn restart_source(&mut self, outage: impl FnOnce(&Self)) {
        self.source.kill();
        outage(self);
        self.source = spawn_source(self.home.path(), self.source_address(), self.source_admin);
    }

    pub fn source_is_running(&mut self) -> bool {
        self.source.exit_status().is_none()
    }
}
