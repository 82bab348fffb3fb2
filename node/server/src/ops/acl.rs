//! Reads and sets ACLs for clients of both protocols, and translates where the volume uses the other model.
use forebay_proto::nfs4::{
    Status,
    acl::{AclEntry, kind},
};
use forebay_vfs::{
    FileKind,
    acl::{Acl, AclModel, PosixAcls, translate},
    volume::Use,
};

use super::{Context, break_delegation, sync_mutated, visits};
use crate::files::ExportObject;

async fn stored(cx: &Context<'_>, node: &ExportObject) -> Result<Acl, Status> {
    node.volume().determine_acl_model().await?.ok_or(Status::NotSupp)?;
    Ok(node.volume().acl(&cx.credentials(node), &node.file, visits::inquiry(cx, node)).await?)
}

async fn store(cx: &Context<'_>, node: &ExportObject, acl: &Acl) -> Result<(), Status> {
    node.export.writable()?;
    let _guard = break_delegation::begin(cx, node).await?;
    node.volume().set_acl(&cx.credentials(node), &node.file, acl).await?;
    sync_mutated(cx, [node]).await
}

/// Whether the caller is certain to be allowed to set the ACL. For anyone else the source decides.
async fn may_set(cx: &Context<'_>, node: &ExportObject) -> Result<bool, Status> {
    let (uid, owner) = (cx.uid(node), node.attributes(cx.caller).await?.uid);
    // A source that squashes root gives its new files to another owner.
    Ok(uid == owner || uid == 0 || owner == forebay_vfs::UNKNOWN_ID)
}

fn is_directory(node: &ExportObject) -> bool {
    node.kind() == FileKind::Directory
}

/// NOTSUPP if the volume has no ACLs.
pub(crate) async fn get_nfs4(cx: &Context<'_>, node: &ExportObject) -> Result<Vec<AclEntry>, Status> {
    match stored(cx, node).await? {
        Acl::Nfs4(entries) => Ok(entries),
        Acl::Posix(acls) => Ok(translate::to_nfs4(&acls, is_directory(node))),
    }
}

/// NOTSUPP if the volume has no ACLs.
pub(crate) async fn get_posix(cx: &Context<'_>, node: &ExportObject) -> Result<PosixAcls, Status> {
    match stored(cx, node).await? {
        Acl::Nfs4(entries) => Ok(translate::to_displayed_posix(&entries, is_directory(node))),
        Acl::Posix(acls) => Ok(acls),
    }
}

/// Converts a client's NFSv4 ACL to the volume's model. ATTRNOTSUPP if the volume cannot enforce it.
pub(super) async fn from_nfs4(
    cx: &Context<'_>,
    node: &ExportObject,
    mut entries: Vec<AclEntry>,
) -> Result<Acl, Status> {
    let model = node.volume().determine_acl_model().await?.ok_or(Status::AttrNotSupp)?;
    cx.server.id_map().map_entries(&mut entries, forebay_idmap::Sender::Client).await;
    if model == AclModel::Nfs4 {
        return Ok(Acl::Nfs4(entries));
    }
    let is_unmapped = |entry: &AclEntry| entry.who.is_account_name();
    if entries.iter().any(|entry| entry.kind <= kind::DENY && is_unmapped(entry)) {
        return Err(Status::BadOwner);
    }
    translate::to_stored_posix(&entries, is_directory(node)).map(Acl::Posix).ok_or_else(|| {
        tracing::info!(
            export = node.export.name,
            "refusing an NFSv4 ACL: the source has POSIX ACLs, which cannot enforce all of its entries"
        );
        Status::AttrNotSupp
    })
}

pub(super) async fn set_nfs4(cx: &Context<'_>, node: &ExportObject, acl: &Acl) -> Result<(), Status> {
    store(cx, node, acl).await.map_err(|status| if status == Status::NotSupp { Status::AttrNotSupp } else { status })
}

/// Replaces an object's POSIX ACLs by what `update` makes of the current ones. INVAL if it returns `None`.
pub(crate) async fn update_posix(
    cx: &Context<'_>,
    node: &ExportObject,
    update: impl FnOnce(PosixAcls) -> Option<PosixAcls>,
) -> Result<(), Status> {
    let checked = |current| match update(current).ok_or(Status::Inval)? {
        acls if acls.default.is_some() && !is_directory(node) => Err(Status::Access),
        acls => Ok(acls),
    };
    node.volume().determine_acl_model().await?.ok_or(Status::NotSupp)?;
    // An update of a cached ACL would undo another machine's change.
    let acl = match node.volume().acl(&cx.credentials(node), &node.file, cx.call(Use::Exact)).await? {
        Acl::Posix(current) => Acl::Posix(checked(current)?),
        Acl::Nfs4(current) => {
            let displayed = translate::to_displayed_posix(&current, is_directory(node));
            let acls = checked(displayed.clone())?;
            // Linux sends each new file the ACL that it has inherited. Storing that would fold the mask into the entries,
            // where the source keeps them apart so that a later chmod can raise it.
            if translate::have_same_effect(&acls, &displayed, is_directory(node)) && may_set(cx, node).await? {
                return node.export.writable();
            }
            let acl = Acl::Nfs4(translate::to_stored_nfs4(&acls, &current, is_directory(node)).ok_or(Status::Perm)?);
            if displayed.default.is_some() && acls.default.is_none() {
                return remove_default(cx, node, &acl).await;
            }
            acl
        }
    };
    store(cx, node, &acl).await
}

/// Stores an NFSv4 ACL that has no inheritable entries. Linux's server accepts it, and keeps the default ACL.
async fn remove_default(cx: &Context<'_>, node: &ExportObject, acl: &Acl) -> Result<(), Status> {
    store(cx, node, acl).await?;
    match node.volume().acl(&cx.credentials(node), &node.file, Use::Exact.now()).await? {
        Acl::Nfs4(entries) if translate::to_displayed_posix(&entries, true).default.is_some() => {
            tracing::warn!(
                export = node.export.name,
                "the source cannot remove a default ACL over NFSv4; run `setfacl -k` at the file server, or use an nfs3:// source"
            );
            // `setfacl` ignores NOTSUPP here.
            Err(Status::Perm)
        }
        _ => Ok(()),
    }
}
