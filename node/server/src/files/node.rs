//! An object of an export, and what can be done with it.
//!
//! Owns: as whom it is done, what the nodes keep for themselves, and NFS's words for what went wrong. Never does: judge opens, locks, shares; know what is
//! behind the export. Invariant: what a volume answers from memory is answered without waiting.

use std::{ops::ControlFlow, sync::Arc, time::Instant};

use bytes::Bytes;
use forebay_proto::{
    limits::PAYLOAD_MAX,
    nfs4::{ChangeInfo, Status},
};
use forebay_vfs::{
    AccessMask, Advice, Credentials, DirectoryEntry, FileAttributes, FileKind, NewObject, SeekWhat, SetAttributes,
    SourceError, SpaceAttributes, XattrSet,
    remote::{DirectoryChange, KeepsOpen},
    volume::{EntrySink, FileAt, KeptOpen, ListLimits, NameIn, Object, Volume, WriteDone},
};

use super::{Caller, Export, HIDDEN_DIRECTORY, key::FileKey};

/// An object of an export.
#[derive(Clone, Debug)]
pub struct FileNode {
    pub export: Arc<Export>,
    /// Index of its file system.
    pub fsid: u32,
    pub file: Arc<dyn Object>,
}

/// An object that a name stands for, and its directory's change attribute.
type Found = (Arc<dyn Object>, u64);

/// What keeps a file that lost its name working for those who have it open.
pub type KeptFile = Option<(FileKey, Box<dyn KeepsOpen>)>;

impl FileNode {
    /// What state knows the object by.
    pub fn key(&self) -> FileKey {
        self.key_of(&*self.file)
    }

    /// What state knows another object of the same file system by.
    fn key_of(&self, file: &dyn Object) -> FileKey {
        FileKey::of(self.fsid, file.handle_bytes())
    }

    /// The user that operations on this object are done as.
    pub fn credentials(&self, caller: &Caller) -> Credentials {
        self.export.credentials(caller)
    }

    pub fn kind(&self) -> FileKind {
        self.file.kind()
    }

    /// What it is an object of.
    pub fn volume(&self) -> &dyn Volume {
        &*self.export.volume
    }

    /// Whether a name is the nodes' own: copies of the metadata store, in an export's root. Clients neither see nor make it.
    fn is_ours(&self, name: &[u8]) -> bool {
        name == HIDDEN_DIRECTORY && self.export.options.hides_copies && self.file.is_root()
    }

    /// ACCESS for a name that a client may not give.
    fn may_be_named(&self, name: &[u8]) -> Result<(), Status> {
        if self.is_ours(name) { Err(Status::Access) } else { Ok(()) }
    }

    /// Attributes, if they can be told without waiting.
    pub fn attributes_now(&self) -> Option<Result<FileAttributes, SourceError>> {
        self.volume().attributes_now(&*self.file)
    }

    /// Attributes, as fresh as the export's policy wants them.
    pub async fn attributes(&self, caller: &Caller) -> Result<FileAttributes, Status> {
        match self.attributes_now() {
            Some(told) => Ok(told?),
            None => Ok(self.volume().attributes(&self.credentials(caller), &self.file).await?),
        }
    }

    /// Attributes for a call that began then, if they can be told without waiting.
    pub fn attributes_known(&self, began: Instant) -> Option<Result<FileAttributes, SourceError>> {
        let (volume, file) = (self.volume(), &*self.file);
        volume.attributes_now(file).or_else(|| volume.attributes_since(file, began))
    }

    /// As [`FileNode::attributes`], for a call that began then: what was asked for on its account already will do.
    pub async fn attributes_in_call(&self, caller: &Caller, began: Instant) -> Result<FileAttributes, Status> {
        match self.attributes_known(began) {
            Some(told) => Ok(told?),
            None => Ok(self.volume().attributes(&self.credentials(caller), &self.file).await?),
        }
    }

    /// Space of its file system.
    pub async fn space(&self, caller: &Caller) -> Result<SpaceAttributes, Status> {
        Ok(self.volume().space(&self.credentials(caller), &self.file).await?)
    }

    /// What the caller may do with it, if that can be told without waiting.
    pub fn access_now(&self, caller: &Caller) -> Option<Result<AccessMask, SourceError>> {
        self.volume().access_now(&self.credentials(caller), &*self.file)
    }

    /// What the caller may do with it.
    pub async fn access(&self, caller: &Caller) -> Result<AccessMask, Status> {
        let user = self.credentials(caller);
        match self.volume().access_now(&user, &*self.file) {
            Some(mask) => Ok(mask?),
            None => Ok(self.volume().access(&user, &self.file).await?),
        }
    }

