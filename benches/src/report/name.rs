//! The names of the report's parts, in report order.

use clap::ValueEnum;

/// A part by name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Name {
    /// Throughput from memory, compared with NFS-Ganesha
    Compare,
    /// Cold reads over a slow link
    Cold,
    /// How long applications wait when a server is killed
    Failover,
    /// Read latency under increasing load
    Latency,
    /// One client with up to 32 connections
    Connections,
    /// Up to 500 clients at three nodes, and fairness among them
    Clients,
    /// One node on an increasing number of CPUs
    Cores,
    /// Up to six nodes
    Nodes,
    /// Cached metadata of up to 10,000,000 files
    Entries,
}

impl Name {
    /// All parts, in the order in which they are measured and reported.
    pub const ALL: [Self; 9] = [
        Self::Compare,
        Self::Cold,
        Self::Failover,
        Self::Latency,
        Self::Connections,
        Self::Clients,
        Self::Cores,
        Self::Nodes,
        Self::Entries,
    ];
    /// The comparisons with other servers.
    pub const COMPARE: [Self; 3] = [Self::Compare, Self::Cold, Self::Failover];
    /// The scaling benchmarks.
    pub const SCALE: [Self; 6] =
        [Self::Latency, Self::Connections, Self::Clients, Self::Cores, Self::Nodes, Self::Entries];
}
