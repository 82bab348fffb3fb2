//! Cache handoff: a draining node passes its chunks in RAM, which are the hot ones, to their new stripe owners.
//!
//! The handoff is best effort and never prevents a shutdown. A chunk that is not transferred in time is fetched from
//! the source when it is needed. A late transfer is harmless, because the content of a chunk key never changes.

use std::{collections::HashMap, sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use forebay_cluster::{
    codec::{decode, encode},
    control::{Handler, MESSAGE_MAX, Topic},
    membership::Cluster,
    peers::Peers,
};
use forebay_coherence::coherence::{Coherence, Route};
use forebay_meta::state::{FileKey, NodeId};
use forebay_store::{Cache, ChunkKey, Placement, ResidentChunk};
use futures_util::{StreamExt as _, future::join_all};
use serde::{Deserialize, Serialize};

use crate::CHUNK;
use crate::ChunkPeers;
use crate::PeerFetch;

/// Chunks per message. A batch is some tens of megabytes, so little is lost if the node runs out of time during one.
const BATCH_CHUNKS: usize = 64;
/// The number of chunks that the receiver fetches concurrently.
const CONCURRENT_FETCHES: usize = 4;
/// The timeout for one batch.
const BATCH_TIMEOUT: Duration = Duration::from_secs(10);

/// A chunk's file key, version ID, index, length and expiry time.
type OfferedChunk = (u128, u64, u32, u32, Option<u64>);

/// A batch of offered chunks, with the ring epoch that assigns them to the receiver.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Offer {
    epoch: u64,
    chunks: Vec<OfferedChunk>,
}

/// Fetches the chunks that draining nodes offer.
pub struct HandoffReceiver {
    cache: Arc<Cache>,
    peers: Arc<Peers>,
    coherence: Arc<Coherence>,
}

impl HandoffReceiver {
    /// Registers a receiver on this node.
    pub fn begin(cluster: &Cluster, coherence: Arc<Coherence>, cache: Arc<Cache>) {
        let peers = cluster.peers.clone();
        cluster.register(Topic::Chunks, Arc::new(Self { cache, peers, coherence }));
    }

    async fn fetch_chunk(&self, from: NodeId, (file, version, index, length, expires): OfferedChunk) {
        let key = ChunkKey { file, version, index };
        if self.cache.contains(&key).is_some() {
            return;
        }
        let fetched = self.peers.fetch(from, self.coherence.epoch(), key, length.into(), true).await;
        if let PeerFetch::Here(bytes) = fetched
            && bytes.len() == length as usize
        {
            // The chunk is cached in RAM only, as on the sender. Only a pinned insert can fail.
            let _ = self.cache.insert(key, bytes, Placement { expires, ..Placement::default() }).await;
        }
    }
}

#[async_trait]
impl Handler for HandoffReceiver {
    async fn answer(&self, from: NodeId, message: Bytes) -> Option<Bytes> {
        let Offer { epoch, chunks } = decode(&message, MESSAGE_MAX)?;
        if chunks.len() > BATCH_CHUNKS {
            return None;
        }
        self.coherence.wait_for_ring(epoch).await;
        futures_util::stream::iter(chunks)
            .for_each_concurrent(CONCURRENT_FETCHES, |chunk| self.fetch_chunk(from, chunk))
            .await;
        Some(Bytes::new())
    }
}

/// Offers the chunks in RAM to their new stripe owners, and returns how many were in acknowledged batches. Call it
/// after this node has left the ring.
pub async fn hand_off(cluster: &Cluster, coherence: &Coherence, cache: &Cache) -> usize {
    let mut by_owner: HashMap<NodeId, Vec<ResidentChunk>> = HashMap::new();
    for chunk in cache.in_ram() {
        let offset = u64::from(chunk.key.index) * CHUNK;
        if let Route::At(node) = coherence.data_route(FileKey::of_digest(chunk.key.file), offset) {
            by_owner.entry(node).or_default().push(chunk);
        }
    }
    let epoch = coherence.epoch();
    join_all(by_owner.into_iter().map(|(node, chunks)| offer_to(cluster, epoch, node, chunks))).await.into_iter().sum()
}

async fn offer_to(cluster: &Cluster, epoch: u64, node: NodeId, chunks: Vec<ResidentChunk>) -> usize {
    let mut acked = 0;
    for batch in chunks.chunks(BATCH_CHUNKS) {
        let describe =
            |chunk: &ResidentChunk| (chunk.key.file, chunk.key.version, chunk.key.index, chunk.length, chunk.expires);
        let message = encode(&Offer { epoch, chunks: batch.iter().map(describe).collect() });
        if let Err(error) = cluster.control.call(node, Topic::Chunks, message, BATCH_TIMEOUT).await {
            tracing::info!(node = node.0, %error, "cache handoff to peer failed; skipping its remaining chunks");
            break;
        }
        acked += batch.len();
    }
    acked
}
