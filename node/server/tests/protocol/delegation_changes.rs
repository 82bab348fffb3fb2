//! Changes to delegated files: writes under a write delegation (§10.4.3, §20.1) and out-of-band changes.

use std::{sync::Arc, time::Duration};

use forebay_client::{BackChannel, Session, SessionOptions};
use forebay_fixtures::{
    Mode, apply, done, eventually,
    holder::{DELEGATED_MTIME, Holder, OnRecall, return_op},
    no_squash,
    ops::*,
    status,
};
use forebay_proto::nfs4::{
    Attr, Attributes, Op, OpReply, Stateid, Status,
    attr::SetTime,
    callback::{CallbackOp, CallbackReply},
    open as share,
    ops::open::{OpenDelegation, SpaceLimit},
};
use forebay_server::files::{Delegations, ExportOptions};

use super::delegations::lab;

/// Linux reports changes in CB_GETATTR only while it has not yet flushed them.
#[apply(in_each_mode_in_virtual_time)]
async fn getattr_sees_data_flushed_during_cb_getattr(through: Mode) {
    let lab = lab(through, Delegations::On);
    let running = lab.start().await;
    let options = SessionOptions { is_called: true, ..running.options("a", 0) };
    let (holder, other) = (Session::open(&options).await.unwrap(), running.client("b").await);
    let made = done(&holder, at_then("data", [create("o", "file", BOTH)])).await;
    let stateid = value!(made, Open).delegation.stateid().unwrap();
    let stat = async |client| {
        let replies = done(client, at_then("data/file", [getattr(&[Attr::Change, Attr::Size])])).await;
        Attributes::from_fattr(&value!(replies, GetAttr)).unwrap()
    };
    let unchanged = fattr(&Attributes { size: Some(4), ..stat(&holder).await });
    let sends = async {
        let call = holder.connection.calls().recv().await.unwrap();
        done(&holder, at_then("data/file", [write(stateid, 0, "sent")])).await;
        let reply = BackChannel::default().handle_with(call, |_| Some(CallbackReply::GetAttr(Ok(unchanged.clone()))));
        holder.connection.send(&reply.unwrap()).await.unwrap();
    };
    assert_eq!(tokio::join!(stat(&other), sends).0.size, Some(4));
}

#[apply(in_each_mode_in_virtual_time)]
async fn writes_under_delegation_are_visible_to_other_clients(through: Mode) {
    let lab = lab(through, Delegations::On);
    let running = lab.start().await;
    let mut holder = Holder::connect(running.options("a", 0), OnRecall::Return, Some((u64::MAX, 77))).await;
    let made = value!(done(&holder.session, at_then("data", [create("o", "file", BOTH)])).await, Open);
    let OpenDelegation::Write(delegation) = &made.delegation else { panic!("{made:?}") };
    assert!(matches!(delegation.space_limit, SpaceLimit::Size(1..)), "or each close must flush");
    done(&holder.session, at_then("data/file", [write(delegation.stateid, 0, "content"), close(made.stateid)])).await;
    let other = running.client("b").await;
    let stat = || at_then("data/file", [getattr(&[Attr::Size, Attr::Change])]);
    let attrs_of = |replies: Vec<OpReply>| Attributes::from_fattr(&value!(replies, GetAttr)).unwrap();
    let first = attrs_of(done(&other, stat()).await);
    assert!(matches!(holder.take_callbacks()[..], [CallbackOp::GetAttr(_)]));
    assert_eq!(first.size, Some(77), "the size from CB_GETATTR");
    let again = attrs_of(done(&other, stat()).await);
    assert_ne!(first.change, again.change, "the holder may have modified the file again");
    assert_eq!(attrs_of(done(&holder.session, stat()).await).size, Some(7), "the holder gets the source's size");
    holder.take_callbacks();
    // Another client's OPEN makes the holder flush its data, as does a listing of the directory.
    let opened = value!(done(&other, at_then("data", [open("o", "file", READ, 0)])).await, Open);
    assert!(matches!(holder.take_callbacks()[..], [CallbackOp::Recall(_)]));
    assert_eq!(attrs_of(done(&other, stat()).await).size, Some(7));
    done(&other, at_then("data/file", [close(opened.stateid)])).await;
    done(&holder.session, at_then("data", [create("o", "second", BOTH)])).await;
    let listed = value!(done(&other, at_then("data", [readdir(0, [0; 8], 9000, &[Attr::Size])])).await, ReadDir);
    assert_eq!(listed.entries.len(), 2);
    assert!(matches!(holder.take_callbacks()[..], [CallbackOp::Recall(_)]));
}

