//! Delegations and their recall (§10.4, §18.6, §20.1, §20.2).

use std::{
    io::Write as _,
    sync::Arc,
    time::{Duration, Instant},
};

use forebay_cache::{CachedOptions, Consistency, Policy};
use forebay_client::{BackChannel, Connection, Session, SessionOptions};
use forebay_fixtures::{
    Lab, Mode, apply, credential, done,
    holder::{Holder, OnRecall, return_op},
    nfs3_client, no_squash,
    ops::*,
    run, status,
};
use forebay_meta::state::{FileKey, NodeId};
use forebay_proto::{
    nfs3,
    nfs4::{
        Attr, FileHandle, Op, OpReply, Stateid, Status,
        callback::{CallbackOp, CallbackReply},
        open as share,
        ops::{
            bind_conn_to_session::{BindConnArgs, ChannelFromClient},
            get_dir_delegation::{GetDirDelegationArgs, GetDirDelegationOk},
            open::{DelegateCurrent, NoDelegation, OpenClaim, OpenDelegation},
            sequence::SequenceArgs,
            setxattr::SetXattrOption,
        },
        sequence_status::{CB_PATH_DOWN_SESSION, RECALLABLE_STATE_REVOKED},
    },
    xdr::List,
};
use forebay_server::{
    files::{Delegations, ExportObject, ExportOptions},
    ops::recalls::ServerDelegationHost,
    state::{
        Now,
        files::{DelegationInfo, DelegationRequest},
    },
};
use forebay_vfs::delegation::{DelegationHost as _, DelegationRecord, RecallStatus};

use super::slots::sequence;

pub(super) fn lab(through: Mode, delegations: Delegations) -> Lab {
    let lab = Lab::new(vec![("/data", ExportOptions { delegations, ..no_squash() })])
        .in_memory()
        .mode(through)
        .lease(Duration::from_secs(4));
    if through == Mode::Direct {
        return lab;
    }
    // A cache with an attribute timeout of zero grants no delegations.
    let window = Duration::from_secs(1);
    let policy = Policy { acregmin: window, acregmax: window, ..Policy::preset(Consistency::CloseToOpen) };
    lab.cached(CachedOptions { policy, ..CachedOptions::default() })
}

async fn handle(session: &Session, file: &str) -> FileHandle {
    value!(done(session, at_then(&format!("data/{file}"), [getfh()])).await, GetFh).handle
}

#[apply(in_each_mode_in_virtual_time)]
async fn read_delegation_is_granted_used_and_returned(through: Mode) {
    let lab = lab(through, Delegations::Read);
    lab.files().put("file", "content");
    let running = lab.start().await;
    let mut holder = Holder::connect(running.options("a", 0), OnRecall::Return).await;
    let stateid = holder.read_delegation("file").await;
    let read_it = |stateid| at_then("data/file", [read(stateid, 0, 100)]);
    assert_eq!(&value!(done(&holder.session, read_it(stateid)).await, Read).data[..], b"content");
    let written = status(&holder.session, at_then("data/file", [write(stateid, 0, "x")])).await;
    assert_eq!(written, Status::OpenMode, "a read delegation does not permit WRITE");
    let other = running.client("b").await;
    assert_eq!(status(&other, read_it(stateid)).await, Status::BadStateid, "the stateid belongs to another client");
    let opened = value!(done(&other, at_then("data", [open("o", "file", READ, 0)])).await, Open);
    assert_eq!(opened.delegation, OpenDelegation::None, "the client has no back channel");
    assert_eq!(holder.take_callbacks(), [], "another reader causes no recall");
    done(&holder.session, at_then("data/file", [return_op(stateid)])).await;
    assert_eq!(status(&holder.session, at_then("data/file", [return_op(stateid)])).await, Status::BadStateid);
    assert_eq!(running.server.files.delegations(), 0);
}

