//! Recovery from a lost session, following Linux 6.1 (fs/nfs/nfs4state.c).
//!
//! The client sends DESTROY_SESSION, ignores the result, and sends CREATE_SESSION with its old client ID. On success,
//! it keeps its stateids. On STALE_CLIENTID, it sends EXCHANGE_ID, CREATE_SESSION, an OPEN with CLAIM_PREVIOUS for each
//! open, a reclaiming LOCK for each lock, and RECLAIM_COMPLETE. An open that cannot be reclaimed is reopened by
//! filehandle. A lock that cannot be reclaimed is lost.

use std::sync::Arc;

use forebay_proto::nfs4::{
    Op, OpReply, Status, Verifier,
    ops::{destroy_session::DestroySessionArgs, lock::LockReply, open::OpenClaim},
};

use super::{Client, Open, set_lock_stateid};
use crate::{
    record::{ConnectionEvent, Recovery},
    workload::{
        ops,
        session::{Backoff, Session, SessionLost, call_without_session, exchange_id},
        transport::Transport,
    },
};

/// EXCHANGE_ID, CREATE_SESSION and RECLAIM_COMPLETE of a client that is new.
pub(super) async fn first_session(transport: &Transport, owner: &str, verifier: Verifier) -> Session {
    let mut backoff = Backoff::default();
    loop {
        let session = new_session(transport, owner, verifier, 1).await;
        // RECLAIM_COMPLETE is required even if there is nothing to reclaim.
        let complete = || vec![ops::reclaim_complete()];
        if let Ok(reply) = session.call(transport, &complete(), true).await
            && matches!(reply.status(), Status::Ok | Status::CompleteAlready)
        {
            return session;
        }
        backoff.wait().await;
    }
}

async fn new_session(transport: &Transport, owner: &str, verifier: Verifier, number: u64) -> Session {
    let mut backoff = Backoff::default();
    loop {
        if let Ok(exchanged) = exchange_id(transport, owner, verifier).await
            && let Ok(session) = Session::create(transport, exchanged.clientid, exchanged.sequence, number).await
        {
            return session;
        }
        backoff.wait().await;
    }
}

/// Replaces session number `lost`, unless another task already has.
pub(super) async fn recover(client: &Client, lost: u64) {
    let _guard = client.recovery.lock().await;
    let old = client.session.lock().clone();
    if old.number != lost {
        return;
    }
    client.transport.record_event(ConnectionEvent::SessionLost);
    let at_us = client.recorder.now_us();
    let mut recovery = Recovery {
        at_us,
        took_us: 0,
        client: client.number,
        was_adopted: false,
        opens: 0,
        locks: 0,
        refused: Vec::new(),
    };
    let _ = call_without_session(&client.transport, Op::DestroySession(DestroySessionArgs { session: old.id })).await;
    let session = match recreate_session(client, &old).await {
        Ok(session) => {
            recovery.was_adopted = true;
            session
        }
        Err(status) => {
            if status != Status::StaleClientid {
                recovery.refused.push(format!("CREATE_SESSION: NFS4ERR_{}", status.name()));
            }
            reclaim_all(client, old.number + 1, &mut recovery).await
        }
    };
    *client.session.lock() = Arc::new(session);
    recovery.took_us = client.recorder.now_us() - at_us;
    client.recorder.with_record(|record| record.recoveries.push(recovery));
}

async fn recreate_session(client: &Client, old: &Session) -> Result<Session, Status> {
    let mut backoff = Backoff::default();
    loop {
        match Session::create(&client.transport, old.clientid, old.next_create, old.number + 1).await {
            Err(Status::Delay | Status::Grace) => backoff.wait().await,
            result => return result,
        }
    }
}

async fn reclaim_all(client: &Client, first: u64, recovery: &mut Recovery) -> Session {
    let mut number = first;
    loop {
        let session = new_session(&client.transport, &client.owner, client.verifier, number).await;
        let opens: Vec<Arc<Open>> = client.opens.lock().iter().filter_map(std::sync::Weak::upgrade).collect();
        (recovery.opens, recovery.locks) = (0, 0);
        recovery.refused.clear();
        if reclaim_each(client, &session, &opens, recovery).await.is_ok() {
            return session;
        }
        // The new session was lost too, so start over.
        number += 1;
    }
}

async fn reclaim_each(
    client: &Client,
    session: &Session,
    opens: &[Arc<Open>],
    recovery: &mut Recovery,
) -> Result<(), SessionLost> {
    let mut to_reopen = Vec::new();
    for open in opens {
        match reclaim(client, session, open, true, recovery).await? {
            Status::Ok => recovery.opens += 1,
            status => {
                recovery.refused.push(format!("OPEN: NFS4ERR_{}", status.name()));
                to_reopen.push(open);
            }
        }
    }
    call_with_backoff(client, session, || vec![ops::reclaim_complete()]).await?;
    for open in to_reopen {
        reclaim(client, session, open, false, recovery).await?;
    }
    Ok(())
}

/// Reestablishes an open and its lock. A refused lock is recorded and dropped.
async fn reclaim(
    client: &Client,
    session: &Session,
    open: &Open,
    is_reclaim: bool,
    recovery: &mut Recovery,
) -> Result<Status, SessionLost> {
    let claim = if is_reclaim { OpenClaim::Previous(0) } else { OpenClaim::FileHandle };
    let ops = || vec![ops::putfh(&open.handle), ops::open_claim(&open.owner, open.access, claim.clone())];
    let (status, reply) = call_with_backoff(client, session, ops).await?;
    let Some(OpReply::Open(Ok(opened))) = reply else { return Ok(status) };
    *open.stateid.lock() = opened.stateid;
    let Some(lock) = *open.lock.lock() else { return Ok(status) };
    let range = (lock.offset, lock.length);
    let ops = || vec![ops::putfh(&open.handle), ops::lock(opened.stateid, &open.owner, range, is_reclaim)];
    let (lock_status, reply) = call_with_backoff(client, session, ops).await?;
    match reply {
        Some(OpReply::Lock(LockReply::Ok(stateid))) => {
            recovery.locks += 1;
            set_lock_stateid(open, Some(stateid));
        }
        _ => {
            recovery.refused.push(format!("LOCK: NFS4ERR_{}", lock_status.name()));
            set_lock_stateid(open, None);
        }
    }
    Ok(status)
}

async fn call_with_backoff(
    client: &Client,
    session: &Session,
    ops: impl Fn() -> Vec<Op>,
) -> Result<(Status, Option<OpReply>), SessionLost> {
    let mut backoff = Backoff::default();
    loop {
        let mut reply = session.call(&client.transport, &ops(), true).await?;
        match reply.status() {
            Status::Delay | Status::Grace => backoff.wait().await,
            status => return Ok((status, reply.replies.pop())),
        }
    }
}

/// Reopens a file by filehandle, as Linux does when the session is valid but the open stateid is not.
pub(super) async fn reopen(client: &Client, open: &Open, (operation, status): (&str, Status)) {
    let _guard = client.recovery.lock().await;
    let session = client.session.lock().clone();
    let at_us = client.recorder.now_us();
    let refused = vec![format!("{operation} with its stateid: NFS4ERR_{}", status.name())];
    let mut recovery =
        Recovery { at_us, took_us: 0, client: client.number, was_adopted: false, opens: 0, locks: 0, refused };
    // The next call detects a session that is lost here.
    let _ = reclaim(client, &session, open, false, &mut recovery).await;
    recovery.took_us = client.recorder.now_us() - at_us;
    client.recorder.with_record(|record| record.recoveries.push(recovery));
}
