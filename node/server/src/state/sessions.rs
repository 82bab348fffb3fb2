//! Sessions: slot tables and the reply cache for exactly-once semantics (RFC 8881 §2.10.6).
//!
//! Invariant: of all calls with the same session, slot and sequence ID, one runs. The others get its reply or an error.

use std::{
    collections::hash_map::Entry,
    sync::{
        Arc,
        atomic::{AtomicU32, AtomicU64, Ordering},
    },
};

use ahash::HashMap;
use forebay_percore::ReadMostly;
use forebay_proto::{
    nfs4::{
        ClientId, SessionId, Status,
        callback::{CallbackOp, CallbackReply},
        ops::{
            backchannel_ctl::CallbackSecurity,
            create_session::{ChannelAttributes, CreateSessionArgs},
            sequence::SequenceArgs,
        },
        sequence_status,
    },
    rpc::Credential,
    xdr::{Encoded, List},
};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::{
    Now,
    callbacks::{BackChannel, Callbacks, default_credential},
    clients::ClientShared,
    fair_share::Pool,
};

/// The server's limits for a fore channel.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ChannelLimits {
    /// Longest request and response record.
    pub record: u32,
    /// Maximum size of a cached reply. A session's cache holds at most one per slot.
    pub cached: u32,
    /// Operations in a COMPOUND.
    pub operations: u32,
    pub slots: u32,
}

/// A channel with a smaller maximum size cannot carry even the calls that maintain a session.
const CHANNEL_MIN: u32 = 128;
/// The smallest useful callback: CB_SEQUENCE and one operation.
const BACK_OPERATIONS_MIN: u32 = 2;

#[derive(Debug, Default)]
struct Slot {
    sequence: u32,
    in_progress: bool,
    /// The end of the call must signal [`Session::freed`]. Most calls have no waiter, and skip that.
    is_awaited: bool,
    digest: u64,
    reply: Option<Encoded>,
}

/// One sending of a COMPOUND.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Transmission {
    /// A hash of the session, slot and sequence ID, which only a retransmission shares.
    pub(crate) id: u64,
    /// The digest of what follows SEQUENCE, which stays when the client repeats the call in a new session.
    pub(crate) content: u64,
}

impl Transmission {
    pub(crate) fn new((session, slot, sequence): (&SessionId, u32, u32), content: u64) -> Self {
        let seed = u64::from(slot) << 32 | u64::from(sequence);
        Self { id: xxhash_rust::xxh3::xxh3_64_with_seed(&session.0, seed), content }
    }
}

/// A session: its fore channel's attributes and slots.
#[derive(Debug)]
pub struct Session {
    pub id: SessionId,
    pub client: Arc<ClientShared>,
    /// The negotiated attributes of the fore channel.
    pub fore: ChannelAttributes,
    slots: Box<[Mutex<Slot>]>,
    highest_used: AtomicU32,
    freed: Notify,
    /// The slots of calls that wait for a source.
    pub(crate) slot_pool: Arc<Pool>,
    /// The number of calls that wait for other clients' delegations.
    waiting: AtomicU32,
    /// Program to call back, which BACKCHANNEL_CTL may change.
    pub callback_program: AtomicU32,
    /// The credential for callbacks.
    credential: Mutex<Credential>,
    /// The back channel.
    pub back: BackChannel,
    /// Set if the client requested a back channel. It has the time at which the client was last told that the path is
    /// down.
    path_down_reported: Option<AtomicU64>,
}

/// Counts a call that waits for another client, until dropped.
#[derive(Debug)]
pub(crate) struct WaitGuard<'a>(&'a AtomicU32);

impl Drop for WaitGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Minimum interval between reports that the callback path is down. The client may have no better connection.
const PATH_DOWN_INTERVAL_MS: u64 = 30_000;
/// The same interval if the back channel's connection is closed. A client that still calls must have another.
const PATH_CLOSED_INTERVAL_MS: u64 = 2_000;

/// The classification of a SEQUENCE.
#[derive(Debug)]
pub enum Sequenced {
    /// A new call. Run it, then pass the reply to [`Session::finish`].
    New,
    /// A retransmission, with the cached reply.
    Replay(Encoded),
}

impl Session {
    /// Creates a session with as many slots as `fore` specifies.
    pub fn new(
        id: SessionId,
        client: Arc<ClientShared>,
        fore: ChannelAttributes,
        callback_program: u32,
        wants_callbacks: bool,
    ) -> Self {
        let slots = (0..fore.max_requests).map(|_| Mutex::default()).collect();
        let callback_program = AtomicU32::new(callback_program);
        let path_down_reported = wants_callbacks.then(AtomicU64::default);
        let (highest_used, waiting, back) = (AtomicU32::new(0), AtomicU32::new(0), BackChannel::default());
        let credential = Mutex::new(default_credential());
        Self {
            id,
            client,
            fore,
            slots,
            highest_used,
            freed: Notify::new(),
            slot_pool: Arc::default(),
            waiting,
            callback_program,
            credential,
            back,
            path_down_reported,
        }
    }

