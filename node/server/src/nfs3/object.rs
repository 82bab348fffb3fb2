//! Helpers for all procedures: filehandle resolution and post-operation attributes.

use forebay_proto::{
    nfs3::{Failed, Fattr, FileHandle, WccData},
    nfs4::Status,
    xdr::Opaque,
};

use super::convert;
use crate::{
    files::{Node, attributes},
    ops::{Context, admission, write_delegation},
};

/// The object of a handle, which becomes the current one.
pub async fn resolve(cx: &mut Context<'_>, handle: &FileHandle) -> Result<Node, Status> {
    resolve_as(cx, handle, false).await
}

/// As [`resolve`]. `is_mutation`: the call waits through an outage of the source.
pub async fn resolve_as(cx: &mut Context<'_>, handle: &FileHandle, is_mutation: bool) -> Result<Node, Status> {
    let node = cx.server.namespace.resolve_for_client(handle.as_bytes(), cx.caller).await?;
    check_export(&node)?;
    cx.set_current(node.clone());
    admission::admit(cx, is_mutation).await?;
    Ok(node)
}

/// Fails with ACCES for an export that is not served over NFSv3.
pub fn check_export(node: &Node) -> Result<(), Status> {
    match node {
        Node::File(node) if !node.export.options.serves_nfs3() => Err(Status::Access),
        _ => Ok(()),
    }
}

/// Returns an object's filehandle, after waiting for its registration if necessary.
pub async fn handle(cx: &Context<'_>, node: &Node) -> Result<FileHandle, Status> {
    let handle = cx.server.namespace.handle(node)?;
    cx.server.namespace.node_registered(node).await?;
    Opaque::new(handle.into_bytes()).ok_or(Status::ServerFault)
}

/// Returns attributes that are as fresh as the export's policy requires.
pub async fn attributes_of(cx: &Context<'_>, node: &Node) -> Result<Fattr, Status> {
    let (namespace, lease) = (&cx.server.namespace, cx.server.lease_seconds());
    let attrs = match node {
        Node::Pseudo(directory) => attributes::of_pseudo(namespace, directory, &convert::FATTR, lease)?,
        Node::File(file) => {
            let source = write_delegation::attributes(cx, file).await?;
            attributes::of_file(namespace, file, (&source, None), &convert::FATTR, lease)?
        }
    };
    Ok(convert::fattr(&attrs))
}

/// Returns optional post-operation attributes, if that needs no waiting.
pub fn cached_attributes(cx: &Context<'_>, node: &Node) -> Option<Fattr> {
    let (namespace, lease) = (&cx.server.namespace, cx.server.lease_seconds());
    let attrs = match node {
        Node::Pseudo(directory) => attributes::of_pseudo(namespace, directory, &convert::FATTR, lease),
        Node::File(file) => {
            let source = write_delegation::attributes_cached(cx, file)?.ok()?;
            attributes::of_file(namespace, file, (&source, None), &convert::FATTR, lease)
        }
    };
    attrs.ok().as_ref().map(convert::fattr)
}

/// Returns the WCC data after a mutation. It has no pre-operation attributes, because atomicity cannot be guaranteed.
pub async fn wcc(cx: &Context<'_>, node: &Node) -> WccData {
    WccData { before: None, after: attributes_of(cx, node).await.ok() }
}

/// Builds a failed result.
pub fn failed<F>(status: Status, body: F) -> Failed<F> {
    Failed { status: convert::status(status), told: body }
}
