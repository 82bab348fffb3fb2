//! Short constructors for the NFSv4 operations that light clients send.

use bytes::Bytes;
use forebay_proto::{
    nfs4::{
        Attr, Attributes, Bitmap, ClientId, Component, FileHandle, LockType, Op, StableHow, StateOwner, Stateid,
        ops::{
            close::CloseArgs,
            commit::CommitArgs,
            create::{CreateArgs, CreateType},
            delegreturn::DelegReturnArgs,
            free_stateid::FreeStateidArgs,
            getattr::GetAttrArgs,
            lock::{LockArgs, Locker, OpenToLockOwner},
            locku::LockUArgs,
            lookup::LookupArgs,
            open::{CreateHow, OpenArgs, OpenClaim, OpenHow},
            putfh::PutFhArgs,
            read::ReadArgs,
            reclaim_complete::ReclaimCompleteArgs,
            remove::RemoveArgs,
            rename::RenameArgs,
            write::WriteArgs,
        },
    },
    xdr::Opaque,
};

/// Only exclusive locks are taken.
pub(super) const LOCK: LockType = LockType::Write;

pub fn component(name: &str) -> Component {
    Component::new(Bytes::copy_from_slice(name.as_bytes())).expect("names here are short")
}

/// Builds PUTROOTFH, a LOOKUP for each path component, and then `ops`.
pub fn at_path(path: &str, ops: impl IntoIterator<Item = Op>) -> Vec<Op> {
    let parts = path.split('/').filter(|part| !part.is_empty()).map(lookup);
    std::iter::once(Op::PutRootFh(())).chain(parts).chain(ops).collect()
}

pub fn lookup(name: &str) -> Op {
    Op::Lookup(LookupArgs { name: component(name) })
}

pub fn putfh(handle: &FileHandle) -> Op {
    Op::PutFh(PutFhArgs { handle: handle.clone() })
}

pub fn getfh() -> Op {
    Op::GetFh(())
}

pub fn getattr(attributes: &[Attr]) -> Op {
    Op::GetAttr(GetAttrArgs { attributes: Bitmap::of(attributes) })
}

pub fn state_owner(owner: &str) -> StateOwner {
    // RFC 8881 §18.16.3: the server ignores this client ID and uses the session's.
    StateOwner { clientid: ClientId(0), owner: Opaque::new(Bytes::copy_from_slice(owner.as_bytes())).expect("short") }
}

pub fn open_claim(owner: &str, share_access: u32, claim: OpenClaim) -> Op {
    let how = OpenHow::NoCreate;
    Op::Open(OpenArgs { seqid: 0, share_access, share_deny: 0, owner: state_owner(owner), how, claim })
}

pub fn open(owner: &str, name: &str, access: u32) -> Op {
    open_claim(owner, access, OpenClaim::Null(component(name)))
}

/// OPEN by name, which makes the file if it is not there.
pub fn create(owner: &str, name: &str, share_access: u32) -> Op {
    let attributes = Attributes { mode: Some(0o644), ..Attributes::default() }.to_fattr(&Attributes::NAMED);
    let how = OpenHow::Create(CreateHow::Unchecked(attributes));
    let claim = OpenClaim::Null(component(name));
    Op::Open(OpenArgs { seqid: 0, share_access, share_deny: 0, owner: state_owner(owner), how, claim })
}

pub fn close(stateid: Stateid) -> Op {
    Op::Close(CloseArgs { seqid: 0, stateid })
}

/// DELEGRETURN.
pub fn delegreturn(stateid: Stateid) -> Op {
    Op::DelegReturn(DelegReturnArgs { stateid })
}

/// FREE_STATEID.
pub fn free_stateid(stateid: Stateid) -> Op {
    Op::FreeStateid(FreeStateidArgs { stateid })
}

pub fn read(stateid: Stateid, offset: u64, count: u32) -> Op {
    Op::Read(ReadArgs { stateid, offset, count })
}

pub fn write(stateid: Stateid, offset: u64, data: Bytes, stable: StableHow) -> Op {
    Op::Write(WriteArgs { stateid, offset, stable, data: Opaque::new(data).expect("writes here are short") })
}

/// COMMIT of the whole file.
pub fn commit() -> Op {
    Op::Commit(CommitArgs { offset: 0, count: 0 })
}

/// The first LOCK of an owner on a file, of (offset, length).
pub fn lock(open_stateid: Stateid, owner: &str, (offset, length): (u64, u64), reclaim: bool) -> Op {
    let new = OpenToLockOwner { open_seqid: 0, open_stateid, lock_seqid: 0, lock_owner: state_owner(owner) };
    Op::Lock(LockArgs { kind: LOCK, reclaim, offset, length, locker: Locker::New(new) })
}

pub fn locku(stateid: Stateid, (offset, length): (u64, u64)) -> Op {
    Op::LockU(LockUArgs { kind: LOCK, seqid: 0, stateid, offset, length })
}

pub fn reclaim_complete() -> Op {
    Op::ReclaimComplete(ReclaimCompleteArgs { one_fs: false })
}

/// CREATE of a directory.
pub fn mkdir(name: &str) -> Op {
    let attributes = Attributes { mode: Some(0o755), ..Attributes::default() }.to_fattr(&Attributes::NAMED);
    Op::Create(CreateArgs { kind: CreateType::Directory, name: component(name), attributes })
}

pub fn remove(name: &str) -> Op {
    Op::Remove(RemoveArgs { name: component(name) })
}

/// RENAME from the saved directory to the current one.
pub fn rename(old: &str, new: &str) -> Op {
    Op::Rename(RenameArgs { old_name: component(old), new_name: component(new) })
}
