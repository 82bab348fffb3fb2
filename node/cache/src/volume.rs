//! The [`Volume`] implementation of a cached source. Only operations that pass through it cause prefetching.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use async_trait::async_trait;
use bytes::Bytes;
use forebay_meta::state::{FileKey, NodeId};
use forebay_vfs::{
    AccessMask, Credentials, FileAttributes, FileKind, NewObject, ObjectId, SeekWhat, SetAttributes, SourceError,
    SourceFsid, SourceHandle, SpaceAttributes, XattrSet,
    remote::{DirectoryChange, LookupOptions, LookupTarget, OpenPin},
    volume::{
        AccessAndAttributes, Created, EntrySink, FileAt, ListLimits, NameIn, NeedsKeeping, Object, PinnedFile, Renamed,
        Volume, WriteDone, own, own_shared,
    },
};

use super::{CachedFile, CachedSource, HIDDEN};
use crate::{
    CHUNK, Consistency,
    data::Stale,
    file::{Freshness, Needs},
};

type Result<T> = std::result::Result<T, SourceError>;

impl Object for CachedFile {
    fn id(&self) -> ObjectId {
        self.id()
    }

    fn fsid(&self) -> SourceFsid {
        self.fsid()
    }

    fn handle_bytes(&self) -> &[u8] {
        self.handle_bytes()
    }

    fn kind(&self) -> FileKind {
        self.kind()
    }

    fn is_root(&self) -> bool {
        self.is_root()
    }

    fn has_names(&self) -> bool {
        self.state().has_names()
    }

    fn is_small(&self) -> bool {
        self.is_small()
    }
}

/// A [`CachedSource`] as a [`Volume`]. Clones share the cache.
#[derive(Clone, Debug)]
pub struct CachedVolume(pub Arc<CachedSource>);

/// How a file stays usable when it is unlinked while open.
enum Leaving {
    /// No open file is affected.
    Nothing,
    /// An open at the source keeps the file usable.
    Open(Arc<CachedFile>, Box<dyn OpenPin>),
    /// The file needs a silly rename.
    Hide(Arc<CachedFile>),
}

impl Leaving {
    fn to_hide(&self) -> Option<&Arc<CachedFile>> {
        match self {
            Self::Hide(file) => Some(file),
            _ => None,
        }
    }

    fn kept(self, hidden: Option<super::SillyRename>) -> Option<PinnedFile> {
        match self {
            Self::Nothing => None,
            Self::Open(file, keeper) => Some(PinnedFile { file, keeper }),
            Self::Hide(file) => hidden.map(|hidden| PinnedFile { file, keeper: Box::new(hidden) }),
        }
    }
}

impl CachedVolume {
    /// Serves an operation from the cache if `serve` can, and reports the hit to the prefetcher.
    #[inline]
    fn hit<T>(
        &self,
        user: Option<&Credentials>,
        object: &dyn Object,
        needs: Needs,
        serve: impl FnOnce(&CachedFile) -> Option<T>,
    ) -> Option<Result<T>> {
        own(object).map(|file| serve(file).inspect(|_| self.0.prefetcher.on_hit(user, file, needs))).transpose()
    }

    /// Prepares the removal of a name. If a client has the file open, it is kept open at the source, or else needs a
    /// silly rename.
    async fn leaving(&self, user: &Credentials, what: NameIn<'_>, needs: NeedsKeeping<'_>) -> Result<Leaving> {
        let dir = own_shared(what.directory)?;
        let found = match self.0.lookup_now(user, &dir, what.name) {
            Some(found) => found,
            None => self.0.lookup(user, &dir, what.name).await,
        };
        let file = match found {
            Ok(file) if file.kind() == FileKind::Regular => file,
            Ok(_) | Err(SourceError::Errno(libc::ENOENT | libc::EACCES)) => return Ok(Leaving::Nothing),
            // The file may be open, so it must not be removed.
            Err(error) => return Err(error),
        };
        if !needs(&*file) {
            return Ok(Leaving::Nothing);
        }
        Ok(match self.0.keep_open(user, &file).await.ok().flatten() {
            Some(open) => Leaving::Open(file, open),
            None => Leaving::Hide(file),
        })
    }
}

