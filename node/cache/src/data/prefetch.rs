//! Speculative fetches of chunks: read-ahead, whole files after scattered reads, and the first chunk before an open.

use std::{sync::Arc, time::Instant};

use forebay_store::Tier;
use forebay_vfs::Credentials;

use super::{ChunkTarget, DataCache};
use crate::{
    CHUNK,
    file::{CachedFile, ChunkOrigin},
    ledger::{Item, Mechanism, QUEUE_TIMEOUT, data_cost},
    readahead::Extent,
    speculative,
};

impl DataCache {
    /// The maximum read-ahead of one stream, in chunks. A quarter of the permits is left for chunks that are being
    /// cached, and for other streams.
    fn readahead_max(&self) -> u64 {
        let limit = if self.context.is_prefetching() { self.context.options().readahead / CHUNK } else { 0 };
        limit.min((self.readahead_limit as u64 * 3 / 4).max(crate::readahead::WINDOW_MIN))
    }

    /// Records a read and its user, and starts read-ahead if the read continues a stream.
    pub(super) fn record_read(
        self: &Arc<Self>,
        user: Option<&Credentials>,
        file: &CachedFile,
        offset: u64,
        count: u64,
    ) {
        let indices = {
            let mut state = file.state();
            let size = state.attributes.size;
            if size <= CHUNK {
                return;
            }
            let cold = state.cold_mut();
            if user.is_some() && cold.reads_as.as_ref() != user {
                cold.reads_as = user.cloned();
            }
            cold.reads.on_read(offset, count, size, CHUNK, self.readahead_max())
        };
        if !indices.is_empty()
            && let Some(file) = self.attributes.table.get(file.key())
        {
            self.read_ahead(&file, indices);
        }
    }

    /// Records that a read waits for the source. Extends its read-ahead, and fetches the whole file if that is due.
    pub(super) fn record_wait(self: &Arc<Self>, user: &Credentials, file: &Arc<CachedFile>, offset: u64) {
        let load = self.context.remote.load();
        let limit = self.readahead_max();
        let (size, indices, is_due) = {
            let mut state = file.state();
            let size = state.attributes.size;
            if size <= CHUNK {
                return;
            }
            let is_volatile = state.is_volatile();
            let reads = &mut state.cold_mut().reads;
            let indices = reads.on_wait(offset, Extent { size, chunk: CHUNK, limit }, load.round_trip, Instant::now());
            (size, indices, !is_volatile && reads.take_whole_file(size.div_ceil(CHUNK)))
        };
        self.read_ahead(file, indices);
        if is_due && size <= self.context.options().readahead {
            tokio::spawn(self.clone().fetch_whole_file(user.clone(), file.clone(), size.div_ceil(CHUNK)));
        }
    }

    /// Starts read-ahead of chunks, until the limit of read-ahead in flight is reached.
    fn read_ahead(self: &Arc<Self>, file: &Arc<CachedFile>, indices: Vec<u64>) {
        // The last reader's credentials suffice, since that user could have read the data.
        let user = file.state().cold().and_then(|cold| cold.reads_as.clone());
        let Some(user) = user else { return };
        for index in indices {
            let Some(target) = self.target(file, index) else { return };
            let tier = self.cache.contains(&target.key);
            if tier == Some(Tier::Ram) {
                continue;
            }
            let Ok(permit) = self.readahead_permits.clone().try_acquire_owned() else {
                file.state().cold_mut().reads.put_back(index, CHUNK);
                return self.context.counters.ahead_dropped.increment(tier.is_none().into());
            };
            if tier.is_none() {
                self.speculate(&user, file, target, (Mechanism::ReadAhead, 0), permit);
                continue;
            }
            let this = self.clone();
            tokio::spawn(async move {
                // The lookup promotes the chunk to RAM; the result is not needed.
                let _ = this.cache.get(&target.key).await;
                drop(permit);
            });
        }
    }

    async fn fetch_whole_file(self: Arc<Self>, user: Credentials, file: Arc<CachedFile>, chunks: u64) {
        for index in 0..chunks {
            let Ok(Ok(file_permit)) =
                tokio::time::timeout(QUEUE_TIMEOUT, self.whole_file_permits.clone().acquire_owned()).await
            else {
                return;
            };
            let is_allowed = self.context.may_speculate();
            let Some(target) = self.target(&file, index).filter(|target| is_allowed && target.length > 0) else {
                return;
            };
            if self.cache.contains(&target.key).is_none() {
                let Ok(permit) = self.readahead_permits.clone().try_acquire_owned() else { return };
                self.speculate(
                    &user,
                    &file,
                    target,
                    (Mechanism::ReadAhead, data_cost(target.length)),
                    (file_permit, permit),
                );
            }
        }
    }

    /// Starts fetching the first chunk of a large file.
    pub(crate) fn prefetch_head(self: &Arc<Self>, user: &Credentials, file: &Arc<CachedFile>, mechanism: Mechanism) {
        if self.readahead_max() > 0
            && file.state().is_head_worth_prefetching()
            && let Some(target) = self.target(file, 0)
            && let Ok(permit) = self.readahead_permits.clone().try_acquire_owned()
        {
            self.speculate(user, file, target, (mechanism, data_cost(target.length)), permit);
        }
    }

    /// Starts a speculative fetch, unless the chunk is in flight or the prefetch credit does not cover `cost`. `guard`
    /// is released once the chunk is cached.
    fn speculate(
        self: &Arc<Self>,
        user: &Credentials,
        file: &Arc<CachedFile>,
        target: ChunkTarget,
        (mechanism, cost): (Mechanism, u32),
        guard: impl Send + 'static,
    ) {
        let (key, index) = (file.key().into(), target.key.index);
        // The use of a predicted file is reported with its OPEN, and that of any other chunk with its first READ.
        let item = if mechanism == Mechanism::ReadAhead { Item::Chunk(key, index) } else { Item::Head(key) };
        if self.fetching.get(&(target.key, target.epoch)).is_none() && self.context.ledger.issue(item, mechanism, cost)
        {
            self.context.counters.ahead_chunks.increment(1);
            file.state().set_unread(index);
            drop(self.fetch(speculative(user), file, target, guard));
        }
    }

    /// Records a read of a chunk. Returns its origin if it is the first read of a prefetched one.
    pub(super) fn take_unread(&self, file: &CachedFile, index: u32) -> Option<ChunkOrigin> {
        let origin = file.state().take_unread_origin(index)?;
        self.context.ledger.record_use([Item::Chunk(file.key().into(), index)]);
        Some(origin)
    }
}
