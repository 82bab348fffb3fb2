//! What other crates need of the store beyond its released interface. Unstable: this module is not covered by the
//! compatibility promise.

pub mod parts;

use std::sync::Arc;

use forebay_pages::internal::Account;

use crate::{Cache, CacheOptions, OpenError, store::writer::Opener, stores::Stores};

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
