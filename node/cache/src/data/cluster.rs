//! Chunk fetches in a cluster. The stripe owner fills a chunk from the source, and other nodes fetch it from there.
//!
//! This module decides which node to ask, how long to wait, and where to cache the result. [`crate::ChunkPeers`] is the
//! transport. No validation is needed here, because a chunk's key contains a version ID whose content never changes.
//!
//! Invariant: while the stripe owner is reachable and responsive, only it reads from the source. Otherwise it is
//! bypassed.

use std::sync::Arc;

use bytes::Bytes;
use forebay_coherence::{
    coherence::Route,
    messages::{Answer, Message, Question},
};
use forebay_meta::state::{FileKey, NodeId};
use forebay_store::ChunkKey;
use forebay_telemetry::{metrics::Count, trace};
use forebay_vfs::{
    FileAttributes, ObjectId, SourceError,
    remote::{Purpose, RequestContext},
};
use futures_util::{FutureExt, future::BoxFuture};

use super::{ChunkTarget, DataCache, ToCache, chunk_length, fetch_permit::FetchPermit};
use crate::{CHUNK, CachedFile, ChunkRequest, ClusterContext, PeerFetch, cluster::context::Pulled, policy::version_of};

/// The maximum number of attempts to find the stripe owner while a new ring propagates.
const TRIES: usize = 20;
/// The result of a request to a stripe owner.
#[derive(Clone, Debug)]
enum Far {
    Here(Bytes),
    /// Another node owns the chunk, in a ring that this node has not seen yet.
    Elsewhere,
    /// The caller must fall back to the source.
    Gone,
}

/// Why a fill for a peer failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NotPulled {
    /// This node is not the stripe owner.
    Elsewhere,
    Failed(SourceError),
}

/// A chunk for its stripe owner to fill.
#[derive(Clone, Debug)]
pub(crate) struct WantedChunk {
    pub(crate) id: ObjectId,
    pub(crate) key: ChunkKey,
    /// The file's attributes in the requested version.
    pub(crate) attributes: FileAttributes,
    /// No later version has the same attributes.
    pub(crate) is_stable: bool,
}

impl WantedChunk {
    /// The expected length in bytes.
    fn length(&self) -> u64 {
        chunk_length(self.attributes.size, u64::from(self.key.index))
    }
}

impl DataCache {
    /// Fetches a chunk for a client of this node. Returns the data and what the caller should cache, if anything.
    pub(crate) async fn fetch_shared(
        self: &Arc<Self>,
        sharing: &ClusterContext,
        by: &RequestContext,
        file: &CachedFile,
        target: ChunkTarget,
    ) -> (Result<Bytes, SourceError>, Option<ToCache>) {
        let (attributes, is_stable) = {
            let state = file.state();
            (state.attributes.clone(), state.version.is_stable())
        };
        let wanted = WantedChunk { id: file.id(), key: target.key, attributes, is_stable };
        if version_of(&wanted.attributes) != target.version {
            // The file has changed meanwhile, so the data must not be cached.
            let count = u32::try_from(target.length).unwrap_or(0);
            return (self.read_once(by, file, target.offset(), count).await, None);
        }
        for _ in 0..TRIES {
            let Route::At(node) = sharing.coherence().data_route(file.cluster_key(), target.offset()) else {
                return self.pull_here(sharing, by, file, wanted).await;
            };
            match self.fetch_far(sharing, by, &wanted, node).await {
                Far::Here(bytes) => {
                    self.context.counters.peer_bytes.increment(bytes.len() as u64);
                    let durable = is_stable && sharing.comes_again(&target.key);
                    let placement = self.placement(durable);
                    return (Ok(bytes.clone()), Some(ToCache { key: target.key, bytes, placement }));
                }
                Far::Elsewhere => sharing.coherence().wait_a_little().await,
                Far::Gone => break,
            }
        }
        self.fetch_direct(sharing, by, file, &wanted).await
    }

    /// As [`DataCache::fetch_shared`], when no other node is the stripe owner.
    async fn pull_here(
        self: &Arc<Self>,
        sharing: &ClusterContext,
        by: &RequestContext,
        file: &CachedFile,
        wanted: WantedChunk,
    ) -> (Result<Bytes, SourceError>, Option<ToCache>) {
        let (pulled, joined) = self.pull(sharing, by, wanted.clone(), None).await;
        match pulled {
            // The joined fill may have been refused as read-ahead, or denied to another user.
            Err(error) if joined && error != SourceError::Stale => self.fetch_direct(sharing, by, file, &wanted).await,
            Ok(pulled) => (Ok(pulled.bytes), None),
            Err(error) => (Err(self.attributes.mark_if_stale(file, error)), None),
        }
    }

