//! SETATTR (RFC 8881 §18.30).

use forebay_proto::nfs4::{
    Attributes, Bitmap, Status, open,
    ops::setattr::{SetAttrArgs, SetAttrReply},
};

use super::{Context, authorize, break_delegation, delegations, regular, sync_mutated};
use crate::files::{Node, attributes};

pub async fn run(cx: &Context<'_>, args: &SetAttrArgs) -> SetAttrReply {
    match set(cx, args).await {
        Ok(attributes_set) => SetAttrReply { status: Status::Ok, attributes_set },
        Err(status) => SetAttrReply { status, attributes_set: Bitmap::EMPTY },
    }
}

async fn set(cx: &Context<'_>, args: &SetAttrArgs) -> Result<Bitmap, Status> {
    let Node::File(node) = cx.current()? else { return Err(Status::Rofs) };
    node.export.writable()?;
    let requested = Attributes::from_fattr(&args.attributes)?;
    let mask = requested.mask();
    let requested = delegations::with_times(cx, node.key(), requested, &args.stateid)?;
    // RFC 8275 §4.2: a umask is valid only on creation.
    if requested.mode_umask.is_some() {
        return Err(Status::Inval);
    }
    let mode = if requested.mode_set_masked.is_some() { node.attributes(cx.caller).await?.mode } else { 0 };
    let set = attributes::to_set(&requested, mode)?;
    let sized = set.size.is_some();
    if sized {
        regular(node)?;
        authorize(cx, node, &args.stateid, open::ACCESS_WRITE).await?;
    }
    let _guard = break_delegation::begin(cx, node).await?;
    // Resizing was authorized above. The mode may have changed since the open, and is not checked again.
    match node.set_attributes(cx.caller, &set, sized).await {
        // The file's owner has changed, so it keeps the timestamps of the last write.
        Err(Status::Perm | Status::Access) if mask.is_subset_of(&attributes::DELEGATED) => return Ok(Bitmap::EMPTY),
        set => set?,
    }
    sync_mutated(cx, [node]).await?;
    Ok(mask)
}