    /// Sets the callback credential to the first offered one that is not RPCSEC_GSS. Returns `false` if there is none.
    pub(crate) fn set_callback_security(&self, security: &[CallbackSecurity]) -> bool {
        let credential = security.iter().find_map(|security| match security {
            CallbackSecurity::None => Some(Credential::None),
            CallbackSecurity::Sys(sys) => Some(Credential::Sys(sys.clone())),
            CallbackSecurity::Gss(_) => None,
        });
        credential.map(|credential| *self.credential.lock() = credential).is_some()
    }

    /// Binds the back channel to a connection. If that fails too, the client is told without delay.
    pub(crate) fn bind(&self, to: &Arc<Callbacks>, minor_version: u32) {
        self.back.bind(to, minor_version);
        self.path_down_reported.iter().for_each(|reported| reported.store(0, Ordering::Relaxed));
    }

    /// Sends a callback and returns its status, or `None` if the client may not have received it.
    pub(crate) async fn callback_status(&self, op: CallbackOp) -> Option<Status> {
        self.call(op).await.map(|(status, _)| status)
    }

    async fn call(&self, op: CallbackOp) -> Option<(Status, Option<CallbackReply>)> {
        let (program, credential) = (self.callback_program.load(Ordering::Relaxed), self.credential.lock().clone());
        self.back.send(self.id, (program, &credential), op).await
    }

    /// The `sr_status_flags`: whether delegations were revoked, and whether the client should bind a back channel.
    pub fn status_flags(&self, now: Now) -> u32 {
        let lost = if self.client.take_lost_delegations() { sequence_status::RECALLABLE_STATE_REVOKED } else { 0 };
        let Some(reported) = self.path_down_reported.as_ref().filter(|_| self.back.needs_binding()) else {
            return lost;
        };
        let before = reported.load(Ordering::Relaxed);
        let interval = if self.back.is_closed() { PATH_CLOSED_INTERVAL_MS } else { PATH_DOWN_INTERVAL_MS };
        if before != 0 && now.since(Now(before)) < interval {
            return lost;
        }
        reported.store(now.0.max(1), Ordering::Relaxed);
        lost | sequence_status::CB_PATH_DOWN_SESSION
    }

    /// Counts a call that waits for another client. Returns `None` if half of the slots are waiting already. The rest
    /// is reserved for other calls, including those that other clients wait for.
    pub(crate) fn wait_for_others(&self) -> Option<WaitGuard<'_>> {
        let before = self.waiting.fetch_add(1, Ordering::Relaxed);
        let waiting = WaitGuard(&self.waiting);
        (before < self.fore.max_requests.div_ceil(2)).then_some(waiting)
    }

    pub fn highest_slot(&self) -> u32 {
        self.fore.max_requests - 1
    }

    /// SEQUENCE. `digest` identifies the request, so that a false retry does not get another request's reply.
    pub fn sequence(&self, request: &SequenceArgs, digest: u64) -> Result<Sequenced, Status> {
        let slot = self.slots.get(request.slot as usize).ok_or(Status::BadSlot)?;
        if request.highest_slot > self.highest_slot() {
            return Err(Status::BadHighSlot);
        }
        let mut slot = slot.lock();
        if request.sequence == slot.sequence.wrapping_add(1) && !slot.in_progress {
            *slot = Slot { sequence: request.sequence, in_progress: true, is_awaited: false, digest, reply: None };
            if request.slot > self.highest_used.load(Ordering::Relaxed) {
                self.highest_used.fetch_max(request.slot, Ordering::Relaxed);
            }
            return Ok(Sequenced::New);
        }
        match &*slot {
            slot if request.sequence != slot.sequence => Err(Status::SeqMisordered),
            slot if slot.in_progress => Err(Status::Delay),
            // No call was ever made on this slot: there is nothing to repeat.
            slot if slot.digest == 0 => Err(Status::SeqMisordered),
            slot if slot.digest != digest => Err(Status::SeqFalseRetry),
            slot => slot.reply.clone().map(Sequenced::Replay).ok_or(Status::RetryUncachedRep),
        }
    }

    /// The call that a slot is in use for.
    pub(crate) fn transmission(&self, slot: u32) -> Option<Transmission> {
        let state = self.slots.get(slot as usize)?.lock();
        Some(Transmission::new((&self.id, slot, state.sequence), state.digest))
    }

    /// Frees a slot, and caches `reply` if given.
    pub fn finish(&self, slot: u32, reply: Option<&Encoded>) {
        if let Some(slot) = self.slots.get(slot as usize) {
            let mut slot = slot.lock();
            slot.in_progress = false;
            slot.reply = reply.cloned();
            if std::mem::take(&mut slot.is_awaited) {
                self.freed.notify_waiters();
            }
        }
    }

    /// Waits until no call is running on a slot.
    pub(crate) async fn until_free(&self, slot: u32) {
        let Some(slot) = self.slots.get(slot as usize) else { return };
        loop {
            let freed = self.freed.notified();
            {
                let mut slot = slot.lock();
                if !slot.in_progress {
                    return;
                }
                slot.is_awaited = true;
            }
            freed.await;
        }
    }

    /// Waits for the running calls. The caller must keep new ones from starting.
    pub(crate) async fn until_idle(&self) {
        for slot in 0..self.fore.max_requests {
            self.until_free(slot).await;
        }
    }

    /// Whether any call is running, other than the one on slot `except`.
    pub fn busy(&self, except: Option<u32>) -> bool {
        let used = self.highest_used.load(Ordering::Relaxed) as usize + 1;
        let mut others = self.slots.iter().take(used).enumerate().filter(|(index, _)| Some(*index as u32) != except);
        others.any(|(_, slot)| slot.lock().in_progress)
    }
}

