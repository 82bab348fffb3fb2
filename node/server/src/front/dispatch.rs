//! Dispatches each operation to its handler.

use std::{pin::pin, time::Instant};

use forebay_proto::nfs4::{Op, OpNumber, OpReply, Status, ops::open::OpenHow};

use crate::ops::{
    self, Context,
    admission::{self, Demand},
};

/// The fast path: answers frequent operations from memory without a future, which would cost more than most of them do.
/// `None` means that nothing was changed and [`run`] must be called.
pub(crate) fn run_now(cx: &mut Context<'_>, op: &Op) -> Option<OpReply> {
    if !matches!(op, Op::Access(_) | Op::GetAttr(_) | Op::GetFh(())) {
        cx.cached_access = None;
    }
    if demand_in(cx, op).is_some_and(|demand| admission::is_behind_horizon(cx, demand)) {
        return None;
    }
    Some(match op {
        Op::Access(args) => OpReply::Access(ops::access::run_now(cx, args)?),
        Op::Close(args) => OpReply::Close(ops::close::run_now(cx, args)?),
        Op::GetAttr(args) => OpReply::GetAttr(ops::getattr::run_now(cx, args)?),
        Op::GetFh(()) => OpReply::GetFh(ops::getfh::run_now(cx)?),
        Op::Lookup(args) => OpReply::Lookup(ops::lookup::run_now(cx, args)?),
        Op::Open(args) => OpReply::Open(ops::open::run_now(cx, args)?),
        Op::PutFh(args) => OpReply::PutFh(ops::putfh::run_now(cx, args)?),
        Op::Read(args) => OpReply::Read(ops::read::run_now(cx, args)?),
        Op::ReadPlus(args) => OpReply::ReadPlus(ops::read_plus::run_now(cx, args)?),
        Op::RestoreFh(()) => OpReply::RestoreFh(cx.restore()),
        Op::SaveFh(()) => OpReply::SaveFh(cx.save()),
        _ => return None,
    })
}

pub async fn run(cx: &mut Context<'_>, op: Op) -> OpReply {
    cx.cached_access = None;
    let demand = demand_in(cx, &op);
    if let Some(demand) = demand
        && let Err(status) = admission::admit(cx, demand).await
    {
        return OpReply::failed(op.number(), status);
    }
    let is_mutation = demand.is_some_and(Demand::may_mutate);
    // These operations leave all attributes that they affect in the cache. After others, earlier attributes may be
    // stale.
    let updates_cache = !is_mutation || matches!(op, Op::Write(_) | Op::Open(_));
    let permit = is_mutation.then(|| admission::permit(cx));
    let (number, put) = (op.number(), if let Op::PutFh(args) = &op { Some(args.handle.clone()) } else { None });
    let reply = admission::under(permit, pin!(run_op(cx, op))).await;
    cx.mutation = None;
    if reply.status() == Status::Delay && cx.delay_status() == Status::Io {
        return OpReply::failed(number, Status::Io);
    }
    // A mutation's STALE may be about the saved filehandle.
    if reply.status() == Status::Stale
        && !is_mutation
        && let Some(key) = ops::recalls::vanished(cx, put.as_ref())
        && (ops::recalls::recall_vanished(cx, key, put.is_none())
            || number != OpNumber::Open && Box::pin(ops::open_pin::retain_unpinned(cx.server, key)).await)
    {
        return OpReply::failed(number, Status::Delay);
    }
    if !updates_cache {
        cx.began = Instant::now();
    }
    reply
}

