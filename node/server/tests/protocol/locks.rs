//! Byte-range locks (§9.1 to §9.5, §18.10 to §18.12).

use forebay_client::Session;
use forebay_fixtures::{Lab, Mode, Running, apply, done, ops::*, run, status};
use forebay_proto::nfs4::{
    LockType, OpReply, Stateid, Status,
    ops::lock::{LockDenied, LockReply},
};

use super::stateids::value_of_lock;

const END: u64 = u64::MAX;

struct TwoClients {
    _running: Running,
    one: Session,
    other: Session,
    open_one: Stateid,
    open_other: Stateid,
}

async fn two_clients(lab: &Lab) -> TwoClients {
    let running = lab.start().await;
    let (one, other) = (running.client("one").await, running.client("other").await);
    let open_one = value!(done(&one, at_then("data", [create("o", "file", BOTH)])).await, Open).stateid;
    let open_other = value!(done(&other, at_then("data", [create("o", "file", BOTH)])).await, Open).stateid;
    TwoClients { _running: running, one, other, open_one, open_other }
}

fn file(op: forebay_proto::nfs4::Op) -> Vec<forebay_proto::nfs4::Op> {
    at_then("data/file", [op])
}

/// The lock that conflicts with a write lock on the whole file, if any.
async fn conflict(session: &Session, who: &str) -> Option<LockDenied> {
    match run(session, file(lockt(who, LockType::Write, 0, END))).await.pop() {
        Some(OpReply::LockT(LockReply::Ok(()))) => None,
        Some(OpReply::LockT(LockReply::Denied(denied))) => Some(denied),
        other => panic!("{other:?}"),
    }
}

#[apply(in_each_mode)]
async fn denied_lock_reports_conflicting_range_and_lock_owner(through: Mode) {
    let lab = Lab::default().mode(through);
    let two = two_clients(&lab).await;
    done(&two.one, file(lock(two.open_one, "holder", LockType::Write, 10, 20))).await;
    let denied = match run(&two.other, file(lock(two.open_other, "p", LockType::Read, 25, 100))).await.pop() {
        Some(OpReply::Lock(LockReply::Denied(denied))) => denied,
        other => panic!("{other:?}"),
    };
    assert_eq!((denied.offset, denied.length, denied.kind), (10, 20, LockType::Write));
    assert_eq!((denied.owner.clientid, &denied.owner.owner[..]), (two.one.clientid, &b"holder"[..]));
    assert_eq!(conflict(&two.other, "p").await, Some(denied));
    assert_eq!(conflict(&two.one, "holder").await, None, "a lock-owner's own lock does not conflict");
    assert!(conflict(&two.one, "another").await.is_some(), "another lock-owner of the same client conflicts");
}

#[apply(in_each_mode)]
async fn read_locks_are_shared_and_write_locks_exclusive(through: Mode) {
    let lab = Lab::default().mode(through);
    let two = two_clients(&lab).await;
    let mut next = 0;
    for (held, wanted, fits) in [
        (LockType::Read, LockType::Read, true),
        (LockType::ReadWait, LockType::ReadWait, true),
        (LockType::Read, LockType::Write, false),
        (LockType::Write, LockType::Read, false),
        (LockType::WriteWait, LockType::WriteWait, false),
    ] {
        next += 100;
        done(&two.one, file(lock(two.open_one, "a", held, next, 10))).await;
        let expected = if fits { Status::Ok } else { Status::Denied };
        for (offset, length, expected) in [
            (next, 10, expected),
            (next + 9, 1, expected),
            (next - 5, 6, expected),
            (next + 10, 5, Status::Ok),
            (next - 5, 5, Status::Ok),
        ] {
            let found = status(&two.other, file(lock(two.open_other, "b", wanted, offset, length))).await;
            assert_eq!(found, expected, "{held:?} {wanted:?} {offset} {length}");
        }
    }
}

