//! Callbacks to clients over connections that they have opened (RFC 8881 §2.10.3).
//!
//! This module matches replies to XIDs and manages one back channel slot per session. The connection's task does the
//! socket I/O. Invariants: a session has one callback in flight at a time, and a sequence ID is reused only if the
//! client may not have seen it.

use std::{
    collections::HashMap,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering},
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

/// Capacity of a connection's queue of outgoing callbacks.
const QUEUE_MAX: usize = 64;
/// Timeout of a callback. After it the connection is no longer used as the back channel.
const CALLBACK_TIMEOUT: Duration = Duration::from_secs(10);
/// After this long without a reply, the client's next SEQUENCE asks it to bind another connection.
const UNRESPONSIVE_AFTER: Duration = Duration::from_secs(1);
/// The retry delay after DELAY, which a client returns briefly while it changes its session.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Maximum number of attempts per callback.
const ATTEMPTS_MAX: usize = 20;

/// The number of the latest connection. The first has 1.
static LAST_CONNECTION: AtomicU64 = AtomicU64::new(0);

/// The callback direction of a connection.
#[derive(Debug)]
pub struct Callbacks {
    outgoing: mpsc::Sender<Encoded>,
    waiting: Mutex<HashMap<u32, oneshot::Sender<Bytes>>>,
    next_xid: AtomicU32,
    connection: u64,
    is_forwarded: AtomicBool,
}

impl Callbacks {
    /// Creates the channel. The connection must send the records that come out of the receiver.
    pub fn new() -> (Arc<Self>, mpsc::Receiver<Encoded>) {
        let (outgoing, queued) = mpsc::channel(QUEUE_MAX);
        let (waiting, is_forwarded) = Default::default();
        let connection = LAST_CONNECTION.fetch_add(1, Ordering::Relaxed) + 1;
        (Arc::new(Self { outgoing, waiting, next_xid: AtomicU32::new(1), connection, is_forwarded }), queued)
    }

    /// Records that the connection is a relay link, whose other node passes callbacks on to the client.
    pub(crate) fn set_forwarded(&self) {
        self.is_forwarded.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_forwarded(&self) -> bool {
        self.is_forwarded.load(Ordering::Relaxed)
    }

    /// Whether the connection is still open.
    pub fn is_open(&self) -> bool {
        !self.outgoing.is_closed()
    }

    /// Delivers a reply. Returns `false` if its XID was never used on this connection.
    pub(crate) fn deliver_reply(&self, record: Bytes) -> bool {
        let Some(xid) = record.first_chunk::<4>().map(|xid| u32::from_be_bytes(*xid)) else { return false };
        if let Some(waiting) = self.waiting.lock().remove(&xid) {
            // The caller may have timed out.
            let _ = waiting.send(record);
        }
        (1..self.next_xid.load(Ordering::Relaxed)).contains(&xid)
    }

    /// Forwards another node's callback with an XID of this connection. The reply gets the original XID back.
    pub(crate) async fn forward(&self, call: Bytes) -> Option<Encoded> {
        let original_xid = *call.first_chunk::<4>()?;
        let reply = self.call(|xid| Encoded::from(call).with_prefix(&xid.to_be_bytes())).await?;
        Some(Encoded::from(reply).with_prefix(&original_xid))
    }

    /// Sends a callback and waits for its reply.
    async fn call(&self, build: impl FnOnce(u32) -> Encoded) -> Option<Bytes> {
        let xid = self.next_xid.fetch_add(1, Ordering::Relaxed);
        let (sender, receiver) = oneshot::channel();
        self.waiting.lock().insert(xid, sender);
        let _guard = XidGuard { callbacks: self, xid };
        let reply = async {
            self.outgoing.send(build(xid)).await.ok()?;
            receiver.await.ok()
        };
        tokio::time::timeout(CALLBACK_TIMEOUT, reply).await.ok().flatten()
    }
}

/// Guard that unregisters an awaited XID on drop.
struct XidGuard<'a> {
    callbacks: &'a Callbacks,
    xid: u32,
}

impl Drop for XidGuard<'_> {
    fn drop(&mut self) {
        self.callbacks.waiting.lock().remove(&self.xid);
    }
}

/// A session's back channel.
#[derive(Debug, Default)]
pub struct BackChannel {
    path: watch::Sender<Option<(Arc<Callbacks>, u32)>>,
    /// The client offered its back channel to a relaying node that passes no callbacks.
    is_unreachable: AtomicBool,
    /// A callback has been unanswered for a while, or the client has reconnected, so the connection may be dead.
    is_unresponsive: AtomicBool,
    /// [`LAST_CONNECTION`] when a relay link was bound, until the client uses a later connection. Otherwise 0.
    relayed_since: AtomicU64,
    /// The `csa_sequenceid` of the last callback that the client accepted.
    sequence: tokio::sync::Mutex<u32>,
}

