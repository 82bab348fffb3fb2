//! Serves a [`Model`] as a volume. No method suspends, so on one thread each COMPOUND is atomic.

use std::{ops::ControlFlow, sync::Arc};

use async_trait::async_trait;
use bytes::Bytes;
use forebay_node::source::{
    AccessMask, Credentials, DirectoryEntry, EntryObject, FileAttributes, FileKind, NewObject, ObjectId, SeekWhat,
    SetAttributes, SetTime, SourceError, SourceFsid, SourceHandle, SpaceAttributes, XattrSet,
    remote::DirectoryChange,
    volume::{
        Created, EntrySink, FileAt, ListLimits, NameIn, NeedsPin, Object, PinnedFile, Renamed, Volume, WriteDone,
        downcast,
    },
};
use parking_lot::{Mutex, MutexGuard};

use super::model::{ChangeContext, Content, Model, Origin, RECORD, ROOT, time};
use crate::record::Recorder;

type Result<T> = std::result::Result<T, SourceError>;
type Handle = Arc<dyn Object>;

const FSID: SourceFsid = SourceFsid(1);
/// Every write is stable, so the verifier never changes.
const VERIFIER: u64 = 1;
const NO_ENTRY: SourceError = SourceError::Errno(libc::ENOENT);
const EXISTS: SourceError = SourceError::Errno(libc::EEXIST);

#[derive(Debug)]
struct ModelObject {
    number: [u8; 8],
    kind: FileKind,
}

impl Object for ModelObject {
    fn id(&self) -> ObjectId {
        ObjectId { fsid: FSID, handle: SourceHandle::new(&self.number).expect("eight bytes fit") }
    }

    fn handle_bytes(&self) -> &[u8] {
        &self.number
    }

    fn kind(&self) -> FileKind {
        self.kind
    }

    fn is_root(&self) -> bool {
        self.number == ROOT.to_be_bytes()
    }
}

#[derive(Debug)]
pub(super) struct ModelVolume {
    pub(super) model: Mutex<Model>,
    pub(super) clock: Arc<Recorder>,
}

fn attributes(model: &Model, number: u64) -> FileAttributes {
    let inode = model.inode(number);
    let version = inode.current();
    let is_file = matches!(version.content, Content::File { .. });
    FileAttributes {
        fsid: FSID,
        fileid: number,
        mounted_on_fileid: number,
        kind: if is_file { FileKind::Regular } else { FileKind::Directory },
        mode: 0o777,
        links: inode.links,
        uid: 0,
        gid: 0,
        size: version.content.size(),
        space_used: version.content.size(),
        device: (0, 0),
        accessed: inode.accessed,
        modified: inode.modified,
        changed: time(version.ctime_ns),
        created: None,
        change: version.ctime_ns,
    }
}

fn object(model: &Model, number: u64) -> Handle {
    Arc::new(ModelObject { number: number.to_be_bytes(), kind: attributes(model, number).kind })
}

fn text(name: &[u8]) -> &str {
    std::str::from_utf8(name).unwrap_or("?")
}

/// Describes the last change to a directory whose change attribute was `before`.
fn changed(model: &Model, directory: u64, before: u64) -> DirectoryChange {
    DirectoryChange { atomic: true, before, after: ctime(model, directory), attributes: None }
}

fn ctime(model: &Model, number: u64) -> u64 {
    model.inode(number).current().ctime_ns
}

fn set_times(model: &mut Model, number: u64, set: &SetAttributes) {
    let inode = model.inode_mut(number);
    let now = time(inode.current().ctime_ns);
    let chosen = |time| if let SetTime::To(time) = time { time } else { now };
    inode.accessed = set.accessed.map_or(inode.accessed, chosen);
    inode.modified = set.modified.map_or(inode.modified, chosen);
}

impl ModelVolume {
    pub(super) fn context(&self, origin: Origin) -> ChangeContext {
        ChangeContext { at_us: self.clock.now_us(), origin }
    }