/// POSIX semantics: unlocking the middle of a range splits it, and adjacent ranges merge.
#[apply(in_each_mode)]
async fn locks_split_and_merge(through: Mode) {
    let lab = Lab::default().mode(through);
    let two = two_clients(&lab).await;
    let stateid = value_of_lock(&done(&two.one, file(lock(two.open_one, "a", LockType::Write, 0, 100))).await);
    done(&two.one, file(locku(Stateid { seqid: 0, ..stateid }, 40, 20))).await;
    for (offset, length, expected) in [(0, 40, Status::Denied), (40, 20, Status::Ok), (60, 40, Status::Denied)] {
        let found = status(&two.other, file(lockt("b", LockType::Write, offset, length))).await;
        assert_eq!(found, expected, "{offset} {length}");
    }
    let latest = Stateid { seqid: 0, ..stateid };
    done(&two.one, file(lock_more(latest, LockType::Write, 40, 20))).await;
    let whole = conflict(&two.other, "b").await.unwrap();
    assert_eq!((whole.offset, whole.length), (0, 100));
    // Half of it becomes a read lock; the rest to the end of the file is added.
    done(&two.one, file(lock_more(latest, LockType::Read, 0, 50))).await;
    assert_eq!(status(&two.other, file(lockt("b", LockType::Read, 0, 50))).await, Status::Ok);
    assert_eq!(status(&two.other, file(lockt("b", LockType::Read, 0, 51))).await, Status::Denied);
    done(&two.one, file(lock_more(latest, LockType::Write, 50, END))).await;
    assert_eq!(status(&two.other, file(lockt("b", LockType::Read, END - 1, 1))).await, Status::Denied);
    done(&two.one, file(locku(latest, 0, END))).await;
    assert_eq!(conflict(&two.other, "b").await, None);
}

#[apply(in_each_mode)]
async fn empty_or_overflowing_lock_range_gets_inval(through: Mode) {
    let lab = Lab::default().mode(through);
    let two = two_clients(&lab).await;
    for (offset, length) in [(0, 0), (END, 0), (END, 2), (END - 1, 3), (5, END - 1)] {
        let name = format!("{offset} {length}");
        let by_lock = status(&two.one, file(lock(two.open_one, "a", LockType::Read, offset, length))).await;
        let by_test = status(&two.one, file(lockt("a", LockType::Read, offset, length))).await;
        assert_eq!((by_lock, by_test), (Status::Inval, Status::Inval), "{name}");
    }
    assert_eq!(status(&two.one, file(lock(two.open_one, "a", LockType::Read, END, END))).await, Status::Ok);
}

#[apply(in_each_mode)]
async fn lock_requires_matching_open_mode_and_regular_file(through: Mode) {
    let lab = Lab::default().mode(through);
    let two = two_clients(&lab).await;
    let reader = value!(done(&two.one, at_then("data", [open("r", "file", READ, 0)])).await, Open).stateid;
    let writer = value!(done(&two.one, at_then("data", [open("w", "file", WRITE, 0)])).await, Open).stateid;
    assert_eq!(status(&two.one, file(lock(reader, "a", LockType::Write, 0, 1))).await, Status::OpenMode);
    assert_eq!(status(&two.one, file(lock(writer, "a", LockType::Read, 0, 1))).await, Status::OpenMode);
    let at_directory = at_then("data", [lockt("a", LockType::Read, 0, 1)]);
    assert_eq!(status(&two.one, at_directory).await, Status::IsDir);
    assert_eq!(status(&two.one, file(lock(two.open_other, "a", LockType::Read, 0, 1))).await, Status::BadStateid);
}

#[apply(in_each_mode)]
async fn lock_stateid_advances_permits_io_and_is_freed_by_close(through: Mode) {
    let lab = Lab::default().mode(through);
    let two = two_clients(&lab).await;
    let first = value_of_lock(&done(&two.one, file(lock(two.open_one, "a", LockType::Write, 0, 1))).await);
    let second = value_of_lock(&done(&two.one, file(lock_more(first, LockType::Write, 5, 1))).await);
    assert_eq!((first.seqid, second.seqid, first.other), (1, 2, second.other));
    assert_ne!(first.other, two.open_one.other);
    assert_eq!(status(&two.one, file(lock_more(first, LockType::Write, 9, 1))).await, Status::OldStateid);
    done(&two.one, file(write(second, 0, "by the lock"))).await;
    done(&two.one, file(read(second, 0, 3))).await;
    done(&two.one, file(close(two.open_one))).await;
    assert_eq!(status(&two.one, file(read(second, 0, 3))).await, Status::BadStateid);
    assert_eq!(conflict(&two.other, "b").await, None);
}

#[apply(in_each_mode)]
async fn lock_stateid_is_rejected_for_another_client(through: Mode) {
    let lab = Lab::default().mode(through);
    let two = two_clients(&lab).await;
    let locked = value_of_lock(&done(&two.one, file(lock(two.open_one, "a", LockType::Write, 0, 1))).await);
    for op in [
        read(locked, 0, 1),
        write(locked, 0, "x"),
        setattr(locked, &size(0)),
        lock_more(locked, LockType::Write, 5, 1),
        locku(locked, 0, 1),
        close(locked),
        free_stateid(locked),
    ] {
        assert_eq!(status(&two.other, file(op.clone())).await, Status::BadStateid, "{op:?}");
    }
    assert!(conflict(&two.other, "b").await.is_some(), "the lock is still held");
}
