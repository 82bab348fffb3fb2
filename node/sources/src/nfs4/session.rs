//! A session with a source: its slots, connections and negotiated limits. Sessions that are added for more slots are part
//! of the first: they have its connections and limits, and are lost with it.
//!
//! The slot of an abandoned call is not reused until its sequence ID is known again. A dead session stays dead.

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use forebay_proto::{
    limits::{IO_MAX, OPERATIONS_MAX},
    nfs4::{
        Attributes, ClientId, Op, SessionId, Status,
        ops::{
            create_session::ChannelAttributes,
            exchange_id::{ExchangeIdArgs, ExchangeIdOk},
            sequence::{SequenceArgs, SequenceOk},
        },
    },
};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio_util::sync::CancellationToken;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{
    link::Link,
    slots::{SlotUse, Slots},
    wire,
};
use crate::{
    counters::Kind,
    resolve::Head,
    rpc::{
        flow::Flow,
        lanes::Lane,
        limit::Limit,
        pool::Pool,
        scheduler::{Class, Permit, Scheduler},
    },
};

/// Room for everything in a call around its payload.
const REQUEST_FRAME: u32 = 1024;
/// Room for everything in a reply around its payload.
const REPLY_FRAME: u32 = 2048;
/// The RPC header, the COMPOUND's header and the result of SEQUENCE.
const REPLY_HEAD: usize = 24 + 12 + 44;
/// Lower bound of the operation limit. Any server accepts this many, because the Linux client needs them.
const OPERATIONS_MIN: usize = 7;
/// READ and WRITE sizes are multiples of this.
const PAGE: u32 = 4096;

/// Attributes of the server. The transfer limits are the lowest of all exports that use the session.
#[derive(Clone, Copy, Debug)]
pub(super) struct ServerInfo {
    /// `lease_time` in seconds.
    pub lease: u32,
    /// `maxread`.
    pub max_read: u32,
    /// `maxwrite`.
    pub max_write: u32,
    /// The transfer limits are those of an export, not of the server's root.
    pub is_of_export: bool,
}

/// The session's EXCHANGE_ID, which is repeated to verify that a new connection reaches the same server (RFC 8881
/// §2.10.5).
#[derive(Clone, Debug)]
pub(super) struct Exchange {
    pub sent: ExchangeIdArgs,
    /// The server's reply.
    pub reply: ExchangeIdOk,
}

impl Exchange {
    /// Whether a server that gave this reply to the same EXCHANGE_ID shares the session.
    pub fn is_same_server(&self, reply: &ExchangeIdOk) -> bool {
        let identity = |reply: &ExchangeIdOk| (reply.clientid, reply.server_owner.clone(), reply.server_scope.clone());
        identity(reply) == identity(&self.reply)
    }
}

/// The session is lost or closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Dead;

#[derive(Debug)]
pub(super) struct Session {
    pub id: SessionId,
    pub clientid: ClientId,
    /// 1 or 2.
    pub minor_version: u32,
    /// The negotiated fore channel attributes.
    pub fore: ChannelAttributes,
    /// The EXCHANGE_ID request and reply.
    pub exchange: Exchange,
    /// Where it was created.
    address: SocketAddr,
    /// Cancelled when [`super::heads`] lets mutations through.
    pub takes_mutations: CancellationToken,
    /// The mutations that were sent and have no reply.
    pub unanswered: AtomicUsize,
    /// Addresses that are verified to reach the session's server.
    verified: Mutex<Vec<SocketAddr>>,
    /// Set before the session is used by others.
    pub info: Mutex<ServerInfo>,
    /// The learned limit on operations per COMPOUND, which may be lower than the negotiated one.
    cap: Arc<AtomicUsize>,
    /// Cancelled when the session is lost or closed.
    pub dead: CancellationToken,
    slots: Mutex<Slots>,
    pub scheduler: Arc<Scheduler>,
    links: Mutex<Vec<Option<Arc<Link>>>>,
    linked: Notify,
}

impl Session {
    /// A session without connections yet.
    pub fn new(
        (id, address): (SessionId, SocketAddr),
        exchange: Exchange,
        minor_version: u32,
        fore: ChannelAttributes,
        info: ServerInfo,
        cap: Arc<AtomicUsize>,
        (options, flow): (&super::Nfs4Options, Arc<Flow>),
    ) -> Arc<Self> {
        let mut slots = Slots::default();
        slots.add(id, fore.max_requests);
        let limit = Limit::new(slots.usable(), options.slots as usize);
        let scheduler = Scheduler::new(limit, slots.usable(), Pool::new(options.connections), flow);
        Arc::new(Self {
            id,
            clientid: exchange.reply.clientid,
            exchange,
            address,
            verified: Mutex::new(vec![address]),
            takes_mutations: CancellationToken::new(),
            unanswered: AtomicUsize::new(0),
            minor_version,
            fore,
            info: Mutex::new(info),
            cap,
            dead: CancellationToken::new(),
            slots: Mutex::new(slots),
            links: Mutex::new(vec![None; scheduler.pool.max()]),
            scheduler,
            linked: Notify::new(),
        })
    }

