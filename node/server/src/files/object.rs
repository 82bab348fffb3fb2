//! An object of an export, and the operations on it.
//!
//! This layer maps the caller to credentials, hides the backup directory and converts errors to NFS statuses. It does
//! not check opens, locks or share reservations. Methods ending in `_now` answer from memory and return `None` if they
//! would have to wait.

mod entry;

use std::{ops::ControlFlow, sync::Arc};

use bytes::Bytes;
use forebay_proto::{
    cluster::FileKey,
    nfs4::{ChangeInfo, Status},
};
use forebay_vfs::{
    AccessMask, Advice, Credentials, DirectoryEntry, EntryObject, FileAttributes, FileKind, NewObject, SeekWhat,
    SetAttributes, SourceError, SpaceAttributes, UNKNOWN_ID, XattrSet,
    remote::{DirectoryChange, OpenPin},
    volume::{
        AccessAndAttributes, Call, EntrySink, FileAt, Found, ListLimits, Lister, Object, Use, Volume, WriteDone,
        caching::CachingVolume,
    },
};

use xxhash_rust::xxh3::{xxh3_64, xxh3_128};

use super::{Caller, Export, HIDDEN_DIRECTORY, key::StateKey, name_table::Parent};

/// An object of an export.
#[derive(Clone, Debug)]
pub struct ExportObject {
    pub export: Arc<Export>,
    /// Index of its file system.
    pub fsid: u32,
    pub file: Arc<dyn Object>,
}

/// A pin that keeps an unlinked file usable for those who have it open.
pub type FilePin = Option<(StateKey, Box<dyn OpenPin>)>;

impl ExportObject {
    /// The object's key in the NFS state tables.
    pub fn key(&self) -> StateKey {
        self.key_of(&*self.file)
    }

    /// What all filehandles of the object have in common, in whichever export of its server.
    pub(crate) fn identity(&self, is_locked_at_source: bool) -> FileKey {
        let prefix = [self.export.server().to_be_bytes(), self.file.fsid().0.to_be_bytes()];
        let digest = xxh3_128(&[prefix.as_flattened(), &self.volume().identity(&*self.file)].concat());
        forebay_meta::state::file_identity(digest, self.volume().is_identity_certain(&*self.file, is_locked_at_source))
    }

    /// The inode number, if the attributes are cached.
    pub(crate) fn inode(&self) -> Option<u64> {
        let last = self.volume().last_attributes(&*self.file);
        Some(last.or_else(|| self.attributes_now(Use::Held.now())?.ok())?.fileid)
    }

    /// The key of another object on the same file system.
    fn key_of(&self, file: &dyn Object) -> StateKey {
        StateKey::of(self.fsid, file.handle_bytes())
    }

    /// Records that this directory has the object with this source handle under `name`.
    fn note_name(&self, (handle, kind): (&[u8], FileKind), name: &[u8]) {
        if let Some(names) = self.export.names.get() {
            let parent = || Parent { key: self.key().into(), is_root: self.file.is_root() };
            names.add(
                (StateKey::of(self.fsid, handle).into(), kind == FileKind::Directory),
                (self.file.handle_bytes(), parent),
                name,
            );
        }
    }

    /// Whether the names in a page of this directory should be recorded. They are if its version is not cached.
    fn is_page_due(&self, cookie: u64, limits: ListLimits) -> bool {
        let cached = self.volume().last_attributes(&*self.file);
        let (Some(names), Some(attributes)) = (self.export.names.get(), cached) else { return true };
        let page = [self.key().0 as u64, attributes.change, cookie, limits.bytes as u64];
        names.is_page_due(xxh3_64(page.map(u64::to_ne_bytes).as_flattened()))
    }

    /// The credentials with which the caller's operations on this object run.
    pub fn credentials(&self, caller: &Caller) -> Credentials {
        self.export.credentials(caller)
    }

