//! Notifies blocked lock requests when the lock becomes free (CB_NOTIFY_LOCK, RFC 8881 §20.11). Without it, Linux polls
//! at intervals of up to half a minute.
//!
//! The lock is not reserved for a waiter. The first request gets it.

use std::{sync::Weak, time::Duration};

use forebay_proto::nfs4::{
    StateOwner,
    callback::{CallbackOp, CbNotifyLockArgs},
};
use forebay_telemetry::panics::permanent;
use tokio::{sync::mpsc, time::Instant};

use crate::{cluster_state::locks, server::Server, state::waiting::Waiter};

/// The polling interval for awaited locks. Polling is needed because another node may release them.
const POLL_INTERVAL: Duration = Duration::from_millis(25);
/// A waiter that has not repeated its request by then is dropped.
const WAITER_TTL: Duration = Duration::from_secs(90);
/// Maximum number of waiters. Further ones rely on their own polling.
const WAITERS_MAX: usize = 4096;

fn is_free(waiter: &Waiter, server: &Server) -> bool {
    let local = server.files.of(waiter.key).test_lock(waiter.key, &waiter.owner, waiter.range, waiter.write);
    local.is_none() && locks::is_free(&server.plane, waiter.key, &waiter.owner, waiter.range, waiter.write)
}

async fn notify(waiter: Waiter) {
    let owner = forebay_proto::nfs4::LimitedOpaque::new(waiter.owner.owner).unwrap_or_default();
    let owner = StateOwner { clientid: waiter.owner.client, owner };
    let notify = CallbackOp::NotifyLock(CbNotifyLockArgs { handle: waiter.handle, owner });
    // If the callback fails, the client polls by itself.
    let _ = waiter.session.callback_status(notify).await;
}

/// Registers a waiter whose blocking lock request was denied.
pub fn register(server: &Server, waiter: Waiter) {
    let _ = server.lock_waiters.try_send(waiter);
}

/// Starts the task that notifies waiters, and returns its queue.
pub(crate) fn start(server: Weak<Server>) -> mpsc::Sender<Waiter> {
    let (sender, receiver) = mpsc::channel(WAITERS_MAX);
    tokio::spawn(permanent("the notification of lock waiters", watch(server, receiver)));
    sender
}

async fn watch(server: Weak<Server>, mut queue: mpsc::Receiver<Waiter>) {
    let mut waiters: Vec<(Waiter, Instant)> = Vec::new();
    loop {
        if waiters.is_empty() {
            let Some(waiter) = queue.recv().await else { return };
            waiters.push((waiter, Instant::now()));
        }
        while let Ok(waiter) = queue.try_recv() {
            waiters.retain(|(other, _)| !other.is_same(&waiter));
            if waiters.len() < WAITERS_MAX {
                waiters.push((waiter, Instant::now()));
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        let Some(server) = server.upgrade() else { return };
        let free = waiters.extract_if(.., |(waiter, since)| {
            since.elapsed() > WAITER_TTL || !waiter.session.back.is_up() || is_free(waiter, &server)
        });
        free.for_each(|(waiter, _)| drop(tokio::spawn(notify(waiter))));
    }
}
