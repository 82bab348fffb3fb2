//! Partitions and packet loss between nodes. Clients and the balancer still reach every node, which is the worst case.

use std::time::Duration;

use anyhow::Result;

use crate::{lab::fleet::Fleet, stage::Stage};

/// Drops all packets between one node and its peers.
pub fn partition(stage: &mut Stage<'_>) -> Result<()> {
    let node = stage.any_node();
    let others = others(&stage.fleet, node);
    let fault = stage.begins("partition:", &[node]);
    stage.fleet.filter(node, &from_each(&stage.fleet, &others, "drop"))?;
    for other in &others {
        stage.fleet.filter(*other, &from_each(&stage.fleet, &[node], "drop"))?;
    }
    last_and_heal(stage, fault)
}

/// Drops packets from the peers to one node, but not in the other direction.
pub fn one_way(stage: &mut Stage<'_>) -> Result<()> {
    let node = stage.any_node();
    let fault = stage.begins("deaf:", &[node]);
    let others = others(&stage.fleet, node);
    stage.fleet.filter(node, &from_each(&stage.fleet, &others, "drop"))?;
    last_and_heal(stage, fault)
}

/// Drops 20% of the packets that one node receives from its peers.
pub fn slow_peer(stage: &mut Stage<'_>) -> Result<()> {
    let node = stage.any_node();
    let fault = stage.begins("a lossy link to", &[node]);
    let others = others(&stage.fleet, node);
    stage.fleet.filter(node, &from_each(&stage.fleet, &others, "numgen random mod 100 < 20 drop"))?;
    last_and_heal(stage, fault)
}

fn others(fleet: &Fleet<'_>, node: usize) -> Vec<usize> {
    fleet.running().into_iter().filter(|other| *other != node).collect()
}

fn from_each(fleet: &Fleet<'_>, others: &[usize], fate: &str) -> Vec<String> {
    others.iter().map(|other| format!("ip saddr {} {fate}", fleet.address(*other))).collect()
}

fn last_and_heal(stage: &mut Stage<'_>, fault: usize) -> Result<()> {
    let length = stage.some_time(Duration::from_secs(8), Duration::from_secs(16));
    stage.pass(length)?;
    for node in stage.fleet.running() {
        stage.fleet.filter(node, &[])?;
    }
    stage.is_over(fault);
    Ok(())
}
