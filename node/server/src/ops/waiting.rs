//! Notifies blocked lock requests when the lock becomes free (CB_NOTIFY_LOCK, RFC 8881 §20.11). Without it, Linux polls
//! at intervals of up to half a minute.
//!
//! The lock is not reserved for a waiter. The first request gets it.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use forebay_proto::nfs4::{
    StateOwner,
    callback::{CallbackOp, CbNotifyLockArgs},
};
use tokio::{sync::mpsc, time::Instant};

use crate::{server::Server, state::waiting::Waiter};

/// The polling interval for awaited locks. Polling is needed because another node may release them.
const LOOK: Duration = Duration::from_millis(25);
/// A waiter that has not repeated its request by then is dropped.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(90);
/// Maximum number of waiters. Further ones rely on their own polling.
const WAITING_MAX: usize = 4096;

fn is_free(waiter: &Waiter, server: &Server) -> bool {
    let here = server.files.of(waiter.key).test_lock(waiter.key, &waiter.owner, waiter.range, waiter.write);
    let shared = server.shared_locks();
    here.is_none() && shared.is_none_or(|shared| shared.is_free(waiter.key, &waiter.owner, waiter.range, waiter.write))
}

async fn notify(waiter: Waiter) {
    let owner = forebay_proto::nfs4::LimitedOpaque::new(waiter.owner.owner).unwrap_or_default();
    let owner = StateOwner { clientid: waiter.owner.client, owner };
    let notify = CallbackOp::NotifyLock(CbNotifyLockArgs { handle: waiter.handle, owner });
    // If the callback fails, the client polls by itself.
    let _ = waiter.session.ask(notify).await;
}

/// Registers a waiter whose blocking lock request was denied.
pub fn wait(server: &Arc<Server>, waiter: Waiter) {
    let waiting = server.waiting.get_or_init(|| {
        let (sender, receiver) = mpsc::channel(WAITING_MAX);
        tokio::spawn(watch(Arc::downgrade(server), receiver));
        sender
    });
    let _ = waiting.try_send(waiter);
}

async fn watch(server: Weak<Server>, mut arriving: mpsc::Receiver<Waiter>) {
    let mut waiting: Vec<(Waiter, Instant)> = Vec::new();
    loop {
        if waiting.is_empty() {
            let Some(waiter) = arriving.recv().await else { return };
            waiting.push((waiter, Instant::now()));
        }
        while let Ok(waiter) = arriving.try_recv() {
            waiting.retain(|(known, _)| !known.is_same(&waiter));
            if waiting.len() < WAITING_MAX {
                waiting.push((waiter, Instant::now()));
            }
        }
        tokio::time::sleep(LOOK).await;
        let Some(server) = server.upgrade() else { return };
        let free = waiting.extract_if(.., |(waiter, since)| {
            since.elapsed() > FORGOTTEN_AFTER || !waiter.session.back.is_up() || is_free(waiter, &server)
        });
        free.for_each(|(waiter, _)| drop(tokio::spawn(notify(waiter))));
    }
}
