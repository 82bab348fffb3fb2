//! Tests of admission and eviction in a store that is full.

use std::sync::{Arc, atomic::Ordering};

use bytes::Bytes;

use super::{Rng, cache_on, durable, formatted, key, options, superblock};
use crate::{Cache, CacheOptions, ChunkKey, Claim, FORECAST_SIZES, Fill, Placement, Tier, weight::weight_of};

/// Chunks of one block in a store of 32 segments, and how many of them it holds.
static DATA: [u8; 3000] = [7; 3000];
const HELD: u32 = 30 * 31;
const READ_ONCE: Claim = Claim::ReadOnce { idle: 0 };
const REUSED: Claim = Claim::Reused { idle: 0 };

fn full_cache() -> Arc<Cache> {
    scaled_cache(1.0)
}

fn scaled_cache(size: f64) -> Arc<Cache> {
    cache_on(&formatted(&superblock(36, 2 + (30.0 * size) as u32)), &options(u64::from(HELD) / 12 * weight_of(3000)))
}

/// Reads files as a client would, and returns the share that missed.
async fn play(cache: &Arc<Cache>, files: impl IntoIterator<Item = u32>) -> f64 {
    let (mut reads, mut misses) = (0, 0);
    for file in files {
        reads += 1;
        cache.note_served(4096);
        if cache.get(&key(file.into(), 0)).await.is_none() {
            misses += 1;
            cache.admit(key(file.into(), 0), Bytes::from_static(&DATA), durable(), Fill::Read).await;
            cache.flush().await.unwrap();
        }
    }
    f64::from(misses) / f64::from(reads)
}

fn shuffled(files: std::ops::Range<u32>, rng: &mut Rng) -> Vec<u32> {
    let mut files: Vec<_> = files.collect();
    rng.shuffle(&mut files);
    files
}

fn seeded() -> Rng {
    let seed = std::env::var("FOREBAY_SEED").ok().and_then(|seed| seed.parse().ok()).unwrap_or(1);
    println!("seed {seed}");
    Rng::with_seed(seed)
}

#[tokio::test]
async fn loops_and_shuffled_epochs_beyond_the_store_mostly_hit() {
    let mut rng = seeded();
    for (is_shuffled, tenths, limit) in [(false, 12, 0.35), (true, 12, 0.35), (false, 20, 0.65), (true, 20, 0.75)] {
        let (cache, files) = (full_cache(), 0..HELD * tenths / 10);
        for pass in 1..=6 {
            let order = if is_shuffled { shuffled(files.clone(), &mut rng) } else { files.clone().collect() };
            let missed = play(&cache, order).await;
            println!("shuffled {is_shuffled}, {tenths} tenths, pass {pass}: {missed:.2}");
            assert!(pass < 3 || missed <= limit);
        }
    }
}

/// Files of twice the store, drawn by Zipf's law.
fn zipf(count: u32, rng: &mut Rng) -> Vec<u32> {
    let weights = (1..=2 * HELD).scan(0.0, |sum, rank| {
        *sum += f64::from(rank).powf(-0.9);
        Some(*sum)
    });
    let sums: Vec<f64> = weights.collect();
    let points = (0..count).map(|_| rng.f64() * sums[sums.len() - 1]);
    points.map(|point| sums.partition_point(|sum| *sum < point) as u32).collect()
}

#[tokio::test]
async fn forecast_matches_stores_of_other_sizes() {
    let mut rng = seeded();
    let epochs = (0..10).flat_map(|_| shuffled(0..HELD * 3 / 2, &mut rng)).collect();
    for trace in [epochs, zipf(12 * HELD, &mut rng)] {
        let (warm_up, measured) = trace.split_at(trace.len() / 5 * 4);
        let (mut real, mut forecast) = (Vec::new(), None);
        for size in FORECAST_SIZES {
            let cache = scaled_cache(size);
            assert!(!cache.forecast().is_ready);
            play(&cache, warm_up.to_vec()).await;
            real.push(play(&cache, measured.to_vec()).await);
            forecast = if size == 1.0 { Some(cache.forecast()) } else { forecast };
        }
        let forecast = forecast.unwrap();
        let predicted = forecast.missed_bytes.map(|bytes| bytes as f64 / forecast.served_bytes as f64);
        let working_set = forecast.working_set_bytes as f64 / f64::from(HELD * 4096);
        println!("predicted {predicted:.2?}, real {real:.2?}, working set {working_set:.2}");
        assert!(predicted.iter().zip(real).all(|(predicted, real)| (predicted - real).abs() <= 0.1));
        assert!((1.4..2.0).contains(&working_set));
    }
}

