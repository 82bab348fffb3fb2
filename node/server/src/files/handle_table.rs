//! The filehandle table, for source handles that are too long to embed. Clients get a key, and the metadata store maps
//! it to the source's handle.
//!
//! Invariant: a key is in the metadata store before a client sees it, so every node can resolve any node's filehandles
//! for as long as the file exists.

use std::{
    collections::HashMap,
    hash::Hasher as _,
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
    time::Duration,
};

use forebay_meta::{
    Command, MetadataStore, Reply,
    state::{Bytes, HANDLES_MAX, HandleKey, Table},
};
use forebay_proto::nfs4::Status;
use forebay_vfs::SourceHandle;
use parking_lot::Mutex;
use quick_cache::sync::Cache;
use siphasher::sip128::{Hasher128, SipHasher24};

use super::handle_candidates::Candidates;

/// Capacity of the cache of rows: the working set of a busy node, at about 200 bytes each.
const CACHE_MAX: usize = 32_768;
/// Maximum number of handles awaiting registration, enough for all listings in progress. Further ones get DELAY.
const PENDING_MAX: usize = 65_536;
/// How long a reply waits for the registration of its handles, including the wait behind other replies.
const REGISTER_TIMEOUT: Duration = Duration::from_secs(8);

/// Maps keys to source handles.
#[derive(Debug)]
pub(crate) struct HandleTable {
    metadata: MetadataStore,
    hasher: SipHasher24,
    cache: Cache<HandleKey, SourceHandle>,
    pending: Mutex<HashMap<HandleKey, SourceHandle>>,
    /// Whether any handle is pending or being registered. Most replies have nothing to wait for.
    dirty: AtomicBool,
    /// Serializes flushes, so that a waiter finds its handles either registered or still pending.
    flush: tokio::sync::Mutex<()>,
    proposals: AtomicU64,
    /// Rows whose files are probably gone.
    pub(super) candidates: Candidates,
}

impl HandleTable {
    /// Creates the table with the cluster's key, so that all nodes derive the same handle keys.
    pub fn new(metadata: MetadataStore, key: &[u8; 16]) -> Self {
        Self {
            metadata,
            hasher: SipHasher24::new_with_key(key),
            cache: Cache::new(CACHE_MAX),
            pending: Mutex::default(),
            dirty: AtomicBool::new(false),
            flush: tokio::sync::Mutex::default(),
            proposals: AtomicU64::new(0),
            candidates: Candidates::default(),
        }
    }

    /// Returns the key of a handle on the file system with index `fsid`, and queues it for registration if it is new.
    /// The caller must await [`HandleTable::registered`] before a client sees the key.
    pub fn key_for(&self, fsid: u32, handle: &SourceHandle) -> Result<HandleKey, Status> {
        let key = self.key(fsid, handle);
        if self.cache.get(&key).is_some() {
            return Ok(key);
        }
        if self.row(&key)?.is_some() {
            self.cache.insert(key, *handle);
            return Ok(key);
        }
        let mut pending = self.pending.lock();
        if pending.len() >= PENDING_MAX {
            return Err(Status::Delay);
        }
        pending.insert(key, *handle);
        self.dirty.store(true, Ordering::Release);
        Ok(key)
    }

    /// Whether any handle awaits registration in the metadata store.
    pub fn has_pending(&self) -> bool {
        self.dirty.load(Ordering::Acquire)
    }

    /// Whether this handle was passed to [`HandleTable::key_for`] and is not in the metadata store yet.
    pub(crate) fn is_pending(&self, fsid: u32, handle: &SourceHandle) -> bool {
        self.has_pending() && self.pending.lock().contains_key(&self.key(fsid, handle))
    }

    /// Waits until all pending handles are in the metadata store. Fails with DELAY if that has no quorum.
    pub async fn registered(&self) -> Result<(), Status> {
        if !self.has_pending() {
            return Ok(());
        }
        tokio::time::timeout(REGISTER_TIMEOUT, self.flush_pending()).await.unwrap_or(Err(Status::Delay))
    }

    async fn flush_pending(&self) -> Result<(), Status> {
        let _guard = self.flush.lock().await;
        let batch: Vec<_> = self.pending.lock().iter().map(|(key, handle)| (*key, *handle)).collect();
        for part in batch.chunks(HANDLES_MAX) {
            self.register(part).await?;
        }
        let mut pending = self.pending.lock();
        for (key, _) in &batch {
            pending.remove(key);
        }
        if pending.is_empty() {
            self.dirty.store(false, Ordering::Release);
        }
        Ok(())
    }

    /// The number of Raft proposals made so far to register handles.
    pub fn proposals(&self) -> u64 {
        self.proposals.load(Ordering::Relaxed)
    }