/// In real time, because a paused clock stands still while a task is busy.
#[apply(in_each_mode)]
async fn recall_reaches_client_on_busy_connection(through: Mode) {
    let lab = lab(through, Delegations::Read);
    lab.files().put("file", "");
    let running = lab.start().await;
    let mut socket = std::net::TcpStream::connect(running.address).unwrap();
    socket.set_nonblocking(true).unwrap();
    let stream = tokio::net::TcpStream::from_std(socket.try_clone().unwrap()).unwrap();
    let options = SessionOptions { is_called: true, ..running.options("a", 0) };
    let session = Session::over(Connection::over(stream, credential(0)).unwrap(), &options).await.unwrap();
    let mut holder = Holder::with_session(session, OnRecall::NoReply);
    holder.read_delegation("file").await;
    let other = running.client("b").await;
    // This runs on the server's thread, so a complete call is waiting whenever the server polls the connection.
    let calling = async {
        let null = [0x8000_0028, u32::MAX, 0, 2, 100_003, 4, 0, 0, 0, 0, 0].map(u32::to_be_bytes);
        loop {
            socket.write_all(null.as_flattened()).unwrap();
            tokio::task::yield_now().await;
        }
    };
    let removing = async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        status(&other, at_then("data", [remove("file")])).await
    };
    tokio::select! {
        () = calling => {}
        removed = removing => panic!("no recall was sent, and REMOVE returned {removed:?}"),
        callback = holder.callbacks.recv() => assert!(matches!(callback, Some(CallbackOp::Recall(_))), "{callback:?}"),
    }
}

#[apply(in_each_mode_in_virtual_time)]
async fn declined_delegation_reports_reason(through: Mode) {
    let lab = lab(through, Delegations::Read);
    lab.files().put("file", "");
    let running = lab.start().await;
    let holder = Holder::connect(running.options("a", 0), OnRecall::Return).await;
    let none = OpenDelegation::NoneExtended;
    for (want, granted) in [
        (share::WANT_NO_DELEG, none(NoDelegation::NotWanted)),
        (share::WANT_CANCEL, none(NoDelegation::Cancelled)),
        (share::WANT_WRITE_DELEG, none(NoDelegation::WriteDelegationNotSupported)),
    ] {
        assert_eq!(holder.open_close("file", READ | want).await, granted);
    }
    let other = running.client("b").await;
    let writes = value!(done(&other, at_then("data", [open("o", "file", WRITE, 0)])).await, Open);
    assert_eq!(holder.open_close("file", READ).await, OpenDelegation::None, "another client is writing it");
    let delegation = holder.open_close("file", READ | share::WANT_ANY_DELEG).await;
    assert_eq!(delegation, none(NoDelegation::Contention(false)));
    done(&other, at_then("data/file", [close(writes.stateid)])).await;
    holder.read_delegation("file").await;
}

/// Covers each way in which a client can mutate a delegated file without opening it.
#[apply(in_each_mode_in_virtual_time)]
async fn conflicting_mutation_waits_for_delegation_return(through: Mode) {
    // With this lease, a revocation would take at least 15 s.
    let lab = lab(through, Delegations::Read).lease(Duration::from_secs(60));
    let running = lab.start().await;
    let other = running.client("b").await;
    type Change = fn(&str) -> Vec<Op>;
    let changes: [(&str, Change); 12] = [
        ("open to write", |file| at_then("data", [open("o", file, WRITE, 0)])),
        ("open that denies", |file| at_then("data", [open("o", file, READ, WRITE)])),
        ("truncating open", |file| at_then("data", [create_how("o", file, READ, truncating())])),
        ("write", |file| at_then(&format!("data/{file}"), [write(Stateid::ANONYMOUS, 0, "x")])),
        ("mode", |file| at_then(&format!("data/{file}"), [setattr(Stateid::ANONYMOUS, &mode(0o600))])),
        ("size", |file| at_then(&format!("data/{file}"), [setattr(Stateid::ANONYMOUS, &size(1))])),
        ("allocate", |file| at_then(&format!("data/{file}"), [allocate(Stateid::ANONYMOUS, 0, 100)])),
        ("xattr", |file| at_then(&format!("data/{file}"), [setxattr(SetXattrOption::Either, "x", "y")])),
        ("link", |file| {
            let linked = at_then("data", [link("more")]);
            at_then(&format!("data/{file}"), [Op::SaveFh(())]).into_iter().chain(linked).collect()
        }),
        ("rename", |file| at_then("data", [Op::SaveFh(()), rename(file, "moved")])),
        ("replace", |file| at_then("data", [Op::SaveFh(()), rename("new", file)])),
        ("remove", |file| at_then("data", [remove(file)])),
    ];
    lab.files().put("new", "");
    for (number, (what, change)) in changes.into_iter().enumerate() {
        // A recalled file has a cooldown before its next delegation, so each case uses its own file.
        let file = format!("file {number}");
        lab.files().put(&file, "content");
        let mut holder = Holder::connect(running.options(&format!("holder {number}"), 0), OnRecall::Return).await;
        let stateid = holder.read_delegation(&file).await;
        // The holder's own mutation causes no recall.
        done(&holder.session, at_then(&format!("data/{file}"), [setattr(Stateid::ANONYMOUS, &mode(0o644))])).await;
        assert_eq!(holder.take_callbacks(), [], "{what}");
        let begun = Instant::now();
        done(&other, change(&file)).await;
        let took = begun.elapsed();
        let callbacks = holder.take_callbacks();
        assert!(
            matches!(&callbacks[..], [CallbackOp::Recall(args)] if args.stateid == stateid),
            "{what}: {callbacks:?}"
        );
        let waits = Duration::from_millis(19)..Duration::from_secs(1);
        assert!(waits.contains(&took), "{what} took {took:?}");
        assert_eq!(running.server.files.delegations(), 0, "{what}");
    }
}

