//! A local directory as a volume. Operations that may wait for the disk run on a blocking thread, others inline.

use std::{ops::ControlFlow, sync::Arc};

use async_trait::async_trait;
use bytes::Bytes;
use forebay_pages::Piped;
use forebay_vfs::{
    AccessMask, Advice, Credentials, DirectoryEntry, EntryObject, FileAttributes, FileKind, NewObject, ObjectId,
    ReadOutcome, SeekWhat, SetAttributes, SourceError, SourceFsid, SourceHandle, SpaceAttributes, XattrSet,
    acl::{Acl, AclModel},
    remote::{DirectoryChange, OpenPin},
    volume::{
        AccessAndAttributes, Call, Created, EntrySink, FileAt, Found, ListLimits, Lister, NameIn, NeedsPin, Object,
        PinnedFile, Renamed, Volume, WriteDone, downcast, downcast_arc,
    },
};

use super::{LocalFile, LocalSource, buffers, change_info::EntryChange, data::BLOCKING_WRITE_MIN};

type Result<T> = std::result::Result<T, SourceError>;

impl Object for LocalFile {
    fn id(&self) -> ObjectId {
        self.id()
    }

    fn fsid(&self) -> SourceFsid {
        self.fsid()
    }

    fn handle(&self) -> SourceHandle {
        *self.handle()
    }

    fn handle_bytes(&self) -> &[u8] {
        self.handle().as_bytes()
    }

    fn kind(&self) -> FileKind {
        self.kind()
    }

    fn is_root(&self) -> bool {
        self.is_root()
    }
}

/// A local directory. Clones share one source.
#[derive(Clone, Debug)]
pub struct LocalVolume(pub Arc<LocalSource>);

/// A file that is pinned for as long as this lives.
#[derive(Debug)]
struct Pinned(Arc<LocalFile>);

impl Pinned {
    fn new(file: Arc<LocalFile>) -> Self {
        file.pin();
        Self(file)
    }
}

impl OpenPin for Pinned {
    fn holds(&self) -> bool {
        true
    }
}

impl Drop for Pinned {
    fn drop(&mut self) {
        self.0.unpin();
    }
}

impl LocalVolume {
    fn find(&self, user: &Credentials, dir: &dyn Object, name: &[u8], call: Call) -> Result<Found> {
        let dir = downcast(dir)?;
        let object = self.0.lookup(user, dir, name)?;
        Ok(Found { object, change: if call.purpose.is_open() { self.0.attributes(dir)?.change } else { 0 } })
    }

    /// Runs work that may wait for the disk on a blocking thread.
    async fn on_disk<T: Send + 'static>(
        &self,
        file: &Arc<dyn Object>,
        work: impl FnOnce(&LocalSource, &Arc<LocalFile>) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let (source, file) = (self.0.clone(), downcast_arc(file)?);
        tokio::task::spawn_blocking(move || work(&source, &file)).await.unwrap_or_else(|error| {
            tracing::error!(%error, "blocking file system task failed");
            Err(SourceError::Errno(libc::EIO))
        })
    }

    /// Pins the file that a name resolves to before it is unlinked, because a client may open it until the last moment.
    fn pin_name(source: &LocalSource, user: &Credentials, dir: &LocalFile, name: &[u8]) -> Option<PinnedFile> {
        let file = source.lookup(user, dir, name).ok().filter(|file| file.kind() == FileKind::Regular)?;
        Some(PinnedFile { file: file.clone(), keeper: Box::new(Pinned::new(file)) })
    }
}

#[async_trait]
impl Volume for LocalVolume {
    fn is_local(&self) -> bool {
        true
    }

    fn has_xattrs(&self) -> bool {
        true
    }

    fn sweep(&self) {
        self.0.release_deleted();
    }

    fn root_now(&self) -> Option<Arc<dyn Object>> {
        Some(self.0.root())
    }

    async fn root(&self, _user: &Credentials) -> Result<Arc<dyn Object>> {
        Ok(self.0.root())
    }

    fn resolve_now(&self, fsid: SourceFsid, handle: &SourceHandle) -> Option<Result<Arc<dyn Object>>> {
        Some(self.0.resolve(fsid, handle).map(|file| file as _))
    }

    async fn resolve(&self, _user: &Credentials, fsid: SourceFsid, handle: &SourceHandle) -> Result<Arc<dyn Object>> {
        Ok(self.0.resolve(fsid, handle)?)
    }

    fn attributes_now(&self, object: &dyn Object, _call: Call) -> Option<Result<FileAttributes>> {
        Some(downcast(object).and_then(|file| self.0.attributes(file)))
    }

