//! The interface through which the chunk server obtains chunks, and the state that its connections share.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use forebay_proto::cluster::{
    NodeId, RingEpoch,
    frame::{Fetch, Refusal},
};
use futures_util::future::BoxFuture;
use tokio::sync::Semaphore;

use super::metrics::PeerMetrics;
use crate::identity::PeerIdentity;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Caller {
    /// The authenticated node that sent the request.
    pub node: NodeId,
    /// The caller's ring epoch. It was at least [`ChunkProvider::epoch`] when the request started.
    pub epoch: RingEpoch,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Provided {
    /// The requested bytes, or fewer at the end of the file. They are sent without copying.
    Data {
        /// The data, starting at the first byte of the requested range.
        bytes: Bytes,
        /// Whether the data reaches the end of the file.
        eof: bool,
    },
    Miss,
    Busy,
    Refused(Refusal),
    /// Another node owns the chunk in this ring epoch, which the caller has not seen.
    Stale(RingEpoch),
}

/// Supplies the chunks that peers request.
pub trait ChunkProvider: Send + Sync + 'static {
    /// The current ring epoch. A request with an older epoch receives `Stale` with this value.
    fn epoch(&self) -> RingEpoch;

    /// Returns the requested part of a chunk.
    ///
    /// The future is dropped if the caller cancels, so work shared with other requests MUST NOT depend on it. The
    /// connection's task polls it, so it MUST NOT block.
    fn fetch(&self, caller: Caller, fetch: Fetch) -> BoxFuture<'_, Provided>;

    /// Like [`ChunkProvider::fetch`], but fills a miss from the source as `fill` describes. Uses `notify` when the fill
    /// starts.
    fn want(&self, caller: Caller, fetch: Fetch, _fill: Bytes, _notify: FillNotifier) -> BoxFuture<'_, Provided> {
        self.fetch(caller, fetch)
    }
}

/// Notifies the requesting node that its chunk is being filled from the source.
pub type FillNotifier = Box<dyn FnOnce() + Send>;

/// Limits of the chunk server. The defaults suit a node with a few gigabytes of memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerServerOptions {
    /// Bytes that one connection may have in running fetches and unsent replies. Further requests wait.
    pub connection_bytes: usize,
    /// The same limit for all connections together; beyond it requests are answered with `Busy`.
    pub all_bytes: usize,
    /// A peer is disconnected if it reads no reply data, or pauses in the middle of a frame, for this long.
    pub stall: Duration,
}

impl Default for PeerServerOptions {
    fn default() -> Self {
        Self { connection_bytes: 8 << 20, all_bytes: 256 << 20, stall: Duration::from_secs(30) }
    }
}

/// What all connections share.
pub(super) struct Shared {
    pub(super) identity: PeerIdentity,
    pub(super) provider: Arc<dyn ChunkProvider>,
    pub(super) metrics: Arc<PeerMetrics>,
    pub(super) options: PeerServerOptions,
    pub(super) held_bytes: AtomicUsize,
    pub(super) handshakes: Arc<Semaphore>,
}

impl Shared {
    /// Updates the total after one connection's usage changed from `before` to `after` bytes.
    pub(super) fn update_held(&self, before: usize, after: usize) {
        if after > before {
            self.held_bytes.fetch_add(after - before, Ordering::Relaxed);
        } else {
            self.held_bytes.fetch_sub(before - after, Ordering::Relaxed);
        }
        self.metrics.held_bytes.increment(after as f64 - before as f64);
    }

    /// Bytes that all connections hold.
    pub(super) fn held_bytes(&self) -> usize {
        self.held_bytes.load(Ordering::Relaxed)
    }
}
