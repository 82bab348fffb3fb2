//! Lookups by handle or name: LOOKUP, then ACCESS and READ concurrently.
//!
//! The directory attributes that are returned predate the lookup of the name; see `steady`.

use bytes::Bytes;
use forebay_proto::{
    nfs3::{self, AccessArgs, DirOpArgs, Fattr, FileHandle, Filename, FsStat, GetAttr, Lookup, ReadLink, Status},
    xdr::Opaque,
};
use forebay_vfs::{
    AccessMask, FileAttributes, FileKind, ObjectId, SourceError, SourceFsid, SourceHandle, SpaceAttributes,
    remote::{AttributeSource, DataRead, LookupOptions, LookupResult, LookupTarget, ObjectInfo, RequestContext},
};
use futures_util::{StreamExt, future::join, stream::FuturesOrdered};

use super::{
    Nfs3Source, attributes,
    engine::Request,
    errors::source_error,
    steady::{Steady, same},
};
use crate::counters::Kind;

/// Targets of a batch that are looked up concurrently. It is far above the slot count, to keep all slots busy.
const TOGETHER: usize = 1024;

/// Encodes a handle. `BadHandle` if it is too long for NFSv3.
pub(super) fn filehandle(handle: &SourceHandle) -> Result<FileHandle, SourceError> {
    FileHandle::new(Bytes::copy_from_slice(handle.as_bytes())).ok_or(SourceError::BadHandle)
}

/// A handle out of a reply.
pub(super) fn handle(handle: &FileHandle) -> Result<SourceHandle, SourceError> {
    SourceHandle::new(handle).filter(|handle| !handle.as_bytes().is_empty()).ok_or(SourceError::Errno(libc::EIO))
}

/// Encodes a name. `ENAMETOOLONG` if it exceeds the protocol type's limit.
pub(super) fn filename(name: &[u8]) -> Result<Filename, SourceError> {
    Opaque::new(Bytes::copy_from_slice(name)).ok_or(SourceError::Errno(libc::ENAMETOOLONG))
}

pub(super) fn at(directory: &ObjectId, name: &[u8]) -> Result<DirOpArgs, SourceError> {
    Ok(DirOpArgs { directory: filehandle(&directory.handle)?, name: filename(name)? })
}

/// The result of LOOKUP: a handle, and attributes if the reply had them.
type Found = (SourceHandle, Option<Fattr>);

impl Nfs3Source {
    /// Records attributes received from the source, and converts them.
    pub(super) fn told(&self, handle: &SourceHandle, told: &Fattr) -> FileAttributes {
        self.engine.known.note(handle, told);
        attributes::object(told)
    }

    pub(super) async fn getattr(&self, by: &RequestContext, handle: &SourceHandle) -> Result<Fattr, SourceError> {
        let request = Request::new(&self.engine, Kind::GetAttr, by);
        let told = self.engine.call::<GetAttr>(&request, &filehandle(handle)?).await?;
        let told = told.reply.map_err(|failed| source_error(failed.status))?;
        self.engine.known.note(handle, &told);
        Ok(told)
    }

    /// Converts the attributes of a reply, or sends GETATTR if it had none.
    pub(super) async fn or_getattr(
        &self,
        by: &RequestContext,
        handle: &SourceHandle,
        told: Option<Fattr>,
    ) -> Result<FileAttributes, SourceError> {
        match told {
            Some(told) => Ok(self.told(handle, &told)),
            None => Ok(attributes::object(&self.getattr(by, handle).await?)),
        }
    }

    /// Sends LOOKUP. Returns the directory's attributes from before the lookup, and the result for the name.
    async fn lookup(
        &self,
        by: &RequestContext,
        dir: &ObjectId,
        name: &[u8],
    ) -> Result<(FileAttributes, Result<Found, SourceError>), SourceError> {
        let (request, arguments) = (Request::new(&self.engine, Kind::Lookup, by), at(dir, name)?);
        let mut steady = Steady::new(self.engine.known.of(&dir.handle));
        loop {
            let before = match steady.before() {
                Some(before) => before,
                None => self.getattr(by, &dir.handle).await.inspect(|told| steady.told(*told))?,
            };
            let told = self.engine.call::<Lookup>(&request, &arguments).await?;
            let (after, found) = match told.reply {
                Ok(ok) => (ok.directory, handle(&ok.file).map(|handle| (handle, ok.attributes))),
                // These are about the directory.
                Err(failed) if matches!(failed.status, Status::Stale | Status::BadHandle | Status::Jukebox) => {
                    return Err(source_error(failed.status));
                }
                Err(failed) => (failed.told, Err(source_error(failed.status))),
            };
            if let Ok((handle, Some(told))) = &found {
                self.engine.known.note(handle, told);
            }
            if let Some(after) = &after {
                self.engine.known.note(&dir.handle, after);
            }
            let unchanged = after.is_some_and(|after| same(&after, &before));
            if let Some(told) = steady.judge(after, unchanged) {
                return Ok((attributes::object(&told), found));
            }
        }
    }

