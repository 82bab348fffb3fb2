//! Compares Forebay with NFS-Ganesha and with the loopback TCP limit, using the same load and files. Each round
//! measures every server once.
//!
//! A result is the median over rounds. A ratio is the median of the per-round ratios, so that a disturbance longer than
//! a round affects both sides equally. [`cold`] and [`failover`] cover cold reads and server failures.

mod candidates;
pub mod cold;
pub mod failover;
mod rounds;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use anyhow::{Context, Result};

use crate::{
    load::{self, Plan},
    loopback::Loopback,
    report::{Bar, Bars, Chart, Hue, Panel, Part, Table, amount, progress, rate, ratio},
    tree::{self, Sizes, Tree},
    workloads::Kind,
};
use candidates::{Candidate, Candidates};
use rounds::{Results, Round, sample, summarise};

/// The number of bytes per which CPU time is reported.
pub const GIB: f64 = (1_u64 << 30) as f64;
/// The number of operations or entries per which CPU time is reported.
pub const CPU_UNIT_OPS: f64 = 100_000.0;
/// CPU utilization above which the load generator counts as the bottleneck.
const SATURATED: f64 = 0.9;

/// The options of a comparison.
#[derive(Clone, Debug)]
pub struct Options {
    /// Measurements per server and workload.
    pub rounds: u32,
    /// Each measurement's time.
    pub time: Duration,
    pub workloads: Vec<Kind>,
    /// Connections of the load generator.
    pub connections: u32,
    /// Slots per connection. `None` uses the workload's default.
    pub depth: Option<u32>,
    /// Use small files.
    pub quick: bool,
    /// Measure only Forebay.
    pub skip_ganesha: bool,
}

/// Measures every workload on every server.
///
/// # Errors
/// Fails if a server does not start or a Forebay operation fails. Other servers' failures appear in the report.
pub fn run(options: &Options) -> Result<Part> {
    let mut part = Part::new("compare", "Comparison with NFS-Ganesha: all data in memory", options.quick);
    let tree = Tree::generate(if options.quick { Sizes::QUICK } else { Sizes::FULL })?;
    progress("compare: starting servers");
    let candidates = Candidates::start(tree.path(), None, options.skip_ganesha)?;
    let loopback = Loopback::find();
    let (mut all, mut panels) = (Vec::new(), Vec::new());
    for &workload in &options.workloads {
        progress(&format!("compare: {}", workload.name()));
        let results = measure(options, workload, &candidates, &loopback)?;
        panels.push(panel(workload, &results, &candidates));
        all.push((workload.name(), results));
    }
    let title = "Throughput; longer is faster".into();
    part.charts = vec![Chart { name: "compare".into(), title, columns: 2, panels }];
    part.tables = vec![rates(&all, &candidates), details(&all, &candidates)];
    part.how = method_notes(options, &tree, &candidates, &loopback, &all);
    part.figures = serde_json::to_value(all.into_iter().collect::<BTreeMap<_, _>>())?;
    Ok(part)
}

fn measure(options: &Options, workload: Kind, candidates: &Candidates, loopback: &Loopback) -> Result<Results> {
    let (mut rounds, mut failures, mut depth) = (Vec::new(), BTreeMap::new(), 0);
    for number in 0..options.rounds {
        let mut round = Round::default();
        for candidate in &candidates.all {
            if failures.contains_key(candidate.key) {
                continue;
            }
            let plan = Plan {
                servers: candidate.addresses(number as usize),
                connections: options.connections,
                depth: options.depth,
                pids: candidate.pids(),
                ..Plan::new(candidate.servers[0].address, tree::path_of(workload), workload, options.time)
            };
            match load::run(&plan) {
                Ok(measured) => {
                    depth = measured.depth;
                    round.sides.insert(candidate.key, sample(workload, options.connections, &measured));
                }
                // Another server's failure is a result, whereas Forebay's is an error.
                Err(error) if candidate.is_third_party() => {
                    eprintln!("{}: {error:#}", candidate.label);
                    failures.insert(candidate.key, format!("{error:#}"));
                }
                Err(error) => {
                    return Err(error.context(format!("{}; its log ends:\n{}", candidate.label, candidate.log())));
                }
            }
        }
        if workload.counts_bytes() {
            round.loopback = Some(loopback.measure(options.connections, options.time)?);
        }
        rounds.push(round);
    }
    summarise(workload, depth, rounds, failures).context("no round was measured")
}

