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
    recalls::{caller, handle, holds_up_move, make_way},
    wall,
};
use crate::{
    files::{FileNode, attributes::DELEGATED},
    state::{
        FileKey,
        files::{Delegated, Need},
    },
};

/// The step for synthesized change attributes, large so that they differ from the source's later values.
const STRIDE: u64 = 0x9e37_79b9_7f4a_7c15;

/// Whether another client of this node has a write delegation of the file.
pub fn is_written_here(cx: &Context<'_>, file: FileKey) -> bool {
    writer_here(cx, file).is_some()
}

fn writer_here(cx: &Context<'_>, file: FileKey) -> Option<Delegated> {
    let files = &cx.server.files;
    if files.are_written_ahead() { files.of(file).written_by_another(file, caller(cx)) } else { None }
}

/// Whether another client of any node has a write delegation of the file, according to this node's records.
pub fn is_written(cx: &Context<'_>, node: &FileNode) -> bool {
    let is_written =
        |(keepers, file): (&Arc<dyn DelegationRegistry>, cluster::FileKey)| keepers.is_written(file, by(cx));
    is_written_here(cx, node.key()) || elsewhere(cx, node).is_some_and(is_written)
}

/// Returns the registry and the file's key in it, or `None` if no client of another node can have a write delegation.
fn elsewhere<'a>(cx: &Context<'a>, node: &FileNode) -> Option<(&'a Arc<dyn DelegationRegistry>, cluster::FileKey)> {
    let keepers = cx.server.keepers().filter(|keepers| keepers.are_written() && node.kind() == FileKind::Regular)?;
    // Any registered delegation at this node excludes a write delegation at another.
    let key = node.key();
    let is_here = cx.server.files.are_delegated() && cx.server.files.of(key).is_known_of(key);
    if is_here { None } else { Some((keepers, node.volume().shared_key(&*node.file)?)) }
}

fn by(cx: &Context<'_>) -> Option<u64> {
    caller(cx).map(|client| client.0)
}

/// Flushes the file's write delegations at other nodes. Attributes requested since the returned time are current.
pub async fn sent(cx: &Context<'_>, node: &FileNode) -> Result<Instant, Status> {
    match elsewhere(cx, node) {
        Some((keepers, file)) => match are_sent(cx, keepers, vec![file]).await {
            true => Ok(Instant::now()),
            false => Err(Status::Delay),
        },
        None => Ok(cx.began),
    }
}

/// Like [`DelegationRegistry::sent`], but continues in the background and returns `false` if the caller is migrating.
async fn are_sent(cx: &Context<'_>, keepers: &Arc<dyn DelegationRegistry>, files: Vec<cluster::FileKey>) -> bool {
    let (keepers, by) = (keepers.clone(), by(cx));
    let mut sent = Box::pin(async move { keepers.sent(&files, by).await });
    tokio::select! {
        biased;
        sent = &mut sent => sent,
        () = holds_up_move(cx) => {
            tokio::spawn(sent);
            false
        }
    }
}

/// Returns the user's cached access rights. The attributes are included unless a client may have newer ones.
pub(super) fn look_now(
    cx: &Context<'_>,
    node: &FileNode,
    user: &Credentials,
) -> Option<Result<Box<AccessAndAttributes>, SourceError>> {
    // Check first, because the holder may flush and return its delegation right after the cache is read.
    let may_be_written = cx.server.files.are_written_ahead() || elsewhere(cx, node).is_some();
    let looked = node.volume().look_now(user, &*node.file)?;
    Some(looked.map(|AccessAndAttributes { may, attributes }| {
        Box::new(AccessAndAttributes { may, attributes: attributes.filter(|_| !may_be_written) })
    }))
}

/// Returns a file's attributes if that needs no waiting.
pub fn attributes_known(cx: &Context<'_>, node: &FileNode) -> Option<Result<FileAttributes, SourceError>> {
    match elsewhere(cx, node) {
        _ if is_written_here(cx, node.key()) => None,
        Some((keepers, file)) if keepers.is_written(file, by(cx)) => None,
        // Require valid cached attributes. Those just fetched from the source may lack a holder's dirty data.
        Some(_) => node.attributes_now(),
        None => node.attributes_known(cx.began),
    }
}

/// Returns a file's attributes, including the changes of a write delegation's holder.
pub async fn attributes(cx: &Context<'_>, node: &FileNode) -> Result<FileAttributes, Status> {
    match writer_here(cx, node.key()) {
        Some(holder) => as_holder_has_them(cx, node, holder).await,
        None => node.attributes_in_call(cx.caller, sent(cx, node).await?).await,
    }
}

