//! Looks up one object: LOOKUP, attributes, access mask and initial data in one COMPOUND. See also `lookup_batch`.
//!
//! READ comes after the other operations, so that its failure does not affect their results.
//!
//! A READ also makes the server recall what an OPEN for reading would, without leaving state there. A lookup that must recall
//! therefore has one, if only of no bytes. It is repeated while the server delays it, and a second GETATTR shows what the
//! holder has written meanwhile.

use std::sync::{Arc, atomic::Ordering};

use forebay_proto::nfs4::{Attr, Bitmap, Op, Stateid, Status, ops::readlink::ReadLinkOk};
use forebay_vfs::{
    FileAttributes, ObjectId, SourceError, SourceHandle, SpaceAttributes,
    remote::{
        AttributeSource, Data, LookupOptions, LookupResult, LookupTarget, MACHINE_NAME, ObjectInfo, Purpose,
        RequestContext,
    },
};

use super::{
    Nfs4Source, attributes,
    engine::Request,
    errors::{Failure, source_error},
    session::Session,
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

/// The operation that makes the server recall the current file.
pub(super) fn recall() -> Op {
    wire::read(Stateid::ANONYMOUS, 0, 0)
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
        let want = LookupOptions {
            read: self.head_size(want.read).await?,
            recalls: want.recalls && self.can_recall(),
            ..want
        };
        let (mut ops, known_handle) = match target {
            LookupTarget::Object(id) => {
                if want.read == 0
                    && by.purpose == Purpose::Client
                    && let Some(result) = Box::pin(self.lookup_in_group(by, id, want)).await
                {
                    return result;
                }
                (vec![wire::putfh(&id.handle)], Some(&id.handle))
            }
            LookupTarget::Name(dir, name) => {
                (vec![wire::putfh(&dir.handle), wire::getattr(wire::OBJECT), wire::lookup(name)?], None)
            }
        };
        push_object_ops(&mut ops, known_handle.is_none(), want.access, want.read);
        let mut results = self.send_lookup(by, ops, want).await?;
        let (directory, found) = match target {
            LookupTarget::Object(_) => (None, take!(results, PutFh)),
            LookupTarget::Name(..) => {
                take!(results, PutFh).map_err(source_error)?;
                let fattr = take!(results, GetAttr).map_err(source_error)?;
                (Some(self.attributes_of(&fattr).await.map_err(source_error)?), take!(results, Lookup))
            }
        };
        let object = async {
            found?;
            Ok(match self.object_from(&mut results, known_handle, want.access, want.read).await? {
                (info, None) if want.recalls => self.after_recall(&mut results, info, want).await,
                (info, _) => info,
            })
        };
        Ok(LookupResult {
            directory,
            directory_from: AttributeSource::Source,
            object: object.await.map_err(source_error),
        })
    }

    /// A READ is retried only for a recall, and only on DELAY. After a restart, the server has no oplock to break.
    async fn send_lookup(
        &self,
        by: &RequestContext,
        mut ops: Vec<Op>,
        want: LookupOptions,
    ) -> Result<Results, SourceError> {
        let read_at = ops.len() - usize::from(want.read > 0);
        if want.recalls {
            ops.extend((want.read == 0).then(recall));
            let has_room = self.engine.session.borrow().as_ref().is_some_and(|it| ops.len() < it.operations());
            ops.extend(has_room.then(|| wire::getattr(wire::OBJECT)));
        }
        let send = |ops, essential| {
            let request = Request::read_only(&self.engine, Kind::Look, by, ops);
            self.engine.call(Request { essential, payload: want.read as usize, ..request })
        };
        let again = want.recalls.then(|| ops.clone());
        let results = send(ops, read_at).await?;
        match again.filter(|_| results.status_at(read_at) == Some(Status::Delay)) {
            Some(ops) => send(ops, read_at + 1).await,
            None => Ok(results),
        }
    }

    /// Whether a READ without an open is of use for a recall. Another Forebay would answer it from its cache.
    pub(super) fn can_recall(&self) -> bool {
        let is_cache = |session: &Arc<Session>| {
            session.exchange.reply.implementation.iter().any(|it| it.name.starts_with(MACHINE_NAME.as_bytes()))
        };
        self.engine.options.anonymous
            && !self.engine.refuses_recalls.load(Ordering::Relaxed)
            && !self.engine.session.borrow().as_ref().is_some_and(is_cache)
    }

    /// Consumes the result of [`recall`].
    pub(super) fn take_recall(&self, results: &mut Results) -> Result<(), Status> {
        let recalled = take!(results, Read).map(drop);
        if recalled == Err(Status::BadStateid) {
            self.engine.refuses_recalls.store(true, Ordering::Relaxed);
        }
        recalled
    }

    /// Consumes the results that follow those of [`push_object_ops`] in a recall. Some servers wait for the holder instead
    /// of returning DELAY.
    async fn after_recall(&self, results: &mut Results, info: ObjectInfo, want: LookupOptions) -> ObjectInfo {
        let later = async {
            if want.read == 0 {
                self.take_recall(results)?;
            }
            self.attributes_of(&take!(results, GetAttr)?).await
        };
        match later.await {
            Ok(attributes) if attributes.change != info.attributes.change => {
                ObjectInfo { attributes, access: None, data: None, ..info }
            }
            _ => info,
        }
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
