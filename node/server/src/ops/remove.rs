//! REMOVE (RFC 8881 §18.25).

use bytes::Bytes;
use forebay_proto::nfs4::{ChangeInfo, OpNumber, Status, ops::remove::RemoveArgs};
use forebay_vfs::{FileKind, volume::Basis};

use super::{
    Context, break_delegation,
    failover_replay::{Evidence, NonIdempotentCall, replayed_change_info},
    open_pin, sync_mutated,
    unlink::verified,
};
use crate::{
    files::{ExportObject, handle_collector, names},
    state::openings::Target,
};

/// What a name may lead to. NFSv3 has a procedure for each kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Removal {
    Any,
    File,
    Directory,
}

pub async fn run(cx: &Context<'_>, args: &RemoveArgs) -> Result<ChangeInfo, Status> {
    remove(cx, &args.name, Removal::Any).await
}

pub(crate) async fn remove(cx: &Context<'_>, name: &[u8], removal: Removal) -> Result<ChangeInfo, Status> {
    let name = Bytes::copy_from_slice(names::validate(name)?);
    let directory = cx.directory_to_change()?;
    cx.server.namespace.protect_mount_point(directory, &name, cx.caller).await?;
    let _guard = break_delegation::begin(cx, directory).await?;
    let change = verified(|basis| attempt(cx, (directory, &name), removal, basis)).await?;
    sync_mutated(cx, [directory]).await?;
    Ok(change)
}

async fn attempt(
    cx: &Context<'_>,
    (directory, name): (&ExportObject, &Bytes),
    removal: Removal,
    basis: Basis,
) -> Result<ChangeInfo, Status> {
    let entry = directory.entry(cx.caller, name, basis).await?;
    let victim = entry.object();
    let mismatch = match victim.as_ref().map(|it| it.kind() == FileKind::Directory) {
        Some(false) if removal == Removal::Directory => Some(Status::NotDir),
        Some(true) if removal == Removal::File => Some(Status::IsDir),
        _ => None,
    };
    if let Some(status) = mismatch {
        return Err(if basis == Basis::Lookup { status } else { Status::NotSame });
    }
    let _guard = break_delegation::begin_if_any(cx, victim.as_ref()).await?;
    let mut call = NonIdempotentCall::new(cx, OpNumber::Remove, &[(directory, name)]);
    let key = victim.as_ref().map(ExportObject::key);
    let is_due = call.begin_unlink(cx, (key, basis), key.map(|_| Evidence::Absence)).await?;
    let unlinked = Target::name(directory.key(), name);
    let needs_pin = |key| open_pin::needs_pin(cx.server, key, unlinked);
    let removed = match if is_due { entry.remove(cx.caller, needs_pin).await } else { Err(Status::NoEnt) } {
        Err(Status::NoEnt) if call.was_done(cx, Evidence::Absence).await || !is_due => {
            Ok((replayed_change_info(cx, directory).await?, None))
        }
        removed => removed,
    };
    let (change, pin) = call.finish(cx, removed).await?;
    handle_collector::on_unlinked(&cx.server.namespace, directory, victim.as_ref().filter(|_| is_due));
    open_pin::attach(cx.server, pin, Some(unlinked));
    Ok(change)
}