fn truncating() -> forebay_proto::nfs4::ops::open::CreateHow {
    forebay_proto::nfs4::ops::open::CreateHow::Unchecked(fattr(&size(0)))
}

/// §18.39: a directory delegation covers the listing and all positive and negative dentries until another client
/// changes a name.
#[apply(in_each_mode_in_virtual_time)]
async fn directory_delegation_is_recalled_when_entry_changes(through: Mode) {
    let lab = lab(through, Delegations::Read);
    let running = lab.start().await;
    let other = running.client("b").await;
    let request_dir = || Op::GetDirDelegation(GetDirDelegationArgs::default());
    let directory = forebay_proto::nfs4::ops::create::CreateType::Directory;
    type Change = fn() -> Vec<Op>;
    let changes: [(&str, Change); 5] = [
        ("create", || at_then("data/dir", [create("o", "new", READ)])),
        ("make", || at_then("data/dir", [make(forebay_proto::nfs4::ops::create::CreateType::Directory, "new")])),
        ("link", || {
            let linked = at_then("data/dir", [link("new")]);
            at_then("data/file", [Op::SaveFh(())]).into_iter().chain(linked).collect()
        }),
        ("rename", || {
            let moved = at_then("data/dir", [rename("file", "new")]);
            at_then("data", [Op::SaveFh(())]).into_iter().chain(moved).collect()
        }),
        ("remove", || at_then("data/dir", [remove("there")])),
    ];
    for (number, (what, change)) in changes.into_iter().enumerate() {
        // A recalled directory has a cooldown before its next delegation.
        done(&other, at_then("data", [make(directory.clone(), "dir")])).await;
        done(&other, at_then("data/dir", [create("o", "there", READ)])).await;
        done(&other, at_then("data", [create("o", "file", READ)])).await;
        let mut holder = Holder::connect(running.options(&format!("holder {number}"), 0), OnRecall::Return).await;
        let result = value!(done(&holder.session, at_then("data/dir", [request_dir()])).await, GetDirDelegation);
        assert!(matches!(result, GetDirDelegationOk::Granted(_)), "{result:?}");
        done(&holder.session, at_then("data/dir", [create("o", "mine", READ)])).await;
        done(&other, at_then("data/dir", [create("o", "there", READ)])).await;
        assert_eq!(holder.take_callbacks(), [], "{what}: no recall without a conflicting change");
        done(&other, change()).await;
        assert!(matches!(holder.take_callbacks()[..], [CallbackOp::Recall(_)]), "{what}");
        let again = value!(done(&holder.session, at_then("data/dir", [request_dir()])).await, GetDirDelegation);
        assert_eq!(again, GetDirDelegationOk::Unavailable(false));
        done(&other, at_then("data", [Op::SaveFh(()), rename("dir", format!("dir {number}"))])).await;
    }
    assert_eq!(status(&other, at_then("data/file", [request_dir()])).await, Status::NotDir);
    assert_eq!(status(&other, [Op::PutRootFh(()), request_dir()]).await, Status::NotSupp);
}

#[apply(in_each_mode_in_virtual_time)]
async fn recalled_file_is_not_delegated_during_cooldown(through: Mode) {
    let lab = lab(through, Delegations::Read);
    lab.files().put("file", "");
    let running = lab.start().await;
    let holder = Holder::connect(running.options("a", 0), OnRecall::Return).await;
    holder.read_delegation("file").await;
    done(&running.client("b").await, at_then("data/file", [setattr(Stateid::ANONYMOUS, &mode(0o600))])).await;
    assert_eq!(holder.open_close("file", READ).await, OpenDelegation::None);
}

