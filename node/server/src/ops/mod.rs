//! The NFSv4 operations, mostly one file each, and the helpers that they share.
//!
//! The order of operations, slots and size limits are handled in `front::compound`.

pub mod access;
pub(crate) mod acl;
pub(crate) mod admission;
pub mod allocate;
pub mod break_delegation;
pub(crate) mod clone;
pub mod close;
pub mod commit;
mod confirmation;
pub mod copy;
pub mod create;
pub mod create_file;
pub mod create_session;
pub mod delegations;
pub mod exchange_id;
mod exclusive;
mod failover_replay;
pub mod getattr;
pub mod getfh;
mod horizon;
pub mod io_advise;
pub mod layouts;
pub mod link;
pub mod lock;
pub(crate) mod lock_revalidation;
pub mod lockt;
pub mod locku;
pub mod lookup;
mod observation;
pub mod open;
pub mod open_downgrade;
pub(crate) mod open_pin;
pub mod putfh;
pub mod read;
pub mod read_plus;
pub mod readdir;
pub mod readlink;
pub mod recalls;
pub mod remove;
pub mod rename;
pub mod secinfo;
pub mod seek;
pub mod session;
pub mod setattr;
pub(crate) mod source_locks;
pub mod stateids;
pub(crate) mod stateless;
pub mod verify;
pub(crate) mod visits;
pub mod write;
pub mod xattr;

mod context;
mod peer;
mod unlink;

pub use context::Context;
pub(crate) use context::{OutOfLine, RESULT_OVERHEAD};
use forebay_proto::nfs4::{Stateid, Status, open as share};
use forebay_vfs::{FileKind, Time, volume::Use};
pub use peer::{Peer, Retry};

use crate::files::{ExportObject, Node};

/// The result of an operation's fast path. `None` means that nothing was changed and its `run` must be called.
pub(crate) type FastResult<T> = Option<Result<T, Status>>;

/// The wall-clock time.
pub(crate) fn wall_clock() -> Time {
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
    Time { seconds: now.as_secs().cast_signed(), nanoseconds: now.subsec_nanos() }
}

/// Maximum number of attempts at an open or lock. Each attempt can free one conflicting client whose lease expired.
pub(crate) const EXPIRY_TRIES: usize = 64;

/// Syncs mutated names and attributes to disk, if the export requires it. Data is synced by COMMIT.
pub(crate) async fn sync_mutated<const N: usize>(cx: &Context<'_>, changed: [&ExportObject; N]) -> Result<(), Status> {
    // All nodes belong to one export, since names cannot move between exports.
    let Some(first) = changed.first().filter(|node| node.must_sync()) else { return Ok(()) };
    match first.volume().sync(changed.map(|node| node.file.clone()).into()).await {
        Ok(()) => Ok(()),
        Err(error) => {
            // The error may be a failed write-back of a client's data, which the kernel reports only once.
            cx.server.bump_write_verifier();
            Err(error.into())
        }
    }
}

/// The node, if it is a regular file (RFC 8881 §18.22.3 names the errors).
pub(crate) fn regular(node: &ExportObject) -> Result<&ExportObject, Status> {
    match node.kind() {
        FileKind::Regular => Ok(node),
        FileKind::Directory => Err(Status::IsDir),
        FileKind::Symlink => Err(Status::Symlink),
        _ => Err(Status::WrongType),
    }
}

/// The node, if names can be looked up in it (RFC 8881 §18.13.3 names the errors).
pub(crate) fn directory_of(node: &Node) -> Result<&Node, Status> {
    match node {
        Node::File(file) if file.kind() == FileKind::Symlink => Err(Status::Symlink),
        Node::File(file) if file.kind() != FileKind::Directory => Err(Status::NotDir),
        _ => Ok(node),
    }
}

/// Like [`authorize`], but returns `None` unless the stateid alone decides.
pub(crate) fn authorize_now(cx: &Context<'_>, node: &ExportObject, stateid: &Stateid, access: u32) -> FastResult<()> {
    match cx.stateid(stateid) {
        Ok(Stateid::ANONYMOUS | Stateid::READ_BYPASS) => None,
        Ok(stateid) => authorize_by_open(cx, node, &stateid, access).transpose(),
        Err(status) => Some(Err(status)),
    }
}

/// Authorizes by a stateid. Returns `None` if the file's permissions have to decide.
fn authorize_by_open(
    cx: &Context<'_>,
    node: &ExportObject,
    stateid: &Stateid,
    access: u32,
) -> Result<Option<()>, Status> {
    source_locks::check_stateid(cx, stateid)?;
    cx.adopt_stateid(node, stateid)?;
    let key = node.key();
    let granted = cx.server.files.of(key).granted(key, cx.client()?.id, stateid)?;
    let covered = granted.access & access != 0;
    if !covered && access == share::ACCESS_WRITE {
        return Err(Status::OpenMode);
    }
    // A client may read to fill a page of a file that it opened only for writing. The permissions decide then.
    Ok((covered && granted.uid == cx.uid(node)).then_some(()))
}

/// Authorizes a read or write by its stateid, or else by the file's permissions (RFC 8881 §8.2.5, §9.1.2).
pub(crate) async fn authorize(
    cx: &Context<'_>,
    node: &ExportObject,
    stateid: &Stateid,
    access: u32,
) -> Result<(), Status> {
    let stateid = cx.stateid(stateid)?;
    let key = node.key();
    if stateid == Stateid::ANONYMOUS || stateid == Stateid::READ_BYPASS {
        let bypass = stateid == Stateid::READ_BYPASS && access == share::ACCESS_READ;
        loop {
            // A separate statement, so that the table is unlocked before `resolve_conflict`, which may lock it again.
            let holder = cx.server.files.of(key).denied(key, access);
            let remote_holder = || cx.server.locks().denies(key, forebay_proto::nfs4::ClientId(0), &[], access);
            let holder = holder.or_else(remote_holder);
            match holder {
                Some(holder) if !bypass => cx.server.resolve_conflict(holder, Status::Locked).await?,
                _ => break,
            }
        }
        return authorize_by_permission(cx, node, access).await;
    }
    if authorize_by_open(cx, node, &stateid, access)?.is_none() {
        authorize_by_permission(cx, node, access).await?;
    }
    Ok(())
}

pub(crate) async fn authorize_by_permission(cx: &Context<'_>, node: &ExportObject, access: u32) -> Result<(), Status> {
    let cache = node.volume().as_cache();
    // A file server checks each write itself.
    if cache.is_some() && access != share::ACCESS_READ {
        return Ok(());
    }
    let rights = node.access_for(cx.caller, cx.call(Use::Data)).await?;
    let is_allowed = if access == share::ACCESS_READ { rights.read || rights.execute } else { rights.write };
    if is_allowed {
        return Ok(());
    }
    // An owner's descriptor may be older than the mode. Only a file server knows whom it takes for the owner.
    match cache {
        Some(_) => Ok(node.read(cx.caller, 0, 1, cx.call(Use::Exact)).await.map(drop)?),
        None if node.attributes(cx.caller).await?.uid == cx.uid(node) => Ok(()),
        None => Err(Status::Access),
    }
}
