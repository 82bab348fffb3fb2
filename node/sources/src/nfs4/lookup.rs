//! Looks up one object: LOOKUP, attributes, access mask and initial data in one COMPOUND. See also `lookup_batch`.
//!
//! READ comes last, so that its failure does not affect the other results.

use std::sync::atomic::Ordering;

use forebay_proto::nfs4::{Attr, Bitmap, Op, Stateid, Status, ops::readlink::ReadLinkOk};
use forebay_vfs::{
    FileAttributes, ObjectId, SourceError, SourceHandle, SpaceAttributes,
    remote::{AttributeSource, Data, LookupOptions, LookupResult, LookupTarget, ObjectInfo, Purpose, RequestContext},
};

use super::{
    Nfs4Source, attributes,
    engine::Request,
    errors::{Failure, source_error},
    wire::{self, Results, take},
};
use crate::counters::Kind;

/// What `statvfs` is made of.
const SPACE: Bitmap = Bitmap::of(&[
    Attr::FilesAvail,
    Attr::FilesFree,
    Attr::FilesTotal,
    Attr::MaxName,
    Attr::SpaceAvail,
    Attr::SpaceFree,
    Attr::SpaceTotal,
]);

/// Appends the operations that query the current filehandle.
pub(super) fn push_object_ops(ops: &mut Vec<Op>, named: bool, access: bool, read: u32) {
    if named {
        ops.push(wire::getfh());
    }
    ops.push(wire::getattr(wire::OBJECT));
    if access {
        ops.push(wire::all_access());
    }
    if read > 0 {
        ops.push(wire::read(Stateid::ANONYMOUS, 0, read));
    }
}

impl Nfs4Source {
    pub(super) async fn attributes_of(&self, fattr: &forebay_proto::nfs4::Fattr) -> Result<FileAttributes, Status> {
        if fattr.values.len() > self.engine.attributes_bytes.load(Ordering::Relaxed) {
            self.engine.attributes_bytes.fetch_max(fattr.values.len(), Ordering::Relaxed);
        }
        attributes::object(&self.engine.identities, fattr).await
    }

    /// Consumes the results of [`push_object_ops`]. Returns the object, and the status of a failed ACCESS or READ.
    pub(super) async fn object_from(
        &self,
        results: &mut Results,
        known_handle: Option<&SourceHandle>,
        access: bool,
        read: u32,
    ) -> Result<(ObjectInfo, Option<Status>), Status> {
        let handle = match known_handle {
            Some(handle) => *handle,
            None => wire::handle(&take!(results, GetFh)?.handle)?,
        };
        let fattr = take!(results, GetAttr)?;
        let attributes = self.attributes_of(&fattr).await?;
        let id = ObjectId { fsid: attributes.fsid, handle };
        let mut info =
            ObjectInfo { id, attributes, access: None, data: None, attributes_from: AttributeSource::Source };
        if access {
            match take!(results, Access) {
                Ok(granted) => info.access = Some(wire::access_mask(info.attributes.kind, granted.access)),
                Err(status) => return Ok((info, Some(status))),
            }
        }
        if read > 0 {
            match take!(results, Read) {
                Ok(ok) => {
                    let bytes = results.detach(ok.data.into_bytes());
                    self.engine.counters.read(bytes.len());
                    info.data = Some(Data { bytes, eof: ok.eof });
                }
                Err(status) => return Ok((info, Some(status))),
            }
        }
        Ok((info, None))
    }

