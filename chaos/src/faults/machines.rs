//! Node faults: crashes, freezes, Spot interruptions, scaling, upgrades and clock jumps.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use crate::{lab::server::forebay_binary, stage::Stage};

const SECOND: Duration = Duration::from_secs(1);
/// Timeout for a drain. A Spot notice arrives two minutes before termination.
const DRAIN: Duration = Duration::from_secs(110);

/// Timeout for clients to rebalance across new nodes.
const EVEN_WITHIN: Duration = Duration::from_secs(60);
/// Delay between a graceful shutdown and the restart, so that the cost of each can be measured separately.
const GONE: Duration = Duration::from_secs(6);

/// Kills a random home node with SIGKILL and restarts it later.
pub fn kill_home(stage: &mut Stage<'_>) -> Result<()> {
    let node = stage.any_node();
    kill_and_restart(stage, "kill -9", node)
}

/// kill -9 of the metadata store's leader.
pub fn kill_leader(stage: &mut Stage<'_>) -> Result<()> {
    let node = stage.fleet.leader().context("nobody leads")?;
    kill_and_restart(stage, "kill -9 of the leader,", node)
}

/// Kills the last node, which the scenario keeps free of clients, to measure the effect on other nodes' clients.
pub fn kill_owner(stage: &mut Stage<'_>) -> Result<()> {
    let node = stage.fleet.len() - 1;
    kill_and_restart(stage, "kill -9 of an owner without clients,", node)
}

fn kill_and_restart(stage: &mut Stage<'_>, what: &str, node: usize) -> Result<()> {
    let fault = stage.begins(what, &[node]);
    stage.fleet.kill_node(node);
    let away = stage.some_time(8 * SECOND, 12 * SECOND);
    stage.pass(away)?;
    stage.is_over(fault);
    come_back(stage, node)
}

/// Restarts a node with its existing disks. The ring change affects all clients, so it is recorded as a separate fault.
fn come_back(stage: &mut Stage<'_>, node: usize) -> Result<()> {
    let fault = stage.begins("back:", &[node]);
    stage.fleet.start_node(node)?;
    stage.fleet.wait_until_whole()?;
    stage.is_over(fault);
    Ok(())
}

/// Freezes a node for 1 to 10 s or, one time in three, for longer than any lease, and then resumes it.
pub fn stop_and_continue(stage: &mut Stage<'_>) -> Result<()> {
    let node = stage.any_node();
    let length = if stage.random.below(3) == 0 { 25 * SECOND } else { stage.some_time(SECOND, 10 * SECOND) };
    let fault = stage.begins(&format!("SIGSTOP for {:.1} s:", length.as_secs_f64()), &[node]);
    stage.fleet.signal_node(node, libc::SIGSTOP);
    stage.pass(length)?;
    stage.fleet.signal_node(node, libc::SIGCONT);
    stage.is_over(fault);
    Ok(())
}

/// Sends a two-minute Spot notice. The node drains and exits, and a new one replaces it.
pub fn spot_drain(stage: &mut Stage<'_>) -> Result<()> {
    spot(stage, 120 * SECOND)
}

/// Sends a late Spot notice, 30 s before termination.
pub fn spot_short(stage: &mut Stage<'_>) -> Result<()> {
    spot(stage, 30 * SECOND)
}

fn spot(stage: &mut Stage<'_>, notice: Duration) -> Result<()> {
    let node = stage.any_node();
    let fault = stage.begins(&format!("Spot notice of {} s:", notice.as_secs()), &[node]);
    stage.fleet.announce_end(node, Some(notice));
    // A node that outlives the notice is killed. The client invariants decide whether it drained in time.
    match stage.fleet.wait_for_end(node, notice) {
        Ok(took) => eprintln!("           gone after {:.1} s", took.as_secs_f64()),
        Err(error) => eprintln!("           {error:#}"),
    }
    stage.is_over(fault);
    stage.fleet.announce_end(node, None);
    // The new machine has empty disks.
    stage.fleet.wipe_node(node)?;
    stage.pass(GONE)?;
    come_back(stage, node)
}

fn replace(stage: &mut Stage<'_>, what: &str, node: usize, limit: Duration) -> Result<()> {
    let fault = stage.begins(what, &[node]);
    stage.fleet.signal_node(node, libc::SIGTERM);
    let took = stage.fleet.wait_for_end(node, limit)?;
    eprintln!("           gone after {:.1} s", took.as_secs_f64());
    stage.is_over(fault);
    stage.pass(GONE)?;
    come_back(stage, node)
}

