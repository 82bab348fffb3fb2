//! Makes a source lock a point of freshness: after it, its client sees nothing in the export that the source told earlier.
//!
//! The lock itself revalidates nothing. Each object is revalidated at its next use, as a Linux client does with the locked
//! file.

use std::time::{Duration, Instant};

use forebay_proto::nfs4::Status;
use forebay_vfs::{
    SourceError,
    volume::{Call, Use, caching::CachingVolume},
};

use super::Context;
use crate::files::ExportObject;

/// Moves the caller's horizon in an export to now. An NFSv3 client may make its next call at any node.
pub(super) async fn advance(cx: &Context<'_>, node: &ExportObject) {
    cx.with_traffic(|traffic| traffic.horizons.advance(node.export.id(), Instant::now()));
    if cx.peer.is_nfs3() {
        cx.server.locks().pass_horizon(cx.caller.address, &node.export.name).await;
    }
}

/// The current object's cache, if the object predates the caller's horizon.
fn overdue<'a>(cx: &'a Context<'_>) -> Option<&'a dyn CachingVolume> {
    let node = cx.file().ok()?;
    let horizon = cx.with_traffic(|traffic| traffic.horizons.of(node.export.id())).max(cx.peer.inherited_horizon())?;
    let call = Call { began: horizon + Duration::from_nanos(1), purpose: Use::Exact, opened: None };
    let cache = node.volume().as_cache().filter(|cache| cache.lock_policy().has_horizons)?;
    node.attributes_now(call).is_none().then_some(cache)
}

/// Whether the current object must be [revalidated](revalidate) for the caller.
#[inline]
pub(super) fn is_overdue(cx: &Context<'_>) -> bool {
    overdue(cx).is_some()
}

/// Whether an open of the current object, or of a name in it, asks the source anyway.
pub(super) fn is_checked(cx: &Context<'_>) -> bool {
    cx.file().is_ok_and(|node| node.checking_cache().is_some())
}

/// Errors other than an outage are left to the operation.
pub(super) async fn revalidate(cx: &Context<'_>) -> Result<(), Status> {
    let (Some(cache), Ok(node)) = (overdue(cx), cx.file()) else { return Ok(()) };
    let has_locks =
        || cx.server.plane.read(|state| cx.holder_ids(state).into_iter().any(|id| state.locks.excludes_any(id)));
    let may_be_stale = || cache.lock_policy().serves_stale && !has_locks();
    if cache.is_source_down() && may_be_stale() {
        return Ok(());
    }
    match node.volume().attributes(&cx.credentials(node), &node.file, Use::Exact.now()).await {
        Err(SourceError::Unavailable) if !may_be_stale() => Err(Status::Delay),
        _ => Ok(()),
    }
}
