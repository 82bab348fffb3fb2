//! The revalidation of a file for an open. One round trip also fetches the access mask and a small file's data.
//!
//! A client reads by the size that it was given at the open, so attributes of a version that the source no longer has
//! may be served only together with all of that version's data.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use forebay_store::Fill;
use forebay_vfs::{
    Credentials, FileKind, SourceError,
    remote::{Health, LookupOptions, ObjectInfo},
};

use super::{DataCache, Intent};
use crate::{
    CHUNK,
    attributes::Asked,
    context::Miss,
    file::{CachedFile, FileState, Freshness, RequestStamp, Retained, Validated},
    freshness::{Operation, Verdict},
    policy::SMALL_FILE_MAX,
    version::Version,
};

/// A larger file never counts as wholly cached. A long read may well outlast a chunk's stay in the cache.
const WHOLE_FILE_MAX: u64 = 64 << 20;
/// How long an open waits for the data that another user's open fetches.
const PIGGYBACK_WAIT: Duration = Duration::from_secs(1);

impl DataCache {
    /// Caches the attributes, the access mask and the small-file data in a reply.
    pub(crate) async fn admit_object(
        &self,
        user: &Credentials,
        info: &ObjectInfo,
        cached: Option<&Arc<CachedFile>>,
        (stamp, fill): (RequestStamp, Fill),
    ) -> Arc<CachedFile> {
        let file = self.attributes.admit_with_access(user, info, cached, stamp);
        if info.data.is_some() {
            let stamp = self.attributes.stamp_reply(stamp, &info.attributes_from, file.cluster_key());
            self.insert_small(&file, info, (stamp, fill)).await;
        }
        file
    }

    /// Revalidates an object for an OPEN for reading that `began` then, and piggybacks the access mask and the data of a
    /// small file. The caller must [confirm](super::confirmation) the OPEN.
    pub(crate) async fn revalidate_for_open(
        &self,
        user: &Credentials,
        file: &Arc<CachedFile>,
        began: Instant,
    ) -> Result<(), SourceError> {
        if self.piggyback(user, file, began).is_none() {
            return self.fetch_for_open(user, file, began).await;
        }
        let serve = || self.fetch_for_open(user, file, Instant::now());
        self.context.share((Miss::Open, file.key(), user), serve).await
    }

    /// As [`DataCache::revalidate_for_open`], with a [check](crate::attributes::checks).
    pub(crate) async fn check_for_open(
        self: &Arc<Self>,
        user: &Credentials,
        file: &Arc<CachedFile>,
        began: Instant,
    ) -> Result<(), SourceError> {
        let check = self.attributes.check(user, file, Operation::Open { is_whole: true });
        let fill = self.revalidate_for_open(user, file, began);
        if !self.needs_piggyback(user, file, began) {
            // While the file is being mutated the reply is not cached, and a second one would not be either.
            let is_done = check.await?.is_some() && file.state().changing > 0;
            return if is_done { Ok(()) } else { self.complete_open(user, file, began).await };
        }
        if self.context.ownership.is_owner(file.cluster_key()) {
            // Its request is a check, unless another open's has made it needless.
            fill.await?;
            let is_checked = file.state().is_valid_for_call(began);
            return if is_checked { Ok(()) } else { check.await.map(drop) };
        }
        tokio::try_join!(fill, check)?;
        self.load_small(user, file).await;
        Ok(())
    }

    /// Fetches what an OPEN that `began` then still lacks after its check.
    pub(crate) async fn complete_open(
        self: &Arc<Self>,
        user: &Credentials,
        file: &Arc<CachedFile>,
        began: Instant,
    ) -> Result<(), SourceError> {
        let is_checked = file.state().is_valid_for_call(began);
        if !is_checked || self.needs_piggyback(user, file, began) {
            self.revalidate_for_open(user, file, began).await?;
        }
        self.load_small(user, file).await;
        Ok(())
    }

    /// Fetches the data of a small file that no piggyback has brought. If that fails, the file is opened at the source.
    async fn load_small(self: &Arc<Self>, user: &Credentials, file: &Arc<CachedFile>) {
        let is_missing = {
            let state = file.state();
            state.data_version().is_stable()
                && self.piggyback_len(file, &state) > 0
                && self.attributes.may_read(user, file, &state)
        };
        if is_missing && self.context.ownership.owners() > 1 && self.context.remote.health() != Health::Down {
            let _ = Box::pin(self.warm_chunk(user, file, 0, Intent::Read)).await;
        }
    }

    /// Keeps a file readable that has vanished at the source. The mutation that removed it may have ended the version whose
    /// data is cached.
    pub(crate) fn retain(&self, file: Arc<CachedFile>) -> Retained {
        let mut state = file.state();
        let last = Version::stable(&state.attributes);
        if !self.has_chunk(&file, state.data_id(), 0) && self.has_chunk(&file, last.number(), 0) {
            state.version = last;
        }
        drop(state);
        Retained::new(file)
    }

