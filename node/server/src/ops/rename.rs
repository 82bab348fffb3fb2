//! RENAME (RFC 8881 §18.26).

use bytes::Bytes;
use forebay_proto::nfs4::{
    OpNumber, Status,
    ops::rename::{RenameArgs, RenameOk},
};

use super::{
    Context, changes, directory_of,
    duplicate::{Evidence, Unrepeatable, change_before},
    durable, kept,
};
use crate::files::{Node, handle_collector::Unlinking, names};

pub async fn run(cx: &Context<'_>, args: &RenameArgs) -> Result<RenameOk, Status> {
    let old = names::judge(&args.old_name)?;
    let new = names::judge(&args.new_name)?;
    let target = cx.directory_to_change()?;
    let Node::File(source) = directory_of(cx.saved()?)? else { return Err(Status::Rofs) };
    if source.export.id() != target.export.id() || source.fsid != target.fsid {
        return Err(Status::Xdev);
    }
    let (old, new) = (Bytes::copy_from_slice(old), Bytes::copy_from_slice(new));
    let mut call = Unrepeatable::new(cx, OpNumber::Rename, &[(source, &old), (target, &new)]);
    let _directories = (changes::change(cx, source).await?, changes::change(cx, target).await?);
    let _files = (changes::change_name(cx, source, &old).await?, changes::change_name(cx, target, &new).await?);
    let needs = |key| kept::needs_keeping(cx.server, key);
    if let Some(object) = call.resolve(cx, source, &old).await {
        call.begin(Evidence::Object(object.key()));
    }
    let replacing = Unlinking::begin(&cx.server.namespace, cx.caller, target, &new).await;
    let renamed = match source.rename(cx.caller, &old, target, &new, needs).await {
        Err(Status::NoEnt) if call.has_named(cx, target, &new).await => {
            Ok((change_before(cx, source).await?, change_before(cx, target).await?, None))
        }
        Err(Status::NotDir | Status::IsDir) => Err(Status::Exist),
        renamed => renamed,
    };
    let (source_change, target_change, kept) = call.finish(cx, renamed).await?;
    replacing.done(&cx.server.namespace);
    kept::finish(cx.server, kept);
    durable(cx, [source, target]).await?;
    Ok(RenameOk { source: source_change, target: target_change })
}
