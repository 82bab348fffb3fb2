//! Caches the results of a name service that may hang or fail.
use std::{
    hash::Hash,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use quick_cache::sync::Cache;
use tokio::{sync::Semaphore, time::timeout};

const ENTRIES_MAX: usize = 16 << 10;
const POSITIVE_TTL: Duration = Duration::from_secs(600);
const NEGATIVE_TTL: Duration = Duration::from_secs(60);
/// How long a value stays in use after its first failed refresh. NSS often reports an outage as "not found".
const OUTAGE_MAX: Duration = Duration::from_secs(3600);
/// How long a request waits for the refresh of an expired result before it uses that result.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(1);
/// A name service that hangs occupies at most this many threads.
const LOOKUPS_MAX: usize = 8;

/// The limit on lookup threads, which all caches of one name service share.
pub(crate) fn thread_limit() -> Arc<Semaphore> {
    Arc::new(Semaphore::new(LOOKUPS_MAX))
}

#[derive(Clone, Debug)]
struct Entry<V> {
    value: Option<V>,
    expires: Instant,
    /// When the first of the consecutive failed lookups began.
    failing_since: Option<Instant>,
}

impl<V> Entry<V> {
    fn after_lookup(found: Option<V>, previous: Option<Self>, now: Instant) -> Self {
        if found.is_some() {
            return Self { value: found, expires: now + POSITIVE_TTL, failing_since: None };
        }
        let since = previous.as_ref().and_then(|entry| entry.failing_since).unwrap_or(now);
        let value = previous.and_then(|entry| entry.value).filter(|_| now < since + OUTAGE_MAX);
        Self { value, expires: now + NEGATIVE_TTL, failing_since: Some(since) }
    }
}

#[derive(Debug)]
pub(crate) struct LookupCache<K, V> {
    entries: Arc<Cache<K, Entry<V>>>,
    threads: Arc<Semaphore>,
    /// No request waits for a refresh until then. A listing would otherwise wait once for each of its owners.
    hung_until: Mutex<Option<Instant>>,
}

impl<K: Clone + Eq + Hash + Send + Sync + 'static, V: Clone + Send + Sync + 'static> LookupCache<K, V> {
    pub(crate) fn new(threads: Arc<Semaphore>) -> Self {
        Self { entries: Arc::new(Cache::new(ENTRIES_MAX)), threads, hung_until: Mutex::default() }
    }

    /// The value of `key`. If its result is absent or has expired, `lookup` runs on a blocking thread.
    pub(crate) async fn get<F>(&self, key: K, now: Instant, lookup: F) -> Option<V>
    where
        F: FnOnce(&K) -> Option<V> + Send + 'static,
    {
        let Some(cached) = self.entries.get(&key) else { return self.refresh(key, now, lookup).await };
        if now < cached.expires {
            return cached.value;
        }
        // Other requests use the expired result meanwhile.
        self.entries.insert(key.clone(), Entry { expires: now + NEGATIVE_TTL, ..cached.clone() });
        let is_hung = self.hung_until.lock().is_some_and(|until| now < until);
        // A timeout of zero still starts the lookup if a thread is free.
        let limit = if is_hung { Duration::ZERO } else { REFRESH_TIMEOUT };
        let refreshed = timeout(limit, self.refresh(key, now, lookup)).await;
        if refreshed.is_err() && !is_hung {
            tracing::warn!("the name service does not answer; using expired owner mappings");
            *self.hung_until.lock() = Some(now + NEGATIVE_TTL);
        }
        refreshed.unwrap_or(cached.value)
    }

    async fn refresh(&self, key: K, now: Instant, lookup: impl FnOnce(&K) -> Option<V> + Send + 'static) -> Option<V> {
        let (permit, entries) = (self.threads.clone().acquire_owned().await.ok()?, self.entries.clone());
        // The thread stores the result, so that a lookup which outlasts its caller serves the next one.
        let run = move || {
            let _permit = permit;
            let entry = Entry::after_lookup(lookup(&key), entries.get(&key), now);
            entries.insert(key, entry.clone());
            entry.value
        };
        tokio::task::spawn_blocking(run).await.ok()?
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use tokio::sync::RwLock;

    use super::*;

    #[tokio::test]
    async fn value_survives_failed_lookups_for_an_hour() {
        let (cache, start) = (LookupCache::new(thread_limit()), Instant::now());
        for (minute, found, expected) in [
            (0, None, None),
            (1, Some(7), Some(7)),
            (10, Some(8), Some(7)),
            (500, None, Some(7)),
            (501, Some(8), Some(8)),
            (550, None, Some(8)),
            (609, None, Some(8)),
            (610, None, None),
            (611, Some(9), Some(9)),
        ] {
            let now = start + Duration::from_secs(60 * minute);
            assert_eq!(cache.get("alice", now, move |_| found).await, expected, "minute {minute}");
        }
    }

    #[tokio::test]
    async fn hung_name_service_delays_one_request_and_occupies_few_threads() {
        let (cache, start) = (LookupCache::new(thread_limit()), Instant::now());
        for key in 0..200 {
            cache.get(key, start, |key| Some(*key)).await;
        }
        let (gate, started) = (Arc::new(RwLock::new(())), Arc::new(AtomicUsize::new(0)));
        let hang = gate.write().await;
        let listing = async {
            for key in 0..200 {
                let (gate, started) = (gate.clone(), started.clone());
                let lookup = move |_: &u32| {
                    started.fetch_add(1, Ordering::Relaxed);
                    drop(gate.blocking_read());
                    Some(1000)
                };
                assert_eq!(cache.get(key, start + POSITIVE_TTL, lookup).await, Some(key));
            }
        };
        assert!(timeout(10 * REFRESH_TIMEOUT, listing).await.is_ok(), "the listing waits for each owner");
        drop(hang);
        drop(cache.threads.acquire_many(LOOKUPS_MAX as u32).await);
        assert_eq!(started.load(Ordering::Relaxed), LOOKUPS_MAX);
        assert_eq!(cache.get(1, start + POSITIVE_TTL, |_| None).await, Some(1000), "a late result is cached");
    }
}