#[tokio::test]
async fn zipf_load_misses_little_and_copies_little() {
    let (mut rng, cache) = (seeded(), full_cache());
    let mut draw = |count| zipf(count, &mut rng);
    play(&cache, draw(8 * HELD)).await;
    let before = cache.stats().copied_bytes;
    let missed = play(&cache, draw(4 * HELD)).await;
    let copied = (cache.stats().copied_bytes - before) as f64 / 4096.0 / f64::from(4 * HELD) / missed;
    assert!(missed <= 0.22 && copied <= 5.0 / 3.0, "{missed:.2} missed, {copied:.2} copied for each miss");
}

#[tokio::test]
async fn hot_set_survives_a_scan_without_being_copied() {
    let (cache, hot) = (full_cache(), 0..HELD / 2);
    for _ in 0..3 {
        play(&cache, hot.clone()).await;
    }
    play(&cache, HELD..6 * HELD).await;
    assert!(cache.stats().copied_bytes < u64::from(HELD) * 4096 / 2, "{}", cache.stats().copied_bytes);
    assert!(play(&cache, hot).await <= 0.05);
}

#[tokio::test]
async fn first_read_of_a_prefetched_chunk_is_no_reuse() {
    let (cache, hot) = (cache_on(&formatted(&superblock(36, 32)), &options(1)), 0..HELD / 2);
    play(&cache, hot.clone().chain(hot.clone())).await;
    // These are written at once, because the store is not full yet. RAM has lost them by their first read.
    for file in HELD..HELD + HELD * 2 / 5 {
        cache.admit(key(file.into(), 0), Bytes::from_static(&DATA), durable(), Fill::Guess).await;
        cache.flush().await.unwrap();
        cache.ram.remove(&key(file.into(), 0));
    }
    play(&cache, HELD..3 * HELD).await;
    assert!(play(&cache, hot).await <= 0.05);
}

#[tokio::test]
async fn warming_protects_chunks_that_were_already_stored() {
    let (cache, warmed) = (full_cache(), 0..HELD / 2);
    play(&cache, warmed.clone()).await;
    for file in warmed.clone() {
        cache.persist(key(file.into(), 0), durable()).await;
    }
    play(&cache, HELD..3 * HELD).await;
    assert!(play(&cache, warmed).await <= 0.05);
}

#[tokio::test]
async fn new_working_set_is_adopted_within_three_passes() {
    let mut rng = seeded();
    for (is_shuffled, tenths) in [(false, 3), (false, 6), (false, 8), (true, 6), (true, 8)] {
        let (cache, new) = (full_cache(), 2 * HELD..2 * HELD + HELD * tenths / 10);
        for _ in 0..4 {
            play(&cache, 0..HELD).await;
        }
        let mut missed = Vec::new();
        for _ in 0..4 {
            missed.push(
                play(&cache, if is_shuffled { shuffled(new.clone(), &mut rng) } else { new.clone().collect() }).await,
            );
        }
        println!("shuffled {is_shuffled}, {tenths} tenths: {missed:.2?}");
        assert!(missed[3] <= 0.1);
    }
}

