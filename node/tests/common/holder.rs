//! A client with a back channel and a configurable response to delegation recalls.

use std::{sync::Arc, time::Duration};

use forebay_node::client::{BackChannel, Session, SessionOptions};
use forebay_proto::nfs4::{
    Attr, Attributes, NfsTime, Op, Stateid, Status,
    callback::{CallbackOp, CallbackReply},
    ops::{delegreturn::DelegReturnArgs, open::OpenDelegation},
};
use tokio::sync::mpsc;

use super::{done, ops::*, run_retrying};

/// The modification time that a holder of delegated timestamps reports.
pub const DELEGATED_MTIME: NfsTime = NfsTime { seconds: 1_000_000_000, nanoseconds: 123_456_789 };

/// The dirty data that the client has buffered for each of its files.
pub const DIRTY_DATA: &str = "what was kept";

/// How the client responds to a recall.
#[derive(Clone, Copy, PartialEq)]
pub enum OnRecall {
    /// Returns the delegation.
    Return,
    /// Writes [`DIRTY_DATA`] to the file, then returns the delegation.
    Flush,
    /// Acknowledges the recall but never returns the delegation.
    AckOnly,
    NoReply,
    /// Replies NFS4ERR_BAD_STATEID.
    BadStateid,
    /// Acknowledges the first recall and rejects later ones, as if its DELEGRETURN had failed on a stale filehandle.
    LoseReturn,
}

/// A client that receives callbacks.
pub struct Holder {
    pub session: Arc<Session>,
    pub callbacks: mpsc::UnboundedReceiver<CallbackOp>,
    /// The directory that contains the client's files.
    pub directory: &'static str,
}

impl Holder {
    /// Connects a client. `dirty_attrs` is the change attribute and size that it reports to CB_GETATTR.
    pub async fn connect(options: SessionOptions, on_recall: OnRecall, dirty_attrs: Option<(u64, u64)>) -> Self {
        Self::with_session(
            Session::open(&SessionOptions { is_called: true, ..options }).await.unwrap(),
            on_recall,
            dirty_attrs,
        )
    }

    /// Like [`Holder::connect`], for an existing session with a back channel.
    pub fn with_session(session: Session, on_recall: OnRecall, dirty_attrs: Option<(u64, u64)>) -> Self {
        let session = Arc::new(session);
        let (sender, callbacks) = mpsc::unbounded_channel();
        let (mut calls, cb_session) = (session.connection.calls(), session.clone());
        tokio::spawn(async move {
            let (mut channel, mut was_recalled) = (BackChannel::default(), false);
            while let Some(call) = calls.recv().await {
                let mut recalled = None;
                let reply = channel.handle_with(call, |op| {
                    let _ = sender.send(op.clone());
                    match op {
                        CallbackOp::Recall(args) => {
                            recalled = Some(args.clone());
                            let rejects =
                                on_recall == OnRecall::BadStateid || on_recall == OnRecall::LoseReturn && was_recalled;
                            was_recalled = true;
                            Some(CallbackReply::Recall(if rejects { Err(Status::BadStateid) } else { Ok(()) }))
                        }
                        CallbackOp::GetAttr(args) => Some(CallbackReply::GetAttr(match dirty_attrs {
                            Some((change, size)) => {
                                let time_deleg_modify =
                                    args.attributes.has(Attr::TimeDelegModify).then_some(DELEGATED_MTIME);
                                let (change, size) = (Some(change), Some(size));
                                Ok(fattr(&Attributes { change, size, time_deleg_modify, ..Attributes::default() }))
                            }
                            None => Err(Status::BadHandle),
                        })),
                        _ => None,
                    }
                });
                if on_recall == OnRecall::NoReply {
                    continue;
                }
                cb_session.connection.send(&reply.unwrap()).await.unwrap();
                if let Some(recalled) = recalled.filter(|_| matches!(on_recall, OnRecall::Return | OnRecall::Flush)) {
                    // Delay the return, to expose a server that does not wait for it.
                    tokio::time::sleep(Duration::from_millis(20)).await;
                    let (handle, stateid) = (&recalled.handle, recalled.stateid);
                    if on_recall == OnRecall::Flush {
                        run_retrying(&cb_session, || vec![putfh(handle), write(stateid, 0, DIRTY_DATA)]).await;
                    }
                    let returned = run_retrying(&cb_session, || {
                        vec![putfh(handle), getattr(&[Attr::Change, Attr::Size]), return_op(stateid)]
                    });
                    let returned = returned.await.last().unwrap().status();
                    assert!(matches!(returned, Status::Ok | Status::Stale), "{returned:?}");
                }
            }
        });
        Self { session, callbacks, directory: "data" }
    }

    /// Opens and closes a file, and returns the delegation that the client received.
    pub async fn open_close(&self, file: &str, access: u32) -> OpenDelegation {
        let opened =
            crate::value!(done(&self.session, at_then(self.directory, [open("holder", file, access, 0)])).await, Open);
        done(&self.session, at_then(&format!("{}/{file}", self.directory), [close(opened.stateid)])).await;
        opened.delegation
    }

    pub async fn read_delegation(&self, file: &str) -> Stateid {
        match self.open_close(file, READ).await {
            OpenDelegation::Read(delegation) => delegation.stateid,
            other => panic!("{other:?}"),
        }
    }

    pub fn take_callbacks(&mut self) -> Vec<CallbackOp> {
        std::iter::from_fn(|| self.callbacks.try_recv().ok()).collect()
    }
}

pub fn return_op(stateid: Stateid) -> Op {
    Op::DelegReturn(DelegReturnArgs { stateid })
}
