//! The command line.

use std::{net::SocketAddr, path::PathBuf, time::Duration};

use anyhow::Result;
use clap::{Args, Parser, Subcommand, ValueEnum};

use crate::{cached, compare, distance, peer, report::Name, simulation, suites, workloads::Kind};

const EXAMPLES: &str = "\
Examples:
  forebay-benches all                              everything that the report has, about ten minutes
  forebay-benches all --only latency,clients       some of it
  forebay-benches compare --works getattr,lookup   some works, beside NFS-Ganesha
  forebay-benches targets                          what Forebay is held to, reached or not
  forebay-benches all --quick                      does it all work? No figures to quote";

/// Measures NFSv4.1 servers.
#[derive(Debug, Parser)]
#[command(version, after_help = EXAMPLES)]
pub struct Cli {
    #[command(subcommand)]
    pub command: Command,
}

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Everything below that goes into the report: tables, pictures, JSON.
    All(AllArgs),
    /// Forebay beside NFS-Ganesha on this machine: running, with a cold source, and when a server is killed.
    Compare(CompareArgs),
    /// Forebay with more connections, clients, processors, nodes, files.
    Scale(ScaleArgs),
    /// What Forebay is held to: latency under load, fairness, memory for each file.
    Targets(Common),
    /// The measurements that other systems are known by.
    Published(Common),
    /// The load alone, against any NFSv4.1 server. `sequential_write` writes over the file!
    Load(LoadArgs),
    /// Forebay as a cache: cold, warm and restarted, source calls for a tree of small files, and what its tiers reach.
    Cached {
        /// Small files and short runs, to see whether it all works
        #[arg(long)]
        quick: bool,
        /// What to measure
        #[arg(long, value_delimiter = ',', default_values = cached::ALL)]
        only: Vec<String>,
        /// How long memory is watched
        #[arg(long, default_value_t = 0.5)]
        minutes: f64,
    },
    /// Forebay's memory, idle and for each open file.
    Memory {
        /// Files to open.
        #[arg(long, default_value_t = 10_000)]
        files: usize,
    },
    /// What clients that do nothing cost a cluster of three.
    Idle {
        /// Clients to mount as
        #[arg(long, default_value_t = 300)]
        clients: usize,
    },
    /// A fleet of hundreds in virtual time: what its nodes say to each other, the leader's load, what happens when a third goes.
    Fleet(simulation::Options),
    /// The replicated plane: three nodes in this process, each with its log on the disk.
    Raft {
        /// Where the nodes' directories are: the disk that is measured [default: the system's temporary directory]
        #[arg(long)]
        directory: Option<PathBuf>,
        /// How long each measurement takes
        #[arg(long, default_value_t = 5.0)]
        seconds: f64,
        /// Handles to register, for memory, restart and a newcomer; 0: none
        #[arg(long, default_value_t = 1_000_000)]
        handles: u64,
    },
    /// Chunks from another node's memory, with TLS and without.
    Peer {
        /// Connections
        #[arg(long, default_value_t = 1)]
        connections: usize,
        /// Requests under way
        #[arg(long, default_value_t = 8)]
        depth: usize,
        /// Seconds of each measurement
        #[arg(long, default_value_t = 3.0)]
        seconds: f64,
        /// Measurements of each kind
        #[arg(long, default_value_t = 5)]
        rounds: usize,
    },
    /// A cluster of three: bytes of this node beside bytes of others.
    Cluster {
        /// Files of 32 MiB.
        #[arg(long, default_value_t = 24)]
        files: usize,
        /// Times that each is read.
        #[arg(long, default_value_t = 6)]
        rounds: usize,
    },
    /// Real jobs behind a distant source, through no cache, knfsd and Forebay. All of it takes two hours.
    Distance(distance::Options),
    /// Cold readers of a source that delivers 1, 4 and 40 MB/s, through one node and through three.
    SlowSource {
        /// Duration of each of the six runs.
        #[arg(long, default_value_t = 180.0)]
        seconds: f64,
        #[arg(long, default_value_t = 120)]
        readers: usize,
    },
    /// The handle table and the backup of a cluster, before and after files are created and removed.
    Handles {
        #[arg(long, default_value_t = 1_000_000)]
        files: usize,
    },
    /// A client that encrypts beside one that does not.
    Encrypted {
        /// How long each measurement takes
        #[arg(long, default_value_t = 2.0)]
        seconds: f64,
        /// Measurements of each kind
        #[arg(long, default_value_t = 5)]
        rounds: usize,
    },
    /// Ways to put bytes on a socket, with copies and without.
    Sending {
        /// How long each measurement takes
        #[arg(long, default_value_t = 0.5)]
        seconds: f64,
        /// Measurements of each way and size
        #[arg(long, default_value_t = 5)]
        rounds: usize,
    },
    /// The other end of `peer`.
    #[command(hide = true)]
    PeerNode {
        #[arg(long)]
        way: peer::Transport,
        #[arg(long)]
        home: PathBuf,
    },
    /// A process that comes to know many files, for `scale`.
    #[command(hide = true)]
    KnownFiles {
        #[arg(long)]
        files: u64,
    },
}

/// What all parts of the report have in common.
#[derive(Clone, Debug, Args)]
pub struct Common {
    /// Small files and short runs, to see whether it all works
    #[arg(long)]
    quick: bool,
    /// Where results and the report go; parts that were measured before stay in it
    #[arg(long, default_value = "bench-results")]
    out: PathBuf,
    /// Measure Forebay alone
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
    /// Measurements of each server for each work [default: 3, or 1 with --quick]
    #[arg(long)]
    rounds: Option<u32>,
    /// Seconds of each measurement [default: 1.5, or 0.3 with --quick]
    #[arg(long)]
    seconds: Option<f64>,
    /// The works that running servers are measured with
    #[arg(long, value_delimiter = ',', default_values_t = Kind::ALL.map(Kind::name).map(String::from), value_parser = parse_workload)]
    works: Vec<String>,
    /// Connections, each with a session and a thread of its own
    #[arg(long, default_value_t = 1)]
    connections: u32,
    /// Slots in use on each connection [default: as many as the work needs]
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
    /// What to do
    #[arg(long)]
    pub work: Kind,
    /// Connections, each with a thread of its own
    #[arg(long, default_value_t = 1)]
    pub connections: u32,
    /// They are one client's and share its session, as with Linux' nconnect; for sequential_read and random_read_4k
    #[arg(long)]
    pub one_client: bool,
    /// Slots in use on each connection [default: as many as the work needs]
    #[arg(long)]
    pub depth: Option<u32>,
    /// How long
    #[arg(long, default_value_t = 5.0)]
    pub seconds: f64,
    /// The server's process on this machine, to tell what it uses too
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

    /// Returns a plan for the `published` part.
    pub fn published(&self) -> suites::Plan {
        self.plan(&[Name::Published])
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
