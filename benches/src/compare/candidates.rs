//! The servers being compared: those that serve local files, and caches in front of a shared source.
//!
//! A server that is unavailable on this machine is mentioned in `notes`, never omitted silently.

use std::{net::SocketAddr, path::Path};

use anyhow::Result;
use forebay_fixtures::link::Link;

use crate::{
    report::Hue,
    servers::{
        CacheSetup, ClusterSetup, Fsal, GaneshaSetup, Server, find_ganesha, find_ganesha_proxy, ganesha_version,
    },
};

/// The key of the baseline, Ganesha on local files.
pub const REFERENCE: &str = "ganesha";
/// RAM cache size, which is enough for all the data.
const RAM: u64 = 1 << 30;

/// A server or a cluster under comparison.
#[derive(Debug)]
pub struct Candidate {
    /// The key in the JSON results.
    pub key: &'static str,
    /// The display name.
    pub label: &'static str,
    pub hue: Hue,
    pub servers: Vec<Server>,
}

#[derive(Debug)]
pub struct Candidates {
    /// In the order in which they are measured.
    pub all: Vec<Candidate>,
    /// Remarks for the report.
    pub notes: Vec<String>,
    /// The caches' source. It is declared last, so that it is dropped after them.
    _source: Server,
}

impl Candidate {
    fn new(key: &'static str, label: &'static str, hue: Hue, servers: Vec<Server>) -> Self {
        Self { key, label, hue, servers }
    }

    /// Returns the addresses, rotated to start at index `first`.
    pub fn addresses(&self, first: usize) -> Vec<SocketAddr> {
        let mut addresses: Vec<SocketAddr> = self.servers.iter().map(|server| server.address).collect();
        let count = addresses.len();
        addresses.rotate_left(first % count);
        addresses
    }

    pub fn pids(&self) -> Vec<u32> {
        self.servers.iter().filter(|server| !server.is_in_kernel()).map(Server::pid).collect()
    }

    /// Whether this server is not Forebay.
    pub fn is_third_party(&self) -> bool {
        matches!(self.hue, Hue::Other | Hue::OtherToo)
    }

    /// Returns the end of each process's log.
    pub fn log(&self) -> String {
        self.servers.iter().map(Server::log).collect::<Vec<_>>().join("\n")
    }
}

impl Candidates {
    /// Starts all servers on `tree`. With `link`, starts only the caches, which reach the source through that link.
    ///
    /// # Errors
    /// Fails if an installed server does not start, or if Ganesha is missing and `skip_ganesha` is not set.
    pub fn start(tree: &Path, link: Option<&Link>, skip_ganesha: bool) -> Result<Self> {
        let mut notes = Vec::new();
        let vfs = || GaneshaSetup { fsal: Fsal::Vfs(tree.to_owned()), has_grace: false, mount_port: None };
        let source = if skip_ganesha {
            notes.push("NFS-Ganesha was skipped (--skip-ganesha); the source is a Forebay node.".into());
            Server::forebay(tree)?
        } else {
            find_ganesha()?;
            let version = ganesha_version().unwrap_or_else(|| "NFS-Ganesha".into());
            notes.push(format!("{version}; the source is also NFS-Ganesha, with the VFS FSAL."));
            Server::ganesha(&vfs())?
        };
        let address = match link {
            Some(link) => {
                link.set_servers(&[source.address]);
                link.address
            }
            None => source.address,
        };
        let mut all = Vec::new();
        if link.is_none() {
            all.push(Candidate::new("forebay", "Forebay, local files", Hue::Forebay, vec![Server::forebay(tree)?]));
        }
        let cache = CacheSetup { source: address, ram: "1GiB", store: None, options: "" };
        all.push(Candidate::new("forebay_1", "Forebay, 1 node", Hue::ForebayToo, vec![Server::cache(&cache)?]));
        let nodes = Server::cluster(&ClusterSetup::new(address), &[RAM; 3])?;
        all.push(Candidate::new("forebay_3", "Forebay, 3 nodes", Hue::ForebayThird, nodes));
        if link.is_none() && !skip_ganesha {
            all.push(Candidate::new(REFERENCE, "Ganesha, local files", Hue::Other, vec![Server::ganesha(&vfs())?]));
        }
        match (link.is_none() && !skip_ganesha).then(|| Server::nfsd(tree)) {
            Some(Ok(nfsd)) => all.push(Candidate::new("nfsd", "Linux nfsd, local files", Hue::Other, vec![nfsd])),
            Some(Err(reason)) => notes.push(format!("Linux nfsd was skipped: {reason:#}.")),
            None => {}
        }
        match (skip_ganesha, find_ganesha_proxy()) {
            (true, _) => {}
            (false, Ok(())) => {
                let proxy =
                    Server::ganesha(&GaneshaSetup { fsal: Fsal::Proxy(address), has_grace: false, mount_port: None })?;
                all.push(Candidate::new("ganesha_proxy", "Ganesha PROXY_V4", Hue::OtherToo, vec![proxy]));
            }
            (false, Err(reason)) => {
                eprintln!("{reason}");
                notes.push(format!("NFS-Ganesha as a proxy was skipped: {reason}"));
            }
        }
        Ok(Self { all, notes, _source: source })
    }

    /// Returns a server's display name.
    pub fn label(&self, key: &str) -> &'static str {
        self.all.iter().find(|candidate| candidate.key == key).map_or("a server", |candidate| candidate.label)
    }
}
