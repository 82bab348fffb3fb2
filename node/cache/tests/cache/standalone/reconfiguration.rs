//! Changing the policy of a source, or the connection to it, while it is in use.

use std::{sync::atomic::Ordering, time::Duration};

use forebay_cache::{CachedOptions, CachedSource, Consistency, Policy};
use forebay_fixtures::{apply, model::Files, ram_cache, superuser, upstream::Upstream};
use forebay_sources::{
    budget::{Budget, BudgetMode},
    metered::MeteredSource,
};
use forebay_vfs::{
    SourceError,
    remote::{Purpose, RemoteSource, RequestContext, SourceCalls as _},
};

use crate::standalone::Bench;

fn options(consistency: Consistency) -> CachedOptions {
    CachedOptions { policy: Policy::preset(consistency), ..CachedOptions::default() }
}

#[apply(in_virtual_time)]
async fn policy_change_applies_immediately_and_preserves_cached_data() {
    let bench = Bench::with(options(Consistency::Scratch)).await;
    bench.files.put("f", "old");
    bench.settle().await;
    let file = bench.open("f").await.unwrap();
    assert_eq!(bench.cat("f").await, "old");
    bench.files.put("f", "newer");
    assert_eq!(bench.size(&file).await, 3, "the attribute timeout is one minute");
    bench.cached.reconfigure(options(Consistency::Strict));
    assert_eq!(bench.size(&file).await, 5);
    bench.settle().await;
    assert_eq!(bench.cat("f").await, "newer");
    bench.upstream.read_bytes.store(0, Ordering::Relaxed);
    // A running attribute timeout of a minute is cut to the new, shorter one.
    bench.cached.reconfigure(options(Consistency::Scratch));
    bench.size(&file).await;
    let short = Policy {
        acregmin: Duration::ZERO,
        acregmax: Duration::from_millis(200),
        ..Policy::preset(Consistency::Scratch)
    };
    let less = CachedOptions { policy: short, metadata_bytes: 8 << 20, ..CachedOptions::default() };
    bench.cached.reconfigure(less);
    tokio::time::sleep(Duration::from_millis(300)).await;
    bench.upstream.take_calls();
    bench.size(&file).await;
    assert_eq!(bench.calls(), 1);
    assert_eq!(bench.cat("f").await, "newer");
    assert_eq!(bench.upstream.read_bytes.load(Ordering::Relaxed), 0, "no byte is fetched twice");
}

/// Calls in flight complete on the old connection, which is closed only afterwards. Cached data stays valid.
#[apply(in_virtual_time)]
async fn replacing_source_connection_preserves_calls_in_flight_and_cached_data() {
    let files = Files::default();
    files.put("f", "content");
    let connect = || Upstream::new(files.0.clone());
    let (first, second) = (connect(), connect());
    let metered = MeteredSource::new(first.clone(), Budget::new(BudgetMode::None, None, 0.0), "test", None);
    let cached = CachedSource::new(("/x", "test://x"), metered.clone(), ram_cache(), options(Consistency::Strict), 1);
    let who = superuser();
    let root = cached.root(&who).await.unwrap();
    let (file, _) = cached.lookup_to_open(&who, &root, b"f").await.unwrap();
    assert_eq!(cached.read(&who, &file, 0, 100).await.unwrap().0, "content");

    first.delay_us.store(400_000, Ordering::Relaxed);
    let slow = {
        let (cached, file, who) = (cached.clone(), file.clone(), who.clone());
        tokio::spawn(async move { cached.attributes(&who, &file).await })
    };
    while first.in_flight.load(Ordering::Relaxed) == 0 {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    assert!(metered.replace_connection(second.clone()));
    metered.set_budget(BudgetMode::Elastic, None);
    assert!(!metered.close_retired().await, "a call is in flight on the old connection");
    assert!(!first.closed.load(Ordering::Relaxed));
    let by = RequestContext { user: who.clone(), purpose: Purpose::Client };
    metered.root(&by).await.unwrap();
    assert_eq!(second.take_calls().len(), 1, "the next call uses the new connection");
    assert_eq!(slow.await.unwrap().unwrap().size, 7);
    assert!(metered.close_retired().await);
    assert!(first.closed.load(Ordering::Relaxed));
    assert_eq!(cached.read(&who, &file, 0, 100).await.unwrap().0, "content");
    assert_eq!(second.read_bytes.load(Ordering::Relaxed), 0, "the data is still cached");

    metered.close().await;
    assert!(second.closed.load(Ordering::Relaxed));
    assert_eq!(metered.root(&by).await.unwrap_err(), SourceError::Stale);
    assert!(!metered.replace_connection(connect()), "a closed source stays closed");
}
