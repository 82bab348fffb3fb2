//! The faults that take the quorum. Clients may wait while they last, but no other rule is suspended.

use std::time::Duration;

use fastrand::Rng;
use futures_util::future::join_all;
use tokio::time::sleep;

use crate::{
    fleet::{Fleet, Kind},
    liveness::{Liveness, OUTAGE_MAX},
    network::MACHINES,
};

pub(crate) async fn pause(random: &mut Rng, limit_ms: u64) {
    sleep(Duration::from_millis(random.u64(..limit_ms))).await;
}

/// Makes these nodes leave within two seconds.
pub(crate) async fn drain(fleet: &Fleet, machines: &[usize], random: &mut Rng) {
    let drain = async |machine: usize, mut random: Rng| {
        pause(&mut random, if machine == machines[0] { 1 } else { 2_000 }).await;
        fleet.machines[machine].drain(random.bool() || fleet.kind == Kind::Persistent).await;
    };
    join_all(machines.iter().map(|machine| drain(*machine, random.fork()))).await;
}

pub(crate) fn shuffled(random: &mut Rng) -> Vec<usize> {
    let mut machines: Vec<usize> = (0..MACHINES).collect();
    random.shuffle(&mut machines);
    machines
}

pub(crate) struct Outage<'a>(&'a Fleet);

impl<'a> Outage<'a> {
    pub(crate) fn begin(fleet: &'a Fleet, liveness: &Liveness, description: String) -> Self {
        liveness.begin(fleet, description, Vec::new(), OUTAGE_MAX);
        Self(fleet)
    }

    /// Stops two voters and any others within a second, which is too soon for the leader to replace one.
    async fn stop_majority(&self, random: &mut Rng) -> Vec<usize> {
        let mut victims = shuffled(random);
        let is_voter = |machine: &&usize| !self.0.describe(**machine).starts_with("learner");
        let voters: Vec<usize> = victims.iter().filter(is_voter).take(2).copied().collect();
        let share = random.u8(..=4);
        victims.retain(|machine| voters.contains(machine) || random.u8(..4) < share);
        if self.0.key.is_none() && victims.len() == MACHINES {
            // Without backups, a replica must survive.
            victims.pop();
        }
        for machine in &victims {
            self.0.machines[*machine].end();
            pause(random, 200).await;
        }
        victims
    }

    /// Starts machines on both sides of a partition, which heals later.
    async fn start_in_halves(&self, machines: &[usize], random: &mut Rng) {
        self.0.network.split(&shuffled(random)[..random.usize(..=MACHINES / 2)]);
        let spread_ms = if random.bool() { 1 } else { 2_000 };
        for machine in machines {
            self.0.start(*machine);
            pause(random, spread_ms).await;
        }
        pause(random, 15_000).await;
        self.0.trace.log("the halves reach each other".into());
        self.0.network.heal();
    }

    pub(crate) async fn power_cut(self, random: &mut Rng) {
        let victims = self.stop_majority(random).await;
        pause(random, 20_000).await;
        self.start_in_halves(&victims, random).await;
    }

    pub(crate) async fn lose_quorum(self, random: &mut Rng) {
        let victims = self.stop_majority(random).await;
        for machine in &victims {
            pause(random, 3_000).await;
            self.0.terminate(*machine);
        }
        pause(random, 8_000).await;
        self.start_in_halves(&victims, random).await;
        if self.0.group.is_none() {
            self.0.recover().await;
        }
    }

    pub(crate) async fn old_nodes_return(self, random: &mut Rng) {
        let mut victims = self.stop_majority(random).await;
        if victims.len() == MACHINES {
            self.0.terminate(victims[0]);
            self.0.start(victims.remove(0));
        }
        self.0.recover().await;
        // The operator's word holds until the recovered node serves, which follows its claim.
        let mut serving = self.0.serving();
        let before = serving.borrow().iter().flatten().map(|node| node.cluster.me).max();
        drop(serving.wait_for(|all| all.iter().flatten().any(|node| Some(node.cluster.me) > before)).await);
        self.start_in_halves(&victims, random).await;
    }

    pub(crate) async fn scale_to_zero(self, random: &mut Rng) {
        let (machines, share) = (shuffled(random), random.u8(..=4));
        drain(self.0, &machines, random).await;
        let share = if self.0.key.is_some() { share } else { 0 };
        machines.iter().filter(|_| random.u8(..4) < share).for_each(|machine| self.0.terminate(*machine));
        pause(random, 3_000).await;
        self.start_in_halves(&shuffled(random), random).await;
    }

    pub(crate) async fn wrong_recovery(self) {
        self.0.network.split(&[0]);
        self.0.recover().await;
    }

    pub(crate) async fn overlook_replicas(self) {
        for machine in &self.0.machines {
            machine.end();
            std::fs::remove_dir_all(&machine.drive.data_dir).expect("the directory is the run's own");
        }
        (0..MACHINES).for_each(|machine| self.0.start(machine));
        self.0.recover().await;
    }

    pub(crate) async fn second_bootstrap(self) {
        let machines = [0, 1, 2];
        for machine in machines {
            self.0.machines[machine].end();
            self.0.terminate(machine);
        }
        self.0.start_unguarded(&machines.into());
    }
}
