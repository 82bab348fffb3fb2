//! The light client: a user-space NFSv4 client that mimics Linux 6.1 and needs a few KiB, so hundreds fit in a process.
//!
//! It manages one session with its opens and locks, and their [`recovery`]. It caches data only under delegations. As
//! on a hard mount, a call is retried until it gets a reply.

mod recovery;

use std::{
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use forebay_proto::nfs4::{
    FileHandle, Op, OpNumber, OpReply, StableHow, Stateid, Status, Verifier, open, ops::lock::LockReply,
};
use parking_lot::Mutex;
use tokio::sync::mpsc;

use super::{
    callbacks::{Callbacks, DelegationReturn},
    ops,
    session::{Backoff, CompoundReply, Session},
    transport::{ConnectOptions, Transport},
};
use crate::record::{Kind, Outcome, Recorder, Refusal};

/// A file that a client has open, with at most one lock on it.
#[derive(Debug)]
pub struct Open {
    pub handle: FileHandle,
    /// `OPEN4_SHARE_ACCESS_…`
    pub access: u32,
    pub(crate) owner: String,
    pub(crate) stateid: Mutex<Stateid>,
    pub(crate) lock: Mutex<Option<Locked>>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Locked {
    pub stateid: Stateid,
    pub offset: u64,
    pub length: u64,
    pub granted_us: u64,
}

impl Open {
    /// The current open stateid, for READ and WRITE.
    pub fn stateid(&self) -> Stateid {
        *self.stateid.lock()
    }
}

/// A client that has mounted.
#[derive(Debug)]
pub struct Client {
    /// The client's number in the run.
    pub number: u16,
    pub recorder: Arc<Recorder>,
    pub(crate) transport: Transport,
    pub(crate) owner: String,
    pub(crate) verifier: Verifier,
    pub(crate) session: Mutex<Arc<Session>>,
    /// Held during state recovery, which blocks new calls.
    pub(crate) recovery: tokio::sync::Mutex<()>,
    pub(crate) opens: Mutex<Vec<Weak<Open>>>,
    lease: Duration,
    renewed_us: AtomicU64,
    /// When the lease last expired without renewal, or 0 if it never did.
    expired_us: AtomicU64,
    next_owner: AtomicU64,
    is_renewing: AtomicBool,
}

impl Client {
    /// Mounts, retrying until a session is established.
    pub async fn mount(number: u16, options: ConnectOptions, lease: Duration, recorder: Arc<Recorder>) -> Arc<Self> {
        Self::mount_with(number, options, lease, recorder, false).await
    }

    /// Like [`Client::mount`]. If `ignores_callbacks`, the client ignores all callbacks.
    pub async fn mount_with(
        number: u16,
        options: ConnectOptions,
        lease: Duration,
        recorder: Arc<Recorder>,
        ignores_callbacks: bool,
    ) -> Arc<Self> {
        let (callbacks, returns) = Callbacks::new(number, recorder.clone(), ignores_callbacks);
        let transport = Transport::new(options, number, recorder.clone(), callbacks);
        let (owner, verifier) = (format!("light client {number}"), u64::from(number).to_be_bytes());
        let session = recovery::first_session(&transport, &owner, verifier).await;
        let client = Arc::new(Self {
            number,
            transport,
            owner,
            verifier,
            session: Mutex::new(Arc::new(session)),
            recovery: tokio::sync::Mutex::default(),
            opens: Mutex::default(),
            lease,
            renewed_us: AtomicU64::new(recorder.now_us()),
            expired_us: AtomicU64::new(0),
            next_owner: AtomicU64::new(0),
            is_renewing: AtomicBool::new(true),
            recorder,
        });
        tokio::spawn(renew(Arc::downgrade(&client)));
        tokio::spawn(return_delegations(Arc::downgrade(&client), returns));
        client
    }

    /// Stops background lease renewal.
    pub fn stop_renewing(&self) {
        self.is_renewing.store(false, Ordering::Relaxed);
    }

    /// Sends one COMPOUND and records it as one operation. Retries after session recovery, DELAY and GRACE, and reopens
    /// `open` if its stateid is rejected. `build` runs for each attempt, so that it uses the current stateids.
    pub async fn call(&self, kind: Kind, open: Option<&Open>, build: impl Fn() -> Vec<Op>) -> CompoundReply {
        self.timed(kind, open, None, build).await
    }

    /// Sends one operation with the stateid of an open's lock, or nothing but PUTFH once a failed reclaim has lost that.
    pub async fn call_under_lock(&self, kind: Kind, open: &Open, op: impl Fn(Stateid) -> Op) -> CompoundReply {
        let lock = || *open.lock.lock();
        let build = || [ops::putfh(&open.handle)].into_iter().chain(lock().map(|lock| op(lock.stateid))).collect();
        self.timed(kind, None, lock().map(|lock| lock.granted_us), build).await
    }

    /// `locked_us` is that of the lock whose stateid the call has.
    async fn timed(
        &self,
        kind: Kind,
        open: Option<&Open>,
        locked_us: Option<u64>,
        build: impl Fn() -> Vec<Op>,
    ) -> CompoundReply {
        let timer = self.recorder.begin(self.number, kind);
        let response = self.call_with_retry(open, build).await;
        let bytes = response.replies.iter().map(bytes_moved).sum();
        match response.status() {
            // Applications can expect these errors. The workload decides whether they are correct.
            Status::Ok | Status::NoEnt | Status::Exist | Status::Denied => timer.end(Outcome::Acked, bytes),
            // The first transmission released the stateid. Linux treats this as success.
            Status::BadStateid if response.was_resent && open.is_none() && matches!(kind, Kind::Open | Kind::Lock) => {
                timer.end(Outcome::Acked, bytes);
            }
            status => {
                timer.end(Outcome::Failed, bytes);
                // Linux reports a revoked lock as EIO.
                let locked_us = locked_us.filter(|_| status == Status::AdminRevoked);
                self.recorder.record_refusal(Refusal { locked_us, ..self.refusal(&format!("{kind:?}"), status) });
            }
        }
        response
    }

    /// The application saw an error that a hard mount should not show.
    pub fn record_error(&self, operation: &str, status: Status) {
        self.recorder.record_refusal(self.refusal(operation, status));
    }

    fn refusal(&self, operation: &str, status: Status) -> Refusal {
        let what = format!("{operation}: NFS4ERR_{}", status.name());
        Refusal { at_us: self.recorder.now_us(), client: self.number, what, locked_us: None }
    }

    pub(crate) async fn call_with_retry(&self, open: Option<&Open>, build: impl Fn() -> Vec<Op>) -> CompoundReply {
        let (mut backoff, mut was_resent) = (Backoff::default(), false);
        loop {
            let ops = build();
            let session = self.current_session().await;
            let sent_us = self.recorder.now_us();
            let Ok(mut response) = session.call(&self.transport, &ops, ops.iter().any(changes_state)).await else {
                was_resent = true;
                recovery::recover(self, session.number).await;
                continue;
            };
            self.record_renewal(sent_us);
            response.was_resent |= was_resent;
            match (response.status(), open) {
                (Status::Delay | Status::Grace, _) => backoff.wait().await,
                (Status::BadStateid | Status::Expired | Status::AdminRevoked | Status::OldStateid, Some(open)) => {
                    let operation = response.replies.last().and_then(|reply| OpNumber::from_number(reply.number()));
                    let operation = operation.map_or("an operation", OpNumber::name);
                    recovery::reopen(self, open, (operation, response.status())).await;
                    backoff.wait().await;
                }
                _ => return response,
            }
        }
    }

    async fn current_session(&self) -> Arc<Session> {
        // Like Linux, send no calls during state recovery.
        let _guard = self.recovery.lock().await;
        self.session.lock().clone()
    }

    fn record_renewal(&self, sent_us: u64) {
        let before = self.renewed_us.fetch_max(sent_us, Ordering::Relaxed);
        let expiry = before + self.lease.as_micros() as u64;
        if sent_us > expiry {
            self.expired_us.store(expiry, Ordering::Relaxed);
        }
    }

    /// Whether the lease is still valid by the client's own clock.
    pub fn has_lease(&self) -> bool {
        self.recorder.now_us() < self.renewed_us.load(Ordering::Relaxed) + self.lease.as_micros() as u64
    }

    /// Whether it has renewed within a quarter of its lease, after which a node may revoke a recalled delegation.
    pub(crate) fn is_in_contact(&self) -> bool {
        self.recorder.now_us() < self.renewed_us.load(Ordering::Relaxed) + self.lease.as_micros() as u64 / 4
    }

    /// Returns the time until which state acquired at `from_us` was certainly held: now, or when the lease expired.
    pub fn valid_until(&self, from_us: u64) -> u64 {
        let expired = self.expired_us.load(Ordering::Relaxed);
        let expiry = self.renewed_us.load(Ordering::Relaxed) + self.lease.as_micros() as u64;
        let until = self.recorder.now_us().min(expiry);
        if expired > from_us { until.min(expired) } else { until }
    }

    /// Opens a file for reading and accepts a read delegation.
    pub async fn open_delegated(&self, path: &str) -> Result<Arc<Open>, Status> {
        self.open_with(None, path, open::ACCESS_READ, false).await
    }

    /// Opens a file without a delegation. If `create`, creates it when it does not exist.
    pub async fn open(&self, path: &str, access: u32, create: bool) -> Result<Arc<Open>, Status> {
        self.open_with(None, path, access | open::WANT_NO_DELEG, create).await
    }

    /// Like [`Client::open`], for a name in a known directory.
    pub async fn open_in(
        &self,
        directory: &FileHandle,
        name: &str,
        access: u32,
        create: bool,
    ) -> Result<Arc<Open>, Status> {
        self.open_with(Some(directory), name, access | open::WANT_NO_DELEG, create).await
    }

    /// Creates, writes and closes a file. Returns whether it succeeded.
    pub async fn write_new(&self, path: &str, data: Bytes) -> bool {
        let Ok(open) = self.open_with(None, path, open::ACCESS_BOTH, true).await else {
            return false;
        };

        let write = || vec![ops::putfh(&open.handle), ops::write(open.stateid(), 0, data.clone(), StableHow::FileSync)];
        let succeeded = self.call(Kind::Write, Some(&open), write).await.status() == Status::Ok;
        self.close(open).await;
        succeeded
    }

    async fn open_with(
        &self,
        parent: Option<&FileHandle>,
        path: &str,
        access: u32,
        create: bool,
    ) -> Result<Arc<Open>, Status> {
        let owner = format!("open {}", self.next_owner.fetch_add(1, Ordering::Relaxed));
        let (directory, name) = path.rsplit_once('/').unwrap_or(("", path));
        let response = self
            .call(Kind::Open, None, || {
                let open = if create { ops::create(&owner, name, access) } else { ops::open(&owner, name, access) };
                match parent {
                    Some(parent) => vec![ops::putfh(parent), open, ops::getfh()],
                    None => ops::at_path(directory, [open, ops::getfh()]),
                }
            })
            .await;
        let (mut stateid, mut delegation) = (None, None);
        for reply in &response.replies {
            match reply {
                OpReply::Open(Ok(opened)) => {
                    stateid = Some(opened.stateid);
                    delegation = opened.delegation.stateid();
                }
                OpReply::GetFh(Ok(found)) => {
                    if let Some(delegation) = delegation {
                        self.transport.callbacks.add_delegation(found.handle.clone(), delegation);
                    }
                    let stateid = Mutex::new(stateid.ok_or(Status::ServerFault)?);
                    let handle = found.handle.clone();
                    let open = Arc::new(Open { handle, access, owner, stateid, lock: Mutex::default() });
                    let mut opens = self.opens.lock();
                    opens.retain(|open| open.strong_count() > 0);
                    opens.push(Arc::downgrade(&open));
                    return Ok(open);
                }
                _ => {}
            }
        }
        Err(response.status())
    }

    pub async fn close(&self, open: Arc<Open>) {
        let close = || vec![ops::putfh(&open.handle), ops::close(open.stateid())];
        // If the session is lost meanwhile, the open is reclaimed and then closed.
        self.call(Kind::Open, None, close).await;
    }

    /// Tries to take an exclusive lock on a range. Returns `false` on conflict.
    pub async fn try_lock(&self, open: &Open, offset: u64, length: u64) -> Result<bool, Status> {
        let lock = || vec![ops::putfh(&open.handle), ops::lock(open.stateid(), &open.owner, (offset, length), false)];
        let response = self.call(Kind::Lock, Some(open), lock).await;
        match response.replies.last() {
            Some(OpReply::Lock(LockReply::Ok(stateid))) => {
                *open.lock.lock() =
                    Some(Locked { stateid: *stateid, offset, length, granted_us: self.recorder.now_us() });
                Ok(true)
            }
            Some(OpReply::Lock(LockReply::Denied(_))) => Ok(false),
            _ => Err(response.status()),
        }
    }

    /// Releases the lock. Records an error if it had already been lost.
    pub async fn unlock(&self, open: &Open) {
        let lost = || self.record_error("a lock was lost", Status::Io);
        let Some(Locked { offset, length, .. }) = *open.lock.lock() else { return lost() };
        let response = self.call_under_lock(Kind::Lock, open, |stateid| ops::locku(stateid, (offset, length))).await;
        let Some(lock) = open.lock.lock().take() else { return lost() };
        if response.status() == Status::AdminRevoked {
            self.call_with_retry(None, || vec![ops::free_stateid(lock.stateid)]).await;
        }
    }
}

/// Returns the delegations queued in `returns`.
async fn return_delegations(client: Weak<Client>, mut returns: mpsc::UnboundedReceiver<DelegationReturn>) {
    while let Some(DelegationReturn { stateid, handle }) = returns.recv().await {
        let Some(client) = client.upgrade() else { return };
        let returned = client.call_with_retry(None, || vec![ops::putfh(&handle), ops::delegreturn(stateid)]).await;
        if returned.status() == Status::DelegRevoked {
            client.call_with_retry(None, || vec![ops::free_stateid(stateid)]).await;
        }
    }
}

/// Renews the lease whenever the client is idle or its slots are recalled, until the client is dropped.
async fn renew(client: Weak<Client>) {
    let Some((interval, callbacks)) = client.upgrade().map(|it| (it.lease / 3, it.transport.callbacks.clone())) else {
        return;
    };
    loop {
        let is_prompted = tokio::time::timeout(interval, callbacks.slot_recall.notified()).await.is_ok();
        let Some(client) = client.upgrade() else { return };
        let idle_us = client.recorder.now_us().saturating_sub(client.renewed_us.load(Ordering::Relaxed));
        if client.is_renewing.load(Ordering::Relaxed) && (is_prompted || idle_us >= interval.as_micros() as u64) {
            client.call_with_retry(None, Vec::new).await;
        }
    }
}

/// Whether Linux sets `sa_cachethis` for this operation.
fn changes_state(op: &Op) -> bool {
    !matches!(
        op,
        Op::Read(_)
            | Op::Write(_)
            | Op::Commit(_)
            | Op::GetAttr(_)
            | Op::Lookup(_)
            | Op::PutFh(_)
            | Op::PutRootFh(())
            | Op::GetFh(())
    )
}

fn bytes_moved(reply: &OpReply) -> usize {
    match reply {
        OpReply::Read(Ok(read)) => read.data.len(),
        OpReply::Write(Ok(write)) => write.count as usize,
        _ => 0,
    }
}

/// Updates an open's lock stateid after a reclaim, or drops the lock if `stateid` is `None`.
pub(crate) fn set_lock_stateid(open: &Open, stateid: Option<Stateid>) {
    let mut lock = open.lock.lock();
    *lock = lock.and_then(|lock| stateid.map(|stateid| Locked { stateid, ..lock }));
}
