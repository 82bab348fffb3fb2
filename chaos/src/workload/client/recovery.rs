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

use super::{Client, Open, reclaimed_lock};
use crate::{
    record::{Line, Recovery},
    workload::{
        session::{Pause, Session, SessionLost, alone, exchange_id},
        transport::Transport,
        words,
    },
};

/// EXCHANGE_ID, CREATE_SESSION and RECLAIM_COMPLETE of a client that is new.
pub(super) async fn first_session(transport: &Transport, owner: &str, verifier: Verifier) -> Session {
    let mut pause = Pause::default();
    loop {
        let session = new_session(transport, owner, verifier, 1).await;
        // RECLAIM_COMPLETE is required even if there is nothing to reclaim.
        let complete = || vec![words::reclaim_complete()];
        if let Ok(answer) = session.call(transport, &complete(), true).await
            && matches!(answer.status(), Status::Ok | Status::CompleteAlready)
        {
            return session;
        }
        pause.rest().await;
    }
}

async fn new_session(transport: &Transport, owner: &str, verifier: Verifier, number: u64) -> Session {
    let mut pause = Pause::default();
    loop {
        if let Ok(exchanged) = exchange_id(transport, owner, verifier).await
            && let Ok(session) = Session::create(transport, exchanged.clientid, exchanged.sequence, number).await
        {
            return session;
        }
        pause.rest().await;
    }
}

/// Replaces session number `lost`, unless another task already has.
pub(super) async fn recover(client: &Client, lost: u64) {
    let _alone = client.recovery.lock().await;
    let old = client.session.lock().clone();
    if old.number != lost {
        return;
    }
    client.transport.note(Line::SessionLost);
    let at_us = client.recorder.now_us();
    let mut told = Recovery {
        at_us,
        took_us: 0,
        client: client.number,
        was_adopted: false,
        opens: 0,
        locks: 0,
        refused: Vec::new(),
    };
    let _ = alone(&client.transport, Op::DestroySession(DestroySessionArgs { session: old.id })).await;
    let session = match with_the_old_client(client, &old).await {
        Ok(session) => {
            told.was_adopted = true;
            session
        }
        Err(status) => {
            if status != Status::StaleClientid {
                told.refused.push(format!("CREATE_SESSION: NFS4ERR_{}", status.name()));
            }
            reclaim_all(client, old.number + 1, &mut told).await
        }
    };
    *client.session.lock() = Arc::new(session);
    told.took_us = client.recorder.now_us() - at_us;
    client.recorder.note(|record| record.recoveries.push(told));
}

async fn with_the_old_client(client: &Client, old: &Session) -> Result<Session, Status> {
    let mut pause = Pause::default();
    loop {
        match Session::create(&client.transport, old.clientid, old.next_create, old.number + 1).await {
            Err(Status::Delay | Status::Grace) => pause.rest().await,
            done => return done,
        }
    }
}

async fn reclaim_all(client: &Client, first: u64, told: &mut Recovery) -> Session {
    let mut number = first;
    loop {
        let session = new_session(&client.transport, &client.owner, client.verifier, number).await;
        let opens: Vec<Arc<Open>> = client.opens.lock().iter().filter_map(std::sync::Weak::upgrade).collect();
        (told.opens, told.locks) = (0, 0);
        told.refused.clear();
        if reclaim_each(client, &session, &opens, told).await.is_ok() {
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
    told: &mut Recovery,
) -> Result<(), SessionLost> {
    let mut to_open_again = Vec::new();
    for open in opens {
        match reclaim(client, session, open, true, told).await? {
            Status::Ok => told.opens += 1,
            status => {
                told.refused.push(format!("OPEN: NFS4ERR_{}", status.name()));
                to_open_again.push(open);
            }
        }
    }
    patiently(client, session, || vec![words::reclaim_complete()]).await?;
    for open in to_open_again {
        reclaim(client, session, open, false, told).await?;
    }
    Ok(())
}

/// Reestablishes an open and its lock. A refused lock is recorded and dropped.
async fn reclaim(
    client: &Client,
    session: &Session,
    open: &Open,
    is_reclaim: bool,
    told: &mut Recovery,
) -> Result<Status, SessionLost> {
    let claim = if is_reclaim { OpenClaim::Previous(0) } else { OpenClaim::FileHandle };
    let ops = || vec![words::putfh(&open.handle), words::open_claim(&open.owner, open.access, claim.clone())];
    let (status, reply) = patiently(client, session, ops).await?;
    let Some(OpReply::Open(Ok(opened))) = reply else { return Ok(status) };
    *open.stateid.lock() = opened.stateid;
    let Some(lock) = *open.lock.lock() else { return Ok(status) };
    let range = (lock.offset, lock.length);
    let ops = || vec![words::putfh(&open.handle), words::lock(opened.stateid, &open.owner, range, is_reclaim)];
    let (lock_status, reply) = patiently(client, session, ops).await?;
    match reply {
        Some(OpReply::Lock(LockReply::Ok(stateid))) => {
            told.locks += 1;
            reclaimed_lock(open, Some(stateid));
        }
        _ => {
            told.refused.push(format!("LOCK: NFS4ERR_{}", lock_status.name()));
            reclaimed_lock(open, None);
        }
    }
    Ok(status)
}

async fn patiently(
    client: &Client,
    session: &Session,
    ops: impl Fn() -> Vec<Op>,
) -> Result<(Status, Option<OpReply>), SessionLost> {
    let mut pause = Pause::default();
    loop {
        let mut answer = session.call(&client.transport, &ops(), true).await?;
        match answer.status() {
            Status::Delay | Status::Grace => pause.rest().await,
            status => return Ok((status, answer.replies.pop())),
        }
    }
}

/// Reopens a file by filehandle, as Linux does when the session is valid but the open stateid is not.
pub(super) async fn open_again(client: &Client, open: &Open, (operation, why): (&str, Status)) {
    let _alone = client.recovery.lock().await;
    let session = client.session.lock().clone();
    let at_us = client.recorder.now_us();
    let refused = vec![format!("{operation} with its stateid: NFS4ERR_{}", why.name())];
    let mut told =
        Recovery { at_us, took_us: 0, client: client.number, was_adopted: false, opens: 0, locks: 0, refused };
    // The next call detects a session that is lost here.
    let _ = reclaim(client, &session, open, false, &mut told).await;
    told.took_us = client.recorder.now_us() - at_us;
    client.recorder.note(|record| record.recoveries.push(told));
}
