//! Caches ACLs, which NFSv3 clients request for every file that they list and every directory in which they create one.
use std::{borrow::Cow, sync::Arc, time::Instant};

use forebay_vfs::{Credentials, SetAttributes, SourceError, acl::Acl, remote::SourceCalls as _};

use crate::{
    CachedFile, CachedSource,
    context::Miss,
    file::{CoarseTime, FileState, digest},
    for_client,
    policy::OPEN_VALIDITY,
};

impl CachedSource {
    pub(crate) async fn acl(&self, user: &Credentials, file: &Arc<CachedFile>) -> Result<Acl, SourceError> {
        let stat = self.directories.stat();
        self.attributes.revalidate(user, file, stat, Instant::now()).await?;
        let acl = match self.cached_acl(user, file) {
            Some(acl) => Ok(acl),
            None => self.context.share((Miss::Acl, file.key(), user), || self.fetch_acl(user, file)).await,
        };
        acl.or_else(|error| {
            self.attributes.or_stale(file, stat, error)?;
            file.state().acl(digest(user), CoarseTime::NEVER).cloned().ok_or(error)
        })
    }

    fn cached_acl(&self, user: &Credentials, file: &CachedFile) -> Option<Acl> {
        let (cutoff, state) = (self.attributes.access_cutoff(file, Instant::now()), file.state());
        state.acl(digest(user), cutoff).filter(|_| state.changing == 0).cloned()
    }

    async fn fetch_acl(&self, user: &Credentials, file: &Arc<CachedFile>) -> Result<Acl, SourceError> {
        if let Some(acl) = self.cached_acl(user, file) {
            return Ok(acl);
        }
        let version_of = |state: &FileState| (state.version_id(), state.attributes.change);
        let (stamp, version) = (self.attributes.stamp_request(), version_of(&file.state()));
        let acl = self.acl_at_source(user, file).await?;
        let mut state = file.state();
        if state.changing == 0 && state.epoch <= stamp.epoch && version_of(&state) == version {
            state.set_acl(digest(user), acl.clone(), CoarseTime::at(stamp.at), &self.attributes.access_overflow);
        }
        Ok(acl)
    }

    pub(crate) async fn acl_at_source(&self, user: &Credentials, file: &Arc<CachedFile>) -> Result<Acl, SourceError> {
        let acl = self.context.remote.acl(&for_client(user), &file.id()).await;
        acl.map_err(|error| self.attributes.mark_if_stale(file, error))
    }

    /// The attributes with which to create an entry of `dir`. A default ACL overrides the umask (RFC 8275), but NFSv3
    /// leaves that rule to the client.
    pub(crate) async fn for_new_entry<'a>(
        &self,
        user: &Credentials,
        dir: &Arc<CachedFile>,
        set: &'a SetAttributes,
    ) -> Result<Cow<'a, SetAttributes>, SourceError> {
        if !self.context.is_nfs3
            || set.masked_mode() == set.mode
            || self.context.remote.determine_acl_model().await?.is_none()
        {
            return Ok(Cow::Borrowed(set));
        }
        let now = Instant::now();
        let cutoff = now.checked_sub(OPEN_VALIDITY).map_or(CoarseTime::NEVER, CoarseTime::at);
        let known = dir.state().cold().and_then(|cold| cold.has_default_acl).filter(|(at, _)| *at >= cutoff);
        let has_default = match known {
            Some((_, has_default)) => has_default,
            None => {
                let has_default = match self.acl_at_source(user, dir).await {
                    Err(SourceError::Unavailable) => return Err(SourceError::Unavailable),
                    acl => matches!(acl, Ok(Acl::Posix(acls)) if acls.default.is_some()),
                };
                dir.state().cold_mut().has_default_acl = Some((CoarseTime::at(now), has_default));
                has_default
            }
        };
        Ok(if has_default { Cow::Owned(SetAttributes { umask: None, ..set.clone() }) } else { Cow::Borrowed(set) })
    }
}
