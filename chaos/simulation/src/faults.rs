//! The faults. Each begins in a whole cluster, and leaves nodes that can reach each other and the source.

use std::time::Duration;

use clap::ValueEnum;
use fastrand::Rng;
use futures_util::future::join_all;
use tokio::time::sleep;

use crate::{
    fleet::Fleet,
    liveness::{Liveness, STALL_MAX},
    network::MACHINES,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Fault {
    /// A process is killed, and restarts.
    Kill,
    /// A machine vanishes, and one with an empty disk takes its address.
    Replace,
    /// A node drains, and returns with or without its disk.
    Drain,
    /// Two to four nodes do that at about the same time.
    DrainSeveral,
    /// A machine can reach the source and no other machine.
    Isolate,
    /// A machine's messages to the others, or theirs to it, do not arrive.
    OneWay,
    /// Two machines cannot reach each other.
    Partial,
    /// Writes to a machine's Raft log do not complete.
    StallDisk,
    /// A machine cannot reach the source.
    CutSource,
}

impl Fault {
    /// Returns when the fault has ended.
    pub(crate) async fn inject(self, fleet: &mut Fleet, liveness: &Liveness, random: &mut Rng) {
        let first = random.usize(..MACHINES);
        let mut victims: Vec<usize> = (0..MACHINES).filter(|machine| *machine != first).collect();
        random.shuffle(&mut victims);
        let second = victims[0];
        victims.insert(0, first);
        victims.truncate(match self {
            Self::DrainSeveral => random.usize(2..MACHINES),
            Self::Partial => 2,
            _ => 1,
        });
        // Short faults end within a lease or an election. Long ones show whether the others make progress meanwhile.
        let limit = [Duration::from_secs(1), Duration::from_secs(8)].get(random.usize(..4)).copied();
        let duration = limit.map_or(STALL_MAX + Duration::from_secs(15), |limit| limit.mul_f64(random.f64()));
        let roles: Vec<_> = victims.iter().map(|machine| fleet.describe(*machine)).collect();
        let description = format!("{self:?} of {} for {duration:.1?}", roles.join(" and "));
        fleet.trace.log(description.clone());
        liveness.begin(description, victims.clone());
        match self {
            Self::Kill => fleet.end(fleet.withdraw(first)),
            Self::Replace => {
                fleet.network.isolate(first);
                fleet.end(fleet.withdraw(first));
            }
            Self::Drain | Self::DrainSeveral => {
                let mut delay = |machine| Duration::from_millis(if machine == first { 0 } else { random.u64(..2_000) });
                join_all(victims.iter().map(|machine| drain(fleet, *machine, delay(*machine)))).await;
            }
            Self::Isolate => fleet.network.isolate(first),
            Self::OneWay => {
                let is_mute = random.bool();
                for other in (0..MACHINES).filter(|other| *other != first) {
                    if is_mute { fleet.network.block(first, other) } else { fleet.network.block(other, first) }
                }
            }
            Self::Partial => {
                fleet.network.block(first, second);
                fleet.network.block(second, first);
            }
            Self::StallDisk => fleet.stall_disk(first, true),
            Self::CutSource => fleet.cut_source(first, true),
        }
        sleep(duration).await;
        fleet.trace.log("the fault ends".into());
        fleet.network.heal();
        for machine in victims {
            match self {
                Self::Kill | Self::Replace | Self::Drain | Self::DrainSeveral => {
                    if self == Self::Replace || (self != Self::Kill && random.bool()) {
                        fleet.replace_disk(machine);
                    }
                    fleet.start(machine);
                }
                Self::StallDisk => fleet.stall_disk(machine, false),
                Self::CutSource => fleet.cut_source(machine, false),
                Self::Isolate | Self::OneWay | Self::Partial => {}
            }
        }
    }
}

async fn drain(fleet: &Fleet, machine: usize, delay: Duration) {
    sleep(delay).await;
    let node = fleet.withdraw(machine);
    node.leave().await;
    fleet.end(node);
}
