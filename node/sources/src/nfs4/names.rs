//! Creations: OPEN with create, and CREATE.
//!
//! A call that was sent again without the protection of the reply cache can fail because its first transmission
//! succeeded. It is reported as successful only if the state of the source proves that.

use std::sync::atomic::Ordering;

use forebay_proto::{
    nfs4::{
        Attr, Attributes, Bitmap, ChangeInfo, DeviceNumbers, Fattr, Op, Stateid, Status,
        attr::SetTime as WireSetTime,
        open,
        ops::{
            close::CloseArgs,
            create::{CreateArgs, CreateType},
            open::{CreateHow, ExclusiveCreate, OpenArgs, OpenClaim, OpenHow, OpenOk},
        },
    },
    xdr::Opaque,
};
use forebay_vfs::{
    FileAttributes, FileKind, NewObject, ObjectId, SetAttributes, SetTime, SourceError, Time,
    remote::{AttributeSource, CreateResult, DirectoryChange, LookupOptions, LookupTarget, ObjectInfo, RequestContext},
};

use super::{
    Nfs4Source, attributes,
    engine::Request,
    errors::{is_retryable, source_error},
    identity::Owners,
    opens,
    session::Session,
    wire::{self, Results, take},
};
use crate::{counters::Kind, rpc::mark::Marking};

/// How a regular file is made.
struct Creation {
    how: CreateHow,
    /// What is set after the creation, if anything.
    after: Option<Fattr>,
    /// The access time that only this creation gives a file.
    mark: Option<Time>,
}

/// What a creation also fetches, to spare the client's next calls a round trip.
#[derive(Clone, Copy)]
struct Extras {
    /// The user's access mask for the new object.
    access: bool,
    /// The directory's attributes.
    directory: bool,
}

/// The number of operations and the bytes of results, apart from the filehandle and the attributes, of PUTFH, OPEN, GETFH,
/// SETATTR, GETATTR and CLOSE.
const OPEN_NEEDS: (usize, usize) = (6, 8 + 72 + 12 + 24 + GETATTR_BYTES + 24);
/// The same for PUTFH, CREATE, GETFH and GETATTR.
const CREATE_NEEDS: (usize, usize) = (4, 8 + 44 + 12 + GETATTR_BYTES);
const GETATTR_BYTES: usize = 8 + 16 + 4;

impl Nfs4Source {
    /// The extras that fit into the server's reply cache, going by the sizes of its earlier results. If one turns out
    /// larger, the last operations fail and the creation still succeeds.
    fn extras(&self, session: &Session, dir: &ObjectId, (operations, bytes): (usize, usize)) -> Extras {
        let attributes = self.engine.attributes_bytes.load(Ordering::Relaxed);
        let with_access = bytes + dir.handle.as_bytes().len().next_multiple_of(4) + attributes + 16;
        Extras {
            access: session.has_room(operations + 1, with_access),
            directory: session.has_room(operations + 4, with_access + 8 + 8 + GETATTR_BYTES + attributes),
        }
    }

    pub(super) async fn create_file(
        &self,
        by: &RequestContext,
        dir: &ObjectId,
        name: &[u8],
        exclusive: bool,
        set: &SetAttributes,
    ) -> Result<CreateResult, SourceError> {
        let send = |marking| {
            let open = move |owners| self.open_new(by, dir, name, exclusive, (set, owners, marking));
            self.engine.identities.with_owners(set, open)
        };
        self.marks.create((by.user.uid, set), send, || self.result_by_lookup(by, dir, name, true)).await
    }

