//! What `warm` and `pin` report as done is in the cache, because the check of the pin limit and the flush follow at once.

use std::{pin::pin, sync::atomic::Ordering, time::Duration};

use forebay_cache::{
    CachedOptions,
    manage::{progress::Progress, warm::WarmOptions},
};
use forebay_fixtures::{apply, in_virtual_time, model::pattern, superuser};
use forebay_store::{Cache, CacheOptions, StoreOptions};
use futures_util::future::join_all;
use tokio::time::timeout;

use crate::{standalone::Bench, whole_tree};

const MIB: u64 = 1 << 20;
const CHUNKS: u64 = 32;

/// The source is so slow that fetches give up their memory, and must wait for it again before their data is cached.
#[apply(in_virtual_time)]
async fn chunk_counts_as_done_only_once_it_is_cached() {
    for chunks_of_a_client in [0, CHUNKS] {
        let cache = Cache::open(CacheOptions::ram(128 * MIB)).unwrap();
        let bench = Bench::with_cache("test://x", CachedOptions::default(), cache.clone()).await;
        bench.files.put("large", pattern((CHUNKS * MIB) as usize));
        bench.settle().await;
        let (file, user) = (bench.lookup("large").await.unwrap(), superuser());
        bench.upstream.delay_us.store(1_500_000, Ordering::Relaxed);
        let (target, progress) = (whole_tree(&bench.cached, &file), Progress::default());
        let options = WarmOptions { parallel: Some(CHUNKS as usize), pin: false };
        let reads = (0..chunks_of_a_client).map(|index| bench.cached.read(&user, &file, index * MIB, MIB as usize));
        let mut work = pin!(async { tokio::join!(target.warm(&options, &progress), join_all(reads)) });
        while timeout(Duration::from_millis(100), &mut work).await.is_err() {
            let (done, cached) = (progress.now().0.done_bytes / MIB, cache.stats().ram.chunks);
            assert!(done <= cached, "{done} chunks are done and {cached} cached, with {chunks_of_a_client} reads");
        }
        assert_eq!((progress.now().0.done_bytes / MIB, cache.stats().ram.chunks), (CHUNKS, CHUNKS));
    }
}

/// A store that is stalled or has failed leaves the data in RAM, as one that is closed does.
#[apply(in_virtual_time)]
async fn file_that_no_store_has_taken_does_not_count_as_pinned() {
    let home = tempfile::tempdir().unwrap();
    let store = Some(StoreOptions { bytes: Some(64 * MIB), ..StoreOptions::at(home.path()) });
    let cache = Cache::open(CacheOptions { store, ..CacheOptions::ram(16 * MIB) }).unwrap();
    cache.close().await;
    let bench = Bench::with_cache("test://x", CachedOptions::default(), cache).await;
    for (name, size) in [("empty", 0), ("small", 100), ("large", 3 * MIB)] {
        bench.files.put(name, pattern(size as usize));
    }
    bench.settle().await;
    for run in ["fetching", "cached"] {
        let progress = Progress::default();
        whole_tree(&bench.cached, &bench.root).warm(&WarmOptions { parallel: None, pin: true }, &progress).await;
        let (totals, failures) = (progress.now().0, progress.failures());
        assert_eq!((totals.pinned_files, totals.failed), (1, 2), "{run}: {totals:?}");
        assert!(failures.iter().all(|failure| failure.reason.contains("NVMe store")), "{failures:?}");
    }
}
