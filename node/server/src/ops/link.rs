//! LINK (RFC 8881 §18.9).

use forebay_proto::nfs4::{ChangeInfo, OpNumber, Status, ops::link::LinkArgs};
use forebay_vfs::FileKind;

use super::{
    Context, break_delegation,
    failover_replay::{Evidence, NonIdempotentCall, replayed_change_info},
    sync_mutated,
};
use crate::files::{Node, names};

pub async fn run(cx: &Context<'_>, args: &LinkArgs) -> Result<ChangeInfo, Status> {
    let name = names::validate(&args.name)?;
    let directory = cx.directory_to_change()?;
    let Node::File(node) = cx.saved()? else { return Err(Status::IsDir) };
    if node.kind() == FileKind::Directory {
        return Err(Status::IsDir);
    }
    if node.export.id() != directory.export.id() || node.fsid != directory.fsid {
        return Err(Status::Xdev);
    }
    let mut call = NonIdempotentCall::new(cx, OpNumber::Link, &[(directory, name), (node, b"")]);
    let _guards = (break_delegation::begin(cx, directory).await?, break_delegation::begin(cx, node).await?);
    call.begin(Evidence::Object(node.key())).await;
    let linked = match directory.link(cx.caller, &node.file, name).await {
        Err(Status::Exist) if call.has_named(cx, directory, name).await? => replayed_change_info(cx, directory).await,
        linked => linked,
    };
    let change = call.finish(cx, linked).await?;
    sync_mutated(cx, [directory]).await?;
    Ok(change)
}