    async fn attributes(&self, _user: &Credentials, object: &Arc<dyn Object>, _call: Call) -> Result<FileAttributes> {
        self.0.attributes(downcast(&**object)?)
    }

    async fn space(&self, _user: &Credentials, object: &Arc<dyn Object>) -> Result<SpaceAttributes> {
        self.0.space(downcast(&**object)?)
    }

    fn access_now(&self, user: &Credentials, object: &dyn Object, _call: Call) -> Option<Result<AccessAndAttributes>> {
        Some(downcast(object).and_then(|file| self.0.access_and_attributes(user, file)))
    }

    async fn access(&self, user: &Credentials, object: &Arc<dyn Object>, _call: Call) -> Result<AccessMask> {
        self.0.access(user, downcast(&**object)?)
    }

    fn lookup_now(&self, user: &Credentials, dir: &dyn Object, name: &[u8], call: Call) -> Option<Result<Found>> {
        Some(self.find(user, dir, name, call))
    }

    async fn lookup(&self, user: &Credentials, dir: &Arc<dyn Object>, name: &[u8], call: Call) -> Result<Found> {
        self.find(user, &**dir, name, call)
    }

    async fn parent(&self, user: &Credentials, dir: &Arc<dyn Object>) -> Result<Option<Arc<dyn Object>>> {
        Ok(self.0.parent(user, downcast(&**dir)?)?.map(|dir| dir as _))
    }

    fn read_now(&self, file: &dyn Object, offset: u64, count: usize, _call: Call) -> Option<Result<(Bytes, bool)>> {
        let mut buffer = buffers::take(count);
        match downcast(file).and_then(|file| self.0.read(file, offset, count, &mut buffer, true)) {
            Ok(ReadOutcome::Done { eof, .. }) => Some(Ok((buffer.freeze(), eof))),
            Ok(ReadOutcome::WouldBlock) => None,
            Err(error) => Some(Err(error)),
        }
    }

    async fn read_pages(
        &self,
        file: &Arc<dyn Object>,
        offset: u64,
        count: usize,
        no_zeros: bool,
    ) -> Option<(Piped, bool)> {
        let length = self.0.zero_copy_length(downcast(&**file).ok()?, offset)?;
        let piped = move |source: &LocalSource, file: &Arc<LocalFile>| {
            Ok(source.read_pages(file, offset, count.min(length), no_zeros))
        };
        Some((self.on_disk(file, piped).await.ok()??, count >= length))
    }

    async fn read(
        &self,
        _user: &Credentials,
        file: &Arc<dyn Object>,
        offset: u64,
        count: usize,
        _call: Call,
    ) -> Result<(Bytes, bool)> {
        let mut buffer = buffers::take(count);
        let read = move |source: &LocalSource, file: &Arc<LocalFile>| match source.read(
            file,
            offset,
            count,
            &mut buffer,
            false,
        )? {
            ReadOutcome::Done { eof, .. } => Ok((buffer.freeze(), eof)),
            ReadOutcome::WouldBlock => Err(SourceError::Unavailable),
        };
        self.on_disk(file, read).await
    }

    async fn write(
        &self,
        user: &Credentials,
        file: &Arc<dyn Object>,
        offset: u64,
        data: Bytes,
        stable: bool,
    ) -> Result<WriteDone> {
        let verifier = self.0.write_verifier();
        let count = if stable || data.len() >= BLOCKING_WRITE_MIN {
            let user = user.clone();
            self.on_disk(file, move |source, file| source.write(&user, file, offset, &data, stable)).await?
        } else {
            self.0.write(user, downcast(&**file)?, offset, &data, false)?
        };
        Ok(WriteDone { count: count as u64, stable, verifier })
    }

    async fn commit(&self, _user: &Credentials, file: &Arc<dyn Object>) -> Result<u64> {
        self.on_disk(file, |source, file| source.commit(file)).await?;
        Ok(self.0.write_verifier())
    }

    async fn sync(&self, objects: Vec<Arc<dyn Object>>) -> Result<()> {
        let Some(first) = objects.first().cloned() else { return Ok(()) };
        let all = move |source: &LocalSource, _: &Arc<LocalFile>| {
            objects.iter().try_for_each(|object| source.commit_all(downcast(&**object)?))
        };
        self.on_disk(&first, all).await
    }

    async fn set_attributes(
        &self,
        user: &Credentials,
        object: &Arc<dyn Object>,
        set: &SetAttributes,
        by_open: bool,
    ) -> Result<()> {
        if set.size.is_none() {
            return self.0.set_attributes(user, downcast(&**object)?, set, by_open);
        }
        // Truncating a large file frees many blocks and can be slow.
        let (user, set) = (user.clone(), set.clone());
        self.on_disk(object, move |source, file| source.set_attributes(&user, file, &set, by_open)).await
    }

