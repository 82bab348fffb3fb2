//! The faults. Each begins in a whole cluster. Those here leave nodes that can reach each other and the source.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use clap::ValueEnum;
use fastrand::Rng;
use tokio::time::sleep;

use crate::{
    clients::Clients,
    fleet::{Fleet, Kind},
    history::Violation,
    liveness::{Liveness, STALL_MAX},
    network::MACHINES,
    ordinary_days::Day,
    outages::{Outage, drain, pause},
    source_faults::Trouble,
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
    /// A machine loses power in the middle of a write. Its log keeps a part of that, or becomes unreadable.
    TornLog,
    /// A follower restarts with the replica that it had some seconds ago.
    RevertDisk,
    /// A machine is isolated, and then catches up on a slow link.
    SlowLink,
    /// A node dies while it waits for the replies to calls that the filer has executed.
    LoseReply,
    /// The same calls are in flight when the load balancer resets all connections.
    ResetClients,
    /// A node's calls reach the filer late, also after its death.
    LateCalls,
    /// No node can reach the filer.
    CutFiler,
    /// The filer restarts, and perhaps a node dies in its grace period.
    RestartFiler,
    /// No node can reach another.
    SplitAll,
    /// A client vanishes with its locks.
    LoseClient,
    /// Two to five machines lose power, among them two voters, and return with their disks.
    PowerCut,
    /// The same machines vanish. New ones start, at first in two halves.
    LoseQuorum,
    /// The same machines stop. An operator recovers the cluster, and then they return with their disks.
    OldNodesReturn,
    /// All nodes drain. They return with or without their disks, at first in two halves.
    ScaleToZero,
    /// All nodes get SIGTERM, in any order, and return with their disks. One boots late.
    Reboot,
    /// The backups are reverted to a final one, and a node is cut off.
    RollBack,
    /// A backup is restored on a spare machine while the cluster runs.
    Drill,
    /// While the cluster is stopped, a node with its name and another token starts.
    Namesake,
    /// The machines of a zone lose power.
    LoseZone,
    /// A planted fault: the reboot of a fleet with `--persistent-disks`, in any fleet.
    UndeclaredReboot,
    /// A planted fault: three new nodes that know nothing of the cluster bootstrap another.
    SecondBootstrap,
    /// A planted fault: the operator recovers on an isolated node while the others run.
    WrongRecovery,
    /// A planted fault: all nodes overlook their replicas, and so restore a backup.
    OverlookedReplicas,
}

impl Fault {
    pub(crate) fn is_planted(self) -> bool {
        matches!(self, Self::UndeclaredReboot | Self::SecondBootstrap | Self::WrongRecovery | Self::OverlookedReplicas)
    }

    /// Returns when the fault has ended.
    pub(crate) async fn inject(
        self,
        (fleet, clients): (&Fleet, &Clients),
        liveness: &Liveness,
        random: &mut Rng,
    ) -> Result<(), Violation> {
        fleet.group.iter().for_each(|group| group.put_in_service());
        fleet.is_operator_acting.store(false, Ordering::Relaxed);
        fleet.network.slow.lock().take();
        let outage = || Outage::begin(fleet, liveness, format!("{self:?}"));
        let day = |random| Day { fleet, liveness, random };
        let trouble = |random| Trouble { fleet, clients, liveness, random };
        match self {
            Self::LoseReply | Self::ResetClients => trouble(random).lose_replies(self == Self::LoseReply).await,
            Self::LateCalls => trouble(random).delay_calls(clients.workstation().history.source).await,
            Self::CutFiler => trouble(random).cut_filer().await,
            Self::RestartFiler => trouble(random).restart_filer().await,
            Self::SplitAll => trouble(random).split_all().await,
            Self::LoseClient => trouble(random).lose_client().await?,
            Self::OverlookedReplicas => outage().overlook_replicas().await,
            Self::Reboot => day(random).reboot(fleet.kind == Kind::Persistent).await?,
            Self::UndeclaredReboot => day(random).reboot(true).await?,
            Self::RollBack | Self::Drill | Self::Namesake if fleet.key.is_none() => day(random).reboot(false).await?,
            Self::RollBack => day(random).roll_back().await?,
            Self::Drill => day(random).drill().await?,
            Self::Namesake => day(random).namesake().await?,
            Self::LoseZone => day(random).lose_zone().await,
            Self::PowerCut => outage().power_cut(random).await,
            Self::LoseQuorum => outage().lose_quorum(random).await,
            // Only a claim keeps a majority of old voters from serving.
            Self::OldNodesReturn if fleet.key.is_none() => outage().lose_quorum(random).await,
            Self::OldNodesReturn => outage().old_nodes_return(random).await,
            Self::ScaleToZero => outage().scale_to_zero(random).await,
            Self::SecondBootstrap => outage().second_bootstrap().await,
            Self::WrongRecovery => outage().wrong_recovery().await,
            _ => self.inject_in_minority(fleet, liveness, random).await,
        }
        Ok(())
    }

    async fn inject_in_minority(self, fleet: &Fleet, liveness: &Liveness, random: &mut Rng) {
        let mut first = random.usize(..MACHINES);
        // Only the leader can tell that a replica has been reverted.
        if self == Self::RevertDisk && fleet.describe(first).starts_with("leader") {
            first = (first + 1) % MACHINES;
        }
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
        liveness.begin(fleet, description, victims.clone(), STALL_MAX);
        match self {
            Self::Kill => fleet.machines[first].end(),
            Self::Replace => {
                fleet.network.split(&[first]);
                fleet.machines[first].end();
            }
            Self::Drain | Self::DrainSeveral => {
                drain(fleet, &victims, random).await;
            }
            Self::TornLog => {
                let disk = fleet.machines[first].drive.replica.lock().clone();
                disk.set_stalled(true);
                pause(random, 200).await;
                disk.tear(random.usize(..4));
                fleet.machines[first].end();
                disk.set_stalled(false);
                if random.bool() {
                    disk.damage();
                }
            }
            Self::RevertDisk => {
                let image = fleet.machines[first].drive.replica.lock().image();
                pause(random, 10_000).await;
                fleet.machines[first].end();
                *fleet.machines[first].drive.replica.lock() = Arc::new(image);
            }
            Self::Isolate | Self::SlowLink => fleet.network.split(&[first]),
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
            Self::CutSource => fleet.network.cut_source(first, random.bool()),
            _ => unreachable!("{self:?} is an outage"),
        }
        sleep(duration).await;
        fleet.trace.log("the fault ends".into());
        fleet.network.heal();
        for machine in victims {
            match self {
                Self::Kill | Self::Replace | Self::Drain | Self::DrainSeveral => {
                    if self == Self::Replace || (self != Self::Kill && random.bool()) {
                        fleet.terminate(machine);
                    }
                    fleet.start(machine);
                }
                Self::TornLog | Self::RevertDisk => fleet.start(machine),
                Self::SlowLink => *fleet.network.slow.lock() = Some(machine),
                Self::StallDisk => fleet.stall_disk(machine, false),
                _ => {}
            }
        }
    }
}
