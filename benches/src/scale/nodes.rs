//! Measures source traffic and CPU time per read as the number of nodes grows.

use std::time::Duration;

use anyhow::{Context, Result};
use serde::Serialize;

use super::{Cluster, path};
use crate::{
    load::{self, Plan},
    multiplexer::Multiplexer,
    process::process_cpu,
    report::{Axis, Chart, Hue, Line, Lines, Panel, Part, Table, amount, progress, ratio},
    server_metrics::ServerMetrics,
    workloads::Kind,
};

const FILE_BYTES: u64 = 64 << 20;
/// Number of clients, which is the same for every cluster size.
const CLIENTS: u32 = 12;
const DEPTH: u32 = 4;

#[derive(Clone, Copy, Debug, Serialize)]
struct Step {
    nodes: usize,
    /// Bytes read from the source divided by the file size, after reading the file at every node.
    source: f64,
    per_second: f64,
    /// CPU seconds of all nodes per 100,000 reads.
    cpu: f64,
}

/// Measures 1 to 6 nodes.
///
/// # Errors
/// Fails if a node does not start or an operation fails.
pub fn run(quick: bool) -> Result<Part> {
    let mut part = Part::new("nodes", "Scaling with nodes", quick);
    let (counts, bytes, time): (&[usize], _, _) = if quick {
        (&[1, 2], 16 << 20, Duration::from_millis(500))
    } else {
        (&[1, 2, 3, 4, 6], FILE_BYTES, Duration::from_secs(2))
    };
    let steps = counts.iter().map(|nodes| measure(*nodes, bytes, time)).collect::<Result<Vec<_>>>()?;
    render(&mut part, &steps);
    part.figures = serde_json::to_value(&steps)?;
    Ok(part)
}

fn measure(nodes: usize, bytes: u64, time: Duration) -> Result<Step> {
    progress(&format!("nodes: {nodes}"));
    let cluster = Cluster::start(nodes, bytes)?;
    let source_bytes = || {
        let admin = cluster.source.admin.context("a Forebay node has an admin port")?;
        anyhow::Ok(ServerMetrics::read(admin)?.sum("forebay_nfs_read_bytes_total", ""))
    };
    let before = source_bytes()?;
    for node in &cluster.nodes {
        load::once(&Plan::new(node.address, path(), Kind::SequentialRead, time))?;
    }
    let source = (source_bytes()? - before) / bytes as f64;
    let plan = Plan {
        servers: cluster.addresses(),
        connections: CLIENTS,
        depth: Some(DEPTH),
        verify: false,
        ..Plan::new(cluster.nodes[0].address, path(), Kind::RandomRead, time)
    };
    let mut multiplexer = Multiplexer::connect(&plan)?;
    let all = CLIENTS as usize;
    multiplexer.run(all, time / 4, None)?;
    let cpu = || cluster.pids().into_iter().map(process_cpu).sum::<Result<Duration>>();
    let cpu_before = cpu()?;
    let outcome = multiplexer.run(all, time, None)?;
    let (units, cpu) = (outcome.totals.units as f64, cpu()? - cpu_before);
    multiplexer.close()?;
    let per_second = units / outcome.totals.elapsed.as_secs_f64();
    Ok(Step { nodes, source, per_second, cpu: cpu.as_secs_f64() / units * 1e5 })
}

fn render(part: &mut Part, steps: &[Step]) {
    let columns = ["nodes", "source bytes ÷ unique bytes", "reads/s", "CPU s per 100,000 reads"];
    let mut table = Table::new("One file read through every node, then random reads of it", &columns);
    for step in steps {
        table.row([step.nodes.to_string(), ratio(step.source), amount(step.per_second), amount(step.cpu)]);
    }
    part.tables.push(table);
    let line = |label: &str, hue, metric: fn(&Step) -> f64| Line {
        label: label.into(),
        hue,
        points: steps.iter().map(|step| (step.nodes as f64, metric(step))).collect(),
    };
    let panel = |title: &str, y: &str, lines| {
        let (x, y) = (Axis::linear("nodes"), Axis::linear(y));
        Panel::Lines(Lines { title: title.into(), x, y, lines, limits: Vec::new() })
    };
    let panels = vec![
        panel(
            "Bytes read from the source",
            "multiple of the unique bytes",
            vec![
                line("standalone nodes", Hue::Limit, |step| step.nodes as f64),
                line("Forebay", Hue::ForebayThird, |step| step.source),
            ],
        ),
        panel(
            "CPU cost of reads, all nodes together",
            "CPU s per 100,000 reads",
            vec![line("4 KiB reads", Hue::ForebayThird, |step| step.cpu)],
        ),
    ];
    let title = "More nodes in front of one source".into();
    part.charts.push(Chart { name: "nodes".into(), title, columns: 2, panels });
    part.how = vec![
        "The whole file is read once through each node in turn, and the bytes sent are counted at the source. \
         Independent caches would fetch it once per node (the grey line, which is calculated)."
            .into(),
        format!(
            "Then {CLIENTS} clients, spread over all nodes, read random 4 KiB pages with {DEPTH} READs in flight \
             each. All nodes share this machine, so throughput cannot grow with their number; the result shows how \
             the CPU cost of a read changes."
        ),
    ];
}
