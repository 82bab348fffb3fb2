//! Measures the NVMe store without NFS: its rates beside those of `fio`, and how long it takes to open.

use std::{
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use forebay_store::{Cache, CacheOptions, ChunkKey, Placement, StoreOptions, Tier};
use tokio::task::JoinSet;

use crate::{fio, pattern::PAGE, process::Scratch, summary::median};

const MIB: u64 = 1 << 20;
const ROUNDS: usize = 5;
/// Too little for a measurable share of the reads to hit it.
const RAM: u64 = 16 * MIB;
/// The reads in flight for each device.
const SEQUENTIAL_DEPTH: usize = 8;
const RANDOM_DEPTH: usize = 16;
const RANDOM_TIME: Duration = Duration::from_secs(2);

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// Directories, or block devices without a store. A block device is overwritten, and keeps its store afterwards
    #[arg(default_value = "/var/tmp")]
    devices: Vec<PathBuf>,
    /// MiB to write and read, over all devices
    #[arg(long, default_value_t = 2048, value_parser = clap::value_parser!(u64).range(256..1 << 30))]
    mib: u64,
    /// Chunks of small files to add before the stores are opened again. Each takes 4 KiB
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u64).range(..1 << 32))]
    small_chunks: u64,
}

/// Runs the benchmark and prints the results.
pub(crate) fn run(options: &Options) -> Result<()> {
    let (mut directories, mut stores) = (Vec::new(), Vec::new());
    // The stores never fill, so nothing is evicted.
    let share = (options.mib * MIB + options.small_chunks * PAGE as u64) * 3 / 2 / options.devices.len() as u64;
    for path in &options.devices {
        if path.is_dir() {
            let directory = Scratch::new(path)?;
            stores.push(StoreOptions { bytes: Some(share + 256 * MIB), ..StoreOptions::at(directory.path()) });
            directories.push(directory);
        } else {
            stores.push(StoreOptions::at(path));
        }
    }
    let fio_file = directories.first().filter(|_| stores.len() == 1).map(|directory| directory.path().join("fio"));
    tokio::runtime::Runtime::new()?.block_on(async {
        let cache = open(&stores)?;
        cache.flush().await?;
        ensure!(cache.stats().nvme.chunks == 0, "a block device has a store with data; name an unused device");
        let rate = insert(&cache, 0..options.mib, MIB as usize).await?;
        println!("write                 {rate:8.0} MiB/s");
        read_rates(&cache, options, fio_file.as_deref()).await?;
        insert(&cache, options.mib..options.mib + options.small_chunks, PAGE / 2).await?;
        cache.close().await;
        drop(cache);
        reopen(&stores, options.mib + options.small_chunks).await
    })
}

fn open(stores: &[StoreOptions]) -> Result<Arc<Cache>> {
    let (cache, mut errors) = Cache::open_devices(&CacheOptions::ram(RAM), stores);
    errors.pop().map_or(Ok(cache), |error| Err(error.into()))
}

fn key(number: u64) -> ChunkKey {
    ChunkKey { file: number.into(), version: 1, index: 0 }
}

/// Writes a chunk of `length` bytes for each number, and returns chunks per second.
async fn insert(cache: &Cache, numbers: std::ops::Range<u64>, length: usize) -> Result<f64> {
    let mut bytes = vec![0; length];
    fastrand::Rng::with_seed(1).fill(&mut bytes);
    let (bytes, began, count) = (Bytes::from(bytes), Instant::now(), numbers.end - numbers.start);
    for number in numbers {
        cache.insert(key(number), bytes.clone(), Placement { durable: true, ..Placement::default() }).await?;
        if number % 1_000_000 == 999_999 {
            eprintln!("{} chunks written", number + 1);
        }
    }
    cache.flush().await?;
    Ok(count as f64 / began.elapsed().as_secs_f64())
}