/// If CB_GETATTR fails, the delegation is recalled (§10.4.3).
#[apply(in_each_mode_in_virtual_time)]
async fn failed_cb_getattr_recalls_write_delegation(through: Mode) {
    let lab = lab(through, Delegations::On);
    let running = lab.start().await;
    let mut holder = Holder::connect(running.options("a", 0), OnRecall::Return, None).await;
    done(&holder.session, at_then("data", [create("o", "file", BOTH)])).await;
    done(&running.client("b").await, at_then("data/file", [getattr(&[Attr::Size])])).await;
    assert!(matches!(holder.take_callbacks()[..], [CallbackOp::GetAttr(_), CallbackOp::Recall(_)]));
}

#[apply(in_each_mode_in_virtual_time)]
async fn out_of_band_change_recalls_read_delegation(through: Mode) {
    let lab = lab(through, Delegations::Read).lease(Duration::from_secs(120));
    lab.files().put("file", "one");
    lab.files().put("removed", "one");
    let running = lab.start().await;
    let watching = tokio::spawn(forebay_server::ops::recalls::watch(running.server.clone()));
    let mut holder = Holder::connect(running.options("a", 0), OnRecall::Return, None).await;
    holder.read_delegation("file").await;
    holder.read_delegation("removed").await;
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert_eq!(holder.take_callbacks(), [], "no recall without a change");
    lab.files().put("file", "another");
    lab.files().remove("removed");
    for _ in 0..2 {
        let callback = tokio::time::timeout(Duration::from_secs(6), holder.callbacks.recv()).await;
        assert!(matches!(callback, Ok(Some(CallbackOp::Recall(_)))), "{callback:?}");
    }
    eventually("the removed file's delegation is gone too", || running.server.files.delegations() == (0, 0)).await;
    watching.abort();
}

#[apply(in_each_mode_in_virtual_time)]
async fn out_of_band_change_recalls_write_delegation(through: Mode) {
    let lab = lab(through, Delegations::On).lease(Duration::from_secs(60));
    let running = lab.start().await;
    let watching = tokio::spawn(forebay_server::ops::recalls::watch(running.server.clone()));
    let mut holder = Holder::connect(running.options("a", 0), OnRecall::Return, None).await;
    let mut stateids = Vec::new();
    for name in ["at once", "later", "never"] {
        let made = value!(done(&holder.session, at_then("data", [create("o", name, BOTH)])).await, Open);
        let stateid = made.delegation.stateid().unwrap();
        let changes = [write(stateid, 0, "one"), setattr(stateid, &mode(0o640)), close(made.stateid)];
        done(&holder.session, at_then(&format!("data/{name}"), changes)).await;
        stateids.push(stateid);
    }
    for (name, stateid) in ["at once", "later"].into_iter().zip(stateids) {
        lab.files().put(name, "another");
        let event = tokio::time::timeout(Duration::from_secs(15), holder.callbacks.recv()).await;
        assert!(matches!(&event, Ok(Some(CallbackOp::Recall(args))) if args.stateid == stateid), "{name}: {event:?}");
    }
    running.upstreams.iter().for_each(|source| source.down.store(true, std::sync::atomic::Ordering::Relaxed));
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert_eq!(holder.take_callbacks(), [], "neither the holder's own changes nor a source outage cause a recall");
    watching.abort();
}

