//! LINK (RFC 8881 §18.9).

use forebay_proto::nfs4::{ChangeInfo, OpNumber, Status, ops::link::LinkArgs};
use forebay_vfs::FileKind;

use super::{
    Context, changes,
    duplicate::{Evidence, Unrepeatable, change_before},
    durable,
};
use crate::files::{Node, names};

pub async fn run(cx: &Context<'_>, args: &LinkArgs) -> Result<ChangeInfo, Status> {
    let name = names::judge(&args.name)?;
    let directory = cx.directory_to_change()?;
    let Node::File(node) = cx.saved()? else { return Err(Status::IsDir) };
    if node.kind() == FileKind::Directory {
        return Err(Status::IsDir);
    }
    if node.export.id() != directory.export.id() || node.fsid != directory.fsid {
        return Err(Status::Xdev);
    }
    let mut call = Unrepeatable::new(cx, OpNumber::Link, &[(directory, name), (node, b"")]);
    let _changes = (changes::change(cx, directory).await?, changes::change(cx, node).await?);
    call.begin(Evidence::Object(node.key()));
    let linked = match directory.link(cx.caller, &node.file, name).await {
        Err(Status::Exist) if call.has_named(cx, directory, name).await => change_before(cx, directory).await,
        linked => linked,
    };
    let change = call.finish(cx, linked).await?;
    durable(cx, [directory]).await?;
    Ok(change)
}
