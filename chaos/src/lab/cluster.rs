//! A complete cluster on one host: a source, nodes behind a [`Balancer`], and a namespace for clients.
//!
//! ```text
//!  light clients ─┐ lab0            nodes0 ┌─ node 0 … n     each a network namespace with its own address
//!  kernel clients ┴──── the balancer ──────┴─ source
//! ```
//!
//! [`Cluster`] owns the processes and their disk state. It provides the primitives for fault injection and checks no
//! outcomes.
//!
//! A process is killed when the thread that started it exits. All processes must therefore be started from one thread
//! that lives as long as the cluster.

use std::{
    fs,
    net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4},
    path::{Path, PathBuf},
    process::Command,
    time::{Duration, Instant, SystemTime},
};

use anyhow::{Context, Result, ensure};
use forebay_fixtures::{
    link::Link,
    process::{ADMIN_TOKEN, Process, Serve as _},
};

use super::{
    address_monitor::AddressMonitor,
    auto_scaling::{self, Group},
    balancer::{self, Balancer},
    disk::Disk,
    imds::{self, Imds},
    in_namespace,
    namespace::{self, Bridge, Namespace},
    net::{BRIDGE, Net},
    run,
    server::forebay_binary,
};

mod departure;
mod status;

const NFS_PORT: u16 = 2049;
/// The source's own port, if it is behind a link.
const HIDDEN_NFS_PORT: u16 = 2149;
const PEER_PORT: u16 = 2050;
const CONTROL_PORT: u16 = 2051;
const ADMIN_PORT: u16 = 9049;
const NODES_BRIDGE: &str = "nodes0";
pub(crate) const NODES_GATEWAY: Ipv4Addr = Ipv4Addr::new(10, 72, 0, 1);
const SOURCE: Ipv4Addr = Ipv4Addr::new(10, 72, 0, 2);
const LIGHT_CLIENTS: Ipv4Addr = Ipv4Addr::new(10, 71, 0, 2);
/// The light clients' subnet, all of which is local to their namespace.
const LIGHT_NET: &str = "10.73.0.0/16";
/// Who may use the exports. Light clients do not use reserved ports.
const ACCESS: &str = "*,rw,insecure";
/// Timeout for a process to start serving and for a cluster to form.
const START_TIMEOUT: Duration = Duration::from_secs(45);
/// Each node's `--cache-size`.
pub const STORE_BYTES: u64 = 256 << 20;
/// Each node's `--ram-cache`.
pub const RAM_BYTES: u64 = 64 << 20;
const DISK_BYTES: u64 = STORE_BYTES + (32 << 20);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// How clients reach the nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Frontend {
    Balancer,
    /// Floating addresses in 10.72.0.0/24 or fd72::/64, behind a plain router.
    Floating(Vec<IpAddr>),
    /// A balancer that the test runs.
    External,
}

impl Frontend {
    /// A pool that neither three nor six nodes divide evenly.
    pub fn floating() -> Self {
        Self::Floating((100..113).map(|host| [10, 72, 0, host].into()).collect())
    }

    fn pool(&self) -> &[IpAddr] {
        if let Self::Floating(pool) = self { pool } else { &[] }
    }
}