/// What a READ at this offset needs, as far as the prefetcher can provide it.
fn read_needs(offset: u64) -> Needs {
    if offset < CHUNK { Needs::ATTRIBUTES | Needs::DATA } else { Needs::ATTRIBUTES }
}

/// Rejects names with the silly-rename prefix, because they would be hidden from listings.
fn reserved(name: &[u8]) -> Result<()> {
    if name.starts_with(HIDDEN) { Err(SourceError::Errno(libc::EACCES)) } else { Ok(()) }
}

#[async_trait]
impl Volume for CachedVolume {
    fn has_xattrs(&self) -> bool {
        self.0.remote().has_xattrs()
    }

    fn root_now(&self) -> Option<Arc<dyn Object>> {
        self.0.root_now().map(|root| root as _)
    }

    async fn root(&self, user: &Credentials) -> Result<Arc<dyn Object>> {
        Ok(self.0.root(user).await?)
    }

    fn resolve_now(&self, fsid: SourceFsid, handle: &SourceHandle) -> Option<Result<Arc<dyn Object>>> {
        self.0.resolve_now(fsid, handle).map(|file| Ok(file as _))
    }

    async fn resolve(&self, user: &Credentials, fsid: SourceFsid, handle: &SourceHandle) -> Result<Arc<dyn Object>> {
        Ok(self.0.resolve(user, fsid, handle).await?)
    }

    fn attributes_now(&self, object: &dyn Object) -> Option<Result<FileAttributes>> {
        self.hit(None, object, Needs::ATTRIBUTES, |file| self.0.attributes_now(file))
    }

    async fn attributes(&self, user: &Credentials, object: &Arc<dyn Object>) -> Result<FileAttributes> {
        let file = own_shared(object)?;
        self.0.prefetcher.demand(user, &file, Needs::ATTRIBUTES, self.0.attributes(user, &file)).await
    }

    fn attributes_since(&self, object: &dyn Object, began: Instant) -> Option<Result<FileAttributes>> {
        own(object).map(|file| self.0.attributes_since(file, began)).transpose()
    }

    fn attributes_lately(&self, object: &dyn Object) -> Option<Result<FileAttributes>> {
        self.0.context.cluster.as_ref()?;
        self.attributes_since(object, Instant::now().checked_sub(self.0.policy().longest_window(object.kind()))?)
    }

    async fn probe(&self, user: &Credentials, objects: &[ObjectId]) -> Result<Vec<Result<()>>> {
        let source = self.0.context.cluster.as_ref().map_or(&self.0.context.remote, |sharing| sharing.source.direct());
        let by = crate::speculative(user);
        let places: Vec<_> = objects.iter().copied().map(LookupTarget::Object).collect();
        let all = source.lookup_attributes_many(&by, &places, LookupOptions::default()).await?;
        Ok(all.into_iter().map(|seen| seen.and_then(|seen| seen.object).map(drop)).collect())
    }

    fn attribute_timeout(&self) -> Duration {
        self.0.policy().longest_window(FileKind::Regular)
    }

    fn last_attributes(&self, object: &dyn Object) -> Option<FileAttributes> {
        own::<CachedFile>(object).ok()?.state().last_attributes().cloned()
    }

    async fn attributes_at_source(&self, user: &Credentials, object: &Arc<dyn Object>) -> Result<FileAttributes> {
        self.0.attributes.attributes_at_source(user, own(&**object)?).await
    }

    fn take_out_of_band_change(&self, object: &dyn Object) -> bool {
        own::<CachedFile>(object).is_ok_and(|file| file.state().take_out_of_band_change())
    }

    async fn quota_available(&self, user: &Credentials, file: &Arc<dyn Object>) -> Result<Option<u64>> {
        self.0.context.remote.quota_available(&crate::for_client(user), &own::<CachedFile>(&**file)?.id()).await
    }

