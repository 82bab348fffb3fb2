//! A cache that is full: what prefetching and small reads cost the source, and that new names are still cached.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use bytes::Bytes;
use forebay_cache::{CachedFile, CachedOptions, CachedVolume, Consistency, Policy};
use forebay_fixtures::{apply, in_virtual_time, model::Content, superuser};
use forebay_store::{Cache, CacheOptions, parts::BLOCK};
use forebay_vfs::volume::{Object, Use, Volume};

use crate::standalone::Bench;

const MIB: u64 = 1 << 20;

fn options() -> CachedOptions {
    CachedOptions { policy: Policy::preset(Consistency::Scratch), atime: false, ..CachedOptions::default() }
}

/// A cache with this much RAM, over `count` files of `size` bytes.
async fn bench(ram: u64, count: usize, size: u64, options: CachedOptions) -> Bench {
    let bench = Bench::with_cache("test://x", options, Cache::open(CacheOptions::ram(ram)).unwrap()).await;
    for file in 0..count {
        let extents = [(0, Bytes::from_static(b"data"))].into();
        bench.files.create(&format!("d{}/f{file}", file / 100), Content::File { size, extents });
    }
    bench.settle().await;
    bench.upstream.delay_us.store(1000, Ordering::Relaxed);
    bench
}

async fn find(bench: &Bench, file: usize) -> Arc<CachedFile> {
    let dir = bench.lookup(&format!("d{}", file / 100)).await.unwrap();
    bench.cached.lookup(&superuser(), &dir, format!("f{file}").as_bytes()).await.unwrap()
}

fn take_fetched(bench: &Bench) -> u64 {
    bench.upstream.read_bytes.swap(0, Ordering::Relaxed)
}

#[apply(in_virtual_time)]
async fn many_streams_fetch_each_byte_once() {
    let bench = bench(128 * MIB, 42, 16 * MIB, options()).await;
    let mut files = Vec::new();
    for file in 0..42 {
        files.push(find(&bench, file).await);
    }
    for streams in [&files[..10], &files[10..]] {
        take_fetched(&bench);
        for index in 0..16 {
            for file in streams {
                assert_eq!(bench.read(file, index * MIB, MIB as usize).await.len() as u64, MIB);
            }
        }
    }
    let fetched = take_fetched(&bench) / MIB;
    assert!(fetched <= 32 * 16 * 21 / 20, "{fetched} MiB for 512");
}

#[apply(in_virtual_time)]
async fn unrelated_reads_of_a_file_do_not_form_a_stream() {
    const TILE: u64 = 128 << 10;
    let bench = bench(512 * MIB, 2, 100 * MIB, options()).await;
    // Jobs that read neighbouring tiles a minute apart, and clients that all read the same header.
    for (file, step, pause, tiles) in [(0, TILE, 60, 8), (1, 0, 0, 1)] {
        let file = find(&bench, file).await;
        for job in 0..8 {
            bench.read(&file, job * step, TILE as usize).await;
            tokio::time::sleep(Duration::from_secs(pause)).await;
        }
        bench.settle().await;
        assert_eq!(take_fetched(&bench), tiles * TILE, "step {step}, pause {pause}");
    }
}

#[apply(in_virtual_time)]
async fn evicted_file_is_read_ahead_for_its_next_reader() {
    let cache = Cache::open(CacheOptions::ram(128 * MIB)).unwrap();
    let bench = Bench::with_cache("test://x", options(), cache.clone()).await;
    bench.files.create("d0/f0", Content::File { size: 100 * MIB, extents: [].into() });
    bench.settle().await;
    let file = find(&bench, 0).await;
    for job in 0..2 {
        for index in 0..3 {
            bench.read(&file, index * MIB, MIB as usize).await;
        }
        tokio::time::sleep(Duration::from_secs(60)).await;
        assert!(take_fetched(&bench) >= 4 * MIB, "job {job}");
        cache.remove_file(file.key()).await;
    }
}