    /// Locks the model for an operation on an object that must still have a name.
    fn open(&self, object: &dyn Object) -> Result<(MutexGuard<'_, Model>, u64)> {
        let (model, number) = (self.model.lock(), u64::from_be_bytes(downcast::<ModelObject>(object)?.number));
        if model.inode(number).links == 0 { Err(SourceError::Stale) } else { Ok((model, number)) }
    }

    /// Like [`ModelVolume::open`], but first applies any pending out-of-band write (`racing_write`).
    fn open_data(&self, file: &dyn Object) -> Result<(MutexGuard<'_, Model>, u64)> {
        let (mut model, number) = self.open(file)?;
        if let Some((offset, stamp)) = model.inode_mut(number).racing_write.take() {
            model.change(self.context(Origin::Hidden), number, |content| content.write(offset, stamp));
        }
        Ok((model, number))
    }

    fn add(&self, directory: &Handle, name: &[u8], content: Content, set: &SetAttributes) -> Result<Created> {
        let (mut model, directory) = self.open(&**directory)?;
        let (before, existing) = (ctime(&model, directory), model.lookup(directory, text(name)));
        let number = existing.unwrap_or_else(|| {
            let number = model.create(self.context(Origin::Cache), directory, text(name), content);
            set_times(&mut model, number, set);
            number
        });
        let directory = changed(&model, directory, before);
        Ok(Created { file: object(&model, number), is_new: existing.is_none(), directory })
    }
}

#[async_trait]
impl Volume for ModelVolume {
    fn has_xattrs(&self) -> bool {
        false
    }

    fn root_now(&self) -> Option<Handle> {
        Some(object(&self.model.lock(), ROOT))
    }

    async fn root(&self, _: &Credentials) -> Result<Handle> {
        Ok(object(&self.model.lock(), ROOT))
    }

    fn resolve_now(&self, _: SourceFsid, handle: &SourceHandle) -> Option<Result<Handle>> {
        let (model, number) = (self.model.lock(), handle.as_bytes().try_into().map_or(0, u64::from_be_bytes));
        let exists = (1..=model.inodes.len() as u64).contains(&number) && model.inode(number).links > 0;
        Some(if exists { Ok(object(&model, number)) } else { Err(SourceError::Stale) })
    }

    async fn resolve(&self, _: &Credentials, fsid: SourceFsid, handle: &SourceHandle) -> Result<Handle> {
        self.resolve_now(fsid, handle).unwrap_or(Err(SourceError::Stale))
    }

    fn attributes_now(&self, object: &dyn Object) -> Option<Result<FileAttributes>> {
        Some(self.open(object).map(|(model, number)| attributes(&model, number)))
    }

    async fn attributes(&self, _: &Credentials, object: &Handle) -> Result<FileAttributes> {
        self.open(&**object).map(|(model, number)| attributes(&model, number))
    }

    async fn space(&self, _: &Credentials, _: &Handle) -> Result<SpaceAttributes> {
        let (bytes, files) = (1 << 44, 1 << 30);
        let (space_total, space_free, space_available) = (bytes, bytes, bytes);
        Ok(SpaceAttributes {
            space_total,
            space_free,
            space_available,
            files_total: files,
            files_free: files,
            name_max: 255,
        })
    }

    fn access_now(&self, _: &Credentials, _: &dyn Object) -> Option<Result<AccessMask>> {
        Some(Ok(AccessMask { read: true, write: true, execute: true }))
    }

    async fn access(&self, _: &Credentials, _: &Handle) -> Result<AccessMask> {
        Ok(AccessMask { read: true, write: true, execute: true })
    }

    fn lookup_now(&self, _: &Credentials, directory: &dyn Object, name: &[u8]) -> Option<Result<Handle>> {
        let found = |(model, directory): (MutexGuard<'_, Model>, u64)| {
            model.lookup(directory, text(name)).map(|number| object(&model, number)).ok_or(NO_ENTRY)
        };
        Some(self.open(directory).and_then(found))
    }

