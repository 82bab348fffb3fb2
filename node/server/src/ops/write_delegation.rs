//! Makes the dirty data of a write delegation visible to other clients (RFC 8881 §10.4.3).
//!
//! GETATTR gets the holder's attributes with CB_GETATTR if the holder is a client of this node. Any other access waits
//! until the delegation has been recalled ([`super::recalls`]) and its data flushed.

use std::{sync::Arc, time::Instant};

use forebay_proto::{
    cluster,
    nfs4::{
        Attr, Attributes, Bitmap, NfsTime, Status,
        callback::{CallbackOp, CallbackReply, CbGetAttrArgs},
    },
};
use forebay_vfs::{
    Credentials, FileAttributes, FileKind, ObjectId, SourceError, Time, delegation::DelegationRegistry,
    volume::AccessAndAttributes,
};

use super::{
    Context,
    recalls::{blocks_migration, caller, handle, recall_conflicting},
    wall_clock,
};
use crate::{
    files::{Delegations, ExportObject, attributes::DELEGATED},
    state::{
        StateKey,
        files::{DelegationInfo, Need},
    },
};

/// The step for synthesized change attributes, large so that they differ from the source's later values.
const STRIDE: u64 = 0x9e37_79b9_7f4a_7c15;

/// Whether another client of this node has a write delegation of the file.
pub fn has_local_writer(cx: &Context<'_>, file: StateKey) -> bool {
    local_writer(cx, || file).is_some()
}

fn local_writer(cx: &Context<'_>, key: impl FnOnce() -> StateKey) -> Option<DelegationInfo> {
    let file = cx.server.files.has_write_delegations().then(key)?;
    cx.server.files.of(file).other_writer(file, caller(cx))
}

/// Whether another client of any node has a write delegation of the file, according to this node's records.
pub fn has_writer(cx: &Context<'_>, node: &ExportObject) -> bool {
    let is_delegated =
        |(registry, file): (&Arc<dyn DelegationRegistry>, cluster::FileKey)| registry.is_written(file, caller_id(cx));
    local_writer(cx, || node.key()).is_some()
        || misses_writers(cx, node, node.kind())
        || registry_key(cx, node).is_some_and(is_delegated)
}

/// Whether a file of this kind in the export of `node` may have a write delegation that this node has not learnt of.
/// The other nodes grant one without waiting for a node whose lease has expired.
fn misses_writers(cx: &Context<'_>, node: &ExportObject, kind: FileKind) -> bool {
    kind == FileKind::Regular && cx.server.delegation_mode(&node.export) == Delegations::On && !cx.server.may_mutate()
}

/// Returns the registry and the file's key in it, or `None` if no client of another node can have a write delegation.
fn registry_key<'a>(
    cx: &Context<'a>,
    node: &ExportObject,
) -> Option<(&'a Arc<dyn DelegationRegistry>, cluster::FileKey)> {
    let registry = cx
        .server
        .delegation_registry()
        .filter(|registry| registry.are_written() && node.kind() == FileKind::Regular)?;
    // Any registered delegation at this node excludes a write delegation at another.
    let key = node.key();
    let is_local = cx.server.files.has_delegations() && cx.server.files.of(key).is_registered(key);
    if is_local { None } else { Some((registry, node.volume().shared_key(&*node.file)?)) }
}

fn caller_id(cx: &Context<'_>) -> Option<u64> {
    caller(cx).map(|client| client.0)
}

/// Flushes the file's write delegations at other nodes. Attributes requested since the returned time are current.
pub async fn flush(cx: &Context<'_>, node: &ExportObject) -> Result<Instant, Status> {
    if misses_writers(cx, node, node.kind()) {
        return Err(Status::Delay);
    }
    match registry_key(cx, node) {
        Some((registry, file)) => match flush_files(cx, registry, vec![file]).await {
            true => Ok(Instant::now()),
            false => Err(Status::Delay),
        },
        None => Ok(cx.began),
    }
}

/// Like [`DelegationRegistry::sent`], but continues in the background and returns `false` if the caller is migrating.
async fn flush_files(cx: &Context<'_>, registry: &Arc<dyn DelegationRegistry>, files: Vec<cluster::FileKey>) -> bool {
    let (registry, caller) = (registry.clone(), caller_id(cx));
    let mut flushed = Box::pin(async move { registry.sent(&files, caller).await });
    tokio::select! {
        biased;
        flushed = &mut flushed => flushed,
        () = blocks_migration(cx) => {
            tokio::spawn(flushed);
            false
        }
    }
}

/// Returns the user's cached access rights. The attributes are included unless a client may have newer ones.
pub(super) fn access_now(
    cx: &Context<'_>,
    node: &ExportObject,
    user: &Credentials,
) -> Option<Result<Box<AccessAndAttributes>, SourceError>> {
    // Check first, because the holder may flush and return its delegation right after the cache is read.
    let may_be_written = cx.server.files.has_write_delegations() || registry_key(cx, node).is_some();
    if misses_writers(cx, node, node.kind()) {
        return None;
    }
    let result = node.volume().look_now(user, &*node.file)?;
    Some(result.map(|AccessAndAttributes { may: rights, attributes }| {
        Box::new(AccessAndAttributes { may: rights, attributes: attributes.filter(|_| !may_be_written) })
    }))
}

