//! Starts and stops a node's Raft member, standalone or in a cluster, and manages its directory.
//!
//! Invariant: when [`MetadataStore::propose`] succeeds, the command is on disk on a quorum of voters.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use tokio::sync::mpsc;

use crate::{
    metadata_store::{Backend, MetadataStore},
    raft::{
        self, ChangeError, Group, Options, Peer, Rpc, RpcReply, SnapshotAfter, StartError, Timing, Transport,
        TransportError, Vote,
    },
    state::{Command, Identity, LATEST_VERSION, NodeId, State},
};

/// The directory of the metadata store in a node's data directory.
pub(crate) const DIRECTORY: &str = "plane";
/// The journal file of development versions that predate Raft.
const JOURNAL: &str = "meta.journal";
/// The node ID of a standalone node.
const STANDALONE_ID: NodeId = NodeId(1);
/// Timeout for a proposal. It is shorter than a client's retransmission timeout.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(8);

/// How long to wait for another process to release the directory.
const LOCK_TIMEOUT: Duration = Duration::from_secs(3);

/// How long an unresponsive disk may delay shutdown.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

fn remedy(error: &std::io::Error) -> &'static str {
    if error.kind() == std::io::ErrorKind::PermissionDenied { "; run as root, or use --data-dir" } else { "" }
}

/// An error from opening the metadata store.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The Raft log or state could not be opened.
    #[error(transparent)]
    Start(#[from] StartError),
    /// A file system operation failed.
    #[error("{path}: {error}{}", remedy(error))]
    Io { path: PathBuf, error: std::io::Error },
    /// The directory holds the unsupported journal of a development version.
    #[error(
        "{0} was written by a development version in an unsupported format; move it away to start with an empty \
         metadata store (clients must then remount)"
    )]
    Former(PathBuf),
    /// The single-member group could not be bootstrapped.
    #[error("cannot bootstrap the metadata store: {0}")]
    Begin(String),
}

impl OpenError {
    /// See [`raft::OpenError::is_damage`].
    pub fn is_damage(&self) -> bool {
        matches!(self, Self::Start(StartError::Open(error)) if error.is_damage())
    }
}

impl MetadataStore {
    /// Opens or creates a standalone node's metadata store in its data directory. `identity` is called only on the
    /// first start.
    ///
    /// # Errors
    /// Fails if the directory is not writable, is in use by another process, or is corrupt.
    pub async fn open(directory: &Path, identity: impl FnOnce() -> Identity) -> Result<MetadataStore, OpenError> {
        let journal = directory.join(JOURNAL);
        if journal.exists() {
            return Err(OpenError::Former(journal));
        }
        let directory = directory.join(DIRECTORY);
        private_directory(&directory).map_err(|error| OpenError::Io { path: directory.clone(), error })?;
        let options = Options { timing: standalone_timing(), ..member_options(STANDALONE_ID, directory) };
        let group = start_group(options, Arc::new(NoTransport)).await?;
        match group.initialise(BTreeMap::from([(STANDALONE_ID.0, String::new())])).await {
            Ok(()) | Err(ChangeError::Initialised) => {}
            Err(error) => {
                group.shutdown().await;
                return Err(OpenError::Begin(error.to_string()));
            }
        }
        let store = MetadataStore(Backend::Replicated(group.clone()));
        // A linearizable read waits until the whole log is applied, so the state is complete.
        let result = match group.read_linearizable(|replica| replica.read(|state| state.identity.is_some())).await {
            Ok(true) => Ok(()),
            Ok(false) => {
                // A new store has no earlier release to roll back to.
                let bootstrap = async {
                    store.propose(Command::Finalize { version: LATEST_VERSION, checked: Vec::new() }).await?;
                    store.propose(Command::Initialise(identity())).await
                };
                bootstrap.await.map(drop).map_err(|error| error.to_string())
            }
            Err(error) => Err(error.to_string()),
        };
        match result {
            Ok(()) => Ok(store),
            Err(error) => {
                store.close().await;
                Err(OpenError::Begin(error))
            }
        }
    }

    /// Starts node `id` as a cluster member from the contents of its data directory. A new node waits until the leader
    /// adds it to the Raft group.
    ///
    /// # Errors
    /// As [`MetadataStore::open`].
    pub async fn member(
        directory: &Path,
        id: NodeId,
        transport: Arc<dyn Transport>,
    ) -> Result<MetadataStore, OpenError> {
        let directory = directory.join(DIRECTORY);
        private_directory(&directory).map_err(|error| OpenError::Io { path: directory.clone(), error })?;
        Ok(MetadataStore(Backend::Replicated(start_group(member_options(id, directory), transport).await?)))
    }

