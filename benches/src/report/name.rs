//! The names of the report's parts, in report order.

use clap::ValueEnum;

/// A part by name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Name {
    /// Running servers with everything in memory, beside NFS-Ganesha
    Compare,
    /// Files that nobody has read yet, over a slow wire
    Cold,
    /// How long applications wait when a server is killed
    Failover,
    /// How long reads take the busier a node is
    Latency,
    /// One client with up to 32 connections
    Connections,
    /// Up to 500 clients at three nodes, and whether each gets its share
    Clients,
    /// One node on more and more processors
    Cores,
    /// Up to six nodes
    Nodes,
    /// Up to 10,000,000 files that a node knows
    Entries,
    /// Measurements that other systems are known by
    Published,
}

impl Name {
    /// All parts, in the order in which they are measured and reported.
    pub const ALL: [Self; 10] = [
        Self::Compare,
        Self::Cold,
        Self::Failover,
        Self::Latency,
        Self::Connections,
        Self::Clients,
        Self::Cores,
        Self::Nodes,
        Self::Entries,
        Self::Published,
    ];
    /// The comparisons with other servers.
    pub const COMPARE: [Self; 3] = [Self::Compare, Self::Cold, Self::Failover];
    /// The scaling benchmarks.
    pub const SCALE: [Self; 6] =
        [Self::Latency, Self::Connections, Self::Clients, Self::Cores, Self::Nodes, Self::Entries];
}
