//! Mutations through the cache are written through and are visible to all clients at once.

use forebay_cache::Consistency;
use forebay_fixtures::{apply, superuser, user};
use forebay_vfs::{SetAttributes, SourceError};

use crate::standalone::Bench;

const MIB: usize = 1 << 20;

async fn create(bench: &Bench, name: &str) -> std::sync::Arc<forebay_cache::CachedFile> {
    let set = SetAttributes { mode: Some(0o644), ..SetAttributes::default() };
    let made = bench.cached.create(&superuser(), &bench.root, name.as_bytes(), true, &set).await.unwrap();
    assert!(made.1);
    made.0
}

#[apply(in_virtual_time)]
async fn written_data_is_read_back_from_cache() {
    let bench = Bench::new(Consistency::CloseToOpen).await;
    let file = create(&bench, "f").await;
    bench.write(&file, 0, b"hello").await;
    bench.write(&file, 3, b"p!").await;
    bench.upstream.take_calls();
    assert_eq!(bench.read(&file, 0, 100).await, "help!");
    assert_eq!(bench.size(&file).await, 5);
    // Written data is served from the cache for one second.
    assert_eq!(bench.calls(), 0, "{:?}", bench.upstream.take_calls());
    assert_eq!(bench.files.get("f"), "help!", "written through");
}

#[apply(in_virtual_time)]
async fn writes_at_any_offset_of_large_file_are_visible() {
    let bench = Bench::new(Consistency::CloseToOpen).await;
    let mut data = vec![7_u8; 4 * MIB + 100];
    bench.files.put("f", &data);
    bench.settle().await;
    assert_eq!(bench.cat("f").await, data);
    let file = bench.open("f").await.unwrap();
    for (offset, length) in [(0, 10), (MIB - 5, 10), (2 * MIB, MIB), (4 * MIB + 50, 200), (4 * MIB + 1000, 5)] {
        let part = vec![offset as u8 ^ 0x55; length];
        bench.write(&file, offset as u64, &part).await;
        data.resize(data.len().max(offset + length), 0);
        data[offset..offset + length].copy_from_slice(&part);
        assert!(bench.cat("f").await == data, "after a write at {offset}");
        assert!(bench.files.get("f") == data);
    }
}

#[apply(in_virtual_time)]
async fn truncate_and_extend_leave_no_stale_data() {
    let bench = Bench::new(Consistency::CloseToOpen).await;
    bench.files.put("f", vec![9; 2 * MIB]);
    assert_eq!(bench.cat("f").await.len(), 2 * MIB);
    let file = bench.open("f").await.unwrap();
    for size in [MIB + 10, 5, 3 * MIB] {
        let set = SetAttributes { size: Some(size as u64), ..SetAttributes::default() };
        bench.cached.set_attributes(&superuser(), &file, &set).await.unwrap();
        assert!(bench.cat("f").await == bench.files.get("f"), "size {size}");
    }
    assert_eq!(bench.cat("f").await[5..], vec![0; 3 * MIB - 5]);
}

/// xfstests generic/014.
#[apply(in_virtual_time)]
async fn small_reads_of_a_constantly_changing_file_fetch_no_chunks_until_it_rests() {
    let bench = Bench::new(Consistency::CloseToOpen).await;
    bench.files.put("f", vec![9; 64 * MIB]);
    let file = bench.open("f").await.unwrap();
    let fetched = || bench.upstream.read_bytes.swap(0, std::sync::atomic::Ordering::Relaxed);
    for round in 0..100_u8 {
        let offset = u64::from(60 - round % 60) * MIB as u64;
        bench.write(&file, offset, &[round]).await;
        assert_eq!(bench.read(&file, offset, 4096).await[..2], [round, 9]);
    }
    let bytes = fetched();
    assert!(bytes < 16 * MIB as u64, "{bytes} bytes for 100 small reads");

    let before = bench.calls();
    for _ in 0..100 {
        bench.read(&file, 0, 4096).await;
    }
    assert!(bench.calls() - before < 20, "the chunk is cached again: {:?}", bench.upstream.take_calls());
}

#[apply(in_virtual_time)]
async fn small_reads_follow_a_second_writer_at_a_slow_source() {
    use std::sync::atomic::Ordering;

    let bench = Bench::new(Consistency::Strict).await;
    bench.files.put("f", vec![255; 2 * MIB]);
    bench.upstream.delay_us.store(20_000, Ordering::Relaxed);
    for round in 0..40_u8 {
        // The file also shrinks and grows, so that some reads end at its end.
        let length = if round % 2 == 0 { 100 } else { 4096 };
        let offset = (MIB + MIB / 2) as u64;
        bench.files.edit("f", |content| content.truncate(offset));
        bench.files.write_at("f", offset, &vec![round; length]);
        let file = bench.open("f").await.unwrap();
        assert_eq!(bench.read(&file, offset, 4096).await, vec![round; length], "round {round}");
    }
    let bytes = bench.upstream.read_bytes.load(Ordering::Relaxed);
    assert!(bytes < 10 * MIB as u64, "{bytes} bytes for 40 small reads");
}

