//! Who is compared: servers on local files, and servers in front of one source.
//!
//! Invariant: what cannot be had here is named in `notes`, never left out silently.

use std::{net::SocketAddr, path::Path};

use anyhow::Result;

use crate::{
    proxy::Proxy,
    report::Hue,
    servers::{
        CacheSetup, ClusterSetup, GaneshaSetup, Layer, Server, find_ganesha, find_ganesha_proxy, ganesha_version,
    },
};

/// The key of what others are set against: Ganesha on local files.
pub const REFERENCE: &str = "ganesha";
/// Memory that caches have for data: all of it fits.
const RAM: u64 = 1 << 30;

/// One server, or the nodes of one.
#[derive(Debug)]
pub struct Side {
    /// Its name in results.
    pub key: &'static str,
    /// Its name for people.
    pub label: &'static str,
    pub hue: Hue,
    pub servers: Vec<Server>,
}

#[derive(Debug)]
pub struct Sides {
    /// In the order in which they are measured.
    pub all: Vec<Side>,
    /// What the report must say about them.
    pub notes: Vec<String>,
    /// What some of them stand in front of. Ends after them.
    _source: Server,
}

impl Side {
    fn new(key: &'static str, label: &'static str, hue: Hue, servers: Vec<Server>) -> Self {
        Self { key, label, hue, servers }
    }

    /// Its addresses, another one first each time.
    pub fn addresses(&self, first: usize) -> Vec<SocketAddr> {
        let mut addresses: Vec<SocketAddr> = self.servers.iter().map(|server| server.address).collect();
        let count = addresses.len();
        addresses.rotate_left(first % count);
        addresses
    }

    pub fn pids(&self) -> Vec<u32> {
        self.servers.iter().filter(|server| !server.is_in_kernel()).map(Server::pid).collect()
    }

    /// It is not Forebay.
    pub fn is_other(&self) -> bool {
        matches!(self.hue, Hue::Other | Hue::OtherToo)
    }

    /// The ends of its logs.
    pub fn log(&self) -> String {
        self.servers.iter().map(Server::log).collect::<Vec<_>>().join("\n")
    }
}

impl Sides {
    /// Starts everybody on `tree`. With a `wire` only those that have a source, which is then at its other end.
    ///
    /// # Errors
    /// When one does not start that is installed, or Ganesha is not and nobody said to do without.
    pub fn start(tree: &Path, wire: Option<&Proxy>, skip_ganesha: bool) -> Result<Self> {
        let mut notes = Vec::new();
        let vfs = || GaneshaSetup { layer: Layer::Vfs(tree.to_owned()), has_grace: false };
        let source = if skip_ganesha {
            notes.push("NFS-Ganesha was left out (--skip-ganesha); the source is a Forebay.".into());
            Server::forebay(tree)?
        } else {
            find_ganesha()?;
            let version = ganesha_version().unwrap_or_else(|| "NFS-Ganesha".into());
            notes.push(format!("{version}; the source is one too, with its VFS layer."));
            Server::ganesha(&vfs())?
        };
        let address = match wire {
            Some(wire) => {
                wire.lead_to(&[source.address]);
                wire.address
            }
            None => source.address,
        };
        let mut all = Vec::new();
        if wire.is_none() {
            all.push(Side::new("forebay", "Forebay, local files", Hue::Forebay, vec![Server::forebay(tree)?]));
        }
        let cache = CacheSetup { source: address, ram: "1GiB", store: None, options: "" };
        all.push(Side::new("forebay_1", "Forebay, 1 node", Hue::ForebayToo, vec![Server::cache(&cache)?]));
        let nodes = Server::cluster(&ClusterSetup::new(address), &[RAM; 3])?;
        all.push(Side::new("forebay_3", "Forebay, 3 nodes", Hue::ForebayThird, nodes));
        if wire.is_none() && !skip_ganesha {
            all.push(Side::new(REFERENCE, "Ganesha, local files", Hue::Other, vec![Server::ganesha(&vfs())?]));
        }
        match (wire.is_none() && !skip_ganesha).then(|| Server::nfsd(tree)) {
            Some(Ok(nfsd)) => all.push(Side::new("nfsd", "Linux nfsd, local files", Hue::Other, vec![nfsd])),
            Some(Err(why)) => notes.push(format!("Without Linux's own server: {why:#}.")),
            None => {}
        }
        match (skip_ganesha, find_ganesha_proxy()) {
            (true, _) => {}
            (false, Ok(())) => {
                let proxy = Server::ganesha(&GaneshaSetup { layer: Layer::Proxy(address), has_grace: false })?;
                all.push(Side::new("ganesha_proxy", "Ganesha PROXY_V4", Hue::OtherToo, vec![proxy]));
            }
            (false, Err(why)) => {
                eprintln!("{why}");
                notes.push(format!("Without NFS-Ganesha in front of the source: {why}"));
            }
        }
        Ok(Self { all, notes, _source: source })
    }

    /// A server's name for people.
    pub fn label(&self, key: &str) -> &'static str {
        self.all.iter().find(|side| side.key == key).map_or("a server", |side| side.label)
    }
}