    pub fn kind(&self) -> FileKind {
        self.file.kind()
    }

    /// The volume that contains the object.
    pub fn volume(&self) -> &dyn Volume {
        &*self.export.volume
    }

    /// Whether a name is the backup directory in an export's root, which clients can neither see nor create.
    fn is_hidden(&self, name: &[u8]) -> bool {
        name == HIDDEN_DIRECTORY && self.export.options.hides_copies && self.file.is_root()
    }

    /// Fails with ACCESS for a name that clients may not create.
    fn check_name(&self, name: &[u8]) -> Result<(), Status> {
        if self.is_hidden(name) { Err(Status::Access) } else { Ok(()) }
    }

    /// Returns the attributes if that needs no waiting.
    pub fn attributes_now(&self, call: Call) -> Option<Result<FileAttributes, SourceError>> {
        self.volume().attributes_now(&*self.file, call)
    }

    /// Returns attributes that are as fresh as the export's policy requires for the call.
    pub(crate) async fn attributes_for(&self, caller: &Caller, call: Call) -> Result<FileAttributes, Status> {
        match self.attributes_now(call) {
            Some(attrs) => Ok(attrs?),
            None => Ok(self.volume().attributes(&self.credentials(caller), &self.file, call).await?),
        }
    }

    /// The attributes for a step of another operation.
    pub fn attributes(&self, caller: &Caller) -> impl Future<Output = Result<FileAttributes, Status>> {
        self.attributes_for(caller, Use::Attributes.now())
    }

    /// Returns the space attributes of the object's file system.
    pub async fn space(&self, caller: &Caller) -> Result<SpaceAttributes, Status> {
        Ok(self.volume().space(&self.credentials(caller), &self.file).await?)
    }

    /// Returns a user's access rights if that needs no waiting, with the attributes if those are at hand too.
    pub(crate) fn access_now(
        &self,
        user: &Credentials,
        call: Call,
    ) -> Option<Result<AccessAndAttributes, SourceError>> {
        self.volume().access_now(user, &*self.file, call)
    }

    /// Returns the caller's access rights.
    pub(crate) async fn access_for(&self, caller: &Caller, call: Call) -> Result<AccessMask, Status> {
        let user = self.credentials(caller);
        match self.access_now(&user, call) {
            Some(rights) => Ok(rights?.may),
            None => Ok(self.volume().access(&user, &self.file, call).await?),
        }
    }

    /// Looks up a name in this directory if that needs no waiting.
    pub(crate) fn lookup_now(&self, user: &Credentials, name: &[u8], call: Call) -> Option<Result<Found, SourceError>> {
        if self.is_hidden(name) {
            return Some(Err(SourceError::Errno(libc::ENOENT)));
        }
        let found = self.volume().lookup_now(user, &*self.file, name, call)?;
        Some(found.inspect(|it| self.note_name((it.object.handle_bytes(), it.object.kind()), name)))
    }

    /// Looks up a name in this directory.
    pub(crate) async fn lookup_for(&self, caller: &Caller, name: &[u8], call: Call) -> Result<Found, SourceError> {
        let user = self.credentials(caller);
        match self.lookup_now(&user, name, call) {
            Some(found) => found,
            None => {
                let found = self.volume().lookup(&user, &self.file, name, call).await;
                found.inspect(|it| self.note_name((it.object.handle_bytes(), it.object.kind()), name))
            }
        }
    }

    /// Looks up a name for a step of another operation.
    pub async fn lookup(&self, caller: &Caller, name: &[u8]) -> Result<Arc<dyn Object>, SourceError> {
        Ok(self.lookup_for(caller, name, Use::Attributes.now()).await?.object)
    }

    /// The object's cache, if its policy has checks.
    pub(crate) fn checking_cache(&self) -> Option<&dyn CachingVolume> {
        self.volume().as_cache().filter(|cache| cache.checks_opens())
    }