#[tokio::test]
async fn first_read_of_a_prefetched_chunk_counts_as_one_use() {
    // RAM is empty or full, and the chunk is written or may still be queued.
    for (earlier, is_flushed) in [(0, true), (0, false), (HELD / 4, true), (HELD / 4, false)] {
        let (cache, chunk) = (full_cache(), key(HELD.into(), 0));
        play(&cache, 0..earlier).await;
        cache.admit(chunk, Bytes::from_static(&DATA), durable(), Fill::Guess).await;
        if is_flushed {
            cache.flush().await.unwrap();
        }
        (0..3).for_each(|_| assert!(cache.ram(&chunk).is_some()));
        cache.flush().await.unwrap();
        let uses: Vec<u8> = cache.scan(|it| it.key == chunk).flatten().map(|it| it.uses).collect();
        assert_eq!(uses, [1], "after {earlier} chunks, flushed: {is_flushed}");
    }
}

#[tokio::test]
async fn unread_chunks_evict_nothing_and_are_written_at_their_first_read() {
    let cache = full_cache();
    play(&cache, 0..2 * HELD).await;
    let before = cache.stats();
    for (index, fill) in (0..HELD).zip([Fill::Guess, Fill::Stream].into_iter().cycle()) {
        cache.admit(key(1 << 40, index), Bytes::from_static(&DATA), durable(), fill).await;
    }
    cache.flush().await.unwrap();
    assert_eq!((cache.stats().ram, cache.stats().nvme), (before.ram, before.nvme));
    play(&cache, 2 * HELD..3 * HELD).await;
    assert!(cache.ram(&key(1 << 40, 0)).is_some(), "clients' misses do not evict unread chunks");
    let is_stored = |index| cache.stores.running().any(|store| store.contains(&key(1 << 40, index)).is_some());
    assert!(is_stored(0) && !is_stored(1));
    assert_eq!(cache.remove_file(1 << 40).await.chunks, u64::from(HELD));
    assert_eq!(cache.contains(&key(1 << 40, 1)), None);
}

#[tokio::test]
async fn clients_do_not_wait_for_a_busy_device_and_their_chunks_are_written_later() {
    let device = formatted(&superblock(64, 16));
    let cache = cache_on(&device, &CacheOptions { queue_bytes: 8192, ..options(1 << 20) });
    device.block_writes.store(true, Ordering::Relaxed);
    for file in 0..100 {
        cache.admit(key(file, 0), Bytes::from_static(&DATA), durable(), Fill::Read).await;
    }
    device.block_writes.store(false, Ordering::Relaxed);
    cache.close().await;
    assert_eq!(cache.stats().nvme.chunks, 100);
}

#[tokio::test]
async fn new_version_replaces_the_old_one_also_if_it_is_pinned() {
    let device = formatted(&superblock(64, 16));
    let cache = cache_on(&device, &options(1));
    cache.pin_file(1, true).await.unwrap();
    for version in 0..20 {
        for index in 0..100 {
            let placement = Placement { pinned: true, ..durable() };
            cache.insert(ChunkKey { file: 1, version, index }, Bytes::from_static(&DATA), placement).await.unwrap();
        }
        cache.flush().await.unwrap();
    }
    drop(cache);
    let cache = cache_on(&device, &options(1));
    assert_eq!(cache.stats().pinned_bytes, 100 * 4096);
    assert_eq!(cache.contains(&ChunkKey { file: 1, version: 19, index: 0 }), Some(Tier::Nvme));
}

#[tokio::test]
async fn most_valuable_tenth_of_a_store_has_half_of_its_hits_under_zipf() {
    let (cache, mut rng) = (full_cache(), seeded());
    play(&cache, zipf(8 * HELD, &mut rng)).await;
    let order: Vec<u32> = cache.by_value().flatten().map(|chunk| chunk.key.file as u32).collect();
    assert_eq!(order.len() as u64, cache.stats().nvme.chunks);
    let later = zipf(8 * HELD, &mut rng);
    let hits = |files: &[u32]| later.iter().filter(|file| files.contains(file)).count() as f64;
    let share = hits(&order[..order.len() / 10]) / hits(&order);
    println!("the first tenth has {share:.2} of the hits");
    assert!(share >= 0.5);
}

