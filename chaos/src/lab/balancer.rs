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
    require, reset, run,
};

/// How long the reset of a connection is repeated. One that crosses with data has the wrong sequence number.
const RESET_TIME: Duration = Duration::from_secs(20);
/// Forwarded as well, because NFSv3 clients find the lock manager there.
const PORT_MAPPER_PORT: u16 = 111;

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
    streak: u32,
    /// When deregistration takes effect.
    removed_at: Option<Instant>,
}

#[derive(Debug)]
struct Shared {
    namespace: String,
    frontend: SocketAddrV4,
    admin_port: u16,
    options: Options,
    targets: Mutex<BTreeMap<Ipv4Addr, Target>>,
    /// The rules that the kernel has.
    applied: Mutex<String>,
    stop: AtomicBool,
}

/// A running balancer. Dropping it stops the health checks.
#[derive(Debug)]
pub struct Balancer {
    shared: Arc<Shared>,
    checker: Option<JoinHandle<()>>,
}

impl Balancer {
    /// Starts a balancer in a namespace that reaches clients and nodes. Clients connect to `frontend`. Targets serve on
    /// the same port, and serve `/healthz` on `admin_port`.
    ///
    /// # Errors
    /// Fails if `conntrack` is missing, or nftables rejects the rules.
    pub fn start(namespace: &str, frontend: SocketAddrV4, admin_port: u16, options: Options) -> Result<Self> {
        require(&[("conntrack", "conntrack")])?;
        for setting in [
            "net.ipv4.ip_forward=1",
            "net.netfilter.nf_conntrack_tcp_timeout_established=350",
            // Packets of an expired connection get a reset instead of a new conntrack entry.
            "net.netfilter.nf_conntrack_tcp_loose=0",
        ] {
            run(Command::new("ip").args(["netns", "exec", namespace, "sysctl", "-qw", setting]))?;
        }
        // A SYN begins a new connection even from the port of an ended one, which Linux's lock manager always reuses.
        let tables = "table ip balancer {\n chain choose { type nat hook prerouting priority dstnat; }\n \
             chain unseen { type filter hook output priority raw; }\n set ended { type ipv4_addr . inet_service; flags dynamic, timeout; }\n \
             chain end { type filter hook prerouting priority raw;\n \
             tcp flags syn ip saddr . tcp sport @ended delete @ended { ip saddr . tcp sport }\n \
             ip saddr . tcp sport @ended notrack; }\n chain pass { type filter hook forward priority filter; }\n}\n";
        // Exempt the SYN probes of `reset` from connection tracking.
        let probes = format!(
            "add rule ip balancer unseen ip saddr {} tcp sport {} tcp flags & syn == syn notrack\n",
            frontend.ip(),
            frontend.port()
        );
        nft(namespace, &format!("{tables}{probes}"))?;
        let shared = Arc::new(Shared {
            namespace: namespace.to_owned(),
            frontend,
            admin_port,
            options,
            targets: Mutex::default(),
            applied: Mutex::default(),
            stop: AtomicBool::new(false),
        });
        let checker = std::thread::Builder::new().name("balancer".into()).spawn({
            let shared = shared.clone();
            move || shared.run_health_checks()
        })?;
        Ok(Self { shared, checker: Some(checker) })
    }

    /// Adds a target, which receives connections once it is healthy.
    pub fn register(&self, target: Ipv4Addr) {
        let initial = Target { is_healthy: false, streak: 0, removed_at: None };
        self.shared.targets.lock().insert(target, initial);
    }

    /// Removes a target after the deregistration delay.
    pub fn deregister(&self, target: Ipv4Addr) {
        if let Some(target) = self.shared.targets.lock().get_mut(&target) {
            target.removed_at = Some(Instant::now() + self.shared.options.deregistration);
        }
    }

    /// Returns the healthy targets.
    pub fn healthy(&self) -> Vec<Ipv4Addr> {
        self.shared.targets.lock().iter().filter(|(_, target)| target.is_healthy).map(|(address, _)| *address).collect()
    }