/// The client's response to CB_SEQUENCE.
#[derive(Debug, PartialEq, Eq)]
enum SequenceOutcome {
    /// The client ran the call. This has the overall status and the operation's result.
    Ran(Status, Option<CallbackReply>),
    /// The client returned DELAY because it is changing its session.
    Delay,
    /// The client had already received this sequence ID, in a call whose reply was lost.
    Replayed,
    /// The same, or the client has reset its slot.
    Misordered,
}

impl BackChannel {
    /// Binds the back channel to a connection, with this minor version.
    pub fn bind(&self, to: &Arc<Callbacks>, minor_version: u32) {
        let since = if to.is_forwarded() { LAST_CONNECTION.load(Ordering::Relaxed) } else { 0 };
        self.relayed_since.store(since, Ordering::Relaxed);
        self.is_unreachable.store(false, Ordering::Relaxed);
        self.is_unresponsive.store(false, Ordering::Relaxed);
        self.path.send_replace(Some((to.clone(), minor_version)));
    }

    /// Records a call on a connection. A load balancer resets only the client's side of a connection to a draining node,
    /// whose relay link stays open. A later connection is the only sign of that.
    pub(crate) fn observe(&self, used: &Callbacks) {
        let clear_if_earlier = |since| (1..used.connection).contains(&since).then_some(0);
        if self.relayed_since.fetch_update(Ordering::Relaxed, Ordering::Relaxed, clear_if_earlier).is_ok() {
            self.is_unresponsive.store(true, Ordering::Relaxed);
        }
    }

    /// Records that the client offered a connection on which this node cannot send callbacks.
    pub(crate) fn set_unreachable(&self) {
        self.is_unreachable.store(true, Ordering::Relaxed);
    }

    fn path(&self) -> Option<(Arc<Callbacks>, u32)> {
        self.path.borrow().clone().filter(|(path, _)| path.is_open())
    }

    /// Whether the bound connection is closed and the client has bound no other.
    pub(crate) fn is_closed(&self) -> bool {
        self.path.borrow().as_ref().is_some_and(|(path, _)| !path.is_open())
    }

    /// Whether callbacks can be sent.
    pub fn is_up(&self) -> bool {
        self.path().is_some()
    }

    /// Whether the client should be asked to bind a connection.
    pub(crate) fn needs_binding(&self) -> bool {
        let is_suspect = || self.is_unresponsive.load(Ordering::Relaxed) || !self.is_up();
        !self.is_unreachable.load(Ordering::Relaxed) && is_suspect()
    }

    /// Waits until the client binds a connection other than `old`.
    async fn rebound(&self, old: &Arc<Callbacks>) {
        let is_another = |current: &Option<(Arc<Callbacks>, u32)>| {
            current.as_ref().is_some_and(|(current, _)| !Arc::ptr_eq(current, old))
        };
        // Cannot fail: `self` owns the sender.
        let _ = self.path.subscribe().wait_for(is_another).await;
    }

    /// Sends a callback. Returns `None` if the client binds another connection first, and `Some(None)` without a reply.
    async fn call(&self, path: &Arc<Callbacks>, build: impl FnOnce(u32) -> Encoded) -> Option<Option<Bytes>> {
        let mut reply = pin!(path.call(build));
        let reply = tokio::select! {
            reply = &mut reply => return Some(reply),
            () = tokio::time::sleep(UNRESPONSIVE_AFTER) => {
                self.is_unresponsive.store(true, Ordering::Relaxed);
                tokio::select! {
                    reply = reply => Some(reply),
                    () = self.rebound(path) => None,
                }
            }
            () = self.rebound(path) => None,
        };
        self.is_unresponsive.store(false, Ordering::Relaxed);
        reply
    }

    /// Sends one operation to the callback program of `session`. Returns the status and the result, or `None` if the
    /// client may not have received it. Retries a limited number of times after a DELAY, a replayed reply or a
    /// change of connection.
    pub async fn send(
        &self,
        session: SessionId,
        (program, credential): (u32, &Credential),
        op: CallbackOp,
    ) -> Option<(Status, Option<CallbackReply>)> {
        let (mut last, mut misordered) = (self.sequence.lock().await, 0);
        for _ in 0..ATTEMPTS_MAX {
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
            // The client may or may not have received it on the former connection, so reuse the sequence ID.
            let Some(record) = self.call(&path, build).await else { continue };
            match record.and_then(decode_reply) {
                Some(SequenceOutcome::Ran(status, reply)) => {
                    *last = sequence;
                    return Some((status, reply));
                }
                Some(SequenceOutcome::Replayed) => *last = sequence,
                Some(SequenceOutcome::Misordered) => {
                    // A client cannot be more than one call ahead, so after a second refusal count up from the start.
                    misordered += 1;
                    *last = if misordered == 2 { 0 } else { sequence };
                }
                Some(SequenceOutcome::Delay) => tokio::time::sleep(RETRY_DELAY).await,
                None => {
                    // Unbind the connection, unless it was just replaced, so that the client is asked to bind another.
                    // The next callback reuses the sequence ID, since the client may not have seen it.
                    self.path.send_if_modified(|current| {
                        current.take_if(|(current, _)| Arc::ptr_eq(current, &path)).is_some()
                    });
                    return None;
                }
            }
        }
        None
    }
}

