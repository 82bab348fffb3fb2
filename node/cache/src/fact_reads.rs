//! Reads of what neither the attributes nor the chunks contain: link targets, holes, free space and extended attributes.

use std::{sync::Arc, time::Instant};

use bytes::Bytes;
use forebay_vfs::{
    Credentials, FileKind, SeekWhat, SourceError, SpaceAttributes,
    remote::{LookupOptions, LookupTarget, SourceCalls as _},
};

use crate::{CachedFile, CachedSource, context::Miss, for_client, freshness::Operation, policy::version_of};

impl CachedSource {
    /// The target of a symbolic link.
    pub async fn read_link(&self, user: &Credentials, link: &CachedFile) -> Result<Bytes, SourceError> {
        if link.kind() != FileKind::Symlink {
            return Err(SourceError::Errno(libc::EINVAL));
        }
        // The target is dropped when the link's attributes change.
        match self.cached_link(link) {
            Some(target) => Ok(target),
            None => self.context.share((Miss::ReadLink, link.key(), user), || self.fetch_link(user, link)).await,
        }
    }

    async fn fetch_link(&self, user: &Credentials, link: &CachedFile) -> Result<Bytes, SourceError> {
        if let Some(target) = self.cached_link(link) {
            return Ok(target);
        }
        let target = self
            .context
            .remote
            .read_link(&for_client(user), &link.id())
            .await
            .map_err(|e| self.attributes.mark_if_stale(link, e))?;
        link.state().cold_mut().link = Some(target.clone());
        Ok(target)
    }

    fn cached_link(&self, link: &CachedFile) -> Option<Bytes> {
        let state = link.state();
        if state.gone { None } else { state.cold()?.link.clone() }
    }

    /// The offset of the next data or hole. If the source cannot say where the holes of the cached version are, the whole
    /// file counts as data.
    pub async fn seek(
        self: &Arc<Self>,
        user: &Credentials,
        file: &Arc<CachedFile>,
        offset: u64,
        what: SeekWhat,
    ) -> Result<Option<u64>, SourceError> {
        match self.context.remote.seek(&for_client(user), &file.id(), offset, what).await {
            Err(SourceError::UNSUPPORTED | SourceError::Stale) => {}
            Err(error) => return Err(error),
            Ok(found) => {
                // Reporting data never makes a client skip any.
                let is_harmless =
                    what == SeekWhat::Data && found == Some(offset) && offset < file.state().attributes.size;
                if is_harmless || self.is_version_at_source(user, file).await? {
                    return Ok(found);
                }
            }
        }
        let size = self.attributes.revalidate(user, file, Operation::Read, Instant::now()).await?.attributes.size;
        Ok((offset < size).then_some(if what == SeekWhat::Data { offset } else { size }))
    }

    /// Fetches the space attributes of the object's file system. In an outage they are the last that the source gave.
    pub async fn space(&self, user: &Credentials, file: &CachedFile) -> Result<SpaceAttributes, SourceError> {
        match self.context.remote.space(&for_client(user), &file.id()).await {
            Ok(space) => {
                self.context.last_space.lock().insert(file.fsid(), space);
                Ok(space)
            }
            Err(error) => {
                self.attributes.or_stale(file, Operation::Read, error)?;
                self.context.last_space.lock().get(&file.fsid()).copied().ok_or(error)
            }
        }
    }

    /// Fetches the value of an extended attribute, which is never cached.
    pub async fn xattr_get(&self, user: &Credentials, file: &CachedFile, name: &[u8]) -> Result<Bytes, SourceError> {
        self.context.remote.xattr_get(&for_client(user), &file.id(), name).await
    }

    /// Fetches the names of the extended attributes, which are never cached.
    pub async fn xattr_list(&self, user: &Credentials, file: &CachedFile) -> Result<Vec<Bytes>, SourceError> {
        self.context.remote.xattr_list(&for_client(user), &file.id()).await
    }

    /// Whether the source still has the cached version. The cache does not adopt another one, because clients are
    /// reading this one.
    pub(crate) async fn is_version_at_source(
        &self,
        user: &Credentials,
        file: &CachedFile,
    ) -> Result<bool, SourceError> {
        let target = LookupTarget::Object(file.id());
        let reply = self
            .context
            .ownership
            .source()
            .lookup_attributes(&for_client(user), &target, LookupOptions::default())
            .await;
        let at_source = match reply.and_then(|reply| reply.object) {
            Err(SourceError::Stale) => return Ok(false),
            reply => reply?.attributes,
        };
        let state = file.state();
        // An invalid entry will be revalidated before the next read, and so adopts the source's version anyway.
        let is_served = self.attributes.verdict(file, &state, Operation::Read, Instant::now()).is_hit();
        Ok(!is_served || version_of(&at_source) == version_of(&state.attributes))
    }
}
