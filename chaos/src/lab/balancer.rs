//! An emulated AWS Network Load Balancer between clients and nodes. It works on packets, not RPCs.
//!
//! A new connection is assigned to a healthy target by a hash of the client's address and port, and stays there. The
//! node sees the client's own address. Connections to a target that fails its health checks are reset. A deregistered
//! target keeps its connections and receives new ones for a while. If no target is healthy, all targets receive
//! connections. Connections that are idle for 350 s expire.
//!
//! The kernel forwards the packets (nftables NAT). This module only maintains the rules, and never reads or delays
//! traffic.

use std::{
    collections::BTreeMap,
    fmt::Write as _,
    fs,
    io::{Read, Write},
    net::{Ipv4Addr, SocketAddr, SocketAddrV4, TcpStream},
    process::Command,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread::JoinHandle,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use parking_lot::Mutex;

use super::{
    namespace::{enter, nft},
    reset, run,
};

/// Health check and deregistration settings.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// Interval between health checks, which is also their timeout.
    pub interval: Duration,
    /// Consecutive failures that make a target unhealthy.
    pub unhealthy_after: u32,
    /// Consecutive successes that make a target healthy.
    pub healthy_after: u32,
    /// How long a deregistered target still receives new connections.
    pub deregistration: Duration,
}

impl Default for Options {
    /// Detects a dead target within 2 s. Deregistration takes longer than that.
    fn default() -> Self {
        let interval = Duration::from_millis(650);
        Self { interval, unhealthy_after: 2, healthy_after: 2, deregistration: Duration::from_secs(8) }
    }
}

#[derive(Clone, Copy, Debug)]
struct Target {
    is_healthy: bool,
    /// Consecutive checks that contradicted `is_healthy`.
    doubts: u32,
    /// When deregistration takes effect.
    leaves: Option<Instant>,
}

#[derive(Debug)]
struct Shared {
    namespace: String,
    entrance: SocketAddrV4,
    admin_port: u16,
    options: Options,
    targets: Mutex<BTreeMap<Ipv4Addr, Target>>,
    ends: AtomicBool,
}

/// A running balancer. Dropping it stops the health checks.
#[derive(Debug)]
pub struct Balancer {
    shared: Arc<Shared>,
    checker: Option<JoinHandle<()>>,
}

impl Balancer {
    /// Starts a balancer in a namespace that reaches clients and nodes. Clients connect to `entrance`. Targets serve on
    /// the same port, and serve `/healthz` on `admin_port`.
    ///
    /// # Errors
    /// Fails if nftables rejects the rules.
    pub fn start(namespace: &str, entrance: SocketAddrV4, admin_port: u16, options: Options) -> Result<Self> {
        for setting in [
            "net.ipv4.ip_forward=1",
            "net.netfilter.nf_conntrack_tcp_timeout_established=350",
            // Packets of an expired connection get a reset instead of a new conntrack entry.
            "net.netfilter.nf_conntrack_tcp_loose=0",
        ] {
            run(Command::new("ip").args(["netns", "exec", namespace, "sysctl", "-qw", setting]))?;
        }
        let tables = "table ip balancer {\n chain choose { type nat hook prerouting priority dstnat; }\n \
             chain unseen { type filter hook output priority raw; }\n set ended { type ipv4_addr . inet_service; flags timeout; }\n \
             chain end { type filter hook prerouting priority raw; ip saddr . tcp sport @ended notrack; }\n chain pass { type filter hook forward priority filter; }\n}\n";
        // Exempt the SYN probes of `reset` from connection tracking.
        let probes = format!(
            "add rule ip balancer unseen ip saddr {} tcp sport {} tcp flags & syn == syn notrack\n",
            entrance.ip(),
            entrance.port()
        );
        nft(namespace, &format!("{tables}{probes}"))?;
        let shared = Arc::new(Shared {
            namespace: namespace.to_owned(),
            entrance,
            admin_port,
            options,
            targets: Mutex::default(),
            ends: AtomicBool::new(false),
        });
        let checker = std::thread::Builder::new().name("balancer".into()).spawn({
            let shared = shared.clone();
            move || shared.check_until_the_end()
        })?;
        Ok(Self { shared, checker: Some(checker) })
    }