    async fn open_new(
        &self,
        by: &RequestContext,
        dir: &ObjectId,
        name: &[u8],
        exclusive: bool,
        (set, owners, marking): (&SetAttributes, Owners, Marking),
    ) -> Result<CreateResult, SourceError> {
        let session = self.engine.current().await?;
        let creation = creation(&self.engine.file_system.lock().exclusive, (set, &owners, marking), exclusive);
        let (after, mark) = (creation.after.clone(), creation.mark);
        let extras = self.extras(&session, dir, OPEN_NEEDS);
        let ops = create_ops(by, dir, name, creation, extras)?;
        let index = ops.iter().position(|op| matches!(op, Op::Open(_))).unwrap_or(0);
        let request = Request::mutation(&self.engine, Kind::Create, by, ops, index);
        let mut results = self.engine.call(request).await?;
        take!(results, PutFh).map_err(source_error)?;
        if extras.directory {
            take!(results, SaveFh).map_err(source_error)?;
        }
        match take!(results, Open) {
            Ok(opened) => self.create_result(by, dir, name, opened, after, extras, results).await,
            Err(Status::Exist) if results.resent => self.recover_open(by, dir, name, mark, exclusive).await,
            Err(status) => {
                let taken = matches!(status, Status::Exist | Status::IsDir | Status::Symlink | Status::WrongType);
                if exclusive || !taken {
                    return Err(source_error(if taken { Status::Exist } else { status }));
                }
                self.result_by_lookup(by, dir, name, false).await
            }
        }
    }

    #[expect(clippy::too_many_arguments, reason = "the parts of one reply")]
    async fn create_result(
        &self,
        by: &RequestContext,
        dir: &ObjectId,
        name: &[u8],
        opened: OpenOk,
        after: Option<Fattr>,
        extras: Extras,
        mut results: Results,
    ) -> Result<CreateResult, SourceError> {
        let Ok(handle) = take!(results, GetFh).and_then(|ok| wire::handle(&ok.handle)) else {
            // The file was created, but its handle is unknown, so look it up.
            return self.result_by_lookup(by, dir, name, true).await;
        };
        opens::return_delegation(&self.engine, &handle, &opened);
        if let Some(after) = after {
            let status = results.next().map_or(Status::ServerFault, |reply| reply.status());
            if status != Status::Ok {
                opens::close_left_open(&self.engine, (by, &handle), &opened, None);
                if !is_retryable(status) {
                    return Err(source_error(status));
                }
                // The client's retry of the whole creation would find the name taken.
                Box::pin(self.send_setattr(by, &ObjectId { fsid: dir.fsid, handle }, after, false)).await?;
                return self.result_by_lookup(by, dir, name, true).await;
            }
        }
        let attrs = match take!(results, GetAttr) {
            Ok(fattr) => self.attributes_of(&fattr).await.ok(),
            Err(_) => None,
        };
        let granted = if extras.access { take!(results, Access).ok() } else { None };
        opens::close_left_open(&self.engine, (by, &handle), &opened, results.next());
        let mut directory = change(opened.change);
        if extras.directory && take!(results, RestoreFh).is_ok() {
            directory.attributes = self.directory_after(&mut results).await;
        }
        let attributes = match attrs {
            Some(attributes) => attributes,
            None => return Ok(CreateResult { directory, ..self.result_by_lookup(by, dir, name, true).await? }),
        };
        let id = ObjectId { fsid: attributes.fsid, handle };
        let access = granted.map(|granted| wire::access_mask(attributes.kind, granted.access));
        Ok(CreateResult {
            object: ObjectInfo { id, attributes, access, data: None, attributes_from: AttributeSource::Source },
            created: true,
            directory,
        })
    }

    /// A retransmitted OPEN found the name taken. It created the file only if the file has its mark.
    async fn recover_open(
        &self,
        by: &RequestContext,
        dir: &ObjectId,
        name: &[u8],
        mark: Option<Time>,
        exclusive: bool,
    ) -> Result<CreateResult, SourceError> {
        let found = self.result_by_lookup(by, dir, name, false).await?;
        let ours = found.object.attributes.kind == FileKind::Regular && mark == Some(found.object.attributes.accessed);
        if ours || !exclusive { Ok(CreateResult { created: ours, ..found }) } else { Err(source_error(Status::Exist)) }
    }