/// Before it returns a delegation, a client claims the opens that it made locally (§10.2.1).
#[apply(in_each_mode_in_virtual_time)]
async fn local_opens_are_claimed_before_delegation_return(through: Mode) {
    let lab = lab(through, Delegations::Read);
    lab.files().put("file", "content");
    lab.files().0.model.lock().keeps_removed = true;
    let running = lab.start().await;
    let mut holder = Holder::connect(running.options("a", 0), OnRecall::AckOnly).await;
    let stateid = holder.read_delegation("file").await;
    let other = running.client("b").await;
    let removing = tokio::spawn(async move { status(&other, at_then("data", [remove("file")])).await });
    assert!(matches!(holder.callbacks.recv().await, Some(CallbackOp::Recall(_))));
    let file = handle(&holder.session, "file").await;
    let claim = |claim| open_claiming("mine", READ, claim);
    let by_name = OpenClaim::DelegateCurrent(DelegateCurrent { stateid, name: name("file") });
    done(&holder.session, at_then("data", [claim(by_name)])).await;
    let by_handle = OpenClaim::DelegateCurrentFileHandle(stateid);
    let opened = value!(done(&holder.session, [putfh(&file), claim(by_handle)]).await, Open);
    done(&holder.session, [putfh(&file), return_op(stateid)]).await;
    assert_eq!(removing.await.unwrap(), Status::Ok);
    assert!(!lab.files().exists("file"));
    let read = value!(done(&holder.session, [putfh(&file), read(opened.stateid, 0, 100)]).await, Read);
    assert_eq!(&read.data[..], b"content", "the removed file stays readable while it is open");
    let claim = claim(OpenClaim::DelegateCurrentFileHandle(stateid));
    assert_eq!(status(&holder.session, [putfh(&file), claim]).await, Status::BadStateid, "delegation was returned");
}

/// The SEQUENCE flag that reports revoked recallable state, or 0.
async fn flags(session: &Session) -> u32 {
    all_flags(session).await & RECALLABLE_STATE_REVOKED
}

async fn all_flags(session: &Session) -> u32 {
    // Use the last slot, on which the session has no call in flight.
    let slot = session.fore.max_requests - 1;
    let Op::Sequence(args) = sequence(session.id, slot, 1, false) else { unreachable!() };
    for sequence in 1.. {
        let args = Op::Sequence(SequenceArgs { sequence, ..args });
        if let Some(OpReply::Sequence(Ok(ok))) = session.connection.compound(2, &[args]).await.unwrap().1.first() {
            return ok.status_flags;
        }
    }
    unreachable!()
}

/// §10.4.6, §18.46.3: the delegation is revoked. The client sees the status flag, finds the revoked stateid and frees
/// it.
#[apply(in_each_mode_in_virtual_time)]
async fn unreturned_delegation_is_revoked(through: Mode) {
    for on_recall in [OnRecall::NoReply, OnRecall::AckOnly] {
        let lab = lab(through, Delegations::Read);
        lab.files().put("file", "");
        lab.files().put("unrelated", "");
        let running = lab.start().await;
        let holder = Holder::connect(running.options("a", 0), on_recall).await;
        let stateid = holder.read_delegation("file").await;
        let other = Arc::new(running.client("b").await);
        let begun = Instant::now();
        let waiting = other.clone();
        let changing = tokio::spawn(async move {
            done(&waiting, at_then("data/file", [setattr(Stateid::ANONYMOUS, &mode(0o600))])).await;
            Instant::now()
        });
        tokio::time::sleep(Duration::from_millis(50)).await;
        done(&other, at_then("data/unrelated", [setattr(Stateid::ANONYMOUS, &mode(0o600))])).await;
        // Waiting for the revocation would take the lease of 4 s.
        assert!(begun.elapsed() < Duration::from_secs(3), "mutations of other files do not wait");
        if on_recall == OnRecall::AckOnly {
            // The client renews its lease.
            tokio::time::sleep_until((begun + Duration::from_secs(2)).into()).await;
            assert_eq!(flags(&holder.session).await, 0);
        }
        let took = changing.await.unwrap() - begun;
        // The callback timeout is 10 s.
        let max_seconds = if on_recall == OnRecall::NoReply { 12 } else { 6 };
        assert!(took < Duration::from_secs(max_seconds), "{took:?}");
        assert_eq!(flags(&holder.session).await, RECALLABLE_STATE_REVOKED);
        assert_eq!(status(&holder.session, at_then("data/file", [read(stateid, 0, 1)])).await, Status::DelegRevoked);
        assert_eq!(status(&holder.session, at_then("data/file", [return_op(stateid)])).await, Status::DelegRevoked);
        let tested = value!(done(&holder.session, [test_stateids(&[stateid])]).await, TestStateid);
        assert_eq!(tested.statuses, List::new(vec![Status::DelegRevoked]).unwrap());
        done(&holder.session, [free_stateid(stateid)]).await;
        assert_eq!(flags(&holder.session).await, 0);
        assert_eq!(status(&holder.session, at_then("data/file", [read(stateid, 0, 1)])).await, Status::BadStateid);
    }
}