/// Kills all nodes but one at once, and restarts them either before or after the client leases expire.
pub fn mass_reclaim(stage: &mut Stage<'_>) -> Result<()> {
    let spared = stage.any_node();
    let killed: Vec<usize> = stage.fleet.running().into_iter().filter(|node| *node != spared).collect();
    let fault = stage.begins("kill -9 at once:", &killed);
    killed.iter().for_each(|node| stage.fleet.kill_node(*node));
    let away = stage.some_time(8 * SECOND, 24 * SECOND);
    stage.pass(away)?;
    for node in killed {
        stage.fleet.start_node(node)?;
    }
    stage.is_over(fault);
    Ok(())
}

/// Doubles the number of nodes, then scales back down.
pub fn scale(stage: &mut Stage<'_>) -> Result<()> {
    let before = stage.fleet.running();
    let fault = stage.begins("twice as many nodes", &[]);
    for _ in &before {
        stage.fleet.add_node()?;
    }
    stage.is_over(fault);
    stage.settle()?;
    let spread = spread(stage)?;
    stage.remark(fault, &spread);
    let added: Vec<usize> = stage.fleet.running().into_iter().filter(|node| !before.contains(node)).collect();
    for node in added {
        let fault = stage.begins("scaled down:", &[node]);
        stage.fleet.signal_node(node, libc::SIGTERM);
        stage.fleet.wait_for_end(node, DRAIN)?;
        stage.fleet.balancer().deregister(stage.fleet.address(node));
        stage.is_over(fault);
    }
    Ok(())
}

/// Waits until clients are spread evenly across the nodes, and returns a description of the distribution.
fn spread(stage: &mut Stage<'_>) -> Result<String> {
    let began = Instant::now();
    loop {
        stage.pass(2 * SECOND)?;
        let running = stage.fleet.running();
        let counts: Vec<usize> = running.iter().map(|node| stage.clients_at(&[*node]).len()).collect();
        let mean = counts.iter().sum::<usize>() as f64 / counts.len() as f64;
        // With few clients, random variation exceeds 20%, so always tolerate a difference of three.
        let far = (mean * 0.2).max(3.0);
        let is_even = counts.iter().all(|count| (*count as f64 - mean).abs() <= far);
        let times = |count: Option<&usize>| count.map_or(0.0, |count| *count as f64 / mean);
        let (took, least, most) = (began.elapsed().as_secs(), times(counts.iter().min()), times(counts.iter().max()));
        let told = format!("{took} s later nodes have {counts:?} clients, {least:.2} to {most:.2} times the mean");
        if is_even {
            return Ok(told);
        }
        ensure!(began.elapsed() < EVEN_WITHIN, "clients are not rebalanced to the new nodes: {told}");
    }
}

/// Drains each node in turn and restarts it with `FOREBAY_NEW_BINARY`, or with the same binary if that is unset.
pub fn rolling_upgrade(stage: &mut Stage<'_>) -> Result<()> {
    if let Some(binary) = std::env::var_os("FOREBAY_NEW_BINARY") {
        stage.fleet.use_binary(binary.into());
    }
    for node in stage.fleet.running() {
        replace(stage, "upgrade:", node, DRAIN)?;
        stage.settle()?;
    }
    Ok(())
}

/// Performs a rolling upgrade, a rollback and a second upgrade. The cluster runs mixed releases during each.
pub fn upgrade(stage: &mut Stage<'_>) -> Result<()> {
    let old = stage.fleet.binary().to_owned();
    let new = forebay_binary()?;
    ensure!(old != new, "upgrade needs --old PATH, a forebay of another release");
    for (what, binary) in [("upgrade:", &new), ("back to the old program:", &old), ("upgrade again:", &new)] {
        stage.fleet.use_binary(binary.clone());
        for node in stage.fleet.running() {
            replace(stage, what, node, DRAIN)?;
            stage.settle()?;
        }
    }
    // Restore the old binary for the next round.
    stage.fleet.use_binary(old);
    Ok(())
}

/// The wall clock of a node jumps by up to an hour, either way.
pub fn clock_jump(stage: &mut Stage<'_>) -> Result<()> {
    let node = stage.any_node();
    let seconds = stage.random.below(7200) as i64 - 3600;
    let fault = stage.begins(&format!("the clock jumps by {seconds} s:"), &[node]);
    stage.fleet.set_clock(node, seconds)?;
    stage.pass(15 * SECOND)?;
    stage.fleet.set_clock(node, 0)?;
    stage.is_over(fault);
    Ok(())
}
