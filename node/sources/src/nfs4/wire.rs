//! Helpers that build NFSv4 operations and decode their results.

use bytes::Bytes;
use forebay_proto::{
    nfs4::{
        Attr, Bitmap, Component, Fattr, FileHandle, Op, OpReply, ReplyHeader as CompoundReply, StableHow, Stateid,
        Status, access,
        attr::KNOWS_REMOVED,
        ops::{
            access::AccessArgs, getattr::GetAttrArgs, lookup::LookupArgs, putfh::PutFhArgs, read::ReadArgs,
            sequence::SequenceOk, setattr::SetAttrArgs, write::WriteArgs,
        },
    },
    rpc::{self, AcceptStatus, Reply},
    xdr::{Opaque, Reader, XdrError},
};
use forebay_vfs::{AccessMask, FileKind, SourceError, SourceHandle};

pub(super) use crate::rpc::credential::{credential, machine_credential, machine_sys};

/// The attributes requested for every object.
pub(super) const OBJECT: Bitmap = Bitmap::LINUX_DEFAULT.union_const(Bitmap::of(&[Attr::TimeCreate, KNOWS_REMOVED]));

/// The attributes requested for every directory entry.
pub(super) const ENTRY: Bitmap = OBJECT.union_const(Bitmap::of(&[Attr::RdattrError, Attr::FileHandle]));

/// The attribute requested before a mutation.
pub(super) const CHANGE: Bitmap = Bitmap::of(&[Attr::Change]);

/// Estimated encoded size of one object's attributes, with owner and group names of typical length.
pub(super) const ATTRIBUTES_BYTES: usize = 384;

const ALL_ACCESS: u32 =
    access::READ | access::LOOKUP | access::MODIFY | access::EXTEND | access::DELETE | access::EXECUTE;

pub(super) fn putfh(handle: &SourceHandle) -> Op {
    Op::PutFh(PutFhArgs { handle: filehandle(handle) })
}

pub(super) fn filehandle(handle: &SourceHandle) -> FileHandle {
    FileHandle::new(Bytes::copy_from_slice(handle.as_bytes())).expect("both handle types are limited to 128 bytes")
}

pub(super) fn getattr(attributes: Bitmap) -> Op {
    Op::GetAttr(GetAttrArgs { attributes })
}

pub(super) fn getfh() -> Op {
    Op::GetFh(())
}

pub(super) fn all_access() -> Op {
    Op::Access(AccessArgs { access: ALL_ACCESS })
}

/// Encodes a name. `ENAMETOOLONG` if it exceeds the protocol type's limit.
pub(super) fn component(name: &[u8]) -> Result<Component, SourceError> {
    Component::new(Bytes::copy_from_slice(name)).ok_or(SourceError::Errno(libc::ENAMETOOLONG))
}

pub(super) fn lookup(name: &[u8]) -> Result<Op, SourceError> {
    Ok(Op::Lookup(LookupArgs { name: component(name)? }))
}

pub(super) fn read(stateid: Stateid, offset: u64, count: u32) -> Op {
    Op::Read(ReadArgs { stateid, offset, count })
}

pub(super) fn write(stateid: Stateid, offset: u64, data: Bytes, stable: bool) -> Op {
    let stable = if stable { StableHow::FileSync } else { StableHow::Unstable };
    let data = Opaque::new(data).expect("writes are split to fit in a request");
    Op::Write(WriteArgs { stateid, offset, stable, data })
}

pub(super) fn setattr(stateid: Stateid, attributes: Fattr) -> Op {
    Op::SetAttr(SetAttrArgs { stateid, attributes })
}

/// Converts the result of ACCESS to the three bits of `access(2)`.
pub(super) fn access_mask(kind: FileKind, granted: u32) -> AccessMask {
    let execute = if kind == FileKind::Directory { access::LOOKUP } else { access::EXECUTE };
    AccessMask {
        read: granted & access::READ != 0,
        write: granted & access::MODIFY != 0,
        execute: granted & execute != 0,
    }
}

