//! Recalls conflicting delegations ([`super::recalls`]) before a mutation of a file or of names, and blocks new ones
//! until it ends (RFC 8881 §10.4.5).

use forebay_proto::nfs4::{ClientId, Stateid, Status};
use forebay_vfs::FileKind;

use super::{
    Context, ahead,
    holder::{self, HolderMutation, PreOp},
    recalls::{caller, make_way},
};
use crate::{
    files::{Delegations, Export, FileNode},
    server::Server,
    state::{FileKey, files::Need},
};

/// Guard for a mutation of a directory, or of a file without an open. No delegation is granted until it is dropped.
#[derive(Debug)]
pub struct Change<'a> {
    server: &'a Server,
    file: FileKey,
    by: Option<ClientId>,
    by_holder: Option<HolderMutation<'a>>,
}

impl Drop for Change<'_> {
    fn drop(&mut self) {
        self.server.files.of(self.file).end_change(self.file, self.by);
    }
}

/// Whether the export's files may have or get delegations. Some may remain just after they were disabled.
fn may_be_delegated(cx: &Context<'_>, export: &Export) -> bool {
    cx.server.files.are_delegated() || cx.server.delegates(export) != Delegations::Off
}

/// Begins a mutation, and waits until no other client has a delegation of the object.
pub async fn change<'a>(cx: &Context<'a>, node: &FileNode) -> Result<Option<Change<'a>>, Status> {
    if !matches!(node.kind(), FileKind::Regular | FileKind::Directory) || !may_be_delegated(cx, &node.export) {
        return Ok(None);
    }
    // Clients keep using delegations from before a server restart until they notice it.
    let is_alone = cx.server.keepers().is_none();
    if is_alone && cx.server.in_grace() && cx.server.delegates(&node.export) != Delegations::Off {
        // GRACE is not a valid status for every operation.
        return Err(Status::Delay);
    }
    let (file, by) = (node.key(), caller(cx));
    cx.server.files.of(file).begin_change(file, by);
    let mut change = Change { server: cx.server, file, by, by_holder: None };
    make_way(cx, &[file], Need::Change).await?;
    ahead::sent(cx, node).await?;
    change.by_holder = holder::begin(cx, node, PreOp::Separate).await;
    Ok(Some(change))
}

/// Like [`change`], but only for a special stateid. An open for writing already excludes other clients' delegations.
pub async fn change_without_open<'a>(
    cx: &Context<'a>,
    node: &FileNode,
    stateid: &Stateid,
) -> Result<Option<Change<'a>>, Status> {
    match cx.stateid(stateid)? {
        Stateid::ANONYMOUS | Stateid::READ_BYPASS => change(cx, node).await,
        _ => Ok(None),
    }
}

/// Like [`change`], for a directory that gets a new name. Nothing is recalled if the name exists.
pub async fn new_name<'a>(cx: &Context<'a>, directory: &FileNode, name: &[u8]) -> Result<Option<Change<'a>>, Status> {
    let key = directory.key();
    let is_held = cx.server.files.are_delegated() && cx.server.files.of(key).is_delegated_to_another(key, caller(cx));
    if is_held && directory.lookup(cx.caller, name).await.is_ok() {
        return Ok(None);
    }
    change(cx, directory).await
}

/// Like [`change`], for the object that a name resolves to.
pub async fn change_name<'a>(
    cx: &Context<'a>,
    directory: &FileNode,
    name: &[u8],
) -> Result<Option<Change<'a>>, Status> {
    if !may_be_delegated(cx, &directory.export) {
        return Ok(None);
    }
    match directory.lookup(cx.caller, name).await {
        Ok(file) => change(cx, &FileNode { file, ..directory.clone() }).await,
        // The mutation itself will report the error.
        Err(_) => Ok(None),
    }
}

/// In a cluster, recalls a file's delegations at all nodes and starts a cooldown, before a lock or a share reservation.
/// Returns `false` if the client has to retry.
pub async fn clear_elsewhere(cx: &Context<'_>, node: &FileNode) -> bool {
    let Some(keepers) = cx.server.keepers().filter(|_| may_be_delegated(cx, &node.export)) else { return true };
    match node.volume().shared_key(&*node.file) {
        Some(file) => keepers.clear(file).await,
        None => true,
    }
}
