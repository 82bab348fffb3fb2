//! What each operation does: one file an operation, named by the RFC's word.
//!
//! Owns: the context of a COMPOUND and what several operations share. Never does: the order of operations, slots,
//! sizes; those are `front::compound`'s.

pub mod access;
pub mod ahead;
pub mod allocate;
pub mod changes;
pub mod close;
pub mod commit;
pub mod copy;
pub mod create;
pub mod create_file;
pub mod create_session;
pub mod delegations;
mod duplicate;
pub mod exchange_id;
mod exclusive;
pub mod getattr;
pub mod getfh;
pub mod io_advise;
mod kept;
pub(crate) mod large_read;
pub mod layouts;
pub mod link;
pub mod lock;
pub mod lockt;
pub mod locku;
pub mod lookup;
pub mod open;
pub mod open_downgrade;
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
pub mod stateids;
pub mod verify;
mod waiting;
pub mod write;
pub mod xattr;

mod context;

pub(crate) use context::{AROUND, Apart};
pub use context::{Context, WithoutSession};
use forebay_proto::nfs4::{Stateid, Status, open as share};
use forebay_vfs::{FileKind, Time};

use crate::{
    files::{FileNode, Node},
    state::files::Need,
};

/// What an operation comes to if it need not wait. `None`: nothing was changed, and its `run` answers.
pub(crate) type Now<T> = Option<Result<T, Status>>;

/// The time of day.
pub(crate) fn wall() -> Time {
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
    Time { seconds: now.as_secs().cast_signed(), nanoseconds: now.subsec_nanos() }
}

/// Tries to get an open or a lock past clients whose leases are over: each try frees one.
const EXPIRY_TRIES: usize = 64;

/// Puts changed names and attributes on disk, unless the export leaves that to the kernel. Data is COMMIT's.
pub(crate) async fn durable<const N: usize>(cx: &Context<'_>, changed: [&FileNode; N]) -> Result<(), Status> {
    // All of one export: names are not moved between exports.
    let Some(first) = changed.first().filter(|node| node.must_sync()) else { return Ok(()) };
    match first.volume().sync(changed.map(|node| node.file.clone()).into()).await {
        Ok(()) => Ok(()),
        Err(error) => {
            // It may have been a failed write-back of a client's data, and the kernel tells it once.
            cx.server.lost_writes();
            Err(error.into())
        }
    }
}

/// The node, if it is a regular file (RFC 8881 §18.22.3 names the errors).
pub(crate) fn regular(node: &FileNode) -> Result<&FileNode, Status> {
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

/// As [`authorize`], if an open settles it.
pub(crate) fn authorize_now(cx: &Context<'_>, node: &FileNode, stateid: &Stateid, access: u32) -> Now<()> {
    match cx.stateid(stateid) {
        Ok(Stateid::ANONYMOUS | Stateid::READ_BYPASS) => None,
        Ok(_) if ahead::is_written(cx, node) => None,
        Ok(stateid) => by_open(cx, node, &stateid, access).transpose(),
        Err(status) => Some(Err(status)),
    }
}

/// What an open says; `None`: the file's permissions decide.
fn by_open(cx: &Context<'_>, node: &FileNode, stateid: &Stateid, access: u32) -> Result<Option<()>, Status> {
    cx.take_in(node, stateid)?;
    let key = node.key();
    let granted = cx.server.files.of(key).granted(key, cx.client()?.id, stateid)?;
    let covered = granted.access & access != 0;
    if !covered && access == share::ACCESS_WRITE {
        return Err(Status::OpenMode);
    }
    // A client may read to fill a page that it was only allowed to write: then the permissions decide.
    Ok((covered && granted.uid == cx.uid(node)).then_some(()))
}

/// Whether data may be read or written: by an open, or without one by the file's permissions (RFC 8881 §8.2.5, §9.1.2).
pub(crate) async fn authorize(cx: &Context<'_>, node: &FileNode, stateid: &Stateid, access: u32) -> Result<(), Status> {
    let stateid = cx.stateid(stateid)?;
    let key = node.key();
    if stateid == Stateid::ANONYMOUS || stateid == Stateid::READ_BYPASS {
        let bypass = stateid == Stateid::READ_BYPASS && access == share::ACCESS_READ;
        loop {
            // Bound first, so that the table is not locked while a holder is judged: expiring one locks it again.
            let holder = cx.server.files.of(key).denied(key, access);
            let elsewhere = || cx.server.shared_locks()?.denies(key, forebay_proto::nfs4::ClientId(0), &[], access);
            let holder = holder.or_else(elsewhere);
            match holder {
                Some(holder) if !bypass => cx.server.conflict(holder, Status::Locked).await?,
                _ => break,
            }
        }
        by_permission(cx, node, access).await?;
        // Who changes it says so himself.
        return if access == share::ACCESS_READ { ahead::wait_for_writers(cx, node, Need::Look).await } else { Ok(()) };
    }
    if by_open(cx, node, &stateid, access)?.is_none() {
        by_permission(cx, node, access).await?;
    }
    // Beside an open nobody writes to himself, but at another node, or where he was when he began.
    ahead::wait_for_writers(cx, node, if access == share::ACCESS_READ { Need::Look } else { Need::Change }).await
}

pub(crate) async fn by_permission(cx: &Context<'_>, node: &FileNode, access: u32) -> Result<(), Status> {
    let may = node.access(cx.caller).await?;
    let wanted = if access == share::ACCESS_READ { may.read || may.execute } else { may.write };
    // The owner's own descriptor may be older than the mode it has now.
    if wanted || node.attributes(cx.caller).await?.uid == cx.uid(node) { Ok(()) } else { Err(Status::Access) }
}