/// Prints the medians of rounds in which the store and `fio` take turns.
async fn read_rates(cache: &Arc<Cache>, options: &Options, fio_file: Option<&Path>) -> Result<()> {
    let (devices, size) = (options.devices.len(), options.mib * MIB);
    let (mut whole, mut parts) = (Vec::new(), Vec::new());
    for _ in 0..ROUNDS {
        let rate = read_in_order(cache, options.mib, devices * SEQUENTIAL_DEPTH).await?;
        whole.push((rate, fio_file.map(|path| fio::sequential(path, size)).transpose()?.map(|it| it / MIB as f64)));
        let rate = read_pages(cache, options.mib, devices * RANDOM_DEPTH).await?;
        parts.push((rate, fio_file.map(|path| fio::random(path, size, RANDOM_DEPTH)).transpose()?));
    }
    for (what, unit, control, rounds) in
        [("sequential read", "MiB/s", "fio", whole), ("random read of 4 KiB", "/s", "fio's reads of 32 KiB", parts)]
    {
        let rate = median(rounds.iter().map(|(rate, _)| *rate)).unwrap_or(f64::NAN);
        let ratio = median(rounds.iter().filter_map(|(rate, fio)| Some(rate / (*fio)?)));
        let ratio = ratio.map(|ratio| format!("{ratio:.2} of {control}")).unwrap_or_default();
        println!("{what:21} {rate:8.0} {unit:6} {ratio}");
    }
    Ok(())
}

/// Returns chunks per second. Those that are in RAM do not count.
async fn read_in_order(cache: &Arc<Cache>, chunks: u64, depth: usize) -> Result<f64> {
    let next = Arc::new(AtomicU64::new(0));
    let reader = |_| {
        let (cache, next) = (cache.clone(), next.clone());
        async move {
            let mut count = 0;
            while let number = next.fetch_add(1, Relaxed)
                && number < chunks
            {
                let (_, tier) = cache.get(&key(number)).await.context("the store has lost a chunk")?;
                count += u64::from(tier == Tier::Nvme);
            }
            Ok(count)
        }
    };
    rate_of((0..depth).map(reader)).await
}

/// Returns reads per second. Those of chunks that are in RAM do not count.
async fn read_pages(cache: &Arc<Cache>, chunks: u64, depth: usize) -> Result<f64> {
    let end = Instant::now() + RANDOM_TIME;
    let reader = |_| {
        let (cache, mut random) = (cache.clone(), fastrand::Rng::new());
        async move {
            let mut count = 0;
            while Instant::now() < end {
                let (key, start) = (key(random.u64(..chunks)), random.usize(..MIB as usize / PAGE) * PAGE);
                match cache.get_part(&key, start..start + PAGE).await {
                    Some(_) => count += 1,
                    None => ensure!(cache.peek(&key).is_some(), "the store cannot read part of a chunk"),
                }
            }
            Ok(count)
        }
    };
    rate_of((0..depth).map(reader)).await
}

/// Runs tasks that each return a count, and returns the total for each second.
async fn rate_of(tasks: impl Iterator<Item = impl Future<Output = Result<u64>> + Send + 'static>) -> Result<f64> {
    let began = Instant::now();
    let total = tasks.collect::<JoinSet<_>>().join_all().await.into_iter().sum::<Result<u64>>()?;
    Ok(total as f64 / began.elapsed().as_secs_f64())
}

async fn reopen(stores: &[StoreOptions], chunks: u64) -> Result<()> {
    let began = Instant::now();
    let cache = open(stores)?;
    let opened = began.elapsed();
    // A flush waits for the recovery of all stores.
    cache.flush().await?;
    let (recovered, found) = (began.elapsed(), cache.stats().nvme.chunks);
    cache.close().await;
    ensure!(found == chunks, "the stores have recovered {found} of {chunks} chunks");
    println!("open after {opened:.2?}, and {chunks} chunks recovered after {recovered:.2?}");
    Ok(())
}