    /// Operations in one COMPOUND after SEQUENCE.
    pub fn operations(&self) -> usize {
        let granted = (self.fore.max_operations.clamp(2, 4096) - 1) as usize;
        granted.min(self.cap.load(Ordering::Relaxed))
    }

    /// Lowers the operation limit after the server rejected a COMPOUND with `refused` operations, excluding SEQUENCE.
    /// Returns whether a smaller COMPOUND can help.
    pub fn lower_operations(&self, refused: usize) -> bool {
        let lowered = refused * 3 / 4;
        self.cap.fetch_min(lowered.max(OPERATIONS_MIN), Ordering::Relaxed);
        refused > OPERATIONS_MIN
    }

    /// Whether a mutation may have this many operations after SEQUENCE, whose results take `bytes`. The reply must fit
    /// into the server's reply cache.
    pub fn has_room(&self, operations: usize, bytes: usize) -> bool {
        self.operations() >= operations && self.fore.max_response_size_cached as usize >= REPLY_HEAD + bytes
    }

    /// Maximum WRITEs per COMPOUND. knfsd in Linux 6.1 stores wrong bytes for every WRITE after the first, because it
    /// assumes that the data starts on a page boundary. It grants 50 operations, and later versions 200, so only a
    /// server that grants `OPERATIONS_MAX` is trusted with more.
    pub fn writes(&self) -> usize {
        if self.fore.max_operations >= OPERATIONS_MAX { usize::MAX } else { 1 }
    }

    /// Bytes that all operations' arguments may take.
    pub fn request_room(&self) -> usize {
        self.fore.max_request_size.saturating_sub(REQUEST_FRAME).max(512) as usize
    }

    /// Bytes that all operations' results may take.
    pub fn reply_room(&self) -> usize {
        self.fore.max_response_size.saturating_sub(512).max(512) as usize
    }

    pub fn read_max(&self) -> u32 {
        let granted = self.fore.max_response_size.saturating_sub(REPLY_FRAME).max(512);
        round_to_pages(granted.min(self.info.lock().max_read))
    }

    pub fn write_max(&self) -> u32 {
        let granted = self.fore.max_request_size.saturating_sub(REQUEST_FRAME).max(512);
        round_to_pages(granted.min(self.info.lock().max_write))
    }

    /// Applies the transfer limits of an export's file system.
    pub fn limit_transfers(&self, attributes: &Attributes) {
        let mut info = self.info.lock();
        let is_first = !std::mem::replace(&mut info.is_of_export, true);
        let limit = |own: u32, other: Option<u64>| {
            other.map(transfer_size).map_or(own, |other| if is_first { other } else { own.min(other) })
        };
        (info.max_read, info.max_write) =
            (limit(info.max_read, attributes.max_read), limit(info.max_write, attributes.max_write));
    }

    /// Adds the slots of a further session. Returns the number that may now be used.
    pub fn add_slots(&self, id: SessionId, granted: u32) -> usize {
        let mut slots = self.slots.lock();
        slots.add(id, granted);
        self.scheduler.set_supply(slots.usable());
        slots.usable()
    }

    /// The IDs of this session and of those that were added to it.
    pub fn ids(&self) -> Vec<SessionId> {
        self.slots.lock().sessions()
    }

    /// Whether the server has asked for fewer slots than it granted.
    pub fn is_throttled(&self) -> bool {
        self.slots.lock().is_throttled()
    }

    /// Maximum concurrent COMPOUNDs of one batch. Reads get more, because each needs a COMPOUND of its own and a batch
    /// should take one round trip.
    pub fn batch_concurrency(&self, reads: bool) -> usize {
        let max = if reads { 64 } else { 16 };
        (self.scheduler.capacity() / 2).clamp(1, max)
    }

    /// Installs a connection at index `index`. It is closed when the session ends.
    pub fn install(&self, index: usize, link: &Arc<Link>) {
        if let Some(entry) = self.links.lock().get_mut(index) {
            *entry = Some(link.clone());
        }
        if self.dead.is_cancelled() {
            link.closed.cancel();
        }
        self.linked.notify_waiters();
    }

