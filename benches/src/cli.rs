//! The command line.

use std::{net::SocketAddr, path::PathBuf, time::Duration};

use anyhow::Result;
use clap::{Args, Parser, Subcommand, ValueEnum};

use crate::{cached, compare, day, distance, figures, full, peer, report::Name, store, suites, workloads::Kind};

const EXAMPLES: &str = "\
Examples:
  forebay-benches all                              the full report, in about ten minutes
  forebay-benches all --only latency,clients       selected parts
  forebay-benches compare --works getattr,lookup   selected workloads, compared with NFS-Ganesha
  forebay-benches targets                          check the performance targets
  forebay-benches all --quick                      a smoke test; do not quote its results";

/// Benchmarks for Forebay and other NFSv4.1 servers.
#[derive(Debug, Parser)]
#[command(version, after_help = EXAMPLES)]
pub struct Cli {
    #[command(subcommand)]
    pub command: Command,
}

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run all parts of the report, and write tables, charts and JSON.
    All(AllArgs),
    /// Compare Forebay with NFS-Ganesha on this machine: cached throughput, cold reads and failover.
    Compare(CompareArgs),
    /// Measure scaling with the number of connections, clients, CPUs, nodes and files.
    Scale(ScaleArgs),
    /// Check the performance targets: latency under load, fairness and memory per file.
    Targets(Common),
    /// Run the load generator against any NFSv4.1 server. `sequential_write` overwrites the file!
    Load(LoadArgs),
    /// Measure the cache: cold, warm and restarted reads, source calls for small files, RAM and NVMe throughput.
    Cached {
        /// Smoke test with small files and short runs
        #[arg(long)]
        quick: bool,
        /// What to measure
        #[arg(long, value_delimiter = ',', default_values = cached::ALL)]
        only: Vec<String>,
        /// Duration of the memory measurement
        #[arg(long, default_value_t = 0.5)]
        minutes: f64,
    },
    /// Measure a node's memory when idle and per open file.
    Memory {
        /// Files to open.
        #[arg(long, default_value_t = 10_000)]
        files: usize,
    },
    /// Measure the cost of idle clients in a three-node cluster.
    Idle {
        /// Number of idle clients
        #[arg(long, default_value_t = 300)]
        clients: usize,
    },
    /// Measure the time, connections and memory that a node needs to serve all exports of a kernel server.
    Exports {
        /// Number of exports
        #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u16).range(1..))]
        count: u16,
    },
    /// Measure the metadata store: three Raft nodes in this process, each with its log on disk.
    Raft {
        /// Directory for the nodes' data, on the disk to measure [default: the system's temporary directory]
        #[arg(long)]
        directory: Option<PathBuf>,
        /// Duration of each measurement
        #[arg(long, default_value_t = 5.0)]
        seconds: f64,
        /// Filehandles to register for the memory, restart and join measurements; 0 skips them
        #[arg(long, default_value_t = 1_000_000)]
        handles: u64,
    },
    /// Measure chunk transfers from a peer's RAM, with and without TLS.
    Peer {
        /// Connections
        #[arg(long, default_value_t = 1)]
        connections: usize,
        /// Requests in flight
        #[arg(long, default_value_t = 8)]
        depth: usize,
        /// Seconds of each measurement
        #[arg(long, default_value_t = 3.0)]
        seconds: f64,
        /// Measurements of each kind
        #[arg(long, default_value_t = 5)]
        rounds: usize,
    },
    /// Compare reads from a node's own RAM with reads from its peers, in a three-node cluster.
    Cluster {
        /// Number of 32 MiB files.
        #[arg(long, default_value_t = 24)]
        files: usize,
        /// Number of times that each file is read.
        #[arg(long, default_value_t = 6)]
        rounds: usize,
    },
    /// Run real jobs against a high-latency source: directly, through knfsd and through Forebay. Takes two hours.
    Distance(distance::Options),
    /// Run twelve programs that read parts of files, from a near and a distant source. Takes three hours.
    Applications(distance::applications::Options),
    /// Count the round trips of short jobs that write, rename, remove and read, against a direct mount
    RoundTrips(distance::round_trips::Options),
    /// Replay real jobs on up to 500 clients at once: directly, through one node and through three.
    Farm(distance::farm::Options),
    /// Run a day of a farm in 30 minutes: 300 clients, a full cache, releases, and a fleet that scales and fails.
    FarmDay(day::Options),
    /// Measure everything that benches/README.md shows, and rewrite its tables and charts.
    Figures(figures::Options),
    /// Read more than the NVMe stores hold, in several patterns or from a trace, beside simulated eviction policies.
    Full(full::Options),
    /// Measure the NVMe store on one or more devices: its rates beside those of fio, and the time to open it.
    Store(store::Options),
    /// Measure cold reads from a source that delivers 1, 4 and 40 MB/s, through one node and through three.
    SlowSource {
        /// Duration of each of the six runs.
        #[arg(long, default_value_t = 180.0)]
        seconds: f64,
        #[arg(long, default_value_t = 120)]
        readers: usize,
    },
    /// Measure the size of the filehandle table and of a backup, before and after files are created and removed.
    Handles {
        #[arg(long, default_value_t = 1_000_000)]
        files: usize,
    },
    /// Compare a TLS client with a plaintext client.
    Encrypted {
        /// Duration of each measurement
        #[arg(long, default_value_t = 2.0)]
        seconds: f64,
        /// Measurements of each kind
        #[arg(long, default_value_t = 5)]
        rounds: usize,
    },
    /// The server process of `peer`.
    #[command(hide = true)]
    PeerNode {
        #[arg(long)]
        way: peer::Transport,
        #[arg(long)]
        home: PathBuf,
    },
    /// The child process of `scale` that caches the metadata of many files.
    #[command(hide = true)]
    KnownFiles {
        #[arg(long)]
        files: u64,
    },
}

