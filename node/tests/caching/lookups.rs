//! Lookups: which results are served from the dentry cache.

use std::time::Duration;

use forebay_node::source::{SourceError, cached::Consistency};

use crate::{Bench, user};

const NO_ENTRY: SourceError = SourceError::Errno(libc::ENOENT);

#[tokio::test]
async fn close_to_open_finds_new_file_after_failed_lookup() {
    let bench = Bench::new(Consistency::CloseToOpen).await;
    for number in 0..20 {
        let name = format!("f{number}");
        assert_eq!(bench.lookup(&name).await.unwrap_err(), NO_ENTRY);
        bench.put(&name, "now");
        assert_eq!(bench.lookup(&name).await.unwrap().state().attributes.size, 3);
    }
}

#[tokio::test]
async fn scratch_policy_caches_negative_dentries() {
    let bench = Bench::new(Consistency::Scratch).await;
    bench.settle().await;
    // Cache the search permission first.
    bench.cached.access(&crate::superuser(), &bench.root).await.unwrap();
    assert_eq!(bench.lookup("missing").await.unwrap_err(), NO_ENTRY);
    bench.upstream.take_calls();
    for _ in 0..10 {
        assert_eq!(bench.lookup("missing").await.unwrap_err(), NO_ENTRY);
    }
    assert_eq!(bench.calls(), 0, "{:?}", bench.upstream.take_calls());
}

#[tokio::test]
async fn open_finds_file_replaced_out_of_band() {
    let bench = Bench::new(Consistency::CloseToOpen).await;
    bench.put("f", "first");
    let before = bench.open("f").await.unwrap();
    bench.put("tmp", "second");
    std::fs::rename(bench.home.path().join("tmp"), bench.home.path().join("f")).unwrap();
    tokio::time::sleep(Duration::from_millis(1050)).await;
    let after = bench.open("f").await.unwrap();
    assert_ne!(before.id(), after.id());
    assert_eq!(bench.cat("f").await, "second");
}

#[tokio::test]
async fn stale_filehandle_invalidates_its_dentry() {
    let bench = Bench::new(Consistency::Scratch).await;
    bench.put("f", "first");
    let file = bench.open("f").await.unwrap();
    std::fs::remove_file(bench.home.path().join("f")).unwrap();
    bench.put("f", "second");
    // The first request that finds the filehandle stale invalidates the entry for all users.
    file.state().asked = None;
    assert_eq!(bench.cached.attributes(&crate::superuser(), &file).await, Err(SourceError::Stale));
    assert_eq!(bench.cat("f").await, "second");
}

#[tokio::test]
async fn cached_dentry_requires_search_permission() {
    use std::os::unix::fs::PermissionsExt;
    let bench = Bench::new(Consistency::Scratch).await;
    bench.put("f", "x");
    std::fs::set_permissions(bench.home.path(), PermissionsExt::from_mode(0o700)).unwrap();
    bench.open("f").await.unwrap();
    let (other_user, root) = (user(5), bench.root.clone());
    for _ in 0..2 {
        let found = bench.cached.lookup(&other_user, &root, b"f").await;
        assert_eq!(found.unwrap_err(), SourceError::Errno(libc::EACCES));
        let opened = bench.cached.lookup_to_open(&other_user, &root, b"f").await;
        assert_eq!(opened.unwrap_err(), SourceError::Errno(libc::EACCES));
    }
}
