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

const FEW: usize = 3;
/// Delay between cluster formation and measurement.
const SETTLE: Duration = Duration::from_secs(5);
const WATCHED: Duration = Duration::from_secs(10);

/// CPU cores that an idle node uses for each additional node in the cluster.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Further {
    pub leader: f64,
    /// The mean of the non-leaders.
    pub other: f64,
}

/// # Errors
/// Fails if a node does not start or the cluster does not form.
pub fn measure(many: usize) -> Result<Further> {
    let (few, all) = (idle(FEW)?, idle(many)?);
    let each = |few: f64, all: f64| (all - few) / (many - FEW) as f64;
    Ok(Further { leader: each(few.0, all.0), other: each(few.1, all.1) })
}

/// Returns the cores used by the busiest node, assumed to be the leader, and the mean of the others.
fn idle(nodes: usize) -> Result<(f64, f64)> {
    let tree = Scratch::new(&std::env::temp_dir())?;
    let source = Server::forebay(tree.path())?;
    let nodes = Server::cluster(&ClusterSetup::new(source.address), &vec![64 << 20; nodes])?;
    std::thread::sleep(SETTLE);
    let used = || nodes.iter().map(|node| process_cpu(node.pid())).collect::<Result<Vec<_>>>();
    let before = used()?;
    std::thread::sleep(WATCHED);
    let used = used()?.into_iter().zip(before).map(|(now, before)| (now - before).as_secs_f64());
    let mut used: Vec<f64> = used.map(|used| used / WATCHED.as_secs_f64()).collect();
    used.sort_by(f64::total_cmp);
    let leader = used.pop().context("there are nodes")?;
    Ok((leader, used.iter().sum::<f64>() / used.len() as f64))
}
