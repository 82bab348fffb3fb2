//! The servers under test, each a separate process on a loopback port.
//!
//! A newly constructed [`Server`] is already serving `/bench`, and is killed on drop.

mod forebay;
mod ganesha;
mod nfsd;

use std::{
    net::{Ipv4Addr, SocketAddr, TcpListener},
    path::Path,
    sync::atomic::{AtomicU32, Ordering},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use forebay::ClusterNode;
pub(crate) use forebay::RECOVERY_KEY;
pub use forebay::{CacheSetup, ClusterSetup};
pub use ganesha::{
    Fsal, GaneshaSetup, find as find_ganesha, find_proxy as find_ganesha_proxy, version as ganesha_version,
};

use crate::{
    client::Client,
    process::{ChildGuard, Scratch},
    server_metrics::{ServerMetrics, admin_get},
};

/// The name all servers export the tree under.
pub const EXPORT: &str = "/bench";
/// Listening ports, below Linux's ephemeral range.
const PORTS: std::ops::Range<u16> = 12_000..32_000;
/// How long a server may take until it serves.
const START_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout for a cluster to form.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(60);

/// A server, running or killed.
#[derive(Debug)]
pub struct Server {
    /// Where it listens.
    pub address: SocketAddr,
    /// The admin address, which only Forebay has.
    pub admin: Option<SocketAddr>,
    config: ServerConfig,
    process: Option<ChildGuard>,
    dir: Scratch,
}

/// The configuration needed to start or restart a server.
#[derive(Debug)]
enum ServerConfig {
    Forebay { tree: std::path::PathBuf, admin: SocketAddr, options: Vec<String> },
    Cache { setup: CacheSetup, store_bytes: Option<u64>, admin: SocketAddr },
    Node { node: ClusterNode, admin: SocketAddr },
    Ganesha(GaneshaSetup),
    Nfsd(std::path::PathBuf),
}

impl ServerConfig {
    fn start(&self, dir: &Path, listen: SocketAddr) -> Result<ChildGuard> {
        match self {
            Self::Forebay { tree, admin, options } => forebay::start(tree, dir, listen, *admin, options),
            Self::Cache { setup, store_bytes, admin } => {
                forebay::start_cache((setup, *store_bytes), dir, listen, *admin)
            }
            Self::Node { node, admin } => forebay::start_node(node, dir, listen, *admin),
            Self::Ganesha(setup) => ganesha::start(setup, dir, listen),
            Self::Nfsd(tree) => nfsd::start(tree, dir, listen),
        }
    }

    fn name(&self) -> &'static str {
        match self {
            Self::Forebay { .. } => "Forebay",
            Self::Cache { .. } => "Forebay as a cache",
            Self::Node { .. } => "Forebay as a node",
            Self::Ganesha(_) => "NFS-Ganesha",
            Self::Nfsd(_) => "Linux's nfsd",
        }
    }

    fn admin(&self) -> Option<SocketAddr> {
        match self {
            Self::Forebay { admin, .. } | Self::Cache { admin, .. } | Self::Node { admin, .. } => Some(*admin),
            Self::Ganesha(_) | Self::Nfsd(_) => None,
        }
    }
}

impl Server {
    /// Starts Forebay on `tree`.
    ///
    /// # Errors
    /// Fails if the binary is missing, or if it does not serve.
    pub fn forebay(tree: &Path) -> Result<Self> {
        Self::forebay_with(tree, Vec::new())
    }

    /// Like [`Server::forebay`], with extra options.
    ///
    /// # Errors
    /// See [`Server::forebay`].
    pub fn forebay_with(tree: &Path, options: Vec<String>) -> Result<Self> {
        Self::start(ServerConfig::Forebay { tree: tree.to_owned(), admin: free_address()?, options })?
            .wait_until_ready()
    }

    /// Starts Forebay as a cache.
    ///
    /// # Errors
    /// As [`Server::forebay`].
    pub fn cache(setup: &CacheSetup) -> Result<Self> {
        Self::cache_with_store(setup, None)
    }

    /// Like [`Server::cache`], with a new store of this size.
    pub(crate) fn cache_with_store(setup: &CacheSetup, store_bytes: Option<u64>) -> Result<Self> {
        Self::start(ServerConfig::Cache { setup: setup.clone(), store_bytes, admin: free_address()? })?
            .wait_until_ready()
    }

    /// Starts NFS-Ganesha.
    ///
    /// # Errors
    /// When it is not installed or does not serve.
    pub fn ganesha(setup: &GaneshaSetup) -> Result<Self> {
        Self::start(ServerConfig::Ganesha(setup.clone()))?.wait_until_ready()
    }

    /// Starts the Linux kernel NFS server on `tree`.
    ///
    /// # Errors
    /// Fails if nfsd is unavailable or does not serve.
    pub fn nfsd(tree: &Path) -> Result<Self> {
        nfsd::find()?;
        Self::start(ServerConfig::Nfsd(tree.to_owned()))?.wait_until_ready()
    }

