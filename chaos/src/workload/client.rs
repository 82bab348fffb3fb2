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
    recalls::{GivenBack, Recalls},
    session::{Answer, Pause, Session},
    transport::{Transport, Way},
    words,
};
use crate::record::{Kind, Outcome, Recorder};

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
    lapsed_us: AtomicU64,
    next_owner: AtomicU64,
    renews: AtomicBool,
}

impl Client {
    /// Mounts, retrying until a session is established.
    pub async fn mount(number: u16, way: Way, lease: Duration, recorder: Arc<Recorder>) -> Arc<Self> {
        Self::mount_as(number, way, lease, recorder, false).await
    }

    /// Like [`Client::mount`]. If `is_deaf`, the client ignores all callbacks.
    pub async fn mount_as(number: u16, way: Way, lease: Duration, recorder: Arc<Recorder>, is_deaf: bool) -> Arc<Self> {
        let (recalls, returns) = Recalls::new(number, recorder.clone(), is_deaf);
        let transport = Transport::new(way, number, recorder.clone(), recalls);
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
            lapsed_us: AtomicU64::new(0),
            next_owner: AtomicU64::new(0),
            renews: AtomicBool::new(true),
            recorder,
        });
        tokio::spawn(renew(Arc::downgrade(&client)));
        tokio::spawn(give_back(Arc::downgrade(&client), returns));
        client
    }

    /// Stops background lease renewal.
    pub fn fall_silent(&self) {
        self.renews.store(false, Ordering::Relaxed);
    }

    /// Sends one COMPOUND and records it as one operation. Retries after session recovery, DELAY and GRACE, and reopens
    /// `of` if its stateid is rejected. `build` runs for each attempt, so that it uses the current stateids.
    pub async fn call(&self, kind: Kind, of: Option<&Open>, build: impl Fn() -> Vec<Op>) -> Answer {
        let running = self.recorder.begin(self.number, kind);
        let answer = self.persist(of, build).await;
        let bytes = answer.replies.iter().map(bytes_moved).sum();
        match answer.status() {
            // Applications can expect these errors. The workload decides whether they are correct.
            Status::Ok | Status::NoEnt | Status::Exist | Status::Denied => running.end(Outcome::Acked, bytes),
            // The first transmission released the stateid. Linux treats this as success.
            Status::BadStateid if answer.may_be_second && of.is_none() => running.end(Outcome::Acked, bytes),
            status => {
                running.end(Outcome::Failed, bytes);
                self.refused(&format!("{kind:?}"), status);
            }
        }
        answer
    }

    /// The application saw an error that a hard mount should not show.
    pub fn refused(&self, what: &str, status: Status) {
        self.recorder.refused(self.number, format!("{what}: NFS4ERR_{}", status.name()));
    }

    pub(crate) async fn persist(&self, of: Option<&Open>, build: impl Fn() -> Vec<Op>) -> Answer {
        let (mut pause, mut may_be_second) = (Pause::default(), false);
        loop {
            let ops = build();
            let session = self.current().await;
            let asked_us = self.recorder.now_us();
            let Ok(mut answer) = session.call(&self.transport, &ops, ops.iter().any(changes_state)).await else {
                may_be_second = true;
                recovery::recover(self, session.number).await;
                continue;
            };
            self.renewed(asked_us);
            answer.may_be_second |= may_be_second;
            match (answer.status(), of) {
                (Status::Delay | Status::Grace, _) => pause.rest().await,
                (Status::BadStateid | Status::Expired | Status::AdminRevoked | Status::OldStateid, Some(open)) => {
                    let operation = answer.replies.last().and_then(|reply| OpNumber::from_number(reply.number()));
                    let operation = operation.map_or("an operation", OpNumber::name);
                    recovery::open_again(self, open, (operation, answer.status())).await;
                    pause.rest().await;
                }
                _ => return answer,
            }
        }
    }

    async fn current(&self) -> Arc<Session> {
        // Like Linux, send no calls during state recovery.
        let _nobody_recovers = self.recovery.lock().await;
        self.session.lock().clone()
    }

    fn renewed(&self, asked_us: u64) {
        let before = self.renewed_us.fetch_max(asked_us, Ordering::Relaxed);
        let over = before + self.lease.as_micros() as u64;
        if asked_us > over {
            self.lapsed_us.store(over, Ordering::Relaxed);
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
    pub fn sure_until(&self, from_us: u64) -> u64 {
        let lapsed = self.lapsed_us.load(Ordering::Relaxed);
        let over = self.renewed_us.load(Ordering::Relaxed) + self.lease.as_micros() as u64;
        let until = self.recorder.now_us().min(over);
        if lapsed > from_us { until.min(lapsed) } else { until }
    }

    /// Opens a file for reading and accepts a read delegation.
    pub async fn open_to_keep(&self, path: &str) -> Result<Arc<Open>, Status> {
        self.open_as(path, open::ACCESS_READ, false, None).await
    }

    /// Opens a file without a delegation. If `is_made`, creates it when it does not exist.
    pub async fn open(&self, path: &str, access: u32, is_made: bool) -> Result<Arc<Open>, Status> {
        self.open_as(path, access | open::WANT_NO_DELEG, is_made, None).await
    }

    /// Creates, writes and closes a file, buffering the data if a delegation is granted. Returns whether it succeeded.
    pub async fn write_ahead(&self, path: &str, data: Bytes) -> bool {
        let Ok(open) = self.open_as(path, open::ACCESS_BOTH, true, Some(data.clone())).await else { return false };
        let is_sent = self.transport.recalls.is_unsent(&open.handle) || {
            let write =
                || vec![words::putfh(&open.handle), words::write(open.stateid(), 0, data.clone(), StableHow::FileSync)];
            self.call(Kind::Write, Some(&open), write).await.status() == Status::Ok
        };
        self.close(open).await;
        is_sent
    }

    /// Flushes all buffered data and returns those delegations.
    pub fn send_all(&self) {
        self.transport.recalls.send_all();
    }

    async fn open_as(
        &self,
        path: &str,
        access: u32,
        is_made: bool,
        written: Option<Bytes>,
    ) -> Result<Arc<Open>, Status> {
        let owner = format!("open {}", self.next_owner.fetch_add(1, Ordering::Relaxed));
        let (directory, name) = path.rsplit_once('/').unwrap_or(("", path));
        let answer = self
            .call(Kind::Open, None, || {
                let open =
                    if is_made { words::create(&owner, name, access) } else { words::open(&owner, name, access) };
                words::at_then(directory, [open, words::getfh()])
            })
            .await;
        let (mut stateid, mut kept) = (None, None);
        for reply in &answer.replies {
            match reply {
                OpReply::Open(Ok(opened)) => {
                    stateid = Some(opened.stateid);
                    kept = opened.delegation.stateid();
                }
                OpReply::GetFh(Ok(found)) => {
                    if let Some(kept) = kept {
                        self.recorder.note(|record| record.kept_writes += u64::from(written.is_some()));
                        self.transport.recalls.keeps(found.handle.clone(), kept, written.clone());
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
        Err(answer.status())
    }

    pub async fn close(&self, open: Arc<Open>) {
        let close = || vec![words::putfh(&open.handle), words::close(open.stateid())];
        // If the session is lost meanwhile, the open is reclaimed and then closed.
        self.call(Kind::Open, None, close).await;
    }

    /// Tries to take an exclusive lock on a range. Returns `false` on conflict.
    pub async fn try_lock(&self, open: &Open, offset: u64, length: u64) -> Result<bool, Status> {
        let lock =
            || vec![words::putfh(&open.handle), words::lock(open.stateid(), &open.owner, (offset, length), false)];
        let answer = self.call(Kind::Lock, Some(open), lock).await;
        match answer.replies.last() {
            Some(OpReply::Lock(LockReply::Ok(stateid))) => {
                *open.lock.lock() = Some(Locked { stateid: *stateid, offset, length });
                Ok(true)
            }
            Some(OpReply::Lock(LockReply::Denied(_))) => Ok(false),
            _ => Err(answer.status()),
        }
    }

    /// Releases the lock. Returns `false` if it had already been lost.
    pub async fn unlock(&self, open: &Open) -> Result<bool, Status> {
        let had = open.lock.lock().is_some();
        let unlock = || match *open.lock.lock() {
            Some(lock) => vec![words::putfh(&open.handle), words::locku(lock.stateid, (lock.offset, lock.length))],
            None => vec![words::putfh(&open.handle)],
        };
        let answer = self.call(Kind::Lock, None, unlock).await;
        let kept = open.lock.lock().take().is_some();
        match answer.status() {
            Status::Ok => Ok(had && kept),
            Status::BadStateid if answer.may_be_second => Ok(true),
            status => Err(status),
        }
    }
}

/// Flushes and returns the delegations queued in `returns`.
async fn give_back(client: Weak<Client>, mut returns: mpsc::UnboundedReceiver<GivenBack>) {
    while let Some(GivenBack { stateid, handle, unsent }) = returns.recv().await {
        let Some(client) = client.upgrade() else { return };
        if let Some(data) = unsent {
            let write = || vec![words::putfh(&handle), words::write(stateid, 0, data.clone(), StableHow::FileSync)];
            let written = client.persist(None, write).await.status();
            if written != Status::Ok {
                client.refused("WRITE of what was kept", written);
            }
        }
        let returned = client.persist(None, || vec![words::putfh(&handle), words::give_back(stateid)]).await;
        if returned.status() == Status::DelegRevoked {
            client.persist(None, || vec![words::free(stateid)]).await;
        }
    }
}

/// Renews the lease whenever the client is idle, until the client is dropped.
async fn renew(client: Weak<Client>) {
    loop {
        let Some(pause) = client.upgrade().map(|client| client.lease / 3) else { return };
        tokio::time::sleep(pause).await;
        let Some(client) = client.upgrade() else { return };
        let silent_us = client.recorder.now_us().saturating_sub(client.renewed_us.load(Ordering::Relaxed));
        if client.renews.load(Ordering::Relaxed) && silent_us >= pause.as_micros() as u64 {
            client.persist(None, Vec::new).await;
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
        OpReply::Write(Ok(wrote)) => wrote.count as usize,
        _ => 0,
    }
}

/// Updates an open's lock stateid after a reclaim, or drops the lock if `stateid` is `None`.
pub(crate) fn reclaimed_lock(open: &Open, stateid: Option<Stateid>) {
    let mut lock = open.lock.lock();
    *lock = lock.and_then(|lock| stateid.map(|stateid| Locked { stateid, ..lock }));
}
