//! What a server serves: a volume with objects, whatever is behind it.
//!
//! Owns: the two traits and the shapes of their answers. Never does: NFS, deciding who may see an export.
//!
//! Rules for whoever implements them:
//! * What is done is done as the user given. READ and WRITE are not judged again: whoever calls them has.
//! * A method that ends in `_now` answers without waiting, or not at all; the one beside it may wait and always
//!   answers.
//! * An object is only ever given to the volume that it came from; another's is [`SourceError::BadHandle`].

use std::{any::Any, fmt, ops::ControlFlow, sync::Arc, time::Instant};

use async_trait::async_trait;
use bytes::Bytes;
use forebay_pages::Piped;
use forebay_proto::cluster::{FileKey, NodeId};

use crate::{
    AccessMask, Advice, Credentials, DirectoryEntry, FileAttributes, FileKind, NewObject, ObjectId, SeekWhat,
    SetAttributes, SourceError, SourceFsid, SourceHandle, SpaceAttributes, XattrSet,
    remote::{DirectoryChange, KeepsOpen},
};

type Result<T> = std::result::Result<T, SourceError>;

/// An object of a volume: a file, a directory, a link.
pub trait Object: Any + fmt::Debug + Send + Sync {
    fn id(&self) -> ObjectId;

    /// Which file system of the volume it is on.
    fn fsid(&self) -> SourceFsid {
        self.id().fsid
    }

    fn handle(&self) -> SourceHandle {
        self.id().handle
    }

    /// The handle without a copy: each call on an open file wants it.
    fn handle_bytes(&self) -> &[u8];

    /// What kind of object it is; never changes.
    fn kind(&self) -> FileKind;

    /// It is the volume's root.
    fn is_root(&self) -> bool;

    /// Whether a name can stand for it, as far as is known without asking.
    fn has_names(&self) -> bool {
        true
    }

    /// All data of a file this small came along when it was opened.
    fn is_small(&self) -> bool {
        false
    }
}

/// What takes entries of a directory, and breaks when one does not fit.
pub type EntrySink<'a> = &'a mut (dyn FnMut(DirectoryEntry<Arc<dyn Object>>) -> ControlFlow<()> + Send);

/// Whether an object is open, and nothing keeps it working yet once its last name is gone.
pub type NeedsKeeping<'a> = &'a (dyn Fn(&dyn Object) -> bool + Send + Sync);

/// A file that lost its name, and what keeps it working for those who have it open.
#[derive(Debug)]
pub struct KeptOpen {
    pub file: Arc<dyn Object>,
    pub keeper: Box<dyn KeepsOpen>,
}

/// What making a regular file did.
#[derive(Debug)]
pub struct Created {
    pub file: Arc<dyn Object>,
    /// This call made it; else it was there.
    pub is_new: bool,
    pub directory: DirectoryChange,
}

/// What moving a name did.
#[derive(Debug)]
pub struct Renamed {
    /// To the directory that the name was in.
    pub from: DirectoryChange,
    /// To the directory that it is in now.
    pub to: DirectoryChange,
    /// The file that had the new name, if it is to be kept.
    pub replaced: Option<KeptOpen>,
}

/// A name in a directory.
#[derive(Clone, Copy, Debug)]
pub struct NameIn<'a> {
    pub directory: &'a Arc<dyn Object>,
    pub name: &'a Bytes,
}

/// A place in a file.
#[derive(Clone, Copy, Debug)]
pub struct FileAt<'a> {
    pub file: &'a Arc<dyn Object>,
    /// Byte.
    pub offset: u64,
}

/// How much one call lists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ListLimits {
    pub entries: usize,
    /// Bytes on the wire, about.
    pub bytes: usize,
}

impl From<(usize, usize)> for ListLimits {
    fn from((entries, bytes): (usize, usize)) -> Self {
        Self { entries, bytes }
    }
}

/// What WRITE or a copy did.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WriteDone {
    /// Bytes taken.
    pub count: u64,
    /// They are on stable storage.
    pub stable: bool,
    /// Another value than before: what was not committed may be lost. A volume on this machine's disks leaves that to
    /// the server's own verifier.
    pub verifier: u64,
}

/// Objects under one root.
#[async_trait]
pub trait Volume: Any + fmt::Debug + Send + Sync {
    /// Its files are on this machine's disks: the server's own write verifier tells of lost writes, and a change is on
    /// disk only after [`Volume::sync`].
    fn is_local(&self) -> bool {
        false
    }

    /// Whether it knows extended attributes, as far as is known.
    fn has_xattrs(&self) -> bool;

    /// What a slow timer does, where blocking is allowed.
    fn sweep(&self) {}

    fn root_now(&self) -> Option<Arc<dyn Object>>;

    async fn root(&self, user: &Credentials) -> Result<Arc<dyn Object>>;

    /// An object by its handle.
    fn resolve_now(&self, fsid: SourceFsid, handle: &SourceHandle) -> Option<Result<Arc<dyn Object>>>;

