//! Tests of chunks of zeros.

use bytes::Bytes;

use super::{cache_on, content, durable, formatted, key, options, superblock, without_ram};
use crate::{
    Claim, Fill,
    parts::{self, Blocks},
    store::layout::{BLOCK, RECORD_HEADER},
};

const MIB: usize = 1 << 20;

#[tokio::test]
async fn warmed_or_received_zeros_take_one_block_and_outlast_laps_and_restarts() {
    let (device, zeros) = (formatted(&superblock(600, 8)), Bytes::from(vec![0; MIB]));
    let last_byte_set = Bytes::from([&zeros[1..], &[1]].concat());
    let cache = cache_on(&device, &options(4 << 20));
    cache.pin_file(1, true).await.unwrap();
    for index in 0..100 {
        cache.admit(key(1, index), zeros.clone(), durable(), Fill::Warm).await;
    }
    cache.receive(key(1, 100), zeros.clone(), durable(), Claim::Reused { idle: 0 }).await;
    cache.admit(key(1, 101), last_byte_set.clone(), durable(), Fill::Warm).await;
    cache.flush().await.unwrap();
    let stats = cache.stats();
    assert_eq!((stats.nvme.bytes, stats.ram.chunks), (((101 + 257) * BLOCK) as u64, 101));
    for index in 0..60 {
        cache.insert(key(2, index), content(index.into(), MIB / 2), durable()).await.unwrap();
    }
    cache.remove(&key(1, 0)).await;
    cache.flush().await.unwrap();
    drop(cache);
    let cache = without_ram(&device);
    assert_eq!(cache.file_presence(1, 7).map(|it| it.length as usize).sum::<usize>(), 101 * MIB);
    assert!(cache.get(&key(1, 0)).await.is_none() && cache.get(&key(1, 101)).await.unwrap().0 == last_byte_set);
    for index in 1..=100 {
        assert!(cache.get(&key(1, index)).await.unwrap().0 == zeros, "{index}");
    }
    assert_eq!(parts::read(&cache, &key(1, 1), &(5..9)).await.unwrap().0, zeros[..4]);
}

#[tokio::test]
async fn record_of_a_hole_is_a_part_without_blocks_that_is_not_empty() {
    let device = formatted(&superblock(600, 4));
    without_ram(&device).admit(key(1, 5), vec![0; MIB].into(), durable(), Fill::Warm).await;
    let header = &device.bytes()[18 * BLOCK..][..RECORD_HEADER];
    let [index, length] = [64, 68].map(|at| u32::from_le_bytes(header[at..at + 4].try_into().unwrap()));
    assert_eq!((parts::locate(index), length), ((5, Blocks::NONE), 1));
}
