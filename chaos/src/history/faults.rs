//! The faults of a history check. They happen one at a time, in an order that the seed decides.

use std::{
    sync::atomic::Ordering,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};

use super::{
    exports::Share,
    filer::{Filer, Path},
    log::Fault,
    world::World,
};
use crate::{harness::INTERRUPTED, lab::cluster::Cluster, random::Random};

/// The delay of a healthy path to the source, in each direction.
const NORMAL_DELAY: Duration = Duration::from_millis(2);
/// Time for peer connections and the ring to converge after a node returns.
const CONVERGENCE_TIME: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    KillNode,
    FreezeNode,
    /// A node is isolated, and its delayed requests reach the source after the partition heals.
    PartitionNode,
    SlowSource,
    HungSource,
    /// The source executes requests, loses their replies, and restarts.
    RestartSource,
    OverQuota,
    /// With floating addresses: a node drains while its calls take longer than a move waits for them.
    DrainNode,
}

const KINDS: [Kind; 7] = [
    Kind::KillNode,
    Kind::FreezeNode,
    Kind::PartitionNode,
    Kind::SlowSource,
    Kind::HungSource,
    Kind::RestartSource,
    Kind::OverQuota,
];

pub(super) struct Faults<'a, 'net> {
    pub(super) cluster: &'a mut Cluster<'net>,
    pub(super) filer: &'a Filer,
    pub(super) world: &'a World,
    pub(super) random: Random,
}

fn sleep(time: Duration) -> Result<()> {
    let started = Instant::now();
    while started.elapsed() < time {
        ensure!(!INTERRUPTED.load(Ordering::Relaxed), "interrupted");
        std::thread::sleep(Duration::from_millis(20));
    }
    Ok(())
}

impl Faults<'_, '_> {
    /// Injects faults for `duration`. Every kind occurs once before any repeats.
    pub(super) fn run(&mut self, duration: Duration) -> Result<()> {
        let (started, mut remaining) = (Instant::now(), Vec::new());
        self.set_path(|_| ());
        loop {
            self.sleep_ms(3_000, 7_000)?;
            if started.elapsed() >= duration {
                return Ok(());
            }
            if remaining.is_empty() {
                remaining.extend(KINDS);
                remaining.extend(self.cluster.addresses().ok().map(|_| Kind::DrainNode));
            }
            let kind = remaining.swap_remove(self.random.below(remaining.len() as u64) as usize);
            let targets_node =
                matches!(kind, Kind::KillNode | Kind::FreezeNode | Kind::PartitionNode | Kind::DrainNode);
            let (node, start_us) = (self.random.below(self.cluster.len() as u64) as usize, self.world.now_us());
            self.inject(kind, node)?;
            self.set_path(|_| ());
            if targets_node {
                self.cluster.wait_until_converged()?;
            }
            let name = if targets_node { format!("{kind:?} {node}") } else { format!("{kind:?}") };
            let during_us = start_us..self.world.now_us() + CONVERGENCE_TIME.as_micros() as u64;
            self.world.log.lock().faults.push(Fault { name, during_us, targets_node });
        }
    }

    fn sleep_ms(&mut self, min: u64, max: u64) -> Result<()> {
        sleep(Duration::from_millis(min + self.random.below(max - min)))
    }

    /// Replaces the state of the path by a healthy one with these changes.
    fn set_path(&self, change: impl FnOnce(&mut Path)) {
        let mut path = Path { delay: NORMAL_DELAY, ..Path::default() };
        change(&mut path);
        self.filer.set_path(path);
    }

    fn inject(&mut self, kind: Kind, node: usize) -> Result<()> {
        let address = self.cluster.address(node).into();
        match kind {
            Kind::KillNode => {
                // Hold back replies, so that the node dies with calls executed but unacknowledged.
                self.set_path(|path| path.blocks_replies = true);
                self.sleep_ms(100, 300)?;
                self.cluster.kill_node(node);
                self.set_path(|_| ());
                self.sleep_ms(1_000, 6_000)?;
                self.cluster.start_node(node)?;
                self.sleep_ms(1_000, 1_001)
            }
            Kind::DrainNode => {
                self.set_path(|path| path.delay = Duration::from_millis(500));
                self.sleep_ms(500, 2_000)?;
                self.cluster.signal_node(node, libc::SIGTERM);
                self.sleep_ms(4_000, 5_000)?;
                self.set_path(|_| ());
                self.cluster.wait_for_exit(node, Duration::from_secs(100))?;
                self.cluster.start_node(node)
            }
            Kind::FreezeNode => {
                self.cluster.signal_node(node, libc::SIGSTOP);
                let result = self.sleep_ms(1_000, 8_000);
                self.cluster.signal_node(node, libc::SIGCONT);
                result
            }
            Kind::PartitionNode => {
                self.set_path(|path| path.delayed_node = Some(address));
                self.sleep_ms(300, 600)?;
                let filters = |cluster: &Cluster<'_>, rules: &[String]| {
                    (0..cluster.len()).try_for_each(|other| cluster.filter(other, rules))
                };
                filters(self.cluster, &[format!("ip saddr {address} drop")])?;
                self.cluster.filter(node, &["iif != lo drop".into()])?;
                self.sleep_ms(8_000, 11_000)?;
                filters(self.cluster, &[])
            }
            Kind::SlowSource => {
                self.set_path(|path| path.delay = Duration::from_millis(120));
                self.sleep_ms(4_000, 8_000)
            }
            Kind::HungSource => {
                self.set_path(|path| (path.blocks_requests, path.blocks_replies) = (true, true));
                self.sleep_ms(2_000, 7_000)
            }
            Kind::RestartSource => {
                self.set_path(|path| path.blocks_replies = true);
                self.sleep_ms(200, 500)?;
                self.filer.restart()
            }
            Kind::OverQuota => {
                let set =
                    |world: &World, is_exceeded| world.volume(Share::Coarse).model.lock().is_over_quota = is_exceeded;
                set(self.world, true);
                let result = self.sleep_ms(2_000, 4_000);
                set(self.world, false);
                result
            }
        }
    }
}
