//! Lookups by handle or name: LOOKUP, then ACCESS and READ concurrently.
//!
//! The directory attributes that are returned predate the lookup of the name; see `pre_op_attributes`.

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
    pre_op_attributes::{PreOpTracker, same_version},
};
use crate::{counters::Kind, facts::ServerFacts, rpc::supervision::Supervised as _};

/// Targets of a batch that are looked up concurrently. It is far above the slot count, to keep all slots busy.
const CONCURRENT_LOOKUPS: usize = 1024;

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

pub(super) fn dir_op_args(directory: &ObjectId, name: &[u8]) -> Result<DirOpArgs, SourceError> {
    Ok(DirOpArgs { directory: filehandle(&directory.handle)?, name: filename(name)? })
}

/// The result of LOOKUP: a handle, and attributes if the reply had them.
type Found = (SourceHandle, Option<Fattr>);

impl Nfs3Source {
    /// Records attributes received from the source, and converts them.
    pub(super) fn record_attributes(&self, handle: &SourceHandle, fattr: &Fattr) -> FileAttributes {
        self.engine.attr_cache.insert(handle, fattr);
        attributes::object(fattr)
    }

    pub(super) async fn getattr(&self, by: &RequestContext, handle: &SourceHandle) -> Result<Fattr, SourceError> {
        let request = Request::new(&self.engine, Kind::GetAttr, by);
        let response = self.engine.call::<GetAttr>(&request, &filehandle(handle)?).await?;
        let fattr = response.reply.map_err(|failed| source_error(failed.status))?;
        self.engine.attr_cache.insert(handle, &fattr);
        Ok(fattr)
    }

