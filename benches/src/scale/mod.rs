//! How Forebay does with more of everything: load, connections, clients, processors, nodes, files.

pub mod clients;
pub mod connections;
pub mod cores;
pub mod entries;
pub mod latency;
pub mod nodes;
mod synthetic;

use std::{path::Path, time::Duration};

use anyhow::Result;

use crate::{
    process::Scratch,
    servers::{ClusterSetup, EXPORT, Server},
    tree::write_file,
};

/// The file that is read; all of it fits every cache.
const FILE: &str = "file";
/// Memory of each node for data.
const RAM: u64 = 512 << 20;

/// A cluster in front of a Forebay that has one file.
#[derive(Debug)]
struct Fleet {
    nodes: Vec<Server>,
    source: Server,
    _tree: Scratch,
}

impl Fleet {
    fn start(nodes: usize, file_bytes: u64) -> Result<Self> {
        let tree = Scratch::new(Path::new("/dev/shm"))?;
        write_file(&tree.path().join(FILE), file_bytes)?;
        // The source's clock must have moved on before what it says of its files can be told from later changes.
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
