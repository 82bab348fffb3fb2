//! Measures the latency of cached reads as a node's load grows.
//!
//! The load is open-loop, and latency counts from each read's due time. A stall is therefore charged to every read that
//! was due during it, not only to the one in flight.
//!
//! The machine's speed varies, so the peak rate is measured again before each round that is checked against the target.
//! An echo server under the same load shows the best that any server can do here.

use std::{path::Path, time::Duration};

use anyhow::{Context, Result};
use serde::Serialize;

use super::{FILE, path};
use crate::{
    echo::Echo,
    engine::Totals,
    load::Plan,
    multiplexer::{Multiplexer, Outcome},
    process::{CpuPartition, Scratch},
    report::{Axis, Chart, Hue, Line, Lines, Panel, Part, Table, Target, amount, progress},
    schedule::{Arrivals, Schedule},
    servers::{CacheSetup, Server},
    summary::median,
    tree::write_file,
    workloads::Kind,
};

const FILE_BYTES: u64 = 64 << 20;
const CONNECTIONS: u32 = 8;
const DEPTH: u32 = 8;
/// Approximate size of a COMPOUND with a 4 KiB READ. `REPLY_BYTES` is that of its reply.
const REQUEST_BYTES: usize = 200;
const REPLY_BYTES: usize = 4096 + 150;
/// The fraction of the peak rate at which the target applies.
const TARGET_LOAD: f64 = 0.7;
/// Target for p99 divided by p50.
const SPREAD_MAX: f64 = 3.0;
/// Alternative target: p99 divided by the echo server's p99.
const OVER_ECHO_MAX: f64 = 1.2;
/// Maximum fraction of reads that may find all slots busy.
const BLOCKED_MAX: f64 = 0.01;
/// Maximum fraction of a latency that may be the generator's own lag.
const LAG_MAX: f64 = 0.5;
/// Measurements at the target's load.
const ROUNDS: usize = 5;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum ServerKind {
    Node,
    Echo,
}

#[derive(Clone, Copy, Debug, Serialize)]
struct Step {
    /// Whether the node or the echo server was measured.
    whom: ServerKind,
    load: f64,
    random: bool,
    per_second: f64,
    p50_us: f64,
    p99_us: f64,
    /// The generator's own lag between due time and sending.
    late_p50_us: f64,
    late_p99_us: f64,
    /// Fraction of reads that were delayed because all slots were busy.
    held_up: f64,
}

/// Finds the peak rate, then measures at fractions of it.
///
/// # Errors
/// Fails if a node does not start or an operation fails.
pub fn run(quick: bool, only_target: bool) -> Result<Part> {
    let mut part = Part::new("latency", "Latency of cached reads under load", quick);
    let tree = Scratch::new(Path::new("/dev/shm"))?;
    write_file(&tree.path().join(FILE), FILE_BYTES)?;
    std::thread::sleep(Duration::from_millis(2500));
    let partition = CpuPartition::for_servers()?;
    let source = Server::forebay(tree.path())?;
    let cache = Server::cache(&CacheSetup { source: source.address, ram: "512MiB", store: None, options: "" })?;
    let time = if quick { Duration::from_millis(300) } else { Duration::from_secs(2) };
    let plan = Plan {
        connections: CONNECTIONS,
        depth: Some(DEPTH),
        verify: false,
        ..Plan::new(cache.address, path(), Kind::RandomRead, time)
    };
    let mut echo = Echo::start(CONNECTIONS, DEPTH, REQUEST_BYTES, REPLY_BYTES)?;
    let is_partitioned = partition.pin_load()?;
    let mut multiplexer = Multiplexer::connect(&plan)?;
    let mut node = |time, schedule| multiplexer.run(CONNECTIONS as usize, time, schedule);
    progress("latency: the peak");
    node(time, None)?;
    let peaks = (0..3).map(|_| Ok(rate(&node(time / 2, None)?.totals))).collect::<Result<Vec<_>>>()?;
    let peak = median(peaks).context("no peak")?;
    let mut steps = Vec::new();
    for load in [0.1, 0.3, 0.5, 0.8, 0.9].into_iter().filter(|_| !quick && !only_target) {
        progress(&format!("latency: {:.0} % of {} reads/s", load * 100.0, amount(peak)));
        steps.push(node_step(load, Arrivals::Constant, &node(time, Some(schedule(Arrivals::Constant, peak * load)))?));
    }
    let mut rounds = Rounds::default();
    for round in 1..=if quick { 1 } else { ROUNDS } {
        progress(&format!("latency: {:.0} % of the peak, measurement {round} of {ROUNDS}", TARGET_LOAD * 100.0));
        for (arrivals, results) in [(Arrivals::Constant, &mut rounds.even), (Arrivals::Poisson, &mut rounds.random)] {
            let due = schedule(arrivals, rate(&node(time / 2, None)?.totals) * TARGET_LOAD);
            results.push(node_step(TARGET_LOAD, arrivals, &node(time, Some(due))?));
        }
        let due = schedule(Arrivals::Constant, rate(&echo.run(time / 2, None)?) * TARGET_LOAD);
        rounds.echo.push(Step::new(ServerKind::Echo, TARGET_LOAD, Arrivals::Constant, &echo.run(time, Some(due))?));
    }
    multiplexer.close()?;
    steps.push(median_round(&rounds.even).context("no round")?);
    steps.sort_by(|a, b| a.load.total_cmp(&b.load));
    steps.extend([&rounds.random, &rounds.echo].into_iter().filter_map(|results| median_round(results)));
    check_target(&mut part, &rounds);
    render(&mut part, &steps, peak, is_partitioned);
    part.figures = serde_json::json!({ "peak_per_second": peak, "steps": steps, "target": rounds });
    Ok(part)
}

