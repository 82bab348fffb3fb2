//! What other crates need of the store beyond its released interface. Unstable: this module is not covered by the
//! compatibility promise.

pub mod parts;

use std::sync::Arc;

use bytes::Bytes;
use forebay_pages::internal::Account;

use crate::{Cache, CacheOptions, ChunkKey, OpenError, Tier, store::writer::Opener, stores::Stores};

/// A part of a chunk of up to this size counts as a use of all of it. That is how a peer reports its use of a small file.
pub const SMALL_CHUNK_MAX: usize = crate::store::SMALL_CHUNK_MAX;

/// The memory for chunks on their way into a cache.
#[derive(Debug)]
pub struct FetchMemory {
    pub fetches: Account,
    /// For fills on behalf of peers. A fetch may wait for a peer's fill, so one account for both could deadlock.
    pub fills: Account,
    pub read_ahead: Account,
}

impl FetchMemory {
    /// Children of the cache's accounts, with these limits. The first call gives the accounts twice as much, so that one
    /// slow source takes nothing from another.
    pub fn of_export(cache: &Cache, fetch_bytes: usize, read_ahead_bytes: usize) -> Self {
        let all = cache.fetch_memory.get_or_init(|| {
            let [fetches, fills, read_ahead] =
                [fetch_bytes, fetch_bytes, read_ahead_bytes].map(|it| Account::new(2 * it));
            Self { fetches, fills, read_ahead }
        });
        let (fetches, fills) = (all.fetches.child(fetch_bytes), all.fills.child(fetch_bytes));
        Self { fetches, fills, read_ahead: all.read_ahead.child(read_ahead_bytes) }
    }
}

/// The data that each tier has for a key. That does not count as a use of it.
pub async fn copies(cache: &Cache, key: &ChunkKey) -> Vec<(Tier, Bytes)> {
    let key = cache.inherited.key(key);
    let mut copies = Vec::from_iter(cache.ram.peek(&key).map(|bytes| (Tier::Ram, bytes)));
    for store in cache.stores.running() {
        copies.extend(store.get_unnoticed(key).await.map(|bytes| (Tier::Nvme, bytes)));
    }
    copies
}

/// The most that a store in this directory can have, which need not exist yet. `None` if that is unknown.
pub fn room_in(directory: &std::path::Path) -> Option<u64> {
    let existing = directory
        .ancestors()
        .map(|it| if it.as_os_str().is_empty() { ".".as_ref() } else { it })
        .find(|it| it.exists());
    let space = rustix::fs::statvfs(existing.filter(|it| it.is_dir())?).ok().filter(|space| space.f_blocks > 0)?;
    let files = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let own = files.filter(|file| file.file_name().to_string_lossy().starts_with(crate::store::open::FILE_NAME));
    Some(space.f_bavail * space.f_frsize + own.filter_map(|file| Some(file.metadata().ok()?.len())).sum::<u64>())
}

pub fn is_pinned(cache: &Cache, file: u128) -> bool {
    cache.stores.running().any(|store| store.is_pinned(file))
}

/// Opens a cache with one store that uses no thread, for a device that never blocks. The future is the store's writer,
/// which the caller must run. It ends after [`Cache::close`].
///
/// # Errors
/// The store cannot be opened.
pub fn open_inline(
    options: &CacheOptions,
    opener: Opener,
) -> Result<(Arc<Cache>, impl Future<Output = ()> + use<>), OpenError> {
    let mut writer = None;
    let (cache, mut errors) = Cache::build(options, 1, (crate::wall_clock, crate::RETRY), |common| {
        match Stores::open_inline(opener, common) {
            Ok((stores, future)) => {
                writer = Some(future);
                (stores, Vec::new())
            }
            Err(error) => (Stores::default(), vec![error]),
        }
    });
    writer.map(|writer| (cache, writer)).ok_or_else(|| errors.remove(0))
}

/// A number for each store of a cache, which stays with its device until it is formatted again.
pub fn store_ids(cache: &Cache) -> Vec<u64> {
    cache.stores.ids()
}
