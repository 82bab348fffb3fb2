//! The grace period after a restart: who may reclaim, which requests wait, and when it ends (§8.4.2, §18.51).

use std::time::Duration;

use forebay_client::{Session, SessionOptions};
use forebay_fixtures::{Lab, Mode, Running, apply, done, ops::*, status};
use forebay_proto::nfs4::{FileHandle, LockType, Status};

/// A session that has not sent RECLAIM_COMPLETE.
async fn returning(running: &Running, owner: &str, verifier: u8) -> Session {
    let options = running.options(owner, 0);
    let mut options = SessionOptions { reclaim_complete: false, ..options };
    options.verifier[0] = verifier;
    Session::open(&options).await.unwrap()
}

/// Creates and opens a file as a new client, drops the session, and returns the filehandle.
async fn with_file(running: &Running, owner: &str, file: &str) -> FileHandle {
    let session = returning(running, owner, 1).await;
    done(&session, [reclaim_complete()]).await;
    let replies = done(&session, at_then("data", [create("o", file, BOTH), getfh()])).await;
    value!(replies, GetFh).handle
}

fn lock_again(open: forebay_proto::nfs4::Stateid, reclaim: bool) -> forebay_proto::nfs4::Op {
    lock_or_reclaim(open, "p", LockType::Write, 0, 10, reclaim)
}

#[apply(in_each_mode_in_virtual_time)]
async fn grace_allows_reclaims_delays_others_and_ends_with_last_client(through: Mode) {
    let lab = Lab::default().in_memory().mode(through);
    let running = lab.start().await;
    let (one, two) = (with_file(&running, "one", "1").await, with_file(&running, "two", "2").await);
    running.stop().await;

    let running = lab.start().await;
    assert!(running.server.in_grace());
    let (first, second) = (returning(&running, "one", 1).await, returning(&running, "two", 1).await);
    let new_client = running.client("outsider").await;
    for (ops, expected) in [
        (at_then("data", [create("o", "new", BOTH)]), Status::Grace),
        (at_then("data", [open("o", "1", READ, 0)]), Status::Grace),
        (vec![putfh(&one), open_fh("o", READ, 0)], Status::Grace),
        (vec![putfh(&one), lockt("p", LockType::Read, 0, 1)], Status::Grace),
        (vec![putfh(&one), reclaim("o", READ, 0)], Status::NoGrace),
        (vec![putfh(&one), read(forebay_proto::nfs4::Stateid::ANONYMOUS, 0, 1)], Status::Ok),
        (at_then("data", [getattr(&[])]), Status::Ok),
    ] {
        assert_eq!(status(&new_client, ops.clone()).await, expected, "an unrecorded client's {ops:?}");
    }
    let opened = value!(done(&first, [putfh(&one), reclaim("o", BOTH, WRITE)]).await, Open).stateid;
    assert_eq!(status(&first, [putfh(&one), lock_again(opened, false)]).await, Status::Grace);
    assert_eq!(status(&first, [putfh(&one), lock_again(opened, true)]).await, Status::Ok);
    done(&first, [putfh(&one), write(opened, 0, "mine still")]).await;
    assert_eq!(status(&first, at_then("data", [open("o", "2", READ, 0)])).await, Status::Grace, "not yet complete");
    done(&first, [reclaim_complete()]).await;
    assert_eq!(status(&first, [putfh(&one), reclaim("o", BOTH, 0)]).await, Status::NoGrace);
    assert!(running.server.in_grace(), "the second client is still expected");
    done(&second, [putfh(&two), reclaim("o", BOTH, 0)]).await;
    done(&second, [reclaim_complete()]).await;
    assert!(!running.server.in_grace());
    assert_eq!(status(&new_client, at_then("data", [open("o", "1", WRITE, 0)])).await, Status::ShareDenied);
    assert_eq!(status(&new_client, at_then("data", [open("o", "1", READ, 0)])).await, Status::Ok);
    assert_eq!(status(&new_client, [putfh(&one), lockt("p", LockType::Read, 0, 1)]).await, Status::Denied);
}

#[apply(in_each_mode_in_virtual_time)]
async fn unrecorded_or_restarted_client_cannot_reclaim(through: Mode) {
    let lab = Lab::default().in_memory().mode(through);
    let running = lab.start().await;
    let handle = with_file(&running, "one", "1").await;
    running.stop().await;
    let running = lab.start().await;
    for (owner, verifier) in [("outsider", 1), ("one", 2)] {
        let session = returning(&running, owner, verifier).await;
        let found = status(&session, [putfh(&handle), reclaim("o", READ, 0)]).await;
        assert_eq!(found, Status::ReclaimBad, "{owner} {verifier}");
    }
}

#[apply(in_each_mode_in_virtual_time)]
async fn no_grace_period_without_recorded_clients(through: Mode) {
    let lab = Lab::default().in_memory().mode(through);
    let running = lab.start().await;
    let session = running.client("one").await;
    let replies = done(&session, at_then("data", [create("o", "1", BOTH), getfh()])).await;
    let (stateid, handle) = (value!(replies, Open).stateid, value!(replies, GetFh).handle);
    done(&session, at_then("data/1", [close(stateid)])).await;
    session.close().await.unwrap();
    running.stop().await;
    let running = lab.start().await;
    assert!(!running.server.in_grace());
    let session = returning(&running, "one", 1).await;
    assert_eq!(status(&session, [putfh(&handle), reclaim("o", READ, 0)]).await, Status::NoGrace);
}

#[apply(in_each_mode_in_virtual_time)]
async fn reclaim_after_grace_period_gets_no_grace(through: Mode) {
    let grace = Duration::from_secs(10);
    let lab = Lab::default().in_memory().mode(through).grace(grace);
    let running = lab.start().await;
    let handle = with_file(&running, "late", "1").await;
    running.stop().await;

    let running = lab.start().await;
    tokio::time::sleep(grace - Duration::from_millis(100)).await;
    running.server.tick().await;
    assert!(running.server.in_grace(), "the grace period has not expired");
    tokio::time::sleep(Duration::from_millis(200)).await;
    running.server.tick().await;
    assert!(!running.server.in_grace());
    let other = running.client("other").await;
    done(&other, at_then("data", [open("o", "1", BOTH, 0)])).await;
    let late = returning(&running, "late", 1).await;
    assert_eq!(status(&late, [putfh(&handle), reclaim("o", READ, 0)]).await, Status::NoGrace);
    drop((other, late));
    running.stop().await;
}

#[apply(in_each_mode_in_virtual_time)]
async fn restart_during_grace_preserves_right_to_reclaim(through: Mode) {
    let lab = Lab::default().in_memory().mode(through);
    let running = lab.start().await;
    let (one, two) = (with_file(&running, "one", "1").await, with_file(&running, "two", "2").await);
    running.stop().await;
    let running = lab.start().await;
    let first = returning(&running, "one", 1).await;
    done(&first, [putfh(&one), reclaim("o", BOTH, 0), reclaim_complete()]).await;
    drop(first);
    running.stop().await;
    let running = lab.start().await;
    for (owner, handle) in [("one", &one), ("two", &two)] {
        let session = returning(&running, owner, 1).await;
        done(&session, [putfh(handle), reclaim("o", BOTH, 0), reclaim_complete()]).await;
    }
    assert!(!running.server.in_grace());
}