#[tokio::test]
async fn chunk_is_worth_a_copy_after_its_second_read_however_long_ago_the_first_was() {
    for files in [HELD / 8, HELD / 3, HELD / 8 * 7] {
        let cache = full_cache();
        let worth_a_copy = || cache.scan(|chunk| chunk.copy_claim().is_some()).flatten().count() as u32;
        cache.admit(key(HELD.into(), 0), Bytes::from_static(&DATA), durable(), Fill::Warm).await;
        play(&cache, 0..files).await;
        assert_eq!(worth_a_copy(), 0, "nor is one that was only warmed");
        play(&cache, 0..files).await;
        assert_eq!(worth_a_copy(), files);
    }
}

#[tokio::test]
async fn full_store_takes_only_hot_copies_and_protects_an_eighth_of_its_size() {
    let (cache, files) = (full_cache(), 100_000..100_000 + HELD);
    let offer = async |claim| {
        for key in files.clone().map(|file| key(file.into(), 0)).filter(|key| cache.wants(key, claim)) {
            cache.receive(key, Bytes::from_static(&DATA), durable(), claim).await;
            cache.flush().await.unwrap();
        }
        files.clone().filter(|file| cache.contains(&key((*file).into(), 0)).is_some()).count() as u32
    };
    play(&cache, 0..2 * HELD).await;
    assert_eq!([offer(Claim::Copy).await, offer(READ_ONCE).await], [0, 0]);
    let copies = offer(Claim::HotCopy).await;
    assert!((HELD / 9..HELD / 6).contains(&copies), "{copies} of {HELD}");
    play(&cache, 2 * HELD..5 * HELD).await;
    assert!(files.clone().filter(|file| cache.contains(&key((*file).into(), 0)).is_some()).count() as u32 >= HELD / 9);
}

#[tokio::test]
async fn store_has_no_spare_room_while_a_loop_exceeds_it_and_has_once_a_smaller_one_follows() {
    let mut rng = seeded();
    for tenths in [12, 20, 30] {
        let (cache, files) = (full_cache(), 0..HELD * tenths / 10);
        for pass in 1..=4 {
            for batch in shuffled(files.clone(), &mut rng).chunks(50) {
                play(&cache, batch.iter().copied()).await;
                assert!(pass < 3 || !cache.has_spare_room(), "{tenths} tenths, pass {pass}");
            }
        }
        play(&cache, (0..HELD / 4).cycle().take(5 * HELD as usize)).await;
        assert!(cache.has_spare_room(), "{tenths} tenths");
    }
}

async fn take(cache: &Cache, key: ChunkKey, claim: Claim) {
    assert!(cache.wants(&key, claim));
    cache.receive(key, Bytes::from_static(&DATA), durable(), claim).await;
    cache.flush().await.unwrap();
}

#[tokio::test]
async fn offered_chunk_replaces_only_copies_of_other_versions() {
    let cache = full_cache();
    play(&cache, [1]).await;
    let [older, newer] = [8, 9].map(|version| ChunkKey { version, ..key(1, 1) });
    take(&cache, older, Claim::HotCopy).await;
    take(&cache, newer, REUSED).await;
    assert_eq!([key(1, 0), older, newer].map(|key| cache.contains(&key).is_some()), [true, false, true]);
}

#[tokio::test]
async fn spare_copies_are_evicted_before_data_that_was_read_once() {
    let (cache, own) = (full_cache(), 0..HELD / 8 * 7);
    for file in 0..HELD / 3 {
        play(&cache, [file]).await;
        take(&cache, key(100_000 + u128::from(file), 0), Claim::Copy).await;
    }
    play(&cache, HELD / 3..own.end).await;
    assert!(cache.stats().nvme.chunks < u64::from(own.end + HELD / 3));
    assert_eq!(own.filter(|file| cache.contains(&key((*file).into(), 0)).is_none()).count(), 0);
}

#[tokio::test]
async fn transfer_is_no_use_of_a_chunk() {
    let cache = full_cache();
    play(&cache, 0..HELD / 2).await;
    let before: Vec<_> = cache.by_value().flatten().collect();
    for chunk in &before {
        let tier = cache.contains(&chunk.key);
        assert_eq!(cache.get_for_transfer(&chunk.key).await.unwrap(), DATA[..]);
        assert_eq!(cache.contains(&chunk.key), tier);
    }
    assert_eq!(cache.by_value().flatten().collect::<Vec<_>>(), before);
}

