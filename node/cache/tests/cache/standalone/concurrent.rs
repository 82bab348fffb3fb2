//! Concurrent readers and writers: neither a reply nor the final state is staler than the policy allows. These tests
//! use real threads and real time, because they look for races between threads.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use fastrand::Rng;
use forebay_cache::Consistency;
use forebay_fixtures::{eventually, superuser};

use crate::standalone::Bench;

const FILES: u64 = 6;
const SIZE: usize = 2 << 20;

/// Each file has one writer through the cache. A reader must not see data older than the last write that was
/// acknowledged before its read began.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn reads_never_return_data_older_than_acknowledged_write() {
    let seed: u64 = std::process::id().into();
    println!("seed {seed}");
    let bench = Arc::new(Bench::new(Consistency::CloseToOpen).await);
    let acked: Arc<Vec<AtomicU64>> = Arc::new((0..FILES).map(|_| 0.into()).collect());
    for number in 0..FILES {
        bench.files.put(&format!("f{number}"), vec![0; SIZE]);
    }
    bench.upstream.delay_us.store(300, Ordering::Relaxed);
    let stop = Arc::new(AtomicBool::new(false));
    let mut tasks = Vec::new();
    for number in 0..FILES {
        let (bench, acked, stop) = (bench.clone(), acked.clone(), stop.clone());
        tasks.push(tokio::spawn(async move {
            let mut seed = Rng::with_seed(seed ^ number);
            let file = bench.open(&format!("f{number}")).await.unwrap();
            let mut version = 0_u64;
            while !stop.load(Ordering::Relaxed) {
                version += 1;
                // Update both cells of the file, since a reader may read either.
                for cell in 0..2 {
                    let data = Bytes::copy_from_slice(&version.to_be_bytes());
                    let at = cell * (SIZE as u64 - 8);
                    bench.cached.write(&superuser(), &file, at, data, false).await.unwrap();
                }
                acked[number as usize].store(version, Ordering::SeqCst);
                tokio::time::sleep(Duration::from_micros(seed.u64(..3000))).await;
            }
        }));
    }
    let satisfied = Arc::new(AtomicU64::new(0));
    for reader in 0..8_u64 {
        let (bench, acked, stop, satisfied) = (bench.clone(), acked.clone(), stop.clone(), satisfied.clone());
        tasks.push(tokio::spawn(async move {
            let mut seed = Rng::with_seed(seed ^ (reader << 32));
            let mut seen = 0_u64;
            while !stop.load(Ordering::Relaxed) {
                let number = seed.u64(..FILES);
                let least = acked[number as usize].load(Ordering::SeqCst);
                let file = bench.open(&format!("f{number}")).await.unwrap();
                let at = seed.u64(..2) * (SIZE as u64 - 8);
                let bytes = bench.read(&file, at, 8).await;
                let version = u64::from_be_bytes(bytes[..8].try_into().unwrap());
                assert!(version >= least, "file {number} at {at}: {version} after {least}");
                seen += 1;
                if seen == 1_000 {
                    satisfied.fetch_add(1, Ordering::Relaxed);
                }
            }
        }));
    }
    eventually("each reader has made enough reads", || satisfied.load(Ordering::Relaxed) == 8).await;
    stop.store(true, Ordering::Relaxed);
    for task in tasks {
        task.await.unwrap();
    }
}

/// Writers modify the same files through the cache and out of band. After they finish and the attribute timeout
/// expires, the cache matches the source.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn cache_converges_with_source_after_concurrent_out_of_band_writes() {
    let seed: u64 = std::process::id().into();
    println!("seed {seed}");
    let bench = Arc::new(Bench::new(Consistency::CloseToOpen).await);
    for number in 0..FILES {
        bench.files.put(&format!("f{number}"), vec![0; 100_000]);
    }
    let mut tasks = Vec::new();
    for writer in 0..6_u64 {
        let bench = bench.clone();
        tasks.push(tokio::spawn(async move {
            let mut seed = Rng::with_seed(seed ^ (writer << 40));
            for _ in 0..150 {
                let name = format!("f{}", seed.u64(..FILES));
                let (offset, length) = (seed.u64(..120_000), seed.u64(..9000) as usize + 1);
                let data = vec![seed.u64(..256) as u8; length];
                if writer % 2 == 0 {
                    let file = bench.open(&name).await.unwrap();
                    bench.write(&file, offset, &data).await;
                    bench.read(&file, seed.u64(..100_000), 5000).await;
                } else {
                    bench.files.write_at(&name, offset, &data);
                    bench.cat(&name).await;
                }
            }
        }));
    }
    for task in tasks {
        task.await.unwrap();
    }
    tokio::time::sleep(Duration::from_millis(1050)).await;
    for number in 0..FILES {
        let name = format!("f{number}");
        let at_source = bench.files.get(&name);
        assert!(bench.cat(&name).await == at_source, "{name} differs");
    }
    bench.settle().await;
    for number in 0..FILES {
        let name = format!("f{number}");
        let at_source = bench.files.get(&name);
        assert!(bench.cat(&name).await == at_source, "{name} differs later");
    }
}
