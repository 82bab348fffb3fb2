//! Procedures that change nothing (RFC 1813 §3.3.1 to §3.3.6, §3.3.18 to §3.3.20).

use std::sync::Arc;

use forebay_proto::{
    limits::{IO_MAX, PAYLOAD_MAX},
    nfs3::{
        AccessArgs, AccessOk, DirOpArgs, Fattr, FileHandle, FsInfoOk, FsStatOk, LookupOk, NfsTime, Outcome, PathConfOk,
        ReadArgs, ReadLinkOk, ReadOk,
    },
    nfs4::{Attr, Attributes, Bitmap, Stateid, Status, ops as four},
    xdr::Opaque,
};
use forebay_vfs::volume::caching::Stateless;

use super::object::{
    attributes_of, cached_attributes, check_export, data_attributes, failed, handle, resolve, resolve_for,
    revalidated_attributes,
};
use crate::{
    files::{ExportObject, ExportOptions, Node, Squash, attributes, names::NAME_MAX},
    ops::{
        self, Context,
        admission::{self, Demand},
    },
};

/// FSINFO: links, symbolic links, the same PATHCONF everywhere, times can be set (RFC 1813 §3.3.19).
const PROPERTIES: u32 = 0x01 | 0x02 | 0x08 | 0x10;
/// The preferred size of a READDIR.
const DIRECTORY_PREFERRED: u32 = 64 << 10;
/// The preferred multiple for read and write sizes: a page.
const MULTIPLE: u32 = 4096;

pub async fn getattr(cx: &mut Context<'_>, file: &FileHandle) -> Outcome<Fattr, ()> {
    let attrs = async {
        let node = resolve_for(cx, file, Demand::Open).await?;
        if let Node::File(file) = &node {
            ops::stateless::open_by_getattr(cx, file, ops::stateless::nfs3_sender(cx)).await?;
            ops::visits::on_ask(cx, file);
        }
        revalidated_attributes(cx, &node).await
    };
    attrs.await.map_err(|status| failed(status, ()))
}

/// NFSv3 has no OPEN. A client opens a file with GETATTR, ACCESS or LOOKUP, so close-to-open consistency depends on the
/// attributes in those replies.
async fn revalidate(cx: &Context<'_>, node: &Node) -> Result<(), Status> {
    let Node::File(node) = node else { return Ok(()) };
    ops::stateless::open(cx, node, ops::stateless::nfs3_sender(cx)).await
}

/// LOOKUP of an ordinary name; the object becomes the current one.
async fn lookup_to_open(cx: &mut Context<'_>, args: &four::lookup::LookupArgs) -> Result<(), Status> {
    let directory = cx.current()?.clone();
    ops::lookup::run(cx, args).await?;
    match revalidate(cx, cx.current()?).await {
        Ok(()) if !matches!(cx.current()?, Node::File(found) if !found.file.has_names()) => Ok(()),
        // The file was replaced at the source. Revalidation has dropped its dentry.
        Ok(()) | Err(Status::Stale) => {
            cx.set_current(directory);
            ops::lookup::run(cx, args).await?;
            revalidate(cx, cx.current()?).await
        }
        Err(status) => Err(status),
    }
}

pub async fn lookup(cx: &mut Context<'_>, args: &DirOpArgs) -> Outcome<LookupOk, Option<Fattr>> {
    let directory = resolve_for(cx, &args.directory, Demand::Open).await.map_err(|status| failed(status, None))?;
    let found = find(cx, &args.name).await;
    let dir_attrs = cached_attributes(cx, &directory);
    let (file, attributes) = found.map_err(|status| failed(status, dir_attrs))?;
    Ok(LookupOk { file, attributes, directory: dir_attrs })
}

async fn find(
    cx: &mut Context<'_>,
    name: &Opaque<{ forebay_proto::limits::COMPONENT_MAX }>,
) -> Result<(FileHandle, Option<Fattr>), Status> {
    match &**name {
        b"." => {}
        // The root of a mount is its own parent.
        b".." if is_mount_root(cx.current()?) => {}
        b".." => ops::lookup::parent(cx).await?,
        _ => lookup_to_open(cx, &four::lookup::LookupArgs { name: name.clone() }).await?,
    }
    admission::catch_up(cx, Demand::Open).await?;
    let found = cx.current()?;
    check_export(cx, found)?;
    Ok((handle(cx, found).await?, revalidated_attributes(cx, found).await.ok()))
}

