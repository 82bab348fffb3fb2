//! Calls of this server to its clients, over connections that they have made (RFC 8881 §2.10.3).
//!
//! Owns: transaction ids and who waits for which answer; one slot of a session's back channel. Never does: sockets: records go out and come in
//! through whoever serves the connection.
//! Invariant: one call of a session is under way at a time; its sequence is used again only if the client may not have seen it.

use std::{
    collections::HashMap,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use forebay_proto::{
    nfs4::{
        SessionId, Status,
        callback::{CALLBACK_VERSION, CallbackHeader, CallbackOp, CallbackReply, CbSequenceArgs, PROC_CB_COMPOUND},
    },
    rpc::{AcceptStatus, AuthSys, CallHeader, Credential, Reply, ReplyHeader},
    xdr::{Encoded, List, Opaque, Reader, Writer, Xdr},
};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot, watch};

/// Calls that wait to be sent on one connection.
const QUEUE: usize = 64;
/// A client that says nothing for so long is not called on this connection again.
const PATIENCE: Duration = Duration::from_secs(10);
/// After so long it is asked for a better connection, should it call meanwhile.
const SILENCE: Duration = Duration::from_secs(1);
/// A client that changes its session is done soon.
const LATER: Duration = Duration::from_millis(100);
/// How often one thing is said.
const TRIES: usize = 20;

/// A connection's other direction.
#[derive(Debug)]
pub struct Callbacks {
    outgoing: mpsc::Sender<Encoded>,
    waiting: Mutex<HashMap<u32, oneshot::Sender<Bytes>>>,
    next_xid: AtomicU32,
}

impl Callbacks {
    /// Of a connection that sends what comes out of the receiver.
    pub fn new() -> (Arc<Self>, mpsc::Receiver<Encoded>) {
        let (outgoing, queued) = mpsc::channel(QUEUE);
        (Arc::new(Self { outgoing, waiting: Mutex::default(), next_xid: AtomicU32::new(1) }), queued)
    }

    /// Whether the connection still stands.
    pub fn is_open(&self) -> bool {
        !self.outgoing.is_closed()
    }

    /// An answer has arrived. `false` if nothing was ever asked here: then it is no answer.
    pub fn answered(&self, record: Bytes) -> bool {
        let Some(xid) = record.first_chunk::<4>().map(|xid| u32::from_be_bytes(*xid)) else { return false };
        if let Some(waiting) = self.waiting.lock().remove(&xid) {
            // Whoever asked may have given up.
            let _ = waiting.send(record);
        }
        (1..self.next_xid.load(Ordering::Relaxed)).contains(&xid)
    }

    /// Makes another node's call under a transaction id of this connection; the answer, under the id that the call had.
    pub(crate) async fn pass_on(&self, call: Bytes) -> Option<Encoded> {
        let theirs = *call.first_chunk::<4>()?;
        let answer = self.call(|xid| Encoded::from(call).with_prefix(&xid.to_be_bytes())).await?;
        Some(Encoded::from(answer).with_prefix(&theirs))
    }

    /// Makes a call and waits for its answer.
    async fn call(&self, build: impl FnOnce(u32) -> Encoded) -> Option<Bytes> {
        let xid = self.next_xid.fetch_add(1, Ordering::Relaxed);
        let (sender, receiver) = oneshot::channel();
        self.waiting.lock().insert(xid, sender);
        let _waiting = Waiting { callbacks: self, xid };
        let answer = async {
            self.outgoing.send(build(xid)).await.ok()?;
            receiver.await.ok()
        };
        tokio::time::timeout(PATIENCE, answer).await.ok().flatten()
    }
}

/// Somebody waits for this answer, until he has it or goes away.
struct Waiting<'a> {
    callbacks: &'a Callbacks,
    xid: u32,
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.callbacks.waiting.lock().remove(&self.xid);
    }
}

/// Where a session's client is called.
#[derive(Debug, Default)]
pub struct BackChannel {
    path: watch::Sender<Option<(Arc<Callbacks>, u32)>>,
    /// Its client offers a connection to a node that passes no callbacks on.
    is_elsewhere: AtomicBool,
    /// Its client has not answered yet what it was asked a while ago: the connection may be dead, and nobody has heard of it.
    is_silent: AtomicBool,
    /// `csa_sequenceid` of the last call that the client has taken.
    sequence: tokio::sync::Mutex<u32>,
}

/// What a client said to CB_SEQUENCE.
#[derive(Debug, PartialEq, Eq)]
enum Heard {
    /// It ran the call, which came to this; with the result of what it was asked.
    Ran(Status, Option<CallbackReply>),
    /// It has not looked at it: it is about to change its session.
    Later,
    /// A call of this sequence, of which no answer was heard, had reached it.
    Used,
}

impl BackChannel {
    /// From now on over this connection, in this minor version.
    pub fn bind(&self, to: &Arc<Callbacks>, minor_version: u32) {
        self.is_elsewhere.store(false, Ordering::Relaxed);
        self.is_silent.store(false, Ordering::Relaxed);
        self.path.send_replace(Some((to.clone(), minor_version)));
    }

