//! Bounds the chunks that wait for room in the cache, without letting slow fetches block fast ones.

use std::{future::Future, pin::Pin, time::Duration};

use forebay_pages::{Account, Charge};

/// A fetch that takes longer waits for the source, not for the cache. Flow control bounds those.
const SLOW_FETCH: Duration = Duration::from_secs(1);

/// The right to hold one fetched chunk or part in memory until the cache takes it.
#[derive(Debug)]
pub(crate) struct FetchPermit {
    account: Account,
    bytes: u64,
    charge: Option<Charge>,
}

impl FetchPermit {
    pub(crate) async fn acquire(account: &Account, bytes: u64) -> Self {
        Self { account: account.clone(), bytes, charge: Some(account.charge(bytes as usize).await) }
    }

    /// Runs a fetch, and releases the permit if it is slow. The fetch is boxed, so that it takes no memory while its task
    /// waits for a permit or for the cache.
    pub(crate) async fn during<T>(&mut self, mut fetch: Pin<Box<impl Future<Output = T>>>) -> T {
        if let Ok(fetched) = forebay_percore::time::timeout(SLOW_FETCH, &mut fetch).await {
            return fetched;
        }
        self.charge = None;
        fetch.await
    }

    /// Waits for the permit if a slow fetch has released it.
    pub(crate) async fn reacquire(&mut self) {
        if self.charge.is_none() {
            *self = Self::acquire(&self.account, self.bytes).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::data::CHUNK_BYTES;

    #[tokio::test]
    async fn stuck_fetch_does_not_block_others() {
        let permits = Account::new(CHUNK_BYTES);
        let mut stuck = FetchPermit::acquire(&permits, crate::CHUNK).await;
        stuck.during(Box::pin(async {})).await;
        assert_eq!(permits.used(), CHUNK_BYTES);
        let other = stuck
            .during(Box::pin(tokio::time::timeout(SLOW_FETCH * 10, FetchPermit::acquire(&permits, crate::CHUNK))))
            .await;
        drop(other.expect("the slow fetch has released its permit"));
        stuck.reacquire().await;
        assert_eq!(permits.used(), CHUNK_BYTES);
    }
}
