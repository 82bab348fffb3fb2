//! Helpers for all procedures: filehandle resolution and post-operation attributes.

use forebay_proto::{
    nfs3::{Failed, Fattr, FileHandle, WccAttr, WccData},
    nfs4::{ChangeInfo, NfsTime, Status},
    xdr::Opaque,
};
use forebay_vfs::{FileAttributes, SourceError, Time, volume::MaxAge};

use super::convert;
use crate::{
    files::{ExportObject, Node, attributes},
    ops::{Context, admission, horizon},
};

/// The object of a handle, which becomes the current one.
pub async fn resolve(cx: &mut Context<'_>, handle: &FileHandle) -> Result<Node, Status> {
    resolve_for(cx, handle, false).await
}

/// As [`resolve`]. `is_open`: the call is a GETATTR or a LOOKUP.
pub(super) async fn resolve_for(cx: &mut Context<'_>, handle: &FileHandle, is_open: bool) -> Result<Node, Status> {
    let node = resolve_as(cx, handle, false).await?;
    catch_up(cx, is_open).await?;
    Ok(node)
}

/// Revalidates the current object if it predates the caller's last source lock.
pub(super) async fn catch_up(cx: &Context<'_>, is_open: bool) -> Result<(), Status> {
    let is_due = horizon::is_overdue(cx) && !(is_open && horizon::is_checked(cx));
    if is_due { Box::pin(horizon::revalidate(cx)).await } else { Ok(()) }
}

/// As [`resolve`]. `is_mutation`: the call waits through an outage of the source.
pub(crate) async fn resolve_as(cx: &mut Context<'_>, handle: &FileHandle, is_mutation: bool) -> Result<Node, Status> {
    let node = cx.server.namespace.resolve_for_client(handle.as_bytes(), cx.caller).await?;
    check_export(cx, &node)?;
    cx.set_current(node.clone());
    if let Node::File(file) = &node {
        cx.observe_object(file);
    }
    admission::admit(cx, is_mutation).await?;
    Ok(node)
}

/// Fails with ACCES for an export that is not served over NFSv3, and with PERM for one that refuses the caller's port.
pub(crate) fn check_export(cx: &Context<'_>, node: &Node) -> Result<(), Status> {
    match node {
        Node::File(node) if !node.export.options.serves_nfs3() => Err(Status::Access),
        Node::File(node) => cx.check_port(&node.export),
        Node::Pseudo(_) => Ok(()),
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
            let source = file.attributes_in_call(cx.caller, cx.began).await?;
            attributes::of_file(namespace, file, (&source, None), &convert::FATTR_OF_OBJECT, lease)?
        }
    };
    Ok(convert::fattr(&attrs))
}

/// Returns optional post-operation attributes, if that needs no waiting.
pub fn cached_attributes(cx: &Context<'_>, node: &Node) -> Option<Fattr> {
    converted(cx, node, |file| file.attributes_cached(cx.began))
}

/// As [`cached_attributes`], for a READ. They describe its data, and are as fresh.
pub(super) fn data_attributes(cx: &Context<'_>, node: &Node) -> Option<Fattr> {
    converted(cx, node, |file| file.data_attributes_now().or_else(|| file.attributes_cached(cx.began)))
}

fn converted(
    cx: &Context<'_>,
    node: &Node,
    cached: impl FnOnce(&ExportObject) -> Option<Result<FileAttributes, SourceError>>,
) -> Option<Fattr> {
    let (namespace, lease) = (&cx.server.namespace, cx.server.lease_seconds());
    let attrs = match node {
        Node::Pseudo(directory) => attributes::of_pseudo(namespace, directory, &convert::FATTR, lease),
        Node::File(file) => {
            let source = cached(file)?.ok()?;
            attributes::of_file(namespace, file, (&source, None), &convert::FATTR_OF_OBJECT, lease)
        }
    };
    attrs.ok().as_ref().map(convert::fattr)
}

/// Returns the WCC data after a mutation, without pre-operation attributes.
pub async fn wcc(cx: &Context<'_>, node: &Node) -> WccData {
    WccData { before: None, after: attributes_of(cx, node).await.ok() }
}

/// A directory that is about to be mutated.
pub(super) struct Before {
    node: Node,
    attributes: Option<FileAttributes>,
}

fn last_attributes(node: &Node) -> Option<FileAttributes> {
    let Node::File(node) = node else { return None };
    node.volume().cached_attributes(&*node.file, MaxAge::Unlimited)?.ok()
}

impl Before {
    pub(super) fn new(node: Node) -> Self {
        Self { attributes: last_attributes(&node), node }
    }

    /// Returns the WCC data after the mutation. It has pre-operation attributes if the source's change info proves that
    /// nothing else lies between them and the post-operation attributes. The client then keeps the names that it has cached.
    pub(super) async fn wcc(&self, cx: &Context<'_>, change: Option<ChangeInfo>) -> WccData {
        let after = attributes_of(cx, &self.node).await.ok();
        let wire = |time: Time| convert::time(Some(NfsTime { seconds: time.seconds, nanoseconds: time.nanoseconds }));
        let proven = || {
            let (change, before, now) = (change?, self.attributes.as_ref()?, last_attributes(&self.node)?);
            // These are the source's own values. Change info that is atomic only until the cache says otherwise has others,
            // and must not count, because no later ctime could tell this client.
            let is_adjacent = change.atomic && (before.change, now.change) == (change.before, change.after);
            let attributes =
                WccAttr { size: before.size, modified: wire(before.modified), changed: wire(before.changed) };
            (is_adjacent && after?.changed == wire(now.changed)).then_some(attributes)
        };
        WccData { before: proven(), after }
    }
}

/// Builds a failed result.
pub fn failed<F>(status: Status, body: F) -> Failed<F> {
    Failed { status: convert::status(status), told: body }
}