    async fn lookup(&self, user: &Credentials, directory: &Handle, name: &[u8]) -> Result<Handle> {
        self.lookup_now(user, &**directory, name).unwrap_or(Err(NO_ENTRY))
    }

    async fn lookup_to_open(&self, user: &Credentials, directory: &Handle, name: &[u8]) -> Result<(Handle, u64)> {
        Ok((self.lookup(user, directory, name).await?, self.attributes(user, directory).await?.change))
    }

    /// The workloads use directories directly below the root only.
    async fn parent(&self, _: &Credentials, directory: &Handle) -> Result<Option<Handle>> {
        Ok((!directory.is_root()).then(|| object(&self.model.lock(), ROOT)))
    }

    fn read_now(&self, file: &dyn Object, offset: u64, count: usize) -> Option<Result<(Bytes, bool)>> {
        Some(self.open_data(file).and_then(|(model, number)| {
            let Content::File { size, records } = &model.inode(number).current().content else {
                return Err(SourceError::Errno(libc::EISDIR));
            };
            let end = (offset + count as u64).min(*size).max(offset);
            let mut bytes = vec![0; (end - offset) as usize];
            for (at, stamp) in records.range(offset..end).filter(|(at, _)| *at + RECORD <= end) {
                bytes[(at - offset) as usize..][..RECORD as usize].copy_from_slice(&stamp.to_be_bytes());
            }
            Ok((bytes.into(), end >= *size))
        }))
    }

    async fn read(&self, _: &Credentials, file: &Handle, offset: u64, count: usize) -> Result<(Bytes, bool)> {
        self.read_now(&**file, offset, count).unwrap_or(Err(SourceError::Unavailable))
    }

    async fn write(&self, _: &Credentials, file: &Handle, offset: u64, data: Bytes, _: bool) -> Result<WriteDone> {
        let (mut model, number) = self.open_data(&**file)?;
        if let Ok(stamp) = data[..].try_into().map(u64::from_be_bytes) {
            if model.is_over_quota {
                return Err(SourceError::Errno(libc::EDQUOT));
            }
            model.change(self.context(Origin::Cache), number, |content| content.write(offset, stamp));
        } else if !data.is_empty() {
            return Err(SourceError::Errno(libc::EINVAL));
        }
        Ok(WriteDone { count: data.len() as u64, stable: true, verifier: VERIFIER })
    }

    async fn commit(&self, _: &Credentials, _: &Handle) -> Result<u64> {
        Ok(VERIFIER)
    }

    async fn set_attributes(&self, _: &Credentials, object: &Handle, set: &SetAttributes, _: bool) -> Result<()> {
        let (mut model, number) = self.open(&**object)?;
        if set.size.is_some() || set.modified.is_some() {
            let truncate = |content: &mut Content| content.truncate(set.size.unwrap_or(content.size()));
            model.change(self.context(Origin::Cache), number, truncate);
        }
        set_times(&mut model, number, set);
        Ok(())
    }

    async fn create(
        &self,
        _: &Credentials,
        directory: &Handle,
        name: &[u8],
        exclusive: bool,
        set: &SetAttributes,
    ) -> Result<Created> {
        let created = self.add(directory, name, Content::EMPTY_FILE, set)?;
        if exclusive && !created.is_new { Err(EXISTS) } else { Ok(created) }
    }

    async fn make(
        &self,
        _: &Credentials,
        directory: &Handle,
        name: &[u8],
        object: &NewObject,
        set: &SetAttributes,
    ) -> Result<(Handle, DirectoryChange)> {
        if *object != NewObject::Directory {
            return Err(SourceError::UNSUPPORTED);
        }
        let created = self.add(directory, name, Content::EMPTY_DIRECTORY, set)?;
        if created.is_new { Ok((created.file, created.directory)) } else { Err(EXISTS) }
    }

