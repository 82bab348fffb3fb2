//! Partitions and packet loss between nodes. Clients and the balancer still reach every node, which is the worst case.

use std::time::Duration;

use anyhow::Result;

use crate::{harness::Harness, lab::cluster::Cluster};

/// Drops all packets between one node and its peers.
pub fn partition(harness: &mut Harness<'_>) -> Result<()> {
    let node = harness.random_node();
    let others = others(&harness.cluster, node);
    let fault = harness.begin_fault("partition:", &[node]);
    harness.cluster.filter(node, &sender_rules(&harness.cluster, &others, "drop"))?;
    for other in &others {
        harness.cluster.filter(*other, &sender_rules(&harness.cluster, &[node], "drop"))?;
    }
    wait_and_heal(harness, fault)
}

/// Drops packets from the peers to one node, but not in the other direction.
pub fn one_way(harness: &mut Harness<'_>) -> Result<()> {
    let node = harness.random_node();
    let fault = harness.begin_fault("deaf:", &[node]);
    let others = others(&harness.cluster, node);
    harness.cluster.filter(node, &sender_rules(&harness.cluster, &others, "drop"))?;
    wait_and_heal(harness, fault)
}

/// Drops 20% of the packets that one node receives from its peers.
pub fn slow_peer(harness: &mut Harness<'_>) -> Result<()> {
    let node = harness.random_node();
    let fault = harness.begin_fault("a lossy link to", &[node]);
    let others = others(&harness.cluster, node);
    harness.cluster.filter(node, &sender_rules(&harness.cluster, &others, "numgen random mod 100 < 20 drop"))?;
    wait_and_heal(harness, fault)
}

fn others(cluster: &Cluster<'_>, node: usize) -> Vec<usize> {
    cluster.running().into_iter().filter(|other| *other != node).collect()
}

fn sender_rules(cluster: &Cluster<'_>, others: &[usize], action: &str) -> Vec<String> {
    others.iter().map(|other| format!("ip saddr {} {action}", cluster.address(*other))).collect()
}

fn wait_and_heal(harness: &mut Harness<'_>, fault: usize) -> Result<()> {
    let duration = harness.random_duration(Duration::from_secs(8), Duration::from_secs(16));
    harness.sleep(duration)?;
    for node in harness.cluster.running() {
        harness.cluster.filter(node, &[])?;
    }
    harness.end_fault(fault);
    Ok(())
}
