//! A client with a back channel and a configurable response to delegation recalls.

use std::{sync::Arc, time::Duration};

use forebay_node::client::{BackChannel, Session, SessionOptions};
use forebay_proto::nfs4::{
    Attr, Attributes, NfsTime, Op, Stateid, Status,
    callback::{CallbackOp, CallbackReply},
    ops::{delegreturn::DelegReturnArgs, open::OpenDelegation},
};
use tokio::sync::mpsc;

use super::{done, ops::*, patiently};

/// The modification time that a holder of delegated timestamps reports.
pub const LONG_AGO: NfsTime = NfsTime { seconds: 1_000_000_000, nanoseconds: 123_456_789 };

/// The dirty data that the client has buffered for each of its files.
pub const KEPT: &str = "what was kept";

/// How the client responds to a recall.
#[derive(Clone, Copy, PartialEq)]
pub enum Manner {
    /// Returns the delegation.
    Returns,
    /// Writes [`KEPT`] to the file, then returns the delegation.
    Sends,
    /// Acknowledges the recall but never returns the delegation.
    Keeps,
    Silent,
    /// Replies NFS4ERR_BAD_STATEID.
    Lacks,
    /// Acknowledges the first recall and rejects later ones, as if its DELEGRETURN had failed on a stale filehandle.
    Drops,
}

/// A client that receives callbacks.
pub struct Holder {
    pub session: Arc<Session>,
    pub asked: mpsc::UnboundedReceiver<CallbackOp>,
    /// The directory that contains the client's files.
    pub directory: &'static str,
}

impl Holder {
    /// Connects a client. `holds` is the change attribute and size that it reports to CB_GETATTR.
    pub async fn at(options: SessionOptions, manner: Manner, holds: Option<(u64, u64)>) -> Self {
        Self::of(Session::open(&SessionOptions { is_called: true, ..options }).await.unwrap(), manner, holds)
    }

    /// Like [`Holder::at`], for an existing session with a back channel.
    pub fn of(session: Session, manner: Manner, holds: Option<(u64, u64)>) -> Self {
        let session = Arc::new(session);
        let (noted, asked) = mpsc::unbounded_channel();
        let (mut calls, called) = (session.connection.calls(), session.clone());
        tokio::spawn(async move {
            let (mut back, mut has_heard) = (BackChannel::default(), false);
            while let Some(call) = calls.recv().await {
                let mut recalled = None;
                let answer = back.answer_each(call, |op| {
                    let _ = noted.send(op.clone());
                    match op {
                        CallbackOp::Recall(args) => {
                            recalled = Some(args.clone());
                            let lacks = manner == Manner::Lacks || manner == Manner::Drops && has_heard;
                            has_heard = true;
                            Some(CallbackReply::Recall(if lacks { Err(Status::BadStateid) } else { Ok(()) }))
                        }
                        CallbackOp::GetAttr(args) => Some(CallbackReply::GetAttr(match holds {
                            Some((change, size)) => {
                                let time_deleg_modify = args.attributes.has(Attr::TimeDelegModify).then_some(LONG_AGO);
                                let (change, size) = (Some(change), Some(size));
                                Ok(fattr(&Attributes { change, size, time_deleg_modify, ..Attributes::default() }))
                            }
                            None => Err(Status::BadHandle),
                        })),
                        _ => None,
                    }
                });
                if manner == Manner::Silent {
                    continue;
                }
                called.connection.send(&answer.unwrap()).await.unwrap();
                if let Some(recalled) = recalled.filter(|_| matches!(manner, Manner::Returns | Manner::Sends)) {
                    // Delay the return, to expose a server that does not wait for it.
                    tokio::time::sleep(Duration::from_millis(20)).await;
                    let (handle, stateid) = (&recalled.handle, recalled.stateid);
                    if manner == Manner::Sends {
                        patiently(&called, || vec![putfh(handle), write(stateid, 0, KEPT)]).await;
                    }
                    let returned = patiently(&called, || {
                        vec![putfh(handle), getattr(&[Attr::Change, Attr::Size]), give_back(stateid)]
                    });
                    let returned = returned.await.last().unwrap().status();
                    assert!(matches!(returned, Status::Ok | Status::Stale), "{returned:?}");
                }
            }
        });
        Self { session, asked, directory: "data" }
    }

    /// Opens and closes a file, and returns the delegation that the client received.
    pub async fn look_at(&self, file: &str, access: u32) -> OpenDelegation {
        let opened =
            crate::value!(done(&self.session, at_then(self.directory, [open("holder", file, access, 0)])).await, Open);
        done(&self.session, at_then(&format!("{}/{file}", self.directory), [close(opened.stateid)])).await;
        opened.delegation
    }

    pub async fn may_read(&self, file: &str) -> Stateid {
        match self.look_at(file, READ).await {
            OpenDelegation::Read(delegation) => delegation.stateid,
            other => panic!("{other:?}"),
        }
    }

    pub fn was_asked(&mut self) -> Vec<CallbackOp> {
        std::iter::from_fn(|| self.asked.try_recv().ok()).collect()
    }
}

pub fn give_back(stateid: Stateid) -> Op {
    Op::DelegReturn(DelegReturnArgs { stateid })
}
