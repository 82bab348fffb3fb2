//! [`Ownership`] in a cluster: the ring and the coherence protocol decide, and chunks come from their stripe owners.
//!
//! A chunk needs no validation, because its key contains a version ID whose content never changes.

use std::{ops::Range, sync::Arc, time::Instant};

use async_trait::async_trait;
use bytes::Bytes;
use forebay_coherence::{
    Expiry, Inheritance,
    coherence::Route,
    messages::{FileRequest, Message, Response},
};
use forebay_meta::state::{FileKey, NodeId};
use forebay_proto::cluster::Ring;
use forebay_store::ChunkKey;
use forebay_vfs::{
    ObjectId, SourceError,
    remote::{DataRead, LookupOptions, LookupResult, LookupTarget, Page, Purpose, RemoteSource, RequestContext},
};

use super::{
    context::ClusterContext,
    layout::Layout,
    search::{Among, Wanted},
    transport::{ChunkRequest, PeerFetch},
};
use crate::{
    counters::CachedCounters,
    dir_page::OwnershipStamp,
    file::FileState,
    ownership::{ChunkSpec, CopyLayout, OwnerFetch, Ownership, PartFetch},
};

type Result<T> = std::result::Result<T, SourceError>;

/// The maximum number of attempts to find the stripe owner while a new ring propagates.
const OWNER_ATTEMPTS: usize = 20;

#[async_trait]
impl Ownership for ClusterContext {
    fn is_owner(&self, key: FileKey) -> bool {
        self.coherence().route(key) == Route::Mine
    }

    fn owned_since(&self, key: FileKey) -> Option<Instant> {
        self.coherence().owned_since(key)
    }

    fn is_changing(&self, key: FileKey) -> bool {
        self.coherence().is_changing(key)
    }

    fn is_coherent(&self, key: FileKey, state: &FileState) -> bool {
        // Another node may already show the effect of a mutation that is in flight here.
        let validated_at = state.asked.filter(|_| state.changing == 0);
        validated_at.is_some_and(|validated_at| self.coherence().is_valid(key, state.grant, validated_at))
    }

    fn stamp(&self) -> Option<OwnershipStamp> {
        self.coherence().stamp().map(|stamp| OwnershipStamp(Some(stamp)))
    }

    fn ring(&self) -> Option<(NodeId, Arc<Ring>)> {
        Some((self.coherence().me(), self.coherence().ring()?))
    }

    fn copy_layout(&self) -> Option<Arc<dyn CopyLayout>> {
        Some(Arc::new(Layout::of(self.coherence())?))
    }

    fn owners(&self) -> usize {
        self.coherence().ring_size().unwrap_or(1)
    }

    fn source(&self) -> &Arc<dyn RemoteSource> {
        self.source.direct()
    }

    async fn lookup_at_source(
        &self,
        ctx: &RequestContext,
        targets: &[LookupTarget],
        options: LookupOptions,
    ) -> Result<Vec<Result<LookupResult>>> {
        self.source.lookup_at_source(ctx, targets, options).await
    }

    async fn list_at_source(&self, ctx: &RequestContext, dir: &ObjectId, at: (u64, u64), bytes: u32) -> Result<Page> {
        self.source.read_directory_at_source(ctx, dir, at.0, at.1, bytes).await
    }

    async fn read_at_source(&self, ctx: &RequestContext, chunk: &ChunkSpec) -> Result<DataRead> {
        self.source.fetch_version(ctx, (&chunk.id, &chunk.attributes), chunk.offset(), chunk.length() as u32).await
    }

    async fn fetch_from_owner(&self, ctx: &RequestContext, chunk: &ChunkSpec, counters: &CachedCounters) -> OwnerFetch {
        for _ in 0..OWNER_ATTEMPTS {
            let Route::At(node) = self.coherence().data_route(FileKey::of_digest(chunk.key.file), chunk.offset())
            else {
                return OwnerFetch::Mine;
            };
            if chunk.is_stable
                && let Some(bytes) = self.source.search.fetch_nearby(node, chunk.key, chunk.length()).await
            {
                return OwnerFetch::Data { bytes, is_counted: false, is_repeated: self.record_peer_fetch(&chunk.key) };
            }
            match self.want(ctx, chunk, node, counters).await {
                PeerFetch::Here(bytes) => {
                    self.source.search.cross_zone.count(node, bytes.len());
                    return OwnerFetch::Data {
                        bytes,
                        is_counted: true,
                        is_repeated: self.record_peer_fetch(&chunk.key),
                    };
                }
                PeerFetch::Elsewhere => self.coherence().wait_to_retry().await,
                PeerFetch::Miss | PeerFetch::Gone | PeerFetch::Late => break,
            }
        }
        OwnerFetch::Unavailable
    }