    /// Sends ACCESS. Returns the attributes, if the reply had them, and the granted bits.
    async fn access(&self, by: &RequestContext, handle: &SourceHandle) -> Result<(Option<Fattr>, u32), SourceError> {
        let request = Request::new(&self.engine, Kind::Access, by);
        let arguments = AccessArgs { file: filehandle(handle)?, access: attributes::ALL_ACCESS };
        let told = self.engine.call::<nfs3::Access>(&request, &arguments).await?;
        let ok = told.reply.map_err(|failed| source_error(failed.status))?;
        if let Some(told) = &ok.attributes {
            self.engine.known.note(handle, told);
        }
        Ok((ok.attributes, ok.access))
    }

    pub(super) async fn look_at(
        &self,
        by: &RequestContext,
        place: &LookupTarget,
        want: LookupOptions,
    ) -> Result<LookupResult, SourceError> {
        match place {
            LookupTarget::Object(id) => {
                let object = self.object_by_handle(by, id, want).await;
                match object {
                    Err(SourceError::Unavailable) => Err(SourceError::Unavailable),
                    object => Ok(LookupResult { directory: None, directory_from: AttributeSource::Source, object }),
                }
            }
            LookupTarget::Name(dir, name) => {
                let (directory, found) = self.lookup(by, dir, name).await?;
                let object = match found {
                    Ok(found) => self.object_found(by, found, want).await,
                    Err(error) => Err(error),
                };
                if object == Err(SourceError::Unavailable) {
                    return Err(SourceError::Unavailable);
                }
                Ok(LookupResult { directory: Some(directory), directory_from: AttributeSource::Source, object })
            }
        }
    }

    /// Looks up an object by handle. READ is sent concurrently if the object is already known to be a regular file.
    async fn object_by_handle(
        &self,
        by: &RequestContext,
        id: &ObjectId,
        want: LookupOptions,
    ) -> Result<ObjectInfo, SourceError> {
        let regular = |told: &Fattr| told.kind == nfs3::FileType::Regular;
        let remembered = self.engine.known.of(&id.handle).filter(regular).is_some();
        let early = if remembered { want.read } else { 0 };
        let asking = async {
            if !want.access {
                return Ok((self.getattr(by, &id.handle).await?, None));
            }
            let (told, granted) = self.access(by, &id.handle).await?;
            let told = match told {
                Some(told) => told,
                None => self.getattr(by, &id.handle).await?,
            };
            Ok::<_, SourceError>((told, Some(granted)))
        };
        let (told, mut read) = join(asking, self.first_bytes(by, &id.handle, early)).await;
        let (told, granted) = told?;
        if want.read > 0 && early == 0 && regular(&told) {
            read = self.first_bytes(by, &id.handle, want.read).await;
        }
        self.put_together(id.handle, attributes::object(&told), granted, read)
    }

    /// Completes a LOOKUP result with the access mask and data, as requested.
    async fn object_found(
        &self,
        by: &RequestContext,
        (handle, told): Found,
        want: LookupOptions,
    ) -> Result<ObjectInfo, SourceError> {
        let attributes = self.or_getattr(by, &handle, told).await?;
        let read = if attributes.kind == FileKind::Regular { want.read } else { 0 };
        let access = async { if want.access { self.access(by, &handle).await.map(Some) } else { Ok(None) } };
        let (granted, read) = join(access, self.first_bytes(by, &handle, read)).await;
        let granted = match granted {
            Ok(granted) => granted.map(|(_, granted)| granted),
            Err(SourceError::Unavailable) => return Err(SourceError::Unavailable),
            // The lookup succeeded, and only the access mask is unknown.
            Err(_) => None,
        };
        self.put_together(handle, attributes, granted, read)
    }