    async fn register(&self, handles: &[(HandleKey, SourceHandle)]) -> Result<(), Status> {
        self.proposals.fetch_add(1, Ordering::Relaxed);
        let rows = handles.iter().map(|(key, handle)| (*key, Bytes::from(handle.as_bytes())));
        match self.metadata.propose(Command::RegisterHandles(rows.collect())).await {
            Ok(Reply::Done) => {
                handles.iter().for_each(|(key, handle)| self.cache.insert(*key, *handle));
                metrics::counter!("forebay_handles_registered_total").increment(handles.len() as u64);
                Ok(())
            }
            Ok(reply) => {
                tracing::error!(?reply, "metadata store rejected new filehandle table entries");
                Err(Status::ServerFault)
            }
            Err(error) => {
                tracing::error!(%error, "cannot write to the filehandle table; the client will retry");
                Err(Status::Delay)
            }
        }
    }

    pub fn find(&self, key: &HandleKey) -> Result<SourceHandle, Status> {
        if let Some(handle) = self.cache.get(key) {
            return Ok(handle);
        }
        let handle = self.row(key)?.as_deref().and_then(SourceHandle::new).ok_or(Status::Stale)?;
        self.cache.insert(*key, handle);
        Ok(handle)
    }

    /// Reads a row. A read error becomes DELAY, because clients treat STALE as permanent.
    fn row(&self, key: &HandleKey) -> Result<Option<Vec<u8>>, Status> {
        self.metadata.row(Table::Handles, key).map_err(|error| {
            tracing::error!(%error, "cannot read the filehandle table; the client will retry");
            Status::Delay
        })
    }

    /// Clears the cache of rows, after some have been removed.
    pub(super) fn clear_cache(&self) {
        self.cache.clear();
    }

    pub(super) fn key(&self, fsid: u32, handle: &SourceHandle) -> HandleKey {
        let mut hasher = self.hasher;
        hasher.write(&fsid.to_be_bytes());
        hasher.write(handle.as_bytes());
        hasher.finish128().as_bytes()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    fn plane() -> MetadataStore {
        MetadataStore::in_memory(forebay_meta::state::Identity { cluster: "c".into(), handle_key: [1; 16] })
    }

    fn handle(number: u32) -> SourceHandle {
        SourceHandle::new(&[number.to_be_bytes(); 32].concat()).unwrap()
    }

    #[tokio::test]
    async fn keys_are_stable_and_survive_a_restart() {
        let metadata = plane();
        let first = HandleTable::new(metadata.clone(), &[1; 16]);
        let keys: Vec<_> = (0..10_000).map(|number| first.key_for(1, &handle(number)).unwrap()).collect();
        assert!(
            first.has_pending() && first.find(&keys[0]).is_err(),
            "a key resolves only once it is in the metadata store"
        );
        first.registered().await.unwrap();
        assert!(!first.has_pending());
        assert_eq!(first.find(&keys[9_999]), Ok(handle(9_999)));
        assert_ne!(first.key_for(2, &handle(7)), Ok(keys[7]), "the same bytes on another file system");
        drop(first);
        let second = HandleTable::new(metadata, &[1; 16]);
        for number in [0, 7, 9_999_u32] {
            assert_eq!(second.key_for(1, &handle(number)), Ok(keys[number as usize]), "keys never change");
        }
        assert!(!second.has_pending(), "all keys were already in the metadata store");
        assert_eq!(second.find(&[9; 16]), Err(Status::Stale));
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn concurrent_registrations_are_stored_before_they_complete() {
        let table = Arc::new(HandleTable::new(plane(), &[1; 16]));
        let tasks = (0..16_u32).map(|task| {
            let table = table.clone();
            tokio::spawn(async move {
                for number in 0..40 {
                    // Half of the handles are shared with other tasks.
                    let source = handle(if number % 2 == 0 { number } else { task << 16 | number });
                    let key = table.key_for(1, &source).unwrap();
                    table.registered().await.unwrap();
                    assert!(table.row(&key).unwrap().is_some());
                }
            })
        });
        for task in tasks.collect::<Vec<_>>() {
            task.await.unwrap();
        }
        assert!(table.pending.lock().is_empty());
    }

    #[tokio::test]
    async fn full_pending_queue_returns_delay() {
        let table = HandleTable::new(plane(), &[1; 16]);
        let full = (0..).find(|&number| table.key_for(1, &handle(number)) == Err(Status::Delay));
        assert_eq!(full, Some(PENDING_MAX as u32));
        table.registered().await.unwrap();
        assert!(table.key_for(1, &handle(PENDING_MAX as u32)).is_ok());
    }
}