    pub(super) async fn lookup_target(
        &self,
        by: &RequestContext,
        target: &LookupTarget,
        want: LookupOptions,
    ) -> Result<LookupResult, SourceError> {
        let read = self.head_size(want.read).await?;
        match target {
            LookupTarget::Object(id) => {
                if read == 0
                    && by.purpose == Purpose::Client
                    && let Some(result) = Box::pin(self.lookup_in_group(by, id, want.access)).await
                {
                    return result;
                }
                let mut ops = vec![wire::putfh(&id.handle)];
                push_object_ops(&mut ops, false, want.access, read);
                let mut results = self.engine.call(self.lookup_request(by, ops, read)).await?;
                let object = match take!(results, PutFh) {
                    Ok(()) => self.object_from(&mut results, Some(&id.handle), want.access, read).await,
                    Err(status) => Err(status),
                };
                Ok(LookupResult {
                    directory: None,
                    directory_from: AttributeSource::Source,
                    object: object.map(|(info, _)| info).map_err(source_error),
                })
            }
            LookupTarget::Name(dir, name) => {
                let mut ops = vec![wire::putfh(&dir.handle), wire::getattr(wire::OBJECT), wire::lookup(name)?];
                push_object_ops(&mut ops, true, want.access, read);
                let mut results = self.engine.call(self.lookup_request(by, ops, read)).await?;
                take!(results, PutFh).map_err(source_error)?;
                let fattr = take!(results, GetAttr).map_err(source_error)?;
                let directory = Some(self.attributes_of(&fattr).await.map_err(source_error)?);
                let object = match take!(results, Lookup) {
                    Ok(()) => self.object_from(&mut results, None, want.access, read).await,
                    Err(status) => Err(status),
                };
                Ok(LookupResult {
                    directory,
                    directory_from: AttributeSource::Source,
                    object: object.map(|(info, _)| info).map_err(source_error),
                })
            }
        }
    }

    fn lookup_request(&self, by: &RequestContext, ops: Vec<Op>, read: u32) -> Request {
        // The piggybacked READ is not retried on DELAY or GRACE.
        let essential = ops.len() - usize::from(read > 0);
        Request { essential, payload: read as usize, ..Request::read_only(&self.engine, Kind::Look, by, ops) }
    }

    /// How much of the first `wanted` bytes fits one reply.
    async fn head_size(&self, wanted: u32) -> Result<u32, SourceError> {
        if wanted == 0 { Ok(0) } else { Ok(wanted.min(self.engine.current().await?.read_max())) }
    }

    /// The object a handle names, with its attributes.
    pub(super) async fn attributes_by_handle(
        &self,
        by: &RequestContext,
        id: &ObjectId,
    ) -> Result<FileAttributes, Failure> {
        let ops = vec![wire::putfh(&id.handle), wire::getattr(wire::OBJECT)];
        let mut results = self.engine.call(Request::read_only(&self.engine, Kind::GetAttr, by, ops)).await?;
        take!(results, PutFh)?;
        let fattr = take!(results, GetAttr)?;
        Ok(self.attributes_of(&fattr).await?)
    }

    pub(super) async fn parent_of(&self, by: &RequestContext, dir: &ObjectId) -> Result<ObjectInfo, SourceError> {
        let mut ops = vec![wire::putfh(&dir.handle), Op::LookupP(())];
        push_object_ops(&mut ops, true, true, 0);
        let mut results = self.engine.call(Request::read_only(&self.engine, Kind::Lookup, by, ops)).await?;
        take!(results, PutFh).map_err(source_error)?;
        take!(results, LookupP).map_err(source_error)?;
        let (info, _) = self.object_from(&mut results, None, true, 0).await.map_err(source_error)?;
        Ok(info)
    }

    pub(super) async fn link_target(&self, by: &RequestContext, link: &ObjectId) -> Result<bytes::Bytes, SourceError> {
        let ops = vec![wire::putfh(&link.handle), Op::ReadLink(())];
        let mut results = self.engine.call(Request::read_only(&self.engine, Kind::ReadLink, by, ops)).await?;
        take!(results, PutFh).map_err(source_error)?;
        let ReadLinkOk { target } = take!(results, ReadLink).map_err(source_error)?;
        Ok(bytes::Bytes::copy_from_slice(&target))
    }

    pub(super) async fn space_of(
        &self,
        by: &RequestContext,
        object: &ObjectId,
    ) -> Result<SpaceAttributes, SourceError> {
        let ops = vec![wire::putfh(&object.handle), wire::getattr(SPACE)];
        let mut results = self.engine.call(Request::read_only(&self.engine, Kind::Space, by, ops)).await?;
        take!(results, PutFh).map_err(source_error)?;
        take!(results, GetAttr).and_then(|fattr| attributes::space(&fattr)).map_err(source_error)
    }
}
