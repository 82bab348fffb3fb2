//! The interface through which chunks are fetched from peers.

use std::{ops::Range, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use forebay_meta::state::NodeId;
use forebay_store::ChunkKey;

/// A read is hedged to the source after this multiple of the peer's 95th-percentile latency, within the bounds below.
/// Hedging sooner would fetch data twice whenever nodes are busy.
const HEDGE_FACTOR: u32 = 4;
const HEDGE_MIN: Duration = Duration::from_millis(250);
const HEDGE_MAX: Duration = Duration::from_secs(2);

/// The result of requesting a chunk from a peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PeerFetch {
    Here(Bytes),
    Miss,
    /// The peer is unreachable or cannot provide the chunk.
    Gone,
    /// The peer did not respond in time.
    Late,
    /// Another node owns the chunk, in a ring that this node has not seen yet.
    Elsewhere,
}

/// A request for a chunk that the stripe owner may have to fill first.
#[derive(Clone, Debug)]
pub struct ChunkRequest {
    pub key: ChunkKey,
    /// The expected length in bytes.
    pub length: u64,
    /// The request is read-ahead, so no client is waiting yet.
    pub ahead: bool,
    /// What the owner needs for a fill: an encoded `FileRequest::Pull` with its export.
    pub how: Bytes,
    /// How long to wait for either the chunk or the notice that a fill has begun.
    pub patience: Duration,
}

/// The transport for fetching chunks from peers.
#[async_trait]
pub trait ChunkPeers: Send + Sync + 'static {
    /// Fetches a chunk of `length` bytes from a peer's cache.
    async fn fetch(&self, from: NodeId, epoch: u64, key: ChunkKey, length: u64, is_readahead: bool) -> PeerFetch;

    /// As [`ChunkPeers::fetch`], but on a miss the peer fills the chunk from the source. `Miss` means that it cannot do
    /// so in this request.
    async fn want(&self, from: NodeId, epoch: u64, request: ChunkRequest) -> PeerFetch {
        let ChunkRequest { key, length, ahead: is_readahead, patience: timeout, .. } = request;
        let fetched = self.fetch(from, epoch, key, length, is_readahead);
        forebay_percore::time::timeout(timeout, fetched).await.unwrap_or(PeerFetch::Late)
    }

    /// Fetches a chunk that a peer has offered, at the lowest priority and without counting as a use there.
    async fn fetch_offered(&self, from: NodeId, epoch: u64, key: ChunkKey, length: u64) -> PeerFetch {
        self.fetch(from, epoch, key, length, true).await
    }

    /// Fetches a range of a chunk from a peer's cache, if the transport can.
    async fn fetch_part(&self, _from: NodeId, _epoch: u64, _key: ChunkKey, _range: Range<u32>) -> PeerFetch {
        PeerFetch::Miss
    }

    /// A peer's 95th-percentile latency, if there are enough samples.
    fn usual_time(&self, node: NodeId) -> Option<Duration>;
}

pub(super) fn hedge_after(peers: &dyn ChunkPeers, node: NodeId) -> Duration {
    peers.usual_time(node).unwrap_or(HEDGE_MAX).saturating_mul(HEDGE_FACTOR).clamp(HEDGE_MIN, HEDGE_MAX)
}