    /// As [`FileNode::access`], for a call that began then: what was asked for on its account already will do.
    pub async fn access_in_call(&self, caller: &Caller, began: Instant) -> Result<AccessMask, Status> {
        match self.volume().access_since(&self.credentials(caller), &*self.file, began) {
            Some(mask) => Ok(mask?),
            None => self.access(caller).await,
        }
    }

    /// A name in this directory, if that can be told without waiting.
    pub fn lookup_now(&self, caller: &Caller, name: &[u8]) -> Option<Result<Arc<dyn Object>, SourceError>> {
        if self.is_ours(name) {
            return Some(Err(SourceError::Errno(libc::ENOENT)));
        }
        self.volume().lookup_now(&self.credentials(caller), &*self.file, name)
    }

    /// A name in this directory.
    pub async fn lookup(&self, caller: &Caller, name: &[u8]) -> Result<Arc<dyn Object>, SourceError> {
        match self.lookup_now(caller, name) {
            Some(found) => found,
            None => self.volume().lookup(&self.credentials(caller), &self.file, name).await,
        }
    }

    /// As [`FileNode::lookup_to_open`], if it can be told without waiting.
    pub fn lookup_to_open_now(&self, user: &Credentials, name: &[u8]) -> Option<Result<Found, SourceError>> {
        if self.is_ours(name) { None } else { self.volume().lookup_to_open_now(user, &*self.file, name) }
    }

    /// A name in this directory that is about to be opened, and the directory's change attribute.
    pub async fn lookup_to_open(&self, caller: &Caller, name: &[u8]) -> Result<Found, SourceError> {
        if self.is_ours(name) {
            return Err(SourceError::Errno(libc::ENOENT));
        }
        self.volume().lookup_to_open(&self.credentials(caller), &self.file, name).await
    }

    /// The object itself is about to be opened.
    pub async fn refresh_to_open(&self, caller: &Caller) -> Result<(), Status> {
        Ok(self.volume().refresh_to_open(&self.credentials(caller), &self.file).await?)
    }

    /// The directory above; `None` at the export's root.
    pub async fn parent(&self, caller: &Caller) -> Result<Option<Arc<dyn Object>>, Status> {
        Ok(self.volume().parent(&self.credentials(caller), &self.file).await?)
    }

    /// As [`FileNode::read`], if it can be told without waiting. Permission MUST have been checked.
    pub fn read_now(&self, offset: u64, count: usize) -> Option<Result<(Bytes, bool), SourceError>> {
        if offset > i64::MAX.cast_unsigned() - u64::from(PAYLOAD_MAX) {
            return Some(Ok((Bytes::new(), true)));
        }
        self.volume().read_now(&*self.file, offset, count)
    }

    /// Data, and whether the file ends with it. Permission MUST have been checked.
    pub async fn read(&self, caller: &Caller, offset: u64, count: usize) -> Result<(Bytes, bool), Status> {
        match self.read_now(offset, count) {
            Some(read) => Ok(read?),
            None => Ok(self.volume().read(&self.credentials(caller), &self.file, offset, count).await?),
        }
    }

    /// Writes. Permission MUST have been checked.
    pub async fn write(&self, caller: &Caller, offset: u64, data: Bytes, stable: bool) -> Result<WriteDone, Status> {
        Ok(self.volume().write(&self.credentials(caller), &self.file, offset, data, stable).await?)
    }

    /// Puts data on stable storage; what the volume's verifier adds to ours.
    pub async fn commit(&self, caller: &Caller) -> Result<u64, Status> {
        Ok(self.volume().commit(&self.credentials(caller), &self.file).await?)
    }

    /// Whether names and attributes that were changed still have to be put on disk.
    pub fn must_sync(&self) -> bool {
        self.export.options.sync && self.volume().is_local()
    }

    /// Sets attributes. `by_open`: the caller has it open for writing, so its mode is not asked about its size.
    pub async fn set_attributes(&self, caller: &Caller, set: &SetAttributes, by_open: bool) -> Result<(), Status> {
        Ok(self.volume().set_attributes(&self.credentials(caller), &self.file, set, by_open).await?)
    }

    /// A regular file; `true` if this call made it. If the name is taken: EXIST if `exclusive`, else what is there.
    pub async fn create(
        &self,
        caller: &Caller,
        name: &[u8],
        exclusive: bool,
        set: &SetAttributes,
    ) -> Result<(Arc<dyn Object>, bool, ChangeInfo), Status> {
        self.may_be_named(name)?;
        let made = self.volume().create(&self.credentials(caller), &self.file, name, exclusive, set).await?;
        Ok((made.file, made.is_new, change_info(&made.directory)))
    }

