//! What happens to a cluster on ordinary days, and must not set off a recovery that harms it.

use std::time::Duration;

use fastrand::Rng;
use forebay_recovery::backup::{HIDDEN, restore::restore_on};
use futures_util::future::join_all;
use tokio::time::{sleep, timeout};

use crate::{
    drive::{self, NAME},
    fleet::Fleet,
    group,
    history::Violation,
    liveness::{Liveness, OUTAGE_MAX, STALL_MAX},
    network::MACHINES,
    node::{Setup, TOKEN},
    outages::{drain, pause, shuffled},
};

const OTHER_TOKEN: &str = "the token of another cluster";
/// Longer than a member waits for the last node.
const SLOW_BOOT: Duration = Duration::from_secs(30);
/// Longer than the pause between two backups.
const BACKUP_TIME: Duration = Duration::from_secs(11);
/// The time in which a majority of the voters must serve after its start.
const START_MAX: Duration = Duration::from_secs(30);

pub(crate) struct Day<'a> {
    pub(crate) fleet: &'a Fleet,
    pub(crate) liveness: &'a Liveness,
    pub(crate) random: &'a mut Rng,
}

impl Day<'_> {
    async fn start(&mut self, machines: &[usize]) {
        let spread_ms = if self.random.bool() { 1 } else { 2_000 };
        for machine in machines {
            self.fleet.start(*machine);
            pause(self.random, spread_ms).await;
        }
    }

    /// All nodes get SIGTERM and keep their disks, and one boots late. If `needs_nothing_else`, that is the one which
    /// exited last, the others must serve without it, and the place of the backups may be missing or full.
    pub(crate) async fn reboot(mut self, needs_nothing_else: bool) -> Result<(), Violation> {
        let (fleet, spread_ms) = (self.fleet, [1, 2_000, 20_000][self.random.usize(..3)]);
        self.liveness.begin(self.fleet, format!("a reboot within {spread_ms} ms"), Vec::new(), OUTAGE_MAX);
        let exits = parking_lot::Mutex::new(Vec::new());
        let stop = async |machine: usize, mut random: Rng| {
            pause(&mut random, spread_ms).await;
            fleet.machines[machine].drain(false).await;
            exits.lock().push(machine);
        };
        join_all((0..MACHINES).map(|machine| stop(machine, self.random.fork()))).await;
        let late = exits.lock()[if needs_nothing_else { MACHINES - 1 } else { self.random.usize(..MACHINES) }];
        match self.random.u8(..3) {
            0 if needs_nothing_else && fleet.files.exists(HIDDEN) => fleet.files.remove(HIDDEN),
            1 if needs_nothing_else => fleet.files.set_full(&[HIDDEN, &format!("{HIDDEN}/generations")]),
            _ => {}
        }
        let others: Vec<_> = shuffled(self.random).into_iter().filter(|machine| *machine != late).collect();
        self.start(&others).await;
        let mut serving = fleet.serving();
        let serve = serving.wait_for(|all| others.iter().all(|machine| all[*machine].is_some()));
        if needs_nothing_else && timeout(START_MAX, serve).await.is_err() {
            return Err(Violation::new(
                "liveness",
                format!("after a reboot, the others do not serve without machine {late}"),
            ));
        }
        fleet.files.set_full(&[]);
        sleep(SLOW_BOOT).await;
        fleet.start(late);
        Ok(())
    }

    /// The place of the backups is reverted to a night when the cluster was stopped, and is full. A node is cut off.
    pub(crate) async fn roll_back(mut self) -> Result<(), Violation> {
        let (fleet, machines) = (self.fleet, shuffled(self.random));
        self.liveness.begin(self.fleet, "a night without nodes".into(), Vec::new(), OUTAGE_MAX);
        drain(fleet, &machines, self.random).await;
        let snapshot = fleet.files.snapshot(HIDDEN);
        self.start(&machines).await;
        self.liveness.recover(fleet).await?;
        let alone = self.random.usize(..MACHINES);
        self.liveness.begin(
            self.fleet,
            format!("a rollback, with the {} cut off", fleet.describe(alone)),
            vec![alone],
            STALL_MAX,
        );
        fleet.files.revert(snapshot);
        // Clients that move cause a new backup, which would hide the final one.
        fleet.files.set_full(&[HIDDEN]);
        fleet.network.split(&[alone]);
        sleep(SLOW_BOOT + BACKUP_TIME).await;
        fleet.files.set_full(&[]);
        fleet.network.heal();
        sleep(BACKUP_TIME).await;
        Ok(())
    }

    /// Takes a machine out of the cluster, and empties its disk.
    async fn spare_machine(&mut self, description: &str) -> usize {
        let machine = self.random.usize(..MACHINES);
        self.liveness.begin(self.fleet, format!("{description} on machine {machine}"), vec![machine], STALL_MAX);
        drain(self.fleet, &[machine], self.random).await;
        self.fleet.terminate(machine);
        machine
    }

    /// Runs a node that must not serve and knows no other, and then empties its disk.
    async fn run_test_node(&self, machine: usize, token: &'static str) -> Result<(), Violation> {
        let (host, mut serving) = (self.fleet.machines[machine].clone(), self.fleet.serving());
        let setup = Setup { token, ..host.setup.clone() };
        tokio::spawn(host.clone().supervise(group::only(&[machine].into()), setup));
        if timeout(SLOW_BOOT, serving.wait_for(|all| all[machine].is_some())).await.is_ok() {
            return Err(Violation::new(
                "one-cluster",
                format!("a test on machine {machine} has taken the cluster over"),
            ));
        }
        host.end();
        host.drive.wipe();
        Ok(())
    }

    /// An operator restores the newest backup on a spare machine, with any token, and starts its node.
    pub(crate) async fn drill(mut self) -> Result<(), Violation> {
        let (fleet, machine) = (self.fleet, self.spare_machine("a drill").await);
        sleep(BACKUP_TIME).await;
        let newest = fleet.files.names(HIDDEN).into_iter().filter(|name| name.ends_with(".copy")).max();
        let backup = fleet.files.get(&format!("{HIDDEN}/{}", newest.expect("the fleet has backups")));
        let (data_dir, key) = (&fleet.machines[machine].drive.data_dir, fleet.key.as_ref().expect("it has backups"));
        restore_on((data_dir, drive::seed), Some(NAME), Duration::from_secs(2), &backup[..], key).expect("it is whole");
        let token = if self.random.bool() { TOKEN } else { OTHER_TOKEN };
        self.run_test_node(machine, token).await?;
        fleet.start(machine);
        Ok(())
    }

    /// While the cluster is stopped, a node starts with its name and recovery key, and another token.
    pub(crate) async fn namesake(mut self) -> Result<(), Violation> {
        let (spare, machines) = (self.spare_machine("a namesake").await, shuffled(self.random));
        self.liveness.begin(self.fleet, "a night with a namesake".into(), Vec::new(), OUTAGE_MAX);
        let members: Vec<_> = machines.iter().copied().filter(|machine| *machine != spare).collect();
        drain(self.fleet, &members, self.random).await;
        self.run_test_node(spare, OTHER_TOKEN).await?;
        self.start(&machines).await;
        Ok(())
    }

    /// The machines of one zone lose power. Without zones, that is one machine.
    pub(crate) async fn lose_zone(mut self) {
        let (fleet, first) = (self.fleet, self.random.usize(..MACHINES));
        let zone = fleet.machines[first].setup.zone;
        let is_lost =
            |machine: &usize| *machine == first || !zone.is_empty() && fleet.machines[*machine].setup.zone == zone;
        let victims: Vec<_> = (0..MACHINES).filter(is_lost).collect();
        self.liveness.begin(
            self.fleet,
            format!("the loss of machines {victims:?} in zone {zone:?}"),
            victims.clone(),
            STALL_MAX,
        );
        fleet.network.split(&victims);
        victims.iter().for_each(|machine| fleet.machines[*machine].end());
        sleep(2 * STALL_MAX).await;
        fleet.network.heal();
        self.start(&victims).await;
    }
}
