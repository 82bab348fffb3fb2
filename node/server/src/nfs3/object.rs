//! Helpers for all procedures: filehandle resolution and post-operation attributes.

use forebay_proto::{
    nfs3::{Failed, Fattr, FileHandle, WccData},
    nfs4::Status,
    xdr::Opaque,
};

use super::words;
use crate::{
    files::{Node, attributes},
    ops::{Context, admission, ahead},
};

/// The object of a handle, which becomes the current one.
pub async fn enter(cx: &mut Context<'_>, handle: &FileHandle) -> Result<Node, Status> {
    enter_as(cx, handle, false).await
}

/// As [`enter`]. `is_mutation`: the call waits through an outage of the source.
pub async fn enter_as(cx: &mut Context<'_>, handle: &FileHandle, is_mutation: bool) -> Result<Node, Status> {
    let node = cx.server.namespace.resolve(handle.as_bytes(), cx.caller).await?;
    may_be_used(&node)?;
    cx.set_current(node.clone());
    admission::admit(cx, is_mutation).await?;
    Ok(node)
}

/// Fails with ACCES for an export that is not served over NFSv3.
pub fn may_be_used(node: &Node) -> Result<(), Status> {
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
    let told = match node {
        Node::Pseudo(directory) => attributes::of_pseudo(namespace, directory, &words::FATTR, lease)?,
        Node::File(file) => {
            let told = ahead::attributes(cx, file).await?;
            attributes::of_file(namespace, file, (&told, None), &words::FATTR, lease)?
        }
    };
    Ok(words::fattr(&told))
}

/// Returns optional post-operation attributes, if that needs no waiting.
pub fn known_of(cx: &Context<'_>, node: &Node) -> Option<Fattr> {
    let (namespace, lease) = (&cx.server.namespace, cx.server.lease_seconds());
    let told = match node {
        Node::Pseudo(directory) => attributes::of_pseudo(namespace, directory, &words::FATTR, lease),
        Node::File(file) => {
            let told = ahead::attributes_known(cx, file)?.ok()?;
            attributes::of_file(namespace, file, (&told, None), &words::FATTR, lease)
        }
    };
    told.ok().as_ref().map(words::fattr)
}

/// Returns the WCC data after a mutation. It has no pre-operation attributes, because atomicity cannot be guaranteed.
pub async fn wcc(cx: &Context<'_>, node: &Node) -> WccData {
    WccData { before: None, after: attributes_of(cx, node).await.ok() }
}

/// Builds a failed result.
pub fn failed<F>(status: Status, told: F) -> Failed<F> {
    Failed { status: words::status(status), told }
}
