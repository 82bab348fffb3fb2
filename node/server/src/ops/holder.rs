//! Mutations by the holder of a write delegation, which must not hide a change at the source.

use std::sync::Arc;

use super::{
    Context,
    recalls::{caller, is_unchanged, recall_changed},
};
use crate::{files::FileNode, server::Server, state::files::Delegated};

/// How the file's state just before a mutation is obtained.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PreOp {
    /// The source's reply has it: WRITE, SETATTR and the like.
    InReply,
    /// It takes a request of its own: LINK, REMOVE and RENAME.
    Separate,
}

/// A mutation by the holder is in progress until this is dropped.
#[derive(Debug)]
pub(crate) struct HolderMutation<'a> {
    server: &'a Arc<Server>,
    held: Delegated,
}

fn pause(server: &Server, held: &Delegated) -> Option<u64> {
    let key = held.node.key();
    server.files.of(key).write_watch(key, &held.stateid)?.pause()
}

/// Begins a mutation of a file. `None`: the caller holds no write delegation of it.
pub(crate) async fn begin<'a>(cx: &Context<'a>, node: &FileNode, pre_op: PreOp) -> Option<HolderMutation<'a>> {
    let server = cx.server;
    if !server.files.are_written_ahead() {
        return None;
    }
    let key = node.key();
    let held = server.files.of(key).written_by_another(key, None);
    let held = held.filter(|held| Some(held.client) == caller(cx))?;
    if let pause @ Some(_) = pause(server, &held) {
        let before = match pre_op {
            PreOp::InReply => node.volume().last_attributes(&*node.file),
            PreOp::Separate => node.volume().attributes_at_source(&held.user, &node.file).await.ok(),
        };
        // A finding from before the delegation was granted is not about this burst.
        node.volume().take_out_of_band_change(&*node.file);
        if before.is_some_and(|before| !is_unchanged(server, &held, pause, &before)) {
            recall_changed(server, key);
        }
    }
    let is_held = server.files.of(key).write_watch(key, &held.stateid).map(|watch| watch.begin_mutation()).is_some();
    is_held.then(|| HolderMutation { server, held })
}

impl Drop for HolderMutation<'_> {
    fn drop(&mut self) {
        let (server, held) = (self.server, &self.held);
        let (key, volume, file) = (held.node.key(), held.node.volume(), &held.node.file);
        if server.files.of(key).write_watch(key, &held.stateid).is_none_or(|watch| !watch.end_mutation()) {
            return;
        }
        let pause = pause(server, held);
        if volume.take_out_of_band_change(&**file) {
            recall_changed(server, key);
        } else if let Some(after) = volume.last_attributes(&**file) {
            is_unchanged(server, held, pause, &after);
        } else {
            let (server, held) = (server.clone(), held.clone());
            tokio::spawn(async move {
                if let Ok(after) = held.node.volume().attributes_at_source(&held.user, &held.node.file).await
                    && !is_unchanged(&server, &held, pause, &after)
                {
                    recall_changed(&server, key);
                }
            });
        }
    }
}
