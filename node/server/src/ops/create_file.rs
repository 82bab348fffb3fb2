//! Creates a regular file without opening it, for the NFSv3 CREATE (RFC 1813 §3.3.8).

use forebay_proto::nfs4::{ChangeInfo, OpNumber, Stateid, Status, open as share, ops::open::CreateHow};
use forebay_vfs::SetAttributes;

use super::{Context, authorize, break_delegation, failover_replay::NonIdempotentCall, open, sync_mutated};
use crate::files::{ExportObject, names};

pub async fn run(cx: &Context<'_>, name: &[u8], how: &CreateHow) -> Result<ExportObject, Status> {
    find_or_create(cx, name, how).await.map(|found| found.node)
}

/// As [`run`]. Also returns the directory's change info.
pub(crate) async fn create(
    cx: &mut Context<'_>,
    name: &[u8],
    how: &CreateHow,
) -> Result<(ExportObject, ChangeInfo), Status> {
    let found = find_or_create(cx, name, how).await?;
    cx.observe_creation(found.created, found.truncate);
    Ok((found.node, found.change))
}

async fn find_or_create(cx: &Context<'_>, name: &[u8], how: &CreateHow) -> Result<open::Found, Status> {
    let name = names::validate(name)?;
    let directory = cx.directory_to_change()?;
    let mut call = NonIdempotentCall::new(cx, OpNumber::Open, &[(directory, name)]);
    // An exclusive creation is recognised by its verifier, and an unchecked one is idempotent.
    let mark = if matches!(how, CreateHow::Guarded(_)) { call.begin_creation().await } else { None };
    let found = match open::create(cx, name, how, mark).await {
        Err(Status::Exist) if mark.is_some() && call.has_created(cx, directory, name).await? => {
            open::by_name(cx, name, open::Access::Write).await
        }
        created => created,
    };
    let found = call.finish_creation(cx, found)?;
    if let Some(directory) = &found.changed {
        sync_mutated(cx, [directory]).await?;
    }
    if found.truncate {
        authorize(cx, &found.node, &Stateid::ANONYMOUS, share::ACCESS_WRITE).await?;
        let _guard = break_delegation::begin(cx, &found.node).await?;
        let truncate = SetAttributes { size: Some(0), ..SetAttributes::default() };
        found.node.set_attributes(cx.caller, &truncate, false).await?;
    }
    Ok(found)
}