    /// Looks up a name in this directory whatever its permissions are.
    pub(super) async fn lookup_unsquashed(&self, name: &[u8]) -> Result<Arc<dyn Object>, SourceError> {
        if self.is_hidden(name) {
            return Err(SourceError::Errno(libc::ENOENT));
        }
        lookup_unsquashed(self.volume(), &self.file, name)
            .await
            .inspect(|file| self.note_name((file.handle_bytes(), file.kind()), name))
    }

    /// Checks at the source that a directory which a client is mounting still exists. A source that was exported again
    /// may have new filehandles, and the client would keep the stale one for the life of its mount.
    pub(crate) async fn revalidate_to_mount(&self, caller: &Caller) -> Result<(), Status> {
        /// A slow source does not hold up a mount for longer.
        const TIMEOUT: std::time::Duration = std::time::Duration::from_secs(2);
        if self.volume().is_local() || self.kind() != FileKind::Directory {
            return Ok(());
        }
        let user = self.credentials(caller);
        let is_stale = async |object: &Arc<dyn Object>| {
            let result = tokio::time::timeout(TIMEOUT, self.volume().attributes(&user, object, Use::Exact.now())).await;
            matches!(result, Ok(Err(SourceError::Stale | SourceError::BadHandle)))
        };
        if !is_stale(&self.file).await {
            return Ok(());
        }
        // The cache drops a root that it finds stale, and the client's next attempt resolves the new one.
        if let Some(root) = self.volume().root_now() {
            is_stale(&root).await;
        }
        Err(Status::Stale)
    }

    pub(crate) fn is_source_down(&self) -> bool {
        self.volume().as_cache().is_some_and(|cache| cache.is_source_down())
    }

    /// Whether the policy lets this user's client use the object without calls.
    pub(crate) fn may_delegate(&self, user: &Credentials) -> bool {
        self.volume().as_cache().is_none_or(|cache| cache.may_delegate(user, &*self.file))
    }

    /// Whether the caller owns the object, and may therefore use it whatever its mode is now.
    ///
    /// An unknown owner proves nothing, and neither does `nobody`, to which sources and earlier releases map unknown
    /// names. The source still checks what it is asked, but nothing checks a read from the cache.
    pub(crate) fn is_owner(&self, uid: u32, attributes: &FileAttributes) -> bool {
        const NOBODY: u32 = 65_534;
        attributes.uid == uid && (!matches!(uid, NOBODY | UNKNOWN_ID) || self.volume().is_local())
    }

    /// Returns the parent directory, or `None` at the export's root.
    pub async fn parent(&self, caller: &Caller) -> Result<Option<Arc<dyn Object>>, Status> {
        Ok(self.volume().parent(&self.credentials(caller), &self.file).await?)
    }

    /// Like [`ExportObject::read`], if that needs no waiting. Permission MUST have been checked.
    pub fn read_now(&self, offset: u64, count: usize, call: Call) -> Option<Result<(Bytes, bool), SourceError>> {
        // No file has a byte there. Volumes clamp a range that only ends beyond it.
        if offset >= i64::MAX.cast_unsigned() {
            return Some(Ok((Bytes::new(), true)));
        }
        self.volume().read_now(&*self.file, offset, count, call)
    }

    /// Returns data, and whether it reaches the end of the file. Permission MUST have been checked.
    pub async fn read(&self, caller: &Caller, offset: u64, count: usize, call: Call) -> Result<(Bytes, bool), Status> {
        match self.read_now(offset, count, call) {
            Some(read) => Ok(read?),
            None => Ok(self.volume().read(&self.credentials(caller), &self.file, offset, count, call).await?),
        }
    }

    /// Writes. Permission MUST have been checked.
    pub async fn write(&self, caller: &Caller, offset: u64, data: Bytes, stable: bool) -> Result<WriteDone, Status> {
        Ok(self.volume().write(&self.credentials(caller), &self.file, offset, data, stable).await?)
    }

