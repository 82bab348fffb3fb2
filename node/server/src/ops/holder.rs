//! Mutations by the holder of a write delegation, which must not hide a change at the source.

use std::sync::Arc;

use forebay_vfs::volume::MaxAge;

use super::{
    Context,
    recalls::{caller, is_unchanged, recall_changed, recall_outdated},
};
use crate::{files::ExportObject, server::Server, state::files::DelegationInfo};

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
    info: DelegationInfo,
}

fn current_pause(server: &Server, info: &DelegationInfo) -> Option<u64> {
    let key = info.node.key();
    server.files.of(key).write_watch(key, &info.stateid)?.pause()
}

/// Begins a mutation of a file. `None`: the caller holds no write delegation of it.
pub(crate) async fn begin<'a>(cx: &Context<'a>, node: &ExportObject, pre_op: PreOp) -> Option<HolderMutation<'a>> {
    let server = cx.server;
    if !server.files.has_write_delegations() {
        return None;
    }
    let key = node.key();
    let info = server.files.of(key).other_writer(key, None);
    let info = info.filter(|info| Some(info.client) == caller(cx))?;
    if let pause @ Some(_) = current_pause(server, &info) {
        let before = match pre_op {
            PreOp::InReply => node.volume().cached_attributes(&*node.file, MaxAge::Unlimited).and_then(Result::ok),
            PreOp::Separate => node.volume().attributes_at_source(&info.user, &node.file).await.ok(),
        };
        // A finding from before the delegation was granted is not about this burst.
        node.volume().take_out_of_band_change(&*node.file);
        if before.is_some_and(|before| !is_unchanged(server, &info, pause, &before)) {
            recall_changed(server, key);
        }
    }
    let is_held = server.files.of(key).write_watch(key, &info.stateid).map(|watch| watch.begin_mutation()).is_some();
    is_held.then(|| HolderMutation { server, info })
}

impl Drop for HolderMutation<'_> {
    fn drop(&mut self) {
        let (server, info) = (self.server, &self.info);
        let (key, volume, file) = (info.node.key(), info.node.volume(), &info.node.file);
        if server.files.of(key).write_watch(key, &info.stateid).is_none_or(|watch| !watch.end_mutation()) {
            return;
        }
        let pause = current_pause(server, info);
        if volume.take_out_of_band_change(&**file) {
            recall_outdated(server, info);
        } else if let Some(Ok(after)) = volume.cached_attributes(&**file, MaxAge::Unlimited) {
            is_unchanged(server, info, pause, &after);
        } else {
            let (server, info) = (server.clone(), info.clone());
            tokio::spawn(async move {
                if let Ok(after) = info.node.volume().attributes_at_source(&info.user, &info.node.file).await
                    && !is_unchanged(&server, &info, pause, &after)
                {
                    recall_changed(&server, key);
                }
            });
        }
    }
}