#[derive(Clone, Debug)]
pub struct Options {
    pub frontend: Frontend,
    /// Initial number of nodes.
    pub nodes: usize,
    /// The NFSv4 client lease.
    pub lease_seconds: u32,
    /// The lease that the source gives its clients.
    pub source_lease: Duration,
    /// Extra options for every node, such as `--failover=reclaim`.
    pub node_options: Vec<String>,
    /// Environment variables for every node.
    pub environment: Vec<(&'static str, PathBuf)>,
    /// Whether nodes have clocks that can be set, see [`Cluster::set_clock`].
    pub clocks: bool,
    pub balancer: balancer::Options,
    /// The binary for nodes and source. `None` selects the one from the same build.
    pub binary: Option<PathBuf>,
    /// Runs the nodes as instances of an Auto Scaling group, through which they discover each other.
    pub group: Option<auto_scaling::Options>,
    /// Extra instances in the group that run none of the cluster's nodes. See [`super::machine`].
    pub other_instances: usize,
    /// Puts the source behind a link, see [`Cluster::link`].
    pub has_link: bool,
    /// The name and the nodes' options of each export beside `/data`. See [`Cluster::further_trees`].
    pub further_exports: Vec<(&'static str, String)>,
    /// The name and content of files that the nodes see in `/etc`.
    pub etc: Vec<(&'static str, String)>,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            frontend: Frontend::Balancer,
            nodes: 3,
            lease_seconds: 15,
            source_lease: Duration::from_secs(10),
            node_options: Vec::new(),
            environment: Vec::new(),
            clocks: false,
            balancer: balancer::Options::default(),
            binary: None,
            group: None,
            other_instances: 0,
            has_link: false,
            further_exports: Vec::new(),
            etc: Vec::new(),
        }
    }
}

/// An emulated host and its process, if running.
#[derive(Debug)]
struct Machine {
    child: Option<Process>,
    /// The metadata service, which delivers Spot notices.
    imds: Option<Imds>,
    namespace: Namespace,
    /// The cache disk.
    disk: Option<Disk>,
    /// The process has been told to exit.
    is_leaving: bool,
}

impl Machine {
    fn new(namespace: Namespace) -> Self {
        Self { child: None, imds: None, namespace, disk: None, is_leaving: false }
    }

    fn signal(&self, signal: libc::c_int) {
        self.child.iter().for_each(|child| child.signal(signal));
    }
}

/// A running cluster with its source and balancer.
#[derive(Debug)]
pub struct Cluster<'net> {
    // Fields are declared in drop order.
    balancer: Option<Balancer>,
    monitor: Option<AddressMonitor>,
    nodes: Vec<Machine>,
    link: Option<Link>,
    source: Machine,
    group: Option<Group>,
    clients: Namespace,
    dir: tempfile::TempDir,
    options: Options,
    binary: PathBuf,
    net: &'net Net,
}

impl<'net> Cluster<'net> {
    /// Starts a cluster in an empty network, and waits until all nodes are in the ring and healthy at the balancer.
    ///
    /// # Errors
    /// Fails if a prerequisite is missing or a process does not serve in time. The error includes the nodes' logs.
    pub fn start(net: &'net Net, options: Options) -> Result<Self> {
        let mut cluster = Self::without_nodes(net, options)?;
        for _ in 0..cluster.options.nodes {
            cluster.add_node()?;
        }
        cluster.wait_until_converged()?;
        Ok(cluster)
    }

    /// Starts only the source and the balancer. The first [`Options::nodes`] nodes that are added form the cluster.
    ///
    /// # Errors
    /// Fails if a prerequisite is missing or the source does not serve in time.
    pub fn without_nodes(net: &'net Net, options: Options) -> Result<Self> {
        let nodes_bridge = Bridge { namespace: net.name(), name: NODES_BRIDGE, gateway: NODES_GATEWAY };
        make_bridge(&nodes_bridge)?;
        let source = Machine::new(Namespace::create(nodes_bridge, SOURCE)?);
        let start_link = || Link::at((SOURCE, NFS_PORT).into(), &[(SOURCE, HIDDEN_NFS_PORT).into()]);
        let link = options.has_link.then(|| namespace::within(source.namespace.name(), start_link)).transpose()?;
        let clients_bridge = Bridge { namespace: net.name(), name: BRIDGE, gateway: net.server_address() };
        let clients = Namespace::create(clients_bridge, LIGHT_CLIENTS)?;
        clients.ip(&["route", "add", "local", LIGHT_NET, "dev", "lo"])?;
        let return_route = ["route", "add", LIGHT_NET, "via", &LIGHT_CLIENTS.to_string()];
        run(Command::new("ip").args(["-n", net.name()]).args(return_route))?;
        let frontend = SocketAddrV4::new(net.server_address(), NFS_PORT);
        let start_balancer = || Balancer::start(net.name(), frontend, ADMIN_PORT, options.balancer);
        let balancer = (options.frontend == Frontend::Balancer).then(start_balancer).transpose()?;
        run(in_namespace(net.name(), "sysctl".as_ref()).arg("net.ipv4.ip_forward=1"))?;
        let pool = options.frontend.pool();
        let monitor = (!pool.is_empty()).then(|| AddressMonitor::start(pool.to_vec()));
        if pool.iter().any(IpAddr::is_ipv6) {
            let gateway = ["addr", "add", "fd72::1/64", "dev", NODES_BRIDGE, "nodad"];
            run(Command::new("ip").args(["-n", net.name()]).args(gateway))?;
        }
        let dir =
            tempfile::Builder::new().prefix("forebay-fleet-").tempdir().context("creating the cluster's directory")?;
        fs::create_dir(dir.path().join("tree"))?;
        fs::create_dir(dir.path().join("etc"))?;
        options.etc.iter().try_for_each(|(name, text)| fs::write(dir.path().join("etc").join(name), text))?;
        fs::write(dir.path().join("token"), "a token for the laboratory\n")?;
        let binary = options.binary.clone().map_or_else(forebay_binary, Ok)?;
        let (group, launched) = (options.group.clone(), options.nodes + options.other_instances);
        let instances = group.as_ref().map_or(0, |group| group.life_cycles.len()).max(launched);
        let addresses: Vec<Ipv4Addr> = (0..instances).map(node_address).collect();
        let group = group
            .map(|group| Group::start(net, NODES_GATEWAY, &addresses, dir.path(), group, monitor.is_some()))
            .transpose()?;
        if let Some(group) = &group {
            group.instances()[launched..].iter().try_for_each(|instance| group.detach(net, &instance.id))?;
        }
        let mut cluster =
            Self { balancer, monitor, nodes: Vec::new(), link, source, group, clients, dir, options, binary, net };
        for (name, _) in &cluster.options.further_exports {
            fs::create_dir_all(cluster.further_trees().join(name))?;
        }
        cluster.start_source()?;
        Ok(cluster)
    }

