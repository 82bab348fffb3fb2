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
use crate::{lab::fleet::Fleet, random::Random, stage::INTERRUPTED};

/// The delay of a healthy path to the source, in each direction.
const USUAL_DELAY: Duration = Duration::from_millis(2);
/// Time for peer connections and the ring to converge after a node returns.
const SETTLING: Duration = Duration::from_secs(2);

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
    pub(super) fleet: &'a mut Fleet<'net>,
    pub(super) filer: &'a Filer,
    pub(super) world: &'a World,
    pub(super) random: Random,
}

fn pass(time: Duration) -> Result<()> {
    let began = Instant::now();
    while began.elapsed() < time {
        ensure!(!INTERRUPTED.load(Ordering::Relaxed), "interrupted");
        std::thread::sleep(Duration::from_millis(20));
    }
    Ok(())
}

impl Faults<'_, '_> {
    /// Injects faults for `duration`. Every kind occurs once before any repeats.
    pub(super) fn run(&mut self, duration: Duration) -> Result<()> {
        let (began, mut deck) = (Instant::now(), Vec::new());
        self.set_path(|_| ());
        loop {
            self.pass_ms(3_000, 7_000)?;
            if began.elapsed() >= duration {
                return Ok(());
            }
            if deck.is_empty() {
                deck.extend(KINDS);
            }
            let kind = deck.swap_remove(self.random.below(deck.len() as u64) as usize);
            let is_of_node = matches!(kind, Kind::KillNode | Kind::FreezeNode | Kind::PartitionNode);
            let (node, began_us) = (self.random.below(self.fleet.len() as u64) as usize, self.world.now_us());
            self.inject(kind, node)?;
            self.set_path(|_| ());
            if is_of_node {
                self.fleet.wait_until_whole()?;
            }
            let name = if is_of_node { format!("{kind:?} {node}") } else { format!("{kind:?}") };
            let during_us = began_us..self.world.now_us() + SETTLING.as_micros() as u64;
            self.world.log.lock().faults.push(Fault { name, during_us, is_of_node });
        }
    }

    fn pass_ms(&mut self, least: u64, most: u64) -> Result<()> {
        pass(Duration::from_millis(least + self.random.below(most - least)))
    }

    /// Replaces the state of the path by a healthy one with these changes.
    fn set_path(&self, change: impl FnOnce(&mut Path)) {
        let mut path = Path { delay: USUAL_DELAY, ..Path::default() };
        change(&mut path);
        self.filer.path.send_replace(path);
    }

    fn inject(&mut self, kind: Kind, node: usize) -> Result<()> {
        let address = self.fleet.address(node).into();
        match kind {
            Kind::KillNode => {
                // Hold back replies, so that the node dies with calls executed but unacknowledged.
                self.set_path(|path| path.holds_replies = true);
                self.pass_ms(100, 300)?;
                self.fleet.kill_node(node);
                self.set_path(|_| ());
                self.pass_ms(1_000, 6_000)?;
                self.fleet.start_node(node)?;
                self.pass_ms(1_000, 1_001)
            }
            Kind::FreezeNode => {
                self.fleet.signal_node(node, libc::SIGSTOP);
                let passed = self.pass_ms(1_000, 8_000);
                self.fleet.signal_node(node, libc::SIGCONT);
                passed
            }
            Kind::PartitionNode => {
                self.set_path(|path| path.delays_node = Some(address));
                self.pass_ms(300, 600)?;
                let filters = |fleet: &Fleet<'_>, rules: &[String]| {
                    (0..fleet.len()).try_for_each(|other| fleet.filter(other, rules))
                };
                filters(self.fleet, &[format!("ip saddr {address} drop")])?;
                self.fleet.filter(node, &["iif != lo drop".into()])?;
                self.pass_ms(8_000, 11_000)?;
                filters(self.fleet, &[])
            }
            Kind::SlowSource => {
                self.set_path(|path| path.delay = Duration::from_millis(120));
                self.pass_ms(4_000, 8_000)
            }
            Kind::HungSource => {
                self.set_path(|path| (path.holds_requests, path.holds_replies) = (true, true));
                self.pass_ms(2_000, 7_000)
            }
            Kind::RestartSource => {
                self.set_path(|path| path.holds_replies = true);
                self.pass_ms(200, 500)?;
                self.filer.restart()
            }
            Kind::OverQuota => {
                let set = |world: &World, is_over| world.volume(Share::Coarse).model.lock().is_over_quota = is_over;
                set(self.world, true);
                let passed = self.pass_ms(2_000, 4_000);
                set(self.world, false);
                passed
            }
        }
    }
}
