//! [`LocalFile`], the bounded caches of `O_PATH` and data descriptors, and the table of pinned objects.
//!
//! Invariants:
//!
//! - The caches hold at most the configured number of descriptors. Objects in use keep theirs.
//! - A pinned object can be found by handle even after its last link is removed.
//! - A write-back error is not lost when the descriptor that would report it is closed.
//!
//! An object that is evicted and looked up again while in use briefly has two [`LocalFile`]s. State that both need is
//! therefore stored in tables, by key.

use std::{
    collections::HashMap,
    fmt,
    os::fd::{AsFd, BorrowedFd, OwnedFd},
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
    },
};

use forebay_vfs::{FileKind, ObjectId, SourceFsid, SourceHandle};
use parking_lot::Mutex;
use quick_cache::sync::Cache;
use rustix::io::Errno;
use xxhash_rust::xxh3::xxh3_128_with_seed;

use super::{mounts::Mount, sys};

/// Shards of the pin table: more than worker threads of a large machine.
const PIN_SHARDS: usize = 64;
/// Maximum number of recorded write-back errors. Beyond this, an arbitrary earlier one is dropped.
const FAILURES_MAX: usize = 4096;
/// Uncommitted bytes after which write-back of a file is started early. Smaller files may be deleted before they cause
/// any disk I/O.
const WRITE_BACK_BYTES: u64 = 8 << 20;

/// An object of a local source. It keeps the object (not its names) alive in the kernel.
pub struct LocalFile {
    pub(super) key: u128,
    pub(super) path: OwnedFd,
    pub(super) mount: Arc<Mount>,
    /// The `ctime` at which it was seen to have no ACL, in nanoseconds; 0: unknown.
    pub(super) no_acl_at: AtomicU64,
    fsid: SourceFsid,
    shared: Weak<Shared>,
    kind: FileKind,
    is_root: bool,
    handle: SourceHandle,
}

impl LocalFile {
    pub(super) fn new(
        shared: &Arc<Shared>,
        path: OwnedFd,
        mount: Arc<Mount>,
        id: &ObjectId,
        kind: FileKind,
        is_root: bool,
    ) -> Self {
        let shared = Arc::downgrade(shared);
        Self {
            key: key_of(id.fsid, &id.handle),
            path,
            mount,
            no_acl_at: AtomicU64::new(0),
            fsid: id.fsid,
            shared,
            kind,
            is_root,
            handle: id.handle,
        }
    }

    /// Which file system of the source.
    pub fn fsid(&self) -> SourceFsid {
        self.fsid
    }

    /// The handle, stable for the life of the object.
    pub fn handle(&self) -> &SourceHandle {
        &self.handle
    }

    /// The fsid and the handle.
    pub fn id(&self) -> ObjectId {
        ObjectId { fsid: self.fsid, handle: self.handle }
    }

    /// Kind of object; never changes.
    pub fn kind(&self) -> FileKind {
        self.kind
    }

    /// This is the root of the export.
    pub fn is_root(&self) -> bool {
        self.is_root
    }

    /// Pins the object, so that it stays usable after its last link is removed. Pins are reference-counted.
    pub fn pin(self: &Arc<Self>) {
        if let Some(shared) = self.shared.upgrade() {
            shared.pins(self.key).lock().entry(self.key).or_insert_with(|| (0, Arc::clone(self))).0 += 1;
        }
    }

    /// Undoes one [`LocalFile::pin`]. The last unpin of an unlinked object closes it, which frees its space.
    pub fn unpin(&self) {
        let Some(shared) = self.shared.upgrade() else {
            return;
        };
        let last = {
            let mut pins = shared.pins(self.key).lock();
            match pins.get_mut(&self.key) {
                Some((count, _)) if *count > 1 => {
                    *count -= 1;
                    None
                }
                _ => pins.remove(&self.key),
            }
        };
        if last.is_none() {
            return;
        }
        if sys::stat(&self.path).is_ok_and(|stat| stat.stx_nlink == 0) {
            shared.evict(self.key);
        } else {
            shared.release_unpinned_writer(self.key);
        }
    }

    pub(super) fn as_fd(&self) -> BorrowedFd<'_> {
        self.path.as_fd()
    }
}

impl fmt::Debug for LocalFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "LocalFile({:?} {:x} {:?})", self.kind, self.fsid.0, self.handle)
    }
}

/// The cache key of an object. A lookup by key also compares the full fsid and handle.
pub(super) fn key_of(fsid: SourceFsid, handle: &SourceHandle) -> u128 {
    xxh3_128_with_seed(handle.as_bytes(), fsid.0)
}

/// A descriptor for data, opened by root.
pub(super) struct DataFile {
    fd: OwnedFd,
    key: u128,
    /// There is written data that has not been flushed.
    dirty: AtomicBool,
    /// Bytes written since write-back was last started.
    unflushed: AtomicU64,
    shared: Weak<Shared>,
}

impl DataFile {
    pub(super) fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }

    pub(super) fn mark_dirty(&self) {
        self.dirty.store(true, Ordering::Relaxed);
    }

    /// Records an unstable write. With `may_block`, starts write-back of a long stream, which the client's COMMIT would
    /// require anyway.
    pub(super) fn record_write(&self, bytes: usize, may_block: bool) {
        self.mark_dirty();
        let unflushed = self.unflushed.fetch_add(bytes as u64, Ordering::Relaxed) + bytes as u64;
        if unflushed >= WRITE_BACK_BYTES && may_block {
            self.unflushed.store(0, Ordering::Relaxed);
            sys::begin_write_back(&self.fd);
        }
    }

    /// Flushes written data to disk.
    pub(super) fn sync(&self) -> Result<(), Errno> {
        // Clear the flag first, so that a concurrent write sets it again.
        self.dirty.store(false, Ordering::Relaxed);
        self.unflushed.store(0, Ordering::Relaxed);
        rustix::fs::fdatasync(&self.fd).inspect_err(|_| self.mark_dirty())
    }
}

