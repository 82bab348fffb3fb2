//! Backup and restore of the metadata store, for recovery from the loss of all nodes.
//!
//! A backup is taken from a running store and restored into a new node's data directory. The caller encrypts and stores
//! it. Invariant: a restore leaves either a complete metadata store or none.

use std::{io, path::Path};

use bytes::Bytes;
use tokio::sync::mpsc;

use crate::{
    MetadataStore,
    member::{DIRECTORY, private_directory},
    raft::{self, ChunkDecoder, ChunkEncoder, Decoded},
    state::{Change, Gaps, InvalidBackup, Restore, RestoreMode, RestoreSummary, State, Table, is_backed_up},
};

/// Tables whose changes call for a new backup. Changes to nodes, locks or the time alone do not.
const TRACKED_TABLES: [Table; 7] =
    [Table::Exports, Table::Fsids, Table::Handles, Table::Clients, Table::Pins, Table::Secrets, Table::NodeKeys];

/// Change counters at the time of a backup. A different mark means that the backup is out of date.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BackupMark {
    /// Changes to the tables that filehandles depend on: file systems, handles and exports.
    identity: u64,
    all: u64,
    epoch: u32,
    machines: usize,
    /// A digest of the hosts that a restore must notify.
    hosts: u64,
    /// The revision of the record for recoveries, and a digest of the stores that have ring tokens.
    recovery: (u64, u64),
}

