//! Tests on real files: opening, refusal of foreign data, full and vanishing file systems, and bit errors.

use std::{
    collections::HashMap,
    fs::{self, File},
    os::unix::fs::FileExt,
    path::Path,
    process::Command,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;

use super::{Rng, content, durable, key, now};
use crate::{
    Cache, CacheOptions, StoreOptions,
    store::{
        layout::BLOCK,
        open,
        open::{FILE_NAME, OpenError},
        writer::Opener,
    },
};

/// Locked while a test starts a process. Until its exec, the child shares the files of all tests, and their locks.
pub(crate) static SPAWNING: Mutex<()> = Mutex::new(());

/// Opens a store that was open before, once no child process can hold its lock.
fn reopen(options: CacheOptions) -> Arc<Cache> {
    drop(SPAWNING.lock());
    Cache::open(options).unwrap()
}

/// Runs a command and returns whether it succeeded.
fn run(command: &mut Command) -> bool {
    let _spawning = SPAWNING.lock();
    command.status().is_ok_and(|status| status.success())
}

pub fn at(path: &Path, bytes: u64) -> CacheOptions {
    let store = StoreOptions { bytes: Some(bytes), ..StoreOptions::at(path) };
    CacheOptions { store: Some(store), ..CacheOptions::ram(1) }
}

#[tokio::test]
async fn directory_store_is_created_reopened_and_grown() {
    let dir = tempfile::tempdir().unwrap();
    for bytes in [32 << 20, 32 << 20, 64 << 20] {
        let cache = reopen(at(dir.path(), bytes));
        assert!(cache.stats().nvme.capacity > bytes / 10 * 8 && cache.stats().nvme.capacity <= bytes);
        let before = cache.get(&key(1, 0)).await;
        assert_eq!(before.is_some(), cache.stats().nvme.chunks > 0);
        cache.insert(key(1, cache.stats().nvme.chunks as u32), content(1, 1 << 20), durable()).await.unwrap();
        cache.flush().await.unwrap();
        cache.close().await;
    }
    let cache = reopen(CacheOptions { store: Some(StoreOptions::at(dir.path())), ..CacheOptions::ram(1) });
    assert_eq!(cache.stats().nvme.chunks, 3);
}

#[tokio::test]
async fn a_store_is_locked_while_it_is_open() {
    let dir = tempfile::tempdir().unwrap();
    let cache = Cache::open(at(dir.path(), 32 << 20)).unwrap();
    assert!(matches!(Cache::open(at(dir.path(), 32 << 20)), Err(OpenError::Locked { .. })));
    drop(cache);
    reopen(at(dir.path(), 32 << 20));
}

#[test]
fn foreign_data_is_not_overwritten() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join(FILE_NAME);
    let mut ext4 = vec![0_u8; 1 << 20];
    ext4[1080..1082].copy_from_slice(b"\x53\xef");
    let mut unknown = vec![0_u8; 1 << 20];
    unknown[70_000] = 1;
    for (bytes, expected) in [(ext4, "ext4"), (unknown, "unknown kind"), (vec![7; 100], "100 bytes")] {
        fs::write(&file, &bytes).unwrap();
        let error = Cache::open(at(dir.path(), 32 << 20)).unwrap_err();
        assert!(matches!(error, OpenError::Foreign { .. }) && error.to_string().contains(expected), "{error}");
        assert_eq!(fs::read(&file).unwrap(), bytes);
    }
    let mut newer = super::superblock(1024, 8).encode();
    newer[8] = 9;
    let bytes = [newer.clone(), newer, vec![0; 1 << 20]].concat();
    fs::write(&file, &bytes).unwrap();
    let error = Cache::open(at(dir.path(), 32 << 20)).unwrap_err();
    assert!(error.to_string().contains("format version 9, this binary reads version 1"), "{error}");
    assert_eq!(fs::read(&file).unwrap(), bytes);
}

#[test]
fn unusable_paths_yield_specific_errors() {
    let dir = tempfile::tempdir().unwrap();
    let missing = Cache::open(at(&dir.path().join("missing"), 32 << 20)).unwrap_err();
    assert!(matches!(missing, OpenError::Missing { .. }), "{missing}");
    let file = dir.path().join("file");
    fs::write(&file, b"").unwrap();
    assert!(matches!(Cache::open(at(&file, 32 << 20)), Err(OpenError::NotUsable { .. })));
    assert!(matches!(Cache::open(at(dir.path(), 1 << 20)), Err(OpenError::TooSmall { .. })));
    let huge = Cache::open(at(dir.path(), 1 << 43)).unwrap_err();
    assert!(matches!(huge, OpenError::NoSpace { .. } | OpenError::Io { .. }), "{huge}");
    assert!(fs::metadata(dir.path().join(FILE_NAME)).map_or(0, |metadata| metadata.len()) == 0);
}

#[tokio::test]
async fn a_shortened_store_starts_empty() {
    let dir = tempfile::tempdir().unwrap();
    let cache = Cache::open(at(dir.path(), 32 << 20)).unwrap();
    cache.insert(key(1, 0), content(1, 1 << 20), durable()).await.unwrap();
    cache.close().await;
    drop(cache);
    File::options().write(true).open(dir.path().join(FILE_NAME)).unwrap().set_len(9 << 20).unwrap();
    let cache = reopen(at(dir.path(), 32 << 20));
    assert_eq!(cache.stats().nvme.chunks, 0);
    cache.insert(key(1, 0), content(1, 1 << 20), durable()).await.unwrap();
    cache.flush().await.unwrap();
    assert!(cache.get(&key(1, 0)).await.is_some());
}

