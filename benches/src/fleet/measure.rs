//! Takes a simulated cluster of one size through its phases: idle, under load, one node joining, one failing, a mass
//! failure, and the arrival of replacements. This module only collects the results.

use std::sync::Arc;

use anyhow::{Context, Result};
use forebay_meta::Command;
use forebay_proto::cluster::{Ring, moved};
use serde::Serialize;

use super::{
    memory::{Memory, memory},
    tally::Tally,
    world::{World, clients::Work},
};

/// Milliseconds of load before measuring, so that the caches are warm.
const WARM: u64 = 20_000;
/// Duration of a steady-state phase in milliseconds.
const WATCHED: u64 = 10_000;
/// Timeout in milliseconds for the ring to converge.
pub const PATIENCE: u64 = 600_000;

/// The counts for one phase of the simulation.
#[derive(Clone, Debug, Serialize)]
pub struct Phase {
    pub seconds: f64,
    pub nodes: u64,
    pub tally: Tally,
    /// Size of the Raft group.
    pub members: u64,
    /// The Raft commands of the phase, with their times.
    #[serde(skip)]
    pub log: Vec<(u64, Command)>,
}

/// The effect of a membership change.
#[derive(Clone, Debug, Serialize)]
pub struct Turn {
    /// The phase from the change until every file is served by a live file owner.
    pub phase: Phase,
    pub rings: u64,
    /// The fraction of files whose file owner changed.
    pub moved: f64,
    /// Maximum number of rings in memory at once.
    pub most_rings: usize,
}

#[derive(Clone, Debug, Serialize)]
pub struct Found {
    pub nodes: u64,
    pub clients: u64,
    pub idle: Phase,
    pub load: Phase,
    pub memory: Memory,
    pub join: Turn,
    pub death: Turn,
    pub wave: Turn,
    pub back: Turn,
}

/// The parameters of a simulation.
#[derive(Clone, Copy, Debug)]
pub struct Plan {
    pub nodes: u64,
    pub clients: u64,
    pub seed: u64,
    pub work: Work,
    /// Percentage of nodes that fail at once.
    pub wave: u64,
    /// Replacement nodes boot within this many milliseconds.
    pub boots: u64,
}

/// Runs all phases.
///
/// # Errors
/// Fails if the ring does not converge within ten simulated minutes.
pub fn measure(plan: &Plan, progress: impl Fn(&str)) -> Result<Found> {
    let mut world = World::new(plan.nodes, plan.clients, plan.work, plan.seed);
    world.run_until_owned(PATIENCE).context("the fleet does not begin")?;
    let idle = watch(&mut world);
    world.put_to_work();
    world.run(WARM);
    let load = watch(&mut world);
    let memory = memory(&world)?;
    progress("one node comes, and one goes");
    let join = turn(&mut world, |world| world.boot(0))?;
    let death = turn(&mut world, |world| {
        let spot = world.spot();
        spot.last().copied().into_iter().for_each(|node| world.kill(node));
    })?;
    progress("many go at once");
    let gone = plan.nodes * plan.wave / 100;
    let wave = turn(&mut world, |world| {
        for _ in 0..gone {
            let spot = world.spot();
            let node = spot[world.random.below(spot.len() as u64) as usize];
            world.kill(node);
        }
    })?;
    progress("others come for them");
    let back = turn(&mut world, |world| {
        for _ in 0..gone {
            let delay = world.random.below(plan.boots);
            world.boot(delay);
        }
    })?;
    Ok(Found { nodes: plan.nodes, clients: plan.clients, idle, load, memory, join, death, wave, back })
}

pub fn watch(world: &mut World) -> Phase {
    begin(world);
    world.run(WATCHED);
    end(world, WATCHED)
}

fn begin(world: &mut World) {
    world.tally = Tally::default();
    world.store.log = Some(Vec::new());
}

fn end(world: &mut World, took: u64) -> Phase {
    Phase {
        seconds: took as f64 / 1e3,
        nodes: world.nodes.len() as u64,
        tally: std::mem::take(&mut world.tally),
        members: world.store.members(),
        log: world.store.log.take().unwrap_or_default(),
    }
}

pub fn turn(world: &mut World, happens: impl FnOnce(&mut World)) -> Result<Turn> {
    let ring = |world: &World| -> Result<Arc<Ring>> {
        forebay_node::ring::Rings::make(world.store.state.nodes.ring()).context("nobody serves")
    };
    let before = ring(world)?;
    begin(world);
    let began = world.now;
    world.most_rings = 0;
    happens(world);
    world.run_until_owned(PATIENCE).context("files have no owner after ten minutes")?;
    let phase = end(world, world.now - began);
    let after = ring(world)?;
    let rings = after.epoch().0 - before.epoch().0;
    Ok(Turn { phase, rings, moved: moved(&before, &after), most_rings: world.most_rings })
}
