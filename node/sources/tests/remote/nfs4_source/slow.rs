//! A cache in front of a source that delivers far less than its readers ask for.

use std::time::{Duration, Instant};

use forebay_cache::{CachedOptions, CachedSource};
use forebay_sources::{
    budget::{Budget, BudgetMode},
    metered::MeteredSource,
};
use forebay_vfs::SourceError;

use crate::{
    common::{Lab, ram_cache},
    nfs4_source::{Bench, user},
};

const MIB: usize = 1 << 20;
const READERS: usize = 40;
const CALL_TIMEOUT: Duration = Duration::from_secs(1);
const ATTEMPTS: usize = 5;

/// The queue of 40 MiB takes ten times the call timeout to drain.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_byte_that_a_slow_source_sends_reaches_a_reader() {
    for _ in 0..ATTEMPTS {
        let (reads, longest_stall) = read_from_slow_source().await;
        if reads == (READERS * MIB) as u64 {
            return;
        }
        // A source that is silent for the call timeout counts as failed, and its READs are rightly sent again.
        assert!(longest_stall > CALL_TIMEOUT * 3 / 4, "each byte leaves the source once, but {reads} did");
    }
    panic!("the machine stalled, and bytes were read twice, in each of {ATTEMPTS} attempts");
}

/// Returns the bytes that the source has sent, and the longest time for which the test did not run.
async fn read_from_slow_source() -> (u64, Duration) {
    let bench =
        Bench::with(Lab::default(), |options| (options.call_timeout, options.connections) = (CALL_TIMEOUT, 1)).await;
    let metered = MeteredSource::new(bench.source.clone(), Budget::new(BudgetMode::None, None, 0.0), "slow", None);
    let cached = CachedSource::new(("/data", "nfs://slow/data"), metered, ram_cache(), CachedOptions::default(), 1);
    let who = user(0).user;
    (0..READERS).for_each(|number| std::fs::write(bench.lab.path(&number.to_string()), vec![7; MIB]).unwrap());
    tokio::time::sleep(Duration::from_millis(2100)).await;
    let (root, mut files) = (cached.root(&who).await.unwrap(), Vec::new());
    for number in 0..READERS {
        files.push(cached.lookup(&who, &root, number.to_string().as_bytes()).await.unwrap());
    }
    bench.proxy.bandwidth(4 * MIB as u64);
    let readers = files.iter().map(async |file| {
        loop {
            match cached.read(&who, file, 0, MIB).await {
                Err(SourceError::Unavailable) => tokio::time::sleep(Duration::from_millis(100)).await,
                read => return assert_eq!(read.unwrap().0.len(), MIB),
            }
        }
    });
    let mut longest_stall = Duration::ZERO;
    let mut all = std::pin::pin!(futures_util::future::join_all(readers));
    let (began, mut polled) = (Instant::now(), Instant::now());
    while tokio::time::timeout(Duration::from_millis(20), all.as_mut()).await.is_err() {
        assert!(began.elapsed() < Duration::from_secs(60), "the readers starve");
        longest_stall = longest_stall.max(polled.elapsed());
        polled = Instant::now();
    }
    let reads = bench.running.as_ref().unwrap().server.metrics.read_bytes.sum();
    (reads, longest_stall)
}
