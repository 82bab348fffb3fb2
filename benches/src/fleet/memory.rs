//! Measures the size of one node's tables by cloning them and observing resident memory.

use std::time::Duration;

use anyhow::Result;
use forebay_node::ring::Rings;
use serde::Serialize;

use super::world::World;
use crate::process::{resident_bytes, thread_cpu};

/// Growth in resident memory that is well above noise.
const ENOUGH: u64 = 128 << 20;
const ROUNDS: usize = 3;
const ENOUGH_TIME: Duration = Duration::from_millis(300);

/// One node's memory use in bytes.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Memory {
    /// The metadata store's tables.
    pub state: f64,
    /// The grants that the node has issued and holds, averaged over all nodes.
    pub coherence: f64,
    /// One ring.
    pub ring: f64,
    /// CPU seconds to build a ring.
    pub making_s: f64,
}

/// # Errors
/// Fails if resident memory cannot be read.
pub fn memory(world: &World) -> Result<Memory> {
    let nodes: Vec<_> = world.nodes.values().collect();
    let mut next = nodes.iter().cycle();
    let ring = nodes[0].rings.latest().expect("it serves");
    Ok(Memory {
        state: of(|| world.store.state.clone())?,
        coherence: of(|| next.next().map(|node| (node.owner.clone(), node.holder.clone())))?,
        ring: of(|| (**ring).clone())?,
        making_s: making(world),
    })
}

/// Returns the mean CPU seconds to build a ring, over enough repetitions to be measurable.
fn making(world: &World) -> f64 {
    let (began, mut made) = (thread_cpu(), 0);
    while thread_cpu() - began < ENOUGH_TIME {
        std::hint::black_box(Rings::make(world.store.state.nodes.ring()));
        made += 1;
    }
    (thread_cpu() - began).as_secs_f64() / f64::from(made)
}

/// Returns the bytes per copy. It takes the maximum over rounds, because copies that reuse freed memory look smaller.
fn of<T>(mut copy: impl FnMut() -> T) -> Result<f64> {
    let (mut all, mut most) = (Vec::new(), 0.0_f64);
    for _ in 0..ROUNDS {
        let (copies, grown) = grow(&mut copy)?;
        most = most.max(grown as f64 / copies.len() as f64);
        all.push(copies);
    }
    Ok(most)
}

fn grow<T>(copy: &mut impl FnMut() -> T) -> Result<(Vec<T>, u64)> {
    let me = std::process::id();
    let (before, mut copies) = (resident_bytes(me)?, Vec::new());
    loop {
        let more = 1 + copies.len() / 8;
        copies.extend((0..more).map(|_| copy()));
        let grown = resident_bytes(me)?.saturating_sub(before);
        if grown >= ENOUGH {
            return Ok((copies, grown));
        }
    }
}
