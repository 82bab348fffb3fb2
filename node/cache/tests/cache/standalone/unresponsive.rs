//! The cache in front of an unresponsive source.

use std::{sync::atomic::Ordering, time::Duration};

use forebay_cache::{CachedOptions, Consistency, Policy};
use forebay_fixtures::{apply, superuser};
use forebay_vfs::SourceError;

use crate::standalone::Bench;

/// Opens within this interval may share one revalidation.
const OPEN_COALESCING_INTERVAL: Duration = Duration::from_secs(1);

/// A cache with short attribute timeouts and the given `serve_stale`.
async fn short_timeouts(serve_stale: Duration) -> Bench {
    let window = Duration::from_millis(100);
    let policy = Policy {
        acregmin: window,
        acregmax: window,
        acdirmin: window,
        acdirmax: window,
        serve_stale,
        ..Policy::preset(Consistency::CloseToOpen)
    };
    let bench = Bench::with(CachedOptions { policy, ..CachedOptions::default() }).await;
    bench.files.put("known", "known data");
    bench.files.put("other", "other data");
    bench.settle().await;
    assert_eq!(bench.cat("known").await, "known data");
    bench
}

#[apply(in_virtual_time)]
async fn source_outage_serves_cached_files_and_fails_other_requests() {
    let bench = short_timeouts(Duration::from_secs(3600)).await;
    let file = bench.open("known").await.unwrap();
    bench.upstream.down.store(true, Ordering::Relaxed);
    // Wait until no open can share an earlier revalidation.
    tokio::time::sleep(OPEN_COALESCING_INTERVAL + Duration::from_millis(200)).await;
    assert_eq!(bench.cat("known").await, "known data", "cached data is served while the source is down");
    assert_eq!(bench.lookup("known").await.unwrap().key(), file.key());
    assert_eq!(bench.open("other").await.unwrap_err(), SourceError::Unavailable);
    let write = bench.cached.write(&superuser(), &file, 0, "x".into(), false).await;
    assert_eq!(write.unwrap_err(), SourceError::Unavailable);
    bench.upstream.down.store(false, Ordering::Relaxed);
    assert_eq!(bench.cat("known").await, "known data");
    assert_eq!(bench.cat("other").await, "other data");
}

#[apply(in_virtual_time)]
async fn serve_stale_bounds_age_of_cached_state() {
    let bench = short_timeouts(OPEN_COALESCING_INTERVAL).await;
    bench.upstream.down.store(true, Ordering::Relaxed);
    tokio::time::sleep(OPEN_COALESCING_INTERVAL + Duration::from_millis(200)).await;
    assert_eq!(bench.open("known").await.unwrap_err(), SourceError::Unavailable);
    bench.upstream.down.store(false, Ordering::Relaxed);
    assert_eq!(bench.cat("known").await, "known data", "the source has recovered");
    assert_eq!(bench.cat("other").await, "other data");
}

#[apply(in_virtual_time)]
async fn strict_policy_serves_nothing_while_source_is_down() {
    let bench = Bench::new(Consistency::Strict).await;
    bench.files.put("f", "data");
    assert_eq!(bench.cat("f").await, "data");
    bench.upstream.down.store(true, Ordering::Relaxed);
    assert_eq!(bench.open("f").await.unwrap_err(), SourceError::Unavailable);
}

#[apply(in_virtual_time)]
async fn write_with_unknown_outcome_invalidates_cached_data() {
    let bench = Bench::new(Consistency::Scratch).await;
    bench.files.put("f", "before");
    bench.settle().await;
    assert_eq!(bench.cat("f").await, "before");
    let file = bench.open("f").await.unwrap();
    bench.upstream.down.store(true, Ordering::Relaxed);
    bench.cached.write(&superuser(), &file, 0, "x".into(), false).await.unwrap_err();
    bench.files.put("f", "xefore");
    bench.upstream.down.store(false, Ordering::Relaxed);
    assert_eq!(bench.cat("f").await, "xefore");
}
