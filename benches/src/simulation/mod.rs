//! Simulates clusters of hundreds of nodes in virtual time, to measure peer messages, leader load, memory use and the
//! effect of mass failures. This module selects the sizes and reports the results, and the tests check the limits.
//!
//! [`world`] holds the nodes and clients, [`store`] the metadata store, and [`measure`] the phases.

mod live_page;
mod measure;
mod memory;
mod messages;
mod raft_group;
mod real_nodes;
mod report;
mod store;
#[cfg(test)]
mod tests;
mod traffic;
mod world;

use std::path::PathBuf;

use anyhow::Result;
use clap::Args;

use self::{
    live_page::{PageTraffic, page_traffic},
    measure::{Plan, Results},
    world::clients::Workload,
};
use crate::report::{Part, progress};

/// Smaller cluster sizes, simulated for comparison.
const SIZES: [u64; 3] = [3, 30, 100];

/// What is simulated.
#[derive(Clone, Debug, Args)]
pub struct Options {
    /// Nodes; smaller fleets are looked at as well
    #[arg(long, default_value_t = 500, value_parser = clap::value_parser!(u64).range(3..=1000))]
    nodes: u64,
    /// Clients of the largest fleet; smaller ones have as many for each node
    #[arg(long, default_value_t = 10_000)]
    clients: u64,
    /// The same seed gives the same run
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Files of the export
    #[arg(long, default_value_t = 10_000_000)]
    files: u64,
    /// Files that are used again and again
    #[arg(long, default_value_t = 100_000)]
    hot: u64,
    /// MiB of each of those, for what moves between nodes
    #[arg(long, default_value_t = 8)]
    file_mib: u64,
    /// What a client looks at or changes, a second
    #[arg(long, default_value_t = 2.0)]
    operations: f64,
    /// Of a thousand operations, those that change a file
    #[arg(long, default_value_t = 10)]
    changes: u64,
    /// Of a hundred nodes, those that go at once
    #[arg(long, default_value_t = 33, value_parser = clap::value_parser!(u64).range(0..=90))]
    wave: u64,
    /// Seconds within which as many others begin
    #[arg(long, default_value_t = 30)]
    boots: u64,
    /// Start so many real nodes as well, for what messages cost in processor time
    #[arg(long, value_parser = clap::value_parser!(u64).range(4..=64))]
    real: Option<u64>,
    /// Only this size
    #[arg(long)]
    alone: bool,
    /// Where results and the report go
    #[arg(long, default_value = "bench-results")]
    out: PathBuf,
}

/// The results for one cluster size.
#[derive(serde::Serialize)]
struct SizeResults {
    found: Results,
    /// Messages a second from the leader to each follower, idle and under load.
    follower: [f64; 2],
    page: PageTraffic,
}

impl Options {
    fn plan(&self, nodes: u64) -> Plan {
        let workload = Workload {
            files: self.files.max(1),
            hot: self.hot.max(1),
            rate: (self.operations * 1e3) as u64,
            mutations: self.changes,
        };
        let clients = (self.clients * nodes / self.nodes).max(1);
        Plan {
            nodes,
            clients,
            seed: self.seed,
            workload,
            failure_percent: self.wave,
            boot_window_ms: (self.boots * 1_000).max(1),
        }
    }
}

/// Runs the simulations and publishes the report.
///
/// # Errors
/// Fails if a cluster does not converge or the results cannot be written.
pub fn run(options: &Options) -> Result<()> {
    let smaller = SIZES.into_iter().filter(|size| *size < options.nodes && !options.alone);
    let mut sizes = Vec::new();
    for nodes in smaller.chain([options.nodes]) {
        progress(&format!("fleet: {nodes} nodes"));
        let results =
            measure::measure(&options.plan(nodes), |step| progress(&format!("fleet: {nodes} nodes, {step}")))?;
        let follower = [raft_group::messages(&results.idle.log)?, raft_group::messages(&results.load.log)?];
        sizes.push(SizeResults { found: results, follower, page: page_traffic(nodes) });
    }
    let mut part = Part::new("fleet", "A fleet in virtual time", false);
    part.how = METHOD_NOTES.map(String::from).to_vec();
    part.tables = vec![report::steady(&sizes), report::membership_changes(&sizes, options.file_mib * options.hot)];
    part.figures = serde_json::json!({ "sizes": sizes });
    if let Some(nodes) = options.real {
        progress(&format!("fleet: {nodes} real nodes"));
        let cost = real_nodes::measure(nodes as usize)?;
        part.tables.push(report::idle_cpu(&sizes, cost));
        part.figures["further"] = serde_json::to_value(cost)?;
    }
    part.publish(&options.out)
}

const METHOD_NOTES: [&str; 3] = [
    "Counted in a simulation with the nodes' own rules: the ring, owners and holders, the metadata store and its commands, the choice of voters. A message \
     takes a millisecond, none is lost. Bytes are those of messages as nodes encode them, without what gRPC and TLS put around them.",
    "Measured: memory, by copying the tables; processor time for a ring; messages of Raft, by a real group of three that gets the same commands, times the \
     followers.",
    "Estimated: the live page, as of nodes without slow operations or events; entries that name the group's members, by their addresses. Not in it: data, \
     connections, what is asked again since attributes are only believed for a while.",
];
