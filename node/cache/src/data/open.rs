//! OPEN by filehandle: one round trip revalidates the file, and fetches the access mask and a small file's data.

use std::{sync::Arc, time::Instant};

use forebay_vfs::{
    Credentials, FileKind, SourceError,
    remote::{LookupOptions, LookupTarget, ObjectInfo},
};

use super::DataCache;
use crate::{
    file::{CachedFile, FileState, Freshness, RequestStamp, digest},
    policy::SMALL,
};

/// What an OPEN does if the source is unreachable and the policy's `serve_stale` has not run out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stale {
    Serve,
    Refuse,
}

impl Stale {
    /// Fails if stale data must not be served.
    pub(crate) fn allowed(self) -> Result<(), SourceError> {
        if self == Self::Serve { Ok(()) } else { Err(SourceError::Unavailable) }
    }
}

impl DataCache {
    /// Caches the attributes, the access mask and the small-file data in a reply.
    pub(crate) async fn admit_seen(
        &self,
        user: &Credentials,
        seen: &ObjectInfo,
        known: Option<&Arc<CachedFile>>,
        asked: RequestStamp,
    ) -> Arc<CachedFile> {
        let file = self.attributes.admit_with_access(user, seen, known, asked);
        if let Some(data) = &seen.data {
            let asked = self.attributes.answered(asked, &seen.attributes_from, file.cluster_key());
            self.keep_small(&file, &seen.attributes, data, asked).await;
        }
        file
    }

    /// Revalidates an object as an OPEN requires, and piggybacks the access mask and the data of a small file.
    pub(crate) async fn refresh_opened(
        self: &Arc<Self>,
        user: &Credentials,
        file: &Arc<CachedFile>,
        stale: Stale,
    ) -> Result<(), SourceError> {
        let now = Instant::now();
        let (fresh, known, read) = {
            let state = file.state();
            if state.gone {
                return Err(SourceError::Stale);
            }
            let fresh = self.attributes.is_valid(file, &state, Freshness::Open, now);
            let known = state.rights(digest(user), self.attributes.rights_since(file, now)).is_some();
            (fresh, known, self.worth_reading(file, &state))
        };
        if fresh && known && read == 0 {
            return Ok(());
        }
        if !fresh && known && read == 0 {
            let is_stale = self.attributes.revalidate_or_stale(user, file, Freshness::Open).await?.is_stale;
            return if is_stale { stale.allowed() } else { Ok(()) };
        }
        let asked = self.attributes.stamp_request();
        match self
            .attributes
            .lookup_attributes(user, LookupTarget::Object(file.id()), LookupOptions { access: true, read, open: true })
            .await
        {
            Ok(seen) => {
                self.admit_seen(user, &seen, Some(file), asked).await;
                Ok(())
            }
            Err(SourceError::Unavailable) => {
                stale.allowed().and_then(|()| self.attributes.or_stale(file, Err(SourceError::Unavailable)).map(drop))
            }
            Err(error) => Err(self.attributes.mark_if_stale(file, error)),
        }
    }

    /// The number of bytes to piggyback on an OPEN: all of a small file that is not cached, otherwise 0.
    pub(crate) fn worth_reading(&self, file: &CachedFile, state: &FileState) -> u32 {
        let size = state.attributes.size;
        let small = file.kind() == FileKind::Regular && (1..=SMALL).contains(&size) && state.changing == 0;
        if small && !self.has_chunk(file, state.content(), 0) { u32::try_from(size).unwrap_or(0) } else { 0 }
    }
}