    /// Adds a target, which receives connections once it is healthy.
    pub fn register(&self, target: Ipv4Addr) {
        let healthy_soon = Target { is_healthy: false, doubts: 0, leaves: None };
        self.shared.targets.lock().insert(target, healthy_soon);
    }

    /// Removes a target after the deregistration delay.
    pub fn deregister(&self, target: Ipv4Addr) {
        if let Some(target) = self.shared.targets.lock().get_mut(&target) {
            target.leaves = Some(Instant::now() + self.shared.options.deregistration);
        }
    }

    /// Returns the healthy targets.
    pub fn healthy(&self) -> Vec<Ipv4Addr> {
        self.shared.targets.lock().iter().filter(|(_, target)| target.is_healthy).map(|(address, _)| *address).collect()
    }

    /// Whether there is at least one target and all are healthy.
    pub fn has_only_healthy(&self) -> bool {
        let targets = self.shared.targets.lock();
        !targets.is_empty() && targets.values().all(|target| target.is_healthy)
    }

    /// Returns the addresses of clients connected to these targets through the balancer.
    pub fn clients_of(&self, targets: &[Ipv4Addr]) -> Vec<Ipv4Addr> {
        self.connected_to(targets, false)
    }

    /// Returns the addresses of clients connected directly to these targets.
    pub fn visitors_of(&self, targets: &[Ipv4Addr]) -> Vec<Ipv4Addr> {
        self.connected_to(targets, true)
    }

    fn connected_to(&self, targets: &[Ipv4Addr], is_direct: bool) -> Vec<Ipv4Addr> {
        let read = ["netns", "exec", &self.shared.namespace, "cat", "/proc/net/nf_conntrack"];
        let connections = run(Command::new("ip").args(read)).unwrap_or_default();
        let flows = connections
            .lines()
            .filter_map(reset::Flow::parse)
            .filter(|flow| flow.stands && flow.is_direct == is_direct);
        let port = self.shared.entrance.port();
        flows.filter(|flow| flow.port == port && targets.contains(&flow.target)).map(|flow| *flow.client.ip()).collect()
    }
}

impl Drop for Balancer {
    fn drop(&mut self) {
        self.shared.ends.store(true, Ordering::Relaxed);
        if let Some(checker) = self.checker.take() {
            let _ = checker.join();
        }
    }
}

impl Shared {
    fn check_until_the_end(&self) {
        if let Err(error) = enter(&self.namespace) {
            eprintln!("balancer: {error:#}");
            return;
        }
        let mut rules = String::new();
        while !self.ends.load(Ordering::Relaxed) {
            let begun = Instant::now();
            self.judge_targets();
            let wanted = self.rules();
            if wanted != rules {
                match nft(&self.namespace, &wanted) {
                    Ok(()) => rules = wanted,
                    Err(error) => eprintln!("balancer: {error:#}"),
                }
            }
            if let Err(error) = self.reset_connections_of_the_unhealthy() {
                eprintln!("balancer: {error:#}");
            }
            std::thread::sleep(self.options.interval.saturating_sub(begun.elapsed()));
        }
    }

    fn judge_targets(&self) {
        let addresses: Vec<Ipv4Addr> = self.targets.lock().keys().copied().collect();
        let answers: Vec<(Ipv4Addr, bool)> = std::thread::scope(|scope| {
            let asked: Vec<_> =
                addresses.iter().map(|target| (*target, scope.spawn(|| self.is_well(*target)))).collect();
            asked.into_iter().map(|(target, answer)| (target, answer.join().unwrap_or(false))).collect()
        });
        let mut targets = self.targets.lock();
        for (address, is_well) in answers {
            let Some(target) = targets.get_mut(&address) else { continue };
            target.doubts = if is_well == target.is_healthy { 0 } else { target.doubts + 1 };
            let enough = if is_well { self.options.healthy_after } else { self.options.unhealthy_after };
            if target.doubts >= enough {
                *target = Target { is_healthy: is_well, doubts: 0, ..*target };
            }
        }
        targets.retain(|_, target| target.leaves.is_none_or(|leaves| leaves > Instant::now()));
    }

