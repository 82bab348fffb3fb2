//! The source, the emulated link to it, and the cache between the link and the client.

use std::{
    net::Ipv4Addr,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::{Context, Result};
use clap::ValueEnum;
use forebay_chaos::lab::{
    self,
    kernel::Kernel,
    kernel_client::{Guest, KernelClient},
    namespace,
    net::{BRIDGE, Net},
};
use serde::Serialize;

use super::{Options, profile::Profile};
use crate::{
    load,
    process::Scratch,
    report::Hue,
    servers::{CacheSetup, ClusterSetup, EXPORT, Fsal, GaneshaSetup, Server},
    traffic::CountingLink,
    workloads::Kind,
};

/// Each pass is a new client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Pass {
    Cold,
    Warm,
    OtherUser,
}

/// How [`Route::Knfsd`] mounts the source, with the timeouts that its users choose.
pub(super) const KNFSD_OPTIONS: &str = "noatime,nocto,async,hard,fsc,actimeo=600,nconnect=16";
/// The MOUNT port of the source and of knfsd.
const MOUNT_PORT: u16 = 11_048;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Route {
    Direct,
    /// With attribute timeouts of ten minutes
    Knfsd,
    /// With none. knfsd does not revalidate for a client's open, so only this is close-to-open
    KnfsdExact,
    KnfsdOneSecond,
    Node,
    NodeOneSecond,
    NodeReadMostly,
    Cluster,
    ClusterOneSecond,
    ClusterReadMostly,
}

impl Route {
    pub(super) fn label(self) -> (&'static str, Hue) {
        match self {
            Self::Direct => ("no cache", Hue::Limit),
            Self::Knfsd => ("knfsd", Hue::Other),
            Self::KnfsdExact => ("knfsd, actimeo=0", Hue::Other),
            Self::KnfsdOneSecond => ("knfsd, actimeo=1", Hue::Other),
            Self::Node => ("1 node", Hue::ForebayToo),
            Self::NodeOneSecond => ("1 node, one-second", Hue::ForebayToo),
            Self::ClusterOneSecond => ("3 nodes, one-second", Hue::ForebayToo),
            Self::NodeReadMostly => ("1 node, read-mostly", Hue::Forebay),
            Self::Cluster => ("3 nodes", Hue::ForebayToo),
            Self::ClusterReadMostly => ("3 nodes, read-mostly", Hue::Forebay),
        }
    }

    pub(super) fn is_forebay(self) -> bool {
        self != Self::Direct && !self.is_knfsd()
    }

    pub(super) fn is_knfsd(self) -> bool {
        self.knfsd_options().is_some()
    }

    /// How the knfsd of this route mounts the source.
    fn knfsd_options(self) -> Option<&'static str> {
        match self {
            Self::Knfsd => Some(KNFSD_OPTIONS),
            Self::KnfsdExact => Some("noatime,hard,fsc,actimeo=0,nconnect=16"),
            Self::KnfsdOneSecond => Some("noatime,hard,fsc,actimeo=1,nconnect=16"),
            _ => None,
        }
    }

    pub(super) fn is_cluster(self) -> bool {
        matches!(self, Self::Cluster | Self::ClusterOneSecond | Self::ClusterReadMostly)
    }

    pub(super) fn is_read_mostly(self) -> bool {
        matches!(self, Self::NodeReadMostly | Self::ClusterReadMostly)
    }

    /// The export options of a Forebay route, each after a comma.
    pub(super) fn export_options(self) -> &'static str {
        match self {
            Self::NodeOneSecond | Self::ClusterOneSecond => ",policy=one-second",
            Self::NodeReadMostly | Self::ClusterReadMostly => ",policy=read-mostly,ro",
            _ => "",
        }
    }

    pub(super) fn passes(self, options: &Options) -> &'static [Pass] {
        if self == Self::Direct || options.cold_only {
            &[Pass::Cold]
        } else {
            &[Pass::Cold, Pass::Warm, Pass::OtherUser]
        }
    }
}

/// The settings of a route.
#[derive(Debug)]
pub(super) struct Setup {
    /// Each after a comma.
    pub(super) export_options: String,
    pub(super) nfs3_client: bool,
    pub(super) nfs3_source: bool,
    /// A single node has a store that outlasts its restarts.
    pub(super) keeps_store: bool,
    pub(super) store_bytes: Option<u64>,
}

/// What a guest mounts.
#[derive(Debug)]
pub(super) struct Mount {
    server: Ipv4Addr,
    port: u16,
    export: &'static str,
    version: &'static str,
    /// The port of NFSv3's MOUNT protocol.
    mount_port: u16,
}

impl Mount {
    pub(super) fn guest(&self, script: &str) -> KernelClient {
        let guest = KernelClient::new(script).variable("SERVER", self.server).variable("PORT", self.port);
        guest.variable("EXPORT", self.export).variable("VERSION", self.version).variable("MOUNT_PORT", self.mount_port)
    }
}

/// A running route. Dropping it discards the cache.
pub(super) struct Cache<'net> {
    pub(super) mount: Mount,
    nodes: Vec<Server>,
    _disk: Option<Scratch>,
    _knfsd: Option<Guest<'net>>,
}

