//! Servers under measurement, each a process of its own on a loopback port.
//!
//! Invariant: what is returned serves `/bench`; it ends with its value.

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

use crate::{
    client::Client,
    counted::{Counted, page},
    process::{Guard, Scratch},
};

use forebay::ClusterNode;
pub use forebay::{CacheSetup, ClusterSetup};
pub use ganesha::{
    GaneshaSetup, Layer, find as find_ganesha, find_proxy as find_ganesha_proxy, version as ganesha_version,
};

/// The name all servers export the tree under.
pub const EXPORT: &str = "/bench";
/// Below those that Linux gives to whoever connects.
const PORTS: std::ops::Range<u16> = 12_000..32_000;
/// How long a server may take until it serves.
const START_LIMIT: Duration = Duration::from_secs(20);
/// How long nodes may take to find together.
const TOGETHER: Duration = Duration::from_secs(60);

/// A server, running or killed.
#[derive(Debug)]
pub struct Server {
    /// Where it listens.
    pub address: SocketAddr,
    /// Where its counters are; of Ganesha nowhere.
    pub admin: Option<SocketAddr>,
    recipe: Recipe,
    process: Option<Guard>,
    home: Scratch,
}

/// What it takes to start one, and to start it again.
#[derive(Debug)]
enum Recipe {
    Forebay { tree: std::path::PathBuf, admin: SocketAddr, options: Vec<String> },
    Cache { setup: CacheSetup, admin: SocketAddr },
    Node { node: ClusterNode, admin: SocketAddr },
    Ganesha(GaneshaSetup),
    Nfsd(std::path::PathBuf),
}