/// The files of a listing that may have dirty data at other nodes' clients. Empty if write delegations are not in use.
#[derive(Default)]
pub struct Listed(Vec<cluster::FileKey>);

impl Listed {
    /// Adds a regular file, if write delegations are in use in the cluster.
    pub fn add(&mut self, cx: &Context<'_>, directory: &FileNode, id: &ObjectId, kind: FileKind) {
        if kind == FileKind::Regular && cx.server.keepers().is_some_and(|keepers| keepers.are_written()) {
            self.0.extend(directory.volume().shared_key_of(id));
        }
    }

    /// Flushes the files' write delegations. Returns whether there were any, in which case the listing must be
    /// repeated.
    pub async fn are_sent(self, cx: &Context<'_>) -> Result<bool, Status> {
        let Some(keepers) = cx.server.keepers().filter(|_| !self.0.is_empty()) else { return Ok(false) };
        let written = keepers.were_written(&self.0, by(cx)).await;
        if written.is_empty() || are_sent(cx, keepers, written.clone()).await {
            Ok(!written.is_empty())
        } else {
            Err(Status::Delay)
        }
    }
}

/// Flushes other clients' write delegations before a read or write.
pub async fn wait_for_writers(cx: &Context<'_>, node: &FileNode, need: Need) -> Result<(), Status> {
    if is_written_here(cx, node.key()) {
        make_way(cx, &[node.key()], need).await?;
    }
    sent(cx, node).await.map(drop)
}

/// Sends CB_GETATTR to the holder (RFC 8881 §10.4.3). Returns `None` if there is no usable reply.
async fn ask(cx: &Context<'_>, node: &FileNode, holder: &Delegated) -> Result<Option<Held>, Status> {
    let Some(session) = cx.server.sessions.to_call(holder.client) else { return Ok(None) };
    let attributes = Bitmap::of(&[Attr::Change, Attr::Size]);
    let attributes = if holder.keeps_times { attributes.union_const(DELEGATED) } else { attributes };
    let asked = CbGetAttrArgs { handle: handle(cx.server, node.clone()).await?, attributes };
    let answer = match session.question(CallbackOp::GetAttr(asked)).await {
        Some(CallbackReply::GetAttr(Ok(answer))) => Attributes::from_fattr(&answer).ok(),
        _ => None,
    };
    let kept = |told: Option<NfsTime>| told.filter(|_| holder.keeps_times).and_then(time);
    Ok(answer.and_then(|answer| {
        let (accessed, modified) = (kept(answer.time_deleg_access), kept(answer.time_deleg_modify));
        Some(Held { change: answer.change?, size: answer.size?, accessed, modified })
    }))
}

/// A file's attributes according to the holder of its write delegation.
struct Held {
    change: u64,
    size: u64,
    accessed: Option<Time>,
    modified: Option<Time>,
}

/// Returns the attributes of a file that another client has a write delegation of. If CB_GETATTR fails, the delegation
/// is recalled.
async fn as_holder_has_them(cx: &Context<'_>, node: &FileNode, holder: Delegated) -> Result<FileAttributes, Status> {
    let Some(Held { change, size, accessed, modified }) = ask(cx, node, &holder).await? else {
        // This also covers a holder that migrates to another node meanwhile.
        wait_for_writers(cx, node, Need::Look).await?;
        return node.attributes(cx.caller).await;
    };
    // Fetch these after CB_GETATTR, because Linux does not report changes that it has already flushed.
    let told = node.attributes(cx.caller).await?;
    let accessed = accessed.unwrap_or(told.accessed);
    if change == holder.change {
        return Ok(FileAttributes { accessed, modified: modified.unwrap_or(told.modified), ..told });
    }
    let (key, now) = (node.key(), wall());
    let times = cx.server.files.of(key).tells_ahead(key, &holder.stateid);
    let change = told.change.wrapping_add(times.wrapping_mul(STRIDE));
    Ok(FileAttributes { change, size, accessed, modified: modified.unwrap_or(now), changed: now, ..told })
}

/// Converts a client's timestamp, if it is valid.
fn time(told: NfsTime) -> Option<Time> {
    let NfsTime { seconds, nanoseconds } = told;
    (nanoseconds < 1_000_000_000).then_some(Time { seconds, nanoseconds })
}
