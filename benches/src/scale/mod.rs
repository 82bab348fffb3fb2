//! Scaling benchmarks for load, connections, clients, CPUs, nodes and files.

pub mod clients;
pub mod connections;
pub mod cores;
pub mod entries;
pub mod latency;
mod nfs3;
pub mod nodes;
mod synthetic;

use std::{path::Path, time::Duration};

use anyhow::Result;

use crate::{
    process::Scratch,
    servers::{ClusterSetup, EXPORT, Server},
    tree::write_file,
};

/// Name of the test file, which fits in every node's cache.
const FILE: &str = "file";
/// Each node's RAM cache size.
const RAM: u64 = 512 << 20;

/// A cluster in front of a Forebay that has one file.
#[derive(Debug)]
struct Cluster {
    nodes: Vec<Server>,
    source: Server,
    _tree: Scratch,
}

impl Cluster {
    fn start(nodes: usize, file_bytes: u64) -> Result<Self> {
        let tree = Scratch::new(Path::new("/dev/shm"))?;
        write_file(&tree.path().join(FILE), file_bytes)?;
        // Wait until the file's version is stable.
        std::thread::sleep(Duration::from_millis(2500));
        let source = Server::forebay(tree.path())?;
        let nodes = Server::cluster(&ClusterSetup::new(source.address), &vec![RAM; nodes])?;
        Ok(Self { nodes, source, _tree: tree })
    }

    fn addresses(&self) -> Vec<std::net::SocketAddr> {
        self.nodes.iter().map(|node| node.address).collect()
    }

    fn pids(&self) -> Vec<u32> {
        self.nodes.iter().map(Server::pid).collect()
    }
}

fn path() -> String {
    format!("{EXPORT}/{FILE}")
}