/// An error from restoring a backup.
#[derive(Debug, thiserror::Error)]
pub enum StoreRestoreError {
    #[error("cannot restore into {0}: it already contains a metadata store; use an empty data directory")]
    Exists(std::path::PathBuf),
    /// The backup could not be read.
    #[error("cannot restore the backup: {0}")]
    Copy(io::Error),
    #[error("cannot restore the backup: {0}")]
    Content(#[from] InvalidBackup),
    #[error("cannot restore the backup: {0}")]
    Damaged(#[from] raft::Damaged),
    #[error(transparent)]
    Directory(#[from] raft::OpenError),
    #[error("{0}: {1}")]
    Io(std::path::PathBuf, io::Error),
}

impl MetadataStore {
    /// Returns the current change counters. This is cheap.
    pub fn backup_mark(&self) -> BackupMark {
        let replica = self.group().replica();
        let changed = |tables: &[Table]| tables.iter().map(|table| replica.changed(*table as u8)).sum();
        let identity = [Table::Fsids, Table::Handles, Table::Exports];
        BackupMark {
            identity: changed(&identity),
            all: changed(&TRACKED_TABLES),
            epoch: self.read(|state| state.epoch),
            machines: self.read(|state| state.nodes.machines().len()),
            recovery: self.read(|state| (state.exports.recovery.revision, state.nodes.ring_tokens.digest())),
            hosts: self.read(|state| {
                let mut hasher = std::hash::DefaultHasher::new();
                state.hosts().iter().for_each(|(_, host)| std::hash::Hash::hash(&host.name, &mut hasher));
                std::hash::Hasher::finish(&hasher)
            }),
        }
    }

    /// Streams a backup of the current state in chunks. An error ends the stream. `omitted_secrets` are left out;
    /// the others are included unencrypted.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub async fn backup(
        &self,
        omitted_secrets: &'static [&'static str],
    ) -> io::Result<mpsc::Receiver<io::Result<Bytes>>> {
        let snapshot = self.group().replica().copy().await?;
        Ok(snapshot.chunks_of(move |row| is_backed_up(row.table, row.key, omitted_secrets)))
    }
}

/// Restores a backup into a data directory that has no metadata store. `next` yields the chunks. Blocks.
///
/// # Errors
/// Fails if a metadata store exists, if the backup is incomplete or corrupt, or on a disk error.
pub fn restore(
    data_dir: &Path,
    mode: RestoreMode,
    next: impl FnMut() -> io::Result<Option<Bytes>>,
) -> Result<RestoreSummary, StoreRestoreError> {
    restore_with(data_dir, mode, Gaps::times(1), seed, next)
}

/// Creates a store's directory from the chunks of a snapshot.
pub type Seed = fn(&Path, &mut dyn FnMut() -> io::Result<Option<Bytes>>) -> Result<(), StoreRestoreError>;

/// The [`Seed`] for a real disk.
///
/// # Errors
/// As [`raft::seed`].
pub fn seed(directory: &Path, next: &mut dyn FnMut() -> io::Result<Option<Bytes>>) -> Result<(), StoreRestoreError> {
    Ok(raft::seed(directory, next)?)
}

/// As [`restore`], with other gaps in the numbering or on another disk.
///
/// # Errors
/// As [`restore`].
pub fn restore_with(
    data_dir: &Path,
    mode: RestoreMode,
    gaps: Gaps,
    seed: Seed,
    mut next: impl FnMut() -> io::Result<Option<Bytes>>,
) -> Result<RestoreSummary, StoreRestoreError> {
    if MetadataStore::exists(data_dir) {
        return Err(StoreRestoreError::Exists(data_dir.to_owned()));
    }
    let directory = data_dir.join(DIRECTORY);
    private_directory(&directory).map_err(|error| StoreRestoreError::Io(directory.clone(), error))?;
    let result = Restorer { decoder: ChunkDecoder::default(), restore: Restore::with_gaps(mode, gaps) }
        .run(&directory, seed, &mut next);
    if result.is_err()
        && let Err(error) = std::fs::remove_dir_all(&directory)
    {
        tracing::warn!(path = %directory.display(), %error, "cannot remove a partially restored metadata store");
    }
    result
}

/// Returns the part of a backup's state that is in [`Table::Facts`]: the time, the cluster version and the machines.
///
/// # Errors
/// Fails if the backup cannot be read.
pub fn facts_of(mut next: impl FnMut() -> io::Result<Option<Bytes>>) -> Result<State, StoreRestoreError> {
    let (mut decoder, mut state) = (ChunkDecoder::default(), State::default());
    while let Some(chunk) = next().map_err(StoreRestoreError::Copy)? {
        let Decoded::Rows(rows) = decoder.chunk(&chunk)? else { continue };
        for row in rows.into_iter().filter(|row| row.table >= Table::Facts as u8) {
            if row.table > Table::Facts as u8 {
                return Ok(state);
            }
            state.load(row.table, row.key, row.value).map_err(InvalidBackup::from)?;
        }
    }
    Ok(state)
}

/// Checks every row of a backup as a restore would, and writes nothing.
pub fn check(mut next: impl FnMut() -> io::Result<Option<Bytes>>) -> Result<RestoreSummary, StoreRestoreError> {
    let mut restorer = Restorer { decoder: ChunkDecoder::default(), restore: Restore::new(RestoreMode::Alone) };
    restorer.read(&mut next, |_| Ok(()))?;
    Ok(restorer.restore.finish()?.1)
}

/// A restore in progress. Rows pass through a spool file, because the first chunk of the new state names the bootstrap
/// node, whose ID depends on the whole backup.
struct Restorer {
    decoder: ChunkDecoder,
    restore: Restore,
}

impl Restorer {
    /// Reads the backup to its end, and passes on the rows of the new state.
    fn read(
        &mut self,
        next: &mut impl FnMut() -> io::Result<Option<Bytes>>,
        mut emit: impl FnMut(Change) -> Result<(), StoreRestoreError>,
    ) -> Result<(), StoreRestoreError> {
        while let Some(chunk) = next().map_err(StoreRestoreError::Copy)? {
            let Decoded::Rows(rows) = self.decoder.chunk(&chunk)? else { continue };
            for row in rows {
                self.restore.row(row.table, row.key, row.value)?.into_iter().try_for_each(&mut emit)?;
            }
        }
        if self.decoder.ended() { Ok(()) } else { Err(raft::Damaged::new("it is truncated").into()) }
    }