    /// Starts a cluster with one node for each RAM cache size in `ram`, and waits until the ring has converged.
    ///
    /// # Errors
    /// See [`Server::forebay`]. Also fails if the cluster does not form.
    pub fn cluster(setup: &ClusterSetup, ram: &[u64]) -> Result<Vec<Self>> {
        let controls = ram.iter().map(|_| free_address()).collect::<Result<Vec<_>>>()?;
        let seeds = controls.clone();
        let mut nodes = Vec::new();
        for (control, ram) in controls.into_iter().zip(ram) {
            let (seeds, peer) = (seeds.clone(), free_address()?);
            let node = ClusterNode { setup: setup.clone(), ram: *ram, control, peer, seeds };
            nodes.push(Self::start(ServerConfig::Node { node, admin: free_address()? })?);
        }
        let nodes = nodes.into_iter().map(Self::wait_until_ready).collect::<Result<Vec<_>>>()?;
        wait_until_converged(&nodes)?;
        Ok(nodes)
    }

    fn start(config: ServerConfig) -> Result<Self> {
        let (dir, address) = (Scratch::new(&std::env::temp_dir())?, free_address()?);
        let process = Some(config.start(dir.path(), address)?);
        Ok(Self { address, admin: config.admin(), config, process, dir })
    }

    /// Kills the server with SIGKILL.
    pub fn kill(&mut self) {
        self.process = None;
    }

    /// Restarts the server with its existing state and address, without waiting for it to serve.
    ///
    /// # Errors
    /// Fails if the process cannot be started.
    pub fn respawn(&mut self) -> Result<()> {
        self.process = Some(self.config.start(self.dir.path(), self.address)?);
        Ok(())
    }

    /// Kills the server, starts it again and waits until it serves.
    pub(crate) fn restart(mut self) -> Result<Self> {
        self.kill();
        self.respawn()?;
        self.wait_until_ready()
    }

    /// Returns the process ID, or 0 if the server was killed.
    pub fn pid(&self) -> u32 {
        self.process.as_ref().map_or(0, |child| child.0.id())
    }

    /// Whether the server runs in the kernel, so that its process's CPU time is meaningless.
    pub fn is_in_kernel(&self) -> bool {
        matches!(self.config, ServerConfig::Nfsd(_))
    }

    /// The end of its log.
    pub fn log(&self) -> String {
        self.process.as_ref().map(|child| child.0.log()).unwrap_or_default()
    }

    fn wait_until_ready(mut self) -> Result<Self> {
        let (started, name) = (Instant::now(), self.config.name());
        loop {
            let result = Client::connect(self.address, "forebay-benches ready?", 2).and_then(|mut client| {
                client.resolve(EXPORT)?;
                client.destroy()
            });
            let Err(error) = result else { return Ok(self) };
            if let Some(status) = self.process.as_mut().and_then(|child| child.0.exit_status()) {
                bail!("{name} exited with {status} during startup:\n{}", self.log());
            }
            if started.elapsed() > START_TIMEOUT {
                return Err(error.context(format!("{name} was not ready within {START_TIMEOUT:?}:\n{}", self.log())));
            }
            std::thread::sleep(Duration::from_millis(50));
        }
    }
}

/// Waits until every node sees all nodes in the ring and has completed the handoff.
///
/// # Errors
/// Fails on timeout.
pub fn wait_until_converged(nodes: &[Server]) -> Result<()> {
    let (started, expected) = (Instant::now(), format!("\"ring_members\":{}", nodes.len()));
    for node in nodes {
        let admin = node.admin.context("a Forebay node has an admin port")?;
        let is_converged = || {
            let is_settled =
                ServerMetrics::read(admin).is_ok_and(|metrics| metrics.sum("forebay_ring_settled", "") > 0.0);
            is_settled && admin_get(admin, "/status").is_ok_and(|status| status.contains(&expected))
        };
        while !is_converged() {
            ensure!(
                started.elapsed() < CONVERGENCE_TIMEOUT,
                "the nodes did not form a cluster; one node reports:\n{}",
                node.log()
            );
            std::thread::sleep(Duration::from_millis(50));
        }
    }
    Ok(())
}

/// Returns a loopback address that was free a moment ago and that no other caller in this process gets.
///
/// Ephemeral ports are avoided, because nodes searching for their peers keep opening connections that could take one.
///
/// # Errors
/// Fails if no port is free.
pub fn free_address() -> Result<SocketAddr> {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    // Concurrent processes start at different ports.
    let first = std::process::id() * 67;
    let ports = (0..PORTS.len() as u32).map(|_| {
        let step = first.wrapping_add(NEXT.fetch_add(1, Ordering::Relaxed)) % PORTS.len() as u32;
        PORTS.start + step as u16
    });
    let mut addresses = ports.map(|port| SocketAddr::from((Ipv4Addr::LOCALHOST, port)));
    addresses.find(|address| TcpListener::bind(address).is_ok()).context("no port is free")
}