    /// The client offered a connection on which this node cannot call.
    pub fn offered_elsewhere(&self) {
        self.is_elsewhere.store(true, Ordering::Relaxed);
    }

    fn path(&self) -> Option<(Arc<Callbacks>, u32)> {
        self.path.borrow().clone().filter(|(path, _)| path.is_open())
    }

    /// Whether the connection that it was called on is closed, and it has offered no other.
    pub(crate) fn is_closed(&self) -> bool {
        self.path.borrow().as_ref().is_some_and(|(path, _)| !path.is_open())
    }

    /// Whether the client can be called.
    pub fn is_up(&self) -> bool {
        self.path().is_some()
    }

    /// Whether it would help if the client offered a connection.
    pub fn is_wanting(&self) -> bool {
        let is_doubtful = || self.is_silent.load(Ordering::Relaxed) || !self.is_up();
        !self.is_elsewhere.load(Ordering::Relaxed) && is_doubtful()
    }

    /// Waits until the client has offered another connection than this one.
    async fn offered_another(&self, than: &Arc<Callbacks>) {
        let is_another =
            |now: &Option<(Arc<Callbacks>, u32)>| now.as_ref().is_some_and(|(now, _)| !Arc::ptr_eq(now, than));
        // Never closed: the sender is our own.
        let _ = self.path.subscribe().wait_for(is_another).await;
    }

    /// Makes a call, which its client may be silent to. `None`: another connection was offered meanwhile.
    async fn call(&self, path: &Arc<Callbacks>, build: impl FnOnce(u32) -> Encoded) -> Option<Option<Bytes>> {
        let mut answer = pin!(path.call(build));
        let answer = tokio::select! {
            answer = &mut answer => return Some(answer),
            () = tokio::time::sleep(SILENCE) => {
                self.is_silent.store(true, Ordering::Relaxed);
                tokio::select! {
                    answer = answer => Some(answer),
                    () = self.offered_another(path) => None,
                }
            }
            () = self.offered_another(path) => None,
        };
        self.is_silent.store(false, Ordering::Relaxed);
        answer
    }

    /// Asks the client of `session`, by its callback program, one thing; how that went and what it said. `None`: it has not heard it.
    pub async fn ask(
        &self,
        session: SessionId,
        (program, credential): (u32, &Credential),
        op: CallbackOp,
    ) -> Option<(Status, Option<CallbackReply>)> {
        let mut last = self.sequence.lock().await;
        for _ in 0..TRIES {
            let (path, minor_version) = self.path()?;
            let sequence = last.wrapping_add(1);
            let first = CallbackOp::Sequence(CbSequenceArgs {
                session,
                sequence,
                slot: 0,
                highest_slot: 0,
                cache_this: false,
                referring: List::default(),
            });
            let ops = [first, op.clone()];
            let build = |xid| encode(xid, (program, credential), minor_version, &ops);
            // Whether it was heard on the former connection is not known: the next call has the same sequence.
            let Some(answer) = self.call(&path, build).await else { continue };
            match answer.and_then(heard) {
                Some(Heard::Ran(status, reply)) => {
                    *last = sequence;
                    return Some((status, reply));
                }
                Some(Heard::Used) => *last = sequence,
                Some(Heard::Later) => tokio::time::sleep(LATER).await,
                None => {
                    // The client is told to bind another connection, unless it has just done so. Whether it has seen this sequence is not known:
                    // the next call has the same.
                    self.path.send_if_modified(|now| now.take_if(|(now, _)| Arc::ptr_eq(now, &path)).is_some());
                    return None;
                }
            }
        }
        None
    }
}

/// As whom a client is called that has not said whom it takes: Linux takes nobody else.
pub fn usual_caller() -> Credential {
    let machine_name = Opaque::new("forebay").unwrap_or_default();
    Credential::Sys(AuthSys { stamp: 0, machine_name, uid: 0, gid: 0, groups: List::default() })
}

fn encode(xid: u32, (program, credential): (u32, &Credential), minor_version: u32, ops: &[CallbackOp]) -> Encoded {
    let credential = credential.clone();
    let mut writer = Writer::new();
    CallHeader { xid, program, version: CALLBACK_VERSION, procedure: PROC_CB_COMPOUND, credential }.encode(&mut writer);
    let operations = u32::try_from(ops.len()).unwrap_or(u32::MAX);
    CallbackHeader { tag: Opaque::default(), minor_version, callback_ident: 0, operations }.encode(&mut writer);
    ops.iter().for_each(|op| op.encode(&mut writer));
    writer.finish()
}