#[apply(in_each_mode_in_virtual_time)]
async fn holder_activity_does_not_hide_a_change_at_the_source(through: Mode) {
    let lab = lab(through, Delegations::On).lease(Duration::from_secs(60));
    let running = lab.start().await;
    let watching = tokio::spawn(forebay_server::ops::recalls::watch(running.server.clone()));
    let mut holder = Holder::connect(running.options("a", 0), OnRecall::Return, None).await;
    for is_changed in [false, true] {
        for activity in ["write", "setattr", "rename", "link", "stays open"] {
            let name = format!("{activity} {is_changed}");
            let (path, other) = (format!("data/{name}"), format!("{name} 2"));
            let made = value!(done(&holder.session, at_then("data", [create("o", &name, BOTH)])).await, Open);
            let stateid = made.delegation.stateid().unwrap();
            done(&holder.session, at_then(&path, [write(stateid, 0, "one")])).await;
            if activity != "stays open" {
                done(&holder.session, at_then(&path, [close(made.stateid)])).await;
            }
            if is_changed {
                lab.files().put(&name, "two");
            }
            let operations = match activity {
                "write" => at_then(&path, [write(stateid, 3, "more")]),
                "setattr" => at_then(&path, [setattr(stateid, &mode(0o640))]),
                "rename" => at_then("data", [Op::SaveFh(()), rename(&name, &other)]),
                "link" => [at_then(&path, [Op::SaveFh(())]), at_then("data", [link(&other)])].concat(),
                _ => at(&path),
            };
            done(&holder.session, operations).await;
            if is_changed {
                let callback = tokio::time::timeout(Duration::from_secs(12), holder.callbacks.recv()).await;
                let is_recalled = matches!(&callback, Ok(Some(CallbackOp::Recall(args))) if args.stateid == stateid);
                assert!(is_recalled, "{name}: {callback:?}");
            }
        }
    }
    assert_eq!(holder.take_callbacks(), [], "the holder's own changes are no reason for a recall");
    watching.abort();
}

#[apply(in_each_mode_in_virtual_time)]
async fn holders_own_write_does_not_recall_read_delegation(through: Mode) {
    let lab = lab(through, Delegations::Read);
    lab.files().put("file", "one");
    let running = lab.start().await;
    let watching = tokio::spawn(forebay_server::ops::recalls::watch(running.server.clone()));
    let mut holder = Holder::connect(running.options("a", 0), OnRecall::Return, None).await;
    holder.read_delegation("file").await;
    let opened = value!(done(&holder.session, at_then("data", [open("o", "file", WRITE, 0)])).await, Open);
    let ops = [write(opened.stateid, 0, "another"), close(opened.stateid)];
    done(&holder.session, at_then("data/file", ops)).await;
    tokio::time::sleep(Duration::from_secs(9)).await;
    assert_eq!(holder.take_callbacks(), []);
    watching.abort();
}

/// The write delegation of a removed file is returned with a stale filehandle, or never.
#[apply(in_each_mode_in_virtual_time)]
async fn write_delegation_is_recalled_when_file_is_removed_or_delegations_are_disabled(through: Mode) {
    let lab = lab(through, Delegations::On).lease(Duration::from_secs(120));
    let running = lab.start().await;
    let watching = tokio::spawn(forebay_server::ops::recalls::watch(running.server.clone()));
    let mut holder = Holder::connect(running.options("a", 0), OnRecall::Return, None).await;
    for file in ["stays", "goes"] {
        let made = value!(done(&holder.session, at_then("data", [create("o", file, BOTH)])).await, Open);
        assert!(matches!(made.delegation, OpenDelegation::Write(_)));
        done(&holder.session, at_then(&format!("data/{file}"), [close(made.stateid)])).await;
    }
    lab.files().remove("goes");
    let callback = tokio::time::timeout(Duration::from_secs(7), holder.callbacks.recv()).await;
    assert!(matches!(callback, Ok(Some(CallbackOp::Recall(_)))), "{callback:?}");
    eventually("one delegation is left", || running.server.files.delegations() == (0, 1)).await;
    // The holder's own write causes no recall.
    done(&holder.session, at_then("data/stays", [write(Stateid::ANONYMOUS, 0, "more")])).await;
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert_eq!(holder.take_callbacks(), []);
    // Disabling delegations on the export recalls the remaining one.
    let namespace = &running.server.namespace;
    let options = ExportOptions { delegations: Delegations::Off, ..no_squash() };
    let tree = namespace.tree();
    let off = tree.exports().iter().map(|export| Arc::new(export.with_options(options.clone())));
    namespace.replace(off.collect()).unwrap();
    let callback = tokio::time::timeout(Duration::from_secs(7), holder.callbacks.recv()).await;
    assert!(matches!(callback, Ok(Some(CallbackOp::Recall(_)))), "{callback:?}");
    watching.abort();
}