    /// Converts the attributes of a reply, or sends GETATTR if it had none.
    pub(super) async fn or_getattr(
        &self,
        by: &RequestContext,
        handle: &SourceHandle,
        fattr: Option<Fattr>,
    ) -> Result<FileAttributes, SourceError> {
        match fattr {
            Some(fattr) => Ok(self.record_attributes(handle, &fattr)),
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
        let (request, arguments) = (Request::new(&self.engine, Kind::Lookup, by), dir_op_args(dir, name)?);
        let mut pre_op = PreOpTracker::new(self.engine.attr_cache.get(&dir.handle));
        loop {
            let before = match pre_op.before() {
                Some(before) => before,
                None => self.getattr(by, &dir.handle).await.inspect(|fattr| pre_op.set_before(*fattr))?,
            };
            let response = self.engine.call::<Lookup>(&request, &arguments).await?;
            let (after, found) = match response.reply {
                Ok(ok) => (ok.directory, handle(&ok.file).map(|handle| (handle, ok.attributes))),
                // These are about the directory.
                Err(failed) if matches!(failed.status, Status::Stale | Status::BadHandle | Status::Jukebox) => {
                    return Err(source_error(failed.status));
                }
                Err(failed) => (failed.told, Err(source_error(failed.status))),
            };
            if let Ok((handle, Some(fattr))) = &found {
                self.engine.attr_cache.insert(handle, fattr);
            }
            if let Some(after) = &after {
                self.engine.attr_cache.insert(&dir.handle, after);
            }
            let unchanged = after.is_some_and(|after| same_version(&after, &before));
            if let Some(fattr) = pre_op.evaluate(after, unchanged) {
                return Ok((attributes::object(&fattr), found));
            }
        }
    }

    /// Sends ACCESS. Returns the attributes, if the reply had them, and the granted bits.
    async fn access(&self, by: &RequestContext, handle: &SourceHandle) -> Result<(Option<Fattr>, u32), SourceError> {
        let request = Request::new(&self.engine, Kind::Access, by);
        let arguments = AccessArgs { file: filehandle(handle)?, access: attributes::ALL_ACCESS };
        let response = self.engine.call::<nfs3::Access>(&request, &arguments).await?;
        let ok = response.reply.map_err(|failed| source_error(failed.status))?;
        if let Some(fattr) = &ok.attributes {
            self.engine.attr_cache.insert(handle, fattr);
        }
        Ok((ok.attributes, ok.access))
    }

    pub(super) async fn lookup_target(
        &self,
        by: &RequestContext,
        target: &LookupTarget,
        want: LookupOptions,
    ) -> Result<LookupResult, SourceError> {
        match target {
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
        let regular = |fattr: &Fattr| fattr.kind == nfs3::FileType::Regular;
        let is_regular = self.engine.attr_cache.get(&id.handle).filter(regular).is_some();
        let early = if is_regular { want.read } else { 0 };
        let query = async {
            if !want.access {
                return Ok((self.getattr(by, &id.handle).await?, None));
            }
            let (fattr, granted) = self.access(by, &id.handle).await?;
            let fattr = match fattr {
                Some(fattr) => fattr,
                None => self.getattr(by, &id.handle).await?,
            };
            Ok::<_, SourceError>((fattr, Some(granted)))
        };
        let (fattr, mut read) = join(query, self.read_head(by, &id.handle, early)).await;
        let (fattr, granted) = fattr?;
        if want.read > 0 && early == 0 && regular(&fattr) {
            read = self.read_head(by, &id.handle, want.read).await;
        }
        self.object_info(id.handle, attributes::object(&fattr), granted, read)
    }

    /// Completes a LOOKUP result with the access mask and data, as requested.
    async fn object_found(
        &self,
        by: &RequestContext,
        (handle, fattr): Found,
        want: LookupOptions,
    ) -> Result<ObjectInfo, SourceError> {
        let attributes = self.or_getattr(by, &handle, fattr).await?;
        let read = if attributes.kind == FileKind::Regular { want.read } else { 0 };
        let access = async { if want.access { self.access(by, &handle).await.map(Some) } else { Ok(None) } };
        let (granted, read) = join(access, self.read_head(by, &handle, read)).await;
        let granted = match granted {
            Ok(granted) => granted.map(|(_, granted)| granted),
            Err(SourceError::Unavailable) => return Err(SourceError::Unavailable),
            // The lookup succeeded, and only the access mask is unknown.
            Err(_) => None,
        };
        self.object_info(handle, attributes, granted, read)
    }

    /// Assembles the result. Attributes that belong to the data take precedence, because they are not newer than it.
    fn object_info(
        &self,
        handle: SourceHandle,
        attrs: FileAttributes,
        granted: Option<u32>,
        read: Option<DataRead>,
    ) -> Result<ObjectInfo, SourceError> {
        let (attributes, data) = match read {
            Some(read) => (read.attributes, Some(read.data)),
            None => (attrs, None),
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
    async fn read_head(&self, by: &RequestContext, handle: &SourceHandle, wanted: u32) -> Option<DataRead> {
        if wanted == 0 {
            return None;
        }
        let max = self.engine.limits().await.ok()?.read_max;
        self.read_consistent(by, handle, 0, wanted.min(max), false).await.ok()
    }

    pub(super) async fn lookup_targets(
        &self,
        by: &RequestContext,
        targets: &[LookupTarget],
        want: LookupOptions,
    ) -> Result<Vec<Result<LookupResult, SourceError>>, SourceError> {
        self.prefetch_directories(by, targets).await;
        let mut results = Vec::with_capacity(targets.len());
        for batch in targets.chunks(CONCURRENT_LOOKUPS) {
            let lookups: FuturesOrdered<_> = batch.iter().map(|target| self.lookup_target(by, target, want)).collect();
            results.extend(lookups.collect::<Vec<_>>().await);
        }
        Ok(results)
    }

    /// Sends one GETATTR per unknown directory, to avoid one for each of its names.
    async fn prefetch_directories(&self, by: &RequestContext, targets: &[LookupTarget]) {
        let mut unknown: Vec<SourceHandle> = Vec::new();
        for target in targets {
            if let LookupTarget::Name(dir, _) = target
                && unknown.last() != Some(&dir.handle)
                && self.engine.attr_cache.get(&dir.handle).is_none()
                && !unknown.contains(&dir.handle)
            {
                unknown.push(dir.handle);
            }
        }
        // Ignore errors: each name's lookup repeats the GETATTR and reports the error.
        let getattrs: FuturesOrdered<_> = unknown.iter().map(|handle| self.getattr(by, handle)).collect();
        getattrs.collect::<Vec<_>>().await;
    }

    /// The directory that MOUNT gives for the path.
    pub(super) async fn root_object(&self, by: &RequestContext) -> Result<ObjectInfo, SourceError> {
        /// The calls of one mount share an MNT that is no older than this.
        const MNT_VALIDITY: std::time::Duration = std::time::Duration::from_millis(500);
        let (mut may_remount, began) = (true, std::time::Instant::now());
        loop {
            let mut root = self.engine.mounted().await?;
            if may_remount && began > root.resolved_at + MNT_VALIDITY {
                root = Box::pin(self.engine.resolve_again(root)).await?;
            }
            let id = ObjectId { fsid: SourceFsid(0), handle: root.handle };
            match self
                .object_by_handle(by, &id, LookupOptions { access: true, read: 0, open: false, recalls: false })
                .await
            {
                Err(SourceError::Stale | SourceError::BadHandle) if std::mem::take(&mut may_remount) => {
                    self.engine.invalidate_root(root.number);
                }
                result => return result,
            }
        }
    }

    pub(super) async fn parent_of(&self, by: &RequestContext, dir: &ObjectId) -> Result<ObjectInfo, SourceError> {
        let (_, found) = self.lookup(by, dir, b"..").await?;
        self.object_found(by, found?, LookupOptions { access: true, read: 0, open: false, recalls: false }).await
    }

    pub(super) async fn link_target(&self, by: &RequestContext, link: &ObjectId) -> Result<Bytes, SourceError> {
        let request = Request::new(&self.engine, Kind::ReadLink, by);
        let response = self.engine.call::<ReadLink>(&request, &filehandle(&link.handle)?).await?;
        let ok = response.reply.map_err(|failed| source_error(failed.status))?;
        Ok(Bytes::copy_from_slice(&ok.target))
    }

    pub(super) async fn space_of(
        &self,
        by: &RequestContext,
        object: &ObjectId,
    ) -> Result<SpaceAttributes, SourceError> {
        let name_max = self.engine.limits().await?.name_max;
        let request = Request::new(&self.engine, Kind::Space, by);
        let response = self.engine.call::<FsStat>(&request, &filehandle(&object.handle)?).await?;
        let ok = response.reply.map_err(|failed| source_error(failed.status))?;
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

impl Nfs3Source {
    /// The properties of the server and of the file system of `object`, for `forebay probe`.
    pub async fn facts(&self, by: &RequestContext, object: &ObjectId) -> Result<ServerFacts, SourceError> {
        let (request, handle) = (Request::new(&self.engine, Kind::Space, by), filehandle(&object.handle)?);
        let limits = self.engine.with_deadline(self.engine.limits()).await?;
        let info = self.engine.with_deadline(self.engine.call::<nfs3::FsInfo>(&request, &handle)).await?.reply.ok();
        let conf = self.engine.with_deadline(self.engine.call::<nfs3::PathConf>(&request, &handle)).await?.reply.ok();
        Ok(ServerFacts {
            read_max: limits.read_max,
            write_max: limits.write_max,
            time_delta: info.map(|info| std::time::Duration::from_nanos(attributes::change(info.time_delta))),
            is_case_insensitive: conf.map(|conf| conf.case_insensitive),
            ..ServerFacts::default()
        })
    }
}