    /// Commits data to stable storage. Returns the volume's part of the write verifier.
    pub async fn commit(&self, caller: &Caller) -> Result<u64, Status> {
        Ok(self.volume().commit(&self.credentials(caller), &self.file).await?)
    }

    /// Whether mutations of names and attributes need an explicit sync before the reply.
    pub(crate) fn must_sync(&self) -> bool {
        self.export.options.sync && self.volume().is_local()
    }

    /// Sets attributes. With `by_open` the caller has the file open for writing, so the mode does not restrict
    /// resizing.
    pub async fn set_attributes(&self, caller: &Caller, set: &SetAttributes, by_open: bool) -> Result<(), Status> {
        Ok(self.volume().set_attributes(&self.credentials(caller), &self.file, set, by_open).await?)
    }

    /// Creates a regular file. The flag in the result says whether it is new. If the name exists, this fails with EXIST
    /// if `exclusive`, and otherwise returns the existing object.
    pub async fn create(
        &self,
        caller: &Caller,
        name: &[u8],
        exclusive: bool,
        set: &SetAttributes,
    ) -> Result<(Arc<dyn Object>, bool, ChangeInfo), Status> {
        self.check_name(name)?;
        let created = self.volume().create(&self.credentials(caller), &self.file, name, exclusive, set).await?;
        self.note_name((created.file.handle_bytes(), created.file.kind()), name);
        Ok((created.file, created.is_new, change_info(&created.directory)))
    }

    /// Creates any object other than a regular file.
    pub async fn make(
        &self,
        caller: &Caller,
        name: &[u8],
        object: &NewObject,
        set: &SetAttributes,
    ) -> Result<(Arc<dyn Object>, ChangeInfo), Status> {
        self.check_name(name)?;
        let (file, change) = self.volume().make(&self.credentials(caller), &self.file, name, object, set).await?;
        self.note_name((file.handle_bytes(), file.kind()), name);
        Ok((file, change_info(&change)))
    }

    /// Creates a hard link to `target` in this directory.
    pub async fn link(&self, caller: &Caller, target: &Arc<dyn Object>, name: &[u8]) -> Result<ChangeInfo, Status> {
        self.check_name(name)?;
        Ok(change_info(&self.volume().link(&self.credentials(caller), target, &self.file, name).await?))
    }

    /// The status for a caller without write permission: ROFS if the volume is read-only, otherwise ACCESS.
    pub(crate) async fn write_denied_status(&self, caller: &Caller) -> Status {
        match self.volume().open_to_write(&self.credentials(caller), &self.file).await {
            Err(SourceError::Errno(libc::EROFS)) => Status::Rofs,
            _ => Status::Access,
        }
    }

    /// Where a symbolic link points.
    pub async fn read_link(&self, caller: &Caller) -> Result<Bytes, Status> {
        Ok(self.volume().read_link(&self.credentials(caller), &self.file).await?)
    }

    /// Passes the entries after `cookie` to `sink`. Returns whether the end was reached.
    pub async fn read_directory(
        &self,
        caller: &Caller,
        cookie: u64,
        limits: ListLimits,
        lister: Option<Lister>,
        sink: EntrySink<'_>,
    ) -> Result<bool, Status> {
        let notes_names = lister.is_some() && self.is_page_due(cookie, limits);
        let mut filtered = |entry: DirectoryEntry<Arc<dyn Object>>| {
            if self.is_hidden(&entry.name) {
                return ControlFlow::Continue(());
            }
            match &entry.file {
                _ if !notes_names => {}
                Some(Ok(EntryObject::Open(file))) => self.note_name((file.handle_bytes(), file.kind()), &entry.name),
                Some(Ok(EntryObject::Told { id, attributes })) => {
                    self.note_name((id.handle.as_bytes(), attributes.kind), &entry.name)
                }
                _ => {}
            }
            sink(entry)
        };
        // Filter only where it is needed, because entries are large and each sink copies them.
        let sink: EntrySink<'_> = if self.file.is_root() || notes_names { &mut filtered } else { sink };
        Ok(self.volume().read_directory(&self.credentials(caller), &self.file, cookie, limits, lister, sink).await?)
    }

