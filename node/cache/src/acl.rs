//! Caches ACLs, which NFSv3 clients request for every file that they list and every directory in which they create one.
use std::{sync::Arc, time::Instant};

use forebay_vfs::{Credentials, SourceError, acl::Acl};

use crate::{
    CachedFile, CachedSource,
    file::{CoarseTime, Freshness, digest},
    for_client,
};

impl CachedSource {
    pub(crate) async fn acl(&self, user: &Credentials, file: &Arc<CachedFile>) -> Result<Acl, SourceError> {
        self.attributes.revalidate(user, file, Freshness::Timeout).await?;
        let (cutoff, stamp) = (self.attributes.access_cutoff(file, Instant::now()), self.attributes.stamp_request());
        let (cached, version) = {
            let state = file.state();
            let cached = state.cold().and_then(|cold| cold.acl.as_deref());
            let cached =
                cached.filter(|(reader, at, _)| *reader == digest(user) && *at >= cutoff && state.changing == 0);
            (cached.map(|(.., acl)| acl.clone()), state.version_id())
        };
        if let Some(acl) = cached {
            return Ok(acl);
        }
        let acl = self.acl_at_source(user, file).await?;
        let mut state = file.state();
        if state.changing == 0 && state.epoch <= stamp.epoch && state.version_id() == version {
            state.cold_mut().acl = Some(Box::new((digest(user), CoarseTime::at(stamp.at), acl.clone())));
        }
        Ok(acl)
    }

    pub(crate) async fn acl_at_source(&self, user: &Credentials, file: &Arc<CachedFile>) -> Result<Acl, SourceError> {
        let acl = self.context.remote.acl(&for_client(user), &file.id()).await;
        acl.map_err(|error| self.attributes.mark_if_stale(file, error))
    }
}