    /// Whether there is at least one target, and all are healthy and receive connections.
    pub fn all_healthy(&self) -> bool {
        let healthy = self.healthy().len();
        let is_complete = healthy > 0 && healthy == self.shared.targets.lock().len();
        is_complete && self.shared.rules() == *self.shared.applied.lock()
    }

    /// Returns the addresses of clients connected to these targets through the balancer.
    pub fn clients_of(&self, targets: &[Ipv4Addr]) -> Vec<Ipv4Addr> {
        self.connected_to(targets, false)
    }

    /// Returns the addresses of clients connected directly to these targets.
    pub fn direct_clients_of(&self, targets: &[Ipv4Addr]) -> Vec<Ipv4Addr> {
        self.connected_to(targets, true)
    }

    fn connected_to(&self, targets: &[Ipv4Addr], is_direct: bool) -> Vec<Ipv4Addr> {
        let read = ["netns", "exec", &self.shared.namespace, "cat", "/proc/net/nf_conntrack"];
        let connections = run(Command::new("ip").args(read)).unwrap_or_default();
        let flows = connections
            .lines()
            .filter_map(reset::Flow::parse)
            .filter(|flow| flow.is_established && flow.is_direct == is_direct);
        let port = self.shared.frontend.port();
        flows.filter(|flow| flow.port == port && targets.contains(&flow.target)).map(|flow| *flow.client.ip()).collect()
    }
}

impl Drop for Balancer {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::Relaxed);
        if let Some(checker) = self.checker.take() {
            let _ = checker.join();
        }
    }
}

impl Shared {
    fn run_health_checks(&self) {
        if let Err(error) = enter(&self.namespace) {
            eprintln!("balancer: {error:#}");
            return;
        }
        let mut ended = BTreeMap::new();
        while !self.stop.load(Ordering::Relaxed) {
            let started = Instant::now();
            self.check_targets();
            let new_rules = self.rules();
            if new_rules != *self.applied.lock() {
                match nft(&self.namespace, &new_rules) {
                    Ok(()) => *self.applied.lock() = new_rules,
                    Err(error) => eprintln!("balancer: {error:#}"),
                }
            }
            if let Err(error) = self.reset_unhealthy_connections(&mut ended) {
                eprintln!("balancer: {error:#}");
            }
            std::thread::sleep(self.options.interval.saturating_sub(started.elapsed()));
        }
    }

    fn check_targets(&self) {
        let addresses: Vec<Ipv4Addr> = self.targets.lock().keys().copied().collect();
        let results: Vec<(Ipv4Addr, bool)> = std::thread::scope(|scope| {
            let probes: Vec<_> =
                addresses.iter().map(|target| (*target, scope.spawn(|| self.probe(*target)))).collect();
            probes.into_iter().map(|(target, probe)| (target, probe.join().unwrap_or(false))).collect()
        });
        let mut targets = self.targets.lock();
        for (address, is_up) in results {
            let Some(target) = targets.get_mut(&address) else { continue };
            target.streak = if is_up == target.is_healthy { 0 } else { target.streak + 1 };
            let threshold = if is_up { self.options.healthy_after } else { self.options.unhealthy_after };
            if target.streak >= threshold {
                *target = Target { is_healthy: is_up, streak: 0, ..*target };
            }
        }
        targets.retain(|_, target| target.removed_at.is_none_or(|removed_at| removed_at > Instant::now()));
    }

    fn probe(&self, target: Ipv4Addr) -> bool {
        let timeout = self.options.interval;
        let request = || -> Result<bool> {
            let mut stream = TcpStream::connect_timeout(&SocketAddr::from((target, self.admin_port)), timeout)?;
            stream.set_read_timeout(Some(timeout))?;
            stream.write_all(b"GET /healthz HTTP/1.1\r\nHost: target\r\nConnection: close\r\n\r\n")?;
            let mut status = [0; 12];
            stream.read_exact(&mut status)?;
            Ok(status.ends_with(b" 200"))
        };
        request().unwrap_or(false)
    }