/// A handle out of a reply.
pub(super) fn handle(handle: &FileHandle) -> Result<SourceHandle, Status> {
    SourceHandle::new(handle).filter(|handle| !handle.as_bytes().is_empty()).ok_or(Status::ServerFault)
}

/// The results of a record's COMPOUND.
pub(super) fn decode(record: Bytes) -> Result<(Status, Vec<OpReply>), DecodeError> {
    let reply = Reply::decode(Reader::new(record))?;
    match reply.header {
        rpc::ReplyHeader::Accepted(AcceptStatus::Success) => {
            let mut results = reply.results;
            let (header, replies) = CompoundReply::decode_all(&mut results)?;
            Ok((header.status, replies))
        }
        refused => Err(DecodeError::Refused(refused)),
    }
}

/// The result of the SEQUENCE that starts a record's COMPOUND.
pub(super) fn sequence_result(record: Bytes) -> Option<Result<SequenceOk, Status>> {
    let (status, replies) = decode(record).ok()?;
    match replies.into_iter().next() {
        Some(OpReply::Sequence(result)) => Some(result),
        _ => Some(Err(status)),
    }
}

/// Why a record holds no results.
#[derive(Clone, Copy, Debug, thiserror::Error)]
pub(super) enum DecodeError {
    /// The call was not run.
    #[error("the call was refused: {}", why(.0))]
    Refused(rpc::ReplyHeader),
    /// The reply is malformed.
    #[error("malformed reply: {0}")]
    Xdr(#[from] XdrError),
}

fn why(header: &rpc::ReplyHeader) -> String {
    match header {
        rpc::ReplyHeader::AuthError(rpc::AuthStatus::TOO_WEAK) => {
            "the source requires TLS (source_tls=on) or Kerberos (AUTH_TOOWEAK)".into()
        }
        other => format!("{other:?}"),
    }
}

/// A cursor over the results of a COMPOUND.
#[derive(Debug)]
pub(super) struct Results {
    replies: std::vec::IntoIter<OpReply>,
    /// The call may have run twice, so an error such as EXIST may be caused by its first run.
    pub resent: bool,
    /// Length of the RPC record that contained the results.
    pub record: usize,
}

impl Results {
    /// Results after SEQUENCE.
    pub fn new(replies: Vec<OpReply>, resent: bool, record: usize) -> Self {
        Self { replies: replies.into_iter(), resent, record }
    }

    /// The next operation's result, if it ran.
    pub fn next(&mut self) -> Option<OpReply> {
        self.replies.next()
    }

    /// The status of the failed operation, if any.
    pub fn failed(&self) -> Option<Status> {
        self.replies.as_slice().last().map(OpReply::status).filter(|status| *status != Status::Ok)
    }

    /// The status of the result `index` positions after the cursor; `None` if that operation did not run.
    pub fn status_at(&self, index: usize) -> Option<Status> {
        self.replies.as_slice().get(index).map(OpReply::status)
    }

    /// Copies `bytes` out of the record if they are only a small part of it, so that they do not keep it allocated.
    pub fn detach(&self, bytes: Bytes) -> Bytes {
        if bytes.len() + bytes.len() / 8 + 4096 < self.record { Bytes::copy_from_slice(&bytes) } else { bytes }
    }
}

/// The next result, which must be of this operation: its value or its status.
macro_rules! take {
    ($results:expr, $kind:ident) => {
        match $results.next() {
            Some(forebay_proto::nfs4::OpReply::$kind(result)) => result,
            // A successful result of another operation, or a missing result, is a server fault.
            Some(other) if other.status() != forebay_proto::nfs4::Status::Ok => Err(other.status()),
            _ => Err(forebay_proto::nfs4::Status::ServerFault),
        }
    };
}
pub(super) use take;
