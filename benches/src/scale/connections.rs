//! Measures one client with a growing number of connections (`nconnect`), to one node or spread across three.

use std::{net::SocketAddr, time::Duration};

use anyhow::Result;
use serde::Serialize;

use super::{Cluster, path};
use crate::{
    load::{self, Plan},
    loopback::Loopback,
    report::{Axis, Chart, Hue, Line, Lines, Panel, Part, Table, progress, rate, ratio},
    workloads::Kind,
};

const FILE_BYTES: u64 = 128 << 20;

/// The rates for one number of connections, in bytes/s.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Step {
    pub connections: u32,
    pub one_node: f64,
    /// The rate with connections spread across three nodes.
    pub three_nodes: f64,
    /// Plain TCP.
    pub loopback: f64,
}

/// Measures 1 to 32 connections.
///
/// # Errors
/// Fails if a node does not start or an operation fails.
pub fn run(quick: bool) -> Result<Part> {
    let mut part = Part::new("connections", "Scaling with the connections of one client", quick);
    let (counts, time): (&[u32], _) =
        if quick { (&[1, 4], Duration::from_millis(300)) } else { (&[1, 2, 4, 8, 16, 32], Duration::from_secs(1)) };
    let steps = sweep(counts, time, if quick { 32 << 20 } else { FILE_BYTES })?;
    let mut table = Table::new(
        "Sequential reads from memory",
        &["connections", "one node", "three nodes", "plain TCP", "of plain TCP"],
    );
    for step in &steps {
        let share = ratio(step.one_node / step.loopback);
        table.row([
            step.connections.to_string(),
            rate(step.one_node),
            rate(step.three_nodes),
            rate(step.loopback),
            share,
        ]);
    }
    let line = |label: &str, hue, metric: fn(&Step) -> f64| {
        let points = steps.iter().map(|step| (f64::from(step.connections), metric(step) / 1e9)).collect();
        Line { label: label.into(), hue, points }
    };
    let lines = Lines {
        title: "Sequential reads from memory, one client".into(),
        x: Axis::log("connections"),
        y: Axis::linear("rate, GB/s"),
        lines: vec![
            line("plain TCP", Hue::Limit, |step| step.loopback),
            line("at one node", Hue::ForebayToo, |step| step.one_node),
            line("at three nodes", Hue::ForebayThird, |step| step.three_nodes),
        ],
        limits: Vec::new(),
    };
    let title = "Scaling with the connections of one client".into();
    part.charts.push(Chart { name: "connections".into(), title, columns: 1, panels: vec![Panel::Lines(lines)] });
    part.tables.push(table);
    part.how = vec![
        format!(
            "One client with one session reads a file of {} MiB that is in every node's RAM, for {:.1} s per \
             measurement. Each connection has eight 1 MiB READs in flight, or fewer if the server grants the session \
             too few slots.",
            FILE_BYTES >> 20,
            time.as_secs_f64()
        ),
        "A session has one home node, to which other nodes relay its calls. For a single client, three nodes \
         therefore add overhead and no capacity. This measurement checks that throughput does not collapse."
            .into(),
    ];
    part.figures = serde_json::to_value(&steps)?;
    Ok(part)
}

/// Measures these numbers of connections.
///
/// # Errors
/// As [`run`].
pub fn sweep(counts: &[u32], time: Duration, file_bytes: u64) -> Result<Vec<Step>> {
    progress("connections: starting a cluster");
    let cluster = Cluster::start(3, file_bytes)?;
    let loopback = Loopback::find();
    let measure = |servers: Vec<SocketAddr>, connections| {
        let plan = Plan {
            servers,
            connections,
            is_one_client: true,
            verify: false,
            ..Plan::new(cluster.nodes[0].address, path(), Kind::SequentialRead, time)
        };
        anyhow::Ok(load::run(&plan)?.bytes_per_s)
    };
    // Warm every node's cache first.
    for node in &cluster.nodes {
        load::once(&Plan::new(node.address, path(), Kind::SequentialRead, time))?;
    }
    let step = |connections: &u32| {
        progress(&format!("connections: {connections}"));
        Ok(Step {
            connections: *connections,
            one_node: measure(vec![cluster.nodes[0].address], *connections)?,
            three_nodes: measure(cluster.addresses(), *connections)?,
            loopback: loopback.measure(*connections, time)?,
        })
    };
    counts.iter().map(step).collect()
}
