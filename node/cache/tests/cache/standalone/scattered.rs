//! Scattered reads near the source wait for their own bytes, and fetch little more than the blocks that they touch.

use std::{collections::HashSet, sync::atomic::Ordering::Relaxed, time::Duration};

use forebay_cache::CachedOptions;
use forebay_fixtures::{apply, wire::Wire};
use forebay_store::{Cache, CacheOptions, parts::BLOCK};
use tokio::time::{Instant, sleep};

use crate::standalone::Bench;

const PAGE: u64 = 4 << 10;
const ROUND_TRIP: Duration = Duration::from_millis(2);

async fn bench(size: u64, bytes_per_s: u64) -> Bench {
    let bench =
        Bench::with_cache("test://x", CachedOptions::default(), Cache::open(CacheOptions::ram(4 << 30)).unwrap()).await;
    bench.files.put("image", "");
    bench.files.edit("image", |content| content.truncate(size));
    sleep(Duration::from_secs(100)).await;
    bench.upstream.wire.set(Wire::new((ROUND_TRIP, bytes_per_s))).unwrap();
    // A reply without data shows the round-trip time.
    bench.lookup("image").await.unwrap();
    bench
}

#[apply(in_virtual_time)]
async fn scattered_reads_fetch_three_times_their_blocks_at_most_and_nothing_again() {
    let sizes = [100_000_000, 250_000_000, 300_000_000, 10_000_000_000];
    for (size, rate) in sizes.into_iter().flat_map(|size| [(size, 25_000_000), (size, 1_250_000_000)]) {
        let (bench, mut random) = (bench(size, rate).await, fastrand::Rng::with_seed(size));
        let file = bench.open("image").await.unwrap();
        let (mut blocks, offsets) = (HashSet::new(), [0; 600].map(|_| random.u64(..size / PAGE) * PAGE));
        let fetched = || bench.upstream.read_bytes.load(Relaxed);
        for offset in offsets {
            bench.read(&file, offset, PAGE as usize).await;
            blocks.insert(offset / BLOCK);
            assert!(fetched() <= 3 * blocks.len() as u64 * BLOCK + 25_000_000, "{} of {size} at {rate}", fetched());
        }
        sleep(Duration::from_secs(1)).await;
        let before = fetched();
        for offset in offsets {
            bench.read(&file, offset, PAGE as usize).await;
        }
        assert_eq!(fetched(), before, "{size} at {rate}");
    }
}

#[apply(in_virtual_time)]
async fn cold_read_does_not_wait_for_the_rest_of_its_block() {
    // A block takes 16 ms.
    let bench = bench(1 << 30, 4_096_000).await;
    let file = bench.open("image").await.unwrap();
    for megabyte in [700, 30, 410] {
        sleep(Duration::from_millis(100)).await;
        let began = Instant::now();
        bench.read(&file, (megabyte << 20) + PAGE, PAGE as usize).await;
        assert!(began.elapsed() < 3 * ROUND_TRIP, "{:?}", began.elapsed());
    }
}
