//! Runs NFSv3 calls: picks a connection, waits for the reply, retransmits, and tracks whether the source is down.
//!
//! A retransmission keeps its XID, and that of a mutation also its local port, so that the server's duplicate request
//! cache can recognise it. XIDs are unique among a source's calls in flight.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, Ordering},
    },
    time::{Duration, Instant},
};

use bytes::Bytes;
use forebay_proto::{
    nfs3::{PROGRAM, Procedure, ProcedureResult, Status, VERSION, call_record},
    rpc::{self, AcceptStatus, Credential, Reply},
    xdr::{Reader, Xdr, XdrError},
};
use forebay_vfs::{
    SourceError, SourceHandle,
    mutation::Permit,
    remote::{Purpose, RequestContext},
};
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, OnceCell, Semaphore, mpsc, watch},
    time::timeout,
};
use tokio_util::sync::CancellationToken;

use super::{Nfs3Options, pre_op_attributes::AttrCache};
use crate::{
    counters::{ConnectionState, Kind, SourceCounters},
    rpc::{
        backoff, credential,
        deadline::{Outage, guarded},
        export_share::ExportShare,
        flow::Flow,
        lanes::Lane,
        limit::{CALLS_INITIAL, Limit},
        link::{Callback, Link},
        pool::Pool,
        scheduler::Scheduler,
        supervision::Supervised,
    },
};

/// Maximum concurrent connections to the port mapper, and separately to MOUNT, where each may take a reserved port.
const SIDE_CONNECTIONS_MAX: usize = 4;
/// A call is retransmitted after this many call timeouts, because a server may drop it without closing the connection.
const RETRANSMIT_TIMEOUTS: u32 = 6;
/// How long a mutation waits for its connection to be restored. Linux's server has forgotten the reply by then.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(120);
/// Estimated size of a small call and its reply, for balancing load across connections.
const SMALL_CALL_BYTES: usize = 512;

/// The credentials and scheduling properties of a call.
#[derive(Debug)]
pub(super) struct Request {
    pub kind: Kind,
    pub credential: Credential,
    /// The call is read-ahead: no client waits for it.
    pub is_prefetch: bool,
    /// Payload bytes in both directions.
    pub payload: usize,
    /// Whether to retry on NFS3ERR_JUKEBOX.
    pub retry_jukebox: bool,
}

impl Request {
    /// A call with a user's credentials.
    pub fn new(engine: &Engine, kind: Kind, by: &RequestContext) -> Self {
        let credential = credential::credential(&engine.options.machine_name, &by.user);
        Self { kind, credential, is_prefetch: by.purpose == Purpose::Ahead, payload: 0, retry_jukebox: true }
    }

    /// A call with the machine's credentials.
    pub fn machine(engine: &Engine) -> Self {
        let credential = credential::machine_credential(&engine.options.machine_name);
        Self { kind: Kind::Session, credential, is_prefetch: false, payload: 0, retry_jukebox: true }
    }
}

/// The reply to a procedure call.
#[derive(Debug)]
pub(super) struct Response<T> {
    pub reply: T,
    /// The call was retransmitted and may have run twice, so an error such as EXIST may be caused by its first run.
    pub resent: bool,
    /// Length of the RPC record that contained the reply.
    record: usize,
}

impl<T> Response<T> {
    /// Copies `bytes` out of the record if they are only a small part of it, so that they do not keep it allocated.
    pub fn detach(&self, bytes: Bytes) -> Bytes {
        if bytes.len() + bytes.len() / 8 + 4096 < self.record { Bytes::copy_from_slice(&bytes) } else { bytes }
    }
}

/// What is known of the export since it was mounted.
#[derive(Clone, Copy, Debug)]
pub(super) struct Root {
    pub handle: SourceHandle,
    /// Sequence number of the MNT attempt that returned the handle.
    pub number: u64,
    /// The entry in the server's mount list remains until the source is closed.
    pub stays_listed: bool,
    /// FSINFO and PATHCONF.
    pub limits: ServerLimits,
    /// When MNT was sent.
    pub resolved_at: std::time::Instant,
}

/// The server's limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ServerLimits {
    /// Maximum bytes per READ.
    pub read_max: u32,
    /// Maximum bytes per WRITE.
    pub write_max: u32,
    /// Maximum length of a name in bytes.
    pub name_max: u32,
}

impl Default for ServerLimits {
    /// Conservative limits for a server that reports none.
    fn default() -> Self {
        Self { read_max: 32 << 10, write_max: 32 << 10, name_max: 255 }
    }
}