    /// With a grant, a READ gets the data from the file owner, which would revalidate it for a piggyback.
    fn needs_piggyback(&self, user: &Credentials, file: &CachedFile, now: Instant) -> bool {
        let state = file.state();
        self.attributes.cached_access(user, file, &state, now).is_none()
            || self.piggyback_len(file, &state) > 0 && !(state.grant != 0 && self.attributes.is_coherent(file, &state))
    }

    /// Revalidates the attributes for an OPEN that `began` then, with the request that would otherwise confirm it.
    pub(crate) async fn revalidate_exactly_for_open(
        &self,
        user: &Credentials,
        file: &Arc<CachedFile>,
        began: Instant,
    ) -> Result<Option<Validated>, SourceError> {
        let (open, need) = {
            let state = file.state();
            let open = self.open(file, &state);
            match self.attributes.verdict(file, &state, open, began) {
                Verdict::Gone => return Err(SourceError::Stale),
                Verdict::Serve | Verdict::ServeStale => return Ok(None),
                Verdict::ServeAndConfirm => (open, Freshness::Open),
                Verdict::Revalidate(need) => (open, need),
            }
        };
        self.attributes.request(user, file, (open, need), began).await.map(Some)
    }

    /// The bytes of data that an open lacks; `None` if it lacks neither those nor the user's access mask.
    fn piggyback(&self, user: &Credentials, file: &CachedFile, began: Instant) -> Option<u32> {
        let state = file.state();
        let read = self.piggyback_len(file, &state);
        (!state.gone && (read > 0 || self.attributes.cached_access(user, file, &state, began).is_none()))
            .then_some(read)
    }

    async fn fetch_for_open(
        &self,
        user: &Credentials,
        file: &Arc<CachedFile>,
        began: Instant,
    ) -> Result<(), SourceError> {
        let open = self.open(file, &file.state());
        let Some(read) = self.piggyback(user, file, began) else {
            return self.attributes.revalidate(user, file, open, began).await.map(drop);
        };
        // Each user needs an access mask of their own, but one request brings the data for all.
        let joined = (read > 0).then(|| self.piggybacks.join(file.key()));
        let other = joined.as_ref().filter(|(_, leader)| leader.is_none()).map(|(flight, _)| flight.clone());
        let (read, recalls) = (if other.is_some() { 0 } else { read }, self.context.policy().opens_at_source());
        let options = LookupOptions { access: true, read, open: true, recalls };
        match self.attributes.fetch(user, file, options, Asked::Owner).await {
            Ok((info, stamp)) => self.insert_small(file, &info, (stamp, Fill::Read)).await,
            Err(error) => self.attributes.or_stale(file, open, error).map(drop)?,
        }
        if let Some(other) = other {
            let _ = tokio::time::timeout(PIGGYBACK_WAIT, other).await;
        }
        Ok(())
    }

    /// [`Operation::Open`] of this object, after its check.
    pub(crate) fn open(&self, file: &CachedFile, state: &FileState) -> Operation {
        Operation::Open { is_whole: file.kind() != FileKind::Regular || self.is_whole(file, state) }
            .unchecked(&self.context.policy())
    }

    /// [`Operation::StatelessOpen`] of this object.
    pub(crate) fn stateless_open(&self, file: &CachedFile, state: &FileState, may_modify: bool) -> Operation {
        // Only the rule for small files depends on the data.
        let is_whole = state.attributes.size <= SMALL_FILE_MAX && self.is_whole(file, state);
        Operation::StatelessOpen { is_whole, may_modify }
    }

    /// Whether this node can serve all of the cached version without the source.
    pub(crate) fn is_whole(&self, file: &CachedFile, state: &FileState) -> bool {
        let size = state.attributes.size;
        size <= WHOLE_FILE_MAX && (0..size.div_ceil(CHUNK)).all(|index| self.has_chunk(file, state.data_id(), index))
    }

    /// The number of bytes to piggyback on an OPEN: all of a small file that is not cached, otherwise 0.
    pub(crate) fn piggyback_len(&self, file: &CachedFile, state: &FileState) -> u32 {
        let size = state.attributes.size;
        let small = file.kind() == FileKind::Regular && (1..=SMALL_FILE_MAX).contains(&size) && state.changing == 0;
        // Another node's data of a young file may be older than the open.
        let is_obtainable = || state.young_until().is_none() || self.context.ownership.is_owner(file.cluster_key());
        if small && is_obtainable() && !self.has_chunk(file, state.data_id(), 0) {
            u32::try_from(size).unwrap_or(0)
        } else {
            0
        }
    }
}