    fn at(&self, offset: u64) -> FileAt<'_> {
        FileAt { file: &self.file, offset }
    }

    /// The next data or hole; `None` beyond the end. Permission MUST have been checked.
    pub async fn seek(&self, caller: &Caller, offset: u64, what: SeekWhat) -> Result<Option<u64>, Status> {
        Ok(self.volume().seek(&self.credentials(caller), self.at(offset), what).await?)
    }

    /// Reserves or, with `punch`, frees space. Permission MUST have been checked.
    pub async fn allocate(&self, caller: &Caller, offset: u64, length: u64, punch: bool) -> Result<(), Status> {
        Ok(self.volume().allocate(&self.credentials(caller), self.at(offset), length, punch).await?)
    }

    /// Copies into `target` of the same export. Permission MUST have been checked.
    pub(crate) async fn copy_to(
        &self,
        caller: &Caller,
        offset: u64,
        target: &Self,
        at: u64,
        length: u64,
    ) -> Result<WriteDone, Status> {
        Ok(self.volume().copy(&target.credentials(caller), self.at(offset), target.at(at), length).await?)
    }

    /// Passes an I/O hint to the volume. Returns whether it was accepted.
    pub fn advise(&self, offset: u64, length: u64, advice: Advice) -> bool {
        self.volume().advise(&*self.file, offset, length, advice)
    }

    /// The value of an extended attribute.
    pub async fn xattr_get(&self, caller: &Caller, name: &[u8], call: Call) -> Result<Bytes, Status> {
        Ok(self.volume().xattr_get(&self.credentials(caller), &self.file, name, call).await?)
    }

    /// Names of extended attributes.
    pub async fn xattr_list(&self, caller: &Caller, call: Call) -> Result<Vec<Bytes>, Status> {
        Ok(self.volume().xattr_list(&self.credentials(caller), &self.file, call).await?)
    }

    /// Sets an extended attribute.
    pub async fn xattr_set(
        &self,
        caller: &Caller,
        name: &[u8],
        value: &Bytes,
        how: XattrSet,
    ) -> Result<ChangeInfo, SourceError> {
        Ok(change_info(&self.volume().xattr_set(&self.credentials(caller), &self.file, name, value, how).await?))
    }

    /// Removes an extended attribute.
    pub async fn xattr_remove(&self, caller: &Caller, name: &[u8]) -> Result<ChangeInfo, SourceError> {
        Ok(change_info(&self.volume().xattr_remove(&self.credentials(caller), &self.file, name).await?))
    }
}

fn change_info(change: &DirectoryChange) -> ChangeInfo {
    ChangeInfo { atomic: change.atomic, before: change.before, after: change.after }
}

/// Looks up a name as root, or as the directory's owner if the source squashes root.
pub(super) async fn lookup_unsquashed(
    volume: &dyn Volume,
    dir: &Arc<dyn Object>,
    name: &[u8],
) -> Result<Arc<dyn Object>, SourceError> {
    let mut user = Credentials::root();
    for is_last in [false, true] {
        let call = Use::Attributes.now();
        let found = match volume.lookup_now(&user, &**dir, name, call) {
            Some(found) => found,
            None => volume.lookup(&user, dir, name, call).await,
        };
        if is_last || !matches!(found, Err(SourceError::Errno(libc::EACCES))) {
            return Ok(found?.object);
        }
        let attributes = volume.attributes(&user, dir, call).await?;
        (user.uid, user.gid) = (attributes.uid, attributes.gid);
    }
    Err(SourceError::Errno(libc::EACCES))
}
