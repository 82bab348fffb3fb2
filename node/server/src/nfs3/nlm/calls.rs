//! The procedures TEST, LOCK, CANCEL, UNLOCK and FREE_ALL.

use std::{
    net::IpAddr,
    time::{Duration, Instant},
};

use forebay_meta::{
    Reply as Applied,
    state::{ByteRangeLock, DEADLOCK, FileKey, HostCall, HostChange, LockRefused, is_host_id},
};
use forebay_proto::{
    nfs3::nlm::{Call, Holder, LockArgs, Region, Reply, Status as Nlm, TestArgs, TestResult},
    nfs4::Status,
};
use xxhash_rust::xxh3::Xxh3;

use super::{
    identity::{self, Arrival},
    monitor,
    request::{Failure, HOLD, Request, lock_change, propose, wanted},
    waiting,
};
use crate::{
    calls::subject::Subject,
    nfs3::RETRY_DELAY,
    ops::Context,
    state::{locks::LockConflict, turns::Turn},
    traffic::Usage,
};

impl Failure {
    fn status(self, cx: &Context<'_>) -> Option<Nlm> {
        match self {
            Self::Status(Status::Delay) if cx.delay_status() == Status::Io => Some(Nlm::Failed),
            Self::Abandoned => None,
            // Clients retry this after a few seconds.
            Self::Status(Status::Delay | Status::Grace) => Some(Nlm::DeniedGracePeriod),
            Self::Status(Status::Stale | Status::BadHandle) => Some(Nlm::StaleHandle),
            Self::Status(Status::NotSupp) => Some(Nlm::DeniedNoLocks),
            Self::Status(Status::Deadlock) => Some(Nlm::Deadlock),
            Self::Status(Status::ReclaimBad) => Some(Nlm::DeniedNoLocks),
            Self::Status(Status::Fbig) => Some(Nlm::TooBig),
            Self::Status(_) => Some(Nlm::Failed),
        }
    }
}

/// `None` means close the connection.
fn status(cx: &Context<'_>, result: Result<Nlm, Failure>) -> Option<Nlm> {
    result.map_or_else(|failure| failure.status(cx), Some)
}

/// Identifies the lock-owner and the file of a call.
pub(super) fn owner_digest(address: IpAddr, call: &Call) -> u64 {
    let mut hasher = Xxh3::new();
    std::hash::Hash::hash(&address, &mut hasher);
    let region = match call {
        Call::Lock(args) | Call::NonMonitoredLock(args) => &args.region,
        Call::Cancel(args) => &args.region,
        Call::Unlock(args) => &args.region,
        // A test must not end the wait of another thread of its process.
        _ => return fastrand::u64(..),
    };
    std::hash::Hash::hash(&(&region.caller_name, &region.file, region.svid), &mut hasher);
    hasher.digest()
}

pub(super) async fn run(cx: &mut Context<'_>, (arrival, turn): (Arrival, Turn), call: Call) -> Option<Reply> {
    cx.record_usage(Usage { operations: 1, ..Usage::default() }, (Duration::ZERO, Status::Ok));
    let subject = match &call {
        Call::Test(args) => Some(("LOCKT", &args.region)),
        Call::Lock(args) | Call::NonMonitoredLock(args) => Some(("LOCK", &args.region)),
        Call::Unlock(args) => Some(("LOCKU", &args.region)),
        _ => None,
    };
    subject.into_iter().for_each(|(name, region)| cx.observe(Subject::new(name).within(region.offset, region.length)));
    if matches!(call, Call::Cancel(_) | Call::Unlock(_)) {
        cx.server.calls.lock_waits.cancel(arrival.owner);
    }
    let reply = answer(cx, (arrival, turn), call).await?;
    cx.observe_status(match &reply {
        Reply::Test(TestResult { status, .. }) | Reply::Lock((_, status)) | Reply::Unlock((_, status)) => {
            match status {
                Nlm::Granted => Status::Ok,
                Nlm::Denied | Nlm::Blocked => Status::Denied,
                Nlm::DeniedGracePeriod => Status::Grace,
                Nlm::Deadlock => Status::Deadlock,
                Nlm::StaleHandle => Status::Stale,
                _ => Status::Io,
            }
        }
        _ => Status::Ok,
    });
    cx.end_observation();
    Some(reply)
}

