//! File data: reads from RAM or NVMe, coalesced fetches of the missing blocks, and read-ahead.

mod atime;
mod confirmation;
mod fetch_permit;
mod fill;
mod flights;
mod open;
mod prefetch;
mod served;
mod small_reads;

use std::{
    ops::Range,
    sync::{Arc, atomic::AtomicU64},
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use bytes::{Buf, Bytes};
use forebay_percore::Sharded;
use forebay_store::{
    Cache, ChunkKey, FetchMemory, Fill, Placement, Tier,
    parts::{self, Blocks},
};
use forebay_telemetry::trace;
use forebay_vfs::{
    Credentials, FileAttributes, SourceError,
    remote::{Health, ObjectInfo, Purpose, RequestContext, SourceCalls as _},
    volume::{Call, Use},
};

use self::{
    atime::AtimeTracker,
    fetch_permit::FetchPermit,
    flights::{Flights, Plan, Reuse},
    served::Credit,
    small_reads::Touches,
};
pub(crate) use self::{prefetch::Guess, served::Origin, small_reads::PART_MAX};
use crate::{
    CHUNK, WaitCause,
    attributes::AttributeCache,
    context::Context,
    file::{CachedFile, FileState, Freshness, ReplyOrigin, RequestStamp, Validated},
    for_client,
    freshness::Operation,
    policy::{SMALL_FILE_MAX, version_of},
    prefetch::ledger::Item,
    single_flight::SingleFlight,
    version::Version,
};

/// How long a client's READ waits for a fetch. The fetch continues, and the client's retry joins it.
const READ_WAIT: Duration = Duration::from_secs(8);
/// A read of a file that changes constantly bypasses the cache only if that saves at least this many bytes.
const CHURN_SAVING_MIN: u64 = 64 << 10;
/// The maximum number of read-ahead chunks in flight for one export.
const READAHEAD_MAX: u64 = 256;
/// Read-ahead in flight takes at most `1 / READAHEAD_SHARE` of the RAM for data.
const READAHEAD_SHARE: u64 = 32;
/// The lower bound of the read-ahead limit, however little RAM there is.
const READAHEAD_MIN: u64 = 4;

const CHUNK_BYTES: usize = CHUNK as usize;

/// The number of chunks that may be in flight or waiting to be cached, given `ram` bytes for data. If the disk is
/// slower than the source, this limit makes readers wait instead of filling memory.
pub(crate) fn fetch_limit(ram: u64) -> usize {
    2 * readahead_limit(ram)
}

/// The number of read-ahead chunks that may be in flight, given `ram` bytes for data.
pub(crate) fn readahead_limit(ram: u64) -> usize {
    (ram / READAHEAD_SHARE / CHUNK).clamp(READAHEAD_MIN, READAHEAD_MAX) as usize
}

/// A chunk of a file's current version.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ChunkTarget {
    pub(crate) key: ChunkKey,
    epoch: u64,
    /// The expected length in bytes.
    pub(crate) length: u64,
    /// [`version_of`] the attributes that the chunk belongs to.
    pub(crate) version: u64,
    pub(crate) intent: Intent,
    fill: Fill,
    /// Otherwise it is only fetched whole.
    has_parts: bool,
}

impl ChunkTarget {
    fn all(&self) -> Blocks {
        Blocks::covering(&(0..self.length))
    }

    /// The blocks to fetch for a range of the chunk.
    fn blocks_for(&self, range: &Range<u64>) -> Blocks {
        if self.has_parts { Blocks::covering(range) & self.all() } else { self.all() }
    }

    fn key_of(&self, run: Blocks) -> ChunkKey {
        parts::key_of(self.key, self.length, run)
    }

    fn scope(&self) -> flights::Scope {
        (self.key, self.epoch)
    }
}

/// Why a chunk is fetched.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Intent {
    /// For a client.
    Read,
    /// For a file that a client has written. A full store admits the chunk like one that was read once.
    Written,
    Warm,
    /// As `Warm`, and this node's NVMe store must hold the chunk even if a peer owns it.
    Pin,
}

