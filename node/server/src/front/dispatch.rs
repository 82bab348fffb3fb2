//! Which operation runs what: one row each.

use std::time::Instant;

use forebay_proto::nfs4::{Op, OpReply, Status, ops::open::OpenHow};

use crate::ops::{self, Context};

/// What is asked all the time and mostly known: the answer without a future, whose state would cost more than most answers.
/// `None`: nothing was changed, and [`run`] answers.
pub fn now(cx: &mut Context<'_>, op: &Op) -> Option<OpReply> {
    if !matches!(op, Op::Access(_) | Op::GetAttr(_) | Op::GetFh(())) {
        cx.looked = None;
    }
    Some(match op {
        Op::Access(args) => OpReply::Access(ops::access::now(cx, args)?),
        Op::Close(args) => OpReply::Close(ops::close::now(cx, args)?),
        Op::GetAttr(args) => OpReply::GetAttr(ops::getattr::now(cx, args)?),
        Op::GetFh(()) => OpReply::GetFh(ops::getfh::now(cx)?),
        Op::Lookup(args) => OpReply::Lookup(ops::lookup::now(cx, args)?),
        Op::Open(args) => OpReply::Open(ops::open::now(cx, args)?),
        Op::PutFh(args) => OpReply::PutFh(ops::putfh::now(cx, args)?),
        Op::Read(args) => OpReply::Read(ops::read::now(cx, args)?),
        Op::ReadPlus(args) => OpReply::ReadPlus(ops::read_plus::now(cx, args)?),
        Op::RestoreFh(()) => OpReply::RestoreFh(cx.restore()),
        Op::SaveFh(()) => OpReply::SaveFh(cx.save()),
        _ => return None,
    })
}

pub async fn run(cx: &mut Context<'_>, op: Op) -> OpReply {
    cx.looked = None;
    let is_change = changes(&op);
    if is_change && !cx.server.may_change() {
        return OpReply::failed(op.number(), Status::Delay);
    }
    // These come with all attributes that they touch, where those are remembered; others may touch more.
    let tells_all = !is_change || matches!(op, Op::Write(_) | Op::Open(_));
    let is_open = matches!(op, Op::Open(_));
    if is_change {
        ops::recalls::note_change(cx);
    }
    let reply = run_op(cx, op).await;
    if is_change || is_open {
        ops::recalls::note_change(cx);
    }
    if !tells_all {
        cx.began = Instant::now();
    }
    reply
}

async fn run_op(cx: &mut Context<'_>, op: Op) -> OpReply {
    match op {
        Op::Access(args) => OpReply::Access(ops::access::run(cx, &args).await),
        Op::Close(args) => OpReply::Close(ops::close::run(cx, &args).await),
        Op::Commit(args) => OpReply::Commit(ops::commit::run(cx, &args).await),
        Op::Create(args) => OpReply::Create(ops::create::run(cx, &args).await),
        Op::GetAttr(args) => OpReply::GetAttr(ops::getattr::run(cx, &args).await),
        Op::GetFh(()) => OpReply::GetFh(ops::getfh::run(cx).await),
        Op::Link(args) => OpReply::Link(ops::link::run(cx, &args).await),
        Op::Lock(args) => OpReply::Lock(ops::lock::run(cx, &args).await),
        Op::LockT(args) => OpReply::LockT(ops::lockt::run(cx, &args).await),
        Op::LockU(args) => OpReply::LockU(ops::locku::run(cx, &args).await),
        Op::Lookup(args) => OpReply::Lookup(ops::lookup::run(cx, &args).await),
        Op::LookupP(()) => OpReply::LookupP(ops::lookup::parent(cx).await),
        Op::NVerify(args) => OpReply::NVerify(ops::verify::nverify(cx, &args).await),
        Op::Open(args) => OpReply::Open(ops::open::run(cx, args).await),
        Op::OpenDowngrade(args) => OpReply::OpenDowngrade(ops::open_downgrade::run(cx, &args).await),
        Op::PutFh(args) => OpReply::PutFh(ops::putfh::run(cx, &args).await),
        Op::PutPubFh(()) => OpReply::PutPubFh(ops::putfh::root(cx).await),
        Op::PutRootFh(()) => OpReply::PutRootFh(ops::putfh::root(cx).await),
        Op::Read(args) => OpReply::Read(ops::large_read::read(cx, &args).await),
        Op::ReadDir(args) => OpReply::ReadDir(ops::readdir::run(cx, &args).await),
        Op::ReadLink(()) => OpReply::ReadLink(ops::readlink::run(cx).await),
        Op::Remove(args) => OpReply::Remove(ops::remove::run(cx, &args).await),
        Op::Rename(args) => OpReply::Rename(ops::rename::run(cx, &args).await),
        Op::RestoreFh(()) => OpReply::RestoreFh(cx.restore()),
        Op::SaveFh(()) => OpReply::SaveFh(cx.save()),
        Op::SecInfo(args) => OpReply::SecInfo(ops::secinfo::run(cx, &args).await),
        Op::SecInfoNoName(args) => OpReply::SecInfoNoName(ops::secinfo::no_name(cx, &args).await),
        Op::SetAttr(args) => OpReply::SetAttr(ops::setattr::run(cx, &args).await),
        Op::Verify(args) => OpReply::Verify(ops::verify::verify(cx, &args).await),
        Op::Write(args) => OpReply::Write(ops::write::run(cx, args).await),
        op => sessions_and_later(cx, op).await,
    }
}

