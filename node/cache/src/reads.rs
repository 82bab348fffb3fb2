//! The read-only operations of [`CachedSource`], which its parts implement.

use std::{sync::Arc, time::Instant};

use bytes::Bytes;
use forebay_vfs::{
    AccessMask, Credentials, FileAttributes, SourceError, SourceFsid, SourceHandle, SpaceAttributes,
    remote::SourceCalls as _,
    volume::{EntrySink, ListLimits, Use},
};

use crate::{
    CachedFile, CachedOptions, CachedSource, Policy,
    directory::{CachedName, ListRequest, Reader},
    file::{Freshness, Needs},
    for_client,
    freshness::Operation,
};

impl CachedSource {
    pub fn policy(&self) -> Policy {
        self.context.policy()
    }

    pub fn options(&self) -> CachedOptions {
        self.context.options()
    }

    /// Whether the export's path has been resolved, however long ago.
    pub fn has_root(&self) -> bool {
        self.attributes.known_root().is_some()
    }

    /// The file system of the export's root, if its path has been resolved.
    pub fn root_fsid(&self) -> Option<SourceFsid> {
        self.attributes.known_root().map(|root| root.fsid())
    }

    /// The export's root, for a mount.
    pub async fn root(&self, user: &Credentials) -> Result<Arc<CachedFile>, SourceError> {
        match self.attributes.root(user).await {
            Err(SourceError::Unavailable) => Box::pin(self.names.root()).await.ok_or(SourceError::Unavailable),
            root => root,
        }
    }

    /// The object with this filehandle, if it is cached.
    pub fn resolve_now(&self, fsid: SourceFsid, handle: &SourceHandle) -> Option<Arc<CachedFile>> {
        self.attributes.resolve_now(fsid, handle)
    }

    /// Fetches the attributes of the object with this filehandle, and caches it.
    pub async fn resolve(
        &self,
        user: &Credentials,
        fsid: SourceFsid,
        handle: &SourceHandle,
    ) -> Result<Arc<CachedFile>, SourceError> {
        self.attributes.resolve(user, fsid, handle).await
    }

    /// The parent directory; `None` at the export's root.
    pub async fn parent(&self, user: &Credentials, dir: &CachedFile) -> Result<Option<Arc<CachedFile>>, SourceError> {
        self.attributes.parent(user, dir).await
    }

    /// The cached attributes, if they are valid.
    pub fn attributes_now(&self, file: &CachedFile) -> Option<FileAttributes> {
        self.attributes.attributes_now(file, self.directories.stat(), Instant::now())
    }

    pub async fn attributes(
        self: &Arc<Self>,
        user: &Credentials,
        file: &Arc<CachedFile>,
    ) -> Result<FileAttributes, SourceError> {
        let validated =
            self.attributes.revalidate_attributes(user, file, self.directories.stat(), Instant::now()).await?;
        Ok(self.attributes.client_attributes(&file.state(), &validated.attributes))
    }