    /// Builds a creation result by looking up the name. The directory change is reported as unknown.
    pub(super) async fn result_by_lookup(
        &self,
        by: &RequestContext,
        dir: &ObjectId,
        name: &[u8],
        created: bool,
    ) -> Result<CreateResult, SourceError> {
        let target = LookupTarget::Name(*dir, bytes::Bytes::copy_from_slice(name));
        let result = self.lookup_target(by, &target, LookupOptions::default()).await?;
        let directory = unknown_change(result.directory);
        Ok(CreateResult { object: result.object?, created, directory })
    }

    pub(super) async fn directory_after(&self, results: &mut Results) -> Option<FileAttributes> {
        let fattr = take!(results, GetAttr).ok()?;
        self.attributes_of(&fattr).await.ok()
    }

    pub(super) async fn make_object(
        &self,
        by: &RequestContext,
        dir: &ObjectId,
        name: &[u8],
        object: &NewObject,
        set: &SetAttributes,
    ) -> Result<CreateResult, SourceError> {
        let send = |marking| {
            let create = move |owners| self.send_create(by, dir, name, object, (set, owners, marking));
            self.engine.identities.with_owners(set, create)
        };
        self.marks.create((by.user.uid, set), send, || self.result_by_lookup(by, dir, name, true)).await
    }

    async fn send_create(
        &self,
        by: &RequestContext,
        dir: &ObjectId,
        name: &[u8],
        object: &NewObject,
        (set, owners, marking): (&SetAttributes, Owners, Marking),
    ) -> Result<CreateResult, SourceError> {
        let session = self.engine.current().await?;
        let extras = self.extras(&session, dir, CREATE_NEEDS);
        let exclusive = self.engine.file_system.lock().exclusive;
        let (set, mark) = marking.apply(set);
        let attributes = attributes::to_create(&set, &owners, &exclusive).to_fattr(&Attributes::NAMED);
        let create = Op::Create(CreateArgs { kind: create_type(object)?, name: wire::component(name)?, attributes });
        let mut ops = vec![wire::putfh(&dir.handle)];
        ops.extend(extras.directory.then_some(Op::SaveFh(())));
        let index = ops.len();
        ops.extend([create, wire::getfh(), wire::getattr(wire::OBJECT)]);
        ops.extend(extras.access.then(wire::all_access));
        if extras.directory {
            ops.extend([Op::RestoreFh(()), wire::getattr(wire::OBJECT)]);
        }
        let request = Request::mutation(&self.engine, Kind::Make, by, ops, index);
        let mut results = self.engine.call(request).await?;
        take!(results, PutFh).map_err(source_error)?;
        if extras.directory {
            take!(results, SaveFh).map_err(source_error)?;
        }
        let ok = match take!(results, Create) {
            Ok(ok) => ok,
            Err(Status::Exist) if results.resent => return self.recover_create(by, dir, name, mark).await,
            Err(status) => return Err(source_error(status)),
        };
        let Ok((info, _)) = self.object_from(&mut results, None, extras.access, 0).await else {
            return Ok(CreateResult {
                directory: change(ok.change),
                ..self.result_by_lookup(by, dir, name, true).await?
            });
        };
        let mut directory = change(ok.change);
        if extras.directory && take!(results, RestoreFh).is_ok() {
            directory.attributes = self.directory_after(&mut results).await;
        }
        Ok(CreateResult { object: info, created: true, directory })
    }

    /// A retransmitted creation found the name taken. It has succeeded only if the object has its mark.
    async fn recover_create(
        &self,
        by: &RequestContext,
        dir: &ObjectId,
        name: &[u8],
        mark: Option<Time>,
    ) -> Result<CreateResult, SourceError> {
        let found = self.result_by_lookup(by, dir, name, true).await?;
        if mark == Some(found.object.attributes.accessed) { Ok(found) } else { Err(source_error(Status::Exist)) }
    }
}

