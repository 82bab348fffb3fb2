//! Blocked locks: this node waits for the lock in place of the client, and then replies or calls it back.
//!
//! Linux accepts a callback only from the address that it has mounted, so none works through a load balancer. After
//! NLM4_BLOCKED it asks again only in 30 s, so the call is first held unless callbacks are known to work.
//!
//! Invariant: a lock is acquired for a client only while its request is in the lock table's queue. The client may have
//! cancelled it, or had it granted, at another node.

use std::{
    sync::{Arc, Weak},
    time::{Duration, Instant},
};

use forebay_meta::{Reply as Applied, state::HostChange};
use forebay_proto::{
    nfs3::nlm::{Granted, LockArgs, Status as Nlm, TestArgs},
    nfs4::Status,
};

use super::{
    callback,
    identity::Arrival,
    request::{Failure, HOLD, Request, lock_change},
};
use crate::{
    calls::subject::Subject,
    files::Caller,
    ops::Context,
    server::Server,
    state::{
        nfs3_locks::Callbacks,
        turns::{Suspended, Turn},
    },
};

/// The polling interval for awaited locks, which another node may release.
const POLL_INTERVAL: Duration = Duration::from_millis(25);
/// The interval at which a request is repeated, which preserves its place in the queue and releases expired locks.
const REFRESH_INTERVAL: Duration = Duration::from_secs(2);
/// A client repeats a blocked request within 30 s.
const WAIT_MAX: Duration = Duration::from_secs(40);
/// How long a call is held while only reservations are in its way. It outlasts one, and Linux retransmits after 10 s.
const RESERVED_HOLD: Duration = Duration::from_secs(8);
/// The time in which a client that has stopped waiting sends CANCEL.
const CANCEL_WAIT: Duration = Duration::from_secs(1);

struct Waiter {
    request: Request,
    args: LockArgs,
    arrival: Arrival,
    /// Any later call of the lock-owner at this node ends the wait.
    turn: Suspended,
    /// Only a conflict with an NFSv4 lock of a standalone node leaves a request out of the queue.
    is_queued: bool,
    refreshed: Instant,
}

enum Attempt {
    Granted,
    Blocked,
    /// The request is no longer this waiter's to repeat.
    Withdrawn,
}

impl Waiter {
    fn is_free(&self, server: &Server) -> bool {
        let request = &self.request;
        request.local_conflict(server).is_none()
            && server.plane.read(|state| state.locks.is_grantable(request.key(), &request.lock, state.now_ms))
    }

    fn is_due(&self, server: &Server) -> bool {
        // In an outage an exclusive lock stays free, and each attempt would connect to the client in vain.
        self.refreshed.elapsed() >= REFRESH_INTERVAL || self.is_free(server) && !self.request.node.is_source_down()
    }

    async fn attempt(&mut self, cx: &Context<'_>) -> Result<Attempt, Failure> {
        let request = &self.request;
        let change = |is_repeat| match self.is_queued {
            true => HostChange::Retry {
                file: (request.key(), cx.server.identity_of(&request.node)),
                lock: request.lock.clone(),
            },
            false => lock_change(cx.server, self.arrival, (request, &self.args), is_repeat),
        };
        let applied = request.acquire(cx, change).await;
        self.refreshed = Instant::now();
        Ok(match applied {
            Ok(Some(Applied::Done)) => Attempt::Granted,
            Ok(Some(Applied::NotGranted(_))) => {
                self.is_queued = true;
                self.request.find_host(cx);
                Attempt::Blocked
            }
            Ok(None) | Err(Failure::Status(Status::Delay)) => Attempt::Blocked,
            Ok(Some(_)) => Attempt::Withdrawn,
            Err(failure) => return Err(failure),
        })
    }
}