    /// What an operation on an object's attributes needs, as far as the prefetcher can provide it.
    #[inline]
    pub(crate) fn needs_of(&self, file: &CachedFile, operation: Operation) -> Needs {
        match operation {
            Operation::Ask(_) | Operation::StatelessOpen { .. } if self.attributes.needs_check(file, operation) => {
                Needs::CHECK
            }
            Operation::StatelessOpen { .. } => Needs::ATTRIBUTES | Needs::FRESH,
            Operation::Attributes(_) | Operation::Ask(_) if self.policy().has_recent_attributes() => {
                Needs::ATTRIBUTES | Needs::FRESH
            }
            _ => Needs::ATTRIBUTES,
        }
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

    /// A user's access mask as the source reports it, from the cache if possible.
    pub async fn access(
        self: &Arc<Self>,
        user: &Credentials,
        file: &Arc<CachedFile>,
    ) -> Result<AccessMask, SourceError> {
        self.attributes.access(user, file, self.directories.stat(), Instant::now()).await
    }

    /// Returns data and the EOF flag if the range lies within one chunk in RAM and needs no revalidation.
    pub fn read_now(self: &Arc<Self>, file: &CachedFile, offset: u64, count: usize) -> Option<(Bytes, bool)> {
        self.data.read_now(file, (offset, count), Operation::Read, Use::Held.now())
    }

    /// Returns data and the EOF flag. A read is short only at the end of the file.
    pub async fn read(
        self: &Arc<Self>,
        user: &Credentials,
        file: &Arc<CachedFile>,
        offset: u64,
        count: usize,
    ) -> Result<(Bytes, bool), SourceError> {
        self.data.read(user, file, (offset, count), Operation::Read, Use::Held.now()).await
    }

    /// Passes the entries after `cookie` to `sink`, within `limits`. Returns `true` at the end of the directory.
    /// Without `want_files`, entries have no attributes.
    pub async fn read_directory(
        self: &Arc<Self>,
        user: &Credentials,
        dir: &Arc<CachedFile>,
        cookie: u64,
        limits: impl Into<ListLimits>,
        want_files: bool,
        sink: EntrySink<'_>,
    ) -> Result<bool, SourceError> {
        let request =
            ListRequest { cookie, limits: limits.into(), reader: want_files.then_some(Reader::Client), opened: None };
        self.directories.read_directory(user, dir, request, sink).await
    }

    /// Revalidates an object as an OPEN requires, and piggybacks the access mask and the data of a small file.
    pub async fn refresh_to_open(
        self: &Arc<Self>,
        user: &Credentials,
        file: &Arc<CachedFile>,
    ) -> Result<(), SourceError> {
        let began = Instant::now();
        if self.attributes.needs_check(file, Operation::Open { is_whole: true }) {
            return Box::pin(self.data.check_for_open(user, file, began)).await;
        }
        // The client has resolved the name in its own cache, as in NFSv3, so only the file can show that it was replaced.
        let stateless = {
            let state = file.state();
            let has_timeout = self.attributes.need(&state, self.data.open(file, &state)) == Freshness::Timeout;
            has_timeout.then(|| self.directories.stateless_open(user, file, &state, began))
        };
        if let Some(operation) = stateless {
            self.attributes.revalidate(user, file, operation, began).await?;
        }
        self.data.revalidate_for_open(user, file, began).await
    }

    /// Resolves a name for an OPEN, and returns the file and the directory's change attribute. One round trip fetches
    /// the attributes of both, the user's access mask and the data of a small file.
    pub async fn lookup_to_open(
        self: &Arc<Self>,
        user: &Credentials,
        dir: &Arc<CachedFile>,
        name: &[u8],
    ) -> Result<(Arc<CachedFile>, u64), SourceError> {
        let (began, needs_check) = (Instant::now(), self.attributes.needs_check(dir, self.directories.ask()));
        if needs_check && let Some((file, change)) = self.directories.check_name(user, (dir, name), true, began).await?
        {
            match self.data.complete_open(user, &file, began).await {
                // It has just been removed or replaced.
                Err(SourceError::Stale) => {}
                Ok(()) if !file.state().has_names() => {}
                completed => return completed.map(|()| (file, change)),
            }
        }
        let (file, change) = self.directories.open_by_name(user, dir, name).await?;
        if file.state().has_names() {
            return Ok((file, change));
        }
        self.resolve_again(user, dir, name, &file).await?;
        let (file, change) = self.directories.open_by_name(user, dir, name).await?;
        if file.state().gone { Err(SourceError::Stale) } else { Ok((file, change)) }
    }

    /// Resolves a name at the source after it has led to an object that no longer exists.
    async fn resolve_again(
        self: &Arc<Self>,
        user: &Credentials,
        dir: &Arc<CachedFile>,
        name: &[u8],
        vanished: &CachedFile,
    ) -> Result<Arc<CachedFile>, SourceError> {
        let found = self.directories.lookup_at_source(user, dir, name, Instant::now()).await;
        if found.as_ref().is_ok_and(|file| file.key() != vanished.key()) {
            return found;
        }
        // The directory may be one that a release has replaced and is now emptying.
        self.repair.on_vanished(vanished.cluster_key()).await;
        found
    }

    /// Repairs the names that lead to an object that no longer exists.
    pub(crate) async fn on_vanished(self: &Arc<Self>, user: &Credentials, vanished: &CachedFile) {
        if !self.is_replaced(user, vanished).await {
            self.repair.on_vanished(vanished.cluster_key()).await;
        }
    }

    /// Whether the name under which a file was listed leads to another one. The path to its directory is then intact, and
    /// all nodes have learnt of that directory's new version. After an `rsync`, this saves a repair for each file.
    pub(crate) async fn is_replaced(self: &Arc<Self>, user: &Credentials, vanished: &CachedFile) -> bool {
        let Some((page, index)) = vanished.state().listed() else { return false };
        let Some(dir) = self.attributes.table.peek(page.dir.into()) else { return false };
        let found = match self.directories.cached_name(&dir, page.name(index)) {
            CachedName::Positive(file) if file.key() != vanished.key() => Ok(file),
            _ => self.directories.lookup_at_source(user, &dir, page.name(index), Instant::now()).await,
        };
        found.is_ok_and(|file| file.key() != vanished.key())
    }

    /// Resolves a name from the cache; `None` if that needs a request.
    pub fn lookup_now(
        &self,
        user: &Credentials,
        dir: &CachedFile,
        name: &[u8],
    ) -> Option<Result<Arc<CachedFile>, SourceError>> {
        self.directories.lookup_now(user, dir, name, Instant::now())
    }

    pub async fn lookup(
        self: &Arc<Self>,
        user: &Credentials,
        dir: &Arc<CachedFile>,
        name: &[u8],
    ) -> Result<Arc<CachedFile>, SourceError> {
        let file = self.directories.lookup(user, dir, name).await?;
        if file.state().has_names() { Ok(file) } else { self.resolve_again(user, dir, name, &file).await }
    }
}