/// A connection may fail silently. The server then asks an active client for a new back channel, and sends the recall
/// there.
#[apply(in_each_mode_in_virtual_time)]
async fn recall_is_resent_on_new_back_channel(through: Mode) {
    let lab = lab(through, Delegations::Read).lease(Duration::from_secs(60));
    lab.files().put("file", "");
    let running = lab.start().await;
    let mut holder = Holder::connect(running.options("a", 0), OnRecall::NoReply).await;
    let stateid = holder.read_delegation("file").await;
    let other = running.client("b").await;
    let changing = tokio::spawn(async move {
        done(&other, at_then("data/file", [setattr(Stateid::ANONYMOUS, &mode(0o600))])).await;
    });
    assert!(matches!(holder.callbacks.recv().await, Some(CallbackOp::Recall(_))));
    while all_flags(&holder.session).await != CB_PATH_DOWN_SESSION {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let newest = running.connection(0).await;
    let mut calls = newest.calls();
    let begun = Instant::now();
    let (session, direction) = (holder.session.id, ChannelFromClient::BackOrBoth);
    let bind = Op::BindConnToSession(BindConnArgs { session, direction, use_rdma: false });
    assert_eq!(newest.compound(2, &[bind]).await.unwrap().0, Status::Ok);
    let call = calls.recv().await.unwrap();
    let reply = BackChannel::default().handle_with(call, |op| {
        assert!(matches!(op, CallbackOp::Recall(args) if args.stateid == stateid), "{op:?}");
        Some(CallbackReply::Recall(Ok(())))
    });
    newest.send(&reply.unwrap()).await.unwrap();
    done(&holder.session, at_then("data/file", [return_op(stateid)])).await;
    changing.await.unwrap();
    assert!(begun.elapsed() < Duration::from_secs(5), "{:?}: waited for the old connection", begun.elapsed());
    assert_eq!(all_flags(&holder.session).await, 0, "no status flags remain");
}

/// A client that has not yet noticed a server restart still relies on its delegations (§8.4.2.1).
#[apply(in_each_mode_in_virtual_time)]
async fn mutation_waits_for_delegation_reclaim_during_grace(through: Mode) {
    let lab = lab(through, Delegations::Read).grace(Duration::from_secs(30));
    lab.files().put("file", "");
    let running = lab.start().await;
    let holder = Holder::connect(running.options("a", 0), OnRecall::Return).await;
    holder.read_delegation("file").await;
    drop(holder);
    running.stop().await;
    let running = lab.start().await;
    let other = running.client("b").await;
    let change = || at_then("data/file", [setattr(Stateid::ANONYMOUS, &mode(0o600))]);
    assert_eq!(status(&other, change()).await, Status::Delay);
    let returning = SessionOptions { reclaim_complete: false, is_called: true, ..running.options("a", 0) };
    let returning = Session::open(&returning).await.unwrap();
    let claim = open_claiming("o", READ, OpenClaim::Previous(1));
    let opened = value!(run(&returning, at_then("data/file", [claim])).await, Open);
    assert!(matches!(opened.delegation, OpenDelegation::Read(_)), "the delegation is reclaimed: {opened:?}");
    done(&returning, [reclaim_complete()]).await;
    let stateid = match opened.delegation {
        OpenDelegation::Read(delegation) => delegation.stateid,
        _ => unreachable!(),
    };
    done(&returning, at_then("data/file", [return_op(stateid)])).await;
    done(&other, change()).await;
}

/// NFSv3 has no OPEN, so each of its I/O calls is checked for conflicting delegations.
#[apply(in_each_mode_in_virtual_time)]
async fn nfs3_io_recalls_conflicting_delegations(through: Mode) {
    let lab = lab(through, Delegations::Read);
    lab.files().put("read", "content");
    let running = lab.start().await;
    let mut holder = Holder::connect(running.options("a", 0), OnRecall::Return).await;
    holder.read_delegation("read").await;
    let other = nfs3_client::Client::connect(running.address, credential(0)).await;
    let root = other.mount("/data").await;
    let cut = nfs3::CreateHow::Unchecked(nfs3::Sattr { size: Some(0), ..nfs3::Sattr::default() });
    other.call::<nfs3::Create>(nfs3::CreateArgs { place: nfs3_client::dir_op(&root, "read"), how: cut }).await.unwrap();
    assert!(matches!(holder.take_callbacks()[..], [CallbackOp::Recall(_)]), "truncation recalls the read delegation");
}

/// A dead client is detected once, not once for each of its files.
#[apply(in_each_mode_in_virtual_time)]
async fn delegations_of_expired_client_cause_no_delay(through: Mode) {
    let lab = lab(through, Delegations::Read);
    let files = ["one", "two", "three"];
    files.iter().chain(&["open"]).for_each(|file| lab.files().put(file, ""));
    let running = lab.start().await;
    let options = SessionOptions { is_called: true, ..running.options("a", 0) };
    let dies = Session::open(&options).await.unwrap();
    done(&dies, at_then("data", [open("o", "open", WRITE, 0)])).await;
    for file in files {
        let opened = value!(done(&dies, at_then("data", [open("o", file, READ, 0)])).await, Open);
        assert!(matches!(opened.delegation, OpenDelegation::Read(_)));
        done(&dies, at_then(&format!("data/{file}"), [close(opened.stateid)])).await;
    }
    drop(dies);
    tokio::time::sleep(Duration::from_secs(5)).await;
    let other = running.client("b").await;
    let begun = Instant::now();
    for file in files {
        done(&other, at_then(&format!("data/{file}"), [setattr(Stateid::ANONYMOUS, &mode(0o600))])).await;
    }
    // An unanswered recall would end in a revocation, after a second for each file.
    assert_eq!(running.server.metrics.delegations.revoked.sum(), 0);
    assert!(begun.elapsed() < Duration::from_secs(3), "{:?}", begun.elapsed());
    assert_eq!(running.server.files.delegations(), 0);
}

/// Calls that wait for a recall must not use up a client's slots, or they would block its own DELEGRETURN and all other
/// programs on that machine.
#[apply(in_each_mode_in_virtual_time)]
async fn calls_waiting_for_recall_do_not_exhaust_slots(through: Mode) {
    let lab = lab(through, Delegations::Read);
    lab.files().put("file", "");
    lab.files().put("unrelated", "");
    let running = lab.start().await;
    let mut holder = Holder::connect(running.options("a", 0), OnRecall::AckOnly).await;
    holder.read_delegation("file").await;
    let other = Arc::new(running.client("b").await);
    let waiting: Vec<_> = (0..other.fore.max_requests)
        .map(|_| {
            let other = other.clone();
            let change = at_then("data/file", [setattr(Stateid::ANONYMOUS, &mode(0o600))]);
            tokio::spawn(async move { status(&other, change).await })
        })
        .collect();
    assert!(matches!(holder.callbacks.recv().await, Some(CallbackOp::Recall(_))));
    let begun = Instant::now();
    done(&other, at_then("data/unrelated", [getattr(&[Attr::Size])])).await;
    // Waiting for the revocation would take the lease of 4 s.
    assert!(begun.elapsed() < Duration::from_secs(3), "{:?}", begun.elapsed());
    for one in waiting {
        assert!(matches!(one.await.unwrap(), Status::Ok | Status::Delay));
    }
}

/// If the server reported a revocation, the client would search indefinitely for a delegation that it does not have.
#[apply(in_each_mode_in_virtual_time)]
async fn delegation_unknown_to_client_is_dropped_without_revocation(through: Mode) {
    for on_recall in [OnRecall::BadStateid, OnRecall::LoseReturn] {
        let lab = lab(through, Delegations::Read);
        lab.files().put("file", "");
        let running = lab.start().await;
        let holder = Holder::connect(running.options("a", 0), on_recall).await;
        holder.read_delegation("file").await;
        done(&running.client("b").await, at_then("data/file", [setattr(Stateid::ANONYMOUS, &mode(0o600))])).await;
        assert_eq!(running.server.files.delegations(), 0);
        assert_eq!(flags(&holder.session).await, 0);
    }
}

/// The registry may have missed the return. Only a new grant can still be on its way to the client.
#[apply(in_virtual_time)]
async fn writer_waits_briefly_for_an_adopted_delegation_that_its_client_denies() {
    for (is_adopted, is_claimed, seconds) in [(false, false, 15), (true, false, 2), (true, true, 15)] {
        let lab = lab(Mode::Direct, Delegations::Read).lease(Duration::from_secs(60));
        lab.files().put("file", "");
        let running = lab.start().await;
        let holder = Holder::connect(running.options("a", 0), OnRecall::BadStateid).await;
        let claim = OpenClaim::DelegateCurrentFileHandle(holder.read_delegation("file").await);
        for info in running.server.files.delegated(0, 1).into_iter().filter(|_| is_adopted) {
            let mut files = running.server.files.of(info.node.key());
            files.return_delegation(info.client, &info.stateid, Now(0)).unwrap();
            files.adopt_delegation(info.node.key(), info);
        }
        if is_claimed {
            done(&holder.session, at_then("data/file", [open_claiming("local", READ, claim)])).await;
        }
        let (writer, began) = (running.client("b").await, Instant::now());
        done(&writer, at_then("data/file", [setattr(Stateid::ANONYMOUS, &mode(0o600))])).await;
        assert_eq!((began.elapsed().as_secs(), flags(&holder.session).await), (seconds, 0));
    }
}

/// The registry's record of a delegation.
fn record_of(info: &DelegationInfo) -> DelegationRecord {
    let DelegationInfo { client, user, stateid, node, change, .. } = info;
    let (limits, capabilities) = (None::<(u64, bool)>, [false; 2]);
    let payload = (stateid.other, stateid.seqid, node.fsid, node.file.handle(), user, change, limits, capabilities);
    DelegationRecord {
        file: FileKey { fsid: node.fsid, fileid: 0 },
        client: client.0,
        home: NodeId(0),
        number: 1,
        what: forebay_cluster::codec::encode(&payload),
        reserved: Default::default(),
        is_revoked: false,
    }
}

/// Another node may have adopted the client, and a revocation would hide its delegation from later recalls. The file
/// owner must not wait for this node either.
#[apply(in_virtual_time)]
async fn node_without_a_lease_leaves_revocation_to_the_file_owner() {
    for (on_recall, seconds) in [(OnRecall::NoReply, 15), (OnRecall::AckOnly, 58)] {
        let lab = lab(Mode::Direct, Delegations::Read).lease(Duration::from_secs(60));
        lab.files().put("file", "");
        let running = lab.start().await;
        let (server, host) = (&running.server, ServerDelegationHost(Arc::downgrade(&running.server)));
        let holder = Holder::connect(running.options("a", 0), on_recall).await;
        holder.read_delegation("file").await;
        let record = record_of(&server.files.delegated(0, 1)[0]);
        server.on_lease_renewed(Instant::now(), Duration::from_secs(2)).await;
        assert_eq!(host.take_back(&record).await, RecallStatus::Asked);

        tokio::time::sleep(Duration::from_secs(180)).await;
        assert_eq!(flags(&holder.session).await, 0, "revoked without a node lease");
        assert_eq!(host.take_back(&record).await, RecallStatus::NotHere);

        // The holder could not flush meanwhile, so that time does not count.
        let renewed = Instant::now();
        server.on_lease_renewed(renewed, Duration::from_secs(3_600)).await;
        while host.take_back(&record).await == RecallStatus::Asked {
            flags(&holder.session).await;
        }
        assert!(renewed.elapsed().as_secs().abs_diff(seconds) <= 1, "revoked after {:?}", renewed.elapsed());
        assert_eq!(flags(&holder.session).await, RECALLABLE_STATE_REVOKED);
    }
}

/// An open made under a delegation was authorized at that time, regardless of the current mode.
#[apply(in_each_mode_in_virtual_time)]
async fn delegation_claim_by_owner_ignores_current_mode(through: Mode) {
    let lab = lab(through, Delegations::Read);
    lab.files().put("file", "content");
    lab.files().chown("file", 1000);
    let running = lab.start().await;
    let options = SessionOptions { is_called: true, ..running.options("a", 1000) };
    let holder = Session::open(&options).await.unwrap();
    let opened = value!(done(&holder, at_then("data", [open("o", "file", READ, 0)])).await, Open);
    let OpenDelegation::Read(delegation) = &opened.delegation else { panic!("{opened:?}") };
    done(&holder, at_then("data/file", [setattr(Stateid::ANONYMOUS, &mode(0))])).await;
    let claim = OpenClaim::DelegateCurrentFileHandle(delegation.stateid);
    done(&holder, at_then("data/file", [open_claiming("mine", READ, claim)])).await;
    let reopen = open_claiming("mine", READ, OpenClaim::FileHandle);
    assert_eq!(status(&holder, at_then("data/file", [reopen])).await, Status::Access);
}

/// RFC 9754 §4: the server omits an open stateid that the client would only have to close.
#[apply(in_each_mode_in_virtual_time)]
async fn open_xor_delegation_omits_open_stateid(through: Mode) {
    let lab = lab(through, Delegations::Read);
    lab.files().put("file", "content");
    let running = lab.start().await;
    let mut holder = Holder::connect(running.options("a", 0), OnRecall::Return).await;
    let in_place = READ | share::WANT_OPEN_XOR_DELEGATION;
    let open_it = |owner: &'static str, access| at_then("data", [open(owner, "file", access, 0)]);
    let opened = value!(done(&holder.session, open_it("o", in_place)).await, Open);
    let OpenDelegation::Read(granted) = &opened.delegation else { panic!("{opened:?}") };
    assert_eq!((opened.stateid, opened.flags & share::RESULT_NO_OPEN_STATEID), (Stateid::ANONYMOUS, 0x10));
    assert!(!running.server.files.has_state(holder.session.clientid), "there is nothing to close");
    let read_it = at_then("data/file", [read(granted.stateid, 0, 100)]);
    assert_eq!(&value!(done(&holder.session, read_it).await, Read).data[..], b"content");
    // An open stateid is still returned if the file is already open, with a deny mode, or without a delegation.
    let mut delegated = Vec::new();
    for (owner, access, deny) in [("p", READ, 0), ("p", in_place, 0), ("q", in_place, WRITE)] {
        let opened = value!(done(&holder.session, at_then("data", [open(owner, "file", access, deny)])).await, Open);
        assert_eq!(opened.flags & share::RESULT_NO_OPEN_STATEID, 0, "{owner}");
        delegated.push(opened.stateid);
    }
    delegated.into_iter().skip(1).for_each(|stateid| assert_ne!(stateid, Stateid::ANONYMOUS));
    holder.take_callbacks();
    let other = running.client("b").await;
    let mode = at_then("data/file", [setattr(Stateid::ANONYMOUS, &mode(0o600))]);
    done(&other, mode).await;
    assert!(matches!(holder.take_callbacks()[..], [CallbackOp::Recall(_)]), "the delegation is recalled as usual");
    let both = BOTH | share::WANT_OPEN_XOR_DELEGATION;
    let made = value!(done(&holder.session, at_then("data", [create("o", "new", both)])).await, Open);
    assert!(
        made.delegation.stateid().is_none() && made.stateid != Stateid::ANONYMOUS,
        "a writer gets an open: {made:?}"
    );
}

/// Otherwise a client at its delegation limit would get no new ones, however long its old ones have been unused.
#[apply(in_each_mode_in_virtual_time)]
async fn oldest_delegations_are_recalled_at_client_limit(through: Mode) {
    let lab = lab(through, Delegations::Read);
    lab.files().put("file", "content");
    let running = lab.start().await;
    let holder = Holder::connect(running.options("a", 0), OnRecall::Return).await;
    let mut granted = vec![holder.read_delegation("file").await];
    let (files, now) = (&running.server.files, Now(1_000));
    let DelegationInfo { client, user, node, .. } = files.delegated(0, 1).pop().unwrap();
    let full = (0_u32..)
        .map(|fsid| ExportObject { fsid, ..node.clone() }.key())
        .find(|key| {
            let (user, node) = (user.clone(), node.clone());
            let applicant = DelegationRequest { client, user, node, change: 0 };
            let stateid = files.of(*key).delegate(*key, applicant, now);
            granted.extend(stateid.as_ref().ok().copied());
            matches!(stateid, Err(NoDelegation::Resource(_)))
        })
        .unwrap();
    let recalled: Vec<Stateid> = files.of(full).recall_oldest(client, now).iter().map(|held| held.stateid).collect();
    // The recalled delegations are from one shard of the table, which the stateid's first byte identifies.
    let together = granted.iter().filter(|stateid| stateid.other[0] == recalled[0].other[0]);
    let count = together.clone().count();
    assert!(recalled.len() > 10 && count > 10 * recalled.len(), "{} of {count}", recalled.len());
    assert_eq!(recalled, together.take(recalled.len()).copied().collect::<Vec<_>>());
    assert_eq!(files.of(full).recall_oldest(client, now).len(), 0, "no more recalls until these are returned");
}