/// The interleaved measurements at the target load.
#[derive(Debug, Default, Serialize)]
struct Rounds {
    even: Vec<Step>,
    random: Vec<Step>,
    echo: Vec<Step>,
}

fn schedule(arrivals: Arrivals, per_second: f64) -> Schedule {
    Schedule::new(arrivals, per_second, 7)
}

fn rate(totals: &Totals) -> f64 {
    totals.units as f64 / totals.elapsed.as_secs_f64()
}

fn quantile_us(histogram: &hdrhistogram::Histogram<u64>, quantile: f64) -> f64 {
    histogram.value_at_quantile(quantile) as f64 / 1e3
}

impl Step {
    fn new(server: ServerKind, load: f64, arrivals: Arrivals, totals: &Totals) -> Self {
        Self {
            whom: server,
            load,
            random: arrivals == Arrivals::Poisson,
            per_second: rate(totals),
            p50_us: quantile_us(&totals.latency, 0.5),
            p99_us: quantile_us(&totals.latency, 0.99),
            late_p50_us: 0.0,
            late_p99_us: 0.0,
            held_up: 0.0,
        }
    }
}

fn node_step(load: f64, arrivals: Arrivals, outcome: &Outcome) -> Step {
    Step {
        late_p50_us: quantile_us(&outcome.lag, 0.5),
        late_p99_us: quantile_us(&outcome.lag, 0.99),
        held_up: outcome.blocked as f64 / outcome.totals.units.max(1) as f64,
        ..Step::new(ServerKind::Node, load, arrivals, &outcome.totals)
    }
}

/// Returns the round with the median ratio of p99 to p50.
fn median_round(rounds: &[Step]) -> Option<Step> {
    let mut sorted = rounds.to_vec();
    sorted.sort_by(|a, b| spread(a).total_cmp(&spread(b)));
    sorted.get(sorted.len() / 2).copied()
}

/// Returns the lowest ratio of p99 to p50.
fn lowest_spread(rounds: &[Step]) -> f64 {
    rounds.iter().map(spread).fold(f64::INFINITY, f64::min)
}

fn spread(step: &Step) -> f64 {
    step.p99_us / step.p50_us
}

/// Returns whether the target is met, or `None` if the result is inconclusive because the generator lagged too much or
/// the echo server also misses it.
///
/// Generator lag inflates p50, which improves the ratio, and p99, which worsens it.
fn verdict(step: &Step, echo: &Step) -> Option<bool> {
    if step.p99_us <= echo.p99_us * OVER_ECHO_MAX && step.held_up < BLOCKED_MAX {
        return Some(true);
    }
    let is_reached = spread(step) <= SPREAD_MAX && step.held_up < BLOCKED_MAX;
    let (lag, latency) = if is_reached { (step.late_p50_us, step.p50_us) } else { (step.late_p99_us, step.p99_us) };
    let is_possible = is_reached || spread(echo) <= SPREAD_MAX;
    (lag < latency * LAG_MAX && is_possible).then_some(is_reached)
}

fn check_target(part: &mut Part, rounds: &Rounds) {
    let medians = (median_round(&rounds.even), median_round(&rounds.random), median_round(&rounds.echo));
    let (Some(even), Some(random), Some(echo)) = medians else { return };
    let mut measured = format!(
        "{:.1}: {} and {} µs; {:.1} with Poisson arrivals; {:.1} for a TCP echo server: {} and {} µs. In the least \
         noisy of {} measurements: {:.1}, {:.1} and {:.1}",
        spread(&even),
        amount(even.p50_us),
        amount(even.p99_us),
        spread(&random),
        spread(&echo),
        amount(echo.p50_us),
        amount(echo.p99_us),
        rounds.even.len(),
        lowest_spread(&rounds.even),
        lowest_spread(&rounds.random),
        lowest_spread(&rounds.echo),
    );
    let reached = verdict(&even, &echo);
    if reached.is_none() {
        measured.insert_str(0, "this machine is too noisy for a result; ");
    }
    let what =
        "cached 4 KiB reads at 70 % of the peak: p99 at most 3 times p50, or 1.2 times a TCP echo server's".into();
    part.targets.push(Target { what, measured, reached });
}