    fn is_well(&self, target: Ipv4Addr) -> bool {
        let patience = self.options.interval;
        let ask = || -> Result<bool> {
            let mut stream = TcpStream::connect_timeout(&SocketAddr::from((target, self.admin_port)), patience)?;
            stream.set_read_timeout(Some(patience))?;
            stream.write_all(b"GET /healthz HTTP/1.1\r\nHost: target\r\nConnection: close\r\n\r\n")?;
            let mut status = [0; 12];
            stream.read_exact(&mut status)?;
            Ok(status.ends_with(b" 200"))
        };
        ask().unwrap_or(false)
    }

    fn rules(&self) -> String {
        let targets = self.targets.lock();
        let healthy: Vec<&Ipv4Addr> =
            targets.iter().filter(|(_, target)| target.is_healthy).map(|(address, _)| address).collect();
        // Fail open if no target is healthy.
        let chosen = if healthy.is_empty() { targets.keys().collect() } else { healthy };
        let mut rules = String::from("flush chain ip balancer choose\nflush chain ip balancer pass\n");
        if !chosen.is_empty() {
            let places: Vec<String> =
                chosen.iter().enumerate().map(|(place, address)| format!("{place} : {address}")).collect();
            let _ = writeln!(
                rules,
                "add rule ip balancer choose ip daddr {} tcp dport {} dnat to jhash ip saddr . tcp sport mod {} map {{ {} }}",
                self.entrance.ip(),
                self.entrance.port(),
                places.len(),
                places.join(", ")
            );
        }
        for address in targets.keys().filter(|address| !chosen.contains(address)) {
            let port = self.entrance.port();
            // Reject only client packets sent through the balancer. The target's own packets must still reach clients,
            // in case it closes their connections. Peer traffic, which `bridge-nf-call-iptables` may expose here, must
            // pass.
            let _ = writeln!(
                rules,
                "add rule ip balancer pass ip daddr {address} tcp dport {port} ct original ip daddr {} reject with tcp reset",
                self.entrance.ip()
            );
        }
        rules
    }

    /// A client that awaits a reply sends no packet that could be rejected, so this provokes one. See [`reset`].
    fn reset_connections_of_the_unhealthy(&self) -> Result<()> {
        let unhealthy: Vec<Ipv4Addr> = {
            let targets = self.targets.lock();
            let is_any = targets.values().any(|target| !target.is_healthy);
            if !is_any || targets.values().all(|target| !target.is_healthy) {
                return Ok(());
            }
            targets.iter().filter(|(_, target)| !target.is_healthy).map(|(address, _)| *address).collect()
        };
        let connections =
            fs::read_to_string("/proc/thread-self/net/nf_conntrack").context("the kernel's connections")?;
        let port = self.entrance.port();
        let flows = connections.lines().filter_map(reset::Flow::parse);
        let ended: Vec<reset::Flow> =
            flows.filter(|flow| unhealthy.contains(&flow.target) && flow.port == port && !flow.is_direct).collect();
        if ended.is_empty() {
            return Ok(());
        }
        // Stop forwarding these clients' packets. The local stack has no such connection and replies with a reset.
        let named = ended.iter().map(|flow| format!("{} . {} timeout 20s", flow.client.ip(), flow.client.port()));
        let named = named.collect::<Vec<_>>().join(", ");
        nft(&self.namespace, &format!("add element ip balancer ended {{ {named} }}\n"))?;
        for flow in ended {
            reset::ask_for_a_sign(self.entrance, flow.client)?;
        }
        Ok(())
    }
}