impl Cache<'_> {
    pub(super) fn profile(&self) -> Profile {
        Profile::read(&self.nodes)
    }

    /// Makes the next client mount the last node.
    pub(super) fn mount_last_node(&mut self) {
        if let Some(node) = self.nodes.last() {
            (self.mount.port, self.mount.mount_port) = (node.address.port(), node.address.port());
        }
    }

    pub(super) fn restart(&mut self) -> Result<()> {
        self.nodes = self.nodes.drain(..).map(Server::restart).collect::<Result<_>>()?;
        Ok(())
    }
}

/// NFS-Ganesha behind an emulated link, in a network namespace.
pub(super) struct Lab {
    pub(super) link: CountingLink,
    _source: Server,
    tree: PathBuf,
    pub(super) net: Net,
}

impl Lab {
    /// Moves the calling thread permanently into a new namespace and starts the source there. Guests reach the
    /// namespace's loopback ports at the bridge's address.
    pub(super) fn enter(tree: &Path) -> Result<Self> {
        let net = Net::create()?;
        namespace::enter(net.name())?;
        std::fs::write(format!("/proc/sys/net/ipv4/conf/{BRIDGE}/route_localnet"), "1")?;
        let rule = format!(
            "add table ip lab; add chain ip lab guests {{ type nat hook prerouting priority -100; }}; \
             add rule ip lab guests ip daddr {} dnat to 127.0.0.1",
            net.server_address()
        );
        lab::run(Command::new("nft").arg(rule)).context("apt-get install nftables")?;
        let setup = GaneshaSetup { fsal: Fsal::Vfs(tree.into()), has_grace: false, mount_port: Some(MOUNT_PORT) };
        let source = Server::ganesha(&setup)?;
        Ok(Self { link: CountingLink::to(&[source.address])?, _source: source, tree: tree.into(), net })
    }

    /// A mount of the source through this loopback port.
    pub(super) fn direct_mount(&self, port: u16) -> Mount {
        Mount { server: self.net.server_address(), port, export: EXPORT, version: "4.2", mount_port: MOUNT_PORT }
    }

    /// Reads a sparse file that exceeds the nodes' stores by half.
    pub(super) fn fill(&self, Cache { nodes, .. }: &Cache<'_>, store_bytes: u64) -> Result<()> {
        crate::pattern::write_sparse(&self.tree.join("filler"), nodes.len() as u64 * store_bytes * 3 / 2)?;
        let plan = load::Plan::new(nodes[0].address, format!("{EXPORT}/filler"), Kind::SequentialRead, Duration::ZERO);
        load::once(&load::Plan { verify: false, ..plan }).map(drop)
    }

    pub(super) fn start(&self, route: Route, setup: &Setup) -> Result<Cache<'_>> {
        let at = |port, version, mount_port| Mount {
            server: self.net.server_address(),
            port,
            export: EXPORT,
            version,
            mount_port,
        };
        let (link, mount_port) = (self.link.address, format!(",mountport={MOUNT_PORT}"));
        let version = if setup.nfs3_client { "3" } else { "4.2" };
        if route == Route::Direct {
            return Ok(Cache {
                mount: at(link.port(), version, MOUNT_PORT),
                nodes: Vec::new(),
                _disk: None,
                _knfsd: None,
            });
        }
        if let Some(options) = route.knfsd_options() {
            let source = at(link.port(), "3", MOUNT_PORT);
            let guest =
                source.guest(include_str!("guest-knfsd.sh")).variable("OPTIONS", format!("{options},timeo=600"));
            let mut guest =
                guest.kernel(Kernel::UserMode).memory_mb(3_000).limit(Duration::from_secs(120)).boot(&self.net)?;
            guest.wait_for("MARK serving").context("knfsd needs nfs-kernel-server, cachefilesd and e2fsprogs")?;
            let export = if setup.nfs3_client { "/mnt/export" } else { "/" };
            let mount = Mount { server: guest.address(), export, ..at(2049, version, MOUNT_PORT) };
            return Ok(Cache { mount, nodes: Vec::new(), _disk: None, _knfsd: Some(guest) });
        }
        let mut export = String::from(route.export_options());
        export += &setup.export_options;
        export += if setup.nfs3_source { &mount_port } else { "" };
        let export: &str = export.leak();
        let disk = setup.keeps_store.then(|| Scratch::new(&std::env::temp_dir())).transpose()?;
        let store = disk.as_ref().map(|disk| disk.path().to_owned());
        let store_bytes = setup.store_bytes;
        let nodes = match route.is_cluster() {
            true => Server::cluster(
                &ClusterSetup { options: export, store_bytes, ..ClusterSetup::new(link) },
                &[2 << 30; 3],
            )?,
            false => vec![Server::cache_with_store(
                &CacheSetup { source: link, ram: "2GiB", store, options: export },
                store_bytes,
            )?],
        };
        let port = nodes[0].address.port();
        let mount = at(port, version, port);
        Ok(Cache { mount, nodes, _disk: disk, _knfsd: None })
    }
}
