//! The interface through which the server reaches the files of an export, whether local or cached.
//!
//! Rules for implementations:
//! * Operations run with the given user's credentials. The caller has already authorised READ and WRITE.
//! * A method whose name ends in `_now` never waits, and returns `None` if it would have to. Its async counterpart
//!   always returns a result.
//! * A cache answers as freshly as its policy requires for the [`Call`].
//! * An object of another volume is refused with [`SourceError::BadHandle`].

pub mod caching;
mod call;

use std::{any::Any, fmt, ops::ControlFlow, sync::Arc};

use async_trait::async_trait;
use bytes::Bytes;
use forebay_pages::Piped;
use forebay_proto::cluster::{FileKey, NodeId};

pub use self::call::{Call, Lister, Use};
use crate::{
    AccessMask, Advice, Credentials, DirectoryEntry, FileAttributes, FileKind, NewObject, ObjectId, SeekWhat,
    SetAttributes, SourceError, SourceFsid, SourceHandle, SpaceAttributes, XattrSet,
    acl::{Acl, AclModel},
    referral::Referral,
    remote::{DirectoryChange, OpenPin},
};

/// The directory in an export's root that has the backups, and that clients do not see.
pub const HIDDEN_DIRECTORY: &str = ".forebay";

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

    /// Borrows the handle, which every operation on an open file needs.
    fn handle_bytes(&self) -> &[u8];

    /// What kind of object it is; never changes.
    fn kind(&self) -> FileKind;

    /// It is the volume's root.
    fn is_root(&self) -> bool;

    /// `false` if the object is known to have no links left.
    fn has_names(&self) -> bool {
        true
    }

    /// Whether the file is small enough that an OPEN fetches all its data.
    fn is_small(&self) -> bool {
        false
    }
}

/// Receives directory entries, and breaks when one does not fit.
pub type EntrySink<'a> = &'a mut (dyn FnMut(DirectoryEntry<Arc<dyn Object>>) -> ControlFlow<()> + Send);

/// Whether an object is open and has no [`OpenPin`] yet, so that it needs one before its last link is removed.
pub type NeedsPin<'a> = &'a (dyn Fn(&dyn Object) -> bool + Send + Sync);

/// An unlinked file, and the pin that keeps it usable for clients that have it open.
#[derive(Debug)]
pub struct PinnedFile {
    pub file: Arc<dyn Object>,
    pub keeper: Box<dyn OpenPin>,
}

/// The result of creating a regular file.
#[derive(Debug)]
pub struct Created {
    pub file: Arc<dyn Object>,
    /// This request created the file.
    pub is_new: bool,
    pub directory: DirectoryChange,
}

/// The result of a rename.
#[derive(Debug)]
pub struct Renamed {
    /// The change of the old directory.
    pub from: DirectoryChange,
    /// The change of the new directory.
    pub to: DirectoryChange,
    /// The replaced file, if it had to be pinned.
    pub replaced: Option<PinnedFile>,
}

/// A name in a directory.
#[derive(Clone, Copy, Debug)]
pub struct NameIn<'a> {
    pub directory: &'a Arc<dyn Object>,
    pub name: &'a Bytes,
    /// From [`Volume::resolve_to_change`]. Without it the volume resolves the name itself.
    pub resolved: Option<&'a Resolved>,
}

impl<'a> NameIn<'a> {
    pub fn new(directory: &'a Arc<dyn Object>, name: &'a Bytes) -> Self {
        Self { directory, name, resolved: None }
    }
}

/// How a name is resolved for a mutation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Basis {
    /// From any cached knowledge that the source can verify. The mutation may then fail with [`SourceError::NOT_SAME`].
    Expectation,
    Lookup,
}

/// What a name is taken to lead to.
#[derive(Clone, Debug, Default)]
pub struct Resolved {
    pub object: Option<Arc<dyn Object>>,
    pub evidence: Evidence,
}

/// How far a [`Resolved`] can be relied on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Evidence {
    #[default]
    None,
    /// The source has shown it within the last second.
    Recent,
    /// As `Recent`, for the directory with this change attribute. The mutation will verify it.
    Verified { change: u64 },
}

/// A position in a file.
#[derive(Clone, Copy, Debug)]
pub struct FileAt<'a> {
    pub file: &'a Arc<dyn Object>,
    /// In bytes.
    pub offset: u64,
}

