//! Measures the CPU cost of peer messages on real idle nodes.
//!
//! The difference between a cluster of three and a larger one gives the cost of each additional node.

use std::time::Duration;

use anyhow::{Context, Result};
use serde::Serialize;

use crate::{
    process::{Scratch, process_cpu},
    servers::{ClusterSetup, Server},
};

const BASE_NODES: usize = 3;
/// Delay between cluster formation and measurement.
const WARM_UP: Duration = Duration::from_secs(5);
const MEASUREMENT_TIME: Duration = Duration::from_secs(10);

/// CPU cores that an idle node uses for each additional node in the cluster.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct CpuPerNode {
    pub leader: f64,
    /// The mean of the non-leaders.
    pub other: f64,
}

/// # Errors
/// Fails if a node does not start or the cluster does not form.
pub fn measure(nodes: usize) -> Result<CpuPerNode> {
    let (small, large) = (idle_cpu(BASE_NODES)?, idle_cpu(nodes)?);
    let per_node = |small: f64, large: f64| (large - small) / (nodes - BASE_NODES) as f64;
    Ok(CpuPerNode { leader: per_node(small.0, large.0), other: per_node(small.1, large.1) })
}

/// Returns the cores used by the busiest node, assumed to be the leader, and the mean of the others.
fn idle_cpu(nodes: usize) -> Result<(f64, f64)> {
    let tree = Scratch::new(&std::env::temp_dir())?;
    let source = Server::forebay(tree.path())?;
    let nodes = Server::cluster(&ClusterSetup::new(source.address), &vec![64 << 20; nodes])?;
    std::thread::sleep(WARM_UP);
    let used = || nodes.iter().map(|node| process_cpu(node.pid())).collect::<Result<Vec<_>>>();
    let before = used()?;
    std::thread::sleep(MEASUREMENT_TIME);
    let used = used()?.into_iter().zip(before).map(|(now, before)| (now - before).as_secs_f64());
    let mut used: Vec<f64> = used.map(|used| used / MEASUREMENT_TIME.as_secs_f64()).collect();
    used.sort_by(f64::total_cmp);
    let leader = used.pop().context("there are nodes")?;
    Ok((leader, used.iter().sum::<f64>() / used.len() as f64))
}
