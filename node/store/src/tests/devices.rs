//! Tests of a cache with several stores.

use std::{
    collections::HashMap,
    sync::{Arc, atomic::Ordering},
};

use super::{TestDevice, content, durable, formatted, key, now, opener, options, superblock};
use crate::{Cache, CacheOptions, OpenError, RETRY, Removed, StoreOptions, store::layout::Superblock, stores::Stores};

/// Devices with these numbers of segments.
fn devices<const N: usize>(segments: [u32; N]) -> [Arc<TestDevice>; N] {
    std::array::from_fn(|at| formatted(&Superblock { uuid: 1000 * (at as u128 + 1), ..superblock(64, segments[at]) }))
}

fn cache_on(devices: &[Arc<TestDevice>], options: &CacheOptions) -> Arc<Cache> {
    let openers = devices.iter().map(opener).collect();
    Cache::build(options, devices.len(), (now, RETRY), |common| Stores::open_with(openers, common)).0
}

async fn write(cache: &Cache, file: u128, chunks: u32) {
    for index in 0..chunks {
        cache.insert(key(file, index), content(index.into(), 3000), durable()).await.unwrap();
    }
}

async fn readable(cache: &Arc<Cache>, file: u128, chunks: u32) -> u32 {
    let mut count = 0;
    for index in 0..chunks {
        let found = cache.get(&key(file, index)).await;
        count += u32::from(found.inspect(|(bytes, _)| assert_eq!(*bytes, content(index.into(), 3000))).is_some());
    }
    count
}

#[tokio::test]
async fn devices_fill_by_size_and_keep_their_chunks_when_others_are_added() {
    let [small, large, added] = devices([16, 48, 64]);
    let cache = cache_on(&[small.clone(), large.clone()], &options(1));
    write(&cache, 1, 800).await;
    cache.flush().await.unwrap();
    let on_small = cache.stores.running().next().unwrap().snapshot().usage.chunks;
    assert!((150..250).contains(&on_small), "{on_small}");
    drop(cache);
    let cache = cache_on(&[added, large, small], &options(1));
    assert_eq!(readable(&cache, 1, 800).await, 800);
    cache.pin_file(1, true).await.unwrap();
    assert_eq!(cache.stats().pinned_bytes, 800 * 4096);
    assert_eq!(cache.remove_file(1).await, Removed { chunks: 800, bytes: 800 * 3000 });
}

#[tokio::test]
async fn failed_device_costs_only_its_share() {
    let devices = devices([32; 4]);
    let cache = cache_on(&devices, &options(1));
    write(&cache, 1, 400).await;
    cache.flush().await.unwrap();
    devices[2].fail_writes.store(true, Ordering::Relaxed);
    assert!(cache.flush().await.is_err() && cache.stats().degraded);
    assert!((270..330).contains(&readable(&cache, 1, 400).await));
    write(&cache, 2, 400).await;
    assert_eq!(readable(&cache, 2, 400).await, 400, "the other devices take its new chunks");
}

#[tokio::test]
async fn quota_covers_all_devices_together() {
    let cache = cache_on(&devices([32; 4]), &CacheOptions { quotas: HashMap::from([(1, 200 * 4096)]), ..options(1) });
    write(&cache, 1, 800).await;
    cache.flush().await.unwrap();
    assert_eq!(cache.stats().nvme.chunks, 200);
}

#[tokio::test]
async fn device_beyond_one_store_is_used_whole_and_a_missing_one_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    let open = |bytes| {
        let devices =
            [StoreOptions::at(dir.path().join("missing")), StoreOptions { bytes, ..StoreOptions::at(dir.path()) }];
        Cache::build(&options(1), 2, (now, RETRY), |common| Stores::open(&devices, 33 << 20, common))
    };
    let (cache, errors) = open(Some(91 << 20));
    assert!(matches!(errors[..], [OpenError::Missing { .. }]), "{errors:?}");
    assert_eq!((cache.stats().nvme.capacity >> 20, cache.stats().degraded), (88, true));
    write(&cache, 1, 300).await;
    drop(cache);
    drop(super::files::SPAWNING.lock());
    let (cache, _) = open(None);
    assert_eq!((cache.stats().nvme.capacity >> 20, readable(&cache, 1, 300).await), (88, 300));
}

#[tokio::test]
async fn size_beyond_the_disk_leaves_an_existing_store_as_it_is() {
    let dir = tempfile::tempdir().unwrap();
    write(&Cache::open(super::files::at(dir.path(), 32 << 20)).unwrap(), 1, 10).await;
    drop(super::files::SPAWNING.lock());
    let cache = Cache::open(super::files::at(dir.path(), 1 << 50)).unwrap();
    assert_eq!((cache.stats().nvme.capacity >> 20, readable(&cache, 1, 10).await), (28, 10));
}