    fn run(
        mut self,
        directory: &Path,
        seed: Seed,
        next: &mut impl FnMut() -> io::Result<Option<Bytes>>,
    ) -> Result<RestoreSummary, StoreRestoreError> {
        // The bootstrap node's ID is known only after the last row, so spool the rows until then.
        let mut spool = tempfile_in(directory)?;
        let mut encoder = ChunkEncoder::new(&raft::Applied::default()).0;
        let mut emit = |change: Change| {
            let full = encoder.row(change.table as u8, &change.key, &change.value.unwrap_or_default())?;
            full.map_or(Ok(()), |full| spool.put(&full))
        };
        self.read(next, &mut emit)?;
        let (rows, summary) = self.restore.finish()?;
        rows.into_iter().try_for_each(emit)?;
        encoder.finish().iter().try_for_each(|chunk| spool.put(chunk))?;
        let mut first = Some(ChunkEncoder::new(&raft::bootstrap_position(summary.founder.0)?).1);
        spool.rewind()?;
        seed(directory, &mut || match first.take() {
            Some(first) => Ok(Some(first)),
            None => spool.take(),
        })?;
        Ok(summary)
    }
}

/// A FIFO queue of chunks in a temporary file, which is deleted on drop.
struct Spool {
    file: std::fs::File,
    path: std::path::PathBuf,
}

fn tempfile_in(directory: &Path) -> Result<Spool, StoreRestoreError> {
    let path = directory.join("restoring");
    let file = std::fs::File::options().create(true).truncate(true).read(true).write(true).open(&path);
    // Unlink the file at once, so that it disappears even if the process crashes.
    match file.and_then(|file| std::fs::remove_file(&path).map(|()| file)) {
        Ok(file) => Ok(Spool { file, path }),
        Err(error) => Err(StoreRestoreError::Io(path, error)),
    }
}

impl Spool {
    fn put(&mut self, chunk: &[u8]) -> Result<(), StoreRestoreError> {
        use io::Write;
        let length = u32::try_from(chunk.len()).unwrap_or(u32::MAX).to_le_bytes();
        let written = self.file.write_all(&length).and_then(|()| self.file.write_all(chunk));
        written.map_err(|error| StoreRestoreError::Io(self.path.clone(), error))
    }

    fn rewind(&mut self) -> Result<(), StoreRestoreError> {
        use io::Seek;
        self.file.rewind().map_err(|error| StoreRestoreError::Io(self.path.clone(), error))
    }