impl Drop for DataFile {
    fn drop(&mut self) {
        // The kernel reports a write-back error only to descriptors that were open at the time, so flush before
        // closing.
        if self.dirty.load(Ordering::Relaxed)
            && let Err(errno) = rustix::fs::fdatasync(&self.fd)
            && let Some(shared) = self.shared.upgrade()
        {
            shared.record_failure(self.key, errno);
        }
    }
}

/// Pinned objects and their pin counts, by key.
type Pins = HashMap<u128, (usize, Arc<LocalFile>)>;

/// What all objects of one source share.
pub(super) struct Shared {
    files: Cache<u128, Arc<LocalFile>>,
    data: Cache<(u128, bool), Arc<DataFile>>,
    pins: [Mutex<Pins>; PIN_SHARDS],
    failures: Mutex<HashMap<u128, Errno>>,
    failure_count: AtomicUsize,
    /// Counts the write-back errors that were dropped unreported. It is part of the write verifier, so that clients then
    /// send their uncommitted data again.
    pub(super) dropped_failures: AtomicU64,
}

impl Shared {
    /// Half of the descriptors are for objects, half for their data.
    pub(super) fn new(max_open_files: usize) -> Self {
        let half = (max_open_files / 2).max(8);
        Self {
            files: Cache::new(half),
            data: Cache::new(half),
            pins: std::array::from_fn(|_| Mutex::default()),
            failures: Mutex::default(),
            failure_count: AtomicUsize::new(0),
            dropped_failures: AtomicU64::new(0),
        }
    }

    fn pins(&self, key: u128) -> &Mutex<Pins> {
        &self.pins[key as usize % PIN_SHARDS]
    }

    pub(super) fn is_pinned(&self, key: u128) -> bool {
        self.pins(key).lock().contains_key(&key)
    }

    /// The cached or pinned object with this handle.
    pub(super) fn find(&self, fsid: SourceFsid, handle: &SourceHandle) -> Option<Arc<LocalFile>> {
        let key = key_of(fsid, handle);
        let file = match self.files.get(&key) {
            Some(file) => file,
            None => {
                let pinned = self.pins(key).lock().get(&key).map(|(_, file)| Arc::clone(file))?;
                self.files.insert(key, Arc::clone(&pinned));
                pinned
            }
        };
        (file.fsid == fsid && file.handle == *handle).then_some(file)
    }

    pub(super) fn insert(&self, file: &Arc<LocalFile>) {
        self.files.insert(file.key, Arc::clone(file));
    }

    /// Closes an object's cached descriptors, unless it is pinned.
    pub(super) fn evict(&self, key: u128) {
        if self.is_pinned(key) {
            return;
        }
        self.files.remove(&key);
        self.data.remove(&(key, false));
        self.data.remove(&(key, true));
    }

    /// All objects in the cache.
    pub(super) fn cached(&self) -> Vec<Arc<LocalFile>> {
        self.files.iter().map(|(_, file)| file).collect()
    }

    pub(super) fn find_data(&self, key: u128, writable: bool) -> Option<Arc<DataFile>> {
        self.data.get(&(key, writable))
    }

    pub(super) fn insert_data(self: &Arc<Self>, key: u128, writable: bool, fd: OwnedFd) -> Arc<DataFile> {
        let file = Arc::new(DataFile {
            fd,
            key,
            dirty: AtomicBool::new(false),
            unflushed: AtomicU64::new(0),
            shared: Arc::downgrade(self),
        });
        self.data.insert((key, writable), Arc::clone(&file));
        file
    }

    /// Closes the write descriptor of an unpinned object, because it would make local execution fail with `ETXTBSY`. A
    /// descriptor with unflushed data stays open until the commit or the next sweep.
    pub(super) fn release_unpinned_writer(&self, key: u128) {
        if !self.is_pinned(key) {
            self.data.remove_if(&(key, true), |file| !file.dirty.load(Ordering::Relaxed));
        }
    }

    /// Flushes and closes the write descriptors of all unpinned objects.
    pub(super) fn sweep_writers(&self) {
        let keys: Vec<u128> =
            self.data.iter().filter(|((_, writable), _)| *writable).map(|((key, _), _)| key).collect();
        for key in keys.into_iter().filter(|&key| !self.is_pinned(key)) {
            self.data.remove(&(key, true));
        }
    }

    /// Closes all idle descriptors. Called when the process has run out of them.
    pub(super) fn close_idle(&self) {
        self.data.clear();
        self.files.clear();
    }

    fn record_failure(&self, key: u128, errno: Errno) {
        let mut failures = self.failures.lock();
        if failures.len() >= FAILURES_MAX
            && !failures.contains_key(&key)
            && let Some(&victim) = failures.keys().next()
        {
            failures.remove(&victim);
            self.dropped_failures.fetch_add(1, Ordering::AcqRel);
        }
        failures.insert(key, errno);
        self.failure_count.store(failures.len(), Ordering::Release);
    }

    /// Takes a write-back error that was recorded when a descriptor was closed.
    pub(super) fn take_failure(&self, key: u128) -> Option<Errno> {
        if self.failure_count.load(Ordering::Acquire) == 0 {
            return None;
        }
        let mut failures = self.failures.lock();
        let failure = failures.remove(&key);
        self.failure_count.store(failures.len(), Ordering::Release);
        failure
    }
}

impl fmt::Debug for Shared {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Shared").field("files", &self.files.len()).field("data", &self.data.len()).finish()
    }
}