/// Options common to all parts of the report.
#[derive(Clone, Debug, Args)]
pub struct Common {
    /// Smoke test with small files and short runs
    #[arg(long)]
    quick: bool,
    /// Directory for results and the report; parts from earlier runs remain in the report
    #[arg(long, default_value = "bench-results")]
    out: PathBuf,
    /// Measure only Forebay
    #[arg(long)]
    skip_ganesha: bool,
}

#[derive(Debug, Args)]
pub struct AllArgs {
    #[command(flatten)]
    common: Common,
    /// What to measure
    #[arg(long, value_enum, value_delimiter = ',', default_values_t = Name::ALL)]
    only: Vec<Name>,
}

#[derive(Debug, Args)]
pub struct ScaleArgs {
    #[command(flatten)]
    common: Common,
    /// What to measure
    #[arg(long, value_enum, value_delimiter = ',', default_values_t = Name::SCALE)]
    only: Vec<Name>,
}

#[derive(Debug, Args)]
pub struct CompareArgs {
    #[command(flatten)]
    common: Common,
    /// What to measure
    #[arg(long, value_enum, value_delimiter = ',', default_values_t = Name::COMPARE)]
    only: Vec<Name>,
    /// Measurements of each server for each workload [default: 3, or 1 with --quick]
    #[arg(long)]
    rounds: Option<u32>,
    /// Seconds of each measurement [default: 1.5, or 0.3 with --quick]
    #[arg(long)]
    seconds: Option<f64>,
    /// Workloads of the `compare` part
    #[arg(long, value_delimiter = ',', default_values_t = Kind::ALL.map(Kind::name).map(String::from), value_parser = parse_workload)]
    works: Vec<String>,
    /// Connections, each with a session and a thread of its own
    #[arg(long, default_value_t = 1)]
    connections: u32,
    /// Slots in use on each connection [default: as many as the workload needs]
    #[arg(long)]
    depth: Option<u32>,
}

