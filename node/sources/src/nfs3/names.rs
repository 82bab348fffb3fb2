//! CREATE, MKDIR, SYMLINK and MKNOD. The other directory mutations are in `remove`.
//!
//! A retransmitted call can fail with EXIST because its first transmission succeeded. It is reported as successful only
//! if the object at the source proves that.

use bytes::Bytes;
use forebay_proto::{
    nfs3::{
        Create, CreateArgs, CreateHow, Created, DeviceData, DeviceNumbers, Mkdir, MkdirArgs, Mknod, MknodArgs,
        MknodData, Outcome, Sattr, SetTime as WireSetTime, Status, Symlink, SymlinkArgs, WccData,
    },
    xdr::Opaque,
};
use forebay_vfs::{
    FileAttributes, FileKind, NewObject, ObjectId, SetAttributes, SourceError, SourceHandle, Time,
    remote::{AttributeSource, CreateResult, DirectoryChange, LookupOptions, LookupTarget, ObjectInfo, RequestContext},
};

use super::{
    Nfs3Source, attributes,
    engine::{Request, Told},
    errors::source_error,
    look,
};
use crate::{counters::Kind, rpc::mark::marked};

/// Default mode. NFSv3 leaves the mode to the client, and some servers otherwise create inaccessible files.
const FILE_MODE: u32 = 0o644;
const DIRECTORY_MODE: u32 = 0o755;

impl Nfs3Source {
    pub(super) async fn create_file(
        &self,
        by: &RequestContext,
        dir: &ObjectId,
        name: &[u8],
        exclusive: bool,
        set: &SetAttributes,
    ) -> Result<CreateResult, SourceError> {
        if exclusive && let Some(made) = self.create_exclusive(by, dir, name, set).await? {
            return Ok(made);
        }
        let (wanted, mark) = marked(set);
        let wanted = SetAttributes { mode: set.masked_mode().or(Some(FILE_MODE)), umask: None, ..wanted };
        let arguments =
            CreateArgs { place: look::at(dir, name)?, how: CreateHow::Guarded(attributes::to_set(&wanted)?) };
        let told = self.engine.call::<Create>(&self.making(by, Kind::Create), &arguments).await?;
        let resent = told.resent;
        match told.reply {
            Ok(created) => self.made(by, dir, name, created).await,
            Err(failed) if failed.status == Status::Exist && resent => {
                let made = self.found(by, dir, name, false).await?;
                let object = &made.object.attributes;
                let ours = object.kind == FileKind::Regular && mark == Some(object.accessed);
                if ours || !exclusive {
                    Ok(CreateResult { created: ours, ..made })
                } else {
                    Err(source_error(Status::Exist))
                }
            }
            Err(failed) => {
                let taken = matches!(failed.status, Status::Exist | Status::IsDir);
                if exclusive || !taken {
                    return Err(source_error(if taken { Status::Exist } else { failed.status }));
                }
                self.found(by, dir, name, false).await
            }
        }
    }

    /// Creates a file with EXCLUSIVE, whose verifier makes retransmission safe. `None` if the server does not support
    /// it. Servers store the verifier in the timestamps, so these are set afterwards with the other attributes.
    async fn create_exclusive(
        &self,
        by: &RequestContext,
        dir: &ObjectId,
        name: &[u8],
        set: &SetAttributes,
    ) -> Result<Option<CreateResult>, SourceError> {
        let mut wanted = attributes::to_set(set)?;
        wanted.mode = wanted.mode.or(Some(FILE_MODE));
        for time in [&mut wanted.accessed, &mut wanted.modified] {
            if *time == WireSetTime::Leave {
                *time = WireSetTime::ServerTime;
            }
        }
        let verifier = uuid::Uuid::new_v4().as_u64_pair().0.to_be_bytes();
        let arguments = CreateArgs { place: look::at(dir, name)?, how: CreateHow::Exclusive(verifier) };
        let told = self.engine.call::<Create>(&self.making(by, Kind::Create), &arguments).await?;
        let created = match told.reply {
            Ok(created) => created,
            Err(failed) if failed.status == Status::NotSupp => return Ok(None),
            Err(failed) => return Err(source_error(failed.status)),
        };
        let mut made = self.made(by, dir, name, created).await?;
        let (wcc, _) = self.setattr(by, &made.object.id, wanted).await?;
        made.object.attributes = self.or_getattr(by, &made.object.id.handle, wcc.after).await?;
        Ok(Some(made))
    }