/// Returns a file's attributes if that needs no waiting.
pub fn attributes_cached(cx: &Context<'_>, node: &ExportObject) -> Option<Result<FileAttributes, SourceError>> {
    match registry_key(cx, node) {
        _ if local_writer(cx, || node.key()).is_some() || misses_writers(cx, node, node.kind()) => None,
        Some((registry, file)) if registry.is_written(file, caller_id(cx)) => None,
        // Require valid cached attributes. Those just fetched from the source may lack a holder's dirty data.
        Some(_) => node.attributes_now(),
        None => node.attributes_cached(cx.began),
    }
}

/// Returns a file's attributes, including the changes of a write delegation's holder.
pub async fn attributes(cx: &Context<'_>, node: &ExportObject) -> Result<FileAttributes, Status> {
    match local_writer(cx, || node.key()) {
        Some(holder) => attributes_from_holder(cx, node, holder).await,
        None => node.attributes_in_call(cx.caller, flush(cx, node).await?).await,
    }
}

/// The files of a listing that may have dirty data at other nodes' clients. Empty if write delegations are not in use.
#[derive(Default)]
pub struct ListedFiles {
    files: Vec<cluster::FileKey>,
    misses_writers: bool,
}

impl ListedFiles {
    /// Adds a regular file, if write delegations are in use in the cluster.
    pub fn add(&mut self, cx: &Context<'_>, directory: &ExportObject, id: &ObjectId, kind: FileKind) {
        self.misses_writers |= misses_writers(cx, directory, kind);
        if kind == FileKind::Regular && cx.server.delegation_registry().is_some_and(|registry| registry.are_written()) {
            self.files.extend(directory.volume().shared_key_of(id));
        }
    }

    /// Flushes the files' write delegations. Returns whether there were any, in which case the listing must be
    /// repeated.
    pub async fn flush(self, cx: &Context<'_>) -> Result<bool, Status> {
        if self.misses_writers {
            return Err(Status::Delay);
        }
        let Some(registry) = cx.server.delegation_registry().filter(|_| !self.files.is_empty()) else {
            return Ok(false);
        };
        let written = registry.were_written(&self.files, caller_id(cx)).await;
        if written.is_empty() || flush_files(cx, registry, written.clone()).await {
            Ok(!written.is_empty())
        } else {
            Err(Status::Delay)
        }
    }
}

/// Flushes other clients' write delegations before a read or write.
pub async fn wait_for_writers(cx: &Context<'_>, node: &ExportObject, need: Need) -> Result<(), Status> {
    if local_writer(cx, || node.key()).is_some() {
        recall_conflicting(cx, &[node.key()], need).await?;
    }
    flush(cx, node).await.map(drop)
}

/// Sends CB_GETATTR to the holder (RFC 8881 §10.4.3). Returns `None` if there is no usable reply.
async fn cb_getattr(
    cx: &Context<'_>,
    node: &ExportObject,
    holder: &DelegationInfo,
) -> Result<Option<HolderAttributes>, Status> {
    let Some(session) = cx.server.sessions.with_back_channel(holder.client) else { return Ok(None) };
    let attributes = Bitmap::of(&[Attr::Change, Attr::Size]);
    let attributes = if holder.keeps_times { attributes.union_const(DELEGATED) } else { attributes };
    let args = CbGetAttrArgs { handle: handle(cx.server, node.clone()).await?, attributes };
    let reply = match session.callback_result(CallbackOp::GetAttr(args)).await {
        Some(CallbackReply::GetAttr(Ok(reply))) => Attributes::from_fattr(&reply).ok(),
        _ => None,
    };
    let delegated_time = |stamp: Option<NfsTime>| stamp.filter(|_| holder.keeps_times).and_then(time);
    Ok(reply.and_then(|reply| {
        let (accessed, modified) = (delegated_time(reply.time_deleg_access), delegated_time(reply.time_deleg_modify));
        Some(HolderAttributes { change: reply.change?, size: reply.size?, accessed, modified })
    }))
}

/// A file's attributes according to the holder of its write delegation.
struct HolderAttributes {
    change: u64,
    size: u64,
    accessed: Option<Time>,
    modified: Option<Time>,
}

/// Returns the attributes of a file that another client has a write delegation of. If CB_GETATTR fails, the delegation
/// is recalled.
async fn attributes_from_holder(
    cx: &Context<'_>,
    node: &ExportObject,
    holder: DelegationInfo,
) -> Result<FileAttributes, Status> {
    let Some(HolderAttributes { change, size, accessed, modified }) = cb_getattr(cx, node, &holder).await? else {
        // This also covers a holder that migrates to another node meanwhile.
        wait_for_writers(cx, node, Need::Look).await?;
        return node.attributes(cx.caller).await;
    };
    // Fetch these after CB_GETATTR, because Linux does not report changes that it has already flushed.
    let attrs = node.attributes(cx.caller).await?;
    let accessed = accessed.unwrap_or(attrs.accessed);
    if change == holder.change {
        return Ok(FileAttributes { accessed, modified: modified.unwrap_or(attrs.modified), ..attrs });
    }
    let (key, now) = (node.key(), wall_clock());
    let offset = cx.server.files.of(key).next_change_offset(key, &holder.stateid);
    let change = attrs.change.wrapping_add(offset.wrapping_mul(STRIDE));
    Ok(FileAttributes { change, size, accessed, modified: modified.unwrap_or(now), changed: now, ..attrs })
}

/// Converts a client's timestamp, if it is valid.
fn time(stamp: NfsTime) -> Option<Time> {
    let NfsTime { seconds, nanoseconds } = stamp;
    (nanoseconds < 1_000_000_000).then_some(Time { seconds, nanoseconds })
}