fn render(part: &mut Part, steps: &[Step], peak: f64, is_partitioned: bool) {
    let columns = [
        "load",
        "reads/s",
        "p50 µs",
        "p99 µs",
        "p99 ÷ p50",
        "generator delay, p50 µs",
        "generator delay, p99 µs",
        "blocked, %",
    ];
    let mut table = Table::new(&format!("4 KiB reads from memory; the peak is {} per second", amount(peak)), &columns);
    for step in steps {
        let kind = match step {
            Step { whom: ServerKind::Echo, .. } => ", TCP echo server",
            Step { random: true, .. } => ", Poisson",
            _ => "",
        };
        let load = format!("{:.0} %{kind}", step.load * 100.0);
        let values = [
            step.per_second,
            step.p50_us,
            step.p99_us,
            spread(step),
            step.late_p50_us,
            step.late_p99_us,
            step.held_up * 100.0,
        ];
        table.row(std::iter::once(load).chain(values.map(amount)));
    }
    part.tables.push(table);
    let line = |label: &str, hue, metric: fn(&Step) -> f64| {
        let even = steps.iter().filter(|step| step.whom == ServerKind::Node && !step.random);
        Line { label: label.into(), hue, points: even.map(|step| (step.load * 100.0, metric(step))).collect() }
    };
    let lines = Lines {
        title: "Latency of a cached 4 KiB read, from its scheduled time".into(),
        x: Axis::linear("load, % of the peak"),
        y: Axis::log("time, µs"),
        lines: vec![line("p99", Hue::ForebayThird, |step| step.p99_us), line("p50", Hue::Forebay, |step| step.p50_us)],
        limits: Vec::new(),
    };
    let title = "Latency under increasing load".into();
    part.charts.push(Chart { name: "latency".into(), title, columns: 1, panels: vec![Panel::Lines(lines)] });
    part.how = vec![
        format!(
            "One node with a file of {} MiB in RAM; {CONNECTIONS} connections with {DEPTH} slots each, driven by one \
             thread{}. The peak is the closed-loop rate, at which each reply triggers the next read. Below it, reads \
             are scheduled at even intervals, or as a Poisson process in the rows so marked.",
            FILE_BYTES >> 20,
            if is_partitioned { ", which has its own CPU; the node has the others" } else { "" }
        ),
        format!(
            "Latency runs from a read's scheduled time to its reply, and includes the generator's delay. “Blocked” \
             reads could not be sent on schedule because too many earlier ones were outstanding. The row for 70 % is \
             the median of {ROUNDS} measurements, each relative to a peak measured just before it. The TCP echo \
             server returns {REPLY_BYTES} bytes for {REQUEST_BYTES}, to the same generator thread; it runs at 70 % of \
             its own peak, and its generator delay is not reported separately."
        ),
    ];
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latency_verdict_is_inconclusive_if_the_generator_is_late() {
        let step = Step {
            whom: ServerKind::Node,
            load: 0.7,
            random: false,
            per_second: 700.0,
            p50_us: 100.0,
            p99_us: 200.0,
            late_p50_us: 5.0,
            late_p99_us: 150.0,
            held_up: 0.0,
        };
        let quick = Step { p50_us: 50.0, p99_us: 100.0, ..step };
        assert_eq!(verdict(&step, &quick), Some(true));
        assert_eq!(verdict(&Step { late_p50_us: 80.0, ..step }, &quick), None, "generator delay dominates the median");
        assert_eq!(
            verdict(&Step { held_up: 0.5, late_p99_us: 9.0, ..step }, &step),
            Some(false),
            "the server cannot sustain the rate"
        );
        let slow = Step { p99_us: 400.0, ..step };
        assert_eq!(verdict(&slow, &step), Some(false));
        assert_eq!(verdict(&Step { late_p99_us: 390.0, ..slow }, &step), None, "generator delay dominates p99");
        assert_eq!(verdict(&slow, &Step { p99_us: 330.0, ..step }), None, "the baseline is too noisy");
        assert_eq!(verdict(&slow, &Step { p99_us: 340.0, ..step }), Some(true), "latency is close to the baseline");
        let rounds = [3.0, 1.0, 2.0].map(|times| Step { p99_us: 100.0 * times, ..step });
        assert_eq!(median_round(&rounds).unwrap().p99_us, 200.0);
    }
}
