//! The machines, and the operator or the Auto Scaling group that manages them.

use std::{
    collections::BTreeSet,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use fastrand::Rng;
use forebay_cluster::join::Seeds;
use forebay_recovery::{Request, backup::RecoveryKey};
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::{
    drive::Drive,
    group::{self, Group},
    network::MACHINES,
    node::{Node, Setup, TOKEN, VOTERS},
    process::{Machine, Serving, World},
};

const OPERATOR_DELAY: Duration = Duration::from_secs(1);
/// By machine. The first three cannot all vote without giving one zone a majority.
const ZONES: [&str; MACHINES] = ["a", "a", "b", "c", "b"];

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Kind {
    /// The seeds are fixed, and only an operator recovers the cluster.
    Fixed,
    /// The same, with `--persistent-disks`.
    Persistent,
    /// An Auto Scaling group.
    Group,
    /// A group without backups, and so without claims.
    GroupWithoutBackups,
}

pub(crate) struct Fleet {
    world: Arc<World>,
    pub(crate) machines: Vec<Arc<Machine>>,
    pub(crate) group: Option<Arc<Group>>,
    pub(crate) key: Option<RecoveryKey>,
    pub(crate) kind: Kind,
    /// The operator has recovered the cluster during the current fault.
    pub(crate) is_operator_acting: AtomicBool,
}

impl std::ops::Deref for Fleet {
    type Target = World;

    fn deref(&self) -> &World {
        &self.world
    }
}

impl Fleet {
    /// In most fleets, the machines beyond the number of voters are Spot instances, which vote only if they must.
    pub(crate) fn new(home: &Path, (world, export): (Arc<World>, &str), kind: Option<Kind>, mut random: Rng) -> Self {
        let trace = &world.trace;
        let on_demand = if random.u8(..4) == 0 { MACHINES } else { VOTERS };
        let kind =
            kind.unwrap_or([Kind::Fixed, Kind::Persistent, Kind::Group, Kind::GroupWithoutBackups][random.usize(..4)]);
        let zones = if random.bool() { ZONES } else { [""; MACHINES] };
        trace.log(format!("{kind:?} in zones {zones:?}; machines from {on_demand} on are Spot instances"));
        let key =
            RecoveryKey::new("a recovery key for the simulation").ok().filter(|_| kind != Kind::GroupWithoutBackups);
        let machine = |number: usize| {
            let drive = Drive::new(home.join(number.to_string()), random.fork());
            let (may_vote, has_persistent_disks) = (number < on_demand, kind == Kind::Persistent);
            let setup = Setup {
                may_vote,
                zone: zones[number],
                has_persistent_disks,
                token: TOKEN,
                key: key.clone(),
                export: export.into(),
            };
            Arc::new(Machine { number, setup, drive, world: world.clone(), process: Mutex::default() })
        };
        Self {
            machines: (0..MACHINES).map(machine).collect(),
            world,
            group: matches!(kind, Kind::Group | Kind::GroupWithoutBackups).then(Arc::default),
            key,
            kind,
            is_operator_acting: false.into(),
        }
    }

    pub(crate) fn serving(&self) -> watch::Receiver<Serving> {
        self.serving.subscribe()
    }

    /// Terminates a machine that has stopped. The next one at its address has an empty disk.
    pub(crate) fn terminate(&self, machine: usize) {
        self.trace.log(format!("machine {machine} is terminated"));
        self.machines[machine].drive.wipe();
        self.group.iter().for_each(|group| group.terminate(machine));
    }

    pub(crate) fn start(&self, machine: usize) {
        let seeds = self.group.as_ref().map_or_else(|| group::only(&(0..MACHINES).collect()), |it| it.launch(machine));
        self.spawn(machine, seeds, self.machines[machine].setup.clone());
    }

    fn spawn(&self, machine: usize, seeds: Arc<dyn Seeds>, setup: Setup) {
        let running = self.machines[machine].clone().supervise(seeds, setup);
        tokio::spawn(
            async move { running.await.unwrap_or_else(|error| panic!("machine {machine} has failed: {error:#}")) },
        );
    }

    /// Starts nodes that have no evidence of the cluster: no recovery key, and only each other as seeds.
    pub(crate) fn start_unguarded(&self, machines: &BTreeSet<usize>) {
        for machine in machines {
            self.spawn(*machine, group::only(machines), Setup { key: None, ..self.machines[*machine].setup.clone() });
        }
    }

    /// Runs `forebay recover --confirm-stopped` on one running node after the other, until one accepts.
    pub(crate) async fn recover(&self) {
        self.is_operator_acting.store(true, Ordering::Relaxed);
        loop {
            for machine in &self.machines {
                let Some(process) = machine.process.lock().clone() else { continue };
                let (request, reply) = Request::new(true);
                drop(process.requests.try_send(request));
                let reply = process.platform.wire.port.closed.run_until_cancelled(reply).await;
                self.trace.log(format!("recover on machine {}: {reply:?}", machine.number));
                if matches!(reply, Some(Ok(Ok(_)))) {
                    return;
                }
            }
            tokio::time::sleep(OPERATOR_DELAY).await;
        }
    }

    pub(crate) fn stall_disk(&self, machine: usize, is_stalled: bool) {
        self.machines[machine].drive.replica.lock().set_stalled(is_stalled);
    }

    /// Describes a machine by its role in Raft.
    pub(crate) fn describe(&self, machine: usize) -> String {
        let status = self.serving.borrow()[machine].as_ref().map(|node| node.cluster.plane.group().status());
        let role = match status {
            Some(status) if status.leads => "leader",
            Some(status) if status.voters.contains(&status.id) => "voter",
            _ => "learner",
        };
        format!("{role} on machine {machine}")
    }

    /// Whether all machines serve and own files, and the cluster would survive the loss of any of them.
    pub(crate) fn is_whole(&self) -> bool {
        let serving = self.serving.borrow();
        let ids: BTreeSet<u64> = serving.iter().flatten().map(|node| node.cluster.me.0).collect();
        let is_ready = |node: &Arc<Node>| {
            let (status, ring) =
                (node.cluster.plane.group().status(), node.cluster.plane.read(|it| it.nodes.ring().clone()));
            let has_voters = status.settled_voters.len() == VOTERS && status.voters == status.settled_voters;
            let has_ring = ring.members.iter().map(|(id, _)| id.0).collect::<BTreeSet<_>>() == ids;
            has_voters && status.voters.is_subset(&ids) && has_ring && node.coherence.is_converged(ring.epoch)
        };
        ids.len() == MACHINES && serving.iter().flatten().all(is_ready)
    }
}
