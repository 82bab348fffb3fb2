//! Helpers for all procedures: filehandle resolution and post-operation attributes.

use forebay_proto::{
    nfs3::{self, Failed, Fattr, FileHandle, FileType, WccAttr, WccData},
    nfs4::{ChangeInfo, NfsTime, Status},
    xdr::Opaque,
};
use forebay_vfs::{
    FileAttributes, SourceError, Time,
    volume::{Use, caching::Stateless},
};

use super::convert;
use crate::{
    files::{ExportObject, Node, attributes},
    ops::{
        Context,
        admission::{self, Demand},
        stateless::nfs3_sender,
    },
    state::provisional_ctimes::Holder,
};

/// The object of a handle, which becomes the current one.
pub async fn resolve(cx: &mut Context<'_>, handle: &FileHandle) -> Result<Node, Status> {
    resolve_for(cx, handle, Demand::Read).await
}

/// As [`resolve`], for a call with another demand than to read.
pub(super) async fn resolve_for(cx: &mut Context<'_>, handle: &FileHandle, demand: Demand) -> Result<Node, Status> {
    let node = cx.server.namespace.resolve_for_client(handle.as_bytes(), cx.caller).await?;
    check_export(cx, &node)?;
    cx.set_current(node.clone());
    if let Node::File(file) = &node {
        cx.observe_object(file);
    }
    admission::admit(cx, demand).await?;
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
            let source = file.attributes_for(cx.caller, cx.call(Use::Attributes)).await?;
            attributes::of_file(namespace, file, (&source, None), &convert::FATTR_OF_OBJECT, lease)?
        }
    };
    Ok(convert::fattr(&attrs))
}

/// The caller and the object, if that is a directory for which it may have a provisional ctime.
fn holder(cx: &Context<'_>, &Fattr { kind, fsid, fileid, .. }: &Fattr) -> Option<Holder> {
    (kind == FileType::Directory && nfs3_sender(cx) == Stateless::Nfs3).then_some((cx.caller.address, fsid, fileid))
}

/// The provisional form of the object's ctime, if the caller has received one.
fn provisional_ctime(cx: &Context<'_>, attributes: &Fattr) -> Option<nfs3::NfsTime> {
    cx.server.provisional_ctimes.sent(holder(cx, attributes)?, attributes.changed)
}

/// Whether `ctime` is the object's, or its provisional form.
pub(super) fn has_ctime(cx: &Context<'_>, attributes: &Fattr, ctime: nfs3::NfsTime) -> bool {
    ctime == attributes.changed || Some(ctime) == provisional_ctime(cx, attributes)
}

/// As [`attributes_of`], for a reply. See [`revalidated`].
pub(super) async fn revalidated_attributes(cx: &Context<'_>, node: &Node) -> Result<Fattr, Status> {
    Ok(revalidated(cx, attributes_of(cx, node).await?))
}

/// Attributes as they are sent. The client revalidates the object with them, which may end a provisional ctime.
pub(super) fn revalidated(cx: &Context<'_>, attributes: Fattr) -> Fattr {
    let Some(holder) = holder(cx, &attributes) else { return attributes };
    Fattr { changed: cx.server.provisional_ctimes.revalidate(holder, attributes.changed, cx.began), ..attributes }
}

/// Returns optional post-operation attributes, if that needs no waiting and would not end a provisional ctime.
pub fn cached_attributes(cx: &Context<'_>, node: &Node) -> Option<Fattr> {
    converted(cx, node, |file| file.attributes_now(cx.call(Use::Attributes)))
        .filter(|it| provisional_ctime(cx, it).is_none())
}

/// As [`cached_attributes`], for a directory that was listed after `cookie`.
pub(super) fn listed_attributes(cx: &Context<'_>, node: &Node, cookie: u64) -> Option<Fattr> {
    if cookie == 0
        && let Some(attributes) = converted(cx, node, |_| last_attributes(node).map(Ok))
        && let Some(holder) = holder(cx, &attributes)
    {
        cx.server.provisional_ctimes.on_listing(holder, attributes.changed);
    }
    cached_attributes(cx, node)
}

fn wire(time: Time) -> nfs3::NfsTime {
    convert::time(Some(NfsTime { seconds: time.seconds, nanoseconds: time.nanoseconds }))
}

/// As [`cached_attributes`], for a READ. They describe its data, and are as fresh.
pub(super) fn data_attributes(cx: &Context<'_>, node: &Node) -> Option<Fattr> {
    converted(cx, node, |file| file.attributes_now(cx.call(Use::Data)))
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
    WccData { before: None, after: revalidated_attributes(cx, node).await.ok() }
}

/// A directory that is about to be mutated.
pub(super) struct Before {
    pub(super) node: Node,
    attributes: Option<FileAttributes>,
}

fn last_attributes(node: &Node) -> Option<FileAttributes> {
    let Node::File(node) = node else { return None };
    node.volume().last_attributes(&*node.file)
}

impl Before {
    pub(super) fn new(node: Node) -> Self {
        Self { attributes: last_attributes(&node), node }
    }

    /// Returns the WCC data after the mutation, which has failed if there is no `change`. With pre-operation attributes,
    /// the client keeps the names that it has cached.
    pub(super) async fn wcc(&self, cx: &Context<'_>, change: Option<ChangeInfo>) -> WccData {
        let after = attributes_of(cx, &self.node).await.ok();
        let adjacent = change.zip(after).and_then(|(change, after)| self.adjacent(cx, change, after));
        adjacent.unwrap_or_else(|| WccData { before: None, after: after.map(|it| revalidated(cx, it)) })
    }

    /// The WCC data, if the source has shown no other change between the attributes before and `after`.
    fn adjacent(&self, cx: &Context<'_>, change: ChangeInfo, after: Fattr) -> Option<WccData> {
        let (before, now) = (self.attributes.as_ref()?, last_attributes(&self.node)?);
        let (changes, mut ctimes) = ((before.change, now.change), [before.changed, now.changed].map(wire));
        if after.changed != ctimes[1] {
            return None;
        }
        // Change info that is atomic only until the cache says otherwise has other values than the source's.
        if !change.atomic || (change.before, change.after) != changes {
            let Node::File(node) = &self.node else { return None };
            let last = node.volume().as_cache()?.last_mutation(&*node.file)?;
            let holder = holder(cx, &after).filter(|_| last == changes && change.before != change.after)?;
            ctimes = cx.server.provisional_ctimes.around(holder, ctimes, cx.began)?;
        }
        let before = WccAttr { size: before.size, modified: wire(before.modified), changed: ctimes[0] };
        Some(WccData { before: Some(before), after: Some(Fattr { changed: ctimes[1], ..after }) })
    }
}

/// Builds a failed result.
pub fn failed<F>(status: Status, body: F) -> Failed<F> {
    Failed { status: convert::status(status), told: body }
}
