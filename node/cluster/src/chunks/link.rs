//! The queue between callers and the task that drives one connection to a peer. It performs no I/O.
//!
//! A link that is down holds no requests: queued ones fail with [`PeerError::Down`].

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Instant,
};

use forebay_proto::cluster::{
    RingEpoch,
    frame::{Fetch, Want},
};
use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, oneshot};

use super::shared::{Fetched, PeerError};

/// The state of a link's connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LinkState {
    /// The first attempt to connect is in progress; requests wait for it.
    Unknown,
    Up,
    Down,
}

/// Where the reply to a request goes.
pub(super) type ReplySender = oneshot::Sender<Result<Fetched, PeerError>>;

/// The requested part of a chunk.
pub(super) struct PartRequest {
    pub(super) fetch: Fetch,
    /// How the peer fills the chunk on a miss, and the channel that signals the start of the fill.
    pub(super) fill: Option<(Want, oneshot::Sender<()>)>,
}

/// A request that was not sent yet.
pub(super) struct QueuedRequest {
    pub(super) id: u64,
    pub(super) epoch: RingEpoch,
    pub(super) part: PartRequest,
    pub(super) reply: ReplySender,
    pub(super) slot: OwnedSemaphorePermit,
    pub(super) queued_at: Instant,
}

/// Requests and cancellations queued for the connection's task. The number of slots bounds both lists.
struct Inbox {
    state: LinkState,
    unsent: Vec<QueuedRequest>,
    cancelled: Vec<u64>,
}

/// What the connection's task has to send.
pub(super) struct Work {
    pub(super) unsent: Vec<QueuedRequest>,
    /// The IDs of the requests to cancel.
    pub(super) cancelled: Vec<u64>,
}

pub(super) struct Link {
    inbox: Mutex<Inbox>,
    queued: Notify,
    slots: Arc<Semaphore>,
    /// The number of slots.
    capacity: usize,
    next_id: AtomicU64,
}

impl Link {
    pub(super) fn new(capacity: usize, state: LinkState) -> Self {
        let inbox = Inbox { state, unsent: Vec::new(), cancelled: Vec::new() };
        let (queued, slots) = (Notify::new(), Arc::new(Semaphore::new(capacity)));
        Self { inbox: Mutex::new(inbox), queued, slots, capacity, next_id: AtomicU64::new(1) }
    }

    pub(super) fn is_up(&self) -> bool {
        self.inbox.lock().state == LinkState::Up
    }

    pub(super) fn accepts_requests(&self) -> bool {
        self.inbox.lock().state != LinkState::Down
    }

    /// A score for choosing a link: its free slots plus one if it is up, otherwise 0.
    pub(super) fn score(&self) -> usize {
        if self.is_up() { self.slots.available_permits() + 1 } else { 0 }
    }

    /// The number of requests that are queued or in flight.
    pub(super) fn load(&self) -> usize {
        self.capacity - self.slots.available_permits()
    }

    /// Takes the link down if it has no request. Returns whether it did.
    pub(super) fn retire_if_unused(&self) -> bool {
        let mut inbox = self.inbox.lock();
        let is_unused = self.load() == 0;
        if is_unused {
            inbox.state = LinkState::Down;
        }
        is_unused
    }

    /// Waits for a free request slot.
    pub(super) async fn acquire_slot(&self) -> OwnedSemaphorePermit {
        self.slots.clone().acquire_owned().await.expect("the semaphore is never closed")
    }

    /// Takes the request out of `part`, queues it and returns its ID. Returns `None` and leaves `part` in place if
    /// the link is down.
    pub(super) fn request(
        &self,
        epoch: RingEpoch,
        part: &mut Option<PartRequest>,
        reply: ReplySender,
        slot: OwnedSemaphorePermit,
    ) -> Option<u64> {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let mut inbox = self.inbox.lock();
        if inbox.state == LinkState::Down {
            return None;
        }
        let part = part.take()?;
        inbox.unsent.push(QueuedRequest { id, epoch, part, reply, slot, queued_at: Instant::now() });
        drop(inbox);
        self.queued.notify_one();
        Some(id)
    }

    /// Waits until a request or cancellation has been queued since the previous call returned.
    pub(super) async fn wait_for_work(&self) {
        self.queued.notified().await;
    }

    /// Takes the queued requests and cancellations.
    pub(super) fn take(&self) -> Work {
        let mut inbox = self.inbox.lock();
        Work { unsent: std::mem::take(&mut inbox.unsent), cancelled: std::mem::take(&mut inbox.cancelled) }
    }

    pub(super) fn set_state(&self, state: LinkState) {
        let unsent = {
            let mut inbox = self.inbox.lock();
            inbox.state = state;
            inbox.cancelled.clear();
            if state == LinkState::Down { std::mem::take(&mut inbox.unsent) } else { Vec::new() }
        };
        for request in unsent {
            // The caller may have stopped waiting.
            let _ = request.reply.send(Err(PeerError::Down));
        }
    }
}

/// A guard that cancels its request on drop, unless `disarm` was called.
pub(super) struct CancelGuard<'a> {
    link: &'a Link,
    id: Option<u64>,
}

impl<'a> CancelGuard<'a> {
    pub(super) fn new(link: &'a Link, id: u64) -> Self {
        Self { link, id: Some(id) }
    }

    pub(super) fn disarm(&mut self) {
        self.id = None;
    }
}

impl Drop for CancelGuard<'_> {
    fn drop(&mut self) {
        let Some(id) = self.id else { return };
        let mut inbox = self.link.inbox.lock();
        // An unsent request only has to be removed from the queue.
        let before = inbox.unsent.len();
        inbox.unsent.retain(|request| request.id != id);
        if inbox.unsent.len() == before && inbox.state == LinkState::Up {
            inbox.cancelled.push(id);
            drop(inbox);
            self.link.queued.notify_one();
        }
    }
}