#[apply(in_virtual_time)]
async fn random_opens_of_cold_files_stop_wasting_the_source() {
    const SIZE: u64 = 250 << 10;
    let bench = bench(32 * MIB, 5000, SIZE, options()).await;
    let (volume, user, mut order) = (CachedVolume(bench.cached.clone()), superuser(), (0..5000).collect::<Vec<_>>());
    fastrand::Rng::with_seed(1).shuffle(&mut order);
    for part in order.chunks(800).take(2) {
        take_fetched(&bench);
        for file in part {
            let mut object: Arc<dyn Object> = bench.root.clone();
            object = volume
                .lookup(&user, &object, format!("d{}", file / 100).as_bytes(), Use::Attributes.now())
                .await
                .unwrap()
                .object;
            object =
                volume.lookup(&user, &object, format!("f{file}").as_bytes(), Use::Open.now()).await.unwrap().object;
            volume.read(&user, &object, 0, SIZE as usize, Use::Data.now()).await.unwrap();
        }
    }
    let ratio = take_fetched(&bench) as f64 / (800 * SIZE) as f64;
    assert!(ratio <= 1.15, "{ratio}");
}

/// A Spot fleet always has nodes with room, and their source is as busy as that of the full ones.
#[apply(in_virtual_time)]
async fn useful_read_ahead_does_not_pay_for_wrong_guesses_in_a_cache_with_room() {
    const SIZE: u64 = 250 << 10;
    let bench = bench(2048 * MIB, 20_000, SIZE, options()).await;
    for file in 0..100 {
        let extents = [(0, Bytes::from_static(b"data"))].into();
        bench.files.create(&format!("large{file}/f"), Content::File { size: 6 * MIB, extents });
    }
    bench.settle().await;
    let (volume, user, mut order) = (CachedVolume(bench.cached.clone()), superuser(), (0..20_000).collect::<Vec<_>>());
    let read = async |directory: String, name: String, size: u64| {
        let mut object: Arc<dyn Object> = bench.root.clone();
        object = volume.lookup(&user, &object, directory.as_bytes(), Use::Attributes.now()).await.unwrap().object;
        object = volume.lookup(&user, &object, name.as_bytes(), Use::Open.now()).await.unwrap().object;
        for offset in (0..size).step_by(MIB as usize) {
            volume.read(&user, &object, offset, MIB as usize, Use::Data.now()).await.unwrap();
        }
    };
    fastrand::Rng::with_seed(1).shuffle(&mut order);
    for (large, small) in order.chunks(10).take(100).enumerate() {
        read(format!("large{large}"), "f".into(), 6 * MIB).await;
        for file in small {
            read(format!("d{}", file / 100), format!("f{file}"), SIZE).await;
        }
    }
    let wasted = (take_fetched(&bench) - 100 * (6 * MIB + 10 * SIZE)) / MIB;
    assert!(wasted <= 2 * 64 + 850 / 8, "{wasted} MiB for 850");
}

#[apply(in_virtual_time)]
async fn sequential_readers_do_not_pay_for_first_chunks_that_opens_leave_unread() {
    let (bench, user) = (bench(768 * MIB, 0, 0, options()).await, superuser());
    for file in 0..100 {
        bench.files.create(&format!("d{file}/f"), Content::File { size: 32 * MIB, extents: [].into() });
    }
    bench.settle().await;
    let (volume, mut read) = (CachedVolume(bench.cached.clone()), 0);
    for file in 0..100 {
        let dir = bench.lookup(&format!("d{file}")).await.unwrap();
        bench.cached.lookup(&user, &dir, b"f").await.unwrap();
        let dir: Arc<dyn Object> = dir;
        let object = volume.lookup(&user, &dir, b"f", Use::Open.now()).await.unwrap().object;
        for index in if file % 2 == 0 { 0..32 } else { 9..10 } {
            read +=
                volume.read(&user, &object, index * MIB, MIB as usize, Use::Data.now()).await.unwrap().0.len() as u64;
        }
    }
    let wasted = (take_fetched(&bench) - read) / MIB;
    assert!(wasted <= 9 + 5, "{wasted} of 50 first chunks");
}