/// Like [`Cache::open`], with a health check every 50 ms.
fn open_with_fast_retry(options: &CacheOptions) -> Arc<Cache> {
    let store = options.store.clone().unwrap();
    let opener: Opener = Box::new(move |fresh| open::open(&store, fresh, now()));
    Cache::open_with(options, Some(opener), now, Duration::from_millis(50)).unwrap()
}

async fn until_degraded(cache: &Cache, degraded: bool) {
    let started = Instant::now();
    while cache.stats().degraded != degraded {
        assert!(started.elapsed() < Duration::from_secs(60), "degraded is still {}", !degraded);
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test]
async fn a_removed_directory_degrades_the_store_and_it_comes_back_with_the_directory() {
    let parent = tempfile::tempdir().unwrap();
    let dir = parent.path().join("cache");
    fs::create_dir(&dir).unwrap();
    let cache = open_with_fast_retry(&at(&dir, 32 << 20));
    cache.insert(key(1, 0), content(1, 1 << 20), durable()).await.unwrap();
    fs::remove_dir_all(&dir).unwrap();
    until_degraded(&cache, true).await;
    cache.insert(key(1, 1), content(1, 1 << 20), durable()).await.unwrap();
    fs::create_dir(&dir).unwrap();
    until_degraded(&cache, false).await;
    cache.insert(key(1, 2), content(2, 1 << 20), durable()).await.unwrap();
    cache.flush().await.unwrap();
    assert_eq!(cache.get(&key(1, 2)).await.unwrap().0, content(2, 1 << 20));
}

/// The store's file is sparse, on a 24 MiB file system that fills up while chunks are written.
#[tokio::test]
async fn a_full_file_system_degrades_the_store() {
    let dir = tempfile::tempdir().unwrap();
    let is_mounted = run(Command::new("mount").args(["-t", "tmpfs", "-o", "size=24m", "tmpfs"]).arg(dir.path()));
    assert!(is_mounted, "cannot mount a tmpfs: run the test as root");
    let reserved = Cache::open(at(dir.path(), 40 << 20)).unwrap_err();
    assert!(matches!(reserved, OpenError::NoSpace { .. }), "{reserved}");
    // The default retry interval keeps the store degraded until the assertions.
    let cache = reopen(at(dir.path(), 21 << 20));
    // Punch a hole in the store's file and let another file take the space, so that the hole cannot be filled.
    let file = File::options().write(true).open(dir.path().join(FILE_NAME)).unwrap();
    let hole = rustix::fs::FallocateFlags::PUNCH_HOLE | rustix::fs::FallocateFlags::KEEP_SIZE;
    rustix::fs::fallocate(&file, hole, 64 << 10, 16 << 20).unwrap();
    let other = File::create(dir.path().join("other")).unwrap();
    while other.write_all_at(&[1; 65_536], other.metadata().unwrap().len()).is_ok() {}
    for index in 0..8 {
        cache.insert(key(1, index), content(1, 1 << 20), durable()).await.unwrap();
    }
    assert!(cache.flush().await.is_err());
    assert!(cache.stats().degraded && cache.stats().store_errors > 0);
    drop((cache, file, other));
    assert!(run(Command::new("umount").arg(dir.path())));
}

/// Flips one bit in a million across a 200 MiB store. No wrong data is returned, and nearly all intact chunks are still
/// found.
#[tokio::test]
async fn flipped_bits_are_misses() {
    const CHUNKS: u32 = 128;
    let dir = tempfile::tempdir().unwrap();
    let options = at(dir.path(), 208 << 20);
    let cache = Cache::open(options.clone()).unwrap();
    let bytes: Vec<bytes::Bytes> = (0..4).map(|seed| content(seed, 1 << 20)).collect();
    let small: Vec<bytes::Bytes> = (0..16).map(|seed| content(seed, 3000)).collect();
    for index in 0..CHUNKS {
        cache.insert(key(1, index), bytes[index as usize % 4].clone(), durable()).await.unwrap();
        for more in 0..32 {
            cache.insert(key(2, index * 32 + more), small[more as usize % 16].clone(), durable()).await.unwrap();
        }
    }
    cache.close().await;
    drop(cache);
    let mut rng = Rng::with_seed(5);
    let file = File::options().read(true).write(true).open(dir.path().join(FILE_NAME)).unwrap();
    let length = file.metadata().unwrap().len();
    let flips = length * 8 / 1_000_000;
    for _ in 0..flips {
        let at = 2 * BLOCK as u64 + rng.u64(..length - 2 * BLOCK as u64);
        let mut byte = [0];
        file.read_exact_at(&mut byte, at).unwrap();
        file.write_all_at(&[byte[0] ^ 1 << rng.u64(..8)], at).unwrap();
    }
    file.sync_all().unwrap();
    drop(file);
    let cache = reopen(options);
    let mut found = HashMap::from([(1_u32, 0), (2, 0)]);
    for index in 0..CHUNKS {
        if let Some((read, _)) = cache.get(&key(1, index)).await {
            assert!(read == bytes[index as usize % 4], "wrong bytes in chunk {index}");
            *found.get_mut(&1).unwrap() += 1;
        }
        for more in 0..32 {
            if let Some((read, _)) = cache.get(&key(2, index * 32 + more)).await {
                assert!(read == small[more as usize % 16], "wrong bytes in a small chunk");
                *found.get_mut(&2).unwrap() += 1;
            }
        }
    }
    println!("{flips} flips: {found:?} chunks read, {} checksum failures", cache.stats().checksum_failures);
    assert!(cache.stats().checksum_failures > 0);
    // At this error rate about 97% of the small chunks stay intact.
    assert!(found[&2] > 32 * CHUNKS * 9 / 10, "{found:?}");
}
