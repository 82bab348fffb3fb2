//! The faults of the filer, of the paths to it, and of clients.

use std::{future::ready, time::Duration};

use fastrand::Rng;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::{
    clients::Clients,
    filer::LEASE,
    fleet::Fleet,
    history::Violation,
    liveness::{Liveness, OUTAGE_MAX, STALL_MAX},
    network::{MACHINES, Protocol},
    outages::pause,
    programs::locks::{WHOLE, hold},
    source::{RECORDS, own_lock},
};

/// Long enough for most programs to have a call in flight, and shorter than a node's timeout.
const HOLD_TIME: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The client's lease at a node, that of the node at the filer, and the time to notice.
const RELEASE_MAX: Duration = Duration::from_secs(2 * LEASE.as_secs() + 10);

pub(crate) struct Trouble<'a> {
    pub(crate) fleet: &'a Fleet,
    pub(crate) clients: &'a Clients,
    pub(crate) liveness: &'a Liveness,
    pub(crate) random: &'a mut Rng,
}

impl Trouble<'_> {
    /// Clients may wait, but lose nothing.
    fn begin_pause(&self, description: &str) {
        self.liveness.begin(self.fleet, description.into(), Vec::new(), OUTAGE_MAX);
        self.liveness.keep_state();
    }

    /// The leader in three of four cases.
    fn victim(&mut self) -> usize {
        let any = self.random.usize(..MACHINES);
        let leader = (0..MACHINES).find(|machine| self.fleet.describe(*machine).starts_with("leader"));
        leader.filter(|_| self.random.u8(..4) > 0).unwrap_or(any)
    }

    async fn restart(&mut self, machine: usize, limit_ms: u64) {
        self.fleet.machines[machine].end();
        pause(self.random, limit_ms).await;
        self.fleet.start(machine);
    }

    /// The filer executes changes of names, and its replies are held up. Then the node that waits for most of them dies, or
    /// else the load balancer resets all connections.
    pub(crate) async fn lose_replies(mut self, kills: bool) {
        self.liveness.begin(
            self.fleet,
            format!("replies that are lost with {}", if kills { "a node" } else { "connections" }),
            (0..MACHINES).collect(),
            STALL_MAX,
        );
        self.fleet.filer.hold_replies();
        sleep(HOLD_TIME).await;
        if kills {
            let machine = self.fleet.filer.answer_again();
            return self.restart(machine, 8_000).await;
        }
        std::mem::replace(&mut *self.fleet.balancer.lock(), CancellationToken::new()).cancel();
        pause(self.random, 1_000).await;
        self.fleet.filer.answer_again();
    }

    /// A node's calls reach the filer late, also after its death. Nothing can fence those of NFSv3.
    pub(crate) async fn delay_calls(mut self, source: Protocol) {
        let machine = self.victim();
        self.liveness.begin(
            self.fleet,
            format!("late calls of the {}", self.fleet.describe(machine)),
            vec![machine],
            STALL_MAX,
        );
        *self.fleet.network.late.lock() = (source == Protocol::Nfs4).then_some(machine);
        pause(self.random, 3_000).await;
        self.fleet.machines[machine].end();
        self.fleet.network.late.lock().take();
        sleep(crate::network::LATE_MAX).await;
        self.fleet.start(machine);
    }

    /// No node reaches the filer: for a third of its lease, or else for two.
    pub(crate) async fn cut_filer(self) {
        let (is_long, is_silent) = (self.random.bool(), self.random.bool());
        match is_long {
            true => self.liveness.begin(self.fleet, "a long cut of the filer".into(), Vec::new(), OUTAGE_MAX),
            false => self.begin_pause("a short cut of the filer"),
        }
        (0..MACHINES).for_each(|machine| self.fleet.network.cut_source(machine, is_silent));
        sleep(if is_long { 2 * LEASE } else { LEASE / 3 }).await;
        self.fleet.network.heal();
    }

    /// In half of the cases a node dies in the filer's grace period.
    pub(crate) async fn restart_filer(mut self) {
        self.begin_pause("a restart of the filer");
        let (filer, machine) = (&self.fleet.filer, self.victim());
        filer.start().await;
        if self.random.bool() {
            pause(self.random, 2_000).await;
            self.restart(machine, 20_000).await;
        }
        while filer.is_in_grace() {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// For two leases, no node reaches another, and all reach the filer.
    pub(crate) async fn split_all(self) {
        self.begin_pause("a partition of all nodes");
        (0..MACHINES).for_each(|machine| self.fleet.network.split(&[machine]));
        sleep(2 * LEASE).await;
        self.fleet.network.heal();
    }

    /// The workstation must get a lock of the vanished client that no other client wants.
    pub(crate) async fn lose_client(self) -> Result<(), Violation> {
        self.liveness.begin(self.fleet, "the loss of a client".into(), Vec::new(), STALL_MAX);
        let (number, began, workstation) =
            (self.clients.unplug_any(self.random), Instant::now(), self.clients.workstation());
        let path = own_lock(number);
        while hold(&workstation, (&path, WHOLE), false, ready(())).await != Ok(true) {
            if began.elapsed() > RELEASE_MAX {
                let detail = format!("{path} is still locked {RELEASE_MAX:?} after its client has vanished");
                workstation.history.notice_of_locks("dead-client-blocks-workstation", detail);
                break;
            }
            sleep(POLL_INTERVAL).await;
        }
        // A server may keep the other locks until another client requests a conflicting one.
        let successor = self.clients.replace(number, self.random);
        let sweep = hold(&successor, (RECORDS, WHOLE), true, ready(()));
        let swept = timeout(OUTAGE_MAX, sweep).await;
        swept.map(drop).map_err(|_| Violation::new("liveness", "the locks of a vanished client block its successor"))
    }
}