/// The result of warming a chunk, with its length in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WarmChunk {
    Present(u64),
    /// The chunk came from the source.
    Fetched(u64),
}

pub(crate) struct DataCache {
    context: Arc<Context>,
    attributes: Arc<AttributeCache>,
    pub(crate) cache: Arc<Cache>,
    /// The number under which the chunk store accounts for this export's data.
    pub(crate) export: u64,
    fetching: Flights,
    /// The fills in flight for chunks that this node owns, which peers join too.
    fills: Flights,
    /// The opens that fetch the data of a small file, by its key.
    piggybacks: SingleFlight<u128, ()>,
    atimes: AtimeTracker,
    touches: Touches,
    credit: Sharded<Credit>,
    /// The bytes of small files that are being prefetched.
    guessing: Arc<AtomicU64>,
    /// This export's part of the node's memory for chunks in flight.
    memory: FetchMemory,
    /// The number of chunks that one export may read ahead.
    readahead_limit: usize,
}

impl DataCache {
    pub(crate) fn new(
        context: Arc<Context>,
        attributes: Arc<AttributeCache>,
        cache: Arc<Cache>,
        export: u64,
        url: &str,
    ) -> Self {
        let ram = cache.stats().ram.capacity;
        let memory = FetchMemory::of_export(&cache, fetch_limit(ram) * CHUNK_BYTES, readahead_limit(ram) * CHUNK_BYTES);
        Self {
            context,
            attributes,
            cache,
            export,
            fetching: Flights::default(),
            fills: Flights::default(),
            piggybacks: SingleFlight::default(),
            atimes: AtimeTracker::new(url),
            guessing: Arc::default(),
            touches: Touches::new(ram),
            credit: Sharded::default(),
            memory,
            readahead_limit: readahead_limit(ram),
        }
    }

    /// Returns data and the EOF flag if the range lies within one chunk or part in RAM and needs no revalidation.
    pub(crate) fn read_now(
        self: &Arc<Self>,
        file: &CachedFile,
        (offset, count): (u64, usize),
        operation: Operation,
        call @ Call { began: now, .. }: Call,
    ) -> Option<(Bytes, bool)> {
        let (version_id, size, has_unread) = {
            let mut state = Some(file.state()).filter(|_| call.purpose != Use::Exact)?;
            let is_hit =
                state.changing == 0 && state.has_data_for(call) && self.attributes.is_hit(file, &state, operation, now);
            // Renewals need the user.
            if !is_hit || self.attributes.starts_renewals(&mut state, operation, now) {
                return None;
            }
            (state.data_id(), state.attributes.size, state.has_unread())
        };
        if offset >= size || count == 0 {
            return Some((Bytes::new(), offset >= size));
        }
        let end = size.min(offset + count as u64);
        let index = offset / CHUNK;
        if (end - 1) / CHUNK != index {
            return None;
        }
        let (chunk, length) = (chunk_key(file, version_id, index)?, chunk_length(size, index));
        let range = offset - index * CHUNK..end - index * CHUNK;
        let (key, part) = match self.cache.ram(&chunk) {
            Some(mut data) if data.len() as u64 == length => {
                // Unlike `slice`, this does not write the chunk's reference count.
                data.truncate(range.end as usize);
                data.advance(range.start as usize);
                (chunk, data)
            }
            None if is_divisible(size) => parts::in_ram(&self.cache, &chunk, &range)?,
            _ => return None,
        };
        // Both calls would lock the file again.
        if size > SMALL_FILE_MAX {
            let (ahead, _) = self.record_read(None, file, offset..end, now);
            if let Some(file) = ahead.first().and_then(|_| self.attributes.table.get(file.key())) {
                self.read_ahead(&file, ahead);
            }
        }
        if has_unread {
            self.take_unread(file, (chunk.index, length), Blocks::covering(&range));
        }
        self.count_sent(file.key(), Origin::Ram, end - offset);
        self.cache.note_sent(&key, &part);
        self.cache.note_served(part.len() as u64);
        Some((part, end == size))
    }