    /// The open connections.
    pub fn links(&self) -> Vec<Arc<Link>> {
        self.links.lock().iter().flatten().filter(|link| !link.closed.is_cancelled()).cloned().collect()
    }

    /// The connection for a call. Waits if there is none.
    pub async fn link(&self, lane: Lane) -> Result<Arc<Link>, Dead> {
        loop {
            // It is made before the check, so that a connection made in between is not missed.
            let linked = self.linked.notified();
            if self.dead.is_cancelled() {
                return Err(Dead);
            }
            if let Some(link) = self.scheduler.choose(&self.links(), lane) {
                return Ok(link);
            }
            tokio::select! {
                () = linked => {}
                () = self.dead.cancelled() => return Err(Dead),
            }
        }
    }

    pub(super) fn head(&self) -> Head {
        let ExchangeIdOk { server_owner, server_scope, .. } = &self.exchange.reply;
        let server = xxh3_64_with_seed(&server_owner.major_id, xxh3_64_with_seed(server_scope, 0));
        Head { address: self.address, server, lease: Duration::from_secs(self.info.lock().lease.into()) }
    }

    /// Waits until the session takes mutations. Returns `false` if it is lost first.
    pub(super) async fn until_settled(&self) -> bool {
        self.dead.run_until_cancelled(self.takes_mutations.cancelled()).await.is_some()
    }

    pub(super) fn has_unanswered_mutation(&self) -> bool {
        self.unanswered.load(Ordering::Relaxed) > 0
    }

    /// Whether this address is verified to reach the session's server.
    pub fn is_verified(&self, address: SocketAddr) -> bool {
        self.verified.lock().contains(&address)
    }

    /// Records that this address reaches the session's server.
    pub fn mark_verified(&self, address: SocketAddr) {
        self.verified.lock().push(address);
    }

    /// Closes a connection whose server does not know the session `id`. Returns whether another working connection
    /// remains. The loss of an added session is never the connection's fault: calls of the first would keep it working.
    pub fn blames_link(&self, id: SessionId, link: &Link) -> bool {
        if id != self.id {
            return false;
        }
        link.closed.cancel();
        self.verified.lock().retain(|address| *address != link.peer);
        self.links().iter().any(|other| other.has_received())
    }

    /// Ends the session: closes its connections and wakes all waiting calls.
    pub fn kill(&self) {
        self.dead.cancel();
        self.links.lock().iter().flatten().for_each(|link| link.closed.cancel());
    }

    /// Acquires a slot for one call.
    pub async fn acquire_slot(self: &Arc<Self>, class: Class) -> Result<SlotGuard, Dead> {
        let permit = tokio::select! {
            biased;
            () = self.dead.cancelled() => return Err(Dead),
            permit = self.scheduler.admit(class) => permit,
        };
        let taken = self.slots.lock().take(permit.waited.is_some()).ok_or(Dead)?;
        Ok(SlotGuard { session: self.clone(), taken, sent: None, done: false, permit: Some(permit) })
    }

    fn release(&self, taken: SlotUse, advanced: bool) {
        self.slots.lock().release(taken, advanced);
    }

    fn retire(&self, taken: SlotUse) {
        let mut slots = self.slots.lock();
        slots.retire(taken);
        self.scheduler.set_supply(slots.usable());
    }

    /// Applies the server's target for the highest slot ID of the session `id`.
    pub fn set_target(&self, id: SessionId, highest: u32) {
        let mut slots = self.slots.lock();
        if slots.set_target(id, highest) {
            self.scheduler.set_supply(slots.usable());
        }
    }

    /// Builds the SEQUENCE operation for a slot.
    pub fn sequence(&self, taken: SlotUse, cache_this: bool) -> Op {
        let highest_slot = self.slots.lock().highest_busy(taken.session).max(taken.slot);
        Op::Sequence(SequenceArgs {
            session: taken.session,
            sequence: taken.sequence,
            slot: taken.slot,
            highest_slot,
            cache_this,
        })
    }
}

/// Clamps `maxread` or `maxwrite` to what this client supports.
pub(super) fn transfer_size(bytes: u64) -> u32 {
    u32::try_from(bytes.clamp(512, u64::from(IO_MAX))).unwrap_or(IO_MAX)
}

/// Rounds down to whole pages, unless `bytes` is less than one page.
fn round_to_pages(bytes: u32) -> u32 {
    if bytes >= PAGE { bytes - bytes % PAGE } else { bytes.max(1) }
}

