//! Cache handoff: a draining node passes its chunks in RAM, which are the hot ones, to their new stripe owners.
//!
//! The handoff is best effort and never prevents a shutdown. A chunk that is not transferred in time is fetched from
//! the source when it is needed. A late transfer is harmless, because the content of a chunk key never changes.

use std::{collections::HashMap, sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use forebay_cluster::{
    control::{Answerer, MESSAGE_MAX, Topic},
    form::{decode, encode},
    life::Cluster,
    peers::Peers,
};
use forebay_coherence::coherence::{Coherence, Route};
use forebay_meta::state::{FileKey, NodeId};
use forebay_store::{Cache, ChunkKey, Held, Placement};
use futures_util::{StreamExt as _, future::join_all};
use serde::{Deserialize, Serialize};

use crate::CHUNK;
use crate::ChunkPeers;
use crate::PeerFetch;

/// Chunks per message. A batch is some tens of megabytes, so little is lost if the node runs out of time during one.
const BATCH: usize = 64;
/// The number of chunks that the receiver fetches concurrently.
const AT_ONCE: usize = 4;
/// The timeout for one batch.
const WITHIN: Duration = Duration::from_secs(10);

/// A chunk's file key, version ID, index, length and expiry time.
type Chunk = (u128, u64, u32, u32, Option<u64>);

/// A batch of offered chunks, with the ring epoch that assigns them to the receiver.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Left {
    epoch: u64,
    chunks: Vec<Chunk>,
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

    async fn take(&self, from: NodeId, (file, version, index, length, expires): Chunk) {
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
impl Answerer for HandoffReceiver {
    async fn answer(&self, from: NodeId, message: Bytes) -> Option<Bytes> {
        let Left { epoch, chunks } = decode(&message, MESSAGE_MAX)?;
        if chunks.len() > BATCH {
            return None;
        }
        self.coherence.wait_for_ring(epoch).await;
        futures_util::stream::iter(chunks).for_each_concurrent(AT_ONCE, |chunk| self.take(from, chunk)).await;
        Some(Bytes::new())
    }
}

/// Offers the chunks in RAM to their new stripe owners, and returns how many were in acknowledged batches. Call it
/// after this node has left the ring.
pub async fn hand_off(cluster: &Cluster, coherence: &Coherence, cache: &Cache) -> usize {
    let mut heirs: HashMap<NodeId, Vec<Held>> = HashMap::new();
    for held in cache.in_ram() {
        let offset = u64::from(held.key.index) * CHUNK;
        if let Route::At(node) = coherence.data_route(FileKey::of_digest(held.key.file), offset) {
            heirs.entry(node).or_default().push(held);
        }
    }
    let epoch = coherence.epoch();
    join_all(heirs.into_iter().map(|(node, chunks)| leave_to(cluster, epoch, node, chunks))).await.into_iter().sum()
}

async fn leave_to(cluster: &Cluster, epoch: u64, node: NodeId, chunks: Vec<Held>) -> usize {
    let mut taken = 0;
    for batch in chunks.chunks(BATCH) {
        let told = |held: &Held| (held.key.file, held.key.version, held.key.index, held.length, held.expires);
        let message = encode(&Left { epoch, chunks: batch.iter().map(told).collect() });
        if let Err(error) = cluster.control.call(node, Topic::Chunks, message, WITHIN).await {
            tracing::info!(node = node.0, %error, "cache handoff to peer failed; skipping its remaining chunks");
            break;
        }
        taken += batch.len();
    }
    taken
}
