//! Compares Forebay with NFS-Ganesha and with the loopback TCP limit, using the same load and files. Each round
//! measures every server once.
//!
//! A result is the median over rounds. A ratio is the median of the per-round ratios, so that a disturbance longer than
//! a round affects both sides equally. [`cold`] and [`failover`] cover cold reads and server failures.

pub mod cold;
pub mod failover;
mod rounds;
mod sides;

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
    works::Kind,
};
use rounds::{Results, Round, sample, summarise};
use sides::{Side, Sides};

/// The number of bytes per which CPU time is reported.
pub const GIB: f64 = (1_u64 << 30) as f64;
/// The number of operations or entries per which CPU time is reported.
pub const MANY: f64 = 100_000.0;
/// CPU utilization above which the load generator counts as the bottleneck.
const FULL: f64 = 0.9;

/// The options of a comparison.
#[derive(Clone, Debug)]
pub struct Options {
    /// Measurements per server and workload.
    pub rounds: u32,
    /// Each measurement's time.
    pub time: Duration,
    pub works: Vec<Kind>,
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
    let mut part = Part::new("compare", "Beside NFS-Ganesha: everything in memory", options.quick);
    let tree = Tree::generate(if options.quick { Sizes::QUICK } else { Sizes::FULL })?;
    progress("compare: starting servers");
    let sides = Sides::start(tree.path(), None, options.skip_ganesha)?;
    let loopback = Loopback::find();
    let (mut all, mut panels) = (Vec::new(), Vec::new());
    for &work in &options.works {
        progress(&format!("compare: {}", work.name()));
        let results = measure(options, work, &sides, &loopback)?;
        panels.push(panel(work, &results, &sides));
        all.push((work.name(), results));
    }
    let title = "Rates; longer is faster".into();
    part.charts = vec![Chart { name: "compare".into(), title, columns: 2, panels }];
    part.tables = vec![rates(&all, &sides), details(&all, &sides)];
    part.how = how(options, &tree, &sides, &loopback, &all);
    part.figures = serde_json::to_value(all.into_iter().collect::<BTreeMap<_, _>>())?;
    Ok(part)
}

fn measure(options: &Options, work: Kind, sides: &Sides, loopback: &Loopback) -> Result<Results> {
    let (mut rounds, mut failures, mut depth) = (Vec::new(), BTreeMap::new(), 0);
    for number in 0..options.rounds {
        let mut round = Round::default();
        for side in &sides.all {
            if failures.contains_key(side.key) {
                continue;
            }
            let plan = Plan {
                servers: side.addresses(number as usize),
                connections: options.connections,
                depth: options.depth,
                pids: side.pids(),
                ..Plan::new(side.servers[0].address, tree::path_of(work), work, options.time)
            };
            match load::run(&plan) {
                Ok(measured) => {
                    depth = measured.depth;
                    round.sides.insert(side.key, sample(work, options.connections, &measured));
                }
                // Another server's failure is a result, whereas Forebay's is an error.
                Err(error) if side.is_other() => {
                    eprintln!("{}: {error:#}", side.label);
                    failures.insert(side.key, format!("{error:#}"));
                }
                Err(error) => return Err(error.context(format!("{}; its log ends:\n{}", side.label, side.log()))),
            }
        }
        if work.counts_bytes() {
            round.loopback = Some(loopback.measure(options.connections, options.time)?);
        }
        rounds.push(round);
    }
    summarise(work, depth, rounds, failures).context("no round")
}

fn panel(work: Kind, results: &Results, sides: &Sides) -> Panel {
    let bar = |side: &Side| {
        let value = results.sides.get(side.key).map(|figures| figures.rate);
        let text = value.map_or_else(|| "failed; see the report".into(), |value| results.words(value));
        Bar { label: side.label.into(), hue: side.hue, value, text }
    };
    let limit = results.loopback.map(|value| {
        let label = "plain TCP".into();
        Bar { label, hue: Hue::Limit, value: Some(value), text: rate(value) }
    });
    let bars = sides.all.iter().map(bar).chain(limit).collect();
    Panel::Bars(Bars { title: work.title().into(), bars })
}

fn rates(all: &[(&str, Results)], sides: &Sides) -> Table {
    let labels = sides.all.iter().map(|side| side.label);
    let columns: Vec<&str> = std::iter::once("work").chain(labels).chain(["plain TCP"]).collect();
    let mut table = Table::new("Rates, and how many times Ganesha's on local files", &columns);
    for (work, results) in all {
        let cell = |side: &Side| {
            let Some(figures) = results.sides.get(side.key) else { return "failed".into() };
            let over = figures.ratio.filter(|_| side.key != sides::REFERENCE);
            let over = over.map(|over| format!(" ({})", ratio(over))).unwrap_or_default();
            format!("{}{over}", results.words(figures.rate))
        };
        let limit = results.loopback.map_or_else(|| "–".into(), rate);
        table.row(std::iter::once((*work).to_owned()).chain(sides.all.iter().map(cell)).chain([limit]));
    }
    table
}

fn details(all: &[(&str, Results)], sides: &Sides) -> Table {
    let columns = ["work", "server", "p50 µs", "p99 µs", "server CPU", "client CPU", "client busy", "of plain TCP"];
    let mut table = Table::new("Times of operations, and processor seconds per GiB or per 100,000", &columns);
    for (work, results) in all {
        for side in &sides.all {
            let Some(figures) = results.sides.get(side.key) else { continue };
            let share = figures.share.map_or_else(|| "–".into(), amount);
            let figures = [figures.p50_us, figures.p99_us, figures.server_cpu, figures.client_cpu, figures.client_busy];
            let cells = [(*work).to_owned(), side.label.to_owned()].into_iter().chain(figures.map(amount));
            table.row(cells.chain([share]));
        }
    }
    table
}

fn how(options: &Options, tree: &Tree, sides: &Sides, loopback: &Loopback, all: &[(&str, Results)]) -> Vec<String> {
    let mut how = vec![
        format!(
            "{} rounds of {:.1} s each for every server and work, {} connection(s); medians, and medians of each round's own ratios. \
             All servers run all the time, one is measured. Files are {}.",
            options.rounds,
            options.time.as_secs_f64(),
            options.connections,
            tree.place
        ),
        "“Local files” have the tree themselves. The others reach it through a further server (the source): Forebay keeps what was read, \
         Ganesha's PROXY_V4 asks for data each time. The cluster is entered through another node each round."
            .into(),
        format!("Plain TCP over loopback, measured with {}, is what a server could do at most with one stream.", loopback.name()),
    ];
    how.extend(sides.notes.iter().cloned());
    let mut busy = BTreeSet::new();
    for (work, results) in all {
        for (key, why) in &results.failures {
            how.push(format!("{work}: {} failed: {why}", sides.label(key)));
        }
        if results.sides.values().any(|figures| figures.client_busy > FULL) {
            busy.insert(*work);
        }
    }
    if !busy.is_empty() {
        let works = busy.into_iter().collect::<Vec<_>>().join(", ");
        how.push(format!(
            "The load generator had no time left in {works}: the quickest servers may do more. Try more --connections."
        ));
    }
    how
}