    /// The address that a client mounts: the balancer's, or the floating addresses in turn.
    pub fn frontend(&self, client: u16) -> SocketAddr {
        let floating = self.options.frontend.pool().iter().cycle().nth(client.into());
        SocketAddr::new(floating.copied().unwrap_or(self.net.server_address().into()), NFS_PORT)
    }

    /// # Errors
    /// Fails if the cluster has no floating addresses.
    pub fn addresses(&self) -> Result<&AddressMonitor> {
        self.monitor.as_ref().context("this cluster has no floating addresses")
    }

    pub fn machine(&self, node: usize) -> &Namespace {
        &self.nodes[node].namespace
    }

    /// The network that kernel clients boot into.
    pub fn net(&self) -> &'net Net {
        self.net
    }

    /// The namespace of light clients. Each may use an address of its own, see [`light_address`].
    pub fn client_namespace(&self) -> &str {
        self.clients.name()
    }

    pub fn balancer(&self) -> Option<&Balancer> {
        self.balancer.as_ref()
    }

    /// The directory that the source exports as `/data`.
    pub fn tree(&self) -> PathBuf {
        self.dir.path().join("tree")
    }

    /// Has a directory for each of [`Options::further_exports`].
    pub fn further_trees(&self) -> PathBuf {
        self.dir.path().join("further-trees")
    }

    /// The link between the nodes and the source.
    ///
    /// # Errors
    /// Fails unless [`Options::has_link`] is set.
    pub fn link(&self) -> Result<&Link> {
        self.link.as_ref().context("this cluster has no link")
    }

    /// Number of nodes, including stopped ones.
    pub fn len(&self) -> usize {
        self.nodes.len()
    }

    /// Whether the cluster has no nodes.
    pub fn is_empty(&self) -> bool {
        self.nodes.is_empty()
    }

    /// Indices of the running nodes.
    pub fn running(&self) -> Vec<usize> {
        (0..self.nodes.len()).filter(|node| self.nodes[*node].child.is_some()).collect()
    }

    pub fn address(&self, node: usize) -> Ipv4Addr {
        self.nodes[node].namespace.address()
    }

    /// The bridge that nodes are on, in the namespace of [`Cluster::net`].
    pub fn bridge(&self) -> &'static str {
        NODES_BRIDGE
    }

    /// The nodes' default gateway.
    pub fn gateway(&self) -> Ipv4Addr {
        NODES_GATEWAY
    }

    pub fn source_address(&self) -> Ipv4Addr {
        SOURCE
    }

    /// Where the source serves NFS without the link.
    pub fn source_endpoint(&self) -> SocketAddr {
        (SOURCE, if self.link.is_some() { HIDDEN_NFS_PORT } else { NFS_PORT }).into()
    }

    /// Starts a node on a new machine, registers it with the balancer and returns its index.
    ///
    /// # Errors
    /// Fails if the node cannot be started.
    pub fn add_node(&mut self) -> Result<usize> {
        let node = self.nodes.len();
        let bridge = Bridge { namespace: self.net.name(), name: NODES_BRIDGE, gateway: NODES_GATEWAY };
        let namespace = Namespace::create(bridge, node_address(node))?;
        let disk = Some(Disk::mount(self.cache_dir(node), DISK_BYTES)?);
        let imds = Imds::start(&namespace)?;
        if let Some(group) = &mut self.group {
            group.configure_instance(&namespace, &imds)?;
            group.attach(self.net, &group.instances()[node].id)?;
        }
        if self.options.frontend.pool().iter().any(IpAddr::is_ipv6) {
            namespace.ip(&["addr", "add", &format!("fd72::{}/64", 11 + node), "dev", "eth0", "nodad"])?;
        }
        self.monitor.iter().for_each(|monitor| monitor.add_machine(namespace.name()));
        self.nodes.push(Machine { imds: Some(imds), disk, ..Machine::new(namespace) });
        self.start_node(node)?;
        self.balancer.iter().for_each(|balancer| balancer.register(node_address(node)));
        Ok(node)
    }

    /// Starts a node with its existing disk state.
    ///
    /// # Errors
    /// Fails if the node cannot be started or is already running.
    pub fn start_node(&mut self, node: usize) -> Result<()> {
        ensure!(self.nodes[node].child.is_none(), "node {node} is already running");
        let mut command = self.node_command(node);
        command.arg("serve").envs(self.options.environment.iter().cloned());
        match &self.group {
            // All instances get the same options.
            Some(group) => {
                command.args(["--join=asg", "--bootstrap-expect=3", "--cloudwatch=Forebay"]);
                command.arg(format!("--admin=0.0.0.0:{ADMIN_PORT}")).env("AWS_ENDPOINT_URL", group.endpoint());
            }
            None => self.add_cluster_arguments(node, &mut command),
        }
        command.arg("--data-dir").arg(self.data_dir(node)).arg("--cache").arg(self.cache_dir(node));
        command
            .args([&format!("--cache-size={STORE_BYTES}"), &format!("--ram-cache={RAM_BYTES}"), "--cluster=chaos"])
            .env("DISK_FAULT", self.disk_fault());
        command.arg("--token-file").arg(self.dir.path().join("token"));
        command.arg(format!("--lease-seconds={}", self.options.lease_seconds));
        command.arg(format!("--export=/data=nfs://{SOURCE}:{NFS_PORT}/data,{ACCESS},no_root_squash,delegations=on"));
        for (name, options) in &self.options.further_exports {
            command.arg(format!("--export=/{name}=nfs://{SOURCE}:{NFS_PORT}/{name},{options}"));
        }
        command.arg(format!("--imds={}", imds::ENDPOINT)).args(&self.options.node_options);
        command.args(self.default_arguments());
        command.args(self.options.frontend.pool().iter().map(|address| format!("--floating-addresses={address}")));
        if self.options.clocks {
            self.preload_faketime(node, &mut command)?;
        }
        self.nodes[node].child = Some(self.spawn(command, &format!("node-{node}"))?);
        Ok(())
    }

    /// Runs the binary on a node's machine. `ip netns exec` makes a mount namespace, so only the node sees its `/etc`.
    fn node_command(&self, node: usize) -> Command {
        let namespace = self.nodes[node].namespace.name();
        if self.options.etc.is_empty() {
            return in_namespace(namespace, &self.binary);
        }
        let mut command = in_namespace(namespace, "sh".as_ref());
        command.args(["-c", r#"mount -t overlay -o "lowerdir=$0:/etc" overlay /etc && exec "$@""#]);
        command.arg(self.dir.path().join("etc")).arg(&self.binary);
        command
    }

    /// Unless the test says otherwise, SIGTERM makes a node leave, and only a recovery key enables backups.
    fn default_arguments(&self) -> impl Iterator<Item = &'static str> + use<> {
        let lacks = |flag: &str| !self.options.node_options.iter().any(|option| option.starts_with(flag));
        let arguments = [
            lacks("--persistent-disks").then_some("--persistent-disks=false"),
            (lacks("--backup") && lacks("--recovery-key-file")).then_some("--backup=off"),
            (lacks("--balancer") && self.monitor.is_none()).then_some("--balancer=any"),
        ];
        arguments.into_iter().flatten()
    }

    /// Adds a node's listen addresses, seeds and bootstrap options.
    fn add_cluster_arguments(&self, node: usize, command: &mut Command) {
        let address = node_address(node);
        // The first nodes may all have been replaced.
        let seeds = Some(self.running()).filter(|running| node >= self.options.nodes && !running.is_empty());
        let seeds = seeds.unwrap_or_else(|| (0..self.options.nodes).collect());
        let seeds: Vec<_> = seeds.into_iter().map(|seed| (node_address(seed), CONTROL_PORT).into()).collect();
        command.args(self.monitor.is_none().then(|| format!("--listen={address}:{NFS_PORT}")));
        command.arg(format!("--admin={address}:{ADMIN_PORT}"));
        let expect = Some(self.options.nodes).filter(|nodes| node < *nodes);
        command.member((address, CONTROL_PORT).into(), (address, PEER_PORT).into(), &seeds, expect);
    }

    /// Kills a node with SIGKILL.
    pub fn kill_node(&mut self, node: usize) {
        self.nodes[node].child = None;
    }

    /// Sends a node a signal: SIGSTOP, SIGCONT, SIGTERM.
    pub fn signal_node(&self, node: usize, signal: libc::c_int) {
        self.nodes[node].signal(signal);
    }

    /// Posts a Spot interruption notice that is due in `delay`, or withdraws it if `None`.
    pub fn set_spot_notice(&self, node: usize, delay: Option<Duration>) {
        if let Some(imds) = &self.nodes[node].imds {
            imds.set_spot_notice(delay.map(|delay| SystemTime::now() + delay));
        }
    }

    /// Returns the Auto Scaling group.
    ///
    /// # Errors
    /// Fails if the cluster has no group.
    pub fn group(&self) -> Result<&Group> {
        self.group.as_ref().context("this cluster is not an Auto Scaling group")
    }

    /// Returns a node's emulated metadata service.
    ///
    /// # Errors
    /// Fails if there is no such node.
    pub fn imds(&self, node: usize) -> Result<&Imds> {
        self.nodes.get(node).and_then(|machine| machine.imds.as_ref()).context("a machine without a metadata service")
    }

    /// Waits for a node to exit and returns how long that took.
    ///
    /// # Errors
    /// Fails if the exit status is not 0, or if `timeout` passes, in which case the node is killed.
    pub fn wait_for_exit(&mut self, node: usize, timeout: Duration) -> Result<Duration> {
        let started = Instant::now();
        let status = self.nodes[node].child.take().context("the node is not running")?.wait(timeout);
        let status = status.with_context(|| format!("node {node} did not exit within {timeout:?}"))?;
        ensure!(status.success(), "node {node} exited with {status}; its log:\n{}", self.log(node));
        Ok(started.elapsed())
    }

    /// Gives a stopped node empty disks.
    ///
    /// # Errors
    /// Fails if the old state cannot be removed.
    pub fn wipe_node(&mut self, node: usize) -> Result<()> {
        // Unmounted first: a mounted directory cannot be removed.
        self.nodes[node].disk = None;
        fs::remove_dir_all(self.dir.path().join(format!("node-{node}"))).context("removing the node's data")?;
        self.nodes[node].disk = Some(Disk::mount(self.cache_dir(node), DISK_BYTES)?);
        Ok(())
    }

    pub fn data_dir(&self, node: usize) -> PathBuf {
        self.dir.path().join(format!("node-{node}/data"))
    }

    /// The symbolic link that controls the library of [`super::disk::build_fault_library`].
    pub(crate) fn disk_fault(&self) -> PathBuf {
        self.dir.path().join("disk-fault")
    }

    /// Where a node's cache is, on a small disk of its own.
    pub fn cache_dir(&self, node: usize) -> PathBuf {
        self.dir.path().join(format!("node-{node}/cache"))
    }

    /// Offsets a node's wall clock by `seconds`. The monotonic clock is unaffected.
    ///
    /// # Errors
    /// Fails unless [`Options::clocks`] is set.
    pub fn set_clock(&self, node: usize, seconds: i64) -> Result<()> {
        ensure!(self.options.clocks, "these nodes use the host's clock");
        fs::write(self.clock_file(node), format!("{seconds:+}\n")).context("setting the node's clock")
    }

    fn clock_file(&self, node: usize) -> PathBuf {
        self.dir.path().join(format!("node-{node}.clock"))
    }

    /// Preloads libfaketime, because all nodes otherwise share the host's wall clock.
    fn preload_faketime(&self, node: usize, command: &mut Command) -> Result<()> {
        let library = ["/usr/lib/x86_64-linux-gnu", "/usr/lib/aarch64-linux-gnu"]
            .map(|directory| Path::new(directory).join("faketime/libfaketimeMT.so.1"));
        let library =
            library.iter().find(|path| path.exists()).context("no libfaketime: apt-get install libfaketime")?;
        self.set_clock(node, 0)?;
        command.env("LD_PRELOAD", library).env("FAKETIME_TIMESTAMP_FILE", self.clock_file(node));
        command.env("FAKETIME_DONT_FAKE_MONOTONIC", "1").env("FAKETIME_CACHE_DURATION", "1");
        Ok(())
    }

    /// Replaces a node's inbound packet filter. See [`Namespace::filter`].
    ///
    /// # Errors
    /// Fails if nftables rejects the rules.
    pub fn filter(&self, node: usize, rules: &[String]) -> Result<()> {
        self.nodes[node].namespace.filter(rules)
    }

    /// Starts the source with its existing disk state.
    ///
    /// # Errors
    /// Fails if the source does not serve in time.
    pub fn start_source(&mut self) -> Result<()> {
        let mut command = in_namespace(self.source.namespace.name(), &self.binary);
        command.serve(&self.dir.path().join("source"), self.source_endpoint(), (SOURCE, ADMIN_PORT).into());
        let tree = self.tree();
        command.arg(format!("--export=/data=file://{},{ACCESS},no_root_squash,backup=visible", tree.display()));
        for (name, _) in &self.options.further_exports {
            command.arg(format!("--export=/{name}=file://{},{ACCESS}", self.further_trees().join(name).display()));
        }
        command.args([&format!("--lease-seconds={}", self.options.source_lease.as_secs()), "--grace-seconds=5"]);
        self.source.child = Some(self.spawn(command, "source")?);
        self.wait_until("the source serves", |cluster| cluster.admin_get(SOURCE, "/healthz").is_ok())
    }

    pub fn kill_source(&mut self) {
        self.source.child = None;
    }

    /// Sends the source a signal.
    pub fn signal_source(&self, signal: libc::c_int) {
        self.source.signal(signal);
    }

    /// The binary that newly started nodes run.
    pub fn binary(&self) -> &Path {
        &self.binary
    }

    /// Sets the binary for nodes started from now on.
    pub fn set_binary(&mut self, binary: PathBuf) {
        self.binary = binary;
    }

    fn spawn(&self, mut command: Command, name: &str) -> Result<Process> {
        command.env("FOREBAY_LOG", "info").env("FOREBAY_ADMIN_TOKEN", ADMIN_TOKEN);
        // A variable, because a node of an earlier release would refuse the flag.
        command.env("FOREBAY_REBALANCE", if self.monitor.is_some() { "auto" } else { "on" });
        Ok(Process::spawn(&mut command, &self.dir.path().join(format!("{name}.log")))?)
    }
}

/// The address of a light client of this number.
pub fn light_address(client: u16) -> Ipv4Addr {
    let [high, low] = (client + 1).to_be_bytes();
    Ipv4Addr::new(10, 73, high, low)
}

fn node_address(node: usize) -> Ipv4Addr {
    let index = u8::try_from(node).expect("a fleet of one machine has few nodes");
    Ipv4Addr::new(10, 72, 0, 11 + index)
}

fn make_bridge(bridge: &Bridge<'_>) -> Result<()> {
    let address = format!("{}/24", bridge.gateway);
    for arguments in [
        vec!["link", "add", bridge.name, "type", "bridge", "stp_state", "0", "forward_delay", "0"],
        vec!["addr", "add", &address, "dev", bridge.name],
        vec!["link", "set", bridge.name, "up"],
    ] {
        run(Command::new("ip").args(["-n", bridge.namespace]).args(arguments))?;
    }
    Ok(())
}
