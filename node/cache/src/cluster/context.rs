//! What the cache of a cluster's node needs from the other nodes.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use forebay_coherence::coherence::Coherence;
use forebay_meta::state::NodeId;
use forebay_store::ChunkKey;

use super::{
    search::Search,
    source::ClusterSource,
    transport::{ChunkPeers, hedge_after},
};

/// The number of chunks for which a recent fetch from a peer is recorded.
const RECENT_SLOTS: usize = 32 << 10;

/// The access of a [`CachedSource`] to the rest of its cluster.
#[derive(Clone)]
pub struct ClusterContext {
    /// The source, with requests routed through file owners.
    pub source: Arc<ClusterSource>,
    pub chunks: Arc<dyn ChunkPeers>,

    /// Hashes of chunks that were recently fetched from peers. A chunk that is fetched again is also cached on NVMe.
    recent: Arc<[AtomicU64]>,
}

impl ClusterContext {
    /// `direct` is the export's connection to its source.
    pub fn new(
        name: (&str, &str),
        direct: Arc<dyn forebay_vfs::remote::RemoteSource>,
        coherence: Arc<Coherence>,
        chunks: Arc<dyn ChunkPeers>,
        cache: Arc<forebay_store::Cache>,
    ) -> Self {
        let search = Search::new(coherence.clone(), chunks.clone(), cache);
        let recent = (0..RECENT_SLOTS).map(|_| AtomicU64::new(0)).collect();
        Self { source: ClusterSource::new(direct, coherence, name, search), chunks, recent }
    }

    pub fn coherence(&self) -> &Arc<Coherence> {
        self.source.coherence()
    }

    pub(crate) fn hedge_after(&self, node: NodeId) -> Duration {
        hedge_after(&*self.chunks, node)
    }

    /// Records that a chunk came from a peer, and returns whether it did so recently before.
    pub(crate) fn record_peer_fetch(&self, key: &ChunkKey) -> bool {
        let mut bytes = [0_u8; 28];
        bytes[..16].copy_from_slice(&key.file.to_be_bytes());
        bytes[16..24].copy_from_slice(&key.version.to_be_bytes());
        bytes[24..].copy_from_slice(&key.index.to_be_bytes());
        let hash = xxhash_rust::xxh3::xxh3_64(&bytes).max(1);
        let slot = &self.recent[(hash % RECENT_SLOTS as u64) as usize];
        slot.swap(hash, Ordering::Relaxed) == hash
    }
}
