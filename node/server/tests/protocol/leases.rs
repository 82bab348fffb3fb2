//! A client whose lease has expired keeps its state until another client's request conflicts with it (§8.3).

use std::time::Duration;

use forebay_client::Session;
use forebay_fixtures::{Lab, Mode, Running, apply, done, ops::*, status};
use forebay_proto::nfs4::{LockType, Op, Stateid, Status};

use super::stateids::value_of_lock;

const LEASE: Duration = Duration::from_secs(6);

async fn let_lease_expire() {
    tokio::time::sleep(LEASE + Duration::from_millis(100)).await;
}

struct LockHolder {
    running: Running,
    holder: Session,
    open: Stateid,
    lock: Stateid,
}

/// A client with an open that denies writing, and a lock.
async fn lock_holder(lab: &Lab) -> LockHolder {
    let running = lab.start().await;
    let holder = running.client("holder").await;
    done(&holder, at_then("data", [create("o", "file", BOTH)])).await;
    let open = value!(done(&holder, at_then("data", [open("o", "file", BOTH, WRITE)])).await, Open).stateid;
    let lock = at_then("data/file", [lock(open, "p", LockType::Write, 0, 10)]);
    let lock = value_of_lock(&done(&holder, lock).await);
    LockHolder { running, holder, open, lock }
}

#[apply(in_each_mode_in_virtual_time)]
async fn expired_client_retains_state_without_conflict(through: Mode) {
    let lab = Lab::default().in_memory().mode(through).lease(LEASE);
    let held = lock_holder(&lab).await;
    let_lease_expire().await;
    held.running.server.tick().await;
    // Other clients make requests that do not conflict.
    let other = held.running.client("other").await;
    done(&other, at_then("data", [create("o", "elsewhere", BOTH)])).await;
    done(&other, at_then("data", [open("o", "file", READ, 0)])).await;
    assert_eq!(status(&held.holder, at_then("data/file", [read(held.lock, 0, 1)])).await, Status::Ok);
    assert_eq!(status(&held.holder, at_then("data/file", [write(held.open, 0, "x")])).await, Status::Ok);
    // Those calls renewed the holder's lease, so a conflicting request is denied.
    let opened = status(&other, at_then("data", [open("o", "file", WRITE, 0)])).await;
    assert_eq!(opened, Status::ShareDenied);
}

#[apply(in_each_mode_in_virtual_time)]
async fn conflicting_request_revokes_state_of_expired_client(through: Mode) {
    type Conflict = (&'static str, Status, fn() -> Vec<Op>);
    let conflicts: [Conflict; 5] = [
        ("open", Status::ShareDenied, || at_then("data", [open("o", "file", WRITE, 0)])),
        ("write", Status::Locked, || at_then("data/file", [write(Stateid::ANONYMOUS, 0, "mine now")])),
        ("truncate", Status::Locked, || at_then("data/file", [setattr(Stateid::ANONYMOUS, &size(0))])),
        ("lockt", Status::Denied, || at_then("data/file", [lockt("q", LockType::Read, 0, 1)])),
        ("lock", Status::Denied, || {
            let now = Stateid::CURRENT;
            at_then("data", [open("o", "file", READ, 0), lock(now, "q", LockType::Read, 0, 1)])
        }),
    ];
    for (what, refusal, ops) in conflicts {
        let lab = Lab::default().in_memory().mode(through).lease(LEASE);
        let held = lock_holder(&lab).await;
        let other = held.running.client("other").await;
        done(&held.holder, []).await;
        tokio::time::sleep(LEASE - Duration::from_millis(500)).await;
        assert_eq!(status(&other, ops()).await, refusal, "{what} during the holder's lease");
        let_lease_expire().await;
        assert_eq!(status(&other, ops()).await, Status::Ok, "{what} after the lease");
        assert_eq!(status(&held.holder, at_then("data/file", [read(held.lock, 0, 1)])).await, Status::BadSession);
        // It comes back as a new client, and its stateids are gone.
        let again = held.running.client("holder").await;
        assert_ne!(again.clientid, held.holder.clientid);
        assert_eq!(status(&again, at_then("data/file", [read(held.open, 0, 1)])).await, Status::BadStateid);
    }
}

#[apply(in_each_mode_in_virtual_time)]
async fn expired_client_without_state_is_removed(through: Mode) {
    let lab = Lab::default().in_memory().mode(through).lease(LEASE);
    let held = lock_holder(&lab).await;
    let idle = held.running.client("idle").await;
    let_lease_expire().await;
    held.running.server.tick().await;
    assert_eq!(status(&idle, [Op::PutRootFh(())]).await, Status::BadSession);
    assert_eq!(status(&held.holder, [Op::PutRootFh(())]).await, Status::Ok);
    assert_eq!(held.running.server.sessions.len(), 1);
}

#[apply(in_each_mode_in_virtual_time)]
async fn any_sequence_renews_the_lease(through: Mode) {
    let lab = Lab::default().in_memory().mode(through).lease(LEASE);
    let held = lock_holder(&lab).await;
    let other = held.running.client("other").await;
    for _ in 0..6 {
        tokio::time::sleep(LEASE / 3).await;
        done(&held.holder, []).await;
    }
    let opened = status(&other, at_then("data", [open("o", "file", WRITE, 0)])).await;
    assert_eq!(opened, Status::ShareDenied);
}

#[apply(in_each_mode_in_virtual_time)]
async fn grace_does_not_wait_for_a_client_that_had_expired_before_the_restart(through: Mode) {
    for has_expired in [false, true] {
        let lab = Lab::default().in_memory().mode(through).lease(LEASE);
        let held = lock_holder(&lab).await;
        if has_expired {
            let_lease_expire().await;
        }
        held.running.stop().await;
        assert_eq!(lab.start().await.server.in_grace(), !has_expired);
    }
}