    /// An object by its handle.
    async fn resolve(&self, user: &Credentials, fsid: SourceFsid, handle: &SourceHandle) -> Result<Arc<dyn Object>>;

    fn attributes_now(&self, object: &dyn Object) -> Option<Result<FileAttributes>>;

    /// Attributes, as fresh as the volume's policy wants them.
    async fn attributes(&self, user: &Credentials, object: &Arc<dyn Object>) -> Result<FileAttributes>;

    /// Attributes that were asked for since then, if they are known, by whatever question or change. Whoever called at that time may be told
    /// them, though a later caller may not.
    fn attributes_since(&self, _object: &dyn Object, _began: Instant) -> Option<Result<FileAttributes>> {
        None
    }

    /// In a cluster: attributes that were asked for within the longest time for which any are believed. Other nodes may have changed the object since.
    fn attributes_lately(&self, _object: &dyn Object) -> Option<Result<FileAttributes>> {
        None
    }

    /// Space of an object's file system.
    async fn space(&self, user: &Credentials, object: &Arc<dyn Object>) -> Result<SpaceAttributes>;

    /// What the user may do with an object.
    fn access_now(&self, user: &Credentials, object: &dyn Object) -> Option<Result<AccessMask>>;

    /// The same, with the object's attributes if that spares a second look.
    fn look_now(&self, user: &Credentials, object: &dyn Object) -> Option<Result<Looked>> {
        Some(self.access_now(user, object)?.map(|may| Looked { may, attributes: None }))
    }

    /// As [`Volume::attributes_since`]: what the user may do with an object.
    fn access_since(&self, _user: &Credentials, _object: &dyn Object, _began: Instant) -> Option<Result<AccessMask>> {
        None
    }

    /// What the user may do with an object.
    async fn access(&self, user: &Credentials, object: &Arc<dyn Object>) -> Result<AccessMask>;

    /// A name in a directory.
    fn lookup_now(&self, user: &Credentials, dir: &dyn Object, name: &[u8]) -> Option<Result<Arc<dyn Object>>>;

    /// A name in a directory.
    async fn lookup(&self, user: &Credentials, dir: &Arc<dyn Object>, name: &[u8]) -> Result<Arc<dyn Object>>;

    /// As [`Volume::lookup_to_open`].
    fn lookup_to_open_now(
        &self,
        _user: &Credentials,
        _dir: &dyn Object,
        _name: &[u8],
    ) -> Option<Result<(Arc<dyn Object>, u64)>> {
        None
    }

    /// A name that is about to be opened, and the directory's change attribute: here consistency between close and open
    /// is made.
    async fn lookup_to_open(
        &self,
        user: &Credentials,
        dir: &Arc<dyn Object>,
        name: &[u8],
    ) -> Result<(Arc<dyn Object>, u64)>;

    /// An object itself is about to be opened.
    async fn refresh_to_open(&self, _user: &Credentials, _object: &Arc<dyn Object>) -> Result<()> {
        Ok(())
    }

    /// The directory above; `None` at the root.
    async fn parent(&self, user: &Credentials, dir: &Arc<dyn Object>) -> Result<Option<Arc<dyn Object>>>;

    /// Data, and whether the file ends with it.
    fn read_now(&self, file: &dyn Object, offset: u64, count: usize) -> Option<Result<(Bytes, bool)>>;

    /// Data as the kernel's own pages, and whether the file ends with it. `None`: [`Volume::read`] answers; with `no_zeros` also where there may be nothing else.
    async fn read_pages(
        &self,
        _file: &Arc<dyn Object>,
        _offset: u64,
        _count: usize,
        _no_zeros: bool,
    ) -> Option<(Piped, bool)> {
        None
    }

    /// Data, and whether the file ends with it.
    async fn read(
        &self,
        user: &Credentials,
        file: &Arc<dyn Object>,
        offset: u64,
        count: usize,
    ) -> Result<(Bytes, bool)>;

    /// Writes; `stable` puts it on stable storage before it answers.
    async fn write(
        &self,
        user: &Credentials,
        file: &Arc<dyn Object>,
        offset: u64,
        data: Bytes,
        stable: bool,
    ) -> Result<WriteDone>;

    /// Puts what was written on stable storage; the verifier as in [`WriteDone`].
    async fn commit(&self, user: &Credentials, file: &Arc<dyn Object>) -> Result<u64>;

    /// Puts changed names and attributes on stable storage. Where files are not local that is done before a change is
    /// answered.
    async fn sync(&self, _objects: Vec<Arc<dyn Object>>) -> Result<()> {
        Ok(())
    }

    /// Sets attributes. `by_open`: the user has the file open for writing, so its mode is not asked about its size.
    async fn set_attributes(
        &self,
        user: &Credentials,
        object: &Arc<dyn Object>,
        set: &SetAttributes,
        by_open: bool,
    ) -> Result<()>;

    /// Makes a regular file. The name is taken: `EEXIST` if `exclusive`, else what is there. `set` has the mode.
    async fn create(
        &self,
        user: &Credentials,
        dir: &Arc<dyn Object>,
        name: &[u8],
        exclusive: bool,
        set: &SetAttributes,
    ) -> Result<Created>;

