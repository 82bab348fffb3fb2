//! Divides a client's slots, calls or buffer bytes, or the node's memory for calls, among exports.
//!
//! Linux uses one connection and one session for all exports of a server, and renews its lease there. Calls that wait
//! for one hung source must therefore never take all of either.

use std::{
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{
    sync::Notify,
    time::{Instant, timeout},
};

use crate::files::export::ExportId;

/// A class may hold this many times what it leaves free: four fifths of the pool if it is alone.
const RATIO: usize = 4;
/// A class that has completed no call for this long is stalled, and its excess calls are refused at once.
const STALLED: Duration = Duration::from_secs(1);
/// How long an excess call waits while the client uses other exports too.
const CONTENDED_WAIT: Duration = Duration::from_millis(250);

/// A resource counts as serving several exports for this long after it switched between two.
const CONTENDED_FOR: Duration = Duration::from_secs(60);

/// Whether several exports use a resource.
#[derive(Debug, Default)]
pub(crate) struct Contention {
    last_export: AtomicU64,
    switched: Mutex<Option<Instant>>,
}

impl Contention {
    pub(crate) fn record_use(&self, export: ExportId) {
        let (current, before) = (export.number(), self.last_export.load(Ordering::Relaxed));
        if current != before {
            self.last_export.store(current, Ordering::Relaxed);
            *self.switched.lock() = (before != 0).then(Instant::now);
        }
    }

    pub(crate) fn is_contended(&self) -> bool {
        self.switched.lock().is_some_and(|at| at.elapsed() < CONTENDED_FOR)
    }
}

/// Calls that compete with each other. Reads are apart from mutations, which wait through an outage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Class {
    pub(crate) export: ExportId,
    pub(crate) is_mutation: bool,
}

/// A request for part of a pool, in the pool's unit: slots, calls or bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Claim {
    pub(crate) weight: usize,
    /// The size of the whole pool.
    pub(crate) capacity: usize,
}

#[derive(Debug)]
struct Account {
    class: Class,
    held: usize,
    /// When the account was opened, or last released something.
    progressed: Instant,
}

/// One resource of a connection, a session or the node.
#[derive(Debug, Default)]
pub(crate) struct Pool {
    accounts: Mutex<Vec<Account>>,
    released: Notify,
}

/// Part of a pool, released on drop.
#[derive(Debug)]
pub(crate) struct Share {
    pool: Arc<Pool>,
    class: Class,
    weight: usize,
}

impl Pool {
    /// Takes a share for a claim. A class that is over its limit waits as long as it makes progress and no other
    /// export is in use, which is plain backpressure. `None`: the call is to be answered with DELAY.
    pub(crate) async fn acquire(
        self: &Arc<Self>,
        class: Class,
        Claim { weight, capacity }: Claim,
        is_contended: impl Fn() -> bool,
    ) -> Option<Share> {
        let mut first_refusal = None;
        loop {
            let mut released = pin!(self.released.notified());
            if first_refusal.is_some() {
                released.as_mut().enable();
            }
            let Err(progressed) = self.try_acquire(class, weight, capacity) else {
                return Some(Share { pool: self.clone(), class, weight });
            };
            let Some(since) = first_refusal else {
                first_refusal = Some(Instant::now());
                continue;
            };
            if progressed.elapsed() >= STALLED || since.elapsed() >= CONTENDED_WAIT && is_contended() {
                return None;
            }
            let _ = timeout(CONTENDED_WAIT, released).await;
        }
    }

    /// Fails with the time of the class's last progress.
    fn try_acquire(&self, class: Class, weight: usize, capacity: usize) -> Result<(), Instant> {
        let mut accounts = self.accounts.lock();
        let free = capacity.saturating_sub(accounts.iter().map(|account| account.held).sum::<usize>() + weight);
        match accounts.iter_mut().find(|account| account.class == class) {
            None => accounts.push(Account { class, held: weight, progressed: Instant::now() }),
            Some(account) if account.held + weight <= RATIO * free => account.held += weight,
            Some(account) => return Err(account.progressed),
        }
        Ok(())
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.pool.accounts.lock().retain_mut(|account| {
            if account.class == self.class {
                (account.held, account.progressed) = (account.held - self.weight, Instant::now());
            }
            account.held > 0
        });
        self.pool.released.notify_waiters();
    }
}
