//! The names of earlier releases. Each module is re-exported where its items were.

use crate::state::{FileKey, Home, Locks, Piece, Pieces, Range, State, StateOwner};

impl State {
    #[doc(hidden)]
    #[deprecated(note = "use `is_alive`")]
    pub fn lives(&self, home: Home) -> bool {
        self.is_alive(home)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `awaits_restored_clients`")]
    pub fn awaits_strangers(&self) -> bool {
        self.awaits_restored_clients()
    }
}

impl Locks {
    #[doc(hidden)]
    #[deprecated(note = "use `deny_mode`")]
    pub fn denies(&self, file: FileKey, owner: &StateOwner) -> u8 {
        self.deny_mode(file, owner)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `previous_clientid`")]
    pub fn inherits(&self, clientid: u64) -> Option<u64> {
        self.previous_clientid(clientid)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `reclaimer`")]
    pub fn heir(&self, clientid: u64) -> Option<u64> {
        self.reclaimer(clientid)
    }
}

impl Pieces {
    #[doc(hidden)]
    #[deprecated(note = "use `first_conflict`")]
    pub fn in_the_way(&self, range: Range, exclusive: bool) -> Option<(u64, Piece)> {
        self.first_conflict(range, exclusive)
    }
}

#[cfg(feature = "replicated")]
mod replicated {
    use std::{io, path::Path, sync::Arc};

    use bytes::Bytes;
    use tokio::sync::mpsc;

    use crate::{
        MetadataStore, OpenError,
        backup::BackupMark,
        raft::{Core, Group, LogStats, LogStore},
        state::{Command, NodeId},
    };

    impl MetadataStore {
        #[doc(hidden)]
        #[deprecated(note = "use `backup_mark`")]
        pub fn copy_mark(&self) -> BackupMark {
            self.backup_mark()
        }

        #[doc(hidden)]
        #[deprecated(note = "use `backup`")]
        pub async fn copy(&self, omitted: &'static [&'static str]) -> io::Result<mpsc::Receiver<io::Result<Bytes>>> {
            self.backup(omitted).await
        }

        #[doc(hidden)]
        #[deprecated(note = "use `exists`")]
        pub fn is_there(directory: &Path) -> bool {
            Self::exists(directory)
        }

        #[doc(hidden)]
        #[deprecated(note = "use `bootstrap`")]
        pub async fn found(&self, id: NodeId, address: String, commands: Vec<Command>) -> Result<(), OpenError> {
            self.bootstrap(id, address, commands).await
        }
    }

    impl<C: Core> Group<C> {
        #[doc(hidden)]
        #[deprecated(note = "use `log_stats`")]
        pub fn log_figures(&self) -> Arc<LogStats> {
            self.log_stats()
        }
    }

    impl LogStore {
        #[doc(hidden)]
        #[deprecated(note = "use `stats`")]
        pub fn figures(&self) -> Arc<LogStats> {
            self.stats()
        }
    }
}

pub mod root {
    #[cfg(feature = "replicated")]
    pub mod copy {
        pub use crate::backup::restore as revive;
        #[deprecated(note = "use `backup::BackupMark`")]
        pub type CopyMark = crate::backup::BackupMark;
        #[deprecated(note = "use `backup::StoreRestoreError`")]
        pub type ReviveError = crate::backup::StoreRestoreError;
    }

    pub mod keeper {
        pub use crate::voters::*;
    }

    pub mod lost {
        pub use crate::node_expiry::*;
    }
}

pub mod state {
    pub use crate::state::is_backed_up as is_copied;
    #[deprecated(note = "use `state::RestoreMode`")]
    pub type Beginning = crate::state::RestoreMode;
    #[deprecated(note = "use `state::DecodeError`")]
    pub type NotEncoded = crate::state::DecodeError;
    #[deprecated(note = "use `state::InvalidBackup`")]
    pub type NotRevived = crate::state::InvalidBackup;
    #[deprecated(note = "use `state::Restore`")]
    pub type Revival = crate::state::Restore;
    #[deprecated(note = "use `state::RestoreSummary`")]
    pub type Revived = crate::state::RestoreSummary;
}

#[cfg(feature = "replicated")]
pub mod raft {
    pub use crate::raft::{Transport as Wire, bootstrap_position as begun_by};
    #[deprecated(note = "use `raft::Rpc`")]
    pub type Message = crate::raft::Rpc;
    #[deprecated(note = "use `raft::RpcReply`")]
    pub type Answer = crate::raft::RpcReply;
    #[deprecated(note = "use `raft::RequestOutcome`")]
    pub type Outcome = crate::raft::RequestOutcome;
    #[deprecated(note = "use `raft::LogStats`")]
    pub type LogFigures = crate::raft::LogStats;
    #[deprecated(note = "use `raft::TransportError`")]
    pub type WireError = crate::raft::TransportError;
}

#[cfg(feature = "replicated")]
pub mod in_process {
    pub use crate::raft::in_process::{FaultModel as Weather, NoFaults as Fair};
    #[deprecated(note = "use `raft::in_process::NodeTransport`")]
    pub type From = crate::raft::in_process::NodeTransport;
}