/// Runs the calls of one source, or of a connection's background tasks.
#[derive(Debug)]
pub(super) struct Engine {
    shared: Arc<Shared>,
    /// The source's path; empty for the background tasks of a shared connection.
    pub path: String,
    pub counters: Arc<SourceCounters>,
    /// The export, or why MOUNT refused it; `None` while that is not known.
    pub root: watch::Sender<Option<Result<Root, SourceError>>>,
    /// Notified when a call needs the export to be mounted.
    pub mount_wanted: Notify,
    /// Cancelled when the source or the connection is closed.
    pub released: CancellationToken,
    pub share: ExportShare,
}

impl std::ops::Deref for Engine {
    type Target = Shared;

    fn deref(&self) -> &Shared {
        &self.shared
    }
}

/// A place in the pool of connections.
#[derive(Clone, Debug, Default)]
struct Slot {
    /// The latest connection, which may be closed, and its local port.
    link: Option<Arc<Link>>,
    port: u16,
    /// The unanswered mutations that were sent from that port.
    mutations: usize,
}

impl Slot {
    fn open_link(&self) -> Option<&Arc<Link>> {
        self.link.as_ref().filter(|link| !link.closed.is_cancelled())
    }
}

/// The state of a connection, which all its engines share.
#[derive(Debug)]
pub(super) struct Shared {
    pub options: Nfs3Options,
    pub state: Arc<ConnectionState>,
    /// Limits the connections to MOUNT.
    pub mount_connections: Arc<Semaphore>,
    /// Limits the connections to the port mapper. NFS needs one to reconnect, even while MOUNT hangs.
    pub portmap_connections: Arc<Semaphore>,
    /// Whether the server speaks NFSACL, once that is known.
    pub has_acls: OnceCell<bool>,
    /// The most recent attributes received for each object.
    pub attr_cache: AttrCache,
    /// Cancelled when the connection is closed.
    pub closed: CancellationToken,
    /// The server does not support READDIRPLUS.
    pub no_plus: AtomicBool,
    /// The port on which MOUNT last succeeded, or 0.
    pub mount_port: AtomicU32,
    /// The callback channel that connections require. NFSv3 has no callbacks, so it has no receiver.
    pub callbacks: mpsc::Sender<Callback>,
    slots: Mutex<Vec<Slot>>,
    link_added: watch::Sender<()>,
    next_xid: AtomicU32,
    pub scheduler: Arc<Scheduler>,
    pub flow: Arc<Flow>,
    pub outage: Outage,
    /// Mutations wait until then, because a head that was left may still execute one.
    mutations_from: Mutex<Option<tokio::time::Instant>>,
}

impl Engine {
    /// An engine without connections.
    pub fn new(options: Nfs3Options, counters: Arc<SourceCounters>) -> Arc<Self> {
        let limit = Limit::new(CALLS_INITIAL, options.slots);
        // NFSv3 has no slots that a server could run out of.
        let supply = limit.max();
        let flow = Arc::<Flow>::default();
        let scheduler = Scheduler::new(limit, supply, Pool::new(options.connections), flow.clone());
        let slots = vec![Slot::default(); scheduler.pool.max()];
        let path = options.path.clone();
        let shared = Arc::new(Shared {
            options,
            state: Arc::default(),
            mount_connections: Arc::new(Semaphore::new(SIDE_CONNECTIONS_MAX)),
            portmap_connections: Arc::new(Semaphore::new(SIDE_CONNECTIONS_MAX)),
            has_acls: OnceCell::new(),
            attr_cache: AttrCache::default(),
            closed: CancellationToken::new(),
            no_plus: AtomicBool::new(false),
            mount_port: AtomicU32::new(0),
            callbacks: mpsc::channel(1).0,
            slots: Mutex::new(slots),
            link_added: watch::Sender::new(()),
            next_xid: AtomicU32::new(uuid::Uuid::new_v4().as_u128() as u32),
            scheduler,
            flow,
            // The source counts as down until it first responds.
            outage: Outage::new(),
            mutations_from: Mutex::default(),
        });
        Self::on(shared, path, counters, ExportShare::default())
    }

    /// An engine for another source on the same connection.
    pub fn sibling(&self, path: &str, counters: Arc<SourceCounters>) -> Arc<Self> {
        Self::on(self.shared.clone(), path.to_owned(), counters, self.share.sibling())
    }

    fn on(shared: Arc<Shared>, path: String, counters: Arc<SourceCounters>, share: ExportShare) -> Arc<Self> {
        counters.attach(&shared.state);
        let (root, released) = (watch::Sender::new(None), shared.closed.child_token());
        Arc::new(Self { shared, path, counters, root, mount_wanted: Notify::new(), released, share })
    }

