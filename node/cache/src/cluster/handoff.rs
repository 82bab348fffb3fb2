//! Cache handoff: a draining node passes its chunks in RAM, which are the hot ones, to their new stripe owners.
//!
//! The handoff is best effort and never prevents a shutdown. A chunk that is not transferred in time is fetched from
//! the source when it is needed. A late transfer is harmless, because the content of a chunk key never changes.

use std::{collections::HashMap, sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use forebay_cluster::{
    control::{Handler, Topic},
    membership::Cluster,
    rpc::{self, Empty, Postcard, Rpc, Service},
};
use forebay_coherence::coherence::{Coherence, Route};
use forebay_meta::state::{FileKey, NodeId};
use forebay_store::{Cache, ChunkKey, Placement, ResidentChunk};
use futures_util::{StreamExt as _, future::join_all};
use serde::{Deserialize, Serialize};

use crate::ChunkPeers;
use crate::PeerFetch;

/// Chunks per message. A batch is some tens of megabytes, so little is lost if the node runs out of time during one.
const BATCH_CHUNKS: usize = 64;
/// The number of chunks that the receiver fetches concurrently.
const CONCURRENT_FETCHES: usize = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct OfferedChunk {
    file: u128,
    version: u64,
    index: u32,
    length: u32,
    expires: Option<u64>,
}

impl OfferedChunk {
    fn of(chunk: &ResidentChunk) -> Self {
        let ChunkKey { file, version, index } = chunk.key;
        Self { file, version, index, length: chunk.length, expires: chunk.expires }
    }
}

/// A batch of offered chunks, with the ring epoch that assigns them to the receiver.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Offer {
    epoch: u64,
    chunks: Vec<OfferedChunk>,
}

impl Rpc for Offer {
    const TOPIC: Topic = Topic::Chunks;
    /// The receiver responds after it has fetched the whole batch.
    const TIMEOUT: Duration = Duration::from_secs(10);
    type Response = ();
    type RequestEncoding = Postcard;
    type ResponseEncoding = Empty;
}

/// Fetches the chunks that draining nodes offer.
pub struct HandoffReceiver {
    cache: Arc<Cache>,
    peers: Arc<dyn ChunkPeers>,
    coherence: Arc<Coherence>,
}

impl HandoffReceiver {
    /// Registers a receiver on this node.
    pub fn begin(cluster: &Cluster, coherence: Arc<Coherence>, cache: Arc<Cache>) {
        Self::begin_with(cluster, cluster.peers.clone(), coherence, cache);
    }

    /// As [`HandoffReceiver::begin`], with another transport for chunks. Not part of the stable interface.
    pub fn begin_with(cluster: &Cluster, peers: Arc<dyn ChunkPeers>, coherence: Arc<Coherence>, cache: Arc<Cache>) {
        cluster.register_service(Arc::new(Self { cache, peers, coherence }));
    }

    async fn fetch_chunk(&self, from: NodeId, chunk: OfferedChunk) {
        let OfferedChunk { file, version, index, length, expires } = chunk;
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
impl Service<Offer> for HandoffReceiver {
    async fn handle(&self, from: NodeId, offer: Offer) -> Option<()> {
        let Offer { epoch, chunks } = offer;
        if chunks.len() > BATCH_CHUNKS {
            return None;
        }
        self.coherence.wait_for_ring(epoch).await;
        futures_util::stream::iter(chunks)
            .for_each_concurrent(CONCURRENT_FETCHES, |chunk| self.fetch_chunk(from, chunk))
            .await;
        Some(())
    }
}

/// Part of the public interface of release 0.1.0.
#[async_trait]
impl Handler for HandoffReceiver {
    async fn answer(&self, from: NodeId, message: Bytes) -> Option<Bytes> {
        rpc::dispatch::<Offer, Self>(self, from, message).await
    }
}

/// Offers the chunks in RAM to their new stripe owners, and returns how many were in acknowledged batches. Call it
/// after this node has left the ring.
pub async fn hand_off(cluster: &Cluster, coherence: &Coherence, cache: &Cache) -> usize {
    let mut by_owner: HashMap<NodeId, Vec<ResidentChunk>> = HashMap::new();
    for chunk in cache.in_ram() {
        let offset = super::layout::chunk_offset(chunk.key.index);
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
        let offer = Offer { epoch, chunks: batch.iter().map(OfferedChunk::of).collect() };
        if let Err(error) = rpc::call(&*cluster.control, node, &offer).await {
            tracing::info!(node = node.0, %error, "cache handoff to peer failed; skipping its remaining chunks");
            break;
        }
        acked += batch.len();
    }
    acked
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offer_bytes_are_stable() {
        let chunk = OfferedChunk { file: 3, version: 4, index: 5, length: 6, expires: Some(7) };
        let bytes = forebay_cluster::codec::encode(&Offer { epoch: 2, chunks: vec![chunk] });
        assert_eq!(bytes.to_vec(), [1_u8, 2, 1, 3, 4, 5, 6, 1, 7]);
    }
}