fn is_mount_root(node: &Node) -> bool {
    match node {
        Node::File(node) => node.file.is_root(),
        Node::Pseudo(directory) => directory.parent.is_none(),
    }
}

pub async fn access(cx: &mut Context<'_>, args: &AccessArgs) -> Outcome<AccessOk, Option<Fattr>> {
    let node = resolve(cx, &args.file).await.map_err(|status| failed(status, None))?;
    if let Node::File(file) = &node {
        // The rights decide how fresh the attributes must be, and one call to the source returns both.
        file.access_for(cx.caller, ops::visits::inquiry(cx, file)).await.map_err(|status| failed(status, None))?;
        // Another cache takes these attributes for an open's check.
        if ops::stateless::nfs3_sender(cx) == Stateless::Cache {
            Box::pin(ops::stateless::open_by_getattr(cx, file, Stateless::Cache))
                .await
                .map_err(|status| failed(status, None))?;
        }
    }
    revalidate(cx, &node).await.map_err(|status| failed(status, None))?;
    cx.is_accompanying = true;
    // Both versions use the same bits. Mask out those that NFSv3 lacks.
    let access = args.access & 0x3f;
    let rights = ops::access::run(cx, &four::access::AccessArgs { access }).await;
    let attributes = cached_attributes(cx, &node);
    let rights = rights.map_err(|status| failed(status, attributes))?;
    Ok(AccessOk { attributes, access: rights.access })
}

pub async fn read_link(cx: &mut Context<'_>, link: &FileHandle) -> Outcome<ReadLinkOk, Option<Fattr>> {
    let node = resolve(cx, link).await.map_err(|status| failed(status, None))?;
    let read = ops::readlink::run(cx).await;
    let attributes = cached_attributes(cx, &node);
    let read = read.map_err(|status| failed(status, attributes))?;
    Ok(ReadLinkOk { attributes, target: read.target })
}

/// Serves a READ as a pNFS data server. The filehandle is a read capability, so no permission is checked.
async fn read_as_data_server(cx: &Context<'_>, node: ExportObject, args: &ReadArgs) -> Result<ReadOk, Status> {
    if !node.export.options.security.accepts_sys() {
        return Err(Status::Access);
    }
    cx.check_port(&node.export)?;
    // The layout told the client to read as the file's owner, who may be root, so do not squash.
    let options = ExportOptions { squash: Squash::None, ..node.export.options.clone() };
    let node = ExportObject { export: Arc::new(node.export.with_options(options)), ..node };
    ops::visits::on_read_by_layout(cx, &node);
    let request = four::read::ReadArgs { stateid: Stateid::ANONYMOUS, offset: args.offset, count: args.count };
    let ops::read::ReadData { data, eof } = ops::read::read_authorized(cx, ops::regular(&node)?, &request).await?;
    cx.server.metrics.straight_bytes.increment(data.len() as u64);
    cx.server.metrics.read_bytes.increment(data.len() as u64);
    Ok(ReadOk { attributes: None, count: data.len() as u32, eof, data: Opaque::new(data).ok_or(Status::ServerFault)? })
}

