//! RENAME (RFC 8881 §18.26).

use bytes::Bytes;
use forebay_proto::nfs4::{
    OpNumber, Status,
    ops::rename::{RenameArgs, RenameOk},
};
use forebay_vfs::volume::Basis;

use super::{
    Context, break_delegation, directory_of,
    failover_replay::{Evidence, NonIdempotentCall, replayed_change_info},
    open_pin, sync_mutated,
    unlink::verified,
};
use crate::{
    files::{ExportObject, Node, handle_collector, names},
    state::openings::Target,
};

pub async fn run(cx: &Context<'_>, args: &RenameArgs) -> Result<RenameOk, Status> {
    let old = names::validate(&args.old_name)?;
    let new = names::validate(&args.new_name)?;
    let target = cx.directory_to_change()?;
    let Node::File(source) = directory_of(cx.saved()?)? else { return Err(Status::Rofs) };
    if source.export.id() != target.export.id() || source.fsid != target.fsid {
        return Err(Status::Xdev);
    }
    cx.server.namespace.protect_mount_point(source, old, cx.caller).await?;
    cx.server.namespace.protect_mount_point(target, new, cx.caller).await?;
    let (old, new) = (Bytes::copy_from_slice(old), Bytes::copy_from_slice(new));
    let _guards = (break_delegation::begin(cx, source).await?, break_delegation::begin(cx, target).await?);
    let renamed = verified(|basis| attempt(cx, (source, &old), (target, &new), basis)).await?;
    sync_mutated(cx, [source, target]).await?;
    Ok(renamed)
}

async fn attempt(
    cx: &Context<'_>,
    (source, old): (&ExportObject, &Bytes),
    (target, new): (&ExportObject, &Bytes),
    basis: Basis,
) -> Result<RenameOk, Status> {
    let (from, to) = tokio::join!(source.entry(cx.caller, old, basis), target.entry(cx.caller, new, basis));
    let (from, to) = (from?, to?);
    let (moved, victim) = (from.object(), to.object());
    let _guards = (
        break_delegation::begin_if_any(cx, moved.as_ref()).await?,
        break_delegation::begin_if_any(cx, victim.as_ref()).await?,
    );
    let mut call = NonIdempotentCall::new(cx, OpNumber::Rename, &[(source, old), (target, new)]);
    let key = moved.as_ref().map(ExportObject::key);
    let is_due = call.begin_unlink(cx, (key, basis), key.map(Evidence::Object)).await?;
    let unlinked = Target::name(target.key(), new);
    let needs_pin = |key| open_pin::needs_pin(cx.server, key, unlinked);
    let renamed = match if is_due { from.rename(cx.caller, &to, needs_pin).await } else { Err(Status::NoEnt) } {
        Err(Status::NoEnt) if call.has_named(cx, target, new).await? => {
            Ok((replayed_change_info(cx, source).await?, replayed_change_info(cx, target).await?, None))
        }
        Err(Status::NotDir | Status::IsDir) => Err(Status::Exist),
        renamed => renamed,
    };
    let (source_change, target_change, pin) = call.finish(cx, renamed).await?;
    handle_collector::on_unlinked(&cx.server.namespace, target, victim.as_ref().filter(|_| is_due));
    open_pin::attach(cx.server, pin, Some(unlinked));
    Ok(RenameOk { source: source_change, target: target_change })
}
