//! Replies that a mutation overtakes must not be cached.

use std::{ops::ControlFlow, sync::atomic::Ordering, time::Duration};

use forebay_cache::{CachedOptions, Consistency, Policy};
use forebay_fixtures::{apply, superuser, user};
use forebay_vfs::volume::{Evidence, NameIn, Object, Resolved, Volume as _};
use forebay_vfs::{SetAttributes, SourceError};

use crate::standalone::Bench;

fn ms(n: u64) -> Duration {
    Duration::from_millis(n)
}

type Entry = forebay_vfs::DirectoryEntry<forebay_fixtures::File>;

#[apply(in_virtual_time)]
async fn getattr_after_mutation_is_not_coalesced_with_earlier_request() {
    let bench = Bench::new(Consistency::CloseToOpen).await;
    bench.files.put("a", "x");
    bench.files.link("a", "b");
    bench.settle().await;
    let file = bench.lookup("a").await.unwrap();
    let _ = bench.lookup("b").await.unwrap();
    tokio::time::sleep(ms(3100)).await;
    *bench.upstream.reply_delay.lock().unwrap() = Some(("getattr", ms(500)));
    let (c, f) = (bench.cached.clone(), file.clone());
    let first = tokio::spawn(async move { c.attributes(&superuser(), &f).await });
    tokio::time::sleep(ms(100)).await;
    bench.cached.remove(&superuser(), &bench.root, b"b", false).await.unwrap();
    let attrs = bench.cached.attributes(&superuser(), &file).await.unwrap();
    assert_eq!(first.await.unwrap().unwrap().links, 2);
    assert_eq!(attrs.links, 1, "REMOVE was answered before this GETATTR began");
}

#[apply(in_virtual_time)]
async fn overtaken_lookup_reply_does_not_cache_search_permission() {
    let bench = Bench::new(Consistency::Scratch).await;
    bench.files.put("a", "x");
    bench.settle().await;
    bench.cat("a").await;
    let who = user(1000);
    *bench.upstream.reply_delay.lock().unwrap() = Some(("lookup", ms(300)));
    let (c, r, w) = (bench.cached.clone(), bench.root.clone(), who.clone());
    let first = tokio::spawn(async move { c.lookup_to_open(&w, &r, b"a").await.map(drop) });
    tokio::time::sleep(ms(100)).await;
    let set = SetAttributes { mode: Some(0o700), ..Default::default() };
    bench.cached.set_attributes(&superuser(), &bench.root, &set).await.unwrap();
    // This lookup began before the mutation, so either result is valid.
    let _ = first.await.unwrap();
    bench.cached.access(&superuser(), &bench.root).await.unwrap();
    bench.cat("a").await;
    let again = bench.cached.lookup_to_open(&who, &bench.root, b"a").await.map(drop);
    assert_eq!(again, Err(SourceError::Errno(libc::EACCES)), "the directory became 0700 before this OPEN");
}

#[apply(in_virtual_time)]
async fn access_cached_in_same_clock_tick_as_chmod_is_revalidated() {
    let mut options = CachedOptions { policy: Policy::preset(Consistency::CloseToOpen), ..Default::default() };
    (options.policy.acregmin, options.policy.acregmax) = (ms(100), ms(100));
    let bench = Bench::with(options).await;
    bench.files.put("a", "x");
    let file = bench.lookup("a").await.unwrap();
    // The source's clock does not tick between the ACCESS and the mode change.
    let now = bench.files.stat("a");
    *bench.upstream.frozen.lock().unwrap() = Some(now);
    assert!(bench.cached.access(&user(1000), &file).await.unwrap().read);
    bench.files.chmod("a", 0o600);
    for _ in 0..4 {
        bench.settle().await;
        assert_eq!(bench.cached.attributes(&superuser(), &file).await.unwrap().mode, 0o600);
    }
    assert!(!bench.cached.access(&user(1000), &file).await.unwrap().read, "eight seconds and four revalidations later");
}

#[apply(in_virtual_time)]
async fn refused_read_ahead_does_not_fail_client_read() {
    let bench = Bench::new(Consistency::CloseToOpen).await;
    bench.files.put("f", vec![1; 8 << 20]);
    bench.settle().await;
    let file = bench.open("f").await.unwrap();
    bench.upstream.rejects_prefetch.store(true, Ordering::Relaxed);
    for index in 0..8_u64 {
        let read = bench.cached.read(&superuser(), &file, index << 20, 1 << 20).await;
        assert!(read.is_ok(), "chunk {index}: {read:?}");
    }
}

