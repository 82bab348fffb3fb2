//! Scattered reads near the source wait for their own bytes, and fetch little more than the blocks that they touch. Far
//! from it, their waits pay for guesses.

use std::{collections::HashSet, net::IpAddr, sync::atomic::Ordering::Relaxed, time::Duration};

use forebay_cache::CachedOptions;
use forebay_fixtures::{apply, wire::Wire};
use forebay_store::{Cache, CacheOptions, parts::BLOCK};
use forebay_vfs::Credentials;
use tokio::time::{Instant, sleep};

use crate::standalone::Bench;

const PAGE: u64 = 4 << 10;
const ROUND_TRIP: Duration = Duration::from_millis(2);
const FAR: (Duration, u64) = (Duration::from_millis(80), 125_000_000);

async fn bench(size: u64, link: (Duration, u64)) -> Bench {
    let bench =
        Bench::with_cache("test://x", CachedOptions::default(), Cache::open(CacheOptions::ram(4 << 30)).unwrap()).await;
    bench.files.put("image", "");
    bench.files.edit("image", |content| content.truncate(size));
    sleep(Duration::from_secs(100)).await;
    bench.upstream.wire.set(Wire::new(link)).unwrap();
    // A reply without data shows the round-trip time.
    bench.lookup("image").await.unwrap();
    bench
}

#[apply(in_virtual_time)]
async fn scattered_reads_fetch_three_times_their_blocks_at_most_and_nothing_again() {
    let sizes = [100_000_000, 250_000_000, 300_000_000, 10_000_000_000];
    for (size, rate) in sizes.into_iter().flat_map(|size| [(size, 25_000_000), (size, 1_250_000_000)]) {
        let (bench, mut random) = (bench(size, (ROUND_TRIP, rate)).await, fastrand::Rng::with_seed(size));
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
    let bench = bench(1 << 30, (ROUND_TRIP, 4_096_000)).await;
    let file = bench.open("image").await.unwrap();
    for megabyte in [700, 30, 410] {
        sleep(Duration::from_millis(100)).await;
        let began = Instant::now();
        bench.read(&file, (megabyte << 20) + PAGE, PAGE as usize).await;
        assert!(began.elapsed() < 3 * ROUND_TRIP, "{:?}", began.elapsed());
    }
}

#[apply(in_virtual_time)]
async fn slightly_larger_file_takes_slightly_longer_from_a_far_source() {
    let mut times = Vec::new();
    for size in [200_000_000, 250_000_000, 300_000_000, 350_000_000] {
        let (bench, mut random) = (bench(size, FAR).await, fastrand::Rng::with_seed(1));
        let (file, began) = (bench.open("image").await.unwrap(), Instant::now());
        for _ in 0..300 {
            bench.read(&file, random.u64(..size / PAGE) * PAGE, PAGE as usize).await;
        }
        times.push(began.elapsed());
    }
    assert!(times.windows(2).all(|pair| pair[1] <= pair[0] * 3 / 2), "{times:?}");
}

#[apply(in_virtual_time)]
async fn client_whose_guesses_are_wasted_does_not_end_those_of_another_with_the_same_user() {
    let bench = bench(1 << 40, (ROUND_TRIP, 1_250_000_000)).await;
    let (file, mut random) = (bench.open("image").await.unwrap(), fastrand::Rng::with_seed(1));
    let mut blocks_per_read = async |machine: u8, reads: u64| {
        let user = Credentials { machine: IpAddr::from([10, 0, 0, machine]).into(), ..Credentials::root() };
        bench.upstream.read_bytes.store(0, Relaxed);
        for _ in 0..reads {
            bench.cached.read(&user, &file, random.u64(..1 << 24) * BLOCK, BLOCK as usize).await.unwrap();
        }
        sleep(Duration::from_secs(1)).await;
        bench.upstream.read_bytes.load(Relaxed) / BLOCK / reads
    };
    blocks_per_read(1, 200).await;
    assert_eq!(blocks_per_read(1, 20).await, 1);
    assert!(blocks_per_read(2, 20).await > 1);
}
