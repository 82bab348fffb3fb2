//! Runs COMPOUNDs: takes a slot and a connection, waits for the reply, retransmits across lost connections and
//! sessions, and tracks whether the source is down.
//!
//! A call is retransmitted with the same slot and sequence ID until its outcome is known or the session is lost, so the
//! server's reply cache gives exactly-once semantics. Dropping a future never leaves a slot's sequence ID in doubt.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use bytes::Bytes;
use forebay_client::compound_record;
use forebay_idmap::IdMap;
use forebay_percore::time::timeout;
use forebay_proto::{
    nfs4::{
        Bitmap, Op, OpReply, PROGRAM, SessionId, Status, VERSION,
        ops::{
            bind_conn_to_session::{BindConnArgs, ChannelFromClient},
            sequence::SequenceOk,
        },
        sequence_status,
    },
    rpc::Credential,
};
use forebay_vfs::{
    SourceError,
    mutation::Permit,
    remote::{Purpose, RequestContext},
};
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc, watch};
use tokio_util::sync::CancellationToken;

use super::{
    Nfs4Options,
    back_channel::BackChannel,
    errors::is_retryable,
    identity::Identities,
    link::{Callback, Link},
    open_table::Opens,
    sequence_outcome::{self, SequenceOutcome},
    session::{Session, SlotGuard},
    wire::{self, Results},
};
pub(super) use crate::rpc::backoff;
use crate::rpc::supervision::Supervised;
use crate::{
    counters::{ConnectionState, Kind, SourceCounters},
    rpc::{
        deadline::{Outage, guarded},
        export_share::ExportShare,
        flow::Flow,
    },
};

/// The COMPOUND had more operations than the server accepts. The limit has been lowered for later calls.
pub(super) const TOO_MANY_OPS: SourceError = SourceError::Errno(libc::EMSGSIZE);
/// Estimated size of a small call and its reply, for balancing load across connections.
const SMALL_CALL_BYTES: usize = 1024;

/// A COMPOUND to run.
#[derive(Debug)]
pub(super) struct Request {
    pub kind: Kind,
    pub credential: Credential,
    /// The call is read-ahead: no client waits for it.
    pub is_prefetch: bool,
    /// Operations after SEQUENCE.
    pub ops: Vec<Op>,
    /// The call is a mutation, so the server must cache its reply (`sa_cachethis`).
    pub is_mutation: bool,
    /// The whole COMPOUND is retried if one of the first `essential` operations fails with DELAY or GRACE.
    pub essential: usize,
    /// Payload bytes in both directions.
    pub payload: usize,
}

impl Request {
    /// Whether the call could destroy a later change if it were executed late.
    fn changes_files(&self) -> bool {
        self.is_mutation && (self.kind != Kind::Open || self.ops.iter().any(|op| matches!(op, Op::SetAttr(_))))
    }

    /// A read-only call. All its operations are essential.
    pub fn read_only(engine: &Engine, kind: Kind, by: &RequestContext, ops: Vec<Op>) -> Self {
        let essential = ops.len();
        let (credential, is_prefetch) = (engine.credential(by), by.purpose == Purpose::Ahead);
        Self { kind, credential, is_prefetch, ops, is_mutation: false, essential, payload: 0 }
    }

    /// A mutation whose modifying operation is at index `index`.
    pub fn mutation(engine: &Engine, kind: Kind, by: &RequestContext, ops: Vec<Op>, index: usize) -> Self {
        Self { is_mutation: true, is_prefetch: false, essential: index + 1, ..Self::read_only(engine, kind, by, ops) }
    }

    /// A call with the machine's credentials, which own the session and lease.
    pub fn machine(engine: &Engine, kind: Kind, ops: Vec<Op>) -> Self {
        let (credential, essential) = (engine.machine(), ops.len());
        Self { kind, credential, is_prefetch: false, ops, is_mutation: false, essential, payload: 0 }
    }
}