/// Every waiting call has room for the largest of these futures, so the largest are boxed.
async fn run_op(cx: &mut Context<'_>, op: Op) -> OpReply {
    match op {
        Op::Access(args) => OpReply::Access(ops::access::run(cx, &args).await),
        Op::Close(args) => OpReply::Close(ops::close::run(cx, &args).await),
        Op::Commit(args) => OpReply::Commit(ops::commit::run(cx, &args).await),
        Op::Create(args) => OpReply::Create(Box::pin(ops::create::run(cx, &args)).await),
        Op::GetAttr(args) => OpReply::GetAttr(ops::getattr::run(cx, &args).await),
        Op::GetFh(()) => OpReply::GetFh(ops::getfh::run(cx).await),
        Op::Link(args) => OpReply::Link(ops::link::run(cx, &args).await),
        Op::Lock(args) => OpReply::Lock(ops::lock::run(cx, &args).await),
        Op::LockT(args) => OpReply::LockT(ops::lockt::run(cx, &args).await),
        Op::LockU(args) => OpReply::LockU(ops::locku::run(cx, &args).await),
        Op::Lookup(args) => OpReply::Lookup(ops::lookup::run(cx, &args).await),
        Op::LookupP(()) => OpReply::LookupP(Box::pin(ops::lookup::parent_for_nfs4(cx)).await),
        Op::NVerify(args) => OpReply::NVerify(ops::verify::nverify(cx, &args).await),
        Op::Open(args) => OpReply::Open(Box::pin(ops::open::run(cx, args)).await),
        Op::OpenDowngrade(args) => OpReply::OpenDowngrade(ops::open_downgrade::run(cx, &args).await),
        Op::PutFh(args) => OpReply::PutFh(ops::putfh::run(cx, &args).await),
        Op::PutPubFh(()) => OpReply::PutPubFh(ops::putfh::root(cx).await),
        Op::PutRootFh(()) => OpReply::PutRootFh(ops::putfh::root(cx).await),
        Op::Read(args) => OpReply::Read(ops::read::run_out_of_line(cx, &args).await),
        Op::ReadDir(args) if cx.is_encoding => OpReply::ReadDir(ops::readdir::run_out_of_line(cx, &args).await),
        Op::ReadDir(args) => OpReply::ReadDir(ops::readdir::run(cx, &args).await),
        Op::ReadLink(()) => OpReply::ReadLink(ops::readlink::run(cx).await),
        Op::Remove(args) => OpReply::Remove(ops::remove::run(cx, &args).await),
        Op::Rename(args) => OpReply::Rename(ops::rename::run(cx, &args).await),
        Op::RestoreFh(()) => OpReply::RestoreFh(cx.restore()),
        Op::SaveFh(()) => OpReply::SaveFh(cx.save()),
        Op::SecInfo(args) => OpReply::SecInfo(ops::secinfo::run(cx, &args).await),
        Op::SecInfoNoName(args) => OpReply::SecInfoNoName(ops::secinfo::no_name(cx, &args).await),
        Op::SetAttr(args) => OpReply::SetAttr(Box::pin(ops::setattr::run(cx, &args)).await),
        Op::Verify(args) => OpReply::Verify(ops::verify::verify(cx, &args).await),
        Op::Write(args) => OpReply::Write(ops::write::run(cx, args).await),
        op => run_v41_op(cx, op).await,
    }
}

async fn run_v41_op(cx: &mut Context<'_>, op: Op) -> OpReply {
    match op {
        Op::ExchangeId(args) => OpReply::ExchangeId(ops::exchange_id::run(cx, &args).await),
        Op::CreateSession(args) => OpReply::CreateSession(ops::create_session::run(cx, &args).await),
        Op::BindConnToSession(args) => OpReply::BindConnToSession(ops::session::bind(cx, &args)),
        Op::BackchannelCtl(args) => OpReply::BackchannelCtl(ops::session::backchannel(cx, &args)),
        Op::DestroySession(args) => OpReply::DestroySession(ops::session::destroy(cx, &args)),
        Op::DestroyClientid(args) => OpReply::DestroyClientid(ops::session::destroy_client(cx, &args).await),
        Op::ReclaimComplete(args) => OpReply::ReclaimComplete(ops::session::reclaim_complete(cx, &args).await),
        Op::DelegReturn(args) => OpReply::DelegReturn(ops::delegations::deleg_return(cx, &args)),
        Op::GetDirDelegation(_) => OpReply::GetDirDelegation(ops::delegations::get_dir_delegation(cx).await),
        // Delegations do not survive a client restart.
        Op::DelegPurge(_) => OpReply::DelegPurge(Err(Status::NotSupp)),
        Op::FreeStateid(args) => OpReply::FreeStateid(ops::stateids::free(cx, &args).await),
        Op::TestStateid(args) => OpReply::TestStateid(ops::stateids::test(cx, &args)),
        Op::Allocate(args) => OpReply::Allocate(ops::allocate::run(cx, &args, false).await),
        Op::Deallocate(args) => OpReply::Deallocate(ops::allocate::run(cx, &args, true).await),
        Op::Copy(args) => OpReply::Copy(ops::copy::run(cx, &args).await),
        Op::Clone(args) => OpReply::Clone(ops::clone::run(cx, &args).await),
        Op::IoAdvise(args) => OpReply::IoAdvise(ops::io_advise::run(cx, &args).await),
        Op::ReadPlus(args) => OpReply::ReadPlus(ops::read_plus::run_out_of_line(cx, &args).await),
        Op::Seek(args) => OpReply::Seek(ops::seek::run(cx, &args).await),
        Op::GetXattr(args) => OpReply::GetXattr(ops::xattr::get(cx, &args).await),
        Op::SetXattr(args) => OpReply::SetXattr(ops::xattr::set(cx, &args).await),
        Op::ListXattrs(args) => OpReply::ListXattrs(ops::xattr::list(cx, &args).await),
        Op::RemoveXattr(args) => OpReply::RemoveXattr(ops::xattr::remove(cx, &args).await),
        layouts if cx.server.devices().is_some() => run_layout_op(cx, layouts).await,
        // SEQUENCE is valid only as the first operation. Named attributes and SSV are not supported.
        other => unsupported(&other),
    }
}