    async fn link(&self, _: &Credentials, file: &Handle, directory: &Handle, name: &[u8]) -> Result<DirectoryChange> {
        let file = self.open(&**file)?.1;
        let (mut model, directory) = self.open(&**directory)?;
        if model.lookup(directory, text(name)).is_some() {
            return Err(EXISTS);
        }
        let before = ctime(&model, directory);
        model.bind(self.context(Origin::Cache), directory, &[(text(name), Some(file))]);
        Ok(changed(&model, directory, before))
    }

    async fn remove(
        &self,
        _: &Credentials,
        entry: NameIn<'_>,
        _: NeedsPin<'_>,
    ) -> Result<(DirectoryChange, Option<PinnedFile>)> {
        let (mut model, directory) = self.open(&**entry.directory)?;
        model.lookup(directory, text(entry.name)).ok_or(NO_ENTRY)?;
        let before = ctime(&model, directory);
        model.bind(self.context(Origin::Cache), directory, &[(text(entry.name), None)]);
        Ok((changed(&model, directory, before), None))
    }

    async fn rename(&self, _: &Credentials, from: NameIn<'_>, to: NameIn<'_>, _: NeedsPin<'_>) -> Result<Renamed> {
        let target = self.open(&**to.directory)?.1;
        let (mut model, source) = self.open(&**from.directory)?;
        let before = (ctime(&model, source), ctime(&model, target));
        if !model.rename(self.context(Origin::Cache), (source, text(from.name)), (target, text(to.name))) {
            return Err(NO_ENTRY);
        }
        Ok(Renamed { from: changed(&model, source, before.0), to: changed(&model, target, before.1), replaced: None })
    }

    async fn read_directory(
        &self,
        _: &Credentials,
        directory: &Handle,
        cookie: u64,
        _: ListLimits,
        want_objects: bool,
        sink: EntrySink<'_>,
    ) -> Result<bool> {
        let entries: Vec<_> = {
            let (model, directory) = self.open(&**directory)?;
            let Content::Directory(names) = &model.inode(directory).current().content else {
                return Err(SourceError::Errno(libc::ENOTDIR));
            };
            let entry = |(cookie, (name, number)): (u64, (&String, &u64))| {
                let object = object(&model, *number);
                let (name, kind) = (name.clone().into(), Some(object.kind()));
                DirectoryEntry {
                    cookie,
                    name,
                    fileid: *number,
                    kind,
                    file: want_objects.then_some(Ok(EntryObject::Open(object))),
                }
            };
            (3..).zip(names).filter(|(index, _)| *index > cookie).map(entry).collect()
        };
        Ok(entries.into_iter().all(|entry| sink(entry) == ControlFlow::Continue(())))
    }

    async fn read_link(&self, _: &Credentials, _: &Handle) -> Result<Bytes> {
        Err(SourceError::Errno(libc::EINVAL))
    }

    async fn seek(&self, _: &Credentials, _: FileAt<'_>, _: SeekWhat) -> Result<Option<u64>> {
        Err(SourceError::UNSUPPORTED)
    }

    async fn allocate(&self, _: &Credentials, _: FileAt<'_>, _: u64, _: bool) -> Result<()> {
        Err(SourceError::UNSUPPORTED)
    }

    async fn copy(&self, _: &Credentials, _: FileAt<'_>, _: FileAt<'_>, _: u64) -> Result<WriteDone> {
        Err(SourceError::UNSUPPORTED)
    }

    async fn xattr_get(&self, _: &Credentials, _: &Handle, _: &[u8]) -> Result<Bytes> {
        Err(SourceError::UNSUPPORTED)
    }

    async fn xattr_list(&self, _: &Credentials, _: &Handle) -> Result<Vec<Bytes>> {
        Err(SourceError::UNSUPPORTED)
    }

    async fn xattr_set(
        &self,
        _: &Credentials,
        _: &Handle,
        _: &[u8],
        _: &Bytes,
        _: XattrSet,
    ) -> Result<DirectoryChange> {
        Err(SourceError::UNSUPPORTED)
    }

    async fn xattr_remove(&self, _: &Credentials, _: &Handle, _: &[u8]) -> Result<DirectoryChange> {
        Err(SourceError::UNSUPPORTED)
    }
}