    /// As [`MetadataStore::member`], on a simulated disk. The future is boxed, so that
    /// openraft is compiled in this crate.
    pub fn simulated(
        disk: Arc<raft::simulated::Disk>,
        id: NodeId,
        transport: Arc<dyn Transport>,
    ) -> BoxFuture<'static, Result<MetadataStore, StartError>> {
        let options = member_options(id, PathBuf::new());
        Box::pin(async move { Ok(MetadataStore(Backend::Replicated(disk.start(&options, transport).await?))) })
    }

    /// Whether the data directory contains a metadata store.
    pub fn exists(directory: &Path) -> bool {
        directory.join(DIRECTORY).exists()
    }

    /// Deletes the metadata store, if there is one. It must not be open.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub fn remove(directory: &Path) -> std::io::Result<()> {
        match std::fs::remove_dir_all(directory.join(DIRECTORY)) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
            removed => removed,
        }
    }

    /// Bootstraps a cluster, which happens once and on one node, and proposes `commands`. If the Raft
    /// group is already initialised, only the commands are proposed.
    ///
    /// # Errors
    /// Fails if the group cannot be initialised or a proposal fails.
    pub async fn bootstrap(&self, id: NodeId, address: String, commands: Vec<Command>) -> Result<(), OpenError> {
        match self.group().initialise(BTreeMap::from([(id.0, address)])).await {
            Ok(()) | Err(ChangeError::Initialised) => {}
            Err(error) => return Err(OpenError::Begin(error.to_string())),
        }
        for command in commands {
            self.propose(command).await.map_err(|error| OpenError::Begin(error.to_string()))?;
        }
        Ok(())
    }

    /// Waits until this node's Raft member stops and returns the reason, such as a corrupt or full disk or an unknown
    /// command.
    pub async fn stopped(&self) -> String {
        self.group().stopped().await
    }

    /// Returns this node's Raft member.
    ///
    /// # Panics
    /// Panics if the store is in memory, which it never is on a real node.
    pub fn group(&self) -> &Group<State> {
        match &self.0 {
            Backend::Replicated(group) => group,
            Backend::InMemory(_) => panic!("an in-memory metadata store has no Raft group"),
        }
    }

    /// Shuts down the Raft member and waits up to `CLOSE_TIMEOUT` for its log to close. Call this before exiting.
    pub async fn close(&self) {
        let Backend::Replicated(group) = &self.0 else { return };
        if tokio::time::timeout(CLOSE_TIMEOUT, group.shutdown()).await.is_err() {
            tracing::error!("timed out closing the metadata store; acknowledged updates are on disk");
        }
    }
}

fn member_options(id: NodeId, directory: PathBuf) -> Options {
    let (timing, snapshot_after) = (Timing::default(), SnapshotAfter::default());
    Options { id: id.0, directory, timing, snapshot_after, patience: PROPOSE_TIMEOUT }
}

/// Starts the Raft member, retrying while an exiting process still holds the directory lock. The future is boxed, so
/// that openraft is compiled in this crate and not in each caller's.
fn start_group(options: Options, transport: Arc<dyn Transport>) -> BoxFuture<'static, Result<Group<State>, OpenError>> {
    Box::pin(async move {
        let deadline = tokio::time::Instant::now() + LOCK_TIMEOUT;
        loop {
            match Group::start(options.clone(), transport.clone()).await {
                Err(StartError::Open(raft::OpenError::InUse(_))) if tokio::time::Instant::now() < deadline => {
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
                started => return Ok(started?),
            }
        }
    })
}

/// Creates a directory that only its owner can read, because the store contains the filehandle key.
pub(crate) fn private_directory(directory: &Path) -> std::io::Result<()> {
    use std::os::unix::fs::DirBuilderExt;
    std::fs::DirBuilder::new().recursive(true).mode(0o700).create(directory)
}

/// Short timeouts for a standalone node, which has no peers to wait for.
fn standalone_timing() -> Timing {
    Timing {
        heartbeat: Duration::from_millis(60),
        election: Duration::from_millis(130),
        election_step: Duration::from_millis(5),
        ..Timing::default()
    }
}

/// The transport of a standalone node. Every call fails.
struct NoTransport;

#[async_trait]
impl Transport for NoTransport {
    async fn call(&self, to: &Peer, _message: Rpc, _timeout: Duration) -> Result<RpcReply, TransportError> {
        Err(TransportError::NotSent(format!("a standalone node cannot contact node {}", to.id)))
    }

    async fn snapshot(
        &self,
        to: &Peer,
        _vote: Vote,
        _chunks: mpsc::Receiver<std::io::Result<Bytes>>,
        _timeout: Duration,
    ) -> Result<Vote, TransportError> {
        Err(TransportError::NotSent(format!("a standalone node cannot contact node {}", to.id)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::{Bytes, FsidKey, Reply, Table};

    async fn open(directory: &Path) -> MetadataStore {
        MetadataStore::open(directory, || Identity { cluster: "cluster".into(), handle_key: [3; 16] }).await.unwrap()
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn proposals_survive_a_restart() {
        let directory = tempfile::tempdir().unwrap();
        let store = open(directory.path()).await;
        for fsid in 0..100 {
            let reply = store.propose(Command::AssignFsid(FsidKey::new("s", fsid))).await.unwrap();
            assert_eq!(reply, Reply::Fsid(fsid as u32 + 1));
        }
        store.propose(Command::RegisterHandles(vec![([7; 16], Bytes(vec![1; 128]))])).await.unwrap();
        store.propose(Command::StartEpoch { node: NodeId(1) }).await.unwrap();
        let before = store.read(State::clone);
        assert_eq!((before.epoch, before.fsids.len()), (1, 100));
        store.close().await;
        drop(store);
        for _ in 0..2 {
            let store = open(directory.path()).await;
            assert_eq!(store.read(State::clone), before);
            assert_eq!(store.row(Table::Handles, &[7; 16]).unwrap(), Some(vec![1; 128]));
            assert_eq!(store.row(Table::Handles, &[8; 16]).unwrap(), None);
            store.close().await;
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn open_rejects_locked_directory_and_legacy_journal() {
        let directory = tempfile::tempdir().unwrap();
        let store = open(directory.path()).await;
        let identity = || Identity { cluster: "other".into(), handle_key: [4; 16] };
        let error = MetadataStore::open(directory.path(), identity).await.expect_err("it is in use");
        assert!(error.to_string().contains("in use"), "{error}");
        store.close().await;
        let legacy = tempfile::tempdir().unwrap();
        std::fs::write(legacy.path().join(JOURNAL), "").unwrap();
        assert!(matches!(MetadataStore::open(legacy.path(), identity).await, Err(OpenError::Former(_))));
    }
}