#[tokio::test]
async fn pin_of_a_part_leaves_out_copies_that_are_still_queued() {
    let cache = full_cache();
    for index in 1..50 {
        cache.receive(key(1, index), Bytes::from_static(&DATA), durable(), Claim::HotCopy).await;
        cache.pin(1, Some(0), Some(&|index| index == 0)).await.unwrap();
        cache.flush().await.unwrap();
        assert_eq!(cache.stats().pinned_bytes, 0);
    }
}

#[tokio::test]
async fn demoted_chunks_are_evicted_first_unless_they_are_hot_or_pinned() {
    let (cache, moved, own) = (full_cache(), 0..HELD / 3, HELD..HELD + HELD / 8 * 7);
    let (hot, pinned) = (key(0, 0), key(1, 0));
    play(&cache, moved.clone().chain(moved.clone())).await;
    (0..3).for_each(|_| cache.record_read(&hot));
    cache.pin_file(pinned.file, true).await.unwrap();
    moved.for_each(|file| cache.demote(&key(file.into(), 0)));
    play(&cache, own.clone()).await;
    assert_eq!(own.filter(|file| cache.contains(&key((*file).into(), 0)).is_none()).count(), 0);
    play(&cache, 2 * HELD..4 * HELD).await;
    assert_eq!(cache.scan(|it| [hot, pinned].contains(&it.key)).flatten().count(), 2);
}

#[tokio::test]
async fn hot_chunk_is_offered_again_after_another_node_has_demoted_its_copy() {
    let (cache, keys) = (full_cache(), [key(0, 0), key(1, 0)]);
    play(&cache, 0..2).await;
    (0..3).for_each(|_| cache.record_read(&keys[0]));
    for key in &keys {
        cache.set_offered(key, true);
        assert!(!cache.wants(key, REUSED));
    }
    assert_eq!(cache.scan(|it| !it.is_offered).flatten().map(|it| it.key).collect::<Vec<_>>(), [keys[0]]);
}

#[tokio::test]
async fn chunk_that_was_read_again_stays_reused_in_a_drain_however_long_ago_that_was() {
    let cache = full_cache();
    play(&cache, (0..HELD / 4).chain(0..HELD / 8 * 7)).await;
    assert_eq!(cache.scan(|it| matches!(it.claim(), Claim::Reused { .. })).flatten().count() as u32, HELD / 4);
}

#[tokio::test]
async fn reuse_moves_with_a_chunk_and_does_not_stay_with_the_demoted_one() {
    let (cache, chunk) = (full_cache(), key(1, 0));
    let claims = || cache.scan(|_| true).flatten().map(|it| (it.claim(), it.copy_claim())).collect::<Vec<_>>();
    take(&cache, chunk, REUSED).await;
    assert_eq!(claims(), [(REUSED, Some(Claim::Copy))]);
    cache.demote(&chunk);
    assert_eq!(claims(), [(READ_ONCE, None)]);
}

#[tokio::test]
async fn copy_of_a_hot_chunk_is_protected_whether_its_demotion_or_its_renewal_comes_last() {
    let (cache, keys) = (full_cache(), [key(0, 0), key(1, 0)]);
    for key in keys {
        take(&cache, key, REUSED).await;
    }
    cache.demote(&keys[0]);
    assert!(keys.iter().all(|key| !cache.wants(key, Claim::HotCopy)));
    cache.demote(&keys[1]);
    play(&cache, HELD..3 * HELD).await;
    assert_eq!(cache.scan(|it| keys.contains(&it.key)).flatten().count(), 2);
}

/// Offers all chunks as a drain does, and returns the number that were taken.
async fn drain(from: &Cache, to: &Cache) -> u32 {
    let mut taken = 0;
    for chunk in from.by_value().flatten().filter(|chunk| to.wants(&chunk.key, chunk.claim())) {
        take(to, chunk.key, chunk.claim()).await;
        taken += 1;
    }
    taken
}