/// The size limits of one READDIR.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ListLimits {
    pub entries: usize,
    /// The approximate size of the reply.
    pub bytes: usize,
}

impl From<(usize, usize)> for ListLimits {
    fn from((entries, bytes): (usize, usize)) -> Self {
        Self { entries, bytes }
    }
}

/// The result of a WRITE or COPY.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WriteDone {
    /// The number of bytes written.
    pub count: u64,
    /// The data is on stable storage.
    pub stable: bool,
    /// The write verifier. If it changes, uncommitted data may be lost. A local volume relies on the server's own
    /// verifier instead.
    pub verifier: u64,
}

/// The result of a lookup.
#[derive(Clone, Debug)]
pub struct Found {
    pub object: Arc<dyn Object>,
    /// For an open, the directory's change attribute.
    pub change: u64,
}

impl Found {
    /// The result for a call that is no open.
    pub fn object(object: Arc<dyn Object>) -> Self {
        Self { object, change: 0 }
    }
}

/// The file tree of one export.
#[async_trait]
pub trait Volume: Any + fmt::Debug + Send + Sync {
    /// Whether the files are on this machine. The server's own write verifier then applies, and a mutation is durable
    /// only after [`Volume::sync`].
    fn is_local(&self) -> bool {
        false
    }

    /// The operations of a cache, if the volume is one.
    fn as_cache(&self) -> Option<&dyn caching::CachingVolume> {
        None
    }

    /// Whether the volume is known to support extended attributes.
    fn has_xattrs(&self) -> bool;

    /// Periodic maintenance. May block.
    fn sweep(&self) {}

    fn root_now(&self) -> Option<Arc<dyn Object>>;

    /// The root for a client that is mounting the volume, whose path may lead to another directory by now.
    async fn root(&self, user: &Credentials) -> Result<Arc<dyn Object>>;

    /// An object by its handle.
    fn resolve_now(&self, fsid: SourceFsid, handle: &SourceHandle) -> Option<Result<Arc<dyn Object>>>;

    /// An object by its handle.
    async fn resolve(&self, user: &Credentials, fsid: SourceFsid, handle: &SourceHandle) -> Result<Arc<dyn Object>>;

    fn attributes_now(&self, object: &dyn Object, call: Call) -> Option<Result<FileAttributes>>;

    /// The attributes. For an open by filehandle, a cache also fetches what else that needs.
    async fn attributes(&self, user: &Credentials, object: &Arc<dyn Object>, call: Call) -> Result<FileAttributes>;

    /// The last attributes that the source returned, however old, unless a mutation has made them uncertain. Never waits.
    fn last_attributes(&self, object: &dyn Object) -> Option<FileAttributes> {
        self.attributes_now(object, Use::Held.now())?.ok()
    }

    /// For each object, the result of a GETATTR at the source. It is background work, and may be refused.
    async fn probe(&self, user: &Credentials, objects: &[ObjectId]) -> Result<Vec<Result<()>>> {
        let mut results = Vec::with_capacity(objects.len());
        for object in objects {
            let attributes = async {
                self.attributes(user, &self.resolve(user, object.fsid, &object.handle).await?, Use::Exact.now()).await
            };
            results.push(attributes.await.map(drop));
        }
        Ok(results)
    }

    /// Space of an object's file system.
    async fn space(&self, user: &Credentials, object: &Arc<dyn Object>) -> Result<SpaceAttributes>;

    /// The user's permissions, with the attributes if they come at no extra cost.
    fn access_now(&self, user: &Credentials, object: &dyn Object, call: Call) -> Option<Result<AccessAndAttributes>>;

    /// The user's permissions on an object. For [`Use::OpenToWrite`], a refusal to write never comes from a cache.
    async fn access(&self, user: &Credentials, object: &Arc<dyn Object>, call: Call) -> Result<AccessMask>;

    /// A name in a directory.
    fn lookup_now(&self, user: &Credentials, dir: &dyn Object, name: &[u8], call: Call) -> Option<Result<Found>>;

    /// A name in a directory.
    async fn lookup(&self, user: &Credentials, dir: &Arc<dyn Object>, name: &[u8], call: Call) -> Result<Found>;

    /// The parent directory, or `None` at the root.
    async fn parent(&self, user: &Credentials, dir: &Arc<dyn Object>) -> Result<Option<Arc<dyn Object>>>;

