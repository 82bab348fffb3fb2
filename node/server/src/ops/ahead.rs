//! What clients write without asking: whoever else is told of such a file is told of that too, or has it sent first
//! (RFC 8881 §10.4.3).
//!
//! Owns: what a holder's changes look like to others, and waiting for them. Never does: ask for delegations back
//! ([`super::recalls`] does).

use std::{sync::Arc, time::Instant};

use forebay_proto::{
    cluster,
    nfs4::{
        Attr, Attributes, Bitmap, NfsTime, Status,
        callback::{CallbackOp, CallbackReply, CbGetAttrArgs},
    },
};
use forebay_vfs::{
    Credentials, FileAttributes, FileKind, ObjectId, SourceError, Time, keeping::Keepers, volume::Looked,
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

/// Of a change that only the holder has: far from what the source will tell of it.
const STRIDE: u64 = 0x9e37_79b9_7f4a_7c15;

/// Whether a client of this node may have changes of a file that nobody else knows.
pub fn is_written_here(cx: &Context<'_>, file: FileKey) -> bool {
    writer_here(cx, file).is_some()
}

fn writer_here(cx: &Context<'_>, file: FileKey) -> Option<Delegated> {
    let files = &cx.server.files;
    if files.are_written_ahead() { files.of(file).written_by_another(file, caller(cx)) } else { None }
}

/// The same of any client, as far as this node knows that without asking.
pub fn is_written(cx: &Context<'_>, node: &FileNode) -> bool {
    let is_written = |(keepers, file): (&Arc<dyn Keepers>, cluster::FileKey)| keepers.is_written(file, by(cx));
    is_written_here(cx, node.key()) || elsewhere(cx, node).is_some_and(is_written)
}

/// Who knows whether a client of another node writes a file, and what he calls it; `None`: none does.
fn elsewhere<'a>(cx: &Context<'a>, node: &FileNode) -> Option<(&'a Arc<dyn Keepers>, cluster::FileKey)> {
    let keepers = cx.server.keepers().filter(|keepers| keepers.are_written() && node.kind() == FileKind::Regular)?;
    // While a client of this node has a delegation of it, whichever, none of another's writes it.
    let key = node.key();
    let is_here = cx.server.files.are_delegated() && cx.server.files.of(key).is_known_of(key);
    if is_here { None } else { Some((keepers, node.volume().shared_key(&*node.file)?)) }
}

fn by(cx: &Context<'_>) -> Option<u64> {
    caller(cx).map(|client| client.0)
}

/// Before anybody is told of a file: what clients of other nodes have written there is at the source. What that has told
/// since the moment returned is right.
pub async fn sent(cx: &Context<'_>, node: &FileNode) -> Result<Instant, Status> {
    match elsewhere(cx, node) {
        Some((keepers, file)) => match are_sent(cx, keepers, vec![file]).await {
            true => Ok(Instant::now()),
            false => Err(Status::Delay),
        },
        None => Ok(cx.began),
    }
}

/// As [`Keepers::sent`], which goes on by itself if the caller is to move.
async fn are_sent(cx: &Context<'_>, keepers: &Arc<dyn Keepers>, files: Vec<cluster::FileKey>) -> bool {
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

/// What a user may do with a file, if that is known; with its attributes if they came along, and no client may have newer ones.
pub(super) fn look_now(
    cx: &Context<'_>,
    node: &FileNode,
    user: &Credentials,
) -> Option<Result<Box<Looked>, SourceError>> {
    // Before the look: its client may send all and return the file right after it.
    let may_be_written = cx.server.files.are_written_ahead() || elsewhere(cx, node).is_some();
    let looked = node.volume().look_now(user, &*node.file)?;
    Some(
        looked.map(|Looked { may, attributes }| {
            Box::new(Looked { may, attributes: attributes.filter(|_| !may_be_written) })
        }),
    )
}

/// Attributes of a file, if they are known.
pub fn attributes_known(cx: &Context<'_>, node: &FileNode) -> Option<Result<FileAttributes, SourceError>> {
    match elsewhere(cx, node) {
        _ if is_written_here(cx, node.key()) => None,
        Some((keepers, file)) if keepers.is_written(file, by(cx)) => None,
        // What the source has just said may lack something.
        Some(_) => node.attributes_now(),
        None => node.attributes_known(cx.began),
    }
}

/// Attributes of a file, as whoever writes it has them.
pub async fn attributes(cx: &Context<'_>, node: &FileNode) -> Result<FileAttributes, Status> {
    match writer_here(cx, node.key()) {
        Some(holder) => as_holder_has_them(cx, node, holder).await,
        None => node.attributes_in_call(cx.caller, sent(cx, node).await?).await,
    }
}

/// The keys of files in a listing that may be another than their sources say; empty where nobody writes by himself.
#[derive(Default)]
pub struct Listed(Vec<cluster::FileKey>);

impl Listed {
    /// One of them, unless clients of other nodes write none anyway.
    pub fn add(&mut self, cx: &Context<'_>, directory: &FileNode, id: &ObjectId, kind: FileKind) {
        if kind == FileKind::Regular && cx.server.keepers().is_some_and(|keepers| keepers.are_written()) {
            self.0.extend(directory.volume().shared_key_of(id));
        }
    }

    /// Has clients send what they have written there. Whether there was any, so that all is to be listed again.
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

/// Somebody reads a file, or writes it: what others have written is sent first.
pub async fn wait_for_writers(cx: &Context<'_>, node: &FileNode, need: Need) -> Result<(), Status> {
    if is_written_here(cx, node.key()) {
        make_way(cx, &[node.key()], need).await?;
    }
    sent(cx, node).await.map(drop)
}

/// What a holder says of its file (RFC 8881 §10.4.3); `None`: nothing.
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

/// A file as its holder has it.
struct Held {
    change: u64,
    size: u64,
    accessed: Option<Time>,
    modified: Option<Time>,
}

/// Attributes for somebody else while a holder may have changes that only it knows: it is asked, and if it says nothing, for the delegation.
async fn as_holder_has_them(cx: &Context<'_>, node: &FileNode, holder: Delegated) -> Result<FileAttributes, Status> {
    let Some(Held { change, size, accessed, modified }) = ask(cx, node, &holder).await? else {
        // It may take the file to another node meanwhile.
        wait_for_writers(cx, node, Need::Look).await?;
        return node.attributes(cx.caller).await;
    };
    // Only now: Linux does not tell of changes that it has sent.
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

/// A time that a client told, if it is one.
fn time(told: NfsTime) -> Option<Time> {
    let NfsTime { seconds, nanoseconds } = told;
    (nanoseconds < 1_000_000_000).then_some(Time { seconds, nanoseconds })
}