    /// Whether the source is known to be unreachable.
    pub fn is_down(&self) -> bool {
        self.outage.is_down()
    }

    /// Shuts the engine down and closes its connections.
    pub fn shutdown(&self) {
        self.closed.cancel();
        self.links().iter().for_each(|link| link.closed.cancel());
        self.outage.set(true);
        self.state.set_up(false);
    }

    /// Records whether the source is unreachable, and logs transitions.
    pub fn set_down(&self, down: bool) {
        if self.closed.is_cancelled() {
            return;
        }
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

    /// The server's limits. Waits for the mount if necessary.
    pub async fn limits(&self) -> Result<ServerLimits, SourceError> {
        Ok(match self.mounted().await {
            Ok(root) => root.limits,
            // Handles from an earlier mount may still be valid although MOUNT now refuses.
            Err(SourceError::Unavailable) => return Err(SourceError::Unavailable),
            Err(_) => ServerLimits::default(),
        })
    }

    /// Waits until the export is mounted or MOUNT has refused.
    pub async fn mounted(&self) -> Result<Root, SourceError> {
        let mut receiver = self.root.subscribe();
        if receiver.borrow().is_none() {
            self.mount_wanted.notify_one();
        }
        let found = async { receiver.wait_for(Option::is_some).await.ok().and_then(|found| *found) };
        tokio::select! {
            biased;
            () = self.released.cancelled() => Err(SourceError::Unavailable),
            found = found => found.unwrap_or(Err(SourceError::Unavailable)),
        }
    }

    /// Triggers a new MNT because the root handle from mount `number` is stale.
    pub fn invalidate_root(&self, number: u64) {
        self.root.send_if_modified(|now| {
            let same = matches!(now, Some(Ok(root)) if root.number == number);
            if same {
                *now = None;
            }
            same
        });
    }

    /// Adds a connection, or closes it if the others lead to another address. The heads of a scale-out filer share a
    /// name, but a COMMIT at one head does not commit a WRITE at another.
    pub fn install(&self, index: usize, link: &Arc<Link>) {
        let mut slots = self.slots.lock();
        if slots.iter().filter_map(Slot::open_link).any(|other| other.peer.ip() != link.peer.ip()) {
            return link.closed.cancel();
        }
        if let Some(slot) = slots.get_mut(index) {
            slot.link = Some(link.clone());
            self.state.resolver.stay_at(link.peer.ip());
        }
        drop(slots);
        if self.closed.is_cancelled() {
            link.closed.cancel();
        }
        self.link_added.send_replace(());
    }

    /// The local port that the next connection at `index` must have, because mutations wait for it.
    pub(super) fn awaited_port(&self, index: usize) -> Option<u16> {
        self.slots.lock().get(index).filter(|slot| slot.mutations > 0).map(|slot| slot.port)
    }

    pub(super) fn set_port(&self, index: usize, port: u16) {
        self.slots.lock().get_mut(index).into_iter().for_each(|slot| slot.port = port);
    }

    fn has_mutations(&self) -> bool {
        self.slots.lock().iter().any(|slot| slot.mutations > 0)
    }

    /// Closes the connections to a hung head. NFSv3 has no session to destroy, so if a mutation is unanswered there, all
    /// wait for as long as it would before a retransmission.
    pub(super) fn leave_head(&self) {
        if self.has_mutations() {
            let wait = self.options.call_timeout * RETRANSMIT_TIMEOUTS;
            *self.mutations_from.lock() = Some(tokio::time::Instant::now() + wait);
        }
        self.links().iter().for_each(|link| link.closed.cancel());
    }

    /// The connection for a call. Waits if there is none.
    async fn link(&self, lane: Lane) -> Result<Arc<Link>, SourceError> {
        let mut link_added = self.link_added.subscribe();
        loop {
            if self.closed.is_cancelled() {
                return Err(SourceError::Unavailable);
            }
            if let Some(link) = self.scheduler.choose(&self.links(), lane) {
                return Ok(link);
            }
            tokio::select! {
                _ = link_added.changed() => {}
                () = self.closed.cancelled() => {}
            }
        }
    }

    /// The connection at `index`, once it is open. `None` if that takes too long.
    async fn restored_link(&self, index: usize) -> Option<Arc<Link>> {
        let (mut link_added, deadline) = (self.link_added.subscribe(), tokio::time::Instant::now() + RESTORE_TIMEOUT);
        while !self.closed.is_cancelled() && tokio::time::Instant::now() < deadline {
            if let Some(link) = self.slots.lock()[index].open_link() {
                return Some(link.clone());
            }
            self.scheduler.pool.keep(index);
            let _ = self.closed.run_until_cancelled(timeout(RESTORE_TIMEOUT / 8, link_added.changed())).await;
        }
        None
    }

    fn drop_link(&self, link: &Link) {
        tracing::info!(peer = %link.peer, "source connection unresponsive; reconnecting");
        link.closed.cancel();
        self.set_down(true);
    }

    /// Runs an NFS procedure, with retransmission and retries.
    pub async fn call<P: Procedure>(
        &self,
        request: &Request,
        arguments: &P::Arguments,
    ) -> Result<Response<P::Reply>, SourceError> {
        let _counted = self.share.admit()?;
        let start = Instant::now();
        let permit = Permit::current().filter(|_| request.kind.is_mutation());
        if permit.as_ref().is_some_and(|permit| !permit.is_valid()) {
            return Err(SourceError::Unavailable);
        }
        let response = guarded(permit.as_ref(), self.call_with_retry::<P>(request, arguments, start)).await.unwrap_or_else(|| {
            // NFSv3 has no session to destroy. A reset at least discards what has not left this machine.
            tracing::warn!(source = %self.options.host, "node lease expired during a mutation; resetting connections");
            self.links().iter().for_each(|link| link.closed.cancel());
            Err(SourceError::Unavailable)
        });
        let failed = response.as_ref().map_or(true, |response| response.reply.status() != Status::Ok);
        self.counters.ended(request.kind, start.elapsed(), failed);
        response
    }

    async fn call_with_retry<P: Procedure>(
        &self,
        request: &Request,
        arguments: &P::Arguments,
        start: Instant,
    ) -> Result<Response<P::Reply>, SourceError> {
        let (mut resent, mut backoff, mut queued) = (false, backoff::retries(), Some(start));
        loop {
            let (record, again) = self.attempt::<P>(request, arguments, &mut queued).await?;
            resent |= again;
            let length = record.len();
            let reply = decode::<P>(record).map_err(|error| error.into_source_error(P::PROGRAM, P::NAME))?;
            if reply.status() != Status::Jukebox || !request.retry_jukebox {
                return Ok(Response { reply, resent, record: length });
            }
            // The server did not execute the call, so the retry gets a new XID.
            self.counters.retried(request.kind);
            backoff::wait(&mut backoff).await;
        }
    }

    /// Sends a call under one XID until there is a reply. Also returns whether the call was retransmitted.
    async fn attempt<P: Procedure>(
        &self,
        request: &Request,
        arguments: &P::Arguments,
        queued: &mut Option<Instant>,
    ) -> Result<(Bytes, bool), SourceError> {
        let class = self.share.class(request.kind, request.payload, request.is_prefetch);
        let mut admitted = self.scheduler.admit(class).await;
        let xid = self.next_xid.fetch_add(1, Ordering::Relaxed);
        let mut unanswered: Option<Unanswered<'_>> = None;
        let mut sends = 0_u32;
        loop {
            let restored = match &unanswered {
                Some(mutation) => Box::pin(self.restored_link(mutation.index)).await,
                None => None,
            };
            let link = match restored {
                Some(link) => link,
                None => {
                    unanswered = None;
                    self.link(class.lane).await?
                }
            };
            let held_until = request.kind.is_mutation().then(|| *self.mutations_from.lock()).flatten();
            if let Some(until) = held_until.filter(|until| *until > tokio::time::Instant::now()) {
                // Reads need the places of the mutations that wait.
                drop(admitted);
                self.closed.run_until_cancelled(tokio::time::sleep_until(until)).await;
                admitted = self.scheduler.admit(class).await;
                continue;
            }
            let build = |xid| call_record::<P>(xid, &request.credential, arguments);
            let permit = Permit::current().filter(|_| request.kind.is_mutation());
            let Ok(reply) = link.send_as(xid, permit, SMALL_CALL_BYTES + request.payload, build).await else {
                continue;
            };
            let sent = Instant::now();
            self.counters.sent(request.kind, queued.take().map_or(Duration::ZERO, |since| sent - since));
            sends += 1;
            if request.kind.is_mutation() && unanswered.is_none() {
                unanswered = Unanswered::on(&self.slots, &link);
            }
            let Some(record) = self.reply(reply).await else {
                self.counters.retried(request.kind);
                continue;
            };
            self.counters.replied(request.kind, sent.elapsed());
            admitted.replied(request.kind, sent.elapsed());
            if self.is_down() && (self.path.is_empty() || self.root.borrow().is_some()) {
                self.set_down(false);
            }
            return Ok((record, sends > 1));
        }
    }

    /// Waits for a reply. `None` means retransmit, which happens only after `RETRANSMIT_TIMEOUTS` timeouts or when the
    /// connection is lost: on another connection, a slow server may not recognise a call that it is still executing.
    /// TCP keep-alive detects a dead peer.
    async fn reply(&self, mut reply: tokio::sync::oneshot::Receiver<Bytes>) -> Option<Bytes> {
        for _ in 0..RETRANSMIT_TIMEOUTS {
            if let Ok(record) = forebay_percore::time::timeout(self.options.call_timeout, &mut reply).await {
                return record.ok();
            }
        }
        None
    }
}

/// Counts a mutation in the slot from which it was sent.
struct Unanswered<'a> {
    slots: &'a Mutex<Vec<Slot>>,
    index: usize,
}

