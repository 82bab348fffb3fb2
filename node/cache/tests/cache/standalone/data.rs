//! File data is fetched from the source once, for the first reader.

use std::sync::atomic::Ordering;

use forebay_cache::Consistency;
use forebay_fixtures::{apply, model::pattern, superuser};

use crate::standalone::Bench;

const MIB: usize = 1 << 20;

#[apply(in_virtual_time)]
async fn a_small_file_costs_one_round_trip_cold_and_none_warm() {
    let bench = Bench::new(Consistency::OneSecond).await;
    bench.files.put("f", pattern(20_000));
    bench.settle().await;
    assert_eq!(bench.cat("f").await, pattern(20_000));
    assert_eq!(bench.calls(), 1, "LOOKUP, ACCESS, GETATTR and READ go together");
    bench.upstream.take_calls();
    assert_eq!(bench.cat("f").await, pattern(20_000));
    assert_eq!(bench.calls(), 0, "opens within one second share a revalidation");
}

/// The server sends such a read to learn whether the source lets a user read, whose access mask says no.
#[apply(in_virtual_time)]
async fn exact_read_is_never_answered_from_the_cache() {
    use forebay_vfs::volume::{Use, Volume as _};
    let bench = Bench::new(Consistency::CloseToOpen).await;
    bench.files.put("file", "text");
    bench.settle().await;
    let (volume, call) = (forebay_cache::CachedVolume(bench.cached.clone()), Use::Exact.now());
    let file: forebay_fixtures::File = bench.open("file").await.unwrap();
    assert!(volume.read_now(&*file, 0, 1, Use::Data.now()).is_some() && volume.read_now(&*file, 0, 1, call).is_none());
    bench.upstream.take_calls();
    volume.read(&superuser(), &file, 0, 1, call).await.unwrap();
    assert_eq!(bench.upstream.take_calls(), [("read", 1)].into());
}

#[apply(in_virtual_time)]
async fn concurrent_readers_fetch_each_byte_once() {
    let bench = Bench::new(Consistency::CloseToOpen).await;
    let data = pattern(5 * MIB + 12_345);
    bench.files.put("f", &data);
    bench.settle().await;
    bench.upstream.delay_us.store(2000, Ordering::Relaxed);
    let file = bench.open("f").await.unwrap();
    // Eight concurrent readers, whose reads cross chunk boundaries.
    let readers = (0..8_usize).map(|reader| {
        let (bench, file, data) = (&bench, &file, &data);
        async move {
            let step = 300_000 + reader * 10_001;
            let mut at = 0;
            while at < data.len() {
                let part = bench.read(file, at as u64, step).await;
                assert_eq!(part, data[at..(at + step).min(data.len())]);
                at += part.len();
            }
        }
    });
    futures_util::future::join_all(readers).await;
    let first_read_size = 32 << 10;
    let read = bench.upstream.read_bytes.load(Ordering::Relaxed) as usize;
    assert!((data.len()..=data.len() + first_read_size).contains(&read), "{read} of {}", data.len());
}

#[apply(in_virtual_time)]
async fn sequential_reads_trigger_read_ahead() {
    let bench = Bench::new(Consistency::CloseToOpen).await;
    bench.files.put("f", pattern(32 * MIB));
    bench.settle().await;
    bench.upstream.delay_us.store(20_000, Ordering::Relaxed);
    let file = bench.open("f").await.unwrap();
    for chunk in 0..32 {
        bench.read(&file, (chunk * MIB) as u64, MIB).await;
    }
    // Without read-ahead, a sequential reader would have only one call in flight.
    let max_in_flight = bench.upstream.max_in_flight.load(Ordering::Relaxed);
    assert!(max_in_flight >= 4, "at most {max_in_flight} calls in flight");
    assert_eq!(bench.upstream.take_calls()["read"], 32);
}

#[apply(in_virtual_time)]
async fn concurrent_opens_of_one_file_are_coalesced() {
    let bench = Bench::new(Consistency::OneSecond).await;
    bench.files.put("f", pattern(4096));
    bench.settle().await;
    bench.upstream.delay_us.store(5000, Ordering::Relaxed);
    let all = (0..50).map(|_| bench.cat("f"));
    futures_util::future::join_all(all).await;
    assert!(bench.calls() <= 2, "{:?}", bench.upstream.take_calls());
}

#[apply(in_virtual_time)]
async fn eof_is_reported_correctly_at_chunk_boundaries() {
    let bench = Bench::new(Consistency::CloseToOpen).await;
    for size in [0, 1, MIB - 1, MIB, MIB + 1, 2 * MIB] {
        let name = format!("f{size}");
        bench.files.put(&name, pattern(size));
        let file = bench.open(&name).await.unwrap();
        for offset in [0, size.saturating_sub(1), size, size + 1, MIB] {
            for count in [0, 1, MIB, 3 * MIB] {
                let (bytes, eof) = bench.cached.read(&superuser(), &file, offset as u64, count).await.unwrap();
                let end = (offset + count).min(size);
                assert_eq!(bytes, pattern(size)[offset.min(end)..end], "{size} {offset} {count}");
                assert_eq!(eof, offset + count >= size || offset >= size, "{size} {offset} {count}");
            }
        }
    }
}

#[apply(in_virtual_time)]
async fn read_detects_out_of_band_truncation_and_removal() {
    let bench = Bench::new(Consistency::Scratch).await;
    bench.files.put("f", pattern(3 * MIB));
    bench.settle().await;
    let file = bench.open("f").await.unwrap();
    bench.files.put("f", pattern(MIB / 2));
    let (bytes, eof) = bench.cached.read(&superuser(), &file, 0, 2 * MIB).await.unwrap();
    assert_eq!((bytes.len(), eof), (MIB / 2, true));
    assert_eq!(bytes, pattern(MIB / 2));
    bench.files.put("g", pattern(3 * MIB));
    let file = bench.open("g").await.unwrap();
    bench.files.remove("g");
    let read = bench.cached.read(&superuser(), &file, 2 * MIB as u64, MIB).await;
    assert_eq!(read, Err(forebay_vfs::SourceError::Stale));
}