    /// Makes anything else. `set` has the mode.
    async fn make(
        &self,
        user: &Credentials,
        dir: &Arc<dyn Object>,
        name: &[u8],
        object: &NewObject,
        set: &SetAttributes,
    ) -> Result<(Arc<dyn Object>, DirectoryChange)>;

    /// Gives an object another name.
    async fn link(
        &self,
        user: &Credentials,
        object: &Arc<dyn Object>,
        dir: &Arc<dyn Object>,
        name: &[u8],
    ) -> Result<DirectoryChange>;

    async fn remove(
        &self,
        user: &Credentials,
        what: NameIn<'_>,
        needs: NeedsKeeping<'_>,
    ) -> Result<(DirectoryChange, Option<KeptOpen>)>;

    /// Moves a name.
    async fn rename(
        &self,
        user: &Credentials,
        from: NameIn<'_>,
        to: NameIn<'_>,
        needs: NeedsKeeping<'_>,
    ) -> Result<Renamed>;

    /// Keeps a file working without its names, where others may take them. `None`: it does anyway, or cannot be kept.
    async fn keep_open(&self, _user: &Credentials, _file: &Arc<dyn Object>) -> Option<Box<dyn KeepsOpen>> {
        None
    }

    /// A client has opened a file to read it.
    fn tell_access(&self, _user: &Credentials, _file: &Arc<dyn Object>) {}

    /// Why a user who may not write a file may not, if the volume can say more than that it is so.
    async fn open_to_write(&self, _user: &Credentials, _file: &Arc<dyn Object>) -> Result<()> {
        Err(SourceError::Errno(libc::EACCES))
    }

    /// Where a symbolic link points.
    async fn read_link(&self, user: &Credentials, link: &Arc<dyn Object>) -> Result<Bytes>;

    /// Entries after `cookie` into `sink`; `true` if the end was reached. Without `want_objects` only names are told.
    async fn read_directory(
        &self,
        user: &Credentials,
        dir: &Arc<dyn Object>,
        cookie: u64,
        limits: ListLimits,
        want_objects: bool,
        sink: EntrySink<'_>,
    ) -> Result<bool>;

    /// The next data or hole; `None` beyond the end.
    async fn seek(&self, user: &Credentials, from: FileAt<'_>, what: SeekWhat) -> Result<Option<u64>>;

    /// Reserves or, with `punch`, frees space.
    async fn allocate(&self, user: &Credentials, from: FileAt<'_>, length: u64, punch: bool) -> Result<()>;

    /// Copies between files of this volume; may copy less than all.
    async fn copy(&self, user: &Credentials, from: FileAt<'_>, to: FileAt<'_>, length: u64) -> Result<WriteDone>;

    /// The nodes whose memory a file's data at `offset` is in, or will be: its owner first. Empty where there is none but this one.
    fn data_holders(&self, _file: &dyn Object, _offset: u64) -> Vec<NodeId> {
        Vec::new()
    }

    /// What all nodes call an object that they share. `None`: none of them hears of what another does to it.
    fn shared_key(&self, _object: &dyn Object) -> Option<FileKey> {
        None
    }

    /// The same of an object that a listing told of.
    fn shared_key_of(&self, _object: &ObjectId) -> Option<FileKey> {
        None
    }

    /// A hint; whether it was taken.
    fn advise(&self, _file: &dyn Object, _offset: u64, _length: u64, _advice: Advice) -> bool {
        false
    }

    /// The value of an extended attribute.
    async fn xattr_get(&self, user: &Credentials, object: &Arc<dyn Object>, name: &[u8]) -> Result<Bytes>;

    /// Names of extended attributes.
    async fn xattr_list(&self, user: &Credentials, object: &Arc<dyn Object>) -> Result<Vec<Bytes>>;

    /// Sets an extended attribute.
    async fn xattr_set(
        &self,
        user: &Credentials,
        object: &Arc<dyn Object>,
        name: &[u8],
        value: &Bytes,
        how: XattrSet,
    ) -> Result<DirectoryChange>;

    /// Removes an extended attribute.
    async fn xattr_remove(&self, user: &Credentials, object: &Arc<dyn Object>, name: &[u8]) -> Result<DirectoryChange>;
}

/// An object as what its volume made of it; [`SourceError::BadHandle`] if another made it.
pub fn own<T: Object>(object: &dyn Object) -> Result<&T> {
    let object: &dyn Any = object;
    object.downcast_ref().ok_or(SourceError::BadHandle)
}

/// As [`own`], to be kept.
pub fn own_shared<T: Object>(object: &Arc<dyn Object>) -> Result<Arc<T>> {
    let object: Arc<dyn Any + Send + Sync> = object.clone();
    object.downcast().map_err(|_| SourceError::BadHandle)
}

/// What one look at an object has shown.
#[derive(Clone, Debug)]
pub struct Looked {
    /// What the user may do with it.
    pub may: AccessMask,
    pub attributes: Option<FileAttributes>,
}