    async fn space(&self, user: &Credentials, object: &Arc<dyn Object>) -> Result<SpaceAttributes> {
        self.0.space(user, own(&**object)?).await
    }

    fn access_now(&self, user: &Credentials, object: &dyn Object) -> Option<Result<AccessMask>> {
        self.hit(Some(user), object, Needs::METADATA, |file| self.0.access_now(user, file))
    }

    fn look_now(&self, user: &Credentials, object: &dyn Object) -> Option<Result<AccessAndAttributes>> {
        self.hit(Some(user), object, Needs::METADATA, |file| self.0.attributes.look_now(user, file))
    }

    fn access_since(&self, user: &Credentials, object: &dyn Object, began: Instant) -> Option<Result<AccessMask>> {
        own(object).map(|file| self.0.access_since(user, file, began)).transpose()
    }

    async fn access(&self, user: &Credentials, object: &Arc<dyn Object>) -> Result<AccessMask> {
        let file = own_shared(object)?;
        self.0.prefetcher.demand(user, &file, Needs::METADATA, self.0.access(user, &file)).await
    }

    fn lookup_now(&self, user: &Credentials, dir: &dyn Object, name: &[u8]) -> Option<Result<Arc<dyn Object>>> {
        match own(dir) {
            Ok(dir) => {
                let found = self.0.lookup_now(user, dir, name)?;
                self.0.prefetcher.on_lookup(user, dir, &found);
                Some(found.map(|file| file as _))
            }
            Err(error) => Some(Err(error)),
        }
    }

    async fn lookup(&self, user: &Credentials, dir: &Arc<dyn Object>, name: &[u8]) -> Result<Arc<dyn Object>> {
        let dir = own_shared(dir)?;
        let lookup = self.0.lookup(user, &dir, name);
        Ok(self.0.prefetcher.demand_name(user, (&dir, name), Needs::NONE, lookup, |file| file).await?)
    }

    fn lookup_to_open_now(
        &self,
        user: &Credentials,
        dir: &dyn Object,
        name: &[u8],
    ) -> Option<Result<(Arc<dyn Object>, u64)>> {
        let dir = own(dir).ok()?;
        let (file, change) = self.0.lookup_to_open_now(user, dir, name)?;
        self.0.prefetcher.on_open(user, dir, &file);
        Some(Ok((file, change)))
    }

    async fn lookup_to_open(
        &self,
        user: &Credentials,
        dir: &Arc<dyn Object>,
        name: &[u8],
    ) -> Result<(Arc<dyn Object>, u64)> {
        let dir = own_shared(dir)?;
        let lookup = self.0.lookup_to_open(user, &dir, name);
        let (file, change) =
            self.0.prefetcher.demand_name(user, (&dir, name), Needs::OPEN, lookup, |(file, _)| file).await?;
        Ok((file, change))
    }

    async fn refresh_to_open(&self, user: &Credentials, object: &Arc<dyn Object>) -> Result<()> {
        let file = own_shared(object)?;
        self.0.prefetcher.demand(user, &file, Needs::OPEN, self.0.refresh_to_open(user, &file)).await
    }

    async fn lookup_to_write(
        &self,
        user: &Credentials,
        dir: &Arc<dyn Object>,
        name: &[u8],
    ) -> Result<(Arc<dyn Object>, u64)> {
        let (file, change) = self.0.directories.open_by_name(user, &own_shared(dir)?, name, Stale::Refuse).await?;
        Ok((file, change))
    }

    async fn refresh_to_write(&self, user: &Credentials, object: &Arc<dyn Object>) -> Result<()> {
        self.0.data.refresh_opened(user, &own_shared(object)?, Stale::Refuse).await
    }