/// The callback credential for a client that specified none that is supported. Linux accepts only this one.
pub(crate) fn default_credential() -> Credential {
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

/// Decodes a callback reply. Returns `None` if it is malformed or makes the connection unusable.
fn decode_reply(record: Bytes) -> Option<SequenceOutcome> {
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
            Some(SequenceOutcome::Ran(status, reply))
        }
        CallbackReply::Sequence(Err(Status::Delay)) => Some(SequenceOutcome::Delay),
        CallbackReply::Sequence(Err(Status::RetryUncachedRep | Status::SeqFalseRetry)) => {
            Some(SequenceOutcome::Replayed)
        }
        CallbackReply::Sequence(Err(Status::SeqMisordered)) => Some(SequenceOutcome::Misordered),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use forebay_proto::nfs4::callback::CbSequenceOk;

    use super::*;

    #[tokio::test]
    async fn callback_reply_reaches_its_caller_and_unsolicited_replies_do_not() {
        let (callbacks, mut queued) = Callbacks::new();
        assert!(!callbacks.deliver_reply(Bytes::from_static(&[0, 0, 0, 1, 0, 0, 0, 1])), "no callback is outstanding");
        let task = tokio::spawn({
            let callbacks = callbacks.clone();
            async move { callbacks.call(|xid| encode(xid, (7, &default_credential()), 1, &[])).await }
        });
        let sent = queued.recv().await.unwrap().to_bytes();
        let reply = Bytes::from([&sent[..4], &[0, 0, 0, 1]].concat());
        assert!(callbacks.deliver_reply(reply.clone()));
        assert_eq!(task.await.unwrap(), Some(reply.clone()));
        assert!(callbacks.deliver_reply(reply), "a late reply is not an error");
        drop(queued);
        assert!(!callbacks.is_open());
        assert_eq!(callbacks.call(|xid| encode(xid, (7, &default_credential()), 1, &[])).await, None);
    }

    /// Runs three callbacks against a client that responds as in `replies`. Returns the sequence IDs that the client
    /// saw, and which callbacks succeeded.
    async fn sequences(replies: &[(Status, bool)]) -> (Vec<u32>, Vec<bool>) {
        let (callbacks, mut queued) = Callbacks::new();
        let back = BackChannel::default();
        back.bind(&callbacks, 1);
        let client = async {
            let mut seen = Vec::new();
            for (status, is_delivered) in replies {
                let call = queued.recv().await.unwrap().to_bytes();
                // `session` and `sequence` follow the first operation's number, 11.
                let at =
                    call.windows(20).position(|bytes| bytes[..4] == [0, 0, 0, 11] && bytes[4..] == [7; 16]).unwrap();
                seen.push(u32::from_be_bytes(call[at + 20..at + 24].try_into().unwrap()));
                if !is_delivered {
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
                let result = if *status == Status::Ok { Ok(ok) } else { Err(*status) };
                CallbackReply::Sequence(result).encode(&mut writer);
                assert!(callbacks.deliver_reply(writer.finish().to_bytes()));
            }
            seen
        };
        let server = async {
            let mut results = Vec::new();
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
                let reply = back.send(SessionId([7; 16]), (7, &default_credential()), op).await;
                results.push(reply == Some((Status::Ok, None)));
            }
            results
        };
        tokio::join!(client, server)
    }

    #[tokio::test]
    async fn unaccepted_callback_is_retried_with_the_same_sequence_id() {
        let ok = (Status::Ok, true);
        assert_eq!(sequences(&[ok, ok, ok]).await, (vec![1, 2, 3], vec![true; 3]));
        // While the client changes its session.
        let delay = (Status::Delay, true);
        assert_eq!(sequences(&[ok, delay, delay, ok, ok]).await, (vec![1, 2, 2, 2, 3], vec![true; 3]));
        // First a lost call, then a lost reply.
        let lost = (Status::Ok, false);
        assert_eq!(sequences(&[lost, ok, ok]).await, (vec![1, 1, 2], vec![false, true, true]));
        let used = (Status::RetryUncachedRep, true);
        assert_eq!(sequences(&[lost, used, ok, ok]).await, (vec![1, 1, 2, 3], vec![false, true, true]));
    }

    #[tokio::test]
    async fn sequence_ids_follow_a_client_that_is_ahead_or_has_reset_its_slot() {
        let (ok, refused) = ((Status::Ok, true), (Status::SeqMisordered, true));
        assert_eq!(sequences(&[ok, refused, ok, ok]).await, (vec![1, 2, 3, 4], vec![true; 3]));
        assert_eq!(sequences(&[ok, ok, refused, refused, ok]).await, (vec![1, 2, 3, 4, 1], vec![true; 3]));
    }
}
