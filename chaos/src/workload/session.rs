//! A light client's session: slots, the back channel, and the handling of SEQUENCE results.
//!
//! A slot carries one call at a time. After a lost connection, the call is resent with the same slot and sequence ID.

use std::{
    sync::atomic::{AtomicU32, Ordering},
    time::Duration,
};

use forebay_client::{compound_record, compound_reply, create_session_args};
use forebay_proto::{
    nfs4::{
        ClientId, ImplementationId, LimitedOpaque, NfsTime, Op, OpReply, SessionId, Status, Verifier, create_session,
        ops::{
            bind_conn_to_session::{BindConnArgs, ChannelFromClient},
            create_session::CreateSessionArgs,
            exchange_id::{ClientOwner, ExchangeIdArgs, ExchangeIdOk, StateProtectArgs},
            sequence::SequenceArgs,
        },
        sequence_status,
    },
    xdr::List,
};
use tokio::sync::{Mutex, MutexGuard, Semaphore};

use super::transport::Transport;

const SLOTS: u32 = 8;
/// SEQUENCE status flags that report a missing back channel.
const PATH_DOWN: u32 = sequence_status::CB_PATH_DOWN | sequence_status::CB_PATH_DOWN_SESSION;

/// The session is no longer valid.
#[derive(Debug)]
pub(crate) struct SessionLost;

/// The reply to a COMPOUND.
#[derive(Debug)]
pub struct CompoundReply {
    /// The results of the executed operations, excluding SEQUENCE.
    pub replies: Vec<OpReply>,
    /// The call was resent, so it may have been executed more than once.
    pub was_resent: bool,
}

impl CompoundReply {
    /// The status of the last executed operation.
    pub fn status(&self) -> Status {
        self.replies.last().map_or(Status::Ok, OpReply::status)
    }
}

#[derive(Debug)]
pub(crate) struct Session {
    /// Counts a client's sessions.
    pub number: u64,
    pub id: SessionId,
    pub clientid: ClientId,
    /// The sequence ID for this client ID's next CREATE_SESSION.
    pub next_create: u32,
    slots: Vec<Mutex<u32>>,
    free: Semaphore,
    next: AtomicU32,
}

impl Session {
    pub async fn create(transport: &Transport, clientid: ClientId, sequence: u32, number: u64) -> Result<Self, Status> {
        let flags = create_session::CONN_BACK_CHAN;
        let args = CreateSessionArgs { flags, ..create_session_args(clientid, sequence, SLOTS, 16) };
        match call_without_session(transport, Op::CreateSession(args)).await? {
            OpReply::CreateSession(Ok(created)) => Ok(Self {
                number,
                id: created.session,
                clientid,
                next_create: sequence.wrapping_add(1),
                slots: (0..created.fore.max_requests.max(1)).map(|_| Mutex::new(0)).collect(),
                free: Semaphore::new(created.fore.max_requests.max(1) as usize),
                next: AtomicU32::new(0),
            }),
            other => Err(other.status()),
        }
    }

    /// Sends one COMPOUND on a free slot. `cache_this` sets `sa_cachethis`.
    pub async fn call(
        &self,
        transport: &Transport,
        ops: &[Op],
        cache_this: bool,
    ) -> Result<CompoundReply, SessionLost> {
        let _permit = self.free.acquire().await.expect("the semaphore is never closed");
        let (slot, mut sequence) = self.take_slot();
        *sequence += 1;
        let (mut was_resent, mut backoff) = (false, Backoff::default());
        loop {
            let highest_slot = self.slots.len() as u32 - 1;
            let args = SequenceArgs { session: self.id, sequence: *sequence, slot, highest_slot, cache_this };
            let compound: Vec<Op> = std::iter::once(Op::Sequence(args)).chain(ops.iter().cloned()).collect();
            let (status, mut replies, resent) = send(transport, &compound).await;
            was_resent |= resent;
            match replies.first().map_or(status, OpReply::status) {
                // The server did not cache the reply, so resend as a new request.
                Status::RetryUncachedRep => *sequence += 1,
                Status::Ok if status == Status::RetryUncachedRep => *sequence += 1,
                Status::Ok => {
                    let first = replies.remove(0);
                    let flags = if let OpReply::Sequence(Ok(ok)) = first { ok.status_flags } else { 0 };
                    if flags & sequence_status::RECALLABLE_STATE_REVOKED != 0 {
                        transport.callbacks.return_all();
                    }
                    if flags & PATH_DOWN != 0 {
                        let (session, direction) = (self.id, ChannelFromClient::BackOrBoth);
                        let offer = BindConnArgs { session, direction, use_rdma: false };
                        // If this fails, the server sets the flag again.
                        let _ = call_without_session(transport, Op::BindConnToSession(offer)).await;
                    }
                    return Ok(CompoundReply { replies, was_resent });
                }
                // The original transmission is still executing.
                Status::Delay => backoff.wait().await,
                // BADSESSION, DEADSESSION, SEQ_MISORDERED, BADSLOT…: Linux makes a new session for any of them.
                _ => return Err(SessionLost),
            }
        }
    }

    fn take_slot(&self) -> (u32, MutexGuard<'_, u32>) {
        let start = self.next.fetch_add(1, Ordering::Relaxed) as usize;
        (0..)
            .map(|step| (start + step) % self.slots.len())
            .find_map(|index| self.slots[index].try_lock().ok().map(|guard| (index as u32, guard)))
            .expect("a permit guarantees a free slot")
    }
}

pub(super) async fn exchange_id(
    transport: &Transport,
    owner: &str,
    verifier: Verifier,
) -> Result<ExchangeIdOk, Status> {
    let owner = LimitedOpaque::new(owner.as_bytes().to_vec()).expect("an owner is short");
    let args = ExchangeIdArgs {
        owner: ClientOwner { verifier, owner },
        flags: 0,
        state_protect: StateProtectArgs::None,
        implementation: List::new(vec![implementation()]).unwrap_or_default(),
    };
    match call_without_session(transport, Op::ExchangeId(args)).await? {
        OpReply::ExchangeId(Ok(exchanged)) => Ok(exchanged),
        other => Err(other.status()),
    }
}

fn implementation() -> ImplementationId {
    let [domain, name] = ["forebay.invalid", "light client"].map(|word| LimitedOpaque::new(word).unwrap_or_default());
    ImplementationId { domain, name, date: NfsTime::default() }
}

/// A COMPOUND of one operation that needs no session.
pub(super) async fn call_without_session(transport: &Transport, op: Op) -> Result<OpReply, Status> {
    let (status, mut replies, _) = send(transport, &[op]).await;
    replies.pop().ok_or(status)
}

async fn send(transport: &Transport, ops: &[Op]) -> (Status, Vec<OpReply>, bool) {
    let record = compound_record(transport.next_xid(), transport.credential(), 2, ops);
    let (reply, resent) = transport.send(&record).await;
    // Map an undecodable reply to a status that no caller expects.
    let (status, replies) = compound_reply(reply).unwrap_or((Status::BadXdr, Vec::new()));
    (status, replies, resent)
}

/// Exponential backoff as in Linux: 100 ms at first, doubling up to 15 s.
#[derive(Debug)]
pub(super) struct Backoff(Duration);

impl Default for Backoff {
    fn default() -> Self {
        Self(Duration::from_millis(100))
    }
}

impl Backoff {
    pub async fn wait(&mut self) {
        tokio::time::sleep(self.0).await;
        self.0 = (self.0 * 2).min(Duration::from_secs(15));
    }
}