    /// A small file's data for a peer, if it is in RAM. A prefetch does not count as a read of it.
    pub(crate) fn pass_small(&self, file: &CachedFile, (version_id, size): (u64, u64), fill: Fill) -> Option<Bytes> {
        let data = match fill {
            Fill::Guess => self.cache.peek(&chunk_key(file, version_id, 0)?).filter(|it| it.len() as u64 == size)?,
            _ => self.whole_in_ram(file, version_id, 0, size)?,
        };
        self.count_sent(file.key(), Origin::Peer, size);
        Some(data)
    }

    /// Whether a chunk is in RAM or on NVMe.
    pub(crate) fn has_chunk(&self, file: &CachedFile, version_id: u64, index: u64) -> bool {
        chunk_key(file, version_id, index).is_some_and(|key| self.cache.contains(&key).is_some())
    }

    /// Whether the first block of a file is cached.
    pub(crate) fn has_head(&self, file: &CachedFile, version_id: u64) -> bool {
        chunk_key(file, version_id, 0)
            .is_some_and(|key| parts::held(&self.cache, &key).contains(Blocks::covering(&(0..1))))
    }

    /// Returns data and the EOF flag. A read is short only at the end of the file.
    pub(crate) async fn read(
        self: &Arc<Self>,
        user: &Credentials,
        file: &Arc<CachedFile>,
        (offset, count): (u64, usize),
        operation: Operation,
        call: Call,
    ) -> Result<(Bytes, bool), SourceError> {
        let is_outdated = |state: &FileState| !state.has_data_for(call) && self.context.remote.health() != Health::Down;
        // Without an open, nothing that is fetched of a young file would serve the next READ.
        if call.purpose == Use::Exact || call.opened.is_none() && is_outdated(&file.state()) {
            match Box::pin(self.read_uncached(user, file, 0, offset..offset.saturating_add(count as u64))).await {
                Err(SourceError::Unavailable) if call.purpose != Use::Exact && self.context.serves_stale() => {}
                read => return read.map(|bytes| (bytes.clone(), bytes.len() < count)),
            }
        }
        let settles_at = file.state().settles_at(|| self.context.clock.now()).filter(|at| *at > Instant::now());
        if let Some(at) = settles_at {
            // Whatever is fetched before the version is stable would be fetched again.
            tokio::time::sleep_until(at.into()).await;
            let exact = (Operation::Exact, Freshness::Open);
            self.attributes
                .unless_outage(Box::pin(self.attributes.request(user, file, exact, Instant::now())).await)?;
        }
        let validated = self.attributes.revalidate(user, file, operation, call.began).await?;
        if let Some(mut state) = Some(file.state()).filter(|state| !validated.is_stale && is_outdated(state)) {
            state.renumber_data(Instant::now(), self.attributes.next_nonce());
            self.cache.remove_from_ram(file.key());
        }
        let version_id = self.usable_version_id(file, &validated);
        let (size, attributes) = (validated.attributes.size, validated.attributes);
        if offset >= size || count == 0 {
            return Ok((Bytes::new(), offset >= size));
        }
        let end = size.min(offset + count as u64);
        let (ahead, is_isolated) = self.record_read(Some(user), file, offset..end, Instant::now());
        // The client's own fetch goes first.
        let (read, ()) = tokio::join!(
            biased;
            self.read_range(user, file, version_id, offset..end, is_isolated),
            async { self.read_ahead(file, ahead) }
        );
        let bytes = read?;
        // The source returns fewer bytes only at the end of the file, which has become shorter. If a fetch has found
        // another version, the file may no longer end where it did.
        let state = file.state();
        let is_current = state.asked.is_some() && version_of(&state.attributes) == version_of(&attributes);
        let is_eof = (bytes.len() as u64) < end - offset || end == size && is_current;
        Ok((bytes, is_eof))
    }