    /// Assembles the result. Attributes that belong to the data take precedence, because they are not newer than it.
    fn put_together(
        &self,
        handle: SourceHandle,
        told: FileAttributes,
        granted: Option<u32>,
        read: Option<DataRead>,
    ) -> Result<ObjectInfo, SourceError> {
        let (attributes, data) = match read {
            Some(read) => (read.attributes, Some(read.data)),
            None => (told, None),
        };
        let access: Option<AccessMask> = granted.map(|granted| attributes::access_mask(attributes.kind, granted));
        Ok(ObjectInfo {
            id: ObjectId { fsid: attributes.fsid, handle },
            attributes,
            access,
            data,
            attributes_from: AttributeSource::Source,
        })
    }

    /// Reads the start of a file. `None` on any error, including JUKEBOX, which is not retried.
    async fn first_bytes(&self, by: &RequestContext, handle: &SourceHandle, wanted: u32) -> Option<DataRead> {
        if wanted == 0 {
            return None;
        }
        let most = self.engine.facts().await.ok()?.read_max;
        self.read_steady(by, handle, 0, wanted.min(most), false).await.ok()
    }

    pub(super) async fn look_at_many(
        &self,
        by: &RequestContext,
        places: &[LookupTarget],
        want: LookupOptions,
    ) -> Result<Vec<Result<LookupResult, SourceError>>, SourceError> {
        self.know_directories(by, places).await;
        let mut seen = Vec::with_capacity(places.len());
        for some in places.chunks(TOGETHER) {
            let looking: FuturesOrdered<_> = some.iter().map(|place| self.look_at(by, place, want)).collect();
            seen.extend(looking.collect::<Vec<_>>().await);
        }
        Ok(seen)
    }

    /// Sends one GETATTR per unknown directory, to avoid one for each of its names.
    async fn know_directories(&self, by: &RequestContext, places: &[LookupTarget]) {
        let mut unknown: Vec<SourceHandle> = Vec::new();
        for place in places {
            if let LookupTarget::Name(dir, _) = place
                && unknown.last() != Some(&dir.handle)
                && self.engine.known.of(&dir.handle).is_none()
                && !unknown.contains(&dir.handle)
            {
                unknown.push(dir.handle);
            }
        }
        // Ignore errors: each name's lookup repeats the GETATTR and reports the error.
        let asking: FuturesOrdered<_> = unknown.iter().map(|handle| self.getattr(by, handle)).collect();
        asking.collect::<Vec<_>>().await;
    }

    /// The directory that MOUNT gave, mounted again if its handle has turned stale.
    pub(super) async fn root_object(&self, by: &RequestContext) -> Result<ObjectInfo, SourceError> {
        let mut again = true;
        loop {
            let root = self.engine.mounted().await?;
            let id = ObjectId { fsid: SourceFsid(0), handle: root.handle };
            match self.object_by_handle(by, &id, LookupOptions { access: true, read: 0, open: false }).await {
                Err(SourceError::Stale | SourceError::BadHandle) if std::mem::take(&mut again) => {
                    self.engine.stale_root(root.number);
                }
                seen => return seen,
            }
        }
    }

    pub(super) async fn parent_of(&self, by: &RequestContext, dir: &ObjectId) -> Result<ObjectInfo, SourceError> {
        let (_, found) = self.lookup(by, dir, b"..").await?;
        self.object_found(by, found?, LookupOptions { access: true, read: 0, open: false }).await
    }

    pub(super) async fn link_text(&self, by: &RequestContext, link: &ObjectId) -> Result<Bytes, SourceError> {
        let request = Request::new(&self.engine, Kind::ReadLink, by);
        let told = self.engine.call::<ReadLink>(&request, &filehandle(&link.handle)?).await?;
        let ok = told.reply.map_err(|failed| source_error(failed.status))?;
        Ok(Bytes::copy_from_slice(&ok.target))
    }

    pub(super) async fn space_of(
        &self,
        by: &RequestContext,
        object: &ObjectId,
    ) -> Result<SpaceAttributes, SourceError> {
        let name_max = self.engine.facts().await?.name_max;
        let request = Request::new(&self.engine, Kind::Space, by);
        let told = self.engine.call::<FsStat>(&request, &filehandle(&object.handle)?).await?;
        let ok = told.reply.map_err(|failed| source_error(failed.status))?;
        Ok(SpaceAttributes {
            space_total: ok.total_bytes,
            space_free: ok.free_bytes,
            space_available: ok.available_bytes,
            files_total: ok.total_files,
            files_free: ok.free_files,
            name_max,
        })
    }
}