    /// Anything but a regular file.
    pub async fn make(
        &self,
        caller: &Caller,
        name: &[u8],
        object: &NewObject,
        set: &SetAttributes,
    ) -> Result<(Arc<dyn Object>, ChangeInfo), Status> {
        self.may_be_named(name)?;
        let (file, change) = self.volume().make(&self.credentials(caller), &self.file, name, object, set).await?;
        Ok((file, change_info(&change)))
    }

    /// Another name, in this directory, for `target`.
    pub async fn link(&self, caller: &Caller, target: &Arc<dyn Object>, name: &[u8]) -> Result<ChangeInfo, Status> {
        self.may_be_named(name)?;
        Ok(change_info(&self.volume().link(&self.credentials(caller), target, &self.file, name).await?))
    }

    /// Removes a name. What it stood for stays usable through what comes back, if it `needs` to be kept for those who have it open.
    pub async fn remove(
        &self,
        caller: &Caller,
        name: &Bytes,
        needs: impl Fn(FileKey) -> bool + Send + Sync,
    ) -> Result<(ChangeInfo, KeptFile), Status> {
        if self.is_ours(name) {
            return Err(Status::NoEnt);
        }
        let (needs, what) = (|file: &dyn Object| needs(self.key_of(file)), NameIn { directory: &self.file, name });
        let (change, kept) = self.volume().remove(&self.credentials(caller), what, &needs).await?;
        Ok((change_info(&change), self.kept(kept)))
    }

    /// Moves a name of this directory to another; the change of both. What was replaced stays usable as with [`FileNode::remove`].
    pub async fn rename(
        &self,
        caller: &Caller,
        old: &Bytes,
        target: &Self,
        new: &Bytes,
        needs: impl Fn(FileKey) -> bool + Send + Sync,
    ) -> Result<(ChangeInfo, ChangeInfo, KeptFile), Status> {
        if self.is_ours(old) {
            return Err(Status::NoEnt);
        }
        target.may_be_named(new)?;
        let needs = |file: &dyn Object| needs(target.key_of(file));
        let (from, to) = (NameIn { directory: &self.file, name: old }, NameIn { directory: &target.file, name: new });
        let renamed = self.volume().rename(&target.credentials(caller), from, to, &needs).await?;
        Ok((change_info(&renamed.from), change_info(&renamed.to), target.kept(renamed.replaced)))
    }

    fn kept(&self, kept: Option<KeptOpen>) -> KeptFile {
        kept.map(|kept| (self.key_of(&*kept.file), kept.keeper))
    }

    /// Why the caller may not write, if the volume can say more than that it is so.
    pub async fn why_not_written(&self, caller: &Caller) -> Status {
        match self.volume().open_to_write(&self.credentials(caller), &self.file).await {
            Err(SourceError::Errno(libc::EROFS)) => Status::Rofs,
            _ => Status::Access,
        }
    }

    /// Where a symbolic link points.
    pub async fn read_link(&self, caller: &Caller) -> Result<Bytes, Status> {
        Ok(self.volume().read_link(&self.credentials(caller), &self.file).await?)
    }

    /// Entries after `cookie` into `sink`; `true` if the end was reached.
    pub async fn read_directory(
        &self,
        caller: &Caller,
        cookie: u64,
        limits: ListLimits,
        want_objects: bool,
        sink: EntrySink<'_>,
    ) -> Result<bool, Status> {
        let mut without_ours = |entry: DirectoryEntry<Arc<dyn Object>>| {
            if self.is_ours(&entry.name) { ControlFlow::Continue(()) } else { sink(entry) }
        };
        // Entries are large, and each sink on the way copies them.
        let sink: EntrySink<'_> = if self.file.is_root() { &mut without_ours } else { sink };
        let user = self.credentials(caller);
        Ok(self.volume().read_directory(&user, &self.file, cookie, limits, want_objects, sink).await?)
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
    pub async fn copy_to(
        &self,
        caller: &Caller,
        offset: u64,
        target: &Self,
        at: u64,
        length: u64,
    ) -> Result<WriteDone, Status> {
        Ok(self.volume().copy(&target.credentials(caller), self.at(offset), target.at(at), length).await?)
    }

    /// A hint; whether it was taken.
    pub fn advise(&self, offset: u64, length: u64, advice: Advice) -> bool {
        self.volume().advise(&*self.file, offset, length, advice)
    }

    /// The value of an extended attribute.
    pub async fn xattr_get(&self, caller: &Caller, name: &[u8]) -> Result<Bytes, Status> {
        Ok(self.volume().xattr_get(&self.credentials(caller), &self.file, name).await?)
    }

    /// Names of extended attributes.
    pub async fn xattr_list(&self, caller: &Caller) -> Result<Vec<Bytes>, Status> {
        Ok(self.volume().xattr_list(&self.credentials(caller), &self.file).await?)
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
