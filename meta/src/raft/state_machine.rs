//! Applies committed entries to the core and its rows on disk, and builds and installs snapshots.
//!
//! Invariants:
//!
//! - Rows and the applied position are written in one batch.
//! - Applying does not fsync, because the log is durable. The state is synced before the log is purged.
//! - An entry that cannot be decoded stops the node.
//! - Installing a snapshot replaces the core and the database together, so readers never see a mixture.

use std::{
    io,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use bytes::Bytes;
use futures_util::{Stream, StreamExt};
use openraft::{
    EntryPayload, OptionalSend, RaftSnapshotBuilder,
    storage::{ApplyResponder, EntryResponder, RaftStateMachine},
};
use parking_lot::{Mutex, RwLock};
use rocksdb::WriteBatch;
use tokio::sync::{Notify, mpsc};

use super::{
    core::{Changes, Core},
    database::{OpenError, corrupt, io_error},
    log_tail::weight,
    records::{self, Applied},
    snapshot_files::{MemoryRows, SnapshotFiles},
    state_files::{APPLIED_KEY, Directories, Lock, StateDatabase, row_key},
    types::{LogIdOf, ReplyBytes, SnapshotMeta, StoredMembership, Types},
};

/// Maximum entries applied under one write lock, which bounds how long readers wait.
const PAGE_ENTRIES: usize = 256;
/// Approximate maximum size of such a page of entries.
const PAGE_BYTES: usize = 1 << 20;

type Snapshot = openraft::type_config::alias::SnapshotOf<Types, SnapshotFiles>;

/// Thresholds that trigger a snapshot, after which the log can be purged.
#[derive(Clone, Copy, Debug)]
pub struct SnapshotAfter {
    /// Entries applied since the last snapshot.
    pub entries: u64,
    /// Bytes of entries applied since the last snapshot.
    pub bytes: u64,
}

impl Default for SnapshotAfter {
    /// The log then takes at most about a second to read at startup.
    fn default() -> Self {
        Self { entries: 200_000, bytes: 128 << 20 }
    }
}

/// A read handle to this node's state. Clones share the same state.
pub struct Replica<C> {
    shared: Arc<Shared<C>>,
}

impl<C> Clone for Replica<C> {
    fn clone(&self) -> Self {
        Self { shared: self.shared.clone() }
    }
}

struct Shared<C> {
    current: RwLock<Current<C>>,
    /// `None` in a simulation, as are the rows of `current`.
    directories: Option<Arc<Directories>>,
    /// In a simulation, makes a snapshot durable.
    persist: Option<Persist>,
    snapshot: Mutex<Option<SnapshotFiles>>,
    thresholds: SnapshotAfter,
    entries: AtomicU64,
    bytes: AtomicU64,
    due: Notify,
    /// Number of row changes in each table since the process started.
    changed: [AtomicU64; 256],
}

struct Current<C> {
    core: C,
    applied: Applied,
    rows: Option<Arc<StateDatabase>>,
    /// The rows in a simulation.
    memory: Option<MemoryRows>,
}

type Persist = Box<dyn Fn(&SnapshotFiles) + Send + Sync>;

impl<C> Shared<C> {
    fn rows(&self) -> io::Result<Arc<StateDatabase>> {
        self.current.read().rows.clone().ok_or_else(not_stored)
    }

    fn directories(&self) -> io::Result<Arc<Directories>> {
        self.directories.clone().ok_or_else(not_stored)
    }
}

fn not_stored() -> io::Error {
    io::Error::new(io::ErrorKind::Unsupported, "a simulated replica has no database")
}

impl<C: Core> Current<C> {
    fn load(path: &Path, lock: Lock) -> io::Result<Self> {
        let rows = StateDatabase::open(path.to_owned(), lock).map_err(io::Error::other)?;
        let mut core = C::default();
        // Each table is a separate key range, so non-resident tables are not read at all.
        for table in (0..=u8::MAX).filter(|&table| C::is_resident(table)) {
            rows.rows(table, table, |row| {
                let damage = |error| corrupt(format!("a row of table {table}: {error}"));
                core.load(row.table, row.key, row.value).map_err(damage)
            })?;
        }
        let applied = rows.applied()?;
        Ok(Self { core, applied, rows: Some(Arc::new(rows)), memory: None })
    }

    fn in_memory(snapshot: Option<&SnapshotFiles>) -> io::Result<Self> {
        let (mut core, rows) = (C::default(), snapshot.and_then(SnapshotFiles::memory).cloned().unwrap_or_default());
        for ((table, key), value) in rows.iter().filter(|((table, _), _)| C::is_resident(*table)) {
            core.load(*table, key, value).map_err(corrupt)?;
        }
        let applied = snapshot.map(SnapshotFiles::applied).cloned().unwrap_or_default();
        Ok(Self { core, applied, rows: None, memory: Some(rows) })
    }
}

impl<C: Core> Replica<C> {
    /// Calls `f` on the resident state. It must be quick, because it blocks the application of entries.
    pub fn read<R>(&self, f: impl FnOnce(&C) -> R) -> R {
        f(&self.shared.current.read().core)
    }

    /// Looks up a row in the state database.
    pub fn row(&self, table: u8, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        let rows = self.shared.rows()?;
        rows.database().get(row_key(table, key)).map_err(io_error)
    }

    /// Returns up to `limit` rows of a table, starting at key `start`.
    pub(crate) fn rows_from(&self, table: u8, start: &[u8], limit: usize) -> io::Result<Vec<(Vec<u8>, Vec<u8>)>> {
        let (rows, prefix) = (self.shared.rows()?, row_key(table, &[]));
        let (mut cursor, mut found) = (rows.database().raw_iterator(), Vec::new());
        cursor.seek(row_key(table, start));
        while found.len() < limit
            && let Some((key, value)) = cursor.item()
            && let Some(key) = key.strip_prefix(&prefix[..])
        {
            found.push((key.to_vec(), value.to_vec()));
            cursor.next();
        }
        cursor.status().map_err(io_error)?;
        Ok(found)
    }

    /// Calls `each` for every row of the tables `from..=to`.
    pub fn rows(&self, from: u8, to: u8, mut each: impl FnMut(u8, &[u8], &[u8])) -> io::Result<()> {
        let rows = self.shared.rows()?;
        rows.rows(from, to, |row| {
            each(row.table, row.key, row.value);
            Ok(())
        })
    }

    /// Returns the number of row changes to `table` in this process. Compare two values to detect a change.
    pub fn changed(&self, table: u8) -> u64 {
        self.shared.changed[usize::from(table)].load(Ordering::Acquire)
    }

    /// Returns the applied position.
    pub fn applied(&self) -> Applied {
        self.shared.current.read().applied.clone()
    }

    /// Makes all applied state durable.
    pub fn sync(&self) -> io::Result<()> {
        let rows = self.shared.rows()?;
        rows.sync()
    }

    /// Waits until a snapshot is due.
    pub async fn snapshot_due(&self) {
        self.shared.due.notified().await;
    }

    /// Builds a snapshot from received chunks, without installing it.
    pub async fn receive(&self, mut chunks: mpsc::Receiver<Bytes>) -> io::Result<SnapshotFiles> {
        if let Some(directories) = &self.shared.directories {
            return SnapshotFiles::receive(directories.clone(), chunks).await;
        }
        let mut all = Vec::new();
        while chunks.recv_many(&mut all, usize::MAX).await > 0 {}
        SnapshotFiles::decode_in_memory(&all)
    }

    /// Takes a snapshot of the current state without registering it with Raft, for example for a backup.
    pub async fn copy(&self) -> io::Result<SnapshotFiles> {
        if let Current { applied, memory: Some(rows), .. } = &*self.shared.current.read() {
            return Ok(SnapshotFiles::in_memory(applied.clone(), rows.clone()));
        }
        let (directories, rows) = (self.shared.directories()?, self.shared.rows()?);
        tokio::task::spawn_blocking(move || SnapshotFiles::checkpoint(&directories, &rows))
            .await
            .map_err(io::Error::other)?
    }
}

/// The state machine to which openraft applies entries.
pub struct StateMachine<C> {
    replica: Replica<C>,
}

impl<C: Core> StateMachine<C> {
    /// Opens or creates the state in `directory`, and loads the resident rows.
    pub fn open(directory: &Path, thresholds: SnapshotAfter) -> Result<Self, OpenError> {
        let (directories, path, exists) = Directories::open(directory)?;
        let current = Current::load(&path, directories.lock()).map_err(OpenError::at(&path))?;
        if !exists {
            directories.switch(&path).map_err(OpenError::at(&path))?;
        }
        Ok(Self::new(current, Some(Arc::new(directories)), None, thresholds))
    }

    /// Creates a state of which only snapshots are stored.
    pub(super) fn in_memory(snapshot: Option<&SnapshotFiles>, persist: Persist) -> io::Result<Self> {
        Ok(Self::new(Current::in_memory(snapshot)?, None, Some(persist), SnapshotAfter::default()))
    }

    fn new(
        current: Current<C>,
        directories: Option<Arc<Directories>>,
        persist: Option<Persist>,
        thresholds: SnapshotAfter,
    ) -> Self {
        let shared = Shared {
            current: RwLock::new(current),
            directories,
            persist,
            snapshot: Mutex::new(None),
            thresholds,
            entries: AtomicU64::new(0),
            bytes: AtomicU64::new(0),
            due: Notify::new(),
            changed: std::array::from_fn(|_| AtomicU64::new(0)),
        };
        Self { replica: Replica { shared: Arc::new(shared) } }
    }

    /// Returns a read handle to the state.
    pub fn replica(&self) -> Replica<C> {
        self.replica.clone()
    }

    // The write goes to the page cache without a sync. It takes microseconds, unless RocksDB stalls writers because the
    // disk cannot keep up.
    fn apply_page(&self, page: Vec<EntryResponder<Types>>) -> io::Result<()> {
        let (mut batch, mut replies) = (WriteBatch::default(), Vec::with_capacity(page.len()));
        if let Some(rows) = self.apply_to_core(page, &mut batch, &mut replies)? {
            rows.write(batch)?;
        }
        for (responder, reply) in replies {
            responder.send(reply);
        }
        Ok(())
    }

    fn apply_to_core(
        &self,
        page: Vec<EntryResponder<Types>>,
        batch: &mut WriteBatch,
        replies: &mut Vec<(ApplyResponder<Types>, ReplyBytes)>,
    ) -> io::Result<Option<Arc<StateDatabase>>> {
        let mut changes = Changes::default();
        let mut current = self.replica.shared.current.write();
        for (entry, responder) in page {
            let mut reply = ReplyBytes::default();
            match entry.payload {
                EntryPayload::Blank => {}
                EntryPayload::Normal(command) => {
                    let command = C::decode_command(&command.0)
                        .map_err(|error| corrupt(format!("command {}: {error}", entry.log_id.index)))?;
                    let result = current.core.apply(&command, &mut changes);
                    if responder.is_some() {
                        reply = ReplyBytes(C::encode_reply(&result).into());
                    }
                }
                EntryPayload::Membership(membership) => {
                    current.applied.membership = StoredMembership::new(Some(entry.log_id), membership);
                }
            }
            current.applied.last = Some(entry.log_id);
            replies.extend(responder.map(|responder| (responder, reply)));
        }
        for change in changes.drain() {
            self.replica.shared.changed[usize::from(change.table)].fetch_add(1, Ordering::Release);
            match (&mut current.memory, change.value) {
                (None, Some(value)) => batch.put(row_key(change.table, &change.key), value),
                (None, None) => batch.delete(row_key(change.table, &change.key)),
                (Some(rows), Some(value)) => drop(rows.insert((change.table, change.key), value)),
                (Some(rows), None) => drop(rows.remove(&(change.table, change.key))),
            }
        }
        batch.put(APPLIED_KEY, records::encode(APPLIED_KEY, &current.applied));
        Ok(current.rows.clone())
    }

    fn count_applied(&self, entries: usize, bytes: usize) {
        let shared = &self.replica.shared;
        let entries = shared.entries.fetch_add(entries as u64, Ordering::Relaxed) + entries as u64;
        let bytes = shared.bytes.fetch_add(bytes as u64, Ordering::Relaxed) + bytes as u64;
        if entries >= shared.thresholds.entries || bytes >= shared.thresholds.bytes {
            shared.entries.store(0, Ordering::Relaxed);
            shared.bytes.store(0, Ordering::Relaxed);
            shared.due.notify_one();
        }
    }
}

impl<C: Core> RaftStateMachine<Types> for StateMachine<C> {
    type SnapshotData = SnapshotFiles;
    type SnapshotBuilder = SnapshotMaker<C>;

    async fn applied_state(&mut self) -> Result<(Option<LogIdOf>, StoredMembership), io::Error> {
        let applied = self.replica.applied();
        Ok((applied.last, applied.membership))
    }

    async fn apply<Entries>(&mut self, mut entries: Entries) -> Result<(), io::Error>
    where
        Entries: Stream<Item = Result<EntryResponder<Types>, io::Error>> + Unpin + OptionalSend,
    {
        let (mut page, mut bytes) = (Vec::new(), 0);
        while let Some(item) = entries.next().await {
            let item = item?;
            bytes += weight(&item.0);
            page.push(item);
            if page.len() >= PAGE_ENTRIES || bytes >= PAGE_BYTES {
                self.count_applied(page.len(), bytes);
                self.apply_page(std::mem::take(&mut page))?;
                bytes = 0;
            }
        }
        if !page.is_empty() {
            self.count_applied(page.len(), bytes);
            self.apply_page(page)?;
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotMaker<C> {
        SnapshotMaker { replica: self.replica() }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: SnapshotFiles) -> Result<(), io::Error> {
        if snapshot.meta() != *meta {
            return Err(corrupt(format!("snapshot {} does not match its announced metadata {meta}", snapshot.meta())));
        }
        let shared = self.replica.shared.clone();
        if let Some(persist) = &shared.persist {
            persist(&snapshot);
            replace(&shared, Current::in_memory(Some(&snapshot))?, snapshot);
            return Ok(());
        }
        tokio::task::spawn_blocking(move || install(&shared, &snapshot)).await.map_err(io::Error::other)?
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        let snapshot = self.replica.shared.snapshot.lock().clone();
        Ok(snapshot.map(|snapshot| Snapshot { meta: snapshot.meta(), snapshot }))
    }
}

fn install<C: Core>(shared: &Shared<C>, snapshot: &SnapshotFiles) -> io::Result<()> {
    let directories = shared.directories()?;
    let path = directories.new_path("state");
    snapshot.move_to(&directories, &path)?;
    let new = Current::<C>::load(&path, directories.lock())?;
    if new.applied != *snapshot.applied() {
        return Err(corrupt("the snapshot's contents do not match its declared log position"));
    }
    directories.switch(&path)?;
    let copy = SnapshotFiles::checkpoint(&directories, new.rows.as_ref().ok_or_else(not_stored)?)?;
    replace(shared, new, copy);
    Ok(())
}

fn replace<C>(shared: &Shared<C>, new: Current<C>, copy: SnapshotFiles) {
    let old = std::mem::replace(&mut *shared.current.write(), new);
    old.rows.iter().for_each(|rows| rows.retire());
    for count in &shared.changed {
        count.fetch_add(1, Ordering::Release);
    }
    *shared.snapshot.lock() = Some(copy);
}

/// Builds a snapshot while entries continue to be applied.
pub struct SnapshotMaker<C> {
    replica: Replica<C>,
}

impl<C: Core> RaftSnapshotBuilder<Types> for SnapshotMaker<C> {
    type SnapshotData = SnapshotFiles;

    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        let snapshot = self.replica.copy().await?;
        let meta = snapshot.meta();
        let mut latest = self.replica.shared.snapshot.lock();
        // A snapshot received from the leader in the meantime may be newer.
        if latest.as_ref().is_none_or(|latest| latest.applied().last <= snapshot.applied().last) {
            self.replica.shared.persist.iter().for_each(|persist| persist(&snapshot));
            *latest = Some(snapshot.clone());
        }
        Ok(Snapshot { meta, snapshot })
    }
}