async fn answer(cx: &mut Context<'_>, (arrival, turn): (Arrival, Turn), call: Call) -> Option<Reply> {
    Some(match call {
        Call::Test(args) => {
            let (status, holder) = match test(cx, arrival, &args).await {
                Ok(Some(holder)) => (Nlm::Denied, holder),
                Ok(None) => (Nlm::Granted, Holder::default()),
                Err(failure) => (failure.status(cx)?, Holder::default()),
            };
            Reply::Test(TestResult::new(args.cookie, status, holder))
        }
        Call::Lock(args) | Call::NonMonitoredLock(args) => {
            // Linux gives up a reclaim that gets this status, but retransmits one that gets no reply.
            let is_final = |status: &Nlm| !args.reclaim || *status != Nlm::DeniedGracePeriod;
            let result = lock(cx, (arrival, turn), &args).await;
            Reply::Lock((args.cookie, status(cx, result).filter(is_final)?))
        }
        Call::Cancel(args) => {
            let change = |call, file, lock| HostChange::Cancel { call, file, lock };
            Reply::Cancel((
                args.cookie,
                status(cx, release(cx, arrival, (&args.region, args.exclusive), change).await)?,
            ))
        }
        Call::Unlock(args) => {
            let change = |call, file, lock| HostChange::Unlock { call, file, lock };
            Reply::Unlock((args.cookie, status(cx, release(cx, arrival, (&args.region, false), change).await)?))
        }
        Call::FreeAll(_) if !may_release_all(cx) => Reply::FreeAll(()),
        Call::FreeAll((name, nsm_state)) => {
            cx.server.host_rebooted(cx.caller.address, &name, nsm_state).await.then_some(Reply::FreeAll(()))?
        }
        Call::Null(()) | Call::Granted(_) => Reply::Null(()),
    })
}

/// FREE_ALL names no file, so every export must accept its port.
fn may_release_all(cx: &Context<'_>) -> bool {
    cx.server
        .namespace
        .tree()
        .exports()
        .iter()
        .all(|export| cx.check_port(export.for_client(cx.caller.address)).is_ok())
}

/// Whether to try again after a failure. If so, waits first.
async fn retries(cx: &mut Context<'_>, failure: &Failure, began: Instant) -> bool {
    let retries = matches!(failure, Failure::Status(Status::Delay)) && began.elapsed() < HOLD;
    if retries {
        tokio::time::sleep(RETRY_DELAY).await;
        cx.began = Instant::now();
    }
    retries
}

async fn test(cx: &mut Context<'_>, arrival: Arrival, args: &TestArgs) -> Result<Option<Holder>, Failure> {
    let began = Instant::now();
    let conflict = loop {
        let attempt = async {
            cx.server.plane.catch_up().await.map_err(|_| Status::Delay)?;
            let request = Request::new(cx, arrival, &args.region, args.exclusive).await?;
            request.node.export.lockable()?;
            cx.server.check_lock_grace()?;
            let _delegations = request.recall(cx).await?;
            request.any_conflict(cx).await
        };
        match attempt.await.map_err(Failure::from) {
            Err(failure) if retries(cx, &failure, began).await => {}
            result => break result?,
        }
    };
    Ok(conflict.map(|LockConflict { range, write, owner }| {
        let mut holder = Holder::default();
        let svid = owner.owner.first_chunk().filter(|_| is_host_id(owner.client.0));
        (holder.exclusive, holder.svid) = (write, svid.map_or(0, |svid| u32::from_be_bytes(*svid)));
        (holder.offset, holder.length) = (range.first, if range.last == u64::MAX { 0 } else { range.wire_length() });
        holder
    }))
}