/// Negotiates the attributes of the fore and back channels for CREATE_SESSION.
pub(crate) fn negotiate(
    request: &CreateSessionArgs,
    limits: ChannelLimits,
) -> Result<(ChannelAttributes, ChannelAttributes), Status> {
    let (fore, back) = (&request.fore, &request.back);
    let small = |channel: &ChannelAttributes| channel.max_request_size.min(channel.max_response_size) < CHANNEL_MIN;
    if small(fore) || fore.max_operations == 0 || fore.max_requests == 0 {
        return Err(Status::TooSmall);
    }
    // A client without use for a back channel may leave it all zeros.
    let unused = back.max_request_size | back.max_response_size | back.max_operations | back.max_requests == 0;
    let wanted = request.flags & forebay_proto::nfs4::create_session::CONN_BACK_CHAN != 0;
    let is_unusable = small(back) || back.max_operations < BACK_OPERATIONS_MIN || back.max_requests == 0;
    if is_unusable && (wanted || !unused) {
        return Err(Status::TooSmall);
    }
    let granted = ChannelAttributes {
        header_pad_size: 0,
        max_request_size: fore.max_request_size.min(limits.record),
        max_response_size: fore.max_response_size.min(limits.record),
        max_response_size_cached: fore.max_response_size_cached.min(limits.cached),
        max_operations: fore.max_operations.min(limits.operations),
        max_requests: fore.max_requests.min(limits.slots),
        rdma_ird: List::default(),
    };
    let back = ChannelAttributes { header_pad_size: 0, rdma_ird: List::default(), ..back.clone() };
    Ok((granted, back))
}

/// All sessions of this node. Looked up on every call, changed rarely.
#[derive(Debug, Default)]
pub struct Sessions {
    table: ReadMostly<SessionTable>,
}

#[derive(Debug, Default)]
struct SessionTable {
    sessions: HashMap<SessionId, Arc<Session>>,
    /// The keys of `sessions`, by client. No list is empty.
    by_client: HashMap<ClientId, Vec<SessionId>>,
}

impl SessionTable {
    fn remove(&mut self, id: &SessionId) -> Option<Arc<Session>> {
        let session = self.sessions.remove(id)?;
        if let Entry::Occupied(mut ids) = self.by_client.entry(session.client.id) {
            ids.get_mut().retain(|other| other != id);
            if ids.get().is_empty() {
                ids.remove();
            }
        }
        Some(session)
    }
}

impl Sessions {
    pub fn find(&self, id: &SessionId) -> Result<Arc<Session>, Status> {
        self.table.read().sessions.get(id).cloned().ok_or(Status::BadSession)
    }

    pub fn insert(&self, session: Arc<Session>) {
        let mut table = self.table.write();
        table.remove(&session.id);
        table.by_client.entry(session.client.id).or_default().push(session.id);
        table.sessions.insert(session.id, session);
    }

    pub fn remove(&self, id: &SessionId) -> Option<Arc<Session>> {
        self.table.write().remove(id)
    }

    pub fn of_client(&self, client: ClientId) -> Vec<Arc<Session>> {
        let table = self.table.read();
        table.by_client.get(&client).into_iter().flatten().filter_map(|id| table.sessions.get(id)).cloned().collect()
    }

    /// Returns a session of the client whose back channel is up.
    pub fn with_back_channel(&self, client: ClientId) -> Option<Arc<Session>> {
        self.of_client(client).into_iter().find(|session| session.back.is_up())
    }

    pub(crate) fn remove_client(&self, client: ClientId) {
        let mut table = self.table.write();
        for id in table.by_client.remove(&client).unwrap_or_default() {
            table.sessions.remove(&id);
        }
    }

    pub fn len(&self) -> usize {
        self.table.read().sessions.len()
    }

    /// Whether there are no sessions.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}
