//! Creates a regular file without opening it, for the NFSv3 CREATE (RFC 1813 §3.3.8).

use forebay_proto::nfs4::{OpNumber, Stateid, Status, open as share, ops::open::CreateHow};
use forebay_vfs::SetAttributes;

use super::{Context, authorize, changes, duplicate::Unrepeatable, durable, open};
use crate::files::{FileNode, names};

pub async fn run(cx: &Context<'_>, name: &[u8], how: &CreateHow) -> Result<FileNode, Status> {
    let name = names::judge(name)?;
    let directory = cx.directory_to_change()?;
    let mut call = Unrepeatable::new(cx, OpNumber::Open, &[(directory, name)]);
    // An exclusive creation is recognised by its verifier, and an unchecked one is idempotent.
    let mark = matches!(how, CreateHow::Guarded(_)).then(|| call.begin_creation()).flatten();
    let found = match open::create(cx, name, how, mark).await {
        Err(Status::Exist) if mark.is_some() && call.has_created(cx, directory, name).await => {
            open::by_name(cx, name, true).await
        }
        made => made,
    };
    let found = call.finish_creation(cx, found)?;
    if let Some(directory) = &found.changed {
        durable(cx, [directory]).await?;
    }
    if found.truncate {
        authorize(cx, &found.node, &Stateid::ANONYMOUS, share::ACCESS_WRITE).await?;
        let _change = changes::change(cx, &found.node).await?;
        let truncate = SetAttributes { size: Some(0), ..SetAttributes::default() };
        found.node.set_attributes(cx.caller, &truncate, false).await?;
    }
    Ok(found.node)
}
