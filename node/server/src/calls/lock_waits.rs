//! The clients that wait for locks. They do so between their calls, so the time is measured from one to the next.

use std::{
    collections::HashMap,
    net::IpAddr,
    time::{Duration, Instant},
};

use forebay_proto::nfs4::ClientId;
use parking_lot::Mutex;

use crate::{
    files::ExportObject,
    state::{
        StateKey,
        locks::Range,
        reports::{FileLabel, Held, StateKind},
    },
};

/// A client repeats its request within 30 s. NFSv4 has no call with which it gives up.
const SILENCE_MAX: Duration = Duration::from_secs(35);
const WAITERS_MAX: usize = 16 << 10;

/// A request for a lock.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LockRequest {
    /// A digest of the lock-owner and the file.
    pub(crate) owner: u64,
    pub(crate) address: IpAddr,
    pub(crate) file: (StateKey, FileLabel),
    pub(crate) lock: Held,
}

impl LockRequest {
    pub(crate) fn new(
        (owner, address): (u64, IpAddr),
        file: &ExportObject,
        client: ClientId,
        (range, is_write): (Range, bool),
    ) -> Self {
        let lock = Held { kind: StateKind::Lock, client, is_write, range: Some(range) };
        Self { owner, address, file: (file.key(), FileLabel { fsid: file.fsid, inode: file.inode() }), lock }
    }
}

/// Each blocked request, and when it was last denied.
#[derive(Debug, Default)]
pub(crate) struct LockWaits(Mutex<HashMap<u64, (LockRequest, Instant)>>);

impl LockWaits {
    /// Records the outcome of a request. Returns when its owner was last denied, if it has been waiting.
    pub(crate) fn record(&self, request: &LockRequest, is_blocked: bool, now: Instant) -> Option<Instant> {
        let mut waiters = self.0.lock();
        let before = waiters.remove(&request.owner).map(|(_, at)| at).filter(|at| now - *at < SILENCE_MAX);
        if is_blocked && waiters.len() == WAITERS_MAX {
            waiters.retain(|_, (_, at)| now - *at < SILENCE_MAX);
        }
        if is_blocked && waiters.len() < WAITERS_MAX {
            waiters.insert(request.owner, (*request, now));
        }
        before
    }

    pub(crate) fn cancel(&self, owner: u64) {
        self.0.lock().remove(&owner);
    }

    pub(crate) fn waiting(&self, now: Instant) -> Vec<LockRequest> {
        self.0.lock().values().filter(|(_, at)| now - *at < SILENCE_MAX).map(|(request, _)| *request).collect()
    }
}
