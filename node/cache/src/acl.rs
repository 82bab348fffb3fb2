//! The ACLs that mutations depend on, which come from the source itself.

use std::{borrow::Cow, sync::Arc, time::Instant};

use forebay_vfs::{Credentials, SetAttributes, SourceError, acl::Acl, remote::SourceCalls as _};

use crate::{CachedFile, CachedSource, file::CoarseTime, for_client, policy::OPEN_VALIDITY};

impl CachedSource {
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