    async fn create(
        &self,
        user: &Credentials,
        dir: &Arc<dyn Object>,
        name: &[u8],
        exclusive: bool,
        set: &SetAttributes,
    ) -> Result<Created> {
        let (dir, mode) = (&downcast_arc(dir)?, set.mode.unwrap_or(0));
        let make = || self.0.create(user, dir, name, mode, exclusive, set);
        let ((file, is_new), directory) =
            with_name(&self.0, (dir, EntryChange::Created(name)), make, |(_, is_new)| *is_new)?;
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
        let (dir, mode) = (&downcast_arc(dir)?, set.mode.unwrap_or(0));
        let make = || self.0.make(user, dir, name, object, mode, set);
        let (file, change) = with_name(&self.0, (dir, EntryChange::Created(name)), make, |_| true)?;
        Ok((file, change))
    }

    async fn link(
        &self,
        user: &Credentials,
        object: &Arc<dyn Object>,
        dir: &Arc<dyn Object>,
        name: &[u8],
    ) -> Result<DirectoryChange> {
        let (object, dir) = (downcast(&**object)?, &downcast_arc(dir)?);
        let link = || self.0.link(user, object, dir, name);
        Ok(with_name(&self.0, (dir, EntryChange::Created(name)), link, |()| true)?.1)
    }

    async fn remove(
        &self,
        user: &Credentials,
        what: NameIn<'_>,
        _needs: NeedsPin<'_>,
    ) -> Result<(DirectoryChange, Option<PinnedFile>)> {
        let (user, name) = (user.clone(), what.name.clone());
        // Freeing a large file's blocks can take seconds.
        let remove = move |source: &LocalSource, dir: &Arc<LocalFile>| {
            let pinned = Self::pin_name(source, &user, dir, &name);
            let remove = || source.remove(&user, dir, &name);
            with_name(source, (dir, EntryChange::Removed(&name)), remove, |_| true).map(|(_, change)| (change, pinned))
        };
        self.on_disk(what.directory, remove).await
    }

    async fn rename(
        &self,
        user: &Credentials,
        from: NameIn<'_>,
        to: NameIn<'_>,
        _needs: NeedsPin<'_>,
    ) -> Result<Renamed> {
        let (user, old, new) = (user.clone(), from.name.clone(), to.name.clone());
        let target: Arc<LocalFile> = downcast_arc(to.directory)?;
        // A large file that is replaced is freed, which can take seconds.
        let rename = move |source: &LocalSource, from: &Arc<LocalFile>| {
            let replaced = Self::pin_name(source, &user, &target, &new);
            let moved = || source.rename(&user, from, &old, &target, &new);
            let into_target = || with_name(source, (&target, EntryChange::Created(&new)), moved, |_| true);
            let ((_, to), from) = with_name(source, (from, EntryChange::Removed(&old)), into_target, |_| true)?;
            Ok(Renamed { from, to, replaced })
        };
        self.on_disk(from.directory, rename).await
    }

    async fn read_link(&self, _user: &Credentials, link: &Arc<dyn Object>) -> Result<Bytes> {
        self.0.read_link(downcast(&**link)?)
    }

    async fn read_directory(
        &self,
        user: &Credentials,
        dir: &Arc<dyn Object>,
        cookie: u64,
        limits: ListLimits,
        lister: Option<Lister>,
        sink: EntrySink<'_>,
    ) -> Result<bool> {
        let mut sink = |entry: DirectoryEntry<Arc<LocalFile>>| -> ControlFlow<()> { sink(any_entry(entry)) };
        self.0.read_directory(user, downcast(&**dir)?, cookie, limits.entries, lister.is_some(), &mut sink)
    }

    async fn seek(&self, _user: &Credentials, from: FileAt<'_>, what: SeekWhat) -> Result<Option<u64>> {
        self.0.seek(downcast(&**from.file)?, from.offset, what)
    }

    async fn allocate(&self, user: &Credentials, from: FileAt<'_>, length: u64, punch: bool) -> Result<()> {
        let (user, offset) = (user.clone(), from.offset);
        let work = move |source: &LocalSource, file: &Arc<LocalFile>| match punch {
            true => source.deallocate(&user, file, offset, length),
            false => source.allocate(&user, file, offset, length),
        };
        self.on_disk(from.file, work).await
    }