    async fn revalidate_for_stateless_open(&self, user: &Credentials, file: &Arc<dyn Object>) -> Result<()> {
        // Under the other policies an open needs nothing fresher than any other call.
        if self.0.policy().consistency != Consistency::CloseToOpen {
            return Ok(());
        }
        let file = own_shared(file)?;
        self.0
            .prefetcher
            .demand(
                user,
                &file,
                Needs::ATTRIBUTES | Needs::FRESH,
                self.0.attributes.revalidate(user, &file, Freshness::Open),
            )
            .await
            .map(drop)
    }

    async fn parent(&self, user: &Credentials, dir: &Arc<dyn Object>) -> Result<Option<Arc<dyn Object>>> {
        Ok(self.0.parent(user, own(&**dir)?).await?.map(|dir| dir as _))
    }

    fn read_now(&self, file: &dyn Object, offset: u64, count: usize) -> Option<Result<(Bytes, bool)>> {
        self.hit(None, file, read_needs(offset), |file| self.0.read_now(file, offset, count))
    }

    async fn read(
        &self,
        user: &Credentials,
        file: &Arc<dyn Object>,
        offset: u64,
        count: usize,
    ) -> Result<(Bytes, bool)> {
        let file = own_shared(file)?;
        self.0.prefetcher.demand(user, &file, read_needs(offset), self.0.read(user, &file, offset, count)).await
    }

    async fn write(
        &self,
        user: &Credentials,
        file: &Arc<dyn Object>,
        offset: u64,
        data: Bytes,
        stable: bool,
    ) -> Result<WriteDone> {
        self.0.write(user, &own_shared(file)?, offset, data, stable).await
    }

    async fn commit(&self, user: &Credentials, file: &Arc<dyn Object>) -> Result<u64> {
        self.0.commit(user, own(&**file)?).await
    }

    async fn set_attributes(
        &self,
        user: &Credentials,
        object: &Arc<dyn Object>,
        set: &SetAttributes,
        _by_open: bool,
    ) -> Result<()> {
        self.0.set_attributes(user, own(&**object)?, set).await
    }

    async fn create(
        &self,
        user: &Credentials,
        dir: &Arc<dyn Object>,
        name: &[u8],
        exclusive: bool,
        set: &SetAttributes,
    ) -> Result<Created> {
        reserved(name)?;
        let (file, is_new, directory) = self.0.create(user, &own_shared(dir)?, name, exclusive, set).await?;
        Ok(Created { file, is_new, directory })
    }

    async fn make(
        &self,
        user: &Credentials,
        dir: &Arc<dyn Object>,
        name: &[u8],
        object: &NewObject,
        set: &SetAttributes,
    ) -> Result<(Arc<dyn Object>, DirectoryChange)> {
        reserved(name)?;
        let set = SetAttributes { size: None, ..set.clone() };
        let (file, change) = self.0.make(user, &own_shared(dir)?, name, object, &set).await?;
        Ok((file, change))
    }

    async fn link(
        &self,
        user: &Credentials,
        object: &Arc<dyn Object>,
        dir: &Arc<dyn Object>,
        name: &[u8],
    ) -> Result<DirectoryChange> {
        reserved(name)?;
        self.0.link(user, &own_shared(object)?, &own_shared(dir)?, name).await
    }

    async fn remove(
        &self,
        user: &Credentials,
        what: NameIn<'_>,
        needs: NeedsKeeping<'_>,
    ) -> Result<(DirectoryChange, Option<PinnedFile>)> {
        let leaving = self.leaving(user, what, needs).await?;
        let hide = leaving.to_hide().is_some();
        let (change, hidden) = self.0.remove(user, &own_shared(what.directory)?, what.name, hide).await?;
        Ok((change, leaving.kept(hidden)))
    }

    async fn rename(
        &self,
        user: &Credentials,
        from: NameIn<'_>,
        to: NameIn<'_>,
        needs: NeedsKeeping<'_>,
    ) -> Result<Renamed> {
        reserved(to.name)?;
        let leaving = self.leaving(user, to, needs).await?;
        let (source, target) = (own_shared(from.directory)?, own_shared(to.directory)?);
        let renamed = self.0.rename(user, (&source, from.name), (&target, to.name), leaving.to_hide()).await?;
        let (from, to, hidden) = renamed;
        Ok(Renamed { from, to, replaced: leaving.kept(hidden) })
    }

