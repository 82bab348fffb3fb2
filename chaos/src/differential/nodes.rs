//! The nodes of a differential run: a standalone node and a cluster of three, side by side in front of one filer, and a
//! second tier in front of those.

use std::{
    fs,
    net::{Ipv4Addr, SocketAddr},
    path::Path,
    process::Command,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, bail, ensure};
use forebay_fixtures::process::{ADMIN_TOKEN, Process};

use super::Plan;
use crate::lab::{
    self, in_namespace,
    namespace::{Bridge, Namespace},
    net::{BRIDGE, Net},
};

/// The last bytes of the nodes' addresses, outside the range that [`Net`] gives to guests.
const STANDALONE: u8 = 2;
const CLUSTER: [u8; 3] = [3, 4, 5];
const TIER: u8 = 6;
const ADMIN_PORT: u16 = 9049;
const CONTROL_PORT: u16 = 2051;
const START_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The addresses of the standalone node, the second tier and the cluster.
pub(super) fn addresses() -> Vec<String> {
    [STANDALONE, TIER].into_iter().chain(CLUSTER).map(|host| address(host).to_string()).collect()
}

fn address(host: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 71, 0, host)
}

/// A process on its own emulated host. It is killed on drop.
struct Node {
    /// `None` between a drain or a kill and the next start.
    child: Option<Process>,
    command: Command,
    host: u8,
    namespace: Namespace,
}

pub(super) struct Nodes<'run> {
    net: &'run Net,
    binary: &'run Path,
    /// Holds the nodes' state and logs.
    dir: &'run Path,
    running: Vec<Node>,
}

impl<'run> Nodes<'run> {
    pub(super) fn new(net: &'run Net, binary: &'run Path, dir: &'run Path) -> Self {
        Self { net, binary, dir, running: Vec::new() }
    }

    /// Starts the nodes that have exports, and waits until all serve and the cluster's ring is complete.
    pub(super) fn start(&mut self, Plan { standalone, cluster, tier, .. }: &Plan) -> Result<()> {
        if !standalone.is_empty() {
            self.spawn(STANDALONE, standalone, &[])?;
        }
        if !cluster.is_empty() {
            let token = self.dir.join("token");
            fs::write(&token, "a token for the laboratory\n")?;
            let seeds = CLUSTER.map(|host| format!("{}:{CONTROL_PORT}", address(host))).join(",");
            for host in CLUSTER {
                let arguments = [
                    "--cluster=differential".to_owned(),
                    format!("--bootstrap-expect={}", CLUSTER.len()),
                    "--drain-seconds=10".to_owned(),
                    "--persistent-disks=false".to_owned(),
                    "--backup=off".to_owned(),
                    format!("--join={seeds}"),
                    format!("--token-file={}", token.display()),
                    format!("--control={}:{CONTROL_PORT}", address(host)),
                    format!("--peer={}:2050", address(host)),
                ];
                self.spawn(host, cluster, &arguments)?;
            }
        }
        self.wait_until_ready()?;
        if !tier.is_empty() {
            self.spawn(TIER, tier, &[])?;
        }
        self.wait_until_ready()
    }

    pub(super) fn refresh(&self, node: Ipv4Addr, path: &str) -> Result<()> {
        let admin = format!("--admin={node}:{ADMIN_PORT}");
        lab::run(
            in_namespace(self.running[self.position(node)?].namespace.name(), self.binary)
                .args(["refresh", path, &admin])
                .env("FOREBAY_ADMIN_TOKEN", ADMIN_TOKEN),
        )
        .map(drop)
    }

    /// Stops a node with SIGTERM.
    pub(super) fn drain(&mut self, node: Ipv4Addr) -> Result<()> {
        let mut child = self.take_process(node)?;
        let status = child.terminate();
        ensure!(status.success(), "the drain ended with {status}; its log:\n{}", child.log());
        Ok(())
    }

    pub(super) fn kill(&mut self, node: Ipv4Addr) -> Result<()> {
        self.take_process(node).map(drop)
    }

    /// Starts a node that was drained or killed, with its data.
    pub(super) fn start_again(&mut self, node: Ipv4Addr) -> Result<()> {
        let index = self.position(node)?;
        let node = &mut self.running[index];
        ensure!(node.child.is_none(), "the node is running");
        node.child = Some(Process::spawn(&mut node.command, &self.dir.join(log_name(node.host)))?);
        self.wait_until_ready()
    }

    fn take_process(&mut self, node: Ipv4Addr) -> Result<Process> {
        let index = self.position(node)?;
        self.running[index].child.take().context("the node is not running")
    }

    fn position(&self, node: Ipv4Addr) -> Result<usize> {
        self.running.iter().position(|running| address(running.host) == node).context("no such node")
    }

    fn wait_until_ready(&mut self) -> Result<()> {
        let started = Instant::now();
        while !self.running.iter().all(|node| node.child.is_none() || self.is_ready(node.host)) {
            self.check_running()?;
            ensure!(started.elapsed() < START_TIMEOUT, "the nodes were not ready within {START_TIMEOUT:?}");
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    /// Fails if a node has exited.
    pub(super) fn check_running(&mut self) -> Result<()> {
        for node in &mut self.running {
            if let Some(status) = node.child.as_mut().and_then(Process::exit_status) {
                let log = fs::read_to_string(self.dir.join(log_name(node.host))).unwrap_or_default();
                bail!("the node at {} exited with {status}; its log:\n{log}", address(node.host));
            }
        }
        Ok(())
    }

    pub(super) fn save_logs(&self, target: &Path) -> Result<()> {
        fs::create_dir_all(target).with_context(|| target.display().to_string())?;
        for node in &self.running {
            fs::copy(self.dir.join(log_name(node.host)), target.join(log_name(node.host)))?;
        }
        Ok(())
    }

    fn spawn(&mut self, host: u8, exports: &[String], arguments: &[String]) -> Result<()> {
        let bridge = Bridge { namespace: self.net.name(), name: BRIDGE, gateway: self.net.server_address() };
        let namespace = Namespace::create(bridge, address(host))?;
        let mut command = in_namespace(namespace.name(), self.binary);
        command.args(["serve", "--ram-cache=256MiB", "--cache-size=512MiB"]).args(arguments);
        command.env("FOREBAY_ADMIN_TOKEN", ADMIN_TOKEN);
        command.arg(format!("--listen={}:2049", address(host))).arg(format!("--admin={}:{ADMIN_PORT}", address(host)));
        command.arg("--data-dir").arg(self.dir.join(format!("data-{host}")));
        command.arg("--cache").arg(self.dir.join(format!("cache-{host}")));
        command.args(exports.iter().map(|export| format!("--export={export}")));
        let child = Process::spawn(&mut command, &self.dir.join(log_name(host)))?;
        self.running.push(Node { child: Some(child), command, host, namespace });
        Ok(())
    }

    fn is_ready(&self, host: u8) -> bool {
        let admin = SocketAddr::from((address(host), ADMIN_PORT));
        let whole_ring = format!("\"ring_members\":{}", CLUSTER.len());
        self.net.get(admin, "/healthz").is_ok()
            && (!CLUSTER.contains(&host)
                || self.net.get(admin, "/status").is_ok_and(|status| status.contains(&whole_ring)))
    }
}

fn log_name(host: u8) -> String {
    format!("node-{host}.log")
}
