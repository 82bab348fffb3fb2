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
    /// Number of nodes; smaller clusters are simulated as well
    #[arg(long, default_value_t = 500, value_parser = clap::value_parser!(u64).range(3..=1000))]
    nodes: u64,
    /// Clients of the largest cluster; smaller ones have the same number per node
    #[arg(long, default_value_t = 10_000)]
    clients: u64,
    /// The same seed gives the same run
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Files of the export
    #[arg(long, default_value_t = 10_000_000)]
    files: u64,
    /// Files in the working set
    #[arg(long, default_value_t = 100_000)]
    hot: u64,
    /// Size of each file of the working set, to calculate the data moved between nodes
    #[arg(long, default_value_t = 8)]
    file_mib: u64,
    /// Operations per client per second
    #[arg(long, default_value_t = 2.0)]
    operations: f64,
    /// Mutations per thousand operations
    #[arg(long, default_value_t = 10)]
    changes: u64,
    /// Percentage of nodes that fail at once
    #[arg(long, default_value_t = 33, value_parser = clap::value_parser!(u64).range(0..=90))]
    wave: u64,
    /// Seconds within which their replacements start
    #[arg(long, default_value_t = 30)]
    boots: u64,
    /// Number of real nodes to start as well, to measure the CPU cost of messages
    #[arg(long, value_parser = clap::value_parser!(u64).range(4..=64))]
    real: Option<u64>,
    /// Skip the smaller clusters
    #[arg(long)]
    alone: bool,
    /// Directory for results and the report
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
    let mut part = Part::new("fleet", "A large cluster, simulated in virtual time", false);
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
    "Simulated with the nodes' real logic: the ring, file owners and grant holders, the metadata store and its \
     commands, and voter selection. A message takes 1 ms and is never lost. Bytes are encoded message sizes, without \
     gRPC and TLS overhead.",
    "Measured: memory, by cloning the tables; CPU time to build a ring; Raft messages, on a real group of three that \
     receives the same commands, multiplied by the number of followers.",
    "Estimated: live page traffic, for nodes without slow operations or events; Raft membership entries, from the \
     members' addresses. Not included: file data, connections, and revalidation after the attribute timeout.",
];
