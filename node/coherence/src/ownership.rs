//! The ring as the coherence state machines see it.

use std::{collections::BTreeSet, sync::Arc};

use forebay_meta::state::{FileKey, NodeId};

/// Maps a file to its file owner.
pub type OwnerFn = Arc<dyn Fn(FileKey) -> Option<NodeId> + Send + Sync>;

/// One epoch of the ring: its members and the file owners.
#[derive(Clone)]
pub struct Ownership {
    pub epoch: u64,
    pub members: BTreeSet<NodeId>,
    pub placement: OwnerFn,
}

impl std::fmt::Debug for Ownership {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Ring").field("epoch", &self.epoch).field("members", &self.members).finish_non_exhaustive()
    }
}