fn panel(workload: Kind, results: &Results, candidates: &Candidates) -> Panel {
    let bar = |candidate: &Candidate| {
        let value = results.sides.get(candidate.key).map(|stats| stats.rate);
        let text = value.map_or_else(|| "failed; see the report".into(), |value| results.format_rate(value));
        Bar { label: candidate.label.into(), hue: candidate.hue, value, text }
    };
    let limit = results.loopback.map(|value| {
        let label = "plain TCP".into();
        Bar { label, hue: Hue::Limit, value: Some(value), text: rate(value) }
    });
    let bars = candidates.all.iter().map(bar).chain(limit).collect();
    Panel::Bars(Bars { title: workload.title().into(), bars })
}

fn rates(all: &[(&str, Results)], candidates: &Candidates) -> Table {
    let labels = candidates.all.iter().map(|candidate| candidate.label);
    let columns: Vec<&str> = std::iter::once("work").chain(labels).chain(["plain TCP"]).collect();
    let mut table = Table::new("Throughput, and its ratio to Ganesha on local files", &columns);
    for (workload, results) in all {
        let cell = |candidate: &Candidate| {
            let Some(stats) = results.sides.get(candidate.key) else { return "failed".into() };
            let speedup = stats.ratio.filter(|_| candidate.key != candidates::REFERENCE);
            let speedup = speedup.map(|speedup| format!(" ({})", ratio(speedup))).unwrap_or_default();
            format!("{}{speedup}", results.format_rate(stats.rate))
        };
        let limit = results.loopback.map_or_else(|| "–".into(), rate);
        table.row(std::iter::once((*workload).to_owned()).chain(candidates.all.iter().map(cell)).chain([limit]));
    }
    table
}

fn details(all: &[(&str, Results)], candidates: &Candidates) -> Table {
    let columns = ["work", "server", "p50 µs", "p99 µs", "server CPU", "client CPU", "client busy", "of plain TCP"];
    let mut table = Table::new("Latency, and CPU seconds per GiB or per 100,000 operations", &columns);
    for (workload, results) in all {
        for candidate in &candidates.all {
            let Some(stats) = results.sides.get(candidate.key) else { continue };
            let share = stats.share.map_or_else(|| "–".into(), amount);
            let stats = [stats.p50_us, stats.p99_us, stats.server_cpu, stats.client_cpu, stats.client_busy];
            let cells = [(*workload).to_owned(), candidate.label.to_owned()].into_iter().chain(stats.map(amount));
            table.row(cells.chain([share]));
        }
    }
    table
}

fn method_notes(
    options: &Options,
    tree: &Tree,
    candidates: &Candidates,
    loopback: &Loopback,
    all: &[(&str, Results)],
) -> Vec<String> {
    let mut notes = vec![
        format!(
            "{} rounds of {:.1} s for each server and workload, {} connection(s). Values are medians; ratios are \
             medians of the per-round ratios. All servers stay running while one is measured. Files are {}.",
            options.rounds,
            options.time.as_secs_f64(),
            options.connections,
            tree.location
        ),
        "“Local files” servers export the tree directly. The others reach it through another server, the source: \
         Forebay caches the data, while Ganesha's PROXY_V4 forwards every READ. Each round connects to a different \
         node of the cluster."
            .into(),
        format!("Plain TCP is one connection over loopback, measured with {}.", loopback.name()),
    ];
    notes.extend(candidates.notes.iter().cloned());
    let mut busy = BTreeSet::new();
    for (workload, results) in all {
        for key in results.failures.keys() {
            let server = candidates.label(key);
            notes.push(format!(
                "{server} returned an error or a wrong result in `{workload}`. `compare.json` has the details."
            ));
        }
        if results.sides.values().any(|stats| stats.client_busy > SATURATED) {
            busy.insert(*workload);
        }
    }
    if !busy.is_empty() {
        let names = busy.into_iter().collect::<Vec<_>>().join(", ");
        notes.push(format!(
            "The load generator was CPU-bound in {names}, so the fastest servers may be understated. Try more \
             --connections."
        ));
    }
    notes
}
