//! Attribute timeouts: how long cached state is served without revalidation.

use std::time::Duration;

use forebay_cache::CachedVolume;
use forebay_cache::{CachedOptions, Consistency, Policy};
use forebay_fixtures::{apply, superuser};
use forebay_vfs::volume::Volume as _;

use crate::standalone::Bench;

/// Options with timeouts short enough for a test.
fn short_timeouts(consistency: Consistency) -> CachedOptions {
    let seconds = Duration::from_millis;
    let policy = Policy {
        acregmin: seconds(800),
        acregmax: seconds(3200),
        acdirmin: seconds(800),
        acdirmax: seconds(3200),
        ..Policy::preset(consistency)
    };
    CachedOptions { policy, ..CachedOptions::default() }
}

#[apply(in_virtual_time)]
async fn attributes_are_revalidated_once_after_timeout() {
    let bench = Bench::with(short_timeouts(Consistency::CloseToOpen)).await;
    bench.files.put("f", "old");
    let file = bench.lookup("f").await.unwrap();
    bench.upstream.take_calls();
    for _ in 0..10 {
        assert_eq!(bench.size(&file).await, 3);
    }
    assert_eq!(bench.calls(), 0);
    bench.files.put("f", "newer");
    tokio::time::sleep(Duration::from_millis(900)).await;
    assert_eq!(bench.size(&file).await, 5, "the attribute timeout has expired");
    assert_eq!(bench.calls(), 1);
}

#[apply(in_virtual_time)]
async fn attribute_timeout_grows_while_file_is_unchanged() {
    let bench = Bench::with(short_timeouts(Consistency::Scratch)).await;
    bench.files.put("f", "same");
    bench.settle().await;
    let file = bench.lookup("f").await.unwrap();
    bench.upstream.take_calls();
    // The timeouts are 0.8, 1.6, 3.2 and 3.2 s. A fixed one of 0.8 s would cause more revalidations.
    for _ in 0..60 {
        tokio::time::sleep(Duration::from_millis(50)).await;
        bench.size(&file).await;
    }
    assert_eq!(bench.calls(), 2);
}

#[apply(in_virtual_time)]
async fn open_revalidates_within_attribute_timeout() {
    let policy = Policy { acregmin: Duration::from_secs(60), ..Policy::preset(Consistency::CloseToOpen) };
    let bench = Bench::with(CachedOptions { policy, ..CachedOptions::default() }).await;
    bench.files.put("f", "one");
    assert_eq!(bench.cat("f").await, "one");
    tokio::time::sleep(Duration::from_millis(1100)).await;
    bench.files.put("f", "two!");
    let file = bench.lookup("f").await.unwrap();
    assert_eq!(bench.read(&file, 0, 9).await, "one", "without an open, the attribute timeout applies");
    assert_eq!(bench.cat("f").await, "two!");
}

#[apply(in_virtual_time)]
async fn opens_within_one_second_share_one_revalidation() {
    let bench = Bench::new(Consistency::OneSecond).await;
    bench.files.put("f", vec![1; 4096]);
    bench.settle().await;
    assert_eq!(bench.cat("f").await.len(), 4096);
    bench.upstream.take_calls();
    for _ in 0..20 {
        bench.cat("f").await;
    }
    assert_eq!(bench.calls(), 0);
    bench.upstream.take_calls();
    tokio::time::sleep(Duration::from_millis(1050)).await;
    for _ in 0..20 {
        bench.cat("f").await;
    }
    assert_eq!(bench.calls(), 1, "{:?}", bench.upstream.take_calls());
}

#[apply(in_virtual_time)]
async fn strict_policy_sees_every_out_of_band_change() {
    let bench = Bench::new(Consistency::Strict).await;
    for round in 0..50_usize {
        bench.files.put("f", vec![round as u8; round + 1]);
        let file = bench.lookup("f").await.unwrap();
        assert_eq!(bench.size(&file).await, round as u64 + 1);
        assert_eq!(bench.read(&file, 0, 100).await, vec![round as u8; round + 1]);
    }
}

#[apply(in_virtual_time)]
async fn scratch_policy_serves_warm_tree_without_source_calls() {
    let bench = Bench::new(Consistency::Scratch).await;
    for number in 0..20 {
        bench.files.put(&format!("f{number}"), format!("file {number}"));
    }
    bench.settle().await;
    for number in 0..20 {
        bench.cat(&format!("f{number}")).await;
    }
    bench.upstream.take_calls();
    tokio::time::sleep(Duration::from_millis(1100)).await;
    for number in 0..20 {
        assert_eq!(bench.cat(&format!("f{number}")).await, format!("file {number}"));
    }
    assert_eq!(bench.calls(), 0, "{:?}", bench.upstream.take_calls());
}