async fn sessions_and_later(cx: &mut Context<'_>, op: Op) -> OpReply {
    match op {
        Op::ExchangeId(args) => OpReply::ExchangeId(ops::exchange_id::run(cx, &args).await),
        Op::CreateSession(args) => OpReply::CreateSession(ops::create_session::run(cx, &args).await),
        Op::BindConnToSession(args) => OpReply::BindConnToSession(ops::session::bind(cx, &args)),
        Op::BackchannelCtl(args) => OpReply::BackchannelCtl(ops::session::backchannel(cx, &args)),
        Op::DestroySession(args) => OpReply::DestroySession(ops::session::destroy(cx, &args)),
        Op::DestroyClientid(args) => OpReply::DestroyClientid(ops::session::destroy_client(cx, &args).await),
        Op::ReclaimComplete(args) => OpReply::ReclaimComplete(ops::session::reclaim_complete(cx, &args).await),
        Op::DelegReturn(args) => OpReply::DelegReturn(ops::delegations::give_back(cx, &args)),
        Op::GetDirDelegation(_) => OpReply::GetDirDelegation(ops::delegations::of_directory(cx).await),
        // Nothing is kept for a client that has begun anew.
        Op::DelegPurge(_) => OpReply::DelegPurge(Err(Status::NotSupp)),
        Op::FreeStateid(args) => OpReply::FreeStateid(ops::stateids::free(cx, &args)),
        Op::TestStateid(args) => OpReply::TestStateid(ops::stateids::test(cx, &args)),
        Op::Allocate(args) => OpReply::Allocate(ops::allocate::run(cx, &args, false).await),
        Op::Deallocate(args) => OpReply::Deallocate(ops::allocate::run(cx, &args, true).await),
        Op::Copy(args) => OpReply::Copy(ops::copy::run(cx, &args).await),
        Op::IoAdvise(args) => OpReply::IoAdvise(ops::io_advise::run(cx, &args).await),
        Op::ReadPlus(args) => OpReply::ReadPlus(ops::large_read::read_plus(cx, &args).await),
        Op::Seek(args) => OpReply::Seek(ops::seek::run(cx, &args).await),
        Op::GetXattr(args) => OpReply::GetXattr(ops::xattr::get(cx, &args).await),
        Op::SetXattr(args) => OpReply::SetXattr(ops::xattr::set(cx, &args).await),
        Op::ListXattrs(args) => OpReply::ListXattrs(ops::xattr::list(cx, &args).await),
        Op::RemoveXattr(args) => OpReply::RemoveXattr(ops::xattr::remove(cx, &args).await),
        layouts if cx.server.devices().is_some() => with_layouts(cx, layouts).await,
        // SEQUENCE is the frame's own; anywhere but first it is out of place. Named attributes and SSV are not served.
        other => not_served(&other),
    }
}

/// Where clients reach the cluster's nodes.
async fn with_layouts(cx: &mut Context<'_>, op: Op) -> OpReply {
    match op {
        Op::LayoutGet(args) => OpReply::LayoutGet(ops::layouts::get(cx, &args).await),
        Op::GetDeviceInfo(args) => OpReply::GetDeviceInfo(ops::layouts::device_info(cx, &args)),
        Op::LayoutReturn(args) => OpReply::LayoutReturn(ops::layouts::give_back(cx, &args)),
        Op::LayoutError(args) => OpReply::LayoutError(ops::layouts::error(cx, &args)),
        // What a client has read elsewhere is counted there.
        Op::LayoutStats(_) => OpReply::LayoutStats(Ok(())),
        other => not_served(&other),
    }
}

fn not_served(op: &Op) -> OpReply {
    let status = if matches!(op, Op::Sequence(_)) { Status::SequencePos } else { Status::NotSupp };
    OpReply::failed(op.number(), status)
}

/// Whether an operation may change files.
fn changes(op: &Op) -> bool {
    match op {
        Op::Write(_) | Op::SetAttr(_) | Op::Create(_) | Op::Remove(_) | Op::Rename(_) | Op::Link(_) => true,
        Op::Open(args) => args.how != OpenHow::NoCreate,
        Op::Allocate(_) | Op::Deallocate(_) | Op::Copy(_) | Op::SetXattr(_) | Op::RemoveXattr(_) => true,
        _ => false,
    }
}

/// Bytes that the result of an operation takes at most, where it is known before it runs; the rest is checked after.
/// An operation that changes something must not run if its result would not fit.
pub fn result_bound(op: &Op) -> usize {
    match op {
        // Status and number, two change_infos, a stateid, three bitmap words, a DENIED owner.
        Op::Open(_) => 160,
        Op::Create(_) | Op::Rename(_) | Op::Remove(_) | Op::Link(_) => 64,
        Op::Lock(_) => 128,
        Op::Write(_) | Op::SetAttr(_) | Op::LockU(_) | Op::Close(_) | Op::OpenDowngrade(_) | Op::Copy(_) => 64,
        Op::SetXattr(_) | Op::RemoveXattr(_) => 32,
        // At least a byte.
        Op::Read(args) | Op::ReadPlus(args) if args.count > 0 => ops::AROUND + 1,
        _ => 8,
    }
}