async fn lock(cx: &mut Context<'_>, (arrival, turn): (Arrival, Turn), args: &LockArgs) -> Result<Nlm, Failure> {
    let began = Instant::now();
    let (request, applied) = loop {
        match try_lock(cx, arrival, args).await {
            Err(failure) if retries(cx, &failure, began).await => {}
            Err(failure @ Failure::Status(Status::Delay)) if args.reclaim => {
                monitor::extend_grace(cx.server, &identity::host_of(cx, &args.region)).await;
                return Err(failure);
            }
            // Linux's pause after NLM4_DENIED_GRACE_PERIOD does not survive a signal, and an outage can be long.
            Err(Failure::Status(Status::Delay)) if args.block && waits_for_source(cx) => return Ok(Nlm::Blocked),
            result => break result?,
        }
    };
    let is_held = matches!(applied, None | Some(Applied::Absent | Applied::NotGranted(LockRefused::Held(_))));
    let (wanted, waits) = (request.describe(cx, arrival), is_held && args.block && !args.reclaim);
    cx.record_lock(&wanted, waits, began);
    match applied {
        Some(Applied::Done) => Ok(Nlm::Granted),
        _ if waits => {
            let result = waiting::wait(cx, (arrival, turn), (request, args), applied.is_some()).await;
            cx.record_lock(&wanted, matches!(result, Ok(Nlm::Blocked | Nlm::DeniedGracePeriod)), Instant::now());
            result
        }
        None | Some(Applied::Absent | Applied::NotGranted(LockRefused::Held(_))) => Ok(Nlm::Denied),
        Some(Applied::Refused(reason)) if reason == DEADLOCK => Ok(Nlm::Deadlock),
        Some(refused) => {
            let (address, reason) = (request.host.0, format!("{refused:?}"));
            tracing::warn!(%address, export = request.node.export.name, reason, "NFSv3 lock refused");
            Ok(Nlm::DeniedNoLocks)
        }
    }
}

fn waits_for_source(cx: &Context<'_>) -> bool {
    cx.delay_status() == Status::Delay && cx.file().is_ok_and(|node| node.is_source_down())
}

async fn try_lock(
    cx: &mut Context<'_>,
    arrival: Arrival,
    args: &LockArgs,
) -> Result<(Request, Option<Applied>), Failure> {
    let request = Request::new(cx, arrival, &args.region, args.exclusive).await?;
    if !args.reclaim {
        request.node.export.lockable()?;
        cx.server.check_lock_grace()?;
    }
    monitor::confirm(cx.server, request.lock.owner.clientid).await?;
    cx.server.locks().identify(cx.server, &request.node).await?;
    let applied = request.acquire(cx, |is_repeat| lock_change(cx.server, arrival, (&request, args), is_repeat)).await?;
    Ok((request, applied))
}

/// CANCEL and UNLOCK. They need no source, so they work during its outage.
async fn release(
    cx: &Context<'_>,
    arrival: Arrival,
    (region, exclusive): (&Region, bool),
    change: impl Fn(HostCall, FileKey, ByteRangeLock) -> HostChange,
) -> Result<Nlm, Failure> {
    let find = || cx.server.namespace.state_key(region.file.as_bytes());
    if find().is_none() {
        // Another node may have just issued the filehandle.
        cx.server.plane.catch_up().await.map_err(|_| Failure::Abandoned)?;
    }
    let key = find().ok_or(Status::Stale)?;
    let file = FileKey::of_digest(key.0);
    if let Some(export) = cx.server.namespace.export_of(region.file.as_bytes(), cx.caller).await {
        cx.check_port(&export)?;
    }
    let (host, lock) = wanted(cx, arrival, (region, exclusive), file)?;
    let call = |is_repeat| HostCall::new(host.clone(), arrival.digest, arrival.may_repeat || is_repeat);
    let applied = propose(cx, |is_repeat| change(call(is_repeat), file, lock.clone()), None).await?;
    cx.server.lower_at_source(key, lock.range).await;
    // After a CANCEL that comes too late, the client unlocks.
    Ok(if applied == Applied::Done { Nlm::Granted } else { Nlm::Denied })
}