#[derive(Debug, Args)]
pub struct LoadArgs {
    /// The server's address and port
    #[arg(long)]
    pub server: SocketAddr,
    /// The file, or for getattr, lookup, readdir and open_read_close the directory
    #[arg(long)]
    pub path: String,
    /// The workload
    #[arg(long)]
    pub work: Kind,
    /// Connections, each with a thread of its own
    #[arg(long, default_value_t = 1)]
    pub connections: u32,
    /// Share one session among all connections, like Linux's nconnect; for sequential_read and random_read_4k
    #[arg(long)]
    pub one_client: bool,
    /// Slots in use on each connection [default: as many as the workload needs]
    #[arg(long)]
    pub depth: Option<u32>,
    /// Duration of the run
    #[arg(long, default_value_t = 5.0)]
    pub seconds: f64,
    /// Process ID of a local server, to report its CPU time as well
    #[arg(long)]
    pub server_pid: Option<u32>,
}

fn parse_workload(name: &str) -> Result<String, String> {
    <Kind as ValueEnum>::from_str(name, false).map(|kind| kind.name().into())
}

impl Common {
    fn plan(&self, only: &[Name]) -> suites::Plan {
        let compare = compare::Options {
            rounds: if self.quick { 1 } else { 3 },
            time: Duration::from_millis(if self.quick { 300 } else { 1500 }),
            workloads: Kind::ALL.to_vec(),
            connections: 1,
            depth: None,
            quick: self.quick,
            skip_ganesha: self.skip_ganesha,
        };
        suites::Plan { only: only.to_vec(), out: self.out.clone(), targets_only: false, compare }
    }

    /// Returns a plan for only those measurements that have targets.
    pub fn targets(&self) -> suites::Plan {
        suites::Plan { targets_only: true, ..self.plan(&[Name::Latency, Name::Clients, Name::Entries]) }
    }
}

impl AllArgs {
    /// Returns the plan that the arguments select.
    pub fn plan(&self) -> suites::Plan {
        self.common.plan(&self.only)
    }
}

impl ScaleArgs {
    /// Returns the plan that the arguments select.
    pub fn plan(&self) -> suites::Plan {
        self.common.plan(&self.only)
    }
}

impl CompareArgs {
    /// Returns the plan that the arguments select.
    ///
    /// # Errors
    /// Fails if `--seconds` is not a valid duration or a workload is unknown.
    pub fn plan(&self) -> Result<suites::Plan> {
        let mut plan = self.common.plan(&self.only);
        let workloads = self.works.iter().map(|name| <Kind as ValueEnum>::from_str(name, false));
        let options = &mut plan.compare;
        options.workloads = workloads.collect::<Result<_, _>>().map_err(anyhow::Error::msg)?;
        options.rounds = self.rounds.unwrap_or(options.rounds).max(1);
        if let Some(seconds) = self.seconds {
            options.time = Duration::try_from_secs_f64(seconds)?;
        }
        (options.connections, options.depth) = (self.connections.max(1), self.depth);
        Ok(plan)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_are_shorthands_for_parts_of_the_report() {
        let parse = |line: &str| Cli::try_parse_from(line.split(' ')).expect(line).command;
        let Command::All(all) = parse("forebay-benches all") else { panic!("wrong subcommand") };
        assert_eq!(all.plan().only, Name::ALL);
        let Command::Compare(compare) = parse("forebay-benches compare --works lookup --seconds 0.5 --quick") else {
            panic!("wrong subcommand")
        };
        let plan = compare.plan().unwrap();
        assert_eq!((plan.compare.workloads, plan.compare.rounds), (vec![Kind::Lookup], 1));
        assert_eq!((plan.compare.time, plan.only), (Duration::from_millis(500), Name::COMPARE.to_vec()));
        let error = Cli::try_parse_from(["forebay-benches", "all", "--only", "speed"]).unwrap_err().to_string();
        assert!(error.contains("latency") && error.contains("entries"), "{error}");
    }
}
