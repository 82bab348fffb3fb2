//! The names of earlier releases. Each module is re-exported where its items were.

use crate::{CachedOptions, CachedSource};

impl CachedSource {
    #[doc(hidden)]
    #[deprecated(note = "use `reconfigure`")]
    pub fn reshape(&self, options: CachedOptions) {
        self.reconfigure(options);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `invalidate_metadata`")]
    pub fn forget_all(&self) {
        self.invalidate_metadata();
    }
}

pub mod root {
    #[deprecated(note = "use `PeerFetch`")]
    pub type FarChunk = crate::PeerFetch;
    #[deprecated(note = "use `ClusterContext`")]
    pub type Sharing = crate::ClusterContext;
    #[deprecated(note = "use `ChunkService`")]
    pub type SharedChunks = crate::ChunkService;
    #[deprecated(note = "use `SillyRename`")]
    pub type Hidden = crate::SillyRename;

    pub mod heirs {
        pub use crate::handoff::hand_off as leave;
        #[deprecated(note = "use `handoff::HandoffReceiver`")]
        pub type Heir = crate::handoff::HandoffReceiver;
    }

    pub mod shared {
        #[deprecated(note = "use `ClusterSource`")]
        pub type SharedSource = crate::ClusterSource;
    }
}

pub mod tally {
    pub use crate::manage::progress::{FAILURES_MAX, Failure, Totals};
    #[deprecated(note = "use `manage::progress::Progress`")]
    pub type Tally = crate::manage::progress::Progress;
}
