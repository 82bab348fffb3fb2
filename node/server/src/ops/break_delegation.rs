//! Recalls conflicting delegations ([`super::recalls`]) before a mutation of a file or of names, and blocks new ones
//! until it ends (RFC 8881 §10.4.5).

use forebay_proto::nfs4::{ClientId, Stateid, Status};
use forebay_vfs::FileKind;

use super::{
    Context,
    recalls::{caller, recall_conflicting},
};
use crate::{
    files::{Delegations, Export, ExportObject},
    server::Server,
    state::StateKey,
};

/// Guard for a mutation of a directory, or of a file without an open. No delegation is granted until it is dropped.
#[derive(Debug)]
pub struct MutationGuard<'a> {
    server: &'a Server,
    file: StateKey,
    client: Option<ClientId>,
}

impl Drop for MutationGuard<'_> {
    fn drop(&mut self) {
        self.server.files.of(self.file).end_change(self.file, self.client);
    }
}

/// Whether the export's files may have or get delegations. Some may remain just after they were disabled.
fn may_be_delegated(cx: &Context<'_>, export: &Export) -> bool {
    cx.server.files.has_delegations() || cx.server.delegation_mode(export) != Delegations::Off
}

/// Begins a mutation, and waits until no other client has a delegation of the object.
pub async fn begin<'a>(cx: &Context<'a>, node: &ExportObject) -> Result<Option<MutationGuard<'a>>, Status> {
    if !matches!(node.kind(), FileKind::Regular | FileKind::Directory) || !may_be_delegated(cx, &node.export) {
        return Ok(None);
    }
    // Clients keep using delegations from before a server restart until they notice it.
    let is_standalone = cx.server.delegation_registry().is_none();
    if is_standalone && cx.server.in_grace() && cx.server.delegation_mode(&node.export) != Delegations::Off {
        // GRACE is not a valid status for every operation.
        return Err(Status::Delay);
    }
    let (file, client) = (node.key(), caller(cx));
    cx.server.files.of(file).begin_change(file, client);
    let guard = MutationGuard { server: cx.server, file, client };
    recall_conflicting(cx, &[file]).await?;
    Ok(Some(guard))
}

/// Like [`begin`], but only for a special stateid. An open for writing already excludes other clients' delegations.
pub(crate) async fn begin_without_open<'a>(
    cx: &Context<'a>,
    node: &ExportObject,
    stateid: &Stateid,
) -> Result<Option<MutationGuard<'a>>, Status> {
    match cx.stateid(stateid)? {
        Stateid::ANONYMOUS | Stateid::READ_BYPASS => begin(cx, node).await,
        _ => Ok(None),
    }
}

/// Like [`begin`], for a directory that gets a new name. Nothing is recalled if the name exists.
pub(crate) async fn begin_create<'a>(
    cx: &Context<'a>,
    directory: &ExportObject,
    name: &[u8],
) -> Result<Option<MutationGuard<'a>>, Status> {
    let key = directory.key();
    let is_delegated =
        cx.server.files.has_delegations() && cx.server.files.of(key).is_delegated_to_another(key, caller(cx));
    if is_delegated && directory.lookup(cx.caller, name).await.is_ok() {
        return Ok(None);
    }
    begin(cx, directory).await
}

/// Like [`begin`], for the object that a name resolves to.
pub(crate) async fn begin_if_any<'a>(
    cx: &Context<'a>,
    node: Option<&ExportObject>,
) -> Result<Option<MutationGuard<'a>>, Status> {
    let Some(node) = node else { return Ok(None) };
    begin(cx, node).await
}

/// In a cluster, recalls a file's delegations at all nodes and starts a cooldown, before a lock or a share reservation.
/// Returns `false` if the client has to retry.
pub(crate) async fn recall_all(cx: &Context<'_>, node: &ExportObject) -> bool {
    let Some(registry) = cx.server.delegation_registry().filter(|_| may_be_delegated(cx, &node.export)) else {
        return true;
    };
    match node.volume().shared_key(&*node.file) {
        Some(file) => registry.clear(file).await,
        None => true,
    }
}