    /// Reads the chunks of a range concurrently. The result ends with the first piece that is short.
    async fn read_range(
        self: &Arc<Self>,
        user: &Credentials,
        file: &Arc<CachedFile>,
        version_id: Option<u64>,
        range: Range<u64>,
        is_isolated: bool,
    ) -> Result<Bytes, SourceError> {
        let read = async |(index, range): (u64, Range<u64>)| {
            let length = range.end - range.start;
            let piece = self.read_part(user, file, (index, version_id), range, is_isolated).await?;
            Ok::<_, SourceError>(((piece.len() as u64) < length, piece))
        };
        let mut pieces = Vec::with_capacity(2);
        for (is_short, piece) in futures_util::future::try_join_all(by_chunk(range).map(read)).await? {
            self.cache.note_served(piece.len() as u64);
            pieces.push(piece);
            if is_short {
                break;
            }
        }
        Ok(parts::concatenate(pieces))
    }

    /// The version ID under which a read may use cached data.
    ///
    /// In a cluster another node may be mutating the file unless the entry is coherent. But if the read's own
    /// revalidation showed a stable version, any copy of that version's data is correct. Without this rule all reads
    /// would go to the source during a ring change, or while a peer lease has lapsed. Otherwise coherence is waived
    /// only if the source was unreachable.
    fn usable_version_id(&self, file: &CachedFile, validated: &Validated) -> Option<u64> {
        let state = file.state();
        if validated.is_stable && state.version == Version::stable(&validated.attributes) || state.is_retained() {
            return Some(state.data_id());
        }
        if state.asked.is_none() || version_of(&state.attributes) != version_of(&validated.attributes) {
            // The reply with these attributes was not cached, so the cached data may be older than they are.
            return None;
        }
        let is_usable = match validated.is_stale {
            true => self.attributes.answers_in_outage(file, &state, Operation::Read),
            false => self.attributes.is_coherent(file, &state),
        };
        is_usable.then_some(state.data_id())
    }

    /// Reads a range within one chunk.
    async fn read_part(
        self: &Arc<Self>,
        user: &Credentials,
        file: &Arc<CachedFile>,
        (index, version_id): (u64, Option<u64>),
        range: Range<u64>,
        is_isolated: bool,
    ) -> Result<Bytes, SourceError> {
        let is_same_version = |target: &ChunkTarget| version_id == Some(target.key.version);
        let Some(target) = self.target(file, index).filter(is_same_version) else {
            // The file is being mutated or its version is uncertain, so the data must not be cached.
            return self.read_uncached(user, file, index, range).await;
        };
        let (chunk, blocks) = ((target.key.index, target.length), Blocks::covering(&range));
        let touches = (is_isolated && target.length >= 2 * PART_MAX).then(|| self.touches.record(&target.key));
        let is_exact = touches.is_some_and(|touches| self.reads_exactly(file, &target, touches));
        let prefers_part = is_exact || touches.is_some_and(|touches| self.prefers_part(touches));
        // The store's futures are boxed, so that they take no memory while the call waits for the source.
        if prefers_part && let Some(part) = Box::pin(self.part_from_store(&target, &range)).await {
            self.take_unread(file, chunk, blocks);
            return Ok(part);
        }
        if let Some((part, tier)) = Box::pin(flights::read_cached(&self.cache, &target.key, &range)).await {
            self.take_unread(file, chunk, blocks);
            self.count_sent(file.key(), if tier == Tier::Ram { Origin::Ram } else { Origin::Nvme }, part.len() as u64);
            return Ok(part);
        }
        if is_churning(file, &target, &range) {
            return self.read_uncached(user, file, index, range).await;
        }
        if prefers_part && !self.fetching.blocks_of(target.scope()).contains(blocks) {
            if let Some(part) = self.part_from_owner((user, file), (&target, &range)).await {
                return part;
            }
            if is_exact {
                return self.read_uncached(user, file, index, range).await;
            }
        }
        if is_isolated && self.goes_ahead_of_its_blocks(&target, &range) {
            let from_owner =
                if prefers_part { None } else { self.part_from_owner((user, file), (&target, &range)).await };
            return Box::pin(self.read_ahead_of_blocks((user, file), (target, range), from_owner)).await;
        }
        let began = Instant::now();
        let fetched = self.fetch_range(user, file, target, &range).await;
        self.context.waits.record(WaitCause::Data, began);
        match fetched? {
            Some(part) => Ok(part),
            None => self.read_uncached(user, file, index, range).await,
        }
    }

