//! Short constructors for the NFSv4 operations that light clients send.

use bytes::Bytes;
use forebay_fixtures::ops;
pub use forebay_fixtures::ops::{
    at_then as at_path, close, create, free_stateid, getattr, getfh, lookup, open_claiming as open_claim, putfh, read,
    reclaim_complete, remove, rename,
};
use forebay_proto::{
    nfs4::{
        LockType, Op, StableHow, Stateid,
        ops::{commit::CommitArgs, create::CreateType, delegreturn::DelegReturnArgs, write::WriteArgs},
    },
    xdr::Opaque,
};

/// Only exclusive locks are taken.
pub(super) const LOCK: LockType = LockType::Write;

pub fn open(owner: &str, name: &str, access: u32) -> Op {
    ops::open(owner, name, access, 0)
}

pub fn delegreturn(stateid: Stateid) -> Op {
    Op::DelegReturn(DelegReturnArgs { stateid })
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
    ops::lock_or_reclaim(open_stateid, owner, LOCK, offset, length, reclaim)
}

pub fn locku(stateid: Stateid, (offset, length): (u64, u64)) -> Op {
    ops::locku(stateid, offset, length)
}

pub fn mkdir(name: &str) -> Op {
    ops::make(CreateType::Directory, name)
}
