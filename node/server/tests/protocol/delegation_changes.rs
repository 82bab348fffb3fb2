//! Changes to delegated files: the holder's own, and out-of-band ones.

use std::{sync::Arc, time::Duration};

use forebay_fixtures::{
    Mode, apply, done, eventually,
    holder::{Holder, OnRecall, return_op},
    no_squash,
    ops::*,
};
use forebay_proto::nfs4::{Attr, Attributes, Op, callback::CallbackOp};
use forebay_server::files::{Delegations, ExportOptions};

use super::delegations::lab;

#[apply(in_each_mode_in_virtual_time)]
async fn out_of_band_change_recalls_read_delegation(through: Mode) {
    let lab = lab(through, Delegations::Read).lease(Duration::from_secs(120));
    lab.files().put("file", "one");
    lab.files().put("removed", "one");
    let running = lab.start().await;
    let watching = tokio::spawn(forebay_server::ops::recalls::watch(running.server.clone()));
    let mut holder = Holder::connect(running.options("a", 0), OnRecall::Return).await;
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
    eventually("the removed file's delegation is gone too", || running.server.files.delegations() == 0).await;
    watching.abort();
}

#[apply(in_each_mode_in_virtual_time)]
async fn holders_own_write_does_not_recall_read_delegation(through: Mode) {
    let lab = lab(through, Delegations::Read);
    lab.files().put("file", "one");
    let running = lab.start().await;
    let watching = tokio::spawn(forebay_server::ops::recalls::watch(running.server.clone()));
    let mut holder = Holder::connect(running.options("a", 0), OnRecall::Return).await;
    holder.read_delegation("file").await;
    let opened = value!(done(&holder.session, at_then("data", [open("o", "file", WRITE, 0)])).await, Open);
    let ops = [write(opened.stateid, 0, "another"), close(opened.stateid)];
    done(&holder.session, at_then("data/file", ops)).await;
    tokio::time::sleep(Duration::from_secs(9)).await;
    assert_eq!(holder.take_callbacks(), []);
    watching.abort();
}

/// The delegation of a removed file is returned with a stale filehandle, or never.
#[apply(in_each_mode_in_virtual_time)]
async fn delegation_is_recalled_when_file_is_removed_or_delegations_are_disabled(through: Mode) {
    let lab = lab(through, Delegations::Read).lease(Duration::from_secs(120));
    ["stays", "goes"].iter().for_each(|file| lab.files().put(file, "content"));
    let running = lab.start().await;
    let watching = tokio::spawn(forebay_server::ops::recalls::watch(running.server.clone()));
    let mut holder = Holder::connect(running.options("a", 0), OnRecall::Return).await;
    for file in ["stays", "goes"] {
        holder.read_delegation(file).await;
    }
    lab.files().remove("goes");
    let callback = tokio::time::timeout(Duration::from_secs(7), holder.callbacks.recv()).await;
    assert!(matches!(callback, Ok(Some(CallbackOp::Recall(_)))), "{callback:?}");
    eventually("one delegation is left", || running.server.files.delegations() == 1).await;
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

/// Linux takes a new change attribute for the result of its own work while it has a delegation, and keeps its pages.
#[apply(in_each_mode_in_virtual_time)]
async fn holder_sees_an_out_of_band_change_only_after_it_has_returned_the_delegation(through: Mode) {
    let lab = lab(through, Delegations::Read).lease(Duration::from_secs(120));
    lab.files().put("file", "one");
    let running = lab.start().await;
    let watching = tokio::spawn(forebay_server::ops::recalls::watch(running.server.clone()));
    let mut holder = Holder::connect(running.options("a", 0), OnRecall::AckOnly).await;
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