#[tokio::test]
async fn drains_of_more_than_fits_keep_what_each_node_has_used_last() {
    // The receiver is new, or is as full as the senders.
    for first in [1, 0] {
        let caches = [(); 4].map(|()| full_cache());
        let files = |node: usize, count| (0..count).map(move |file| node as u32 * HELD + file);
        for (node, cache) in caches.iter().enumerate().skip(first) {
            let passes = [HELD / 4 * 3, HELD / 4 * 3, HELD / 8];
            play(cache, passes.into_iter().flat_map(|count| files(node, count))).await;
        }
        for sender in &caches[1..] {
            drain(sender, &caches[0]).await;
        }
        for sender in &caches[1..] {
            let again = drain(sender, &caches[0]).await;
            assert!(again <= HELD / 32, "a second pass has moved {again} chunks");
        }
        let missed = play(&caches[0], (first..4).flat_map(|node| files(node, HELD / 8))).await;
        assert!(missed <= 0.05, "{missed:.2} missed, from node {first}");
    }
}

#[tokio::test]
async fn transfers_leave_the_write_queue_to_clients() {
    fn is_immediate(work: impl Future<Output = ()>) -> bool {
        let mut context = std::task::Context::from_waker(std::task::Waker::noop());
        std::pin::pin!(tokio::task::unconstrained(work)).poll(&mut context).is_ready()
    }

    let device = formatted(&superblock(64, 16));
    let cache = cache_on(&device, &CacheOptions { queue_bytes: 8192, ..options(1 << 20) });
    device.block_writes.store(true, Ordering::Relaxed);
    let receive = |file| cache.receive(key(file, 0), Bytes::from_static(&DATA), durable(), REUSED);
    let queued = (1..10_000).take_while(|file| is_immediate(receive(*file))).count();
    let is_admitted = is_immediate(cache.admit(key(0, 0), Bytes::from_static(&DATA), durable(), Fill::Read));
    device.block_writes.store(false, Ordering::Relaxed);
    assert!(queued < 9_999 && is_admitted, "{queued} chunks were queued");
}

#[tokio::test]
async fn chunk_that_belongs_on_other_nodes_loses_its_protection_even_if_it_is_hot() {
    let (cache, keys) = (full_cache(), [0, 1, 2].map(|file| key(file, 0)));
    for (key, claim) in keys.into_iter().zip([Claim::HotCopy, Claim::HotCopy, REUSED]) {
        take(&cache, key, claim).await;
    }
    (0..3).for_each(|_| cache.record_read(&keys[2]));
    keys[1..].iter().for_each(|key| cache.make_spare(key));
    play(&cache, HELD..3 * HELD).await;
    assert_eq!(keys.map(|key| cache.contains(&key).is_some()), [true, false, false]);
}

#[tokio::test]
async fn flood_of_chunks_of_one_age_leaves_the_first_of_them_and_the_hot_set_protected() {
    let (cache, hot, offered) = (full_cache(), 0..HELD / 8, 100_000..100_000 + 2 * HELD);
    play(&cache, hot.clone().chain(hot.clone())).await;
    for key in offered.clone().map(|file| key(file.into(), 0)).filter(|key| cache.wants(key, REUSED)) {
        take(&cache, key, REUSED).await;
    }
    play(&cache, HELD..3 * HELD).await;
    assert!(play(&cache, hot.chain(offered.take(HELD as usize / 4))).await <= 0.05);
}

#[tokio::test]
async fn idle_chunks_of_another_node_make_no_room_for_more_of_them() {
    let (cache, claim) = (full_cache(), Claim::ReadOnce { idle: 500 });
    play(&cache, 0..HELD / 2).await;
    for key in (HELD..3 * HELD).map(|file| key(file.into(), 0)).filter(|key| cache.wants(key, claim)) {
        take(&cache, key, claim).await;
    }
    assert!(play(&cache, (0..HELD / 2).rev()).await <= 0.1);
}