/// Serves a blocking LOCK that has met a conflict.
pub(super) async fn wait(
    cx: &mut Context<'_>,
    (arrival, turn): (Arrival, Turn),
    (mut request, args): (Request, &LockArgs),
    is_queued: bool,
) -> Result<Nlm, Failure> {
    let (server, began) = (cx.server, Instant::now());
    let Ok(permit) = server.nlm.waiters.permits.clone().try_acquire_owned() else { return Ok(Nlm::Blocked) };
    server.plane.catch_up().await.map_err(|_| Failure::Abandoned)?;
    request.find_host(cx);
    let (id, key, lock) = (request.lock.owner.clientid, request.key(), request.lock.clone());
    let mut waiter = Waiter { request, args: args.clone(), arrival, turn: turn.suspend(), is_queued, refreshed: began };
    // A host without a record has not been probed. It can only be waiting for an NFSv4 client of a standalone node.
    let is_reachable = || server.plane.read(|state| state.hosts().host(id).is_some_and(|host| host.is_reachable));
    let is_proven = || server.nlm.waiters.callbacks() == Callbacks::Accepted && is_reachable();
    // The queue is full, or this is a retransmission of a request that has left it.
    if is_queued && !server.plane.read(|state| state.locks.is_queued(key, &lock)) {
        return Ok(Nlm::Blocked);
    }
    let is_reserved = || server.plane.read(|state| is_queued && !state.locks.is_blocked(key, &lock));
    while began.elapsed() < if is_reserved() { RESERVED_HOLD } else { HOLD } && !is_proven() {
        tokio::time::sleep(POLL_INTERVAL).await;
        let Some(_turn) = waiter.turn.resume().await else { return Ok(Nlm::Blocked) };
        if waiter.is_due(server) {
            cx.began = Instant::now();
            match waiter.attempt(cx).await? {
                Attempt::Granted => return Ok(Nlm::Granted),
                Attempt::Withdrawn => return Ok(Nlm::Blocked),
                Attempt::Blocked => {}
            }
        }
    }
    if !is_reachable() || matches!(server.nlm.waiters.callbacks(), Callbacks::Refused(_)) || server.is_draining() {
        return Ok(Nlm::Blocked);
    }
    let (server, caller) = (Arc::downgrade(server), cx.caller.clone());
    tokio::spawn(async move {
        grant_by_callback(&server, &caller, waiter).await;
        drop(permit);
    });
    Ok(Nlm::Blocked)
}

/// If this fails, the client gets the lock when it repeats its request.
async fn grant_by_callback(server: &Weak<Server>, caller: &Caller, mut waiter: Waiter) -> Option<()> {
    let (began, term) = (Instant::now(), server.upgrade()?.mutations.lease.term());
    while began.elapsed() < WAIT_MAX {
        tokio::time::sleep(POLL_INTERVAL).await;
        let (server, turn) = (server.upgrade()?, waiter.turn.resume().await?);
        if !waiter.is_due(&server) {
            continue;
        }
        let mut cx = Context::new(&server, caller, crate::ops::Peer::Nfs3 { retry: None });
        cx.term = term;
        let connect =
            async |local| callback::find(&server.options.dialer, caller.address, Some(local), callback::LOCKD).await;
        // Connect first, so that no lock is acquired for a client that is gone.
        let lockd = match waiter.is_free(&server) {
            true => Some(connect(waiter.arrival.local).await.ok()?),
            false => None,
        };
        match waiter.attempt(&cx).await.ok()? {
            Attempt::Granted => {}
            Attempt::Withdrawn => return None,
            Attempt::Blocked => continue,
        }
        cx.set_current(crate::files::Node::File(waiter.request.node.clone()));
        cx.observe(Subject::new("LOCK").within(waiter.args.region.offset, waiter.args.region.length));
        cx.record_lock(&waiter.request.describe(&cx, waiter.arrival), false, Instant::now());
        cx.observe_status(Status::Ok);
        cx.end_observation();
        let lockd = match lockd {
            Some(lockd) => lockd,
            None => connect(waiter.arrival.local).await.ok()?,
        };
        let mut args = TestArgs::default();
        (args.cookie, args.exclusive, args.region) = (waiter.args.cookie, waiter.args.exclusive, waiter.args.region);
        // The lock stays after a refusal, because the client may have had it granted at another node meanwhile. If it
        // has stopped waiting, its CANCEL fails and it unlocks.
        let is_accepted = lockd.run::<Granted>(&args).await.ok()?.1 == Nlm::Granted;
        if !is_accepted {
            // Only a client that is still waiting shows that callbacks do not work.
            drop(turn);
            tokio::time::sleep(CANCEL_WAIT).await;
            waiter.turn.resume().await?;
        }
        server.nlm.waiters.record(is_accepted);
        return Some(());
    }
    None
}
