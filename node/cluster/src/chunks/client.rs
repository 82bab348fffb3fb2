//! The chunk client for one peer: a pool of connections that grows with the load, with liveness and latency tracking.
//!
//! The caller chooses the peer and decides whether to hedge.
//!
//! Invariants:
//!
//! * A request ends within its deadline. An abandoned request is cancelled at the peer too.
//! * Requests fail immediately while no connection is up and the last attempt to connect has failed.
//! * At most [`IN_FLIGHT_MAX`] requests are in flight on a connection; further ones wait.

use std::{
    future::Future,
    net::SocketAddr,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use forebay_proto::{
    cluster::{
        NodeId, RingEpoch,
        frame::{FILL_REQUEST_MAX, Fetch, IN_FLIGHT_MAX, Want},
    },
    xdr::Opaque,
};
use forebay_telemetry::panics::permanent;
use forebay_telemetry::trace::Call;
use futures_util::future::{Either, select};
use parking_lot::Mutex;
use tokio::{
    sync::{Semaphore, oneshot},
    task::JoinHandle,
    time::timeout,
};
use tokio_util::sync::CancellationToken;

pub use super::shared::{Fetched, PeerError, PeerOptions};
use super::{
    latency::Latency,
    link::{CancelGuard, Link, LinkState, PartRequest},
    metrics::{PeerGauges, PeerMetrics},
    reconnect,
    shared::PeerShared,
};
use crate::identity::PeerIdentity;

/// Maximum permanent connections to one peer. Several are useful because one core encrypts only about 1 GB/s.
pub const CONNECTIONS_MAX: usize = 4;
/// Maximum connections to one peer under load. EC2 limits a flow to 5 Gbit/s.
pub(crate) const GROWN_CONNECTIONS_MAX: usize = 16;
/// A connection is added while each has at least this many requests: one being answered, and one waiting behind it.
const BUSY_REQUESTS: usize = 2;
/// The latency quantile after which a read is hedged.
const HEDGE_QUANTILE: f64 = 0.95;
/// Minimum hedge delay. Hedging sooner would load the source for no noticeable gain.
const HEDGE_MIN: Duration = Duration::from_millis(1);
/// Maximum hedge delay. A peer that is slower than this is not useful as a cache.
const HEDGE_MAX: Duration = Duration::from_secs(1);

/// A client that fetches chunks from one node. Requires a Tokio runtime, on which its connections run until
/// [`Peer::close`] or drop.
pub struct Peer {
    shared: Arc<PeerShared>,
    /// The permanent links, followed by those that are connected under load.
    links: Vec<Arc<Link>>,
    /// The latest task of each link.
    tasks: Mutex<Vec<Option<JoinHandle<()>>>>,
    /// The number of links that may be connected.
    links_max: AtomicUsize,
    /// Connections are added one at a time.
    connecting: Arc<Semaphore>,
}

impl Peer {
    /// Starts connecting to `node` at `address`, and reconnects whenever a connection is lost.
    pub fn new(
        identity: PeerIdentity,
        node: NodeId,
        address: SocketAddr,
        options: PeerOptions,
        metrics: Arc<PeerMetrics>,
    ) -> Self {
        let shared = Arc::new(PeerShared {
            identity,
            node,
            address,
            options,
            metrics,
            gauges: PeerGauges::new(node),
            latency: Latency::default(),
            epoch: AtomicU64::new(0),
            closed: CancellationToken::new(),
        });
        let count = options.connections.clamp(1, CONNECTIONS_MAX);
        let state = |index| if index < count { LinkState::Unknown } else { LinkState::Down };
        let links: Vec<_> =
            (0..GROWN_CONNECTIONS_MAX).map(|index| Arc::new(Link::new(IN_FLIGHT_MAX, state(index)))).collect();
        let spawn = |link: &Arc<Link>| {
            tokio::spawn(permanent(
                "a connection to a peer",
                reconnect::maintain(shared.clone(), link.clone(), links.clone()),
            ))
        };
        let tasks = links.iter().enumerate().map(|(index, link)| (index < count).then(|| spawn(link))).collect();
        let (links_max, connecting) = (AtomicUsize::new(count), Arc::new(Semaphore::new(1)));
        Self { shared, links, tasks: Mutex::new(tasks), links_max, connecting }
    }

    /// Lets the number of connections grow to `max` while requests queue. Added ones close when they are unused.
    pub(crate) fn set_connections_max(&self, max: usize) {
        self.links_max.store(max, Ordering::Relaxed);
    }

    #[cfg(test)]
    pub(super) fn connections(&self) -> usize {
        self.links.iter().filter(|link| link.is_up()).count()
    }

    fn add_connection(&self) {
        let Ok(connecting) = self.connecting.clone().try_acquire_owned() else { return };
        let mut tasks = self.tasks.lock();
        let mut allowed = self.links.iter().zip(tasks.iter_mut()).take(self.links_max.load(Ordering::Relaxed));
        if let Some((link, task)) = allowed.find(|(_, task)| task.as_ref().is_none_or(JoinHandle::is_finished)) {
            *task = Some(tokio::spawn(reconnect::run_added(self.shared.clone(), link.clone(), connecting)));
        }
    }

    pub fn node(&self) -> NodeId {
        self.shared.node
    }

    pub fn address(&self) -> SocketAddr {
        self.shared.address
    }

    /// Whether at least one connection is up.
    pub fn is_up(&self) -> bool {
        self.links.iter().any(|link| link.is_up())
    }

    /// The latency distribution of recent requests.
    pub fn latency(&self) -> &Latency {
        &self.shared.latency
    }

    /// The highest ring epoch seen in messages to or from this peer.
    pub fn epoch(&self) -> RingEpoch {
        self.shared.epoch()
    }

    /// How long a caller should wait before hedging: the 95th percentile of recent latencies, clamped. `None` while
    /// there are too few samples.
    pub fn hedge_after(&self) -> Option<Duration> {
        self.shared.latency.quantile(HEDGE_QUANTILE).map(|time| time.clamp(HEDGE_MIN, HEDGE_MAX))
    }

    /// Requests part of a chunk under ring epoch `epoch`. Dropping the future cancels the request.
    ///
    /// # Errors
    /// The peer is down, the connection is lost, or `deadline` passes.
    pub async fn fetch(&self, epoch: RingEpoch, fetch: Fetch, deadline: Duration) -> Result<Fetched, PeerError> {
        self.count_outcome(deadline, self.request(epoch, PartRequest { fetch, fill: None })).await
    }

    /// Like [`Peer::fetch`], but on a miss the peer fills the chunk from the source as `fill` describes.
    ///
    /// The first timeout is for the reply or the notice that a fill has started; `deadline` is for the whole request.
    /// Returns [`Fetched::Miss`] on a miss if `fill` is `None` or the peer's release cannot fill on request.
    ///
    /// # Errors
    /// As [`Peer::fetch`].
    pub async fn want(
        &self,
        epoch: RingEpoch,
        fetch: Fetch,
        fill: Option<Opaque<FILL_REQUEST_MAX>>,
        (hedge_after, deadline): (Duration, Duration),
    ) -> Result<Fetched, PeerError> {
        let (fill_sender, fill_started) = oneshot::channel();
        let (call, trace) = Call::current().map(|call| call.to_wire()).unwrap_or_default();
        let trace = Opaque::new(trace).unwrap_or_default();
        let fill = fill.map(|fill| (Want { fetch, how: fill, call, trace }, fill_sender));
        let hedged = async {
            let mut request = pin!(self.request(epoch, PartRequest { fetch, fill }));
            let fill_started = pin!(async {
                // The sender is dropped if the request went out without `fill`; no notice will arrive then.
                if fill_started.await.is_err() {
                    std::future::pending().await
                }
            });
            match timeout(hedge_after, select(request.as_mut(), fill_started)).await {
                Ok(Either::Left((result, _))) => result,
                Ok(Either::Right(_)) => request.await,
                Err(_) => Err(PeerError::Deadline),
            }
        };
        self.count_outcome(deadline, hedged).await
    }

    /// Runs a request for at most `deadline`, and counts its outcome.
    async fn count_outcome(
        &self,
        deadline: Duration,
        request: impl Future<Output = Result<Fetched, PeerError>>,
    ) -> Result<Fetched, PeerError> {
        let outcomes = &self.shared.metrics.asked;
        let mut guard = CancelCounter(Some(self.shared.metrics.as_ref()));
        let result = timeout(deadline, request).await.unwrap_or(Err(PeerError::Deadline));
        guard.0 = None;
        match &result {
            Ok(Fetched::Data { bytes, .. }) => {
                outcomes.data.increment(1);
                self.shared.metrics.asked_bytes.increment(bytes.len() as u64);
            }
            Ok(Fetched::Miss) => outcomes.miss.increment(1),
            Ok(Fetched::Stale(_)) => outcomes.stale.increment(1),
            Ok(Fetched::Busy) => outcomes.busy.increment(1),
            Ok(Fetched::Refused(_)) => outcomes.refused.increment(1),
            Err(PeerError::Down) => self.shared.metrics.asked_down.increment(1),
            Err(PeerError::Lost) => self.shared.metrics.asked_lost.increment(1),
            Err(PeerError::Deadline) => self.shared.metrics.asked_deadline.increment(1),
        }
        result
    }

    async fn request(&self, epoch: RingEpoch, part: PartRequest) -> Result<Fetched, PeerError> {
        self.shared.observe_epoch(epoch);
        let mut part = Some(part);
        loop {
            // The first of equal links is chosen, so that added ones fall out of use.
            let link = self.links.iter().rev().filter(|link| link.accepts_requests()).max_by_key(|link| link.score());
            let link = link.ok_or(PeerError::Down)?;
            if link.load() >= BUSY_REQUESTS && link.is_up() {
                self.add_connection();
            }
            let slot = link.acquire_slot().await;
            let (sender, receiver) = oneshot::channel();
            // The link may have gone down during the wait for a slot; try another.
            let Some(id) = link.request(epoch, &mut part, sender, slot) else { continue };
            // The guard cancels the request if this future is dropped, as it is at the deadline.
            let mut guard = CancelGuard::new(link, id);
            let result = receiver.await;
            guard.disarm();
            return result.unwrap_or(Err(PeerError::Lost));
        }
    }

    /// Closes all connections and waits for their tasks. Requests in flight and later requests fail.
    pub async fn close(&self) {
        self.shared.closed.cancel();
        let tasks = std::mem::take(&mut *self.tasks.lock());
        for task in tasks.into_iter().flatten() {
            if let Err(error) = task.await {
                tracing::error!(%error, "peer connection task failed; this is a bug");
            }
        }
    }
}

impl Drop for Peer {
    fn drop(&mut self) {
        self.shared.closed.cancel();
    }
}

impl std::fmt::Debug for Peer {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (node, address) = (self.node(), self.address());
        formatter.debug_struct("Peer").field("node", &node).field("address", &address).finish_non_exhaustive()
    }
}

/// Counts a request that was dropped before it ended.
struct CancelCounter<'a>(Option<&'a PeerMetrics>);

impl Drop for CancelCounter<'_> {
    fn drop(&mut self) {
        if let Some(metrics) = self.0 {
            metrics.asked.cancelled.increment(1);
        }
    }
}