impl Recipe {
    fn start(&self, home: &Path, listen: SocketAddr) -> Result<Guard> {
        match self {
            Self::Forebay { tree, admin, options } => forebay::start(tree, home, listen, *admin, options),
            Self::Cache { setup, admin } => forebay::start_cache(setup, home, listen, *admin),
            Self::Node { node, admin } => forebay::start_node(node, home, listen, *admin),
            Self::Ganesha(setup) => ganesha::start(setup, home, listen),
            Self::Nfsd(tree) => nfsd::start(tree, home, listen),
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
    /// When there is no binary and none can be built, or it does not serve.
    pub fn forebay(tree: &Path) -> Result<Self> {
        Self::forebay_with(tree, Vec::new())
    }

    /// As [`Server::forebay`], with further options.
    ///
    /// # Errors
    /// As there.
    pub fn forebay_with(tree: &Path, options: Vec<String>) -> Result<Self> {
        Self::start(Recipe::Forebay { tree: tree.to_owned(), admin: free_address()?, options })?.ready()
    }

    /// Starts Forebay as a cache.
    ///
    /// # Errors
    /// As [`Server::forebay`].
    pub fn cache(setup: &CacheSetup) -> Result<Self> {
        Self::start(Recipe::Cache { setup: setup.clone(), admin: free_address()? })?.ready()
    }

    /// Starts NFS-Ganesha.
    ///
    /// # Errors
    /// When it is not installed or does not serve.
    pub fn ganesha(setup: &GaneshaSetup) -> Result<Self> {
        Self::start(Recipe::Ganesha(setup.clone()))?.ready()
    }

    /// Starts Linux's own server on `tree`.
    ///
    /// # Errors
    /// When this machine has none, or it does not serve.
    pub fn nfsd(tree: &Path) -> Result<Self> {
        nfsd::find()?;
        Self::start(Recipe::Nfsd(tree.to_owned()))?.ready()
    }

    /// Starts Forebays as a cluster in front of a source, one for each amount of memory for data, and waits until each knows that all own files.
    ///
    /// # Errors
    /// As [`Server::forebay`], or when the nodes do not find together.
    pub fn cluster(setup: &ClusterSetup, ram: &[u64]) -> Result<Vec<Self>> {
        let controls = ram.iter().map(|_| free_address()).collect::<Result<Vec<_>>>()?;
        let seeds: Vec<String> = controls.iter().map(SocketAddr::to_string).collect();
        let mut nodes = Vec::new();
        for (control, ram) in controls.into_iter().zip(ram) {
            let (seeds, peer) = (seeds.clone(), free_address()?);
            let node = ClusterNode { setup: setup.clone(), ram: *ram, control, peer, seeds };
            nodes.push(Self::start(Recipe::Node { node, admin: free_address()? })?);
        }
        let nodes = nodes.into_iter().map(Self::ready).collect::<Result<Vec<_>>>()?;
        wait_until_whole(&nodes)?;
        Ok(nodes)
    }

    fn start(recipe: Recipe) -> Result<Self> {
        let (home, address) = (Scratch::new(&std::env::temp_dir())?, free_address()?);
        let process = Some(recipe.start(home.path(), address)?);
        Ok(Self { address, admin: recipe.admin(), recipe, process, home })
    }

    /// Ends it as a power cut would end its process.
    pub fn kill(&mut self) {
        self.process = None;
    }

    /// Starts it again on what it kept, at the same address. Does not wait until it serves.
    ///
    /// # Errors
    /// When it cannot be started.
    pub fn start_again(&mut self) -> Result<()> {
        self.process = Some(self.recipe.start(self.home.path(), self.address)?);
        Ok(())
    }

    /// Its process; 0 if it was killed, which is nobody's.
    pub fn pid(&self) -> u32 {
        self.process.as_ref().map_or(0, Guard::pid)
    }

    /// Its process's processor time says nothing of its work.
    pub fn is_in_kernel(&self) -> bool {
        matches!(self.recipe, Recipe::Nfsd(_))
    }

    /// The end of its log.
    pub fn log(&self) -> String {
        self.process.as_ref().map(Guard::log).unwrap_or_default()
    }

    fn ready(mut self) -> Result<Self> {
        let (started, name) = (Instant::now(), self.recipe.name());
        loop {
            let found = Client::connect(self.address, "forebay-benches ready?", 2).and_then(|mut client| {
                client.walk(EXPORT)?;
                client.end()
            });
            let Err(error) = found else { return Ok(self) };
            if let Some(status) = self.process.as_mut().map(Guard::ended).transpose()?.flatten() {
                bail!("{name} ended with {status} before it served:\n{}", self.log());
            }
            if started.elapsed() > START_LIMIT {
                return Err(error.context(format!("{name} did not serve in {START_LIMIT:?}:\n{}", self.log())));
            }
            std::thread::sleep(Duration::from_millis(50));
        }
    }
}

/// Waits until each node knows that all of them own files, and need not wait for owners before them any more.
///
/// # Errors
/// When that takes too long.
pub fn wait_until_whole(nodes: &[Server]) -> Result<()> {
    let (began, all) = (Instant::now(), format!("\"ring_members\":{}", nodes.len()));
    for node in nodes {
        let admin = node.admin.context("a Forebay has an admin port")?;
        let is_whole = || {
            let is_settled = Counted::read(admin).is_ok_and(|counted| counted.sum("forebay_ring_settled", "") > 0.0);
            is_settled && page(admin, "/status").is_ok_and(|status| status.contains(&all))
        };
        while !is_whole() {
            ensure!(began.elapsed() < TOGETHER, "the nodes do not find together; one says:\n{}", node.log());
            std::thread::sleep(Duration::from_millis(50));
        }
    }
    Ok(())
}

/// A loopback address that nobody listened on a moment ago, and no other caller here gets.
///
/// Not one that the kernel chooses: those it also gives to whoever connects, and servers that look for each other connect all the time.
///
/// # Errors
/// When all are taken.
pub fn free_address() -> Result<SocketAddr> {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    // Processes that run side by side begin at different places.
    let first = std::process::id() * 67;
    let ports = (0..PORTS.len() as u32).map(|_| {
        let step = first.wrapping_add(NEXT.fetch_add(1, Ordering::Relaxed)) % PORTS.len() as u32;
        PORTS.start + step as u16
    });
    let mut addresses = ports.map(|port| SocketAddr::from((Ipv4Addr::LOCALHOST, port)));
    addresses.find(|address| TcpListener::bind(address).is_ok()).context("no port is free")
}