    /// Bypasses the stripe owner for a waiting client. The chunk is cached in RAM, where a retry finds it.
    async fn fetch_direct(
        &self,
        sharing: &ClusterContext,
        by: &RequestContext,
        file: &CachedFile,
        wanted: &WantedChunk,
    ) -> (Result<Bytes, SourceError>, Option<ToCache>) {
        if by.purpose == Purpose::Ahead {
            return (Err(SourceError::Unavailable), None);
        }
        match self.fetch_wanted(sharing, by, wanted).await {
            Ok(Pulled { bytes, matches }) => {
                self.context.counters.source_bytes.increment(bytes.len() as u64);
                let entry = || ToCache { key: wanted.key, bytes: bytes.clone(), placement: self.placement(false) };
                let to_cache = (matches && !bytes.is_empty()).then(entry);
                (Ok(bytes), to_cache)
            }
            Err(error) => (Err(self.attributes.mark_if_stale(file, error)), None),
        }
    }

    /// Reads a chunk from the source.
    async fn fetch_wanted(
        &self,
        sharing: &ClusterContext,
        by: &RequestContext,
        wanted: &WantedChunk,
    ) -> Result<Pulled, SourceError> {
        let (offset, length) = (u64::from(wanted.key.index) * CHUNK, wanted.length());
        let count = u32::try_from(length).unwrap_or(0);
        let read = sharing.source.fetch_version(by, (&wanted.id, &wanted.attributes), offset, count).await?;
        self.atimes.note(wanted.key.file);
        let bytes = read.data.bytes;
        let matches = version_of(&read.attributes) == version_of(&wanted.attributes) && bytes.len() as u64 == length;
        Ok(Pulled { bytes, matches })
    }

    /// Fetches a chunk from a peer's cache. A late or incomplete reply counts as `Gone`.
    async fn fetch_from(&self, sharing: &ClusterContext, node: NodeId, wanted: &WantedChunk, ahead: bool) -> PeerFetch {
        let (length, epoch) = (wanted.length(), sharing.coherence().epoch());
        let fetched = sharing.chunks.fetch(node, epoch, wanted.key, length, ahead);
        let fetched = tokio::time::timeout(sharing.hedge_after(node), fetched).await;
        self.as_wanted(wanted, fetched.unwrap_or(PeerFetch::Late))
    }

    /// Maps a late reply, or one of the wrong length, to `Gone`.
    fn as_wanted(&self, wanted: &WantedChunk, fetched: PeerFetch) -> PeerFetch {
        match fetched {
            PeerFetch::Here(bytes) if bytes.len() as u64 != wanted.length() => PeerFetch::Gone,
            PeerFetch::Late => {
                self.context.counters.hedged.increment(1);
                PeerFetch::Gone
            }
            fetched => fetched,
        }
    }

    /// Fetches a chunk from its stripe owner, which fills it if necessary.
    async fn fetch_far(
        self: &Arc<Self>,
        sharing: &ClusterContext,
        by: &RequestContext,
        wanted: &WantedChunk,
        node: NodeId,
    ) -> Far {
        let ahead = by.purpose == Purpose::Ahead;
        let question = || Question::Pull {
            user: by.user.clone(),
            object: wanted.id,
            attributes: Box::new(wanted.attributes.clone()),
            content: wanted.key.version,
            is_stable: wanted.is_stable,
            index: wanted.key.index,
        };
        let (epoch, export) = (sharing.coherence().epoch(), sharing.source.name().to_owned());
        let request = ChunkRequest {
            key: wanted.key,
            length: wanted.length(),
            ahead,
            how: Message::Of { export, epoch, question: Box::new(question()) }.encode(),
            patience: sharing.hedge_after(node),
        };
        let fetched = sharing.chunks.want(node, epoch, request).await;
        match self.as_wanted(wanted, fetched) {
            PeerFetch::Here(bytes) => return Far::Here(bytes),
            PeerFetch::Elsewhere => return Far::Elsewhere,
            PeerFetch::Gone | PeerFetch::Late => return Far::Gone,
            PeerFetch::Miss => {}
        }
        // The peer runs an earlier release, or the fill request did not fit in the frame. Request the fill separately.
        match sharing.coherence().question(node, sharing.source.name(), question()).await {
            Ok(Answer::Pulled(true)) => match self.fetch_from(sharing, node, wanted, ahead).await {
                PeerFetch::Here(bytes) => Far::Here(bytes),
                _ => Far::Gone,
            },
            Ok(Answer::Refused(_)) => Far::Elsewhere,
            _ => Far::Gone,
        }
    }

