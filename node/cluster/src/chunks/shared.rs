//! Options, results and shared state of the chunk client.

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use forebay_proto::cluster::{NodeId, RingEpoch, frame::Refusal};
use tokio_util::sync::CancellationToken;

use super::{
    latency::Latency,
    metrics::{PeerGauges, PeerMetrics},
};
use crate::identity::PeerIdentity;

/// Connection options for a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerOptions {
    /// Connections, 1 to [`super::client::CONNECTIONS_MAX`].
    pub connections: usize,
    /// A connection with requests in flight is pinged after this much silence; an idle one after ten times as much.
    pub ping_after: Duration,
    /// A connection is closed if it stays silent for this long after a ping.
    pub dead_after: Duration,
    /// Initial and maximum reconnect backoff. Jitter shortens each delay by up to half.
    pub pauses: (Duration, Duration),
}

impl Default for PeerOptions {
    fn default() -> Self {
        Self {
            connections: 2,
            ping_after: Duration::from_millis(500),
            dead_after: Duration::from_millis(1_500),
            pauses: (Duration::from_millis(50), Duration::from_secs(2)),
        }
    }
}

/// A peer's reply to a chunk request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fetched {
    /// The requested bytes, or fewer at the end of the file.
    Data {
        /// The data, starting at the first byte of the requested range, in its own allocation.
        bytes: Bytes,
        /// Whether the data reaches the end of the file.
        eof: bool,
    },
    Miss,
    /// The request's ring epoch is out of date. Holds the peer's current epoch.
    Stale(RingEpoch),
    /// The peer is overloaded.
    Busy,
    /// The peer refuses to serve this request.
    Refused(Refusal),
}

/// Why a request to a peer got no reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PeerError {
    /// No connection is up and the last attempt failed. Nothing was sent.
    #[error("the peer is down")]
    Down,
    /// The connection broke while the request was in flight.
    #[error("the connection to the peer was lost")]
    Lost,
    #[error("the request to the peer timed out")]
    Deadline,
}

/// What a peer's connections share.
pub(super) struct PeerShared {
    pub(super) identity: PeerIdentity,
    pub(super) node: NodeId,
    pub(super) address: SocketAddr,
    pub(super) options: PeerOptions,
    pub(super) metrics: Arc<PeerMetrics>,
    pub(super) gauges: PeerGauges,
    pub(super) latency: Latency,
    /// The highest ring epoch seen in messages to or from the peer.
    pub(super) epoch: AtomicU64,
    pub(super) closed: CancellationToken,
}

impl PeerShared {
    pub(super) fn epoch(&self) -> RingEpoch {
        RingEpoch(self.epoch.load(Ordering::Relaxed))
    }

    pub(super) fn observe_epoch(&self, epoch: RingEpoch) {
        self.epoch.fetch_max(epoch.0, Ordering::Relaxed);
    }
}
