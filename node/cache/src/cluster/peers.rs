//! [`ChunkPeers`] over the peer streams.

use std::{ops::Range, time::Duration};

use async_trait::async_trait;
use forebay_cluster::{
    chunks::{Fetched, PeerError},
    peers::Peers,
};
use forebay_meta::state::NodeId;
use forebay_proto::{
    cluster::{
        FileKey, RingEpoch, Version,
        frame::{ChunkRange, Fetch, Priority},
    },
    xdr::Opaque,
};
use forebay_store::ChunkKey;
use forebay_telemetry::trace;

use crate::{ChunkPeers, ChunkRequest, PeerFetch};

/// The timeout for fetching a chunk from a peer.
const FETCH_TIMEOUT: Duration = Duration::from_secs(10);

/// The same for a chunk that the peer has promised to fill from the source, which may be very slow. A peer that dies
/// meanwhile is detected by the connection's pings.
const FILL_TIMEOUT: Duration = Duration::from_secs(600);

/// The request for a whole chunk of `length` bytes.
fn whole_chunk(key: ChunkKey, length: u64, is_readahead: bool) -> Option<Fetch> {
    Some(Fetch {
        file: FileKey::from_u128(key.file)?,
        version: Version::from_id(key.version),
        chunk: key.index,
        range: ChunkRange::new(0, u32::try_from(length).ok()?)?,
        priority: if is_readahead { Priority::ReadAhead } else { Priority::Reader },
    })
}

fn to_peer_fetch(fetched: Result<Fetched, PeerError>) -> PeerFetch {
    match fetched {
        Ok(Fetched::Data { bytes, .. }) => PeerFetch::Here(bytes),
        Ok(Fetched::Miss) => PeerFetch::Miss,
        Ok(Fetched::Stale(_)) => PeerFetch::Elsewhere,
        Err(PeerError::Deadline) => PeerFetch::Late,
        Ok(Fetched::Busy | Fetched::Refused(_)) | Err(_) => PeerFetch::Gone,
    }
}

async fn send(peers: &Peers, to: NodeId, epoch: u64, fetch: Option<Fetch>) -> PeerFetch {
    let (Some(peer), Some(fetch)) = (peers.peer(to), fetch) else { return PeerFetch::Gone };
    to_peer_fetch(trace::client_span("fetch chunk", to.0, peer.fetch(RingEpoch(epoch), fetch, FETCH_TIMEOUT)).await)
}

#[async_trait]
impl ChunkPeers for Peers {
    async fn fetch(&self, from: NodeId, epoch: u64, key: ChunkKey, length: u64, is_readahead: bool) -> PeerFetch {
        send(self, from, epoch, whole_chunk(key, length, is_readahead)).await
    }

    async fn want(&self, from: NodeId, epoch: u64, request: ChunkRequest) -> PeerFetch {
        let ChunkRequest { key, length, ahead: is_readahead, how: fill_request, patience: hedge_after } = request;
        let (Some(peer), Some(fetch)) = (self.peer(from), whole_chunk(key, length, is_readahead)) else {
            return PeerFetch::Gone;
        };
        // If `how` is too long, as for a user with thousands of groups, it is omitted and the caller requests the fill
        // separately.
        let fetched = peer.want(RingEpoch(epoch), fetch, Opaque::new(fill_request), (hedge_after, FILL_TIMEOUT));
        to_peer_fetch(trace::client_span("fetch chunk", from.0, fetched).await)
    }

    async fn fetch_offered(&self, from: NodeId, epoch: u64, key: ChunkKey, length: u64) -> PeerFetch {
        let fetch = whole_chunk(key, length, true).map(|fetch| Fetch { priority: Priority::Background, ..fetch });
        send(self, from, epoch, fetch).await
    }

    async fn fetch_part(&self, from: NodeId, epoch: u64, key: ChunkKey, range: Range<u32>) -> PeerFetch {
        let range = ChunkRange::new(range.start, range.end - range.start);
        let fetch = whole_chunk(key, 1, false).zip(range).map(|(fetch, range)| Fetch { range, ..fetch });
        send(self, from, epoch, fetch).await
    }

    fn usual_time(&self, node: NodeId) -> Option<Duration> {
        self.peer(node)?.hedge_after()
    }
}
