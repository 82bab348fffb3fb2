//! READDIR: each page is fetched from the source once and populates the dentry and attribute caches.

use std::{collections::BTreeSet, ops::ControlFlow, time::Duration};

use forebay_cache::{CachedOptions, Consistency, Policy};
use forebay_fixtures::{apply, superuser};
use forebay_vfs::EntryObject;

use crate::standalone::Bench;

/// Lists all names in calls of at most `max` entries.
async fn list(bench: &Bench, max: usize) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    let mut cookie = 0;
    loop {
        let mut last = cookie;
        let mut sink = |entry: forebay_vfs::DirectoryEntry<forebay_fixtures::File>| {
            last = entry.cookie;
            assert!(matches!(entry.file, Some(Ok(EntryObject::Told { .. }))));
            assert!(names.insert(String::from_utf8(entry.name.to_vec()).unwrap()), "duplicate entry");
            ControlFlow::Continue(())
        };
        let who = superuser();
        let end = bench.cached.read_directory(&who, &bench.root, cookie, (max, 1 << 20), true, &mut sink).await;
        let end = end.unwrap();
        assert!(end || last != cookie, "no progress");
        cookie = last;
        if end {
            return names;
        }
    }
}

#[apply(in_virtual_time)]
async fn listing_is_complete_at_any_page_size_and_then_cached() {
    // Each cookie at which a call stopped is charged for the rest of its page. This limit fits a few hundred.
    let policy = Policy::preset(Consistency::Scratch);
    let bench = Bench::with(CachedOptions { policy, metadata_bytes: 4 << 30, ..CachedOptions::default() }).await;
    let expected: BTreeSet<_> = (0..3000).map(|number| format!("file-{number}")).collect();
    expected.iter().for_each(|name| bench.files.put(name, "x"));
    bench.settle().await;
    for max in [7, 100, 10_000] {
        assert_eq!(list(&bench, max).await, expected);
    }
    bench.upstream.take_calls();
    assert_eq!(list(&bench, 50).await, expected);
    assert_eq!(bench.calls(), 0, "{:?}", bench.upstream.take_calls());
    // The listing has cached every file's dentry and attributes.
    for name in expected.iter().take(50) {
        let file = bench.lookup(name).await.unwrap();
        assert_eq!(bench.size(&file).await, 1);
    }
    assert_eq!(bench.calls(), 0, "{:?}", bench.upstream.take_calls());
}

#[apply(in_virtual_time)]
async fn listing_reflects_own_creates_and_removes() {
    let bench = Bench::new(Consistency::Scratch).await;
    bench.files.put("a", "");
    assert_eq!(list(&bench, 100).await.len(), 1);
    let set = forebay_vfs::SetAttributes { mode: Some(0o600), ..Default::default() };
    bench.cached.create(&superuser(), &bench.root, b"b", true, &set).await.unwrap();
    assert_eq!(list(&bench, 100).await.len(), 2);
    bench.cached.remove(&superuser(), &bench.root, b"a", false).await.unwrap();
    assert_eq!(list(&bench, 100).await, BTreeSet::from(["b".to_owned()]));
    // The silly-rename name of an open, removed file is not listed.
    let (_, hidden) = bench.cached.remove(&superuser(), &bench.root, b"b", true).await.unwrap();
    assert!(list(&bench, 100).await.is_empty());
    drop(hidden);
}

#[apply(in_virtual_time)]
async fn listing_shows_out_of_band_create_after_attribute_timeout() {
    let mut options = forebay_cache::CachedOptions::default();
    options.policy.acdirmin = Duration::from_millis(200);
    let bench = Bench::with(options).await;
    bench.files.put("a", "");
    assert_eq!(list(&bench, 100).await.len(), 1);
    bench.files.put("b", "");
    tokio::time::sleep(Duration::from_millis(250)).await;
    assert_eq!(list(&bench, 100).await.len(), 2);
}

#[apply(in_virtual_time)]
async fn concurrent_listings_are_coalesced() {
    let mut pages = Vec::new();
    for listers in [1, 20] {
        let bench = Bench::new(Consistency::Scratch).await;
        for number in 0..2000 {
            bench.files.put(&format!("file-{number}"), "");
        }
        // Wait until the directory's version is stable.
        tokio::time::sleep(Duration::from_millis(2500)).await;
        bench.upstream.delay_us.store(20_000, std::sync::atomic::Ordering::Relaxed);
        let all = futures_util::future::join_all((0..listers).map(|_| list(&bench, 8000))).await;
        assert!(all.iter().all(|names| names.len() == 2000));
        pages.push(bench.upstream.take_calls()["readdir"]);
    }
    assert_eq!(pages[0], pages[1]);
}