    /// Fills a chunk that this node owns, from a former owner or else from the source. Returns `true` if it joined a
    /// fill in flight. `held` is released once the chunk is cached.
    async fn pull(
        self: &Arc<Self>,
        sharing: &ClusterContext,
        by: &RequestContext,
        wanted: WantedChunk,
        mut held: Option<FetchPermit>,
    ) -> (Result<Pulled, SourceError>, bool) {
        let (pull, leader) = sharing.pulls.join(wanted.key);
        let Some(mut leader) = leader else { return (pull.await, true) };
        let (source, sharing, by, for_peer) = (self.clone(), sharing.clone(), by.clone(), held.is_some());
        tokio::spawn(trace::carry(async move {
            let pull = source.pull_now(&sharing, &by, &wanted, for_peer);
            let (pulled, to_cache) = match &mut held {
                Some(permit) => permit.during(pull).await,
                None => pull.await,
            };
            leader.publish(pulled);
            if let Some((bytes, durable)) = to_cache {
                if let Some(permit) = &mut held {
                    permit.reacquire().await;
                }
                source.insert_chunk(wanted.key, bytes, source.placement(durable)).await;
            }
            drop((leader, held));
        }));
        (pull.await, false)
    }

    async fn pull_now(
        self: &Arc<Self>,
        sharing: &ClusterContext,
        by: &RequestContext,
        wanted: &WantedChunk,
        for_peer: bool,
    ) -> (Result<Pulled, SourceError>, Option<(Bytes, bool)>) {
        let count = |counter: &Count, bytes: &Bytes| {
            counter.increment(bytes.len() as u64);
            if for_peer {
                self.context.counters.passed_bytes.increment(bytes.len() as u64);
            }
        };
        // Another fill may have completed since the caller's cache miss.
        if let Some((bytes, _)) = self.cache.get(&wanted.key).await {
            return (Ok(Pulled { bytes, matches: true }), None);
        }
        let offset = u64::from(wanted.key.index) * CHUNK;
        let key = FileKey::of_digest(wanted.key.file);
        let former = if wanted.is_stable { sharing.coherence().former_data_owners(key, offset) } else { Vec::new() };
        for node in former {
            if let PeerFetch::Here(bytes) = self.fetch_from(sharing, node, wanted, false).await {
                count(&self.context.counters.peer_bytes, &bytes);
                return (Ok(Pulled { bytes: bytes.clone(), matches: true }), Some((bytes, true)));
            }
        }
        let Pulled { bytes, matches } = match self.fetch_wanted(sharing, by, wanted).await {
            Ok(pulled) => pulled,
            Err(error) => return (Err(error), None),
        };
        count(&self.context.counters.source_bytes, &bytes);
        let kept = (matches && !bytes.is_empty()).then(|| (bytes.clone(), wanted.is_stable));
        (Ok(Pulled { bytes, matches }), kept)
    }

    /// Fills a chunk for a peer that uses ring epoch `epoch`. Waits for that ring first, because nodes with different
    /// rings would both fill the chunk. Returns `None` if the source has another version.
    pub(crate) async fn pull_for_peer(
        self: &Arc<Self>,
        by: &RequestContext,
        epoch: u64,
        wanted: WantedChunk,
    ) -> Result<Option<Bytes>, NotPulled> {
        let Some(sharing) = &self.context.cluster else { return Err(NotPulled::Failed(SourceError::BadHandle)) };
        let key = wanted.key;
        let coherence = sharing.coherence();
        coherence.wait_for_ring(epoch).await;
        let route = coherence.data_route(FileKey::of_digest(key.file), u64::from(key.index) * CHUNK);
        if matches!(route, Route::At(_)) && coherence.epoch() > epoch && self.cache.contains(&key).is_none() {
            return Err(NotPulled::Elsewhere);
        }
        let permit = Some(FetchPermit::acquire(&self.for_peers).await);
        // If a joined fill fails for another user, the peer falls back to the source with its own user's credentials.
        let pulled = self.pull(sharing, by, wanted, permit).await.0.map_err(NotPulled::Failed)?;
        Ok(pulled.matches.then_some(pulled.bytes))
    }

    /// The result of the fill in flight for a chunk, if there is one.
    pub(crate) fn pulling(&self, key: &ChunkKey) -> Option<BoxFuture<'static, Option<Bytes>>> {
        let pull = self.context.cluster.as_ref()?.pulls.get(key)?;
        Some(async move { pull.await.ok().filter(|pulled| pulled.matches).map(|pulled| pulled.bytes) }.boxed())
    }
}
