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
    remote::{LookupOptions, LookupTarget, ObjectInfo},
};

use super::DataCache;
use crate::{
    CHUNK,
    context::Miss,
    file::{CachedFile, FileState, Freshness, RequestStamp},
    policy::{Consistency, SMALL_FILE_MAX},
};

/// A larger file is revalidated at each open even if it is cached. That costs little beside reading it, and a long read
/// may well outlast the attribute timeout or a chunk's stay in the cache.
const WHOLE_FILE_MAX: u64 = 64 << 20;
/// How long an open waits for the data that another user's open fetches.
const PIGGYBACK_WAIT: Duration = Duration::from_secs(1);

/// How certain it is that a call begins the use of an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Opening {
    /// An OPEN.
    Certain,
    /// A call that may also be a `stat`, as with NFSv3, or a prediction.
    Possible,
}

/// What an open lacks.
enum Lack {
    Nothing,
    Attributes(Freshness),
    /// The user's access mask, this many bytes of data, or both.
    Piggyback(u32),
}

/// What an OPEN does if the source is unreachable and the policy's `serve_stale` has not run out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StalePolicy {
    Serve,
    Refuse,
}

impl StalePolicy {
    /// Fails if stale data must not be served.
    pub(crate) fn check(self) -> Result<(), SourceError> {
        if self == Self::Serve { Ok(()) } else { Err(SourceError::Unavailable) }
    }
}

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
        if let Some(data) = &info.data {
            let stamp = self.attributes.stamp_reply(stamp, &info.attributes_from, file.cluster_key());
            self.insert_small(&file, &info.attributes, data, (stamp, fill)).await;
        }
        file
    }

    /// Revalidates an object for an OPEN that `began` then, and piggybacks the access mask and the data of a small file.
    pub(crate) async fn revalidate_for_open(
        self: &Arc<Self>,
        user: &Credentials,
        file: &Arc<CachedFile>,
        stale: StalePolicy,
        began: Instant,
    ) -> Result<(), SourceError> {
        // An append at an outdated size would overwrite data, which no attribute timeout may allow. A series of appends
        // relies on the reply to the previous one for as long as the default policy does.
        let continues_writing = || {
            let state = file.state();
            state.is_being_written(began) && self.attributes.is_coherent(file, &state)
        };
        if stale == StalePolicy::Refuse
            && self.context.policy().consistency == Consistency::Scratch
            && !continues_writing()
        {
            return self.attributes.access_at_source(user, file).await.map(drop);
        }
        let lack = self.lack(user, file, began)?;
        if !matches!(lack, Lack::Piggyback(_)) {
            return self.fetch_for_open(user, file, stale, began, lack).await;
        }
        let serve = || async {
            let began = Instant::now();
            self.fetch_for_open(user, file, stale, began, self.lack(user, file, began)?).await
        };
        let miss = Miss::Open { name: None, may_be_stale: stale == StalePolicy::Serve };
        self.context.share((miss, file.key(), user), serve).await
    }

    fn lack(&self, user: &Credentials, file: &CachedFile, began: Instant) -> Result<Lack, SourceError> {
        let state = file.state();
        if state.gone {
            return Err(SourceError::Stale);
        }
        let (need, read) =
            (self.freshness_to_open(file, &state, Opening::Certain, began), self.piggyback_len(file, &state));
        Ok(if read > 0 || self.attributes.cached_access(user, file, &state, began).is_none() {
            Lack::Piggyback(read)
        } else if self.attributes.is_valid(file, &state, need, began) {
            Lack::Nothing
        } else {
            Lack::Attributes(need)
        })
    }

    async fn fetch_for_open(
        self: &Arc<Self>,
        user: &Credentials,
        file: &Arc<CachedFile>,
        stale: StalePolicy,
        began: Instant,
        lack: Lack,
    ) -> Result<(), SourceError> {
        match lack {
            Lack::Nothing => Ok(()),
            Lack::Attributes(need) => {
                let is_stale = self.attributes.revalidate_since(user, file, need, began).await?.is_stale;
                if is_stale { stale.check() } else { Ok(()) }
            }
            Lack::Piggyback(read) => {
                // Each user needs an access mask of their own, but one request brings the data for all.
                let joined = (read > 0).then(|| self.piggybacks.join(file.key()));
                let other = joined.as_ref().filter(|(_, leader)| leader.is_none()).map(|(flight, _)| flight.clone());
                self.lookup_for_open(user, file, stale, if other.is_some() { 0 } else { read }).await?;
                if let Some(other) = other {
                    let _ = tokio::time::timeout(PIGGYBACK_WAIT, other).await;
                }
                Ok(())
            }
        }
    }

    /// Fetches and caches the attributes, the user's access mask and the first `read` bytes.
    async fn lookup_for_open(
        &self,
        user: &Credentials,
        file: &Arc<CachedFile>,
        stale: StalePolicy,
        read: u32,
    ) -> Result<(), SourceError> {
        let stamp = self.attributes.stamp_request();
        match self
            .attributes
            .lookup_attributes(user, LookupTarget::Object(file.id()), LookupOptions { access: true, read, open: true })
            .await
        {
            Ok(info) => {
                self.admit_object(user, &info, Some(file), (stamp, Fill::Read)).await;
                Ok(())
            }
            Err(SourceError::Unavailable) => {
                stale.check().and_then(|()| self.attributes.or_stale(file, Err(SourceError::Unavailable)).map(drop))
            }
            Err(error) => Err(self.attributes.mark_if_stale(file, error)),
        }
    }

    /// How fresh an object's attributes must be for an open.
    pub(crate) fn freshness_to_open(
        &self,
        file: &CachedFile,
        state: &FileState,
        opening: Opening,
        now: Instant,
    ) -> Freshness {
        // Attributes that are about to expire would be revalidated in the middle of the client's reads.
        let is_servable = || self.is_whole(file, state) && !state.is_expiring(now);
        match (file.kind(), opening) {
            // The target of a replaced link may be gone, and clients do not retry after ENOENT.
            (FileKind::Symlink, _) => Freshness::Recent,
            (FileKind::Regular, Opening::Certain) if !is_servable() => Freshness::Now,
            (FileKind::Regular, Opening::Possible) if !is_servable() => Freshness::Recent,
            _ => Freshness::Open,
        }
    }

    /// Whether this node can serve all of the cached version without the source.
    pub(crate) fn is_whole(&self, file: &CachedFile, state: &FileState) -> bool {
        let size = state.attributes.size;
        size <= WHOLE_FILE_MAX && (0..size.div_ceil(CHUNK)).all(|index| self.has_chunk(file, state.version_id(), index))
    }

    /// Revalidates an object for an open without a piggyback.
    pub(crate) async fn revalidate_attributes_for_open(
        &self,
        user: &Credentials,
        file: &Arc<CachedFile>,
        opening: Opening,
        began: Instant,
    ) -> Result<(), SourceError> {
        let need = self.freshness_to_open(file, &file.state(), opening, began);
        self.attributes.revalidate_since(user, file, need, began).await.map(drop)
    }

    /// The number of bytes to piggyback on an OPEN: all of a small file that is not cached, otherwise 0.
    pub(crate) fn piggyback_len(&self, file: &CachedFile, state: &FileState) -> u32 {
        let size = state.attributes.size;
        let small = file.kind() == FileKind::Regular && (1..=SMALL_FILE_MAX).contains(&size) && state.changing == 0;
        if small && !self.has_chunk(file, state.version_id(), 0) { u32::try_from(size).unwrap_or(0) } else { 0 }
    }
}
