//! Where missing data comes from. Its stripe owner fills it, from any node that has it or else from the source, and other
//! nodes fetch it from there.
//!
//! Invariant: while the stripe owner is reachable and responsive, only it reads from the source. Otherwise it is
//! bypassed.

use std::sync::Arc;

use bytes::Bytes;
use forebay_store::{
    ChunkKey, Fill, Placement,
    parts::{self, Blocks},
};
use forebay_telemetry::trace;
use forebay_vfs::{
    SourceError,
    remote::{Purpose, RequestContext},
};
use futures_util::{
    FutureExt,
    future::{BoxFuture, join_all},
};

use super::{
    ChunkTarget, DataCache, Intent, Origin, chunk_length,
    fetch_permit::FetchPermit,
    flights::{Fetched, Leader, Reuse},
};
use crate::{
    CachedFile,
    ownership::{ChunkSpec, OwnerFetch},
    policy::version_of,
};

/// Fills have no mutation epoch, since peers have other ones.
pub(super) const ANY_EPOCH: u64 = 0;

/// A fetched chunk or part that is to be cached.
pub(super) struct ToCache {
    key: ChunkKey,
    /// The size of the file in the key's version.
    size: u64,
    bytes: Bytes,
    placement: Placement,
    /// The fill, which others can join until the data is cached.
    _fill: Option<Leader>,
}

type Outcome = (Result<Fetched, SourceError>, Vec<ToCache>);

impl DataCache {
    /// Obtains a run of a chunk's blocks for a client or an operator of this node.
    pub(super) async fn fetch_run(
        &self,
        ctx: &RequestContext,
        file: &CachedFile,
        (target, run): (ChunkTarget, Blocks),
    ) -> Outcome {
        let chunk = {
            let state = file.state();
            let is_stable = state.data_version().is_stable() && state.data_id() == target.key.version;
            ChunkSpec {
                id: file.id(),
                key: target.key_of(run),
                attributes: state.attributes.clone(),
                is_stable,
                is_warming: target.fill == Fill::Warm,
            }
        };
        if version_of(&chunk.attributes) != target.version {
            // The file has changed meanwhile, so the data must not be cached.
            let read = self.read_from_source(ctx, file, chunk.offset(), run.bytes(target.length) as u32).await;
            read.iter()
                .filter(|_| !chunk.is_warming)
                .for_each(|bytes| self.count_source(file.key(), bytes.len() as u64));
            return (read.map(|bytes| Fetched { bytes, matches: false, origin: Origin::Source }), Vec::new());
        }
        // No other node knows the version ID of a young file.
        let is_young = file.state().young_until().is_some();
        let from_owner = match is_young {
            true => OwnerFetch::Mine,
            false => self.context.ownership.fetch_from_owner(ctx, &chunk, &self.context.counters).await,
        };
        let (fetched, to_cache) = match from_owner {
            // No client of this node is waiting for it.
            OwnerFetch::Data { bytes, .. } if target.intent == Intent::Written => {
                (Ok(Fetched { bytes, matches: true, origin: Origin::Peer }), Vec::new())
            }
            OwnerFetch::Data { bytes, is_repeated, is_counted } => {
                if is_counted && target.intent == Intent::Read {
                    self.add_credit(file.key(), bytes.len() as u64);
                }
                let is_hot =
                    || is_repeated && !self.cache.is_partly_pinned(chunk.key.file) && self.cache.has_spare_room();
                let is_durable = chunk.is_stable && (target.intent == Intent::Pin || is_hot());
                self.obtained(&chunk, bytes, Origin::Peer, is_durable)
            }
            OwnerFetch::Mine => match self.fill(ctx, &chunk, Some(file)).await {
                // The joined fill may have been refused as read-ahead, or denied to another user.
                ((Err(error), _), true) if error != SourceError::Stale => self.bypass_owner(ctx, &chunk).await,
                (outcome, _) => outcome,
            },
            OwnerFetch::Unavailable => self.bypass_owner(ctx, &chunk).await,
        };
        (fetched.map_err(|error| self.attributes.mark_if_stale(file, error)), to_cache)
    }

    /// Caches fetched data. `permit` is held until the cache has room for it.
    pub(super) async fn store(&self, to_cache: Vec<ToCache>, fill: Fill, mut permit: FetchPermit) {
        for it in &to_cache {
            permit.reacquire().await;
            Box::pin(self.cache.admit(it.key, it.bytes.clone(), it.placement, fill)).await;
        }
        if let Some(last) = to_cache.last() {
            Box::pin(self.merge_parts(last, fill)).await;
        }
    }

    /// Replaces the parts of the chunk that `added` belongs to by the whole chunk, once all of that is cached.
    async fn merge_parts(&self, added: &ToCache, fill: Fill) {
        let (cache, (chunk, _)) = (&self.cache, parts::chunk_of(added.key));
        let whole = 0..chunk_length(added.size, chunk.index.into());
        let merged = parts::of(cache, &chunk);
        if cache.contains(&chunk).is_none() {
            let bytes = parts::read_unnoticed(cache, &chunk, &whole).await;
            let Some(bytes) = bytes.filter(|bytes| bytes.len() as u64 == whole.end) else { return };
            let durable = added.placement.durable || merged.iter().any(|part| cache.is_stored(part));
            let fill = if fill == Fill::Warm { fill } else { Fill::Read };
            cache.admit(chunk, bytes, Placement { durable, ..added.placement }, fill).await;
        }
        parts::discard(cache, &chunk, &merged);
    }

    /// The outcome for data of the requested version.
    fn obtained(&self, chunk: &ChunkSpec, bytes: Bytes, origin: Origin, durable: bool) -> Outcome {
        let (key, size, placement) = (chunk.key, chunk.attributes.size, self.placement(durable));
        let to_cache = ToCache { key, size, bytes: bytes.clone(), placement, _fill: None };
        (Ok(Fetched { bytes, matches: true, origin }), vec![to_cache])
    }