#[apply(in_virtual_time)]
async fn headers_of_large_files_cost_their_blocks() {
    let bench = bench(512 * MIB, 200, 16 * MIB, options()).await;
    for file in 0..200 {
        assert_eq!(&bench.read(&find(&bench, file).await, 0, 4096).await[..5], b"data\0");
    }
    assert_eq!(take_fetched(&bench), 200 * BLOCK);
}

#[apply(in_virtual_time)]
async fn opens_for_headers_do_not_prefetch_the_first_chunks_of_all_siblings() {
    let bench = bench(2048 * MIB, 200, 16 * MIB, options()).await;
    bench.upstream.delay_us.store(1_000, std::sync::atomic::Ordering::Relaxed);
    let (volume, user, root): (_, _, Arc<dyn Object>) =
        (CachedVolume(bench.cached.clone()), superuser(), bench.root.clone());
    for file in 0..200 {
        let dir = volume
            .lookup(&user, &root, format!("d{}", file / 100).as_bytes(), Use::Attributes.now())
            .await
            .unwrap()
            .object;
        let object = volume.lookup(&user, &dir, format!("f{file}").as_bytes(), Use::Open.now()).await.unwrap().object;
        volume.read(&user, &object, 0, 16 << 10, Use::Data.now()).await.unwrap();
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    let ratio = take_fetched(&bench) / (200 * (16 << 10));
    assert!(ratio < 10, "{ratio}");
}

#[apply(in_virtual_time)]
async fn tail_of_a_growing_log_is_fetched_alone() {
    let bench = Bench::new(Consistency::CloseToOpen).await;
    bench.files.put("log", "first line");
    bench.lookup("log").await.unwrap();
    for round in 0..6 {
        let end = 8 * MIB + 500_000 + round * 100;
        bench.files.write_at("log", end - 4, b"line");
        tokio::time::sleep(Duration::from_millis(1100)).await;
        let file = bench.open("log").await.unwrap();
        assert!(bench.read(&file, end - 4096, 4096).await.ends_with(b"line"));
    }
    assert!(take_fetched(&bench) <= 6 * BLOCK);
}

#[apply(in_virtual_time)]
async fn new_names_are_cached_after_a_walk_beyond_the_budget() {
    let bench = bench(MIB, 5000, 0, CachedOptions { metadata_bytes: MIB, ..options() }).await;
    bench.cached.set_prefetching(false);
    let mut directories = Vec::new();
    for directory in 0..50 {
        // A directory that is in use stays in the object table, with its names.
        directories.push(bench.lookup(&format!("d{directory}")).await.unwrap());
    }
    for files in [0..4800, 4800..5000, 4800..5000, 4800..5000] {
        bench.upstream.take_calls();
        for file in files {
            bench.cached.lookup(&superuser(), &directories[file / 100], format!("f{file}").as_bytes()).await.unwrap();
        }
    }
    assert_eq!(bench.calls(), 0);
}

#[apply(in_virtual_time)]
async fn version_with_a_future_ctime_becomes_stable_once_it_has_lasted() {
    let bench = Bench::new(Consistency::Strict).await;
    bench.files.put("f", "data");
    let mut attributes = bench.files.stat("f");
    attributes.changed.seconds += 86_400;
    *bench.upstream.frozen.lock().unwrap() = Some(attributes);
    let file = bench.lookup("f").await.unwrap();
    for is_stable in [false, false, true, true] {
        bench.size(&file).await;
        assert_eq!(file.state().version.is_stable(), is_stable);
        tokio::time::sleep(Duration::from_millis(1100)).await;
    }
}