    fn take(&mut self) -> io::Result<Option<Bytes>> {
        use io::Read;
        let mut length = [0; 4];
        match self.file.read_exact(&mut length) {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
            Err(error) => return Err(error),
        }
        let length = u32::from_le_bytes(length) as usize;
        if length > raft::MAX_CHUNK_BYTES {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "the temporary snapshot file is corrupt"));
        }
        let mut chunk = vec![0; length];
        self.file.read_exact(&mut chunk)?;
        Ok(Some(chunk.into()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::{Bytes as Stored, Command, FsidKey, Identity, NodeId, Reply, State};

    async fn open(directory: &Path) -> MetadataStore {
        MetadataStore::open(directory, || Identity { cluster: "cluster".into(), handle_key: [3; 16] }).await.unwrap()
    }

    async fn backup_chunks(store: &MetadataStore) -> Vec<Bytes> {
        let (mut chunks, mut backup) = (store.backup(&["mine"]).await.unwrap(), Vec::new());
        while let Some(chunk) = chunks.recv().await {
            backup.push(chunk.unwrap());
        }
        backup
    }

    async fn populated_store(directory: &Path) -> MetadataStore {
        let store = open(directory).await;
        for fsid in 0..100 {
            store.propose(Command::AssignFsid(FsidKey::new("s", fsid))).await.unwrap();
        }
        for page in 0..10_u8 {
            let handles = (0..4_000_u32).map(|number| {
                let mut key = [page; 16];
                key[..4].copy_from_slice(&number.to_be_bytes());
                (key, Stored(vec![page; 128]))
            });
            store.propose(Command::RegisterHandles(handles.collect())).await.unwrap();
        }
        for name in ["mine", "other"] {
            store.propose(Command::PutSecret { name: name.into(), secret: Stored(vec![1]) }).await.unwrap();
        }
        store
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn restored_store_matches_the_backup() {
        let (old, new) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let store = populated_store(old.path()).await;
        let mark = store.backup_mark();
        assert_eq!(store.backup_mark(), mark);
        let backup = backup_chunks(&store).await;
        assert!(backup.len() > 4, "several chunks");
        store.propose(Command::RegisterHandles(vec![([255; 16], Stored(vec![]))])).await.unwrap();
        assert_ne!(store.backup_mark(), mark);
        let before = store.read(State::clone);
        store.close().await;

        let mut chunks = backup.into_iter();
        let summary = restore(new.path(), RestoreMode::Alone, || Ok(chunks.next())).unwrap();
        assert_eq!((summary.handles, summary.fsids, summary.founder), (40_000, 100, NodeId(1)));
        for _ in 0..2 {
            let store = open(new.path()).await;
            let now = store.read(State::clone);
            assert_eq!(now.identity, before.identity);
            assert!((1..=100).all(|index| now.fsids.key(index) == before.fsids.key(index)));
            assert_eq!((now.secrets.secret("mine"), now.secrets.secret("other")), (None, Some([1].as_slice())));
            let row = |key: &[u8]| store.row(Table::Handles, key).unwrap();
            assert_eq!(row(&[&7_u32.to_be_bytes()[..], &[9; 12]].concat()), Some(vec![9; 128]));
            assert_eq!(row(&[255; 16]), None, "registered after the backup");
            let next = store.propose(Command::AssignFsid(FsidKey::new("s", 100))).await.unwrap();
            assert_eq!(next, Reply::Fsid(101 + 1_024));
            store.close().await;
        }
        let again = restore(new.path(), RestoreMode::Alone, || Ok(None)).expect_err("a store already exists");
        assert!(matches!(again, StoreRestoreError::Exists(_)), "{again}");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn incomplete_backup_restores_nothing() {
        let old = tempfile::tempdir().unwrap();
        let store = populated_store(old.path()).await;
        let backup = backup_chunks(&store).await;
        store.close().await;
        for count in 0..backup.len() {
            let new = tempfile::tempdir().unwrap();
            let mut chunks = backup[..count].iter().cloned();
            restore(new.path(), RestoreMode::Alone, || Ok(chunks.next())).expect_err("cut short");
            assert!(!MetadataStore::exists(new.path()));
            let mut chunks = backup[..count].iter().chain(&backup[count + 1..]).cloned();
            restore(new.path(), RestoreMode::Alone, || Ok(chunks.next())).expect_err("one is missing");
            assert!(!MetadataStore::exists(new.path()));
        }
    }

    /// Measures backup and restore of `FOREBAY_HANDLES` handles (default: a million). The chunks are stored in a file,
    /// like a real backup, so they do not count towards the measured memory.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "a measurement"]
    async fn many_handles() {
        let count = std::env::var("FOREBAY_HANDLES").ok().and_then(|text| text.parse().ok()).unwrap_or(1_000_000_u64);
        let (old, new) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let store = open(old.path()).await;
        for page in 0..count.div_ceil(4_000) {
            let handles = (0..4_000_u64).map(|number| {
                let key = xxhash_rust::xxh3::xxh3_128(&(page * 4_000 + number).to_be_bytes()).to_be_bytes();
                (key, Stored(vec![7; 100]))
            });
            store.propose(Command::RegisterHandles(handles.collect())).await.unwrap();
        }
        let resident = || {
            let status = std::fs::read_to_string("/proc/self/status").unwrap();
            let line = |name: &str| status.lines().find(|line| line.starts_with(name)).unwrap_or_default().to_owned();
            format!("{} {}", line("VmRSS"), line("VmHWM"))
        };
        println!("before: {}", resident());
        let start = std::time::Instant::now();
        let mut spool = tempfile_in(old.path()).unwrap();
        let mut chunks = store.backup(&[]).await.unwrap();
        while let Some(chunk) = chunks.recv().await {
            spool.put(&chunk.unwrap()).unwrap();
        }
        println!("copied in {:?}: {}", start.elapsed(), resident());
        store.close().await;
        spool.rewind().unwrap();
        let start = std::time::Instant::now();
        let summary = restore(new.path(), RestoreMode::Alone, || spool.take()).unwrap();
        println!("{} handles restored in {:?}: {}", summary.handles, start.elapsed(), resident());
        assert_eq!(summary.handles, count.div_ceil(4_000) * 4_000);
    }
}