#[apply(in_virtual_time)]
async fn access_is_cached_per_user_and_invalidated_by_mode_change() {
    let bench = Bench::with(short_timeouts(Consistency::CloseToOpen)).await;
    bench.files.put("f", "secret");
    bench.files.chmod("f", 0o600);
    let file = bench.lookup("f").await.unwrap();
    let other_user = forebay_fixtures::user(77);
    assert!(bench.cached.access(&superuser(), &file).await.unwrap().read);
    assert!(!bench.cached.access(&other_user, &file).await.unwrap().read);
    bench.upstream.take_calls();
    assert!(!bench.cached.access(&other_user, &file).await.unwrap().read);
    assert_eq!(bench.calls(), 0);
    bench.files.chmod("f", 0o644);
    tokio::time::sleep(Duration::from_millis(900)).await;
    assert!(bench.cached.access(&other_user, &file).await.unwrap().read);
    // A mode change through the cache takes effect at once.
    let set = forebay_vfs::SetAttributes { mode: Some(0o600), ..Default::default() };
    bench.cached.set_attributes(&superuser(), &file, &set).await.unwrap();
    assert!(!bench.cached.access(&other_user, &file).await.unwrap().read);
}

/// NFSv3 has only ctime in place of a change attribute, and a client uses its cached data for as long as the change
/// attribute is the same.
#[apply(in_virtual_time)]
async fn change_attribute_advances_for_second_write_in_one_tick_of_nfs3_source() {
    let options = CachedOptions { policy: Policy::preset(Consistency::Strict), ..CachedOptions::default() };
    for (url, is_detected) in [("nfs3://filer/x", true), ("nfs://filer/x", false)] {
        let bench = Bench::with_url(url, options).await;
        bench.files.put("f", "one");
        let file = bench.open("f").await.unwrap();
        let first = bench.cached.attributes(&superuser(), &file).await.unwrap();
        *bench.upstream.frozen.lock().unwrap() = Some(file.state().attributes.clone());
        bench.files.put("f", "two");
        bench.settle().await;
        let later = bench.cached.attributes(&superuser(), &file).await.unwrap();
        assert_eq!(first.change != later.change, is_detected, "{url}");
        let again = bench.cached.attributes(&superuser(), &file).await.unwrap();
        assert_eq!(again.change, later.change, "the change attribute is stable afterwards");
    }
}

/// The source resolves group membership, which can change without a change to any file.
#[apply(in_virtual_time)]
async fn cached_access_expires_even_if_file_is_unchanged() {
    let bench = Bench::with(short_timeouts(Consistency::Scratch)).await;
    bench.files.put("f", "x");
    bench.settle().await;
    let file = bench.lookup("f").await.unwrap();
    bench.cached.access(&superuser(), &file).await.unwrap();
    let begun = std::time::Instant::now();
    let mut calls = 0;
    while begun.elapsed() < Duration::from_secs(8) {
        tokio::time::sleep(Duration::from_millis(100)).await;
        bench.cached.attributes(&superuser(), &file).await.unwrap();
        let before = bench.upstream.take_calls();
        bench.cached.access(&superuser(), &file).await.unwrap();
        calls += bench.upstream.take_calls().get("lookup_attributes").copied().unwrap_or(0);
        drop(before);
    }
    // The longest attribute timeout is 3.2 s.
    assert!((1..=3).contains(&calls), "{calls} access checks at the source");
}

/// A tool that purges by atime must see that a file is being read, even if the cache serves the reads.
#[apply(in_virtual_time)]
async fn cached_reads_update_source_atime_once_a_day() {
    for atime in [true, false] {
        let bench = Bench::with(CachedOptions { atime, ..short_timeouts(Consistency::CloseToOpen) }).await;
        for file in ["warm", "cold"] {
            bench.files.put(file, "x".repeat(1000));
        }
        bench.settle().await;
        let warm = bench.lookup("warm").await.unwrap();
        bench.upstream.take_calls();
        for _ in 0..5 {
            CachedVolume(bench.cached.clone()).tell_access(&superuser(), &(warm.clone() as _));
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
        assert_eq!(bench.upstream.take_calls().get("read").copied(), atime.then_some(1), "atime={atime}");
        // A file that was just read from the source needs no extra read to update its atime.
        let cold = bench.open("cold").await.unwrap();
        bench.upstream.take_calls();
        CachedVolume(bench.cached.clone()).tell_access(&superuser(), &(cold.clone() as _));
        tokio::time::sleep(Duration::from_millis(100)).await;
        assert_eq!(bench.upstream.take_calls().len(), 0);
    }
}

/// XFS before Linux 6.9 counts atime updates as changes, which would refetch the whole cache every day.
#[apply(in_virtual_time)]
async fn atime_updates_stop_if_source_counts_reads_as_changes() {
    let bench = Bench::with(short_timeouts(Consistency::CloseToOpen)).await;
    for file in ["one", "two", "three"] {
        bench.files.put(file, "x".repeat(1000));
    }
    bench.settle().await;
    bench.upstream.reads_change.store(true, std::sync::atomic::Ordering::Relaxed);
    let mut read = 0;
    for name in ["one", "two", "three"] {
        let file = bench.lookup(name).await.unwrap();
        bench.upstream.take_calls();
        CachedVolume(bench.cached.clone()).tell_access(&superuser(), &(file.clone() as _));
        tokio::time::sleep(Duration::from_millis(100)).await;
        read += bench.upstream.take_calls().get("read").copied().unwrap_or(0);
    }
    assert_eq!(read, 1, "only the first file is read to update its atime");
}