pub async fn read(cx: &mut Context<'_>, args: &ReadArgs) -> Outcome<ReadOk, Option<Fattr>> {
    if let Some(node) = cx.server.namespace.resolve_capability(args.file.as_bytes(), cx.caller).await {
        let read = match node {
            Ok(node) => {
                cx.observe_object(&node);
                read_as_data_server(cx, node, args).await
            }
            Err(status) => Err(status),
        };
        return read.map_err(|status| failed(status, None));
    }
    let node = resolve(cx, &args.file).await.map_err(|status| failed(status, None))?;
    if ops::stateless::nfs3_sender(cx) == Stateless::Cache {
        Box::pin(revalidate(cx, &node)).await.map_err(|status| failed(status, None))?;
    }
    let request = four::read::ReadArgs { stateid: Stateid::ANONYMOUS, offset: args.offset, count: args.count };
    // The client keeps the data until the ctime changes, which a second write within that second would not do.
    let read = match &node {
        Node::File(file) if file.volume().as_cache().is_some_and(|cache| cache.may_hide_write(&*file.file)) => {
            Box::pin(ops::read::run_at_source(cx, &request)).await
        }
        _ => ops::read::run(cx, &request).await,
    };
    let attributes = data_attributes(cx, &node);
    let four::read::ReadOk { eof, data } = read.map_err(|status| failed(status, attributes))?;
    // Linux sizes the buffers of a mount by its first READ reply. If that had no attributes, a later one with attributes
    // fails with EIO.
    let attributes = match attributes {
        Some(attributes) => Some(attributes),
        None => Some(Box::pin(attributes_of(cx, &node)).await.map_err(|status| failed(status, None))?),
    };
    cx.server.metrics.read_bytes.increment(data.len() as u64);
    Ok(ReadOk { attributes, count: data.len() as u32, eof, data })
}

/// Returns the file system attributes in `mask`.
async fn of_file_system(cx: &Context<'_>, node: &Node, mask: Bitmap) -> Result<Attributes, Status> {
    attributes::of_node(&cx.server.namespace, node, &mask, cx.server.lease_seconds(), cx.caller).await
}

pub(crate) async fn fs_stat(cx: &mut Context<'_>, root: &FileHandle) -> Outcome<FsStatOk, Option<Fattr>> {
    const SPACE: Bitmap = Bitmap::of(&[
        Attr::SpaceTotal,
        Attr::SpaceFree,
        Attr::SpaceAvail,
        Attr::FilesTotal,
        Attr::FilesFree,
        Attr::FilesAvail,
    ]);
    let node = resolve(cx, root).await.map_err(|status| failed(status, None))?;
    let attrs = of_file_system(cx, &node, SPACE).await;
    let attributes = cached_attributes(cx, &node);
    let attrs = attrs.map_err(|status| failed(status, attributes))?;
    Ok(FsStatOk {
        attributes,
        total_bytes: attrs.space_total.unwrap_or_default(),
        free_bytes: attrs.space_free.unwrap_or_default(),
        available_bytes: attrs.space_avail.unwrap_or_default(),
        total_files: attrs.files_total.unwrap_or_default(),
        free_files: attrs.files_free.unwrap_or_default(),
        available_files: attrs.files_avail.unwrap_or_default(),
        steady: 0,
    })
}

pub(crate) async fn fs_info(cx: &mut Context<'_>, root: &FileHandle) -> Outcome<FsInfoOk, Option<Fattr>> {
    let node = resolve(cx, root).await.map_err(|status| failed(status, None))?;
    Ok(FsInfoOk {
        attributes: cached_attributes(cx, &node),
        read_max: PAYLOAD_MAX,
        read_preferred: IO_MAX,
        read_multiple: MULTIPLE,
        write_max: PAYLOAD_MAX,
        write_preferred: IO_MAX,
        write_multiple: MULTIPLE,
        directory_preferred: DIRECTORY_PREFERRED,
        size_max: i64::MAX.cast_unsigned(),
        time_delta: NfsTime { seconds: 0, nanoseconds: 1 },
        properties: PROPERTIES,
    })
}

pub(crate) async fn path_conf(cx: &mut Context<'_>, file: &FileHandle) -> Outcome<PathConfOk, Option<Fattr>> {
    let node = resolve(cx, file).await.map_err(|status| failed(status, None))?;
    let attrs = of_file_system(cx, &node, Bitmap::of(&[Attr::MaxLink, Attr::MaxName])).await;
    let attributes = cached_attributes(cx, &node);
    let attrs = attrs.map_err(|status| failed(status, attributes))?;
    Ok(PathConfOk {
        attributes,
        link_max: attrs.max_link.unwrap_or(1),
        name_max: attrs.max_name.unwrap_or(NAME_MAX as u32),
        no_truncation: true,
        chown_restricted: true,
        case_insensitive: false,
        case_preserving: true,
    })
}
