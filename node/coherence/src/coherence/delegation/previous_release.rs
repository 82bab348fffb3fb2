//! The write delegations of release 0.3.0. A node starts to serve once its peers have none, and refuses to record new
//! ones. That leaves those of a client whose node has failed meanwhile, which peers of 0.3.0 ask about.

use std::time::Instant;

use forebay_meta::state::{FileKey, NodeId};
use futures_util::future::join_all;

use super::{
    messages::{Message, Response},
    table::RecordKey,
};
use crate::coherence::Coherence;

impl Coherence {
    /// Whether a peer has granted a write delegation, or has been told of one, since it started.
    pub async fn has_seen_write_delegations(&self, node: NodeId) -> bool {
        // This cursor is past the last record, so the response has only the flags.
        let message = Message::CatchUp { epoch: 0, after: Some(RecordKey::LAST) };
        matches!(self.send_with_retry(node, &message).await, Some(Response::Records { write_hint: true, .. }))
    }

    /// Those of the files that a client other than `requester` has a write delegation of.
    pub(super) fn write_delegated(&self, mut files: Vec<FileKey>, requester: Option<u64>) -> Vec<FileKey> {
        let table = self.registry.table.lock();
        files.retain(|file| table.delegations(*file).iter().any(|it| it.is_to_write && Some(it.client) != requester));
        files
    }

    /// Makes one attempt to recall those delegations, and returns their files. The peer asks until there are none.
    pub(super) async fn flush(&self, files: Vec<FileKey>, requester: Option<u64>) -> Vec<FileKey> {
        let files = self.write_delegated(files, requester);
        let recall =
            async |file: &FileKey| self.recall_delegations(*file, NodeId(0), &mut Vec::new(), Instant::now()).await;
        join_all(files.iter().map(recall)).await;
        files
    }
}