/// Dispatches the pNFS operations, if pNFS is enabled.
async fn run_layout_op(cx: &mut Context<'_>, op: Op) -> OpReply {
    match op {
        Op::LayoutGet(args) => OpReply::LayoutGet(ops::layouts::get(cx, &args).await),
        Op::GetDeviceInfo(args) => OpReply::GetDeviceInfo(ops::layouts::device_info(cx, &args)),
        Op::LayoutReturn(args) => OpReply::LayoutReturn(ops::layouts::layout_return(cx, &args)),
        Op::LayoutError(args) => OpReply::LayoutError(ops::layouts::error(cx, &args)),
        // Data servers count their reads themselves.
        Op::LayoutStats(_) => OpReply::LayoutStats(Ok(())),
        other => unsupported(&other),
    }
}

fn unsupported(op: &Op) -> OpReply {
    let status = if matches!(op, Op::Sequence(_)) { Status::SequencePos } else { Status::NotSupp };
    OpReply::failed(op.number(), status)
}

/// What an operation needs of a source. `None`: nothing, or it releases state and is therefore never refused.
#[inline]
fn demand(op: &Op) -> Option<Demand> {
    Some(match op {
        Op::Open(args) if args.how != OpenHow::NoCreate => Demand::Creation,
        Op::Open(_) | Op::Lookup(_) => Demand::Open,
        Op::Access(_) | Op::GetAttr(_) | Op::GetXattr(_) | Op::ListXattrs(_) | Op::ReadDir(_) | Op::ReadLink(()) => {
            Demand::Read
        }
        Op::Read(_) | Op::ReadPlus(_) | Op::Seek(_) => Demand::Read,
        Op::Commit(_) => Demand::Commit,
        Op::Write(_) | Op::SetAttr(_) | Op::Create(_) | Op::Remove(_) | Op::Rename(_) | Op::Link(_) => Demand::Mutation,
        Op::Allocate(_) | Op::Deallocate(_) | Op::Copy(_) | Op::Clone(_) => Demand::Mutation,
        Op::SetXattr(_) | Op::RemoveXattr(_) => Demand::Mutation,
        _ => return None,
    })
}

/// As [`demand`], for the current object. A client opens a directory with GETATTR.
#[inline]
fn demand_in(cx: &Context<'_>, op: &Op) -> Option<Demand> {
    if matches!(op, Op::GetAttr(_)) && cx.directory().is_ok() { Some(Demand::Open) } else { demand(op) }
}

/// Whether an operation waits for its source without a limit.
pub(super) fn waits_through_outages(op: &Op) -> bool {
    demand(op).is_some_and(Demand::waits_through_outages)
}

/// The space that an operation's result needs, as far as it is known in advance. The rest is checked afterwards. An
/// operation with side effects must not run if its result would not fit.
pub(crate) fn result_bound(op: &Op) -> usize {
    match op {
        // Status and number, two change_infos, a stateid, three bitmap words, a DENIED owner.
        Op::Open(_) => 160,
        Op::Create(_) | Op::Rename(_) | Op::Remove(_) | Op::Link(_) => 64,
        Op::Lock(_) => 128,
        Op::Write(_) | Op::SetAttr(_) | Op::LockU(_) | Op::Close(_) | Op::OpenDowngrade(_) | Op::Copy(_) => 64,
        Op::SetXattr(_) | Op::RemoveXattr(_) => 32,
        // At least a byte.
        Op::Read(args) | Op::ReadPlus(args) if args.count > 0 => ops::RESULT_OVERHEAD + 1,
        _ => 8,
    }
}