/// Why there is no session.
#[derive(Debug, thiserror::Error)]
pub(super) enum ConnectError {
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("the connection was closed")]
    Closed,
    #[error("timed out")]
    TimedOut,
    #[error("{0}")]
    Reply(#[from] wire::DecodeError),
    #[error("{operation}: NFS4ERR_{}", status.name())]
    Status { operation: &'static str, status: Status },
    #[error("{0}")]
    Source(#[from] SourceError),
}

/// The outcome of one attempt.
enum Attempt {
    /// The results after SEQUENCE, and the length of the RPC record.
    Done(Vec<OpReply>, usize),
    /// The session is lost. `unknown`: the server may have executed the call.
    Lost { unknown: bool },
    /// The call must be sent as a new request. `unknown`: the server may have executed it.
    Resend { unknown: bool },
    /// The call failed and is not retried.
    Failed(SourceError),
}

/// The properties of the file system at a source's path.
#[derive(Clone, Debug, Default)]
pub(super) struct FileSystem {
    /// The session in which the path was last resolved, with or without success.
    pub session: Option<SessionId>,
    /// `suppattr_exclcreat`; empty if EXCLUSIVE4_1 is not to be used.
    pub exclusive: Bitmap,
    pub has_xattrs: bool,
    pub has_acls: bool,
    /// The path without symbolic links.
    pub path: Vec<Bytes>,
}

/// Runs the calls of one source, or of a connection's background tasks.
#[derive(Debug)]
pub(super) struct Engine {
    shared: Arc<Shared>,
    /// The source's path; empty for the background tasks of a shared connection.
    pub path: String,
    pub counters: Arc<SourceCounters>,
    pub file_system: Mutex<FileSystem>,
    /// Held while `file_system` is fetched.
    pub resolving: tokio::sync::Mutex<()>,
    pub share: ExportShare,
    /// Names of owners and groups.
    pub identities: Identities,
}

impl std::ops::Deref for Engine {
    type Target = Shared;

    fn deref(&self) -> &Shared {
        &self.shared
    }
}

/// The state of a connection, which all its engines share.
#[derive(Debug)]
pub(super) struct Shared {
    pub options: Nfs4Options,
    pub state: Arc<ConnectionState>,
    /// Held while a file's mode is changed in order to open it.
    pub overriding: tokio::sync::Mutex<()>,
    /// Opens that are kept for reading and writing.
    pub opens: Opens,
    ids: Arc<IdMap>,
    /// Slot table and reply cache for callbacks.
    pub back: BackChannel,
    /// The session, while there is one.
    pub session: watch::Sender<Option<Arc<Session>>>,
    /// Cancelled when the source is closed.
    pub closed: CancellationToken,
    /// Connections deliver the server's callbacks here.
    pub callbacks: mpsc::Sender<Callback>,
    /// The limit on operations per COMPOUND that was learned from the server's errors. It outlives sessions.
    pub operations_cap: Arc<AtomicUsize>,
    /// The longest attribute values of an object that the server has returned, in bytes.
    pub attributes_bytes: AtomicUsize,
    /// The server has refused the anonymous stateid in a recall.
    pub refuses_recalls: AtomicBool,
    /// SEQUENCE status flags that have not been handled yet.
    pub flags: AtomicU64,
    /// Notified when `flags` is set.
    pub flagged: Notify,
    pub outage: Outage,
    /// It outlives sessions.
    pub flow: Arc<Flow>,
    renewed_ms: AtomicU64,
    pub started: Instant,
}

impl Engine {
    /// An engine without a session.
    pub fn new(
        options: Nfs4Options,
        ids: Arc<IdMap>,
        counters: Arc<SourceCounters>,
        callbacks: mpsc::Sender<Callback>,
    ) -> Arc<Self> {
        let path = options.path.clone();
        let shared = Arc::new(Shared {
            options,
            state: Arc::default(),
            overriding: tokio::sync::Mutex::default(),
            opens: Opens::default(),
            ids,
            back: BackChannel::default(),
            session: watch::Sender::new(None),
            closed: CancellationToken::new(),
            callbacks,
            operations_cap: Arc::new(AtomicUsize::new(usize::MAX)),
            attributes_bytes: AtomicUsize::new(0),
            refuses_recalls: AtomicBool::new(false),
            flags: AtomicU64::new(0),
            flagged: Notify::new(),
            // The source counts as down until it first responds.
            outage: Outage::new(),
            flow: Arc::default(),
            renewed_ms: AtomicU64::new(0),
            started: Instant::now(),
        });
        Self::on(shared, path, counters, ExportShare::default())
    }

    /// An engine without background tasks. `counters` count its calls, but keep showing their own connection.
    pub fn detached(options: Nfs4Options, counters: Arc<SourceCounters>) -> Self {
        let own = Self::new(options, Arc::default(), Arc::new(SourceCounters::new("")), mpsc::channel(1).0);
        Self { counters, ..Arc::into_inner(own).expect("a new engine has one reference") }
    }

    /// An engine on this connection whose calls count as those of `other`.
    pub fn counted_by(&self, other: &Self) -> Self {
        let (file_system, resolving, path, share) = Default::default();
        let (shared, counters, identities) =
            (self.shared.clone(), other.counters.clone(), Identities::new(self.ids.clone()));
        Self { shared, path, counters, file_system, resolving, share, identities }
    }

    /// An engine for another source on the same connection.
    pub fn sibling(&self, path: &str, counters: Arc<SourceCounters>) -> Arc<Self> {
        Self::on(self.shared.clone(), path.to_owned(), counters, self.share.sibling())
    }

    fn on(shared: Arc<Shared>, path: String, counters: Arc<SourceCounters>, share: ExportShare) -> Arc<Self> {
        counters.attach(&shared.state);
        let (file_system, resolving) = Default::default();
        let identities = Identities::new(shared.ids.clone());
        Arc::new(Self { shared, path, counters, file_system, resolving, share, identities })
    }

    /// Builds the AUTH_SYS credential for the user of a request.
    pub fn credential(&self, by: &RequestContext) -> Credential {
        wire::credential(&self.options.machine_name, &by.user)
    }

    /// The machine's AUTH_SYS credentials, which own the session and lease.
    pub fn machine(&self) -> Credential {
        wire::machine_credential(&self.options.machine_name)
    }

    /// Whether the source is known to be unreachable.
    pub fn is_down(&self) -> bool {
        self.outage.is_down()
    }

    /// Completes when the source is known to be unreachable.
    pub async fn until_down(&self) {
        self.outage.begins().await;
    }

    /// Shuts the engine down.
    pub fn shutdown(&self) {
        self.closed.cancel();
        self.outage.set(true);
        self.state.set_up(false);
    }

    /// Records whether the source is unreachable, and logs transitions.
    pub fn set_down(&self, down: bool) {
        if self.outage.set(down) {
            let source = &self.options.host;
            if down {
                tracing::warn!(%source, "source unreachable")
            } else {
                tracing::info!(%source, "source reachable")
            }
        }
        self.state.set_up(!down);
    }

    /// The current session. Waits if there is none.
    pub async fn any_session(&self) -> Result<Arc<Session>, SourceError> {
        let current = self.session.borrow().clone();
        if let Some(session) = current.filter(|_| !self.closed.is_cancelled()) {
            return Ok(session);
        }
        let mut receiver = self.session.subscribe();
        let found = async { receiver.wait_for(|session| session.is_some()).await.ok().and_then(|found| found.clone()) };
        tokio::select! {
            biased;
            () = self.closed.cancelled() => Err(SourceError::Unavailable),
            found = found => found.ok_or(SourceError::Unavailable),
        }
    }

    /// Marks a session as lost, so that the background task creates a new one.
    pub fn mark_lost(&self, session: &Arc<Session>) {
        session.kill();
        self.session.send_if_modified(|now| {
            let same = now.as_ref().is_some_and(|now| Arc::ptr_eq(now, session));
            if same {
                *now = None;
            }
            same
        });
    }

    /// How long the lease has not been renewed.
    pub fn idle_for(&self) -> Duration {
        let renewed = Duration::from_millis(self.renewed_ms.load(Ordering::Relaxed));
        self.started.elapsed().saturating_sub(renewed)
    }

    fn drop_link(&self, link: &Link) {
        tracing::info!(peer = %link.peer, "source connection unresponsive; reconnecting");
        link.closed.cancel();
        self.set_down(true);
    }

    /// Runs a COMPOUND, and retries it across lost connections and sessions.
    pub async fn call(&self, request: Request) -> Result<Results, SourceError> {
        self.run(None, None, request).await
    }

    /// As [`Engine::call`], with a slot for the first attempt if the caller has one.
    pub async fn call_on(&self, slot: Option<SlotGuard>, request: Request) -> Result<Results, SourceError> {
        self.run(None, slot, request).await
    }

    /// Runs a COMPOUND in a session that is not the current one yet; its loss is an error.
    pub async fn call_in(&self, session: &Arc<Session>, request: Request) -> Result<Results, SourceError> {
        self.run(Some(session), None, request).await
    }

    async fn run(
        &self,
        only: Option<&Arc<Session>>,
        slot: Option<SlotGuard>,
        request: Request,
    ) -> Result<Results, SourceError> {
        // Session maintenance bypasses the limit, which the calls that wait for the session may have exhausted.
        let _counted = match only {
            Some(_) => None,
            None => Some(self.share.admit()?),
        };
        let start = Instant::now();
        let results = self.call_with_retry(only, slot, &request, start).await;
        let failed = results.as_ref().map_or(true, |results| results.failed().is_some());
        self.counters.ended(request.kind, start.elapsed(), failed);
        results
    }

    async fn call_with_retry(
        &self,
        only: Option<&Arc<Session>>,
        mut slot: Option<SlotGuard>,
        request: &Request,
        start: Instant,
    ) -> Result<Results, SourceError> {
        let (mut resent, mut backoff, mut first) = (false, backoff::retries(), true);
        let permit = Permit::current().filter(|_| request.is_mutation);
        loop {
            if !std::mem::take(&mut first) {
                self.counters.retried(request.kind);
            }
            let session = match only {
                Some(session) => session.clone(),
                None => match guarded(permit.as_ref(), self.any_session()).await {
                    Some(session) => session?,
                    None => return self.abandon(resent).await,
                },
            };
            if only.is_none() && request.changes_files() && !session.takes_mutations.is_cancelled() {
                match guarded(permit.as_ref(), session.until_settled()).await {
                    Some(true) => {}
                    Some(false) => {
                        self.mark_lost(&session);
                        continue;
                    }
                    None => return self.abandon(resent).await,
                }
            }
            let attempt = self.attempt((&session, slot.take()), request, resent, start);
            let Some(attempt) = guarded(permit.as_ref(), attempt).await else {
                self.mark_lost(&session);
                return self.abandon(true).await;
            };
            match attempt {
                Attempt::Done(replies, record) => {
                    let results = Results::new(replies, resent, record);
                    let must_retry =
                        (0..request.essential).any(|index| results.status_at(index).is_some_and(is_retryable));
                    if !must_retry {
                        return Ok(results);
                    }
                    backoff::wait(&mut backoff).await;
                }
                Attempt::Lost { unknown } => {
                    resent |= unknown;
                    if only.is_some() {
                        return Err(SourceError::Unavailable);
                    }
                    self.mark_lost(&session);
                }
                Attempt::Resend { unknown } => resent |= unknown,
                Attempt::Failed(error) => return Err(error),
            }
        }
    }

    /// Ends a mutation whose permit has expired. One that was sent fails only once there is a new session: the old one
    /// is destroyed before that takes mutations, so the source rejects a copy that is still in the network.
    async fn abandon(&self, was_sent: bool) -> Result<Results, SourceError> {
        if was_sent {
            tracing::warn!(source = %self.options.host, "node lease expired during a mutation; resetting the session");
            loop {
                let session = self.any_session().await?;
                if session.until_settled().await {
                    break;
                }
                self.mark_lost(&session);
            }
        }
        Err(SourceError::Unavailable)
    }

    /// Sends the call on one slot, and retransmits it until its outcome is known or the session is lost.
    async fn attempt(
        &self,
        (session, slot): (&Arc<Session>, Option<SlotGuard>),
        request: &Request,
        resent: bool,
        start: Instant,
    ) -> Attempt {
        let class = self.share.class(request.kind, request.payload, request.is_prefetch);
        let ticket = match slot.filter(|slot| slot.is_of(session)) {
            Some(slot) => Ok(slot),
            None => session.acquire_slot(class).await,
        };
        let Ok(mut ticket) = ticket else { return Attempt::Lost { unknown: false } };
        let mut ops = Vec::with_capacity(request.ops.len() + 1);
        ops.push(session.sequence(ticket.taken, request.is_mutation));
        ops.extend(request.ops.iter().cloned());
        let (mut backoff, mut queued) = (backoff::retries(), Some(start).filter(|_| !resent));
        // Whether the server may have run it, and the reply was lost.
        let mut unknown = false;
        // A mutation stays counted if it is abandoned.
        let mut is_counted = false;
        loop {
            let Ok(link) = session.link(class.lane).await else { return Attempt::Lost { unknown } };
            let build = |xid| compound_record(xid, &request.credential, session.minor_version, &ops);
            let permit = Permit::current().filter(|_| request.is_mutation);
            let Ok(reply) = link.send_with(permit, SMALL_CALL_BYTES + request.payload, build).await else { continue };
            let sent = Instant::now();
            self.counters.sent(request.kind, queued.take().map_or(Duration::ZERO, |since| sent - since));
            ticket.sent(reply);
            if request.changes_files() && !std::mem::replace(&mut is_counted, true) {
                session.unanswered.fetch_add(1, Ordering::Relaxed);
            }
            let record = tokio::select! {
                biased;
                record = self.reply(&mut ticket, &link) => record,
                () = session.dead.cancelled() => return Attempt::Lost { unknown: true },
            };
            let Some(record) = record else {
                unknown = true;
                // Retransmit with the same slot and sequence ID, so that the server executes the call at most once.
                self.counters.retried(request.kind);
                continue;
            };
            self.counters.replied(request.kind, sent.elapsed());
            let length = record.len();
            let outcome = sequence_outcome::classify(record, unknown);
            // Any reply to the only copy settles the call, as does one that uses up its sequence ID.
            let is_settled = !unknown || matches!(outcome, SequenceOutcome::Done { .. } | SequenceOutcome::Consumed);
            if is_settled && std::mem::take(&mut is_counted) {
                session.unanswered.fetch_sub(1, Ordering::Relaxed);
            }
            match outcome {
                SequenceOutcome::Done { sequence, replies } => {
                    self.on_sequence(session, &sequence);
                    ticket.replied(request.kind, sent.elapsed());
                    ticket.done(true);
                    return Attempt::Done(replies, length);
                }
                SequenceOutcome::Retry => {
                    self.counters.retried(request.kind);
                    backoff::wait(&mut backoff).await;
                }
                SequenceOutcome::Bind => {
                    backoff::wait(&mut backoff).await;
                    if !bind(self, (session, ticket.taken.session), &link, false).await {
                        link.closed.cancel();
                    }
                }
                SequenceOutcome::Consumed => {
                    ticket.done(true);
                    return Attempt::Resend { unknown: true };
                }
                SequenceOutcome::UnknownSlot if ticket.taken.slot > 0 => {
                    ticket.retire();
                    return Attempt::Resend { unknown };
                }
                SequenceOutcome::UnknownSession if session.blames_link(ticket.taken.session, &link) => {
                    tracing::debug!(peer = %link.peer, "the server on this connection does not know the session");
                    self.counters.retried(request.kind);
                }
                SequenceOutcome::UnknownSession | SequenceOutcome::UnknownSlot | SequenceOutcome::Lost => {
                    return Attempt::Lost { unknown };
                }
                // The server may have run it: the slot's sequence is settled before another call uses it.
                SequenceOutcome::Failed(error) => return Attempt::Failed(error),
                SequenceOutcome::TooManyOps => {
                    ticket.done(false);
                    let can_shrink = session.lower_operations(request.ops.len());
                    return Attempt::Failed(if can_shrink { TOO_MANY_OPS } else { SourceError::Errno(libc::EIO) });
                }
            }
        }
    }

    /// Waits for a reply. Closes the connection if it receives nothing at all for the call timeout.
    async fn reply(&self, ticket: &mut SlotGuard, link: &Link) -> Option<Bytes> {
        loop {
            match timeout(self.options.call_timeout / 2, ticket.reply()).await {
                Ok(record) => return record,
                Err(_) if link.silent_for() >= self.options.call_timeout => self.drop_link(link),
                Err(_) if self.share.has_siblings() => {
                    link.probe(self.options.call_timeout / 4, (PROGRAM, VERSION), None);
                }
                Err(_) => {}
            }
        }
    }

    /// Processes a SEQUENCE result: records the lease renewal, and passes status flags to the background task.
    fn on_sequence(&self, session: &Session, reply: &SequenceOk) {
        session.set_target(reply.session, reply.target_highest_slot.min(reply.highest_slot));
        let flags = reply.status_flags;
        let now = u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX);
        self.renewed_ms.store(now, Ordering::Relaxed);
        if self.is_down() {
            self.set_down(false);
        }
        if flags != 0 {
            if flags & sequence_status::LEASE_MOVED != 0 {
                tracing::debug!("the source reports a moved lease; migration is not supported");
            }
            self.flags.fetch_or(flags.into(), Ordering::Relaxed);
            self.flagged.notify_one();
        }
    }
}

/// One operation outside of a session.
pub(super) async fn call_sessionless(
    engine: &Engine,
    link: &Link,
    minor_version: u32,
    op: Op,
) -> Result<OpReply, ConnectError> {
    let operation = op.number().name();
    let (credential, ops) = (engine.machine(), [op]);
    let build = |xid| compound_record(xid, &credential, minor_version, &ops);
    let reply = link.send(512, build).await.map_err(|_| ConnectError::Closed)?;
    engine.counters.sent(Kind::Session, Duration::ZERO);
    let record = timeout(engine.options.call_timeout, reply).await.map_err(|_| ConnectError::TimedOut)?;
    let (status, replies) = wire::decode(record.map_err(|_| ConnectError::Closed)?)?;
    match replies.into_iter().next() {
        Some(reply) if reply.status() == Status::Ok => Ok(reply),
        Some(reply) => Err(ConnectError::Status { operation, status: reply.status() }),
        None => Err(ConnectError::Status { operation, status }),
    }
}

/// Sends BIND_CONN_TO_SESSION and returns whether the connection may be used. Also detects a lost session.
pub(super) async fn bind(engine: &Engine, (session, id): (&Arc<Session>, SessionId), link: &Link, back: bool) -> bool {
    let direction = if back { ChannelFromClient::ForeOrBoth } else { ChannelFromClient::Fore };
    let op = Op::BindConnToSession(BindConnArgs { session: id, direction, use_rdma: false });
    match call_sessionless(engine, link, session.minor_version, op).await {
        Ok(_) => true,
        Err(ConnectError::Status { status: Status::BadSession | Status::DeadSession, .. }) => {
            if !session.blames_link(id, link) {
                engine.mark_lost(session);
            }
            false
        }
        Err(ConnectError::Status { status, .. }) => {
            tracing::debug!(status = status.name(), "BIND_CONN_TO_SESSION was refused");
            true
        }
        Err(_) => false,
    }
}

impl Supervised for Engine {
    fn outage(&self) -> &Outage {
        &self.outage
    }

    fn call_timeout(&self) -> Duration {
        self.options.call_timeout
    }

    fn share(&self) -> &ExportShare {
        &self.share
    }

    fn flow(&self) -> &Flow {
        &self.flow
    }

    fn dialer(&self) -> &forebay_client::socket::Dialer {
        &self.options.dialer
    }

    fn links(&self) -> Vec<Arc<Link>> {
        let session = self.session.borrow().clone();
        session.map(|session| session.links()).unwrap_or_default()
    }

    fn probe(&self, link: &Link, silence: Duration) {
        link.probe(silence, (PROGRAM, VERSION), None);
    }

    fn close_unresponsive(&self) {
        let links = self.links();
        for link in
            links.iter().filter(|link| link.silent_for() + Duration::from_millis(100) >= self.options.call_timeout)
        {
            self.drop_link(link);
        }
    }
}
