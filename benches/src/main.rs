//! A load generator for NFSv4.1 servers, and the benchmarks built on it.
//!
//! It starts the servers, applies the load and reports the results. `README.md` explains how to interpret them.

mod cached;
mod cli;
mod client;
mod cluster;
mod compare;
mod day;
mod distance;
mod echo;
mod encrypted;
mod engine;
mod exports;
mod figures;
mod fio;
mod full;
mod handles;
mod idle;
mod load;
mod loopback;
mod memory;
mod multiplexer;
mod operations;
mod pattern;
mod peer;
mod process;
mod raft;
mod report;
mod scale;
mod schedule;
mod server_metrics;
mod servers;
mod slow_source;
mod store;
mod suites;
mod summary;
mod traffic;
mod tree;
mod wire;
mod workloads;

use std::time::Duration;

use anyhow::Result;
use clap::Parser;
use cli::{Cli, Command, LoadArgs};

/// The daemon's allocator, because the cost of allocating chunks is part of what is measured.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> Result<()> {
    let cli = Cli::parse();
    process::clean_up_on_signals(matches!(cli.command, Command::FarmDay(_)));
    match cli.command {
        Command::All(args) => suites::run(&args.plan()),
        Command::Compare(args) => suites::run(&args.plan()?),
        Command::Scale(args) => suites::run(&args.plan()),
        Command::Targets(args) => suites::run(&args.targets()),
        Command::Load(args) => load(&args),
        Command::Cached { quick, only, minutes } => cached::run(quick, &only, minutes),
        Command::Memory { files } => memory::run(files),
        Command::SlowSource { seconds, readers } => slow_source::run(Duration::try_from_secs_f64(seconds)?, readers),
        Command::Distance(options) => distance::run(&options),
        Command::Applications(options) => distance::applications::run(&options),
        Command::RoundTrips(options) => distance::round_trips::run(&options),
        Command::Farm(options) => distance::farm::run(&options),
        Command::FarmDay(options) => day::run(&options),
        Command::Figures(options) => figures::run(&options),
        Command::Full(options) => full::run(&options),
        Command::Store(options) => store::run(&options),
        Command::Handles { files } => handles::run(files),
        Command::Exports { count } => exports::run(count.into()),
        Command::Idle { clients } => idle::run(clients),
        Command::Raft { directory, seconds, handles } => {
            raft::run(directory, Duration::try_from_secs_f64(seconds)?, handles)
        }
        Command::Peer { connections, depth, seconds, rounds } => {
            let time = Duration::try_from_secs_f64(seconds)?;
            peer::run(&peer::Plan { time, connections, depth: depth.max(1), rounds })
        }
        Command::Cluster { files, rounds } => cluster::run(files, rounds),
        Command::Encrypted { seconds, rounds } => encrypted::run(Duration::try_from_secs_f64(seconds)?, rounds),
        Command::PeerNode { way, home } => peer::node(way, &home),
        Command::KnownFiles { files } => scale::entries::process(files),
    }
}

fn load(args: &LoadArgs) -> Result<()> {
    let measured = load::run(&load::Plan {
        connections: args.connections.max(1),
        is_one_client: args.one_client,
        depth: args.depth,
        verify: false,
        pids: args.server_pid.into_iter().collect(),
        ..load::Plan::new(args.server, &args.path, args.work, Duration::try_from_secs_f64(args.seconds)?)
    })?;
    let unit = args.work.unit();
    let busy = measured.client_cpu_s / measured.elapsed.as_secs_f64();
    println!("{:.0} {unit}/s", measured.units_per_s);
    println!("{:.0} bytes/s ({})", measured.bytes_per_s, report::rate(measured.bytes_per_s));
    for (name, quantile) in [("p50", 0.5), ("p99", 0.99)] {
        println!("{name} {:.1} µs", measured.latency.value_at_quantile(quantile) as f64 / 1000.0);
    }
    let format_cpu = |cpu: f64| match measured.bytes {
        0 => format!("{:.3} s per 100,000 {unit}", cpu / measured.units as f64 * compare::CPU_UNIT_OPS),
        bytes => format!(
            "{:.3} s per GiB, {:.3} s per 100,000 {unit}",
            cpu / bytes as f64 * compare::GIB,
            cpu / measured.units as f64 * compare::CPU_UNIT_OPS
        ),
    };
    println!("generator CPU {busy:.2} cores: {}", format_cpu(measured.client_cpu_s));
    if let Some(cpu) = measured.server_cpu_s {
        println!("server CPU {:.2} cores: {}", cpu / measured.elapsed.as_secs_f64(), format_cpu(cpu));
    }
    println!("{} slots in use on each of {} connections", measured.depth, args.connections.max(1));
    Ok(())
}