impl<'a> Unanswered<'a> {
    fn on(slots: &'a Mutex<Vec<Slot>>, link: &Arc<Link>) -> Option<Self> {
        let mut all = slots.lock();
        let index = all.iter().position(|slot| slot.link.as_ref().is_some_and(|it| Arc::ptr_eq(it, link)))?;
        all[index].mutations += 1;
        Some(Self { slots, index })
    }
}

impl Drop for Unanswered<'_> {
    fn drop(&mut self) {
        self.slots.lock()[self.index].mutations -= 1;
    }
}

/// Why a record holds no results.
#[derive(Clone, Copy, Debug, thiserror::Error)]
pub(super) enum DecodeError {
    /// The call was not run.
    #[error("the call was refused: {0:?}")]
    Refused(rpc::ReplyHeader),
    /// The reply is malformed.
    #[error("malformed reply: {0}")]
    Xdr(#[from] XdrError),
}

impl DecodeError {
    /// Logs the error and converts it for the caller.
    fn into_source_error(self, program: u32, procedure: &'static str) -> SourceError {
        if matches!(self, Self::Refused(rpc::ReplyHeader::Accepted(AcceptStatus::ProgramUnavailable)))
            && program != PROGRAM
        {
            return SourceError::UNSUPPORTED;
        }
        tracing::warn!(error = %self, procedure, "call to the source failed at the RPC level");
        match self {
            Self::Refused(refusal) => crate::rpc::refusal::source_error(refusal),
            Self::Xdr(_) => SourceError::Errno(libc::EIO),
        }
    }
}

pub(super) fn decode<P: Procedure>(record: Bytes) -> Result<P::Reply, DecodeError> {
    let mut reply = Reply::decode(Reader::new(record))?;
    match reply.header {
        rpc::ReplyHeader::Accepted(AcceptStatus::Success) => {
            let results = P::Reply::decode(&mut reply.results)?;
            reply.results.finish()?;
            Ok(results)
        }
        refused => Err(DecodeError::Refused(refused)),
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
        self.slots.lock().iter().filter_map(Slot::open_link).cloned().collect()
    }

    fn probe(&self, link: &Link, silence: Duration) {
        link.probe(silence, (PROGRAM, VERSION), Some(self.next_xid.fetch_add(1, Ordering::Relaxed)));
    }

    fn close_unresponsive(&self) {
        // Wait longer during a mutation: a slow server must not receive it again over another connection.
        let timeouts = if self.has_mutations() { RETRANSMIT_TIMEOUTS } else { 1 };
        for link in self.links() {
            let silence = link.silent_for() + Duration::from_millis(100);
            if silence >= self.options.call_timeout * timeouts {
                self.drop_link(&link);
            } else if silence >= self.options.call_timeout {
                self.set_down(true);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn all_connections_use_one_address() {
        let engine = Engine::new(Nfs3Options::new("filer", "/"), Arc::new(SourceCounters::new("filer")));
        let mut server_ends = Vec::new();
        let mut connect = |index: usize, address: &str| {
            let (client, server) = tokio::io::duplex(64);
            server_ends.push(server);
            let (reader, writer) = tokio::io::split(client);
            engine
                .install(index, &Link::from_stream(address.parse().unwrap(), reader, writer, engine.callbacks.clone()));
            engine.links().iter().map(|link| link.peer.ip().to_string()).collect::<Vec<_>>()
        };
        connect(0, "192.0.2.1:2049");
        assert_eq!(connect(1, "192.0.2.2:2049"), ["192.0.2.1"]);
        assert_eq!(connect(1, "192.0.2.1:2049"), ["192.0.2.1"; 2]);
        engine.links().iter().for_each(|link| link.closed.cancel());
        assert_eq!(connect(2, "192.0.2.2:2049"), ["192.0.2.2"], "the source may move once all connections are lost");
    }
}
