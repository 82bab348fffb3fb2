//! Lookups: which results are served from the dentry cache.

use std::time::Duration;

use forebay_cache::Consistency;
use forebay_fixtures::{apply, user};
use forebay_vfs::SourceError;

use crate::standalone::Bench;

const NO_ENTRY: SourceError = SourceError::Errno(libc::ENOENT);

#[apply(in_virtual_time)]
async fn close_to_open_finds_new_file_after_failed_lookup() {
    let bench = Bench::new(Consistency::CloseToOpen).await;
    for number in 0..20 {
        let name = format!("f{number}");
        assert_eq!(bench.lookup(&name).await.unwrap_err(), NO_ENTRY);
        bench.files.put(&name, "now");
        assert_eq!(bench.lookup(&name).await.unwrap().state().attributes.size, 3);
    }
}

#[apply(in_virtual_time)]
async fn scratch_policy_caches_negative_dentries() {
    let bench = Bench::new(Consistency::Scratch).await;
    bench.settle().await;
    // Cache the search permission first.
    bench.cached.access(&forebay_fixtures::superuser(), &bench.root).await.unwrap();
    assert_eq!(bench.lookup("missing").await.unwrap_err(), NO_ENTRY);
    bench.upstream.take_calls();
    for _ in 0..10 {
        assert_eq!(bench.lookup("missing").await.unwrap_err(), NO_ENTRY);
    }
    assert_eq!(bench.calls(), 0, "{:?}", bench.upstream.take_calls());
}

#[apply(in_virtual_time)]
async fn open_finds_file_replaced_out_of_band() {
    let bench = Bench::new(Consistency::CloseToOpen).await;
    bench.files.put("f", "first");
    let before = bench.open("f").await.unwrap();
    bench.files.put("tmp", "second");
    bench.files.rename("tmp", "f");
    tokio::time::sleep(Duration::from_millis(1050)).await;
    let after = bench.open("f").await.unwrap();
    assert_ne!(before.id(), after.id());
    assert_eq!(bench.cat("f").await, "second");
}

#[apply(in_virtual_time)]
async fn stale_filehandle_invalidates_its_dentry() {
    let bench = Bench::new(Consistency::Scratch).await;
    bench.files.put("f", "first");
    let file = bench.open("f").await.unwrap();
    bench.files.remove("f");
    bench.files.put("f", "second");
    // The first request that finds the filehandle stale invalidates the entry for all users.
    file.state().asked = None;
    assert_eq!(bench.cached.attributes(&forebay_fixtures::superuser(), &file).await, Err(SourceError::Stale));
    assert_eq!(bench.cat("f").await, "second");
}

#[apply(in_virtual_time)]
async fn cached_dentry_requires_search_permission() {
    let bench = Bench::new(Consistency::Scratch).await;
    bench.files.put("f", "x");
    bench.files.chmod("", 0o700);
    bench.open("f").await.unwrap();
    let (other_user, root) = (user(5), bench.root.clone());
    for _ in 0..2 {
        let found = bench.cached.lookup(&other_user, &root, b"f").await;
        assert_eq!(found.unwrap_err(), SourceError::Errno(libc::EACCES));
        let opened = bench.cached.lookup_to_open(&other_user, &root, b"f").await;
        assert_eq!(opened.unwrap_err(), SourceError::Errno(libc::EACCES));
    }
}
