//! Counts the bytes that servers send to clients with nftables, independently of the servers' own metrics.

use std::{fmt::Write as _, net::SocketAddr, process::Command};

use anyhow::{Context, Result};

use super::{
    namespace::nft,
    net::{BRIDGE, Net},
    run,
};

const TABLE: &str = "ip carried";

/// Byte counters for servers in one network. They are removed with the network.
#[derive(Debug)]
pub struct TrafficCounter<'net> {
    net: &'net Net,
    servers: Vec<SocketAddr>,
}

impl<'net> TrafficCounter<'net> {
    /// Starts counting.
    ///
    /// # Errors
    /// Fails if nftables rejects the rules.
    pub fn start(net: &'net Net, servers: Vec<SocketAddr>) -> Result<Self> {
        let mut rules =
            format!("add table {TABLE}\nadd chain {TABLE} leaving {{ type filter hook output priority filter; }}\n");
        for (number, server) in servers.iter().enumerate() {
            let (ip, port) = (server.ip(), server.port());
            writeln!(rules, "add counter {TABLE} server{number}")?;
            writeln!(
                rules,
                "add rule {TABLE} leaving oifname {BRIDGE} ip saddr {ip} tcp sport {port} counter name server{number}"
            )?;
        }
        nft(net.name(), &rules)?;
        Ok(Self { net, servers })
    }

    /// Returns the bytes that each server has sent, including headers.
    ///
    /// # Errors
    /// Fails if a counter cannot be read.
    pub fn bytes(&self) -> Result<Vec<u64>> {
        let read_counter = |number: usize| {
            let name = format!("server{number}");
            let list = ["netns", "exec", self.net.name(), "nft", "list", "counter"];
            let output = run(Command::new("ip").args(list).args(TABLE.split(' ')).arg(&name))?;
            let mut words = output.split_whitespace().skip_while(|word| *word != "bytes");
            words.nth(1).and_then(|bytes| bytes.parse().ok()).with_context(|| format!("{name}: {output}"))
        };
        (0..self.servers.len()).map(read_counter).collect()
    }
}
