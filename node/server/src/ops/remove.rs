//! REMOVE (RFC 8881 §18.25).

use bytes::Bytes;
use forebay_proto::nfs4::{ChangeInfo, OpNumber, Status, ops::remove::RemoveArgs};

use super::{
    Context, changes,
    duplicate::{Evidence, Unrepeatable, change_before},
    durable, kept,
};
use crate::files::{handle_collector::Unlinking, names};

pub async fn run(cx: &Context<'_>, args: &RemoveArgs) -> Result<ChangeInfo, Status> {
    let name = Bytes::copy_from_slice(names::judge(&args.name)?);
    let directory = cx.directory_to_change()?;
    let mut call = Unrepeatable::new(cx, OpNumber::Remove, &[(directory, &name)]);
    let _changes = (changes::change(cx, directory).await?, changes::change_name(cx, directory, &name).await?);
    let needs = |key| kept::needs_keeping(cx.server, key);
    if call.resolve(cx, directory, &name).await.is_some() {
        call.begin(Evidence::Absence);
    }
    let unlinking = Unlinking::begin(&cx.server.namespace, cx.caller, directory, &name).await;
    let removed = match directory.remove(cx.caller, &name, needs).await {
        Err(Status::NoEnt) if call.was_done(cx, Evidence::Absence).await => {
            Ok((change_before(cx, directory).await?, None))
        }
        removed => removed,
    };
    let (change, kept) = call.finish(cx, removed).await?;
    unlinking.done(&cx.server.namespace);
    kept::finish(cx.server, kept);
    durable(cx, [directory]).await?;
    Ok(change)
}