    /// Starts the fetches of the blocks that a range of a chunk lacks.
    fn begin_miss(
        self: &Arc<Self>,
        (user, file): (&Credentials, &Arc<CachedFile>),
        target: ChunkTarget,
        range: &Range<u64>,
        reuse: Reuse,
    ) -> Plan {
        let plan = self.fetch(&for_client(user), file, (target, target.blocks_for(range)), reuse, ());
        self.discard_unread(file, target.key.index, plan.begun);
        // A fetch that has started as read-ahead is now for a client.
        self.take_unread(file, (target.key.index, target.length), Blocks::covering(range));
        if reuse == Reuse::Blocks {
            self.on_miss(user, file, &target, range.start, plan.begun);
        }
        plan
    }

    /// Waits for the blocks that a range of a chunk lacks. `None` if the client needs a READ of its own.
    async fn fetch_range(
        self: &Arc<Self>,
        user: &Credentials,
        file: &Arc<CachedFile>,
        target: ChunkTarget,
        range: &Range<u64>,
    ) -> Result<Option<Bytes>, SourceError> {
        for reuse in [Reuse::Blocks, Reuse::Nothing] {
            let plan = self.begin_miss((user, file), target, range, reuse);
            let assembled = forebay_percore::time::timeout(READ_WAIT, plan.assemble(&self.cache, range)).await;
            match assembled.map_err(|_| SourceError::Unavailable)? {
                Ok(Some(fetched)) => {
                    plan.runs().for_each(|run| self.cache.note_read(&target.key_of(run)));
                    self.count_sent(file.key(), fetched.origin, fetched.bytes.len() as u64);
                    return Ok(Some(fetched.bytes));
                }
                // A joined fetch may have been refused as read-ahead, or have failed only for another user.
                Err(error) if !plan.has_joined() => return Err(error),
                Ok(None) | Err(_) => {}
            }
        }
        Ok(None)
    }

    /// Reads a range, counted from the start of a chunk, from the source, without coalescing or caching.
    pub(crate) async fn read_uncached(
        &self,
        user: &Credentials,
        file: &CachedFile,
        index: u64,
        range: Range<u64>,
    ) -> Result<Bytes, SourceError> {
        let count = u32::try_from(range.end - range.start).unwrap_or(u32::MAX);
        let began = Instant::now();
        let read = self.read_from_source(&for_client(user), file, index * CHUNK + range.start, count).await;
        self.context.waits.record(WaitCause::Data, began);
        let bytes = read?;
        self.count_source(file.key(), bytes.len() as u64);
        self.count_sent(file.key(), Origin::Source, bytes.len() as u64);
        self.cache.note_bypassed(bytes.len() as u64);
        Ok(bytes)
    }

    /// Reads from the source without caching the data.
    pub(crate) async fn read_from_source(
        &self,
        ctx: &RequestContext,
        file: &CachedFile,
        offset: u64,
        count: u32,
    ) -> Result<Bytes, SourceError> {
        let stamp = self.attributes.stamp_request();
        let read = self
            .context
            .remote
            .read(ctx, &file.id(), offset, count)
            .await
            .map_err(|error| self.attributes.mark_if_stale(file, error))?;
        self.attributes.observe_as_owner(file, &read.attributes, stamp);
        self.atimes.record_read(file.key());
        Ok(read.data.bytes)
    }

    /// The chunk at `index` of the current version; `None` while the file is being mutated.
    fn target(&self, file: &CachedFile, index: u64) -> Option<ChunkTarget> {
        let state = file.state();
        if state.changing > 0 {
            return None;
        }
        let key = chunk_key(file, state.data_id(), index)?;
        let (length, version) = (chunk_length(state.attributes.size, index), version_of(&state.attributes));
        let (epoch, size) = (state.epoch, state.attributes.size);
        drop(state);
        let has_parts = is_divisible(size);
        Some(ChunkTarget { key, epoch, length, version, intent: Intent::Read, fill: Fill::Read, has_parts })
    }

