//! Opens without an OPEN, by NFSv3 clients and other caches, and the check of the writes that follow
//! [stale ones](crate::state::stale_opens).

use std::time::Instant;

use forebay_proto::nfs4::Status;
use forebay_vfs::{
    FileKind,
    volume::{
        Use,
        caching::{Stateless, StatelessCall, StatelessOpen},
    },
};

use super::Context;
use crate::{
    files::ExportObject,
    state::stale_opens::{Opener, Verdict},
};

/// What the sender of an NFSv3 call is. Another cache takes the attributes in any reply for a validation.
pub(crate) fn nfs3_sender(cx: &Context<'_>) -> Stateless {
    if cx.caller.machine().is_cache() { Stateless::Cache } else { Stateless::Nfs3 }
}

/// Revalidates an object for a GETATTR that may open it.
pub(crate) async fn open_by_getattr(cx: &Context<'_>, node: &ExportObject, by: Stateless) -> Result<(), Status> {
    match node.kind() {
        FileKind::Regular => revalidate(cx, node, by, StatelessCall::GetAttr).await,
        _ if node.checking_cache().is_none() => Ok(()),
        _ => node.attributes_for(cx.caller, cx.call(Use::Ask)).await.map(drop),
    }
}

/// Revalidates a regular file for another call that may open it.
pub(crate) async fn open(cx: &Context<'_>, node: &ExportObject, by: Stateless) -> Result<(), Status> {
    revalidate(cx, node, by, StatelessCall::Other).await
}

async fn revalidate(cx: &Context<'_>, node: &ExportObject, by: Stateless, call: StatelessCall) -> Result<(), Status> {
    let Some(cache) = node.volume().as_cache().filter(|_| node.kind() == FileKind::Regular) else { return Ok(()) };
    let opens = &cx.server.stale_opens;
    match cache.open_statelessly(&cx.credentials(node), &node.file, by, call, cx.began).await? {
        StatelessOpen::Validated(version) if opens.is_used() => opens.refresh(opener(cx, node), version.size, cx.began),
        StatelessOpen::StaleForWriter(version) => opens.insert(opener(cx, node), version, cx.began),
        StatelessOpen::Validated(_) | StatelessOpen::Stale => {}
    }
    Ok(())
}

fn opener(cx: &Context<'_>, node: &ExportObject) -> Opener {
    (cx.caller.address, node.key())
}

/// What a call does to a file's data.
#[derive(Clone, Copy, Debug)]
pub(super) enum Change<'a> {
    Write { offset: u64, data: &'a [u8] },
    Resize(u64),
}

/// Fails a change that builds on stale attributes, if the source has returned with another version.
pub(super) async fn check(cx: &Context<'_>, node: &ExportObject, change: Change<'_>) -> Result<(), Status> {
    if cx.server.stale_opens.is_used() { Box::pin(check_after_outage(cx, node, change)).await } else { Ok(()) }
}

async fn check_after_outage(cx: &Context<'_>, node: &ExportObject, change: Change<'_>) -> Result<(), Status> {
    let (opens, opener) = (&cx.server.stale_opens, opener(cx, node));
    opens.begin_write(opener, cx.began);
    if opens.is_unsettled(opener.1) {
        let at_source = node.volume().attributes(&cx.credentials(node), &node.file, Use::Exact.now()).await?;
        opens.settle(opener.1, (&at_source).into());
    }
    let is_admitted = match (opens.verdict(opener, Instant::now()), change) {
        (Verdict::Admit, _) => return Ok(()),
        // An empty file keeps nothing of any version.
        (_, Change::Resize(0)) => true,
        (Verdict::Refuse, _) => false,
        // Clients buffer no truncations.
        (Verdict::Preserve(_), Change::Resize(_)) => return Ok(()),
        (Verdict::Preserve(range), Change::Write { offset, data }) => {
            let rest = range.start.checked_sub(offset).and_then(|skipped| data.get(skipped as usize..));
            let Some(rest) = rest.filter(|rest| !rest.is_empty()) else { return Ok(()) };
            // A later append may write its whole page, and so repeat these bytes.
            let count = rest.len().min((range.end - range.start) as usize);
            rest.starts_with(&node.read(cx.caller, range.start, count, Use::Data.now()).await?.0)
        }
    };
    if is_admitted {
        opens.forget(opener);
        return Ok(());
    }
    opens.refuse(opener, Instant::now());
    Err(Status::Stale)
}