    /// Reads from the source for a waiting client. The data is cached in RAM, where a retry finds it.
    async fn bypass_owner(&self, ctx: &RequestContext, chunk: &ChunkSpec) -> Outcome {
        if ctx.purpose == Purpose::Ahead {
            return (Err(SourceError::Unavailable), Vec::new());
        }
        self.read_at_source(ctx, chunk, None, false).await
    }

    /// The reply also revalidates `file` if this node is its owner.
    async fn read_at_source(
        &self,
        ctx: &RequestContext,
        chunk: &ChunkSpec,
        file: Option<&CachedFile>,
        durable: bool,
    ) -> Outcome {
        let stamp = self.attributes.stamp_request();
        let (attributes, bytes) = match self.context.ownership.read_at_source(ctx, chunk).await {
            Ok(read) => (read.attributes, read.data.bytes),
            Err(error) => return (Err(error), Vec::new()),
        };
        self.atimes.record_read(chunk.key.file);
        let (length, size, origin) = (bytes.len() as u64, attributes.size, Origin::Source);
        if !chunk.is_warming {
            self.count_source(chunk.key.file, length);
        }
        let matches = version_of(&attributes) == version_of(&chunk.attributes) && length == chunk.length();
        let slot = match file.filter(|file| self.context.ownership.is_owner(file.cluster_key())) {
            Some(file) => {
                let stamp = self.attributes.stamp_reply(stamp, &Default::default(), file.cluster_key());
                self.cache_slot(file, &attributes, stamp, chunk.key.index, length)
            }
            None => (matches && length > 0).then_some((chunk.key, durable)),
        };
        let to_cache = |(key, durable)| ToCache {
            key,
            size,
            bytes: bytes.clone(),
            placement: self.placement(durable),
            _fill: None,
        };
        let to_cache = slot.map(to_cache).into_iter().collect();
        (Ok(Fetched { bytes, matches, origin }), to_cache)
    }

    /// Fills data that this node owns, as far as it is neither cached nor in flight. Returns `true` if it joined a fill.
    /// The caller must be a task that is not cancelled.
    async fn fill(&self, ctx: &RequestContext, chunk: &ChunkSpec, file: Option<&CachedFile>) -> (Outcome, bool) {
        let (key, range) = (parts::chunk_of(chunk.key).0, chunk.range());
        let (plan, leaders) = self.fills.plan(&self.cache, (key, ANY_EPOCH), Blocks::covering(&range), Reuse::Blocks);
        let lead = async |(run, mut leader): (Blocks, Leader)| {
            let (fetched, mut to_cache) = self.run_fill(ctx, &chunk.narrowed(run), file).await;
            leader.publish(fetched);
            to_cache.pop().map(|it| ToCache { _fill: Some(leader), ..it })
        };
        let mut to_cache: Vec<_> = join_all(leaders.into_iter().map(lead)).await.into_iter().flatten().collect();
        let is_only_parts = || key == chunk.key && plan.runs().next().is_none() && self.cache.contains(&key).is_none();
        let (fetched, more) = match plan.assemble(&self.cache, &range).await {
            // A transfer has brought the last part.
            Ok(Some(it)) if is_only_parts() => self.obtained(chunk, it.bytes, it.origin, chunk.is_stable),
            Ok(Some(fetched)) => (Ok(fetched), Vec::new()),
            Ok(None) => Box::pin(self.run_fill(ctx, chunk, file)).await,
            Err(error) => (Err(error), Vec::new()),
        };
        to_cache.extend(more);
        ((fetched, to_cache), plan.has_joined())
    }

    async fn run_fill(&self, ctx: &RequestContext, chunk: &ChunkSpec, file: Option<&CachedFile>) -> Outcome {
        if chunk.is_stable
            && let Some(bytes) = self.context.ownership.fetch_from_any_peer(chunk).await
        {
            return self.obtained(chunk, bytes, Origin::Peer, true);
        }
        self.read_at_source(ctx, chunk, file, chunk.is_stable).await
    }

    /// Fills a chunk or part for a peer. Returns `None` if the source has another version.
    pub(crate) async fn fill_for_peer(
        self: &Arc<Self>,
        ctx: RequestContext,
        chunk: ChunkSpec,
    ) -> Result<Option<Bytes>, SourceError> {
        let mut permit = FetchPermit::acquire(&self.memory.fills, chunk.length()).await;
        let (this, (reply, replied)) = (self.clone(), tokio::sync::oneshot::channel());
        tokio::spawn(trace::propagate(async move {
            // If a joined fill fails for another user, the peer reads from the source with its own user's credentials.
            let ((fetched, to_cache), _) = permit.during(Box::pin(this.fill(&ctx, &chunk, None))).await;
            // The peer may have stopped waiting.
            let _ = reply.send(fetched.map(|fetched| fetched.matches.then_some(fetched.bytes)));
            this.store(to_cache, Fill::Read, permit).await;
        }));
        replied.await.unwrap_or(Err(SourceError::Unavailable))
    }

    /// A range of a chunk, once the fill in flight that has all of it has ended.
    pub(crate) fn fill_in_flight(
        &self,
        chunk: ChunkKey,
        range: std::ops::Range<u64>,
    ) -> Option<BoxFuture<'static, Option<Bytes>>> {
        let (run, fill) = self.fills.of((chunk, ANY_EPOCH)).find(|(run, _)| run.contains(Blocks::covering(&range)))?;
        Some(
            async move { fill.await.ok().filter(|it| it.matches).map(|it| parts::cut(&it.bytes, run, &range)) }.boxed(),
        )
    }
}