    /// Starts the fetches that a run of blocks needs. They continue if their callers are cancelled. `guard` is released
    /// once the first is cached.
    fn fetch(
        self: &Arc<Self>,
        ctx: &RequestContext,
        file: &Arc<CachedFile>,
        (target, wanted): (ChunkTarget, Blocks),
        reuse: Reuse,
        guard: impl Send + 'static,
    ) -> Plan {
        let ((plan, leaders), mut guard) =
            (self.fetching.plan(&self.cache, target.scope(), wanted, reuse), Some(guard));
        for (run, mut leader) in leaders {
            let (this, file, ctx, guard) = (self.clone(), file.clone(), ctx.clone(), guard.take());
            tokio::spawn(trace::propagate(async move {
                let mut permit = FetchPermit::acquire(&this.memory.fetches, run.bytes(target.length)).await;
                let (read, to_cache) = permit.during(Box::pin(this.fetch_run(&ctx, &file, (target, run)))).await;
                let (index, is_speculative) = (target.key_of(run).index, ctx.purpose == Purpose::Ahead);
                if read.is_err() && is_speculative {
                    this.context.ledger.record_failure(Item::Chunk(file.key().into(), index));
                    file.state().take_unread(index);
                }
                // Readers get the data first.
                leader.publish(read);
                let is_awaited = is_speculative && !file.state().is_unread(index);
                this.store(to_cache, if is_awaited { Fill::Read } else { target.fill }, permit).await;
                drop((leader, guard));
            }));
        }
        plan
    }

    /// Returns once the cache has accepted a chunk, so that a pin or a flush covers it. Also returns `Unavailable` while
    /// the file is being mutated.
    pub(crate) async fn warm_chunk(
        self: &Arc<Self>,
        user: &Credentials,
        file: &Arc<CachedFile>,
        index: u64,
        intent: Intent,
    ) -> Result<WarmChunk, SourceError> {
        let fill = if matches!(intent, Intent::Read | Intent::Written) { Fill::Read } else { Fill::Warm };
        let target = ChunkTarget { intent, fill, ..self.target(file, index).ok_or(SourceError::Unavailable)? };
        let chunk = if self.cache.contains(&target.key).is_some() {
            WarmChunk::Present(target.length)
        } else {
            let ctx = if intent == Intent::Written { crate::speculative(user) } else { for_client(user) };
            let plan = self.fetch(&ctx, file, (target, target.all()), Reuse::Nothing, ());
            let fetched = plan.assemble(&self.cache, &(0..target.length)).await?;
            WarmChunk::Fetched(fetched.map_or(0, |fetched| fetched.bytes.len() as u64))
        };
        self.fetching.until_cached(target.scope()).await;
        self.fills.until_cached((target.key, fill::ANY_EPOCH)).await;
        // A client's fetch may have left it only in RAM.
        if intent == Intent::Pin && file.state().data_version().is_stable() {
            self.cache.persist(target.key, self.placement(true)).await;
        }
        Ok(chunk)
    }

    /// The key for data that arrived with `attributes`, and whether it belongs on NVMe; `None` unless it is all of the
    /// chunk or part with this index in the current version.
    fn cache_slot(
        &self,
        file: &CachedFile,
        attributes: &FileAttributes,
        stamp: RequestStamp,
        index: u32,
        length: u64,
    ) -> Option<(ChunkKey, bool)> {
        let mut state = file.state();
        // A reply from the file owner has already been applied.
        let is_from_owner =
            matches!(stamp.origin, ReplyOrigin::Owner { version_id, .. } if version_id == state.version_id());
        let current = is_from_owner
            || self.attributes.apply_reply(
                file,
                &mut state,
                attributes,
                RequestStamp { received: Instant::now(), ..stamp },
            );
        let same = version_of(attributes) == version_of(&state.attributes);
        let (index, run) = parts::locate(index);
        let whole = chunk_length(attributes.size, index.into());
        // Read before the test, which becomes stricter when a file stops being young.
        let version = state.data_version();
        if !current || !same || length != run.bytes(whole) || length == 0 || !state.takes_data(stamp.at) {
            return None;
        }
        let key = chunk_key(file, version.number(), index.into())?;
        // Data from the file owner is on that node's NVMe, so it stays in RAM here.
        Some((parts::key_of(key, whole, run & Blocks::covering(&(0..whole))), version.is_stable() && !is_from_owner))
    }