    pub(super) async fn make_object(
        &self,
        by: &RequestContext,
        dir: &ObjectId,
        name: &[u8],
        object: &NewObject,
        set: &SetAttributes,
    ) -> Result<CreateResult, SourceError> {
        let (set, mark) = marked(set);
        let (place, mut attributes) = (look::at(dir, name)?, attributes::to_set(&set)?);
        let request = self.making(by, Kind::Make);
        let told: Told<Outcome<Created, WccData>> = match object {
            NewObject::Directory => {
                attributes.mode = attributes.mode.or(Some(DIRECTORY_MODE));
                self.engine.call::<Mkdir>(&request, &MkdirArgs { place, attributes }).await?
            }
            NewObject::Symlink { target } => {
                let target = Opaque::new(target.clone()).ok_or(SourceError::Errno(libc::ENAMETOOLONG))?;
                self.engine.call::<Symlink>(&request, &SymlinkArgs { place, attributes, target }).await?
            }
            special => {
                attributes.mode = attributes.mode.or(Some(FILE_MODE));
                let what = node(special, attributes);
                self.engine.call::<Mknod>(&request, &MknodArgs { place, what }).await?
            }
        };
        match told.reply {
            Ok(created) => self.made(by, dir, name, created).await,
            Err(failed) if failed.status == Status::Exist && told.resent => self.made_before(by, dir, name, mark).await,
            Err(failed) => Err(source_error(failed.status)),
        }
    }

    /// A retransmitted creation found the name taken. It has succeeded only if the object has its mark.
    async fn made_before(
        &self,
        by: &RequestContext,
        dir: &ObjectId,
        name: &[u8],
        mark: Option<Time>,
    ) -> Result<CreateResult, SourceError> {
        let made = self.found(by, dir, name, true).await?;
        if mark == Some(made.object.attributes.accessed) { Ok(made) } else { Err(source_error(Status::Exist)) }
    }

    /// A request for a mutation, which is never scheduled as read-ahead.
    pub(super) fn making(&self, by: &RequestContext, kind: Kind) -> Request {
        Request { ahead: false, ..Request::new(&self.engine, kind, by) }
    }

    /// Builds the result of a creation from its reply, with a lookup if the reply has no handle.
    async fn made(
        &self,
        by: &RequestContext,
        dir: &ObjectId,
        name: &[u8],
        told: Created,
    ) -> Result<CreateResult, SourceError> {
        let directory = self.change_of(by, dir, &told.directory).await?;
        let Some(file) = told.file else {
            return Ok(CreateResult { directory, ..self.found(by, dir, name, true).await? });
        };
        let handle: SourceHandle = look::handle(&file)?;
        let attributes = self.or_getattr(by, &handle, told.attributes).await?;
        let id = ObjectId { fsid: attributes.fsid, handle };
        Ok(CreateResult {
            object: ObjectInfo { id, attributes, access: None, data: None, attributes_from: AttributeSource::Source },
            created: true,
            directory,
        })
    }

    /// Builds a creation result by looking up the name. The directory change is reported as unknown.
    pub(super) async fn found(
        &self,
        by: &RequestContext,
        dir: &ObjectId,
        name: &[u8],
        created: bool,
    ) -> Result<CreateResult, SourceError> {
        let place = LookupTarget::Name(*dir, Bytes::copy_from_slice(name));
        let seen = self.look_at(by, &place, LookupOptions::default()).await?;
        Ok(CreateResult { object: seen.object?, created, directory: unknown(seen.directory) })
    }

    /// Converts a directory's WCC data.
    pub(super) async fn change_of(
        &self,
        by: &RequestContext,
        dir: &ObjectId,
        wcc: &WccData,
    ) -> Result<DirectoryChange, SourceError> {
        let attributes = self.or_getattr(by, &dir.handle, wcc.after).await?;
        match (attributes::before(wcc), wcc.after) {
            // Equal values mean a coarse clock, which could also hide a concurrent change.
            (Some(before), Some(_)) if before != attributes.change => {
                let after = attributes.change;
                Ok(DirectoryChange { atomic: true, before, after, attributes: Some(attributes) })
            }
            _ => Ok(unknown(Some(attributes))),
        }
    }
}

/// A non-atomic change with an unknown prior state: a cache must not carry the directory's entries across it.
pub(super) fn unknown(attributes: Option<FileAttributes>) -> DirectoryChange {
    let after = attributes.as_ref().map_or(0, |attributes| attributes.change);
    DirectoryChange { atomic: false, before: after, after, attributes }
}

/// The MKNOD arguments. Callers never pass a directory or symbolic link.
fn node(object: &NewObject, attributes: Sattr) -> MknodData {
    let device = |major: u32, minor: u32| DeviceData { attributes, numbers: DeviceNumbers { major, minor } };
    match object {
        NewObject::BlockDevice { major, minor } => MknodData::BlockDevice(device(*major, *minor)),
        NewObject::CharDevice { major, minor } => MknodData::CharDevice(device(*major, *minor)),
        NewObject::Socket => MknodData::Socket(attributes),
        NewObject::Fifo | NewObject::Directory | NewObject::Symlink { .. } => MknodData::Fifo(attributes),
    }
}
