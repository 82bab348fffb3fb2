//! The part of both protocols' operations in source locks: where a lock goes, and what follows for its holder's writes.

use std::pin::pin;

use forebay_locks::Target;
use forebay_meta::{
    State,
    state::{FileKey, Span, StateOwner},
};
use forebay_proto::nfs4::{Stateid, Status};
use forebay_vfs::{SourceError, volume::Use};

use super::{Context, Peer, horizon};
use crate::{
    cluster_state::locks::to_conflict,
    files::ExportObject,
    state::{files::is_lock_stateid, locks::LockConflict},
};

/// The outcome of a request for a lock, by either protocol.
pub(crate) trait Outcome {
    fn failed(status: Status) -> Self;

    fn is_granted(&self) -> bool;

    /// The status with which the request has failed.
    fn status(&self) -> Option<Status>;
}

/// The target of a lock that belongs at the source. An error: the source cannot hold it.
fn target(cx: &Context<'_>, node: &ExportObject, is_reclaim: bool) -> Option<Result<Target, Status>> {
    let (export, policy) = (&node.export, cx.server.source_lock_policy(&node.export)?);
    let server = cx.server.at_sources.get()?.servers.name_of(&export.name).ok_or(Status::NotSupp);
    let (handle, user, may_write) = (node.file.handle(), cx.credentials(node), !export.options.read_only);
    Some(server.map(|server| Target { server, handle, user, may_write, serves_stale: policy.serves_stale, is_reclaim }))
}

/// Runs an attempt to `acquire` a lock at the source. `None`: the lock is to be a local one.
pub(crate) async fn at_source<F: Future<Output: Outcome>>(
    cx: &Context<'_>,
    node: &ExportObject,
    (is_exclusive, is_reclaim): (bool, bool),
    acquire: impl FnOnce(Target) -> F,
) -> Option<F::Output> {
    let outcome = match target(cx, node, is_reclaim)? {
        Ok(target) if target.serves_stale && !is_exclusive && node.is_source_down() => return None,
        Ok(target) => Box::pin(acquire(target)).await,
        Err(status) => Outcome::failed(status),
    };
    match outcome.status() {
        // No other machine has a file open that the source has removed.
        Some(Status::Stale) if is_removed(cx, node).await => return None,
        Some(Status::Stale) => return Some(Outcome::failed(Status::Delay)),
        Some(Status::NotSupp) if !is_exclusive || is_reclaim => return None,
        Some(Status::NotSupp) => node.export.record_lock_refusal(cx.caller),
        _ if outcome.is_granted() => Box::pin(horizon::advance(cx, node)).await,
        _ => {}
    }
    Some(outcome)
}

/// Whether this node confirms what the keeper has been told. The source may export less to that node, or export it later.
async fn is_removed(cx: &Context<'_>, node: &ExportObject) -> bool {
    let attributes = node.volume().attributes(&cx.credentials(node), &node.file, Use::Exact.now()).await;
    attributes.map_or_else(|error| error != SourceError::Unavailable, |attributes| attributes.links == 0)
}

/// Another machine's lock at the source that conflicts with a request.
pub(crate) async fn foreign_conflict(
    cx: &Context<'_>,
    node: &ExportObject,
    span: Span,
) -> Result<Option<LockConflict>, Status> {
    let (Some(Ok(target)), Some(locks)) = (target(cx, node, false), cx.server.source_locks()) else { return Ok(None) };
    if target.serves_stale && node.is_source_down() {
        return Ok(None);
    }
    match Box::pin(locks.test(&target, FileKey::of_digest(node.key().0), span))
        .await
        .map_err(|failure| failure.status())
    {
        Ok(foreign) => Ok(foreign.map(|foreign| to_conflict(&foreign.to_foreign_lock()))),
        Err(Status::Stale | Status::NotSupp) => Ok(None),
        Err(status) => Err(status),
    }
}

/// The lock-owner and the file of a lock stateid whose locks were revoked.
pub(super) fn revoked(cx: &Context<'_>, stateid: &Stateid) -> Option<(StateOwner, FileKey)> {
    let client = cx.client().ok().filter(|_| is_lock_stateid(stateid))?.id.0;
    let revoked: Vec<_> = cx.server.plane.read(|state| state.locks.revoked(client).cloned().collect());
    revoked.into_iter().find(|(owner, file)| cx.server.files.is_stateid_of(stateid, *file, &owner.name.0))
}

pub(super) fn check_stateid(cx: &Context<'_>, stateid: &Stateid) -> Result<(), Status> {
    revoked(cx, stateid).map_or(Ok(()), |_| Err(Status::AdminRevoked))
}

/// Runs a change of a file's data, which the source refuses if it has freed the caller's exclusive lock.
pub(super) async fn fenced<T>(
    cx: &Context<'_>,
    node: &ExportObject,
    stateid: &Stateid,
    change: std::pin::Pin<&mut impl Future<Output = Result<T, Status>>>,
) -> Result<T, Status> {
    let Some(locks) = cx.server.source_locks().filter(|_| !node.volume().is_local()) else { return change.await };
    let file = FileKey::of_digest(node.key().0);
    let excludes = |state: &State| {
        state.locks.mirror(file).is_some()
            && cx.holder_ids(state).into_iter().any(|id| state.locks.excludes_at_source(file, id))
    };
    // A lock that has ended since the call was authorised would otherwise leave its change without a fence.
    let checked = pin!(async {
        let is_lost = |state: &State| cx.holder_ids(state).into_iter().any(|id| state.hosts().is_revoked(id, file));
        match cx.peer {
            Peer::Nfs4 { .. } if !cx.server.has_client(cx.client()?) => return Err(Status::Delay),
            Peer::Nfs4 { .. } => check_stateid(cx, &cx.stateid(stateid)?)?,
            Peer::Nfs3 { .. } if cx.server.plane.read(is_lost) => return Err(Status::Io),
            Peer::Nfs3 { .. } => {}
        }
        change.await
    });
    if cx.server.plane.read(excludes) { Box::pin(locks.fenced(file, excludes, checked)).await } else { checked.await }
}
