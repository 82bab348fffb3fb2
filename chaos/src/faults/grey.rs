//! Faults after which a node still runs, but cannot do its work. Each lasts longer than clients may stall.

use std::{fs, path::PathBuf, time::Duration};

use anyhow::{Context as _, Result, ensure};

use crate::{harness::Harness, lab::cluster::Cluster};

pub const DURATION: Duration = Duration::from_secs(20);
const PAUSE: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, Debug)]
pub enum Grey {
    CutFromSource,
    CutFromPeer,
    /// It can send to its peers, and receives nothing from them.
    OneWay,
    PacketLoss,
    HungDataDirectory,
    FullDataDirectory,
    HungCacheDisk,
}

pub const OF_NETWORK: [Grey; 4] = [Grey::CutFromSource, Grey::CutFromPeer, Grey::OneWay, Grey::PacketLoss];

pub(crate) fn of_network(harness: &mut Harness<'_>) -> Result<()> {
    each(harness, &OF_NETWORK)
}

pub(crate) fn of_disks(harness: &mut Harness<'_>) -> Result<()> {
    each(harness, &[Grey::HungDataDirectory, Grey::FullDataDirectory, Grey::HungCacheDisk])
}

fn each(harness: &mut Harness<'_>, kinds: &[Grey]) -> Result<()> {
    for (kind, is_leader) in kinds.iter().flat_map(|kind| [(*kind, false), (*kind, true)]) {
        let leader = harness.cluster.leader().context("the cluster has no leader")?;
        let mut others: Vec<usize> = harness.cluster.running().into_iter().filter(|node| *node != leader).collect();
        let node = if is_leader { leader } else { std::mem::replace(&mut others[0], leader) };
        others.reverse();
        let role = if is_leader { "the leader" } else { "a follower" };
        let fault = harness.begin_fault(&format!("{kind:?} of {role},"), &[node]);
        let all = harness.clients_at(&harness.cluster.running());
        harness.recorder.with_record(|record| record.faults[fault].concerned = all);
        inject(harness, kind, node, &others)?;
        harness.end_fault(fault);
        harness.wait_for_recovery()?;
        harness.sleep(PAUSE)?;
    }
    Ok(())
}

/// Makes `node` half fail, until [`heal`]. The peer of [`Grey::CutFromPeer`] is the first of `others`.
///
/// # Errors
/// Fails if the packet filter or the disk's fault cannot be set.
pub fn begin(cluster: &Cluster<'_>, kind: Grey, node: usize, others: &[usize]) -> Result<()> {
    let from = |sender| vec![format!("ip saddr {sender} drop")];
    let link = cluster.disk_fault();
    let set_disk = |kind: &str, directory: PathBuf| {
        std::os::unix::fs::symlink(format!("{kind}:{}/", directory.display()), &link).context("setting a disk's fault")
    };
    match kind {
        Grey::CutFromSource => cluster.filter(node, &from(cluster.source_address()))?,
        Grey::CutFromPeer => {
            cluster.filter(node, &from(cluster.address(others[0])))?;
            cluster.filter(others[0], &from(cluster.address(node)))?;
        }
        Grey::OneWay => {
            cluster.filter(node, &others.iter().flat_map(|it| from(cluster.address(*it))).collect::<Vec<_>>())?
        }
        // The harness's own requests come from the gateway, as do health checks.
        Grey::PacketLoss => {
            cluster.filter(node, &[format!("ip saddr != {} numgen random mod 100 < 20 drop", cluster.gateway())])?;
        }
        Grey::HungDataDirectory => set_disk("hang", cluster.data_dir(node))?,
        Grey::FullDataDirectory => set_disk("full", cluster.data_dir(node))?,
        Grey::HungCacheDisk => set_disk("hang", cluster.cache_dir(node))?,
    }
    Ok(())
}

/// Ends all grey failures.
///
/// # Errors
/// Fails if a packet filter cannot be cleared.
pub fn heal(cluster: &Cluster<'_>) -> Result<()> {
    let _ = fs::remove_file(cluster.disk_fault());
    cluster.running().into_iter().try_for_each(|node| cluster.filter(node, &[]))
}

fn inject(harness: &mut Harness<'_>, kind: Grey, node: usize, others: &[usize]) -> Result<()> {
    begin(&harness.cluster, kind, node, others)?;
    let exits = matches!(kind, Grey::FullDataDirectory);
    if exits {
        let exit = harness.cluster.wait_for_exit(node, DURATION).err().map(|error| error.to_string());
        ensure!(
            exit.as_ref().is_some_and(|it| it.contains("No space left")),
            "the node has not said why it ends: {exit:?}"
        );
    }
    // Sampling would wait for a node that hangs.
    std::thread::sleep(DURATION);
    if matches!(kind, Grey::HungCacheDisk) {
        let problems = harness.cluster.admin_get(harness.cluster.address(node), "/v1/problems")?;
        ensure!(problems.contains("nvme-degraded"), "the node has not noticed its disk: {problems}");
    }
    heal(&harness.cluster)?;
    if exits { harness.cluster.start_node(node) } else { Ok(()) }
}