/// `None` if this is no answer, or one that this connection is of no use after.
fn heard(record: Bytes) -> Option<Heard> {
    let mut reply = Reply::decode(Reader::new(record)).ok()?;
    let ReplyHeader::Accepted(AcceptStatus::Success) = reply.header else { return None };
    let results = &mut reply.results;
    let status = Status::decode(results).ok()?;
    let _tag: Opaque<1024> = Xdr::decode(results).ok()?;
    let count = results.u32().ok()?;
    let first = if count > 0 { CallbackReply::decode(results).ok()? } else { CallbackReply::Sequence(Err(status)) };
    match first {
        CallbackReply::Sequence(Ok(_)) => {
            let reply = if count > 1 { CallbackReply::decode(results).ok() } else { None };
            Some(Heard::Ran(status, reply))
        }
        CallbackReply::Sequence(Err(Status::Delay)) => Some(Heard::Later),
        CallbackReply::Sequence(Err(Status::RetryUncachedRep | Status::SeqFalseRetry | Status::SeqMisordered)) => {
            Some(Heard::Used)
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use forebay_proto::nfs4::callback::CbSequenceOk;

    use super::*;

    #[tokio::test]
    async fn an_answer_reaches_who_asked_and_strangers_answers_nobody() {
        let (callbacks, mut queued) = Callbacks::new();
        assert!(!callbacks.answered(Bytes::from_static(&[0, 0, 0, 1, 0, 0, 0, 1])), "nothing was asked");
        let asking = tokio::spawn({
            let callbacks = callbacks.clone();
            async move { callbacks.call(|xid| encode(xid, (7, &usual_caller()), 1, &[])).await }
        });
        let sent = queued.recv().await.unwrap().to_bytes();
        let answer = Bytes::from([&sent[..4], &[0, 0, 0, 1]].concat());
        assert!(callbacks.answered(answer.clone()));
        assert_eq!(asking.await.unwrap(), Some(answer.clone()));
        assert!(callbacks.answered(answer), "a late one is no fault");
        drop(queued);
        assert!(!callbacks.is_open());
        assert_eq!(callbacks.call(|xid| encode(xid, (7, &usual_caller()), 1, &[])).await, None);
    }

    /// A client that answers each call as `answers` say; what sequences it was called with.
    async fn sequences(answers: &[(Status, bool)]) -> (Vec<u32>, Vec<bool>) {
        let (callbacks, mut queued) = Callbacks::new();
        let back = BackChannel::default();
        back.bind(&callbacks, 1);
        let client = async {
            let mut seen = Vec::new();
            for (status, is_heard) in answers {
                let call = queued.recv().await.unwrap().to_bytes();
                // `session` and `sequence` follow the first operation's number, 11.
                let at =
                    call.windows(20).position(|bytes| bytes[..4] == [0, 0, 0, 11] && bytes[4..] == [7; 16]).unwrap();
                seen.push(u32::from_be_bytes(call[at + 20..at + 24].try_into().unwrap()));
                if !is_heard {
                    callbacks.waiting.lock().clear();
                    continue;
                }
                let mut writer = Writer::new();
                ReplyHeader::Accepted(AcceptStatus::Success)
                    .encode(u32::from_be_bytes(call[..4].try_into().unwrap()), &mut writer);
                status.encode(&mut writer);
                writer.u32(0);
                writer.u32(1);
                let ok = CbSequenceOk {
                    session: SessionId([7; 16]),
                    sequence: 1,
                    slot: 0,
                    highest_slot: 0,
                    target_highest_slot: 0,
                };
                let told = if *status == Status::Ok { Ok(ok) } else { Err(*status) };
                CallbackReply::Sequence(told).encode(&mut writer);
                assert!(callbacks.answered(writer.finish().to_bytes()));
            }
            seen
        };
        let ask = async {
            let mut told = Vec::new();
            for _ in 0..3 {
                let op = CallbackOp::Sequence(CbSequenceArgs {
                    session: SessionId([9; 16]),
                    sequence: 0,
                    slot: 0,
                    highest_slot: 0,
                    cache_this: false,
                    referring: List::default(),
                });
                back.bind(&callbacks, 1);
                let said = back.ask(SessionId([7; 16]), (7, &usual_caller()), op).await;
                told.push(said == Some((Status::Ok, None)));
            }
            told
        };
        tokio::join!(client, ask)
    }

    #[tokio::test]
    async fn a_call_that_was_not_taken_is_made_again_with_the_same_sequence() {
        let ok = (Status::Ok, true);
        assert_eq!(sequences(&[ok, ok, ok]).await, (vec![1, 2, 3], vec![true; 3]));
        // While the client changes its session.
        let later = (Status::Delay, true);
        assert_eq!(sequences(&[ok, later, later, ok, ok]).await, (vec![1, 2, 2, 2, 3], vec![true; 3]));
        // Lost on the way there, and on the way back.
        let lost = (Status::Ok, false);
        assert_eq!(sequences(&[lost, ok, ok]).await, (vec![1, 1, 2], vec![false, true, true]));
        let used = (Status::RetryUncachedRep, true);
        assert_eq!(sequences(&[lost, used, ok, ok]).await, (vec![1, 1, 2, 3], vec![false, true, true]));
    }
}