#[apply(in_virtual_time)]
async fn page_of_silly_renamed_files_does_not_end_listing() {
    let bench = Bench::new(Consistency::CloseToOpen).await;
    for n in 0..3000 {
        bench.files.put(&format!(".nfs.forebay-{n:05}"), "");
    }
    bench.files.put("a", "");
    let (mut names, mut cookie) = (Vec::new(), 0);
    loop {
        let from = cookie;
        let mut sink = |entry: Entry| {
            cookie = entry.cookie;
            names.push(entry.name);
            ControlFlow::Continue(())
        };
        let end = bench.cached.read_directory(&superuser(), &bench.root, from, (8192, 1 << 15), true, &mut sink).await;
        if end.unwrap() {
            break;
        }
        assert_ne!(cookie, from, "a reply must have a name or end the listing");
    }
    assert_eq!(names, ["a"]);
}

#[apply(in_virtual_time)]
async fn cached_listing_is_not_shared_with_user_without_search_permission() {
    let bench = Bench::new(Consistency::CloseToOpen).await;
    bench.files.put("a", "x");
    bench.settle().await;
    bench.files.chmod("", 0o744);
    let list = |out: &'static str, bench: Bench, who| async move {
        let mut entries = Vec::new();
        let mut sink = |e: Entry| {
            entries.push(format!("{:?}", e.file.unwrap().map(|_| "told")));
            ControlFlow::Continue(())
        };
        let end = bench.cached.read_directory(&who, &bench.root, 0, (100, 1 << 15), true, &mut sink).await;
        println!("{out}: {end:?} {entries:?}");
        (bench, entries)
    };
    let (bench, direct) = list("alone", bench, user(1000)).await;
    crate::whole_tree(&bench.cached, &bench.root).evict(&Default::default()).await;
    let (bench, root) = list("root", bench, superuser()).await;
    let (_, after) = list("after root", bench, user(1000)).await;
    assert_eq!(root, [r#"Ok("told")"#]);
    assert!(direct.len() == 1 && direct != root, "the name without its attributes: {direct:?}");
    assert_eq!(direct, after);
}

#[apply(in_virtual_time)]
async fn tail_of_overtaken_directory_page_is_not_cached() {
    let bench = Bench::new(Consistency::CloseToOpen).await;
    for n in 0..40 {
        bench.files.put(&format!("f{n:02}"), "");
    }
    bench.settle().await;
    *bench.upstream.reply_delay.lock().unwrap() = Some(("readdir", ms(400)));
    let (c, r) = (bench.cached.clone(), bench.root.clone());
    let first = tokio::spawn(async move {
        let mut last = (0, String::new());
        let mut seen = Vec::new();
        let mut sink = |e: Entry| {
            last = (e.cookie, String::from_utf8(e.name.to_vec()).unwrap());
            seen.push(last.1.clone());
            ControlFlow::Continue(())
        };
        c.read_directory(&superuser(), &r, 0, (10, 1 << 15), true, &mut sink).await.unwrap();
        (last.0, seen)
    });
    tokio::time::sleep(ms(100)).await;
    // Remove all files through the cache, and wait for the replies.
    for n in 0..40 {
        bench.cached.remove(&superuser(), &bench.root, format!("f{n:02}").as_bytes(), false).await.unwrap();
    }
    let (cookie, _) = first.await.unwrap();
    let mut names = Vec::new();
    let mut sink = |e: Entry| {
        names.push(String::from_utf8(e.name.to_vec()).unwrap());
        ControlFlow::Continue(())
    };
    bench.cached.read_directory(&superuser(), &bench.root, cookie, (100, 1 << 15), true, &mut sink).await.unwrap();
    assert!(names.is_empty(), "removed through the cache before this READDIR began: {names:?}");
}

#[apply(in_virtual_time)]
async fn late_lookup_reply_is_not_cached_under_newer_directory_version() {
    let mut options = CachedOptions { policy: Policy::preset(Consistency::Scratch), ..Default::default() };
    (options.policy.acdirmin, options.policy.acdirmax) = (ms(200), ms(200));
    let bench = Bench::with(options).await;
    bench.files.put("a", "old");
    bench.files.put("b", "new");
    bench.settle().await;
    *bench.upstream.reply_delay.lock().unwrap() = Some(("lookup", ms(3000)));
    let (c, r) = (bench.cached.clone(), bench.root.clone());
    let first = tokio::spawn(async move { c.lookup(&superuser(), &r, b"a").await.map(drop) });
    tokio::time::sleep(ms(100)).await;
    bench.files.rename("a", "old");
    bench.files.rename("b", "a");
    bench.settle().await;
    bench.cached.attributes(&superuser(), &bench.root).await.unwrap();
    first.await.unwrap().unwrap();
    for _ in 0..3 {
        tokio::time::sleep(ms(1000)).await;
        bench.cached.attributes(&superuser(), &bench.root).await.unwrap();
    }
    let file = bench.lookup("a").await.unwrap();
    assert_eq!(bench.read(&file, 0, 10).await, "new", "stale after 6 s, with a 200 ms attribute timeout");
}

#[apply(in_virtual_time)]
async fn open_rename_target_is_silly_renamed_even_without_dentry() {
    let bench = Bench::new(Consistency::CloseToOpen).await;
    bench.files.put("a", "new");
    bench.files.put("b", "old");
    bench.settle().await;
    bench.lookup("a").await.unwrap();
    let open = bench.open("b").await.unwrap();
    // `ExportObject::rename` has just looked up the target. Two concurrent creates then invalidate the directory's
    // dentries.
    let set = SetAttributes { mode: Some(0o600), ..Default::default() };
    bench.upstream.delay_us.store(20_000, Ordering::Relaxed);
    let who = superuser();
    let (x, y) = tokio::join!(
        bench.cached.create(&who, &bench.root, b"x", true, &set),
        bench.cached.create(&who, &bench.root, b"y", true, &set)
    );
    x.unwrap();
    y.unwrap();
    let (root, [a, b]): (std::sync::Arc<dyn Object>, _) = (bench.root.clone(), ["a", "b"].map(bytes::Bytes::from));
    let target = Resolved { object: Some(open.clone()), evidence: Evidence::Recent };
    let to = NameIn { resolved: Some(&target), ..NameIn::new(&root, &b) };
    let volume = forebay_cache::CachedVolume(bench.cached.clone());
    let done = volume.rename(&who, NameIn::new(&root, &a), to, &|_| true).await.unwrap();
    assert!(done.replaced.is_some(), "the open target must stay usable");
    assert_eq!(bench.cached.read(&who, &open, 0, 10).await.unwrap().0, "old");
}

#[apply(in_virtual_time)]
async fn expired_attributes_are_not_served_without_serve_stale() {
    let mut options = CachedOptions { policy: Policy::preset(Consistency::CloseToOpen), ..Default::default() };
    (options.policy.acregmin, options.policy.acregmax) = (ms(50), ms(50));
    options.policy.serve_stale = ms(0);
    let bench = Bench::with(options).await;
    bench.files.put("a", "x");
    bench.settle().await;
    let file = bench.open("a").await.unwrap();
    bench.upstream.down.store(true, Ordering::Relaxed);
    tokio::time::sleep(ms(200)).await;
    let size = bench.cached.attributes(&superuser(), &file).await.map(|attributes| attributes.size);
    assert_eq!(size, Err(forebay_vfs::SourceError::Unavailable));
}

#[apply(in_virtual_time)]
async fn serve_stale_starts_after_attribute_timeout() {
    let mut options = CachedOptions { policy: Policy::preset(Consistency::CloseToOpen), ..Default::default() };
    (options.policy.acregmin, options.policy.acregmax) = (ms(2000), ms(2000));
    options.policy.serve_stale = ms(2000);
    let bench = Bench::with(options).await;
    bench.files.put("a", "x");
    bench.settle().await;
    let file = bench.open("a").await.unwrap();
    bench.upstream.down.store(true, Ordering::Relaxed);
    tokio::time::sleep(ms(2200)).await;
    let is_served = bench.cached.attributes(&superuser(), &file).await.is_ok();
    assert!(is_served, "after the timeout, within serve_stale");
}

#[apply(in_virtual_time)]
async fn late_reply_does_not_restore_old_attributes_after_eviction() {
    let options =
        CachedOptions { metadata_bytes: 1, policy: Policy::preset(Consistency::CloseToOpen), ..Default::default() };
    let bench = Bench::with(options).await;
    bench.files.put("a", "old");
    bench.files.link("a", "b");
    for n in 0..6000 {
        bench.files.put(&format!("d/f{n}"), "");
    }
    bench.settle().await;
    *bench.upstream.reply_delay.lock().unwrap() = Some(("lookup", ms(3000)));
    let (c, r) = (bench.cached.clone(), bench.root.clone());
    let first = tokio::spawn(async move { c.lookup_to_open(&superuser(), &r, b"a").await.map(drop) });
    tokio::time::sleep(ms(1100)).await;
    let file = bench.cached.lookup(&superuser(), &bench.root, b"b").await.unwrap();
    bench.write(&file, 0, b"longer than it was").await;
    let (fsid, handle) = (file.id().fsid, file.id().handle);
    drop(file);
    let dir = bench.lookup("d").await.unwrap();
    let (mut cookie, mut all) = (0, 0);
    loop {
        let at = cookie;
        let mut sink = |e: Entry| {
            cookie = e.cookie;
            all += 1;
            ControlFlow::Continue(())
        };
        if bench.cached.read_directory(&superuser(), &dir, at, (8000, 1 << 20), true, &mut sink).await.unwrap() {
            break;
        }
    }
    println!("{all} {:?}", bench.cached.resolve_now(fsid, &handle).is_some());
    first.await.unwrap().unwrap();
    let file = match bench.cached.resolve_now(fsid, &handle) {
        Some(f) => f,
        None => bench.cached.resolve(&superuser(), fsid, &handle).await.unwrap(),
    };
    assert_eq!(bench.size(&file).await, 18, "the write was already acknowledged");
}
