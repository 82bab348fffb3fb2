//! Tests of segments that are renewed in place.

use std::sync::Arc;

use super::{Rng, TestDevice, content, durable, formatted, key, superblock, without_ram};
use crate::{
    Cache,
    store::{layout::BLOCK, medium::Medium},
};

const PINNED: u32 = 60;
const REMOVED: [u32; 3] = [3, 30, 55];

/// A store whose oldest segments hold a pinned file, of which some chunks have been removed.
async fn pinned_store() -> (Arc<TestDevice>, Arc<Cache>) {
    let device = formatted(&superblock(32, 10));
    let cache = without_ram(&device);
    cache.pin_file(1, true).await.unwrap();
    for index in 0..PINNED {
        cache.insert(key(1, index), content(index.into(), 3000), durable()).await.unwrap();
    }
    cache.flush().await.unwrap();
    for index in REMOVED {
        cache.remove(&key(1, index)).await;
    }
    cache.flush().await.unwrap();
    (device, cache)
}

async fn write_others(cache: &Cache, file: u128, chunks: u32) {
    for index in 0..chunks {
        cache.insert(key(file, index), content(2, 20_000), durable()).await.unwrap();
    }
    cache.flush().await.unwrap();
}

/// The number of pinned chunks that can be read. None may be wrong, or back after its removal.
async fn intact(cache: &Arc<Cache>) -> usize {
    let mut count = 0;
    for index in 0..PINNED {
        if let Some((bytes, _)) = cache.get(&key(1, index)).await {
            assert!(bytes == content(index.into(), 3000) && !REMOVED.contains(&index), "chunk {index}");
            count += 1;
        }
    }
    count
}

#[tokio::test]
async fn pinned_segments_are_not_copied_on_each_lap() {
    let (device, cache) = pinned_store().await;
    write_others(&cache, 2, 400).await;
    let copied = cache.stats().copied_bytes / BLOCK as u64;
    assert!(copied < 2 * u64::from(PINNED), "{copied} blocks were copied in ten laps");
    drop(cache);
    let cache = without_ram(&device);
    assert_eq!(intact(&cache).await, 57);
    cache.insert(key(1, PINNED), content(1, 3000), durable()).await.unwrap();
    cache.flush().await.unwrap();
    assert_eq!(cache.stats().pinned_bytes, 58 * BLOCK as u64, "the file is still pinned");
}

#[tokio::test]
async fn power_cut_at_any_write_loses_no_pin_and_restores_no_removed_chunk() {
    let seed = std::env::var("FOREBAY_SEED").ok().and_then(|seed| seed.parse().ok()).unwrap_or(1);
    println!("seed {seed}");
    let (device, cache) = pinned_store().await;
    *device.power_cuts.lock() = Some((Rng::with_seed(seed), Vec::new()));
    // Three laps, so that segments are renewed repeatedly.
    write_others(&cache, 2, 120).await;
    let (_, images) = device.power_cuts.lock().take().unwrap();
    assert!(images.len() > 50);
    for (write, image) in images.into_iter().enumerate() {
        let device = Arc::new(TestDevice::new(image));
        let cache = without_ram(&device);
        assert_eq!(intact(&cache).await, 57, "write {write}");
        write_others(&cache, 3, 45).await;
        drop(cache);
        assert_eq!(intact(&without_ram(&device)).await, 57, "write {write}, a lap later");
    }
}

#[tokio::test]
async fn renewed_segment_without_its_summary_restores_no_removed_chunk() {
    let (device, cache) = pinned_store().await;
    write_others(&cache, 2, 60).await;
    drop(cache);
    let medium = Medium::new(device.clone(), superblock(32, 10));
    let header = medium.segment_header(0).unwrap().unwrap();
    assert!(header.sequence > 1 && medium.footer(0, header.tag).unwrap().is_some());
    let mut image = device.bytes();
    image[medium.block(0, 31) as usize * BLOCK + 30] ^= 1;
    let device = Arc::new(TestDevice::new(image));
    for _ in 0..2 {
        let count = intact(&without_ram(&device)).await;
        assert!((25..57).contains(&count), "{count}: only the damaged segment is lost");
    }
}

#[tokio::test]
async fn pin_keeps_its_label_across_laps_and_restarts() {
    let (device, cache) = pinned_store().await;
    for (file, label) in [(1, 8), (1, 7), (1, 0), (5, 8), (6, 8)] {
        cache.pin_as(file, label, None).await.unwrap();
    }
    cache.pin_file(6, false).await.unwrap();
    write_others(&cache, 2, 120).await;
    drop(cache);
    let cache = without_ram(&device);
    assert_eq!([cache.pinned_as(7..=7).await, cache.pinned_as(8..=9).await], [[1].into(), [5].into()]);
}

#[tokio::test]
async fn inherited_version_uses_the_stored_chunks_also_after_a_restart() {
    let (device, cache) = pinned_store().await;
    let of = |version, index| crate::ChunkKey { version, ..key(1, index) };
    cache.inherit(1, (7, 8), durable());
    cache.inherit(1, (8, 9), durable());
    cache.inherit(1, (10, 11), durable());
    cache.insert(of(9, PINNED), content(1, 3000), durable()).await.unwrap();
    cache.supersede(1, 9);
    assert_eq!([8, 9, 11].map(|version| cache.file_presence(1, version).count()), [58, 58, 0]);
    write_others(&cache, 2, 120).await;
    drop(cache);
    let cache = without_ram(&device);
    assert_eq!(cache.get(&of(9, 5)).await.unwrap().0, content(5, 3000));
    cache.supersede(1, 11);
    assert!(cache.get(&of(9, 5)).await.is_none());
}

/// Three chunks fill a segment, and all that are not pinned are protected.
#[tokio::test]
async fn small_store_finds_room_beside_any_pins_within_the_limit() {
    for pinned in 1..=7 {
        let cache = without_ram(&formatted(&superblock(32, 7)));
        cache.pin_file(1, true).await.unwrap();
        for index in 0..pinned {
            cache.insert(key(1, index), content(1, 30_000), durable()).await.unwrap();
        }
        for index in 0..100 {
            cache.insert(key(2, index), content(2, 30_000), durable()).await.unwrap();
            cache.flush().await.unwrap_or_else(|error| panic!("{pinned} pinned, chunk {index}: {error}"));
            for earlier in 0..=index {
                cache.get(&key(2, earlier)).await;
            }
        }
        assert_eq!(cache.stats().pinned_bytes, u64::from(pinned) * 8 * BLOCK as u64);
    }
}