/// A slot that one call holds. If the ticket is dropped before the reply, the slot stays busy until its sequence ID is
/// known again.
#[derive(Debug)]
pub(super) struct SlotGuard {
    session: Arc<Session>,
    /// Slot and sequence.
    pub taken: SlotUse,
    /// `None` until the call is sent, then the receiver of the pending reply, if any.
    sent: Option<Option<oneshot::Receiver<Bytes>>>,
    done: bool,
    /// The slot counts as a call in flight until it is free again.
    permit: Option<Permit>,
}

impl SlotGuard {
    /// Records that the call was sent, and where its reply will arrive.
    pub fn sent(&mut self, reply: oneshot::Receiver<Bytes>) {
        self.sent = Some(Some(reply));
    }

    /// Waits for the reply; `None` if the connection was closed. Cancel-safe.
    pub async fn reply(&mut self) -> Option<Bytes> {
        let receiver = self.sent.as_mut()?;
        let reply = receiver.as_mut()?.await.ok();
        *receiver = None;
        reply
    }

    /// Records the time from sending the call to its reply.
    pub fn replied(&self, kind: Kind, latency: Duration) {
        self.permit.iter().for_each(|permit| permit.replied(kind, latency));
    }

    pub fn is_of(&self, session: &Arc<Session>) -> bool {
        Arc::ptr_eq(&self.session, session)
    }

    /// Releases a slot that the server has withdrawn.
    pub fn retire(mut self) {
        self.done = true;
        self.session.retire(self.taken);
    }

    /// Releases the slot. `advanced`: the server has consumed the sequence ID.
    pub fn done(mut self, advanced: bool) {
        self.done = true;
        self.session.release(self.taken, advanced);
    }
}

impl Drop for SlotGuard {
    fn drop(&mut self) {
        if self.done || self.session.dead.is_cancelled() {
            return;
        }
        let Some(waiting) = self.sent.take() else {
            self.session.release(self.taken, false);
            return;
        };
        let (session, taken) = (self.session.clone(), self.taken);
        // Outside of a runtime nothing will be sent any more.
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            let permit = self.permit.take();
            runtime.spawn(async move {
                recover_slot(session, taken, waiting).await;
                drop(permit);
            });
        }
    }
}

/// How long to wait for the reply to an abandoned call before probing its slot.
const SLOT_PROBE_DELAY: Duration = Duration::from_secs(5);

/// Recovers the slot of an abandoned call. If no late reply arrives, sends a lone SEQUENCE with the same slot and
/// sequence ID. The server treats it as a retry or as a new request, and either way the sequence ID is then consumed
/// (RFC 8881 §2.10.6.1.3).
async fn recover_slot(session: Arc<Session>, taken: SlotUse, waiting: Option<oneshot::Receiver<Bytes>>) {
    if let Some(waiting) = waiting {
        let late = tokio::select! {
            late = tokio::time::timeout(SLOT_PROBE_DELAY, waiting) => late.ok().and_then(Result::ok),
            () = session.dead.cancelled() => return,
        };
        if late.is_some_and(|record| wire::sequence_result(record).is_some_and(|result| result.is_ok())) {
            session.release(taken, true);
            return;
        }
    }
    loop {
        let result = tokio::select! {
            result = probe_slot(&session, taken) => result,
            () = session.dead.cancelled() => return,
        };
        match result {
            Some(Ok(_) | Err(Status::RetryUncachedRep | Status::SeqFalseRetry)) => {
                session.release(taken, true);
                return;
            }
            Some(Err(Status::BadSlot)) if taken.slot > 0 => return session.retire(taken),
            Some(Err(Status::Delay)) | None => {}
            Some(Err(status)) => {
                tracing::debug!(
                    status = status.name(),
                    slot = taken.slot,
                    "cannot resynchronise a session slot; creating a new session"
                );
                session.kill();
                return;
            }
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

async fn probe_slot(session: &Arc<Session>, taken: SlotUse) -> Option<Result<SequenceOk, Status>> {
    let link = session.link(Lane::Small).await.ok()?;
    let ops = [session.sequence(taken, false)];
    let credential = wire::machine_credential("forebay");
    let minor = session.minor_version;
    let reply = link.send(256, |xid| forebay_client::compound_record(xid, &credential, minor, &ops)).await.ok()?;
    let record = tokio::time::timeout(SLOT_PROBE_DELAY, reply).await.ok()?.ok()?;
    match wire::sequence_result(record) {
        Some(Err(Status::BadSession)) if session.blames_link(taken.session, &link) => None,
        result => result,
    }
}
