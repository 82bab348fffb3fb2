//! Measures total throughput and fairness as the number of clients on three nodes grows.

use std::time::Duration;

use anyhow::{Context, Result};
use serde::Serialize;

use super::{Cluster, path};
use crate::{
    load::Plan,
    multiplexer::{Multiplexer, Outcome},
    report::{Axis, Chart, Hue, Line, Lines, Panel, Part, Table, Target, amount, progress},
    summary::{unfairness, unfairness_between_and_within},
    workloads::Kind,
};

const FILE_BYTES: u64 = 16 << 20;
/// Reads per client needed to assess fairness. Chance alone then puts the largest of 500 shares at no more than about
/// 1.15 times the mean.
const MIN_READS: u64 = 400;
/// Target for the largest share divided by the mean, with all clients active.
const UNFAIRNESS_MAX: f64 = 1.2;

#[derive(Clone, Copy, Debug, Serialize)]
struct Step {
    clients: usize,
    reads_each: f64,
    per_second: f64,
    /// The largest share over the mean.
    unfairness: f64,
    /// The highest per-node mean share, divided by the mean over nodes.
    between_nodes: f64,
    /// The largest share over the mean of its own node's clients.
    within_nodes: f64,
    p50_us: f64,
    p99_us: f64,
    generator_busy: f64,
}

/// Measures 1 to 500 clients, or only 500 if `only_largest`.
///
/// # Errors
/// Fails if a node does not start or an operation fails.
pub fn run(quick: bool, only_largest: bool) -> Result<Part> {
    let mut part = Part::new("clients", "Scaling with clients, on three nodes", quick);
    let (counts, time): (&[usize], _) = match (quick, only_largest) {
        (true, _) => (&[1, 10, 40], Duration::from_millis(500)),
        (false, true) => (&[500], Duration::from_secs(5)),
        (false, false) => (&[1, 10, 50, 100, 200, 500], Duration::from_secs(3)),
    };
    let max = counts[counts.len() - 1];
    progress("clients: starting a cluster");
    let cluster = Cluster::start(3, FILE_BYTES)?;
    progress(&format!("clients: mounting {max}"));
    let plan = Plan {
        servers: cluster.addresses(),
        connections: max as u32,
        depth: Some(1),
        verify: false,
        ..Plan::new(cluster.nodes[0].address, path(), Kind::RandomRead, time)
    };
    let mut multiplexer = Multiplexer::connect(&plan)?;
    // Warm every node's cache.
    multiplexer.run(max, Duration::from_secs(1), None)?;
    let mut steps = Vec::new();
    for clients in counts {
        progress(&format!("clients: {clients} active"));
        // Exclude the start-up transient.
        let first = multiplexer.run(*clients, time / 10, None)?;
        let outcome = multiplexer.run(*clients, run_time(&first, *clients, time), None)?;
        let (totals, seconds) = (&outcome.totals, outcome.totals.elapsed.as_secs_f64());
        let quantile = |quantile| totals.latency.value_at_quantile(quantile) as f64 / 1e3;
        let shares = unfairness_between_and_within(&outcome.shares, cluster.nodes.len());
        let (between_nodes, within_nodes) = shares.context("no client was served")?;
        steps.push(Step {
            clients: *clients,
            reads_each: totals.units as f64 / *clients as f64,
            per_second: totals.units as f64 / seconds,
            unfairness: unfairness(&outcome.shares).context("no client was served")?,
            between_nodes,
            within_nodes,
            p50_us: quantile(0.5),
            p99_us: quantile(0.99),
            generator_busy: totals.cpu.as_secs_f64() / seconds,
        });
    }
    multiplexer.close()?;
    render(&mut part, &steps);
    part.figures = serde_json::to_value(&steps)?;
    Ok(part)
}

/// Returns the duration that gives each client [`MIN_READS`] reads, limited to between one and five times `time`.
fn run_time(first: &Outcome, clients: usize, time: Duration) -> Duration {
    let per_second = first.totals.units as f64 / first.totals.elapsed.as_secs_f64();
    let needed = (clients as u64 * MIN_READS) as f64 * 1.1 / per_second.max(1.0);
    Duration::from_secs_f64(needed.min(time.as_secs_f64() * 5.0)).max(time)
}

fn render(part: &mut Part, steps: &[Step]) {
    let columns = [
        "clients",
        "reads/s",
        "largest share ÷ mean",
        "largest node ÷ mean",
        "largest share of a node ÷ its mean",
        "p50 µs",
        "p99 µs",
        "generator busy",
    ];
    let mut table = Table::new("Reads of 4 KiB, all clients together", &columns);
    for step in steps {
        let shares = [step.unfairness, step.between_nodes, step.within_nodes];
        let values = [step.p50_us, step.p99_us, step.generator_busy];
        let cells = std::iter::once(step.per_second).chain(shares).chain(values).map(amount);
        table.row(std::iter::once(step.clients.to_string()).chain(cells));
    }
    part.tables.push(table);
    let line = |label: &str, hue, metric: fn(&Step) -> f64| Line {
        label: label.into(),
        hue,
        points: steps.iter().map(|step| (step.clients as f64, metric(step))).collect(),
    };
    let x = || Axis::log("clients");
    let panel = |title: &str, y, lines, limits| Panel::Lines(Lines { title: title.into(), x: x(), y, lines, limits });
    let panels = vec![
        panel(
            "4 KiB reads per second",
            Axis::linear("reads/s"),
            vec![line("all clients", Hue::ForebayThird, |step| step.per_second)],
            Vec::new(),
        ),
        panel(
            "Fairness: the largest share over the mean",
            Axis::linear("share ÷ mean"),
            vec![line("largest share", Hue::ForebayThird, |step| step.unfairness)],
            vec![(UNFAIRNESS_MAX, "target: 1.2".into()), (1.0, "equal shares".into())],
        ),
    ];
    let title = "Scaling with clients, on three nodes".into();
    part.charts.push(Chart { name: "clients".into(), title, columns: 2, panels });
    if let Some(last) = steps.last() {
        let what = format!("{} light clients on 3 nodes: largest share at most 1.2 times the mean", last.clients);
        let measured = format!(
            "{:.2}: {:.2} between nodes, {:.2} between clients of one node",
            last.unfairness, last.between_nodes, last.within_nodes
        );
        part.targets.push(if last.reads_each >= MIN_READS as f64 {
            Target::new(&what, measured, last.unfairness <= UNFAIRNESS_MAX)
        } else {
            let few = format!("{:.0} reads per client are too few to assess fairness; {measured}", last.reads_each);
            Target { what, measured: few, reached: None }
        });
    }
    part.how = vec![
        "Each client has its own session and connection, and each node has a third of the clients. A client reads \
         random pages, one at a time, of a file that all nodes have in RAM. One thread drives all clients \
         round-robin."
            .into(),
        "The nodes and the generator share this machine's CPUs. Throughput is therefore lower than on three \
         machines, and differences between nodes reflect the kernel's scheduling of three processes."
            .into(),
    ];
}