    pub(crate) fn placement(&self, durable: bool) -> Placement {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        let expires = self.context.options().ttl.map(|ttl| now + ttl.as_secs());
        Placement { export: self.export, durable, pinned: false, expires }
    }

    /// Caches the piggybacked data of a small file.
    pub(crate) async fn insert_small(&self, file: &CachedFile, info: &ObjectInfo, (stamp, fill): (RequestStamp, Fill)) {
        let ObjectInfo { attributes, data: Some(data), .. } = info else { return };
        self.atimes.record_read(file.key());
        let length = data.bytes.len() as u64;
        let is_from_owner = matches!(stamp.origin, ReplyOrigin::Owner { .. });
        let is_from_source = !is_from_owner && !self.context.ownership.take_found(file.key());
        match fill {
            Fill::Warm => {}
            _ if is_from_owner => self.add_credit(file.key(), length),
            _ if is_from_source => self.count_source(file.key(), length),
            _ => {}
        }
        if length != attributes.size || length > CHUNK {
            return;
        }
        if let Some((key, durable)) = self.cache_slot(file, attributes, stamp, 0, length) {
            if is_from_owner && fill == Fill::Guess {
                file.state().set_unread(0);
            }
            self.cache.admit(key, data.bytes.clone(), self.placement(durable), fill).await;
        }
    }

    /// Caches a chunk in RAM under the tentative version ID that a local mutation created.
    pub(crate) async fn insert_tentative(&self, file: &CachedFile, version_id: u64, index: u64, bytes: Bytes) {
        if let Some(key) = chunk_key(file, version_id, index) {
            self.cache.admit(key, bytes, self.placement(false), Fill::Read).await;
        }
    }

    /// A chunk, if it is in RAM and complete.
    pub(crate) fn whole_in_ram(&self, file: &CachedFile, version_id: u64, index: u64, size: u64) -> Option<Bytes> {
        let chunk = self.cache.ram(&chunk_key(file, version_id, index)?)?;
        (chunk.len() as u64 == chunk_length(size, index)).then_some(chunk)
    }
}

/// Records a miss, and returns whether more than the range would probably be fetched in vain.
fn is_churning(file: &CachedFile, target: &ChunkTarget, range: &Range<u64>) -> bool {
    let mut state = file.state();
    let is_small_part = target.length >= (range.end - range.start).saturating_add(CHURN_SAVING_MIN);
    is_small_part && !state.version.is_stable() && state.cold_mut().churn.on_miss(target.key.version)
}

/// Returns `None` if the index is too high for a chunk.
pub(crate) fn chunk_key(file: &CachedFile, version_id: u64, index: u64) -> Option<ChunkKey> {
    let index = u32::try_from(index).ok().filter(|index| *index < parts::FIRST_PART)?;
    Some(ChunkKey { file: file.key(), version: version_id, index })
}

/// Whether the chunks of a file of this size may have parts.
pub(crate) fn is_divisible(size: u64) -> bool {
    (SMALL_FILE_MAX + 1..parts::DIVISIBLE_MAX).contains(&size)
}

/// The length of chunk `index` in a file of `size` bytes.
pub(crate) fn chunk_length(size: u64, index: u64) -> u64 {
    size.saturating_sub(index * CHUNK).min(CHUNK)
}

/// The index of each chunk that a range of a file touches, with the range within that chunk.
fn by_chunk(range: Range<u64>) -> impl Iterator<Item = (u64, Range<u64>)> {
    let end = if range.is_empty() { 0 } else { range.end.div_ceil(CHUNK) };
    (range.start / CHUNK..end).map(move |index| {
        let start = index * CHUNK;
        (index, range.start.saturating_sub(start)..(range.end - start).min(CHUNK))
    })
}