    async fn copy(&self, user: &Credentials, from: FileAt<'_>, to: FileAt<'_>, length: u64) -> Result<WriteDone> {
        let (user, offset, at) = (user.clone(), from.offset, to.offset);
        let target: Arc<LocalFile> = downcast_arc(to.file)?;
        let copy = move |source: &LocalSource, file: &Arc<LocalFile>| {
            source.copy_range(&user, file, offset, &target, at, length)
        };
        let verifier = self.0.write_verifier();
        let count = self.on_disk(from.file, copy).await?;
        Ok(WriteDone { count, stable: false, verifier })
    }

    async fn clone_range(&self, user: &Credentials, from: FileAt<'_>, to: FileAt<'_>, length: u64) -> Result<()> {
        let (user, offset, at) = (user.clone(), from.offset, to.offset);
        let target: Arc<LocalFile> = downcast_arc(to.file)?;
        self.on_disk(from.file, move |source, file| source.clone_range(&user, (file, offset), (&target, at), length))
            .await
    }

    fn acl_model(&self) -> Option<AclModel> {
        Some(AclModel::Posix)
    }

    async fn acl(&self, _user: &Credentials, object: &Arc<dyn Object>, _call: Call) -> Result<Acl> {
        self.0.acls(downcast(&**object)?).map(Acl::Posix)
    }

    async fn set_acl(&self, user: &Credentials, object: &Arc<dyn Object>, acl: &Acl) -> Result<()> {
        let Acl::Posix(acls) = acl else { return Err(SourceError::UNSUPPORTED) };
        self.0.set_acls(user, downcast(&**object)?, acls)
    }

    fn advise(&self, file: &dyn Object, offset: u64, length: u64, advice: Advice) -> bool {
        downcast(file).and_then(|file| self.0.advise(file, offset, length, advice)).is_ok()
    }

    async fn xattr_get(&self, user: &Credentials, object: &Arc<dyn Object>, name: &[u8], _call: Call) -> Result<Bytes> {
        self.0.xattr_get(user, downcast(&**object)?, name)
    }

    async fn xattr_list(&self, user: &Credentials, object: &Arc<dyn Object>, _call: Call) -> Result<Vec<Bytes>> {
        self.0.xattr_list(user, downcast(&**object)?)
    }

    async fn xattr_set(
        &self,
        user: &Credentials,
        object: &Arc<dyn Object>,
        name: &[u8],
        value: &Bytes,
        how: XattrSet,
    ) -> Result<DirectoryChange> {
        let file = downcast(&**object)?;
        Ok(with_change(&self.0, file, || self.0.xattr_set(user, file, name, value, how))?.1)
    }

    async fn xattr_remove(&self, user: &Credentials, object: &Arc<dyn Object>, name: &[u8]) -> Result<DirectoryChange> {
        let file = downcast(&**object)?;
        Ok(with_change(&self.0, file, || self.0.xattr_remove(user, file, name))?.1)
    }
}

fn any_entry(entry: DirectoryEntry<Arc<LocalFile>>) -> DirectoryEntry<Arc<dyn Object>> {
    let file = entry.file.map(|file| {
        file.map(|object| match object {
            EntryObject::Open(file) => EntryObject::Open(file as Arc<dyn Object>),
            EntryObject::Told { id, attributes } => EntryObject::Told { id, attributes },
        })
    });
    DirectoryEntry { cookie: entry.cookie, name: entry.name, fileid: entry.fileid, kind: entry.kind, file }
}

/// Runs a mutation and returns the object's change attribute before and after it.
fn with_change<T>(
    source: &LocalSource,
    file: &LocalFile,
    change: impl FnOnce() -> Result<T>,
) -> Result<(T, DirectoryChange)> {
    let before = source.stat_attributes(file)?.change;
    let done = change()?;
    // The mutation has succeeded, so a failure to read attributes must not fail the call.
    let after = source.stat_attributes(file).map_or(before.wrapping_add(1), |attrs| attrs.change);
    Ok((done, DirectoryChange { atomic: false, before, after, attributes: None }))
}

/// Like [`with_change`], for a directory entry. The change is atomic if no other name in the directory changed
/// concurrently. `is_done` returns whether the mutation changed anything.
pub(super) fn with_name<T>(
    source: &LocalSource,
    (dir, name): (&Arc<LocalFile>, EntryChange<'_>),
    change: impl FnOnce() -> Result<T>,
    is_done: impl FnOnce(&T) -> bool,
) -> Result<(T, DirectoryChange)> {
    let pending = source.begin_mutation(dir, name);
    let done = with_change(source, dir, change);
    let is_done = done.as_ref().is_ok_and(|(done, _)| is_done(done));
    let atomic = pending.is_some_and(|pending| source.end_mutation(pending, name, is_done));
    done.map(|(done, change)| (done, DirectoryChange { atomic, ..change }))
}
