//! A node's interface to the metadata store: proposals, reads and row lookups.
//!
//! The backend is either a Raft group or the memory of this process.

use std::{collections::BTreeMap, sync::Arc};

use parking_lot::Mutex;

use crate::{
    errors::{ProposeError, ReadError},
    state::{Changes, Command, Identity, LATEST_VERSION, Reply, State, Table},
};

/// The reason why a command was not applied, or why its outcome is unknown.
#[derive(Debug, thiserror::Error)]
pub enum MetadataError {
    #[error(transparent)]
    Propose(#[from] ProposeError),
    /// This node could not read the outcome.
    #[error(transparent)]
    Read(#[from] ReadError),
}

/// A handle to the metadata store. Clones share the same store.
#[derive(Clone)]
pub struct MetadataStore(pub(crate) Backend);

#[derive(Clone)]
pub(crate) enum Backend {
    /// Commands are on disk on a quorum of voters before [`MetadataStore::propose`] returns.
    #[cfg(feature = "replicated")]
    Replicated(crate::raft::Group<State>),
    InMemory(Arc<Mutex<InMemory>>),
}

#[derive(Default)]
pub(crate) struct InMemory {
    state: State,
    /// Rows of non-resident tables, which `state` does not hold.
    rows: BTreeMap<(Table, Vec<u8>), Vec<u8>>,
}

impl InMemory {
    fn apply(&mut self, command: &Command) -> Reply {
        let mut changes = Changes::default();
        let reply = self.state.apply(command, &mut changes);
        for change in changes.take().into_iter().filter(|change| !change.table.is_resident()) {
            match change.value {
                Some(value) => self.rows.insert((change.table, change.key), value),
                None => self.rows.remove(&(change.table, change.key)),
            };
        }
        reply
    }
}

impl std::fmt::Debug for MetadataStore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("MetadataStore").finish_non_exhaustive()
    }
}

impl MetadataStore {
    /// Creates a non-persistent store for tests.
    pub fn in_memory(identity: Identity) -> Self {
        let mut memory = InMemory::default();
        memory.apply(&Command::Initialise(identity));
        memory.apply(&Command::Finalize { version: LATEST_VERSION, checked: Vec::new() });
        Self(Backend::InMemory(Arc::new(Mutex::new(memory))))
    }

    /// Calls `f` on a state that includes every command acknowledged on any node before this call.
    ///
    /// # Errors
    /// Fails if there is no leader or this node does not catch up in time.
    pub async fn read_linearizable<R>(&self, f: impl FnOnce(&State) -> R) -> Result<R, ReadError> {
        match &self.0 {
            #[cfg(feature = "replicated")]
            Backend::Replicated(group) => Box::pin(group.read_linearizable(|replica| replica.read(f))).await,
            Backend::InMemory(memory) => Ok(f(&memory.lock().state)),
        }
    }

    /// Waits until the local replica has applied every command acknowledged on any node before this call.
    ///
    /// # Errors
    /// Fails if there is no leader or this node does not catch up in time.
    pub async fn catch_up(&self) -> Result<(), ReadError> {
        self.read_linearizable(|_| ()).await
    }

    /// Proposes a command and returns its reply once it is applied.
    ///
    /// # Errors
    /// Fails if the command was not applied or its outcome is unknown.
    pub async fn propose(&self, command: Command) -> Result<Reply, MetadataError> {
        // A node of an earlier release stops at a command that it cannot decode.
        if let Some(feature) = command.feature().filter(|feature| !self.read(|state| state.supports(*feature))) {
            return Err(ProposeError::Refused(feature.refusal()).into());
        }
        match &self.0 {
            #[cfg(feature = "replicated")]
            // Boxed, because Raft's state would enlarge the future of every operation that may propose.
            Backend::Replicated(group) => Ok(Box::pin(group.propose(&command)).await?),
            Backend::InMemory(memory) => Ok(memory.lock().apply(&command)),
        }
    }

    /// Calls `f` on the local replica's state, which may be stale.
    pub fn read<R>(&self, f: impl FnOnce(&State) -> R) -> R {
        match &self.0 {
            #[cfg(feature = "replicated")]
            Backend::Replicated(group) => group.read_local(f),
            Backend::InMemory(memory) => f(&memory.lock().state),
        }
    }

    /// Returns up to `limit` rows of a non-resident table, starting at key `start`.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub fn rows_from(&self, table: Table, start: &[u8], limit: usize) -> std::io::Result<Vec<(Vec<u8>, Vec<u8>)>> {
        match &self.0 {
            #[cfg(feature = "replicated")]
            Backend::Replicated(group) => group.replica().rows_from(table as u8, start, limit),
            Backend::InMemory(memory) => {
                let memory = memory.lock();
                let rows =
                    memory.rows.range((table, start.to_vec())..).take_while(|((row_table, _), _)| *row_table == table);
                Ok(rows.take(limit).map(|((_, key), value)| (key.clone(), value.clone())).collect())
            }
        }
    }

    /// Looks up a row of a non-resident table (a handle) in the local replica.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub fn row(&self, table: Table, key: &[u8]) -> std::io::Result<Option<Vec<u8>>> {
        match &self.0 {
            #[cfg(feature = "replicated")]
            Backend::Replicated(group) => group.row_local(table as u8, key),
            Backend::InMemory(memory) => Ok(memory.lock().rows.get(&(table, key.to_vec())).cloned()),
        }
    }
}