    fn rules(&self) -> String {
        let targets = self.targets.lock();
        let healthy: Vec<&Ipv4Addr> =
            targets.iter().filter(|(_, target)| target.is_healthy).map(|(address, _)| address).collect();
        // Fail open if no target is healthy.
        let chosen = if healthy.is_empty() { targets.keys().collect() } else { healthy };
        let mut rules = String::from("flush chain ip balancer choose\nflush chain ip balancer pass\n");
        // Without its conntrack entry, a target's packet would bypass the translation, and the client would reset that side too.
        rules.push_str("add rule ip balancer pass ip daddr . tcp dport @ended ct state invalid drop\n");
        if !chosen.is_empty() {
            let entries: Vec<String> =
                chosen.iter().enumerate().map(|(index, address)| format!("{index} : {address}")).collect();
            let _ = writeln!(
                rules,
                "add rule ip balancer choose ip daddr {} meta l4proto {{ tcp, udp }} th dport {{ {PORT_MAPPER_PORT}, {} }} \
                 dnat to jhash ip saddr . th sport mod {} map {{ {} }}",
                self.frontend.ip(),
                self.frontend.port(),
                entries.len(),
                entries.join(", ")
            );
        }
        for address in targets.keys().filter(|address| !chosen.contains(address)) {
            let port = self.frontend.port();
            // Reject only client packets sent through the balancer. The target's own packets must still reach clients,
            // in case it closes their connections. Peer traffic, which `bridge-nf-call-iptables` may expose here, must
            // pass.
            let _ = writeln!(
                rules,
                "add rule ip balancer pass ip daddr {address} tcp dport {port} ct original ip daddr {} reject with tcp reset",
                self.frontend.ip()
            );
        }
        rules
    }

    /// A client that awaits a reply sends no packet that could be rejected, so this provokes one. See [`reset`].
    fn reset_unhealthy_connections(&self, ended: &mut BTreeMap<SocketAddrV4, Instant>) -> Result<()> {
        ended.retain(|_, since| since.elapsed() < RESET_TIME);
        ended.extend(self.end_unhealthy_connections()?.into_iter().map(|client| (client, Instant::now())));
        ended.keys().try_for_each(|client| reset::provoke_challenge_ack(self.frontend, *client))
    }

    /// Stops forwarding the connections of unhealthy targets, and returns the clients' ends.
    fn end_unhealthy_connections(&self) -> Result<Vec<SocketAddrV4>> {
        let unhealthy: Vec<Ipv4Addr> = {
            let targets = self.targets.lock();
            let any_unhealthy = targets.values().any(|target| !target.is_healthy);
            if !any_unhealthy || targets.values().all(|target| !target.is_healthy) {
                return Ok(Vec::new());
            }
            targets.iter().filter(|(_, target)| !target.is_healthy).map(|(address, _)| *address).collect()
        };
        let connections =
            fs::read_to_string("/proc/thread-self/net/nf_conntrack").context("the kernel's connections")?;
        let (frontend, port) = (self.frontend.ip().to_string(), self.frontend.port());
        let flows = connections.lines().filter_map(reset::Flow::parse);
        let doomed = flows.filter(|flow| unhealthy.contains(&flow.target) && flow.port == port && !flow.is_direct);
        let clients: Vec<_> = doomed.map(|flow| flow.client).collect();
        if !clients.is_empty() {
            // The local stack gets these clients' packets. It has no such connection and replies with a reset.
            let element = |it: &SocketAddrV4| format!("{} . {} timeout {}s", it.ip(), it.port(), RESET_TIME.as_secs());
            let elements = clients.iter().map(element).collect::<Vec<_>>().join(", ");
            nft(&self.namespace, &format!("add element ip balancer ended {{ {elements} }}\n"))?;
        }
        // An entry, even of an incomplete handshake, would lead the next SYN from its port to the same target.
        for target in unhealthy {
            let fields = [format!("dst={frontend} "), format!("src={target} ")];
            if connections.lines().any(|line| fields.iter().all(|field| line.contains(field))) {
                let filter = ["--orig-dst", &frontend, "--reply-src", &target.to_string()];
                // The exit status is 1 if there are none.
                Command::new("conntrack").arg("--delete").args(filter).output().context("running conntrack")?;
            }
        }
        Ok(clients)
    }
}
