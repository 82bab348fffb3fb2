//! MOUNT (RFC 1813 §5): resolves an export's path to its root filehandle.

use std::time::Instant;

use forebay_proto::{
    nfs3::{
        Chain, FileHandle, Outcome,
        mount::{Call, DirPath, ExportNode, MountOk, Reply},
    },
    nfs4::{Status, ops::lookup::LookupArgs},
    rpc::AuthFlavor,
    xdr::{List, Opaque},
};
use forebay_vfs::FileKind;

use super::{
    RETRY_DELAY, RETRY_TIMEOUT,
    object::{check_export, failed, handle},
};
use crate::{
    files::Node,
    ops::{self, Context},
};

pub async fn run(cx: &mut Context<'_>, call: Call) -> Reply {
    match call {
        Call::Null(()) => Reply::Null(()),
        Call::Mnt(path) => Reply::Mnt(mount(cx, &path).await),
        // Mounts are not tracked, since a client that crashes never unmounts.
        Call::Dump(()) => Reply::Dump(Chain::default()),
        Call::Umnt(_) => Reply::Umnt(()),
        Call::UmntAll(()) => Reply::UmntAll(()),
        Call::Export(()) => Reply::Export(Chain(exports(cx))),
    }
}

async fn mount(cx: &mut Context<'_>, path: &DirPath) -> Outcome<MountOk, ()> {
    let (client, path_text) = (cx.caller.address, String::from_utf8_lossy(path).into_owned());
    let found = find_with_retries(cx, path).await;
    match &found {
        Ok(_) => {
            tracing::info!(%client, path = %path_text, "NFSv3 mount; there is no lock manager, so mount with `nolock`")
        }
        Err(status) => tracing::warn!(%client, path = %path_text, why = status.name(), "NFSv3 mount refused"),
    }
    let root = found.map_err(|status| failed(status, ()))?;
    let flavors = List::new(vec![AuthFlavor::SYS.0, AuthFlavor::NONE.0]).ok_or(failed(Status::ServerFault, ()))?;
    Ok(MountOk { root, flavors })
}

/// Retries [`find`] on DELAY, for which MOUNT has no status. After [`RETRY_TIMEOUT`] the result is an I/O error.
async fn find_with_retries(cx: &mut Context<'_>, path: &[u8]) -> Result<FileHandle, Status> {
    let began = cx.began;
    loop {
        match find(cx, path).await {
            Err(Status::Delay) if began.elapsed() > RETRY_TIMEOUT => return Err(Status::Io),
            Err(Status::Delay) => tokio::time::sleep(RETRY_DELAY).await,
            found => return found,
        }
        cx.began = Instant::now();
    }
}

/// Maximum number of symbolic links in a mount path, as in Linux.
const LINKS_MAX: usize = 40;

/// Resolves a mount path. Symbolic links are followed, and absolute ones start at the root of the namespace.
async fn find(cx: &mut Context<'_>, path: &[u8]) -> Result<FileHandle, Status> {
    let root = cx.server.namespace.root(cx.caller).await?;
    cx.set_current(root.clone());
    let (mut remaining, mut links) = (Vec::new(), 0);
    push_components(&mut remaining, path);
    while let Some(name) = remaining.pop() {
        let directory = cx.current()?.clone();
        match &name[..] {
            b".." => {
                // `..` at the root stays at the root.
                if let Err(status) = ops::lookup::parent(cx).await
                    && status != Status::NoEnt
                {
                    return Err(status);
                }
                continue;
            }
            _ => ops::lookup::run(cx, &LookupArgs { name: Opaque::new(name).ok_or(Status::NameTooLong)? }).await?,
        }
        if matches!(cx.current()?, Node::File(found) if found.kind() == FileKind::Symlink) {
            links += 1;
            let target = ops::readlink::run(cx).await?.target;
            if links > LINKS_MAX {
                return Err(Status::Inval);
            }
            cx.set_current(if target.starts_with(b"/") { root.clone() } else { directory });
            push_components(&mut remaining, &target);
        }
    }
    let node = cx.current()?;
    check_export(node)?;
    match node {
        Node::File(file) if file.kind() != FileKind::Directory => Err(Status::NotDir),
        node => handle(cx, node).await,
    }
}

/// Pushes the components of a path onto the stack `remaining`, so that the first is popped next.
fn push_components(remaining: &mut Vec<Vec<u8>>, path: &[u8]) {
    let parts = path.split(|byte| *byte == b'/').filter(|part| !part.is_empty() && *part != b".");
    remaining.extend(parts.rev().map(<[u8]>::to_vec));
}

/// Lists the exports that this client may mount, each with its allowed networks.
fn exports(cx: &Context<'_>) -> Vec<ExportNode> {
    let tree = cx.server.namespace.tree();
    let allowed = tree.exports().iter().filter(|export| export.options.serves_nfs3() && export.allows(cx.caller));
    let node = |name: &String, groups: Vec<String>| {
        let groups = groups.into_iter().filter_map(Opaque::new).collect();
        Some(ExportNode { path: Opaque::new(name.clone())?, groups: Chain(groups) })
    };
    let networks = |export: &crate::files::Export| export.options.clients.iter().map(ToString::to_string).collect();
    allowed.filter_map(|export| node(&export.name, networks(export))).collect()
}