/// Chooses the create mode. EXCLUSIVE4_1 is preferred, because a retry in another session recognises its own file.
/// Servers store the verifier in the timestamps, which are set right afterwards, so `atime` then serves as the mark.
fn creation(
    exclusive: &Bitmap,
    (set, owners, marking): (&SetAttributes, &Owners, Marking),
    must_be_new: bool,
) -> Creation {
    let (marked, mark) = marking.apply(set);
    let wanted = attributes::to_create(&marked, owners, exclusive);
    // If the caller sets both times, they identify the file. A verifier would displace them, and setting them
    // afterwards would cost the source a second sync.
    let has_times = matches!((set.accessed, set.modified), (Some(SetTime::To(_)), Some(_)));
    if marking == Marking::Off || !exclusive.has(Attr::Mode) || has_times && !must_be_new {
        return Creation { how: CreateHow::Guarded(wanted.to_fattr(&Attributes::NAMED)), after: None, mark };
    }
    let verifier = uuid::Uuid::new_v4().as_u64_pair().0.to_be_bytes();
    let how = CreateHow::Exclusive41(ExclusiveCreate { verifier, attributes: wanted.to_fattr(exclusive) });
    let mut after = wanted;
    after.time_modify_set = after.time_modify_set.or(Some(WireSetTime::ServerTime));
    let left = after.mask().without_const(*exclusive);
    let after = Some(after.to_fattr(&left)).filter(|after| !after.mask.is_empty());
    Creation { how, after, mark }
}

fn create_ops(
    by: &RequestContext,
    dir: &ObjectId,
    name: &[u8],
    creation: Creation,
    extras: Extras,
) -> Result<Vec<Op>, SourceError> {
    let mut ops = vec![wire::putfh(&dir.handle)];
    ops.extend(extras.directory.then_some(Op::SaveFh(())));
    ops.push(Op::Open(OpenArgs {
        seqid: 0,
        share_access: open::ACCESS_WRITE | open::WANT_NO_DELEG,
        share_deny: 0,
        // Use an open-owner distinct from those of the cached opens, so that this CLOSE does not end one of them.
        owner: opens::owner(&by.user, open::ACCESS_BOTH),
        how: OpenHow::Create(creation.how),
        claim: OpenClaim::Null(wire::component(name)?),
    }));
    ops.push(wire::getfh());
    ops.extend(creation.after.map(|after| wire::setattr(Stateid::CURRENT, after)));
    ops.push(wire::getattr(wire::OBJECT));
    ops.extend(extras.access.then(wire::all_access));
    ops.push(Op::Close(CloseArgs { seqid: 0, stateid: Stateid::CURRENT }));
    if extras.directory {
        ops.extend([Op::RestoreFh(()), wire::getattr(wire::OBJECT)]);
    }
    Ok(ops)
}

fn create_type(object: &NewObject) -> Result<CreateType, SourceError> {
    let device = |major: u32, minor: u32| DeviceNumbers { major, minor };
    Ok(match object {
        NewObject::Directory => CreateType::Directory,
        NewObject::Symlink { target } => {
            let target = Opaque::new(target.clone()).ok_or(SourceError::Errno(libc::ENAMETOOLONG))?;
            CreateType::Symlink(target)
        }
        NewObject::Fifo => CreateType::Fifo,
        NewObject::Socket => CreateType::Socket,
        NewObject::BlockDevice { major, minor } => CreateType::BlockDevice(device(*major, *minor)),
        NewObject::CharDevice { major, minor } => CreateType::CharDevice(device(*major, *minor)),
    })
}

pub(super) fn change(info: ChangeInfo) -> DirectoryChange {
    DirectoryChange { atomic: info.atomic, before: info.before, after: info.after, attributes: None }
}

/// A non-atomic change with an unknown prior state: a cache must not carry the directory's entries across it.
pub(super) fn unknown_change(attributes: Option<FileAttributes>) -> DirectoryChange {
    let after = attributes.as_ref().map_or(0, |attributes| attributes.change);
    DirectoryChange { atomic: false, before: after, after, attributes }
}