    async fn fetch_part(&self, key: ChunkKey, range: Range<u32>, counters: &CachedCounters) -> PartFetch {
        let route = self.coherence().data_route(FileKey::of_digest(key.file), super::layout::chunk_offset(key.index));
        let (Route::At(node), length) = (route, range.len() as u64) else { return PartFetch::Miss };
        let fetched = self.chunks.fetch_part(node, self.coherence().epoch(), key, range);
        let fetched = forebay_percore::time::timeout(self.hedge_after(node), fetched).await;
        match checked(length, fetched.unwrap_or(PeerFetch::Late), counters) {
            PeerFetch::Here(part) => {
                self.source.search.cross_zone.count(node, part.len());
                PartFetch::Data(part)
            }
            PeerFetch::Miss | PeerFetch::Elsewhere => PartFetch::Miss,
            PeerFetch::Late | PeerFetch::Gone => PartFetch::Unavailable,
        }
    }

    fn take_found(&self, file: u128) -> bool {
        self.source.take_found(file)
    }

    async fn fetch_from_any_peer(&self, chunk: &ChunkSpec) -> Option<Bytes> {
        let (ChunkKey { file, version, index }, length) = (chunk.key, chunk.length() as u32);
        let found = self
            .source
            .search
            .fetch(&[Wanted { file, index, version: Some((version, length)) }], Among::Others, length)
            .await
            .pop()??;
        Some(found.1).filter(|bytes| found.0 == version && bytes.len() == length as usize)
    }

    async fn holders_of(&self, file: u128) -> Vec<(NodeId, (u64, u32))> {
        self.source.search.holders_of(file).await
    }

    async fn fetch_from(&self, node: NodeId, key: ChunkKey, length: u64) -> Option<Bytes> {
        self.source.search.fetch_from(node, key, length).await
    }

    async fn link_target(&self, link: FileKey, version: u64) -> Option<Bytes> {
        // A near source answers about as soon as a node, which may not have the target.
        if self.source.load().is_near() {
            return None;
        }
        self.coherence().link_target(self.source.name(), link, version).await
    }

    async fn expire_peers(&self, scopes: &[Expiry]) {
        self.coherence().expire_peers(self.source.name(), scopes).await;
    }

    async fn announce_inheritances(&self, confirmed: &[Inheritance]) {
        self.coherence().announce_inheritances(self.source.name(), confirmed).await;
    }

    async fn request_repair(&self, key: FileKey) -> bool {
        self.coherence().request_repair(self.source.name(), key).await
    }
}

impl ClusterContext {
    /// Fetches a chunk from a peer's cache.
    async fn fetch_cached(
        &self,
        node: NodeId,
        chunk: &ChunkSpec,
        is_readahead: bool,
        counters: &CachedCounters,
    ) -> PeerFetch {
        let fetched = self.chunks.fetch(node, self.coherence().epoch(), chunk.key, chunk.length(), is_readahead);
        let fetched = forebay_percore::time::timeout(self.hedge_after(node), fetched).await;
        checked(chunk.length(), fetched.unwrap_or(PeerFetch::Late), counters)
    }

    /// Fetches a chunk from its stripe owner, which fills it if necessary.
    async fn want(
        &self,
        ctx: &RequestContext,
        chunk: &ChunkSpec,
        node: NodeId,
        counters: &CachedCounters,
    ) -> PeerFetch {
        let is_readahead = ctx.purpose == Purpose::Ahead;
        let fill_request = || FileRequest::Pull {
            user: ctx.user.clone(),
            object: chunk.id,
            attributes: Box::new(chunk.attributes.clone()),
            content: chunk.key.version,
            is_stable: chunk.is_stable,
            index: chunk.key.index,
        };
        let (epoch, export) = (self.coherence().epoch(), self.source.name().to_owned());
        let request = ChunkRequest {
            key: chunk.key,
            length: chunk.length(),
            ahead: is_readahead,
            how: Message::Of { export, epoch, question: Box::new(fill_request()) }.encode(),
            patience: self.hedge_after(node),
        };
        let fetched = checked(chunk.length(), self.chunks.want(node, epoch, request).await, counters);
        if fetched != PeerFetch::Miss {
            return fetched;
        }
        // The fill request did not fit in the frame, so it is sent separately.
        match self.coherence().request(node, self.source.name(), fill_request()).await {
            Ok(Response::Pulled(true)) => self.fetch_cached(node, chunk, is_readahead, counters).await,
            Ok(Response::Refused(_)) => PeerFetch::Elsewhere,
            _ => PeerFetch::Gone,
        }
    }
}

/// Maps a reply of the wrong length to `Gone`, and counts a late one.
fn checked(length: u64, fetched: PeerFetch, counters: &CachedCounters) -> PeerFetch {
    counters.hedged.increment((fetched == PeerFetch::Late).into());
    match fetched {
        PeerFetch::Here(bytes) if bytes.len() as u64 != length => PeerFetch::Gone,
        fetched => fetched,
    }
}
