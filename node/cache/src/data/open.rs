//! OPEN by filehandle: one round trip revalidates the file, and fetches the access mask and a small file's data.

use std::{sync::Arc, time::Instant};

use forebay_vfs::{
    Credentials, FileKind, SourceError,
    remote::{LookupOptions, LookupTarget, ObjectInfo},
};

use super::DataCache;
use crate::{
    file::{CachedFile, FileState, Freshness, RequestStamp, digest},
    policy::SMALL_FILE_MAX,
};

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
        stamp: RequestStamp,
    ) -> Arc<CachedFile> {
        let file = self.attributes.admit_with_access(user, info, cached, stamp);
        if let Some(data) = &info.data {
            let stamp = self.attributes.stamp_reply(stamp, &info.attributes_from, file.cluster_key());
            self.insert_small(&file, &info.attributes, data, stamp).await;
        }
        file
    }

    /// Revalidates an object as an OPEN requires, and piggybacks the access mask and the data of a small file.
    pub(crate) async fn revalidate_for_open(
        self: &Arc<Self>,
        user: &Credentials,
        file: &Arc<CachedFile>,
        stale: StalePolicy,
    ) -> Result<(), SourceError> {
        let now = Instant::now();
        let (fresh, cached, read) = {
            let state = file.state();
            if state.gone {
                return Err(SourceError::Stale);
            }
            let fresh = self.attributes.is_valid(file, &state, Freshness::Open, now);
            let has_access = state.access(digest(user), self.attributes.access_cutoff(file, now)).is_some();
            (fresh, has_access, self.piggyback_len(file, &state))
        };
        if fresh && cached && read == 0 {
            return Ok(());
        }
        if !fresh && cached && read == 0 {
            let is_stale = self.attributes.revalidate_or_stale(user, file, Freshness::Open).await?.is_stale;
            return if is_stale { stale.check() } else { Ok(()) };
        }
        let stamp = self.attributes.stamp_request();
        match self
            .attributes
            .lookup_attributes(user, LookupTarget::Object(file.id()), LookupOptions { access: true, read, open: true })
            .await
        {
            Ok(info) => {
                self.admit_object(user, &info, Some(file), stamp).await;
                Ok(())
            }
            Err(SourceError::Unavailable) => {
                stale.check().and_then(|()| self.attributes.or_stale(file, Err(SourceError::Unavailable)).map(drop))
            }
            Err(error) => Err(self.attributes.mark_if_stale(file, error)),
        }
    }

    /// The number of bytes to piggyback on an OPEN: all of a small file that is not cached, otherwise 0.
    pub(crate) fn piggyback_len(&self, file: &CachedFile, state: &FileState) -> u32 {
        let size = state.attributes.size;
        let small = file.kind() == FileKind::Regular && (1..=SMALL_FILE_MAX).contains(&size) && state.changing == 0;
        if small && !self.has_chunk(file, state.version_id(), 0) { u32::try_from(size).unwrap_or(0) } else { 0 }
    }
}