#[apply(in_virtual_time)]
async fn out_of_band_change_before_own_write_is_detected() {
    let bench = Bench::new(Consistency::CloseToOpen).await;
    bench.files.put("f", "aaaaaaaa");
    bench.settle().await;
    assert_eq!(bench.cat("f").await, "aaaaaaaa");
    let file = bench.open("f").await.unwrap();
    bench.files.put("f", "bbbbbbbb");
    bench.write(&file, 0, b"XY").await;
    assert_eq!(bench.cat("f").await, "XYbbbbbb");
}

#[apply(in_virtual_time)]
async fn create_rename_link_and_remove_update_dentries() {
    let bench = Bench::new(Consistency::Scratch).await;
    let (who, root) = (superuser(), bench.root.clone());
    assert_eq!(bench.lookup("a").await.unwrap_err(), SourceError::Errno(libc::ENOENT));
    let file = create(&bench, "a").await;
    assert_eq!(bench.lookup("a").await.unwrap().id(), file.id());
    crate::rename(&bench.cached, &who, (&root, b"a"), (&root, b"b")).await.unwrap();
    assert_eq!(bench.lookup("a").await.unwrap_err(), SourceError::Errno(libc::ENOENT));
    assert_eq!(bench.lookup("b").await.unwrap().id(), file.id());
    bench.cached.link(&who, &file, &root, b"c").await.unwrap();
    assert_eq!(bench.cached.attributes(&who, &file).await.unwrap().links, 2);
    bench.cached.remove(&who, &root, b"b", false).await.unwrap();
    assert_eq!(bench.lookup("b").await.unwrap_err(), SourceError::Errno(libc::ENOENT));
    assert_eq!(bench.cached.attributes(&who, &file).await.unwrap().links, 1);
    assert_eq!(bench.lookup("c").await.unwrap().id(), file.id());
}

#[apply(in_virtual_time)]
async fn rename_over_existing_name_resolves_to_new_file() {
    let bench = Bench::new(Consistency::Scratch).await;
    let (who, root) = (superuser(), bench.root.clone());
    bench.files.put("old", "old data");
    bench.files.put("new", "new data");
    assert_eq!(bench.cat("old").await, "old data");
    assert_eq!(bench.cat("new").await, "new data");
    crate::rename(&bench.cached, &who, (&root, b"new"), (&root, b"old")).await.unwrap();
    assert_eq!(bench.cat("old").await, "new data");
    assert_eq!(bench.lookup("new").await.unwrap_err(), SourceError::Errno(libc::ENOENT));
}

#[apply(in_virtual_time)]
async fn removed_open_file_is_silly_renamed() {
    let bench = Bench::new(Consistency::CloseToOpen).await;
    let (who, root) = (superuser(), bench.root.clone());
    bench.files.put("f", "still here");
    let file = bench.open("f").await.unwrap();
    let (_, hidden) = bench.cached.remove(&who, &root, b"f", true).await.unwrap();
    assert_eq!(bench.lookup("f").await.unwrap_err(), SourceError::Errno(libc::ENOENT));
    assert_eq!(bench.read(&file, 0, 100).await, "still here");
    let remaining = || bench.files.names("").len();
    assert_eq!(remaining(), 1);
    drop(hidden.unwrap());
    forebay_fixtures::eventually("the silly-renamed file is removed", || remaining() == 0).await;
}

/// A silly-renamed file goes to the export's root, where it does not block the removal of its directory, unless that
/// would expose a file that only its directory protects.
#[apply(in_virtual_time)]
async fn silly_rename_does_not_widen_access_to_file() {
    for (mode, sticky, is_in_root) in
        [(0o755, 0, true), (0o700, 0, false), (0o705, 0, false), (0o711, 0, false), (0o755, 0o1000, false)]
    {
        let bench = Bench::new(Consistency::CloseToOpen).await;
        bench.files.put("d/e/f", "x");
        bench.files.chown("d", 1000);
        for (path, mode) in [("d", mode), ("d/e", 0o777), ("", 0o777 | sticky)] {
            bench.files.chmod(path, mode);
        }
        bench.settle().await;
        bench.cached.expire_metadata();
        let root = bench.cached.root(&superuser()).await.unwrap();
        let d = bench.cached.lookup(&superuser(), &root, b"d").await.unwrap();
        let e = bench.cached.lookup(&superuser(), &d, b"e").await.unwrap();
        bench.cached.lookup(&superuser(), &e, b"f").await.unwrap();
        bench.cached.remove(&user(1000), &e, b"f", true).await.unwrap();
        let names = |below| bench.files.names(below).len();
        assert_eq!((names(""), names("d/e")), if is_in_root { (2, 0) } else { (1, 1) }, "{mode:o} {sticky:o}");
    }
}

#[apply(in_virtual_time)]
async fn appends_leave_other_files_in_ram() {
    let cache = forebay_fixtures::ram_cache();
    let bench = Bench::with_cache("test://x", Default::default(), cache.clone()).await;
    for name in ["hot", "log"] {
        bench.files.put(name, vec![7; 4 * MIB]);
    }
    bench.settle().await;
    for name in ["hot", "log", "log"] {
        bench.cat(name).await;
    }
    let (log, before) = (bench.open("log").await.unwrap(), cache.stats().ram.bytes);
    for line in 0..100 {
        bench.write(&log, (4 * MIB + line) as u64, b"x").await;
    }
    assert!(cache.stats().ram.bytes < before + MIB as u64);
}
