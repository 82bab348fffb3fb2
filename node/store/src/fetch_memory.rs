//! The memory for chunks on their way into a cache.

use forebay_pages::Account;

use crate::Cache;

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