    async fn keep_open(&self, user: &Credentials, file: &Arc<dyn Object>) -> Option<Box<dyn OpenPin>> {
        self.0.keep_open(user, own(&**file).ok()?).await.ok().flatten()
    }

    fn tell_access(&self, user: &Credentials, file: &Arc<dyn Object>) {
        if let Ok(file) = own_shared(file) {
            self.0.tell_access(user, &file);
        }
    }

    async fn open_to_write(&self, user: &Credentials, file: &Arc<dyn Object>) -> Result<()> {
        self.0.open_to_write(user, own(&**file)?).await
    }

    async fn read_link(&self, user: &Credentials, link: &Arc<dyn Object>) -> Result<Bytes> {
        self.0.read_link(user, own(&**link)?).await
    }

    async fn read_directory(
        &self,
        user: &Credentials,
        dir: &Arc<dyn Object>,
        cookie: u64,
        limits: ListLimits,
        want_objects: bool,
        sink: EntrySink<'_>,
    ) -> Result<bool> {
        let dir = own_shared(dir)?;
        let needs = if cookie == 0 { Needs::METADATA | Needs::LISTING } else { Needs::METADATA };
        self.0
            .prefetcher
            .demand(user, &dir, needs, self.0.read_directory(user, &dir, cookie, limits, want_objects, sink))
            .await
    }

    async fn seek(&self, user: &Credentials, from: FileAt<'_>, what: SeekWhat) -> Result<Option<u64>> {
        self.0.seek(user, &own_shared(from.file)?, from.offset, what).await
    }

    async fn allocate(&self, user: &Credentials, from: FileAt<'_>, length: u64, punch: bool) -> Result<()> {
        self.0.allocate(user, own(&**from.file)?, from.offset, length, punch).await
    }

    async fn copy(&self, user: &Credentials, from: FileAt<'_>, to: FileAt<'_>, length: u64) -> Result<WriteDone> {
        let (source, target) = (own_shared(from.file)?, own_shared(to.file)?);
        let (count, verifier) = self.0.copy(user, (&source, from.offset), (&target, to.offset), length).await?;
        // An empty copy needs no COMMIT.
        Ok(WriteDone { count, stable: count == 0, verifier })
    }

    fn data_holders(&self, file: &dyn Object, offset: u64) -> Vec<NodeId> {
        own::<CachedFile>(file).map_or_else(|_| Vec::new(), |file| self.0.remote().data_holders(&file.id(), offset))
    }

    fn shared_key(&self, object: &dyn Object) -> Option<FileKey> {
        own::<CachedFile>(object).ok().and_then(|object| self.shared_key_of(&object.id()))
    }

    fn shared_key_of(&self, object: &ObjectId) -> Option<FileKey> {
        self.0.remote().shared_key(object)
    }

    async fn xattr_get(&self, user: &Credentials, object: &Arc<dyn Object>, name: &[u8]) -> Result<Bytes> {
        self.0.xattr_get(user, own(&**object)?, name).await
    }

    async fn xattr_list(&self, user: &Credentials, object: &Arc<dyn Object>) -> Result<Vec<Bytes>> {
        self.0.xattr_list(user, own(&**object)?).await
    }

    async fn xattr_set(
        &self,
        user: &Credentials,
        object: &Arc<dyn Object>,
        name: &[u8],
        value: &Bytes,
        how: XattrSet,
    ) -> Result<DirectoryChange> {
        self.0.xattr_set(user, own(&**object)?, name, value, how).await
    }

    async fn xattr_remove(&self, user: &Credentials, object: &Arc<dyn Object>, name: &[u8]) -> Result<DirectoryChange> {
        self.0.xattr_remove(user, own(&**object)?, name).await
    }
}