    /// Data, and whether the file ends with it.
    fn read_now(&self, file: &dyn Object, offset: u64, count: usize, call: Call) -> Option<Result<(Bytes, bool)>>;

    /// Data as page references for a zero-copy send, and whether the file ends with it. With `None` the caller uses
    /// [`Volume::read`]. With `no_zeros` the result is also `None` if the range may be all zeros.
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
        call: Call,
    ) -> Result<(Bytes, bool)>;

    /// Writes, to stable storage if `stable`.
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

    /// Puts the metadata of objects on stable storage. A remote source does that before it replies to a mutation.
    async fn sync(&self, _objects: Vec<Arc<dyn Object>>) -> Result<()> {
        Ok(())
    }

    /// Sets attributes. With `by_open` the user has the file open for writing, and may truncate it whatever its mode
    /// is.
    async fn set_attributes(
        &self,
        user: &Credentials,
        object: &Arc<dyn Object>,
        set: &SetAttributes,
        by_open: bool,
    ) -> Result<()>;

    /// Creates a regular file with the mode in `set`. If the name exists, the result is `EEXIST` with `exclusive`, and
    /// otherwise the existing object.
    async fn create(
        &self,
        user: &Credentials,
        dir: &Arc<dyn Object>,
        name: &[u8],
        exclusive: bool,
        set: &SetAttributes,
    ) -> Result<Created>;

    /// Creates an object other than a regular file, with the mode in `set`.
    async fn make(
        &self,
        user: &Credentials,
        dir: &Arc<dyn Object>,
        name: &[u8],
        object: &NewObject,
        set: &SetAttributes,
    ) -> Result<(Arc<dyn Object>, DirectoryChange)>;

    /// Creates a hard link.
    async fn link(
        &self,
        user: &Credentials,
        object: &Arc<dyn Object>,
        dir: &Arc<dyn Object>,
        name: &[u8],
    ) -> Result<DirectoryChange>;

    /// Resolves a name that is about to be removed, moved or replaced. A failed lookup is left to the mutation.
    async fn resolve_to_change(
        &self,
        user: &Credentials,
        dir: &Arc<dyn Object>,
        name: &[u8],
        _basis: Basis,
    ) -> Result<Resolved> {
        let found = self.lookup(user, dir, name, Use::Attributes.now()).await;
        Ok(Resolved { object: found.ok().map(|found| found.object), evidence: Evidence::Recent })
    }

    async fn remove(
        &self,
        user: &Credentials,
        entry: NameIn<'_>,
        needs_pin: NeedsPin<'_>,
    ) -> Result<(DirectoryChange, Option<PinnedFile>)>;

    async fn rename(
        &self,
        user: &Credentials,
        from: NameIn<'_>,
        to: NameIn<'_>,
        needs_pin: NeedsPin<'_>,
    ) -> Result<Renamed>;

    /// Pins an open file, so that it stays usable if another machine unlinks it. `None` if that is unnecessary or
    /// impossible.
    async fn keep_open(&self, _user: &Credentials, _file: &Arc<dyn Object>) -> Result<Option<Box<dyn OpenPin>>> {
        Ok(None)
    }

    /// Whether a client may read an object without any call.
    fn allows_delegation(&self, _object: &dyn Object) -> bool {
        true
    }

    /// As [`Volume::allows_delegation`], for one that has been granted.
    fn keeps_delegation(&self, object: &dyn Object) -> bool {
        self.allows_delegation(object)
    }

    /// Records a read access for the file's atime.
    fn tell_access(&self, _user: &Credentials, _file: &Arc<dyn Object>) {}

    /// Opens a file for writing at its source. This also finds a more precise error than `EACCES`, if there is one.
    async fn open_to_write(&self, _user: &Credentials, _file: &Arc<dyn Object>) -> Result<()> {
        Err(SourceError::Errno(libc::EACCES))
    }

    /// Where a symbolic link points.
    async fn read_link(&self, user: &Credentials, link: &Arc<dyn Object>) -> Result<Bytes>;

    /// Passes the entries after `cookie` to `sink`, and returns whether it reached the end. Without a `lister` the
    /// entries have names only.
    async fn read_directory(
        &self,
        user: &Credentials,
        dir: &Arc<dyn Object>,
        cookie: u64,
        limits: ListLimits,
        lister: Option<Lister>,
        sink: EntrySink<'_>,
    ) -> Result<bool>;

    /// The next data or hole; `None` beyond the end.
    async fn seek(&self, user: &Credentials, from: FileAt<'_>, what: SeekWhat) -> Result<Option<u64>>;

    /// Reserves or, with `punch`, frees space.
    async fn allocate(&self, user: &Credentials, from: FileAt<'_>, length: u64, punch: bool) -> Result<()>;

    /// Copies between files of this volume; may copy less than all.
    async fn copy(&self, user: &Credentials, from: FileAt<'_>, to: FileAt<'_>, length: u64) -> Result<WriteDone>;

    /// The nodes that cache the data at `offset`, its stripe owner first. Empty outside a cluster.
    fn data_holders(&self, _file: &dyn Object, _offset: u64) -> Vec<NodeId> {
        Vec::new()
    }

    /// What identifies an object within its file system, whichever filehandle leads to it.
    fn identity(&self, object: &dyn Object) -> Vec<u8> {
        object.handle_bytes().to_vec()
    }

    /// `false` if another object with the same [identity](Volume::identity) is more likely another file, or
    /// if it may be left to the source, which arbitrates the object's locks, to tell.
    fn is_identity_certain(&self, _object: &dyn Object, _is_locked_at_source: bool) -> bool {
        true
    }

    /// The cluster-wide key of an object. `None` if the nodes do not keep it coherent.
    fn shared_key(&self, _object: &dyn Object) -> Option<FileKey> {
        None
    }

    /// As [`Volume::shared_key`], for an entry of a listing.
    fn shared_key_of(&self, _object: &ObjectId) -> Option<FileKey> {
        None
    }

    /// Passes on an IO_ADVISE hint, and returns whether the volume uses it.
    fn advise(&self, _file: &dyn Object, _offset: u64, _length: u64, _advice: Advice) -> bool {
        false
    }

    /// The kind of ACL that the volume stores. `None` if it is not known to have ACLs.
    fn acl_model(&self) -> Option<AclModel> {
        None
    }

    /// As [`Volume::acl_model`], but asks a source that has had no request yet.
    async fn determine_acl_model(&self) -> Result<Option<AclModel>> {
        Ok(self.acl_model())
    }

    /// An object's ACL, in the volume's model.
    async fn acl(&self, _user: &Credentials, _object: &Arc<dyn Object>, _call: Call) -> Result<Acl> {
        Err(SourceError::UNSUPPORTED)
    }

    /// Replaces an object's ACL with one in the volume's model.
    async fn set_acl(&self, _user: &Credentials, _object: &Arc<dyn Object>, _acl: &Acl) -> Result<()> {
        Err(SourceError::UNSUPPORTED)
    }

    /// Makes a range of `to` share the storage of a range of `from`. A length of 0 means up to the end of `from`.
    async fn clone_range(&self, _user: &Credentials, _from: FileAt<'_>, _to: FileAt<'_>, _length: u64) -> Result<()> {
        Err(SourceError::UNSUPPORTED)
    }

    /// Where a name leads whose lookup has failed with [`SourceError::MOVED`].
    async fn referral(&self, _user: &Credentials, _dir: &Arc<dyn Object>, _name: &[u8]) -> Result<Referral> {
        Err(SourceError::MOVED)
    }

    /// The value of an extended attribute.
    async fn xattr_get(&self, user: &Credentials, object: &Arc<dyn Object>, name: &[u8], call: Call) -> Result<Bytes>;

    /// Names of extended attributes.
    async fn xattr_list(&self, user: &Credentials, object: &Arc<dyn Object>, call: Call) -> Result<Vec<Bytes>>;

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

/// Downcasts an object to its volume's type. [`SourceError::BadHandle`] if it belongs to another volume.
pub fn downcast<T: Object>(object: &dyn Object) -> Result<&T> {
    let object: &dyn Any = object;
    object.downcast_ref().ok_or(SourceError::BadHandle)
}

/// As [`downcast`], for a shared reference.
pub fn downcast_arc<T: Object>(object: &Arc<dyn Object>) -> Result<Arc<T>> {
    let object: Arc<dyn Any + Send + Sync> = object.clone();
    object.downcast().map_err(|_| SourceError::BadHandle)
}

/// The result of [`Volume::access_now`].
#[derive(Clone, Debug)]
pub struct AccessAndAttributes {
    /// The user's permissions.
    pub may: AccessMask,
    pub attributes: Option<FileAttributes>,
}
