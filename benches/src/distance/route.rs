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

use super::{ATTRIBUTE_TIMEOUT, Options, profile::Profile};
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

/// The size of each store with `--full`.
const FULL_STORE_BYTES: u64 = 2 << 30;
/// How knfsd mounts the source.
pub(super) const KNFSD_OPTIONS: &str = "noatime,nocto,async,hard,fsc,actimeo=600,nconnect=16";
/// The MOUNT port of the source and of knfsd.
const MOUNT_PORT: u16 = 11_048;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Route {
    Direct,
    Knfsd,
    Node,
    NodeLookupcache,
    NodeReadMostly,
    Cluster,
    ClusterLookupcache,
    ClusterReadMostly,
}

impl Route {
    pub(super) fn label(self) -> (&'static str, Hue) {
        match self {
            Self::Direct => ("no cache", Hue::Limit),
            Self::Knfsd => ("knfsd", Hue::Other),
            Self::Node => ("1 node", Hue::ForebayToo),
            Self::NodeLookupcache => ("1 node, lookupcache=all", Hue::ForebayToo),
            Self::ClusterLookupcache => ("3 nodes, lookupcache=all", Hue::ForebayToo),
            Self::NodeReadMostly => ("1 node, read-mostly", Hue::Forebay),
            Self::Cluster => ("3 nodes", Hue::ForebayToo),
            Self::ClusterReadMostly => ("3 nodes, read-mostly", Hue::Forebay),
        }
    }

    pub(super) fn is_forebay(self) -> bool {
        !matches!(self, Self::Direct | Self::Knfsd)
    }

    pub(super) fn is_cluster(self) -> bool {
        matches!(self, Self::Cluster | Self::ClusterLookupcache | Self::ClusterReadMostly)
    }

    pub(super) fn is_read_mostly(self) -> bool {
        matches!(self, Self::NodeReadMostly | Self::ClusterReadMostly)
    }

    /// The export options of a Forebay route, each after a comma.
    pub(super) fn export_options(self) -> &'static str {
        match self {
            Self::NodeLookupcache | Self::ClusterLookupcache => ",lookupcache=all",
            Self::NodeReadMostly | Self::ClusterReadMostly => ",policy=read-mostly,ro",
            Self::Direct | Self::Knfsd | Self::Node | Self::Cluster => "",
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
    fn fill(&self, nodes: &[Server]) -> Result<()> {
        std::fs::File::create(self.tree.join("filler"))?.set_len(nodes.len() as u64 * FULL_STORE_BYTES * 3 / 2)?;
        let plan = load::Plan::new(nodes[0].address, format!("{EXPORT}/filler"), Kind::SequentialRead, Duration::ZERO);
        load::once(&load::Plan { verify: false, ..plan }).map(drop)
    }

    pub(super) fn start(&self, route: Route, options: &Options) -> Result<Cache<'_>> {
        let at = |port, version, mount_port| Mount {
            server: self.net.server_address(),
            port,
            export: EXPORT,
            version,
            mount_port,
        };
        let (link, mount_port) = (self.link.address, format!(",mountport={MOUNT_PORT}"));
        if route == Route::Direct {
            return Ok(Cache { mount: self.direct_mount(link.port()), nodes: Vec::new(), _disk: None, _knfsd: None });
        }
        if route == Route::Knfsd {
            let source = at(link.port(), "3", MOUNT_PORT);
            let guest =
                source.guest(include_str!("guest-knfsd.sh")).variable("OPTIONS", format!("{KNFSD_OPTIONS},timeo=600"));
            let mut guest =
                guest.kernel(Kernel::UserMode).memory_mb(3_000).limit(Duration::from_secs(120)).boot(&self.net)?;
            guest.wait_for("MARK serving").context("knfsd needs nfs-kernel-server, cachefilesd and e2fsprogs")?;
            let mount = Mount { server: guest.address(), export: "/mnt/export", ..at(2049, "3", MOUNT_PORT) };
            return Ok(Cache { mount, nodes: Vec::new(), _disk: None, _knfsd: Some(guest) });
        }
        let mut export = String::from(route.export_options());
        export += &format!(",actimeo={}s", ATTRIBUTE_TIMEOUT.as_secs());
        export += if options.nfs3_source { &mount_port } else { "" };
        export.extend(options.export_options.split_terminator(',').flat_map(|option| [",", option]));
        let export: &str = export.leak();
        let disk = options.restart.then(|| Scratch::new(&std::env::temp_dir())).transpose()?;
        let store = disk.as_ref().map(|disk| disk.path().to_owned());
        let store_bytes = options.full.then_some(FULL_STORE_BYTES);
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
        if options.full {
            self.fill(&nodes)?;
        }
        let port = nodes[0].address.port();
        let mount = at(port, if options.nfs3_client { "3" } else { "4.2" }, port);
        Ok(Cache { mount, nodes, _disk: disk, _knfsd: None })
    }
}