/// RFC 9754 §5: a holder of delegated timestamps reports them when it returns the delegation.
#[apply(in_each_mode_in_virtual_time)]
async fn write_delegation_supports_delegated_timestamps(through: Mode) {
    let lab = lab(through, Delegations::On);
    let running = lab.start().await;
    let holder = Holder::connect(running.options("a", 0), OnRecall::Return, Some((0, 0))).await;
    let with_times = BOTH | share::WANT_DELEG_TIMESTAMPS;
    let made = value!(done(&holder.session, at_then("data", [create("o", "file", with_times)])).await, Open);
    let OpenDelegation::WriteAttributes(granted) = &made.delegation else { panic!("{made:?}") };
    done(&holder.session, at_then("data/file", [write(granted.stateid, 0, "content"), close(made.stateid)])).await;
    let other = running.client("b").await;
    let stat = at_then("data/file", [getattr(&[Attr::TimeModify])]);
    let attrs = Attributes::from_fattr(&value!(done(&other, stat).await, GetAttr)).unwrap();
    assert_eq!(attrs.time_modify, Some(DELEGATED_MTIME), "the mtime from CB_GETATTR");
    let times = Attributes { time_deleg_modify: Some(DELEGATED_MTIME), ..Attributes::default() };
    let set_times = |stateid| at_then("data/file", [setattr(stateid, &times)]);
    assert_eq!(status(&other, set_times(granted.stateid)).await, Status::BadStateid);
    assert_eq!(status(&holder.session, set_times(Stateid::ANONYMOUS)).await, Status::BadStateid);
    let twice = Attributes { time_modify_set: Some(SetTime::ServerTime), ..times.clone() };
    let twice = at_then("data/file", [setattr(granted.stateid, &twice)]);
    assert_eq!(status(&holder.session, twice).await, Status::Inval);
    let ops = [setattr(granted.stateid, &times), return_op(granted.stateid)];
    done(&holder.session, at_then("data/file", ops)).await;
    let modified = lab.files().stat("file").modified;
    assert_eq!((modified.seconds, modified.nanoseconds), (DELEGATED_MTIME.seconds, DELEGATED_MTIME.nanoseconds));
    // Only a file's owner may set arbitrary times, so other users get no delegated timestamps.
    lab.files().put("of another", "");
    lab.files().chown("of another", 1000);
    let opened = value!(done(&holder.session, at_then("data", [open("o", "of another", with_times, 0)])).await, Open);
    assert!(matches!(opened.delegation, OpenDelegation::Write(_)), "{opened:?}");
}

/// Linux takes a new change attribute for the result of its own work while it has a delegation, and keeps its pages.
#[apply(in_each_mode_in_virtual_time)]
async fn holder_sees_an_out_of_band_change_only_after_it_has_returned_the_delegation(through: Mode) {
    let lab = lab(through, Delegations::Read).lease(Duration::from_secs(120));
    lab.files().put("file", "one");
    let running = lab.start().await;
    let watching = tokio::spawn(forebay_server::ops::recalls::watch(running.server.clone()));
    let mut holder = Holder::connect(running.options("a", 0), OnRecall::AckOnly, None).await;
    let (stateid, session) = (holder.read_delegation("file").await, holder.session.clone());
    let change = async |before: Vec<Op>| {
        let replies = done(&session, at_then("data/file", [before, vec![getattr(&[Attr::Change])]].concat())).await;
        Attributes::from_fattr(&value!(replies, GetAttr)).unwrap().change
    };
    let granted = change(Vec::new()).await;
    lab.files().put("file", "two");
    assert!(matches!(holder.callbacks.recv().await, Some(CallbackOp::Recall(_))));
    assert_eq!(change(Vec::new()).await, granted);
    assert_eq!(change(vec![return_op(stateid)]).await, granted);
    assert_ne!(change(Vec::new()).await, granted);
    watching.abort();
}
