//! Detection of sequential, strided and scattered reads, which selects the chunks to read ahead.
//!
//! The module tracks a few streams for each file and does no I/O. Invariants: a selected chunk lies inside the file, is
//! within the limit of its stream, and is selected once for that stream unless it is put back.

use std::time::{Duration, Instant};

/// The number of streams tracked in one file, since several clients may read it at different offsets.
const STREAMS_MAX: usize = 4;
/// A file's streams end when it has not been read for this long. That outlasts the stall of a failover.
const STREAM_TIMEOUT: Duration = Duration::from_secs(30);
/// The number of consecutive reads that starts read-ahead.
const RUN_MIN: u32 = 2;
/// The same for reads that skip more than a third of their range.
const SPARSE_RUN_MIN: u32 = 8;
/// A client's parallel reads may arrive out of order by up to this many reads.
const JITTER: u64 = 16;
/// The read-ahead window of a stream that never waits for the source, in chunks.
pub(crate) const WINDOW_MIN: u64 = 8;
/// The part of a chunk's latency that does not depend on distance. A source's connections share the link, so their
/// chunks complete together, and the link would idle until the next requests had arrived.
const QUEUEING: Duration = Duration::from_millis(80);
/// A file is fetched whole once reads have touched `1 / WHOLE_FILE_SHARE` of its chunks, and at least two.
const WHOLE_FILE_SHARE: u64 = 8;

/// The bounds of read-ahead in one file.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Extent {
    /// The sizes of the file and of a chunk, in bytes.
    pub(crate) size: u64,
    pub(crate) chunk: u64,
    /// The maximum distance, in chunks.
    pub(crate) limit: u64,
}

/// The read streams of one file.
#[derive(Debug, Default)]
pub struct ReadStreams {
    streams: Vec<Stream>,
    /// A bit for each of the first 64 chunks that has been read.
    touched: u64,
    last_read: Option<Instant>,
}

#[derive(Debug)]
struct Stream {
    /// The offset of the last read.
    last: u64,
    /// The highest end offset so far.
    end: u64,
    /// The distance between the offsets of strided reads; 0 if the stream is sequential or the stride is unknown.
    stride: u64,
    run: u32,
    /// The offset at which the run began, and the bytes that it has read.
    start: u64,
    bytes: u64,
    /// The first chunk that has not been selected yet.
    next_chunk: u64,
    /// The distances of read-ahead that the link needs and that the length of the run justifies, in chunks.
    window: u64,
    ramp: u64,
    /// When the stream waited for the source, and its value of `last` then.
    waited: Option<(Instant, u64)>,
}

impl ReadStreams {
    /// Records the time of the next read. After a long pause that read is another job's, and continues no stream.
    pub(crate) fn begin_read(&mut self, now: Instant) {
        if self.last_read.replace(now).is_some_and(|last| now.saturating_duration_since(last) >= STREAM_TIMEOUT) {
            self.streams.clear();
        }
    }

    /// Records a read of `count` bytes at `offset`, in a file of `size` bytes with chunks of `chunk` bytes. Returns the
    /// chunks to fetch now, at most `limit` ahead, and usually none.
    pub fn on_read(&mut self, offset: u64, count: u64, size: u64, chunk: u64, limit: u64) -> Vec<u64> {
        if size <= chunk || limit == 0 || count == 0 {
            return Vec::new();
        }
        self.touched |= 1_u64.unbounded_shl(u32::try_from(offset / chunk).unwrap_or(u32::MAX));
        let index = self.streams.iter().position(|stream| stream.matches(offset, count));
        let Some(index) = index else {
            if self.streams.len() == STREAMS_MAX {
                self.streams.remove(0);
            }
            let run = u32::from(offset == 0);
            self.streams.push(Stream {
                last: offset,
                end: offset + count,
                stride: 0,
                run,
                start: offset,
                bytes: count,
                next_chunk: 0,
                window: WINDOW_MIN,
                ramp: 0,
                waited: None,
            });
            return Vec::new();
        };
        // The most recently used stream goes last.
        let mut stream = self.streams.remove(index);
        let suggested = stream.advance(offset, count, Extent { size, chunk, limit });
        self.streams.push(stream);
        suggested
    }

    /// Whether the latest read has continued a stream.
    pub(crate) fn is_streaming(&self) -> bool {
        self.streams.last().is_some_and(|stream| stream.is_established())
    }

    /// Records that the read at `offset` waits for the source. Its stream's window becomes what it reads in two round
    /// trips and [`QUEUEING`], so the window grows until the link is full, and shrinks if the source slows down.
    /// Returns the chunks that a larger window adds.
    pub(crate) fn on_wait(&mut self, offset: u64, file: Extent, round_trip: Duration, now: Instant) -> Vec<u64> {
        let is_own = |stream: &&mut Stream| stream.stride == 0 && stream.last.abs_diff(offset) <= JITTER * file.chunk;
        let Some(stream) = self.streams.iter_mut().rev().find(is_own) else { return Vec::new() };
        let (since, from) = *stream.waited.get_or_insert((now, stream.last));
        let (elapsed, chunks) = (now.saturating_duration_since(since), stream.last.saturating_sub(from) / file.chunk);
        // Chunks arrive in bursts, so a shorter interval gives only a lower bound of the rate.
        let interval = round_trip.max(QUEUEING / 2);
        let window =
            (chunks as f64 * (2 * round_trip + QUEUEING).div_duration_f64(elapsed.max(interval))).ceil() as u64;
        let before = stream.window;
        if elapsed >= interval {
            // A gap between two bursts says little, so the window shrinks gradually.
            (stream.window, stream.waited) = (window.max(before * 3 / 4).max(WINDOW_MIN), Some((now, stream.last)));
        } else {
            stream.window = before.max(window);
        }
        if stream.window > before { stream.next_in_order(file) } else { Vec::new() }
    }

    /// Records that read-ahead has stopped before this chunk, so that a sequential stream selects it again.
    pub(crate) fn put_back(&mut self, index: u64, chunk: u64) {
        let is_own =
            |stream: &&mut Stream| stream.stride == 0 && (stream.last / chunk + 1..stream.next_chunk).contains(&index);
        if let Some(stream) = self.streams.iter_mut().rev().find(is_own) {
            stream.next_chunk = index;
        }
    }

    /// Discounts the reads of an earlier version.
    pub(crate) fn clear_touched(&mut self) {
        self.touched = 0;
    }

    /// Whether reads have touched enough of a file of this many chunks to fetch the rest. Then counts from zero again.
    pub(crate) fn take_whole_file(&mut self, chunks: u64) -> bool {
        let touched = u64::from(self.touched.count_ones());
        let is_due = chunks <= u64::BITS.into() && touched >= 2 && touched * WHOLE_FILE_SHARE >= chunks;
        if is_due {
            self.touched = 0;
        }
        is_due
    }
}

impl Stream {
    fn matches(&self, offset: u64, count: u64) -> bool {
        let sequential = offset <= self.end + JITTER * count && offset + JITTER * count >= self.end;
        let strided = self.stride > 0 && offset == self.last + self.stride;
        let begins_stride = self.stride == 0 && self.run <= 1 && offset > self.last;
        sequential || strided || begins_stride
    }

    /// Whether enough reads have followed the pattern. A few scattered reads that lie close together leave larger gaps
    /// than sequential ones that arrive out of order.
    fn is_established(&self) -> bool {
        let is_dense = self.stride > 0 || self.bytes >= (self.end - self.start) / 3 * 2;
        self.run >= if is_dense { RUN_MIN } else { SPARSE_RUN_MIN }
    }

    /// The distance of read-ahead, in chunks.
    fn distance(&self, file: Extent) -> u64 {
        file.limit.min(self.window).min(self.ramp)
    }

    /// Selects the chunks of a sequential stream that are within its reach and have not been selected.
    fn next_in_order(&mut self, file: Extent) -> Vec<u64> {
        // A few neighbouring tiles look sequential too. A small reader has the rest of its chunk to read meanwhile.
        if self.bytes < file.chunk / 2 {
            return Vec::new();
        }
        let next = self.last / file.chunk + 1;
        let range = self.next_chunk.max(next)..(next + self.distance(file)).min(file.size.div_ceil(file.chunk));
        self.next_chunk = self.next_chunk.max(range.end);
        range.collect()
    }

    fn advance(&mut self, offset: u64, count: u64, file: Extent) -> Vec<u64> {
        let Extent { size, chunk, .. } = file;
        let is_sequential = offset <= self.end + JITTER * count && offset + JITTER * count >= self.end;
        let distance = offset.saturating_sub(self.last);
        if is_sequential {
            self.stride = 0;
        } else if distance == self.stride {
            // The read continues the stride.
        } else {
            self.stride = distance;
            (self.run, self.start, self.bytes) = (0, offset, 0);
        }
        if offset == self.end {
            // A read that continues exactly closes the gaps of earlier seeks.
            self.start = self.start.max(self.end.saturating_sub(self.bytes));
        }
        (self.start, self.end) = (self.start.min(offset), self.end.max(offset + count));
        // Clients that all read one header make no progress.
        self.bytes = self.bytes.saturating_add(count).min(self.end - self.start);
        self.run = self.run.saturating_add(1);
        self.last = offset;
        if !self.is_established() {
            self.ramp = 0;
            return Vec::new();
        }
        // The distance grows with each read, up to the window. Small reads of a few chunks justify less than large
        // ones.
        self.ramp = 1 << (self.run - RUN_MIN + if count >= chunk { 2 } else { 0 }).min(16);
        if self.stride == 0 {
            return self.next_in_order(file);
        }
        let starts = (1..=self.distance(file))
            .map(|step| offset.saturating_add(self.stride.saturating_mul(step)))
            .filter(|start| *start < size);
        let mut wanted: Vec<u64> = starts
            .flat_map(|start| start / chunk..=(start + count - 1).min(size - 1) / chunk)
            .filter(|index| *index >= self.next_chunk && *index != offset / chunk)
            .collect();
        wanted.dedup();
        self.next_chunk = wanted.last().map_or(self.next_chunk, |last| last + 1);
        wanted
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;
    const HUGE: Extent = Extent { size: 1 << 40, chunk: MIB, limit: 64 };

    #[test]
    fn sequential_reads_prefetch_each_chunk_once() {
        let mut reads = ReadStreams::default();
        let mut suggested = Vec::new();
        for index in 0..100 {
            let now = reads.on_read(index * MIB, MIB, 100 * MIB, MIB, 8);
            assert!(now.iter().all(|chunk| *chunk > index && *chunk <= index + 8), "{index}: {now:?}");
            suggested.extend(now);
        }
        assert_eq!(suggested, (2..100).collect::<Vec<_>>());
    }

    #[test]
    fn small_reads_in_slightly_mixed_order_are_one_stream() {
        let mut reads = ReadStreams::default();
        let mut suggested = Vec::new();
        for index in 0..1024_u64 {
            // Pairs arrive swapped.
            suggested.extend(reads.on_read((index ^ 1) * 4096, 4096, 64 * MIB, MIB, 8));
        }
        assert_eq!(suggested, (1..12).collect::<Vec<_>>());
    }

    #[test]
    fn strided_reads_prefetch_along_the_stride() {
        let mut reads = ReadStreams::default();
        let mut suggested = Vec::new();
        for index in 0..10 {
            suggested.extend(reads.on_read(index * 64 * MIB, 4096, 1024 * MIB, MIB, 4));
        }
        assert!(!suggested.is_empty());
        assert!(suggested.iter().all(|chunk| chunk % 64 == 0), "{suggested:?}");
        let mut unique = suggested.clone();
        unique.dedup();
        assert_eq!(unique, suggested);
    }

    #[test]
    fn window_follows_the_bandwidth_delay_product() {
        let (mut reads, mut now, mut index, mut furthest) = (ReadStreams::default(), Instant::now(), 0, 0);
        let mut distance_at = |milliseconds_per_chunk| {
            for _ in 0..200 {
                furthest = reads.on_read(index * MIB, MIB, 1 << 40, MIB, 64).last().copied().unwrap_or(furthest);
                furthest = reads.on_wait(index * MIB, HUGE, Duration::from_millis(200), now).pop().unwrap_or(furthest);
                (index, now) = (index + 1, now + Duration::from_millis(milliseconds_per_chunk));
            }
            furthest + 1 - index
        };
        assert_eq!([distance_at(10), distance_at(1), distance_at(500)], [48, 64, WINDOW_MIN]);
    }

    /// The worst case: the chunks in flight share the link equally, and so complete at the same moment.
    #[test]
    fn window_grows_although_chunks_complete_together() {
        let (round_trip, per_chunk) = (Duration::from_millis(70), Duration::from_millis(8));
        let (mut reads, mut now, mut index, mut in_flight) = (ReadStreams::default(), Instant::now(), 0, 2);
        for _ in 0..30 {
            let mut selected = Vec::new();
            for _ in 0..in_flight {
                selected.extend(reads.on_read(index * MIB, MIB, HUGE.size, MIB, HUGE.limit));
                index += 1;
            }
            selected.extend(reads.on_wait(index * MIB, HUGE, round_trip, now));
            in_flight = selected.len() as u32;
            now += round_trip + per_chunk * in_flight;
        }
        assert!(per_chunk * in_flight >= 2 * round_trip, "{in_flight} chunks in flight");
    }

    #[test]
    fn chunks_that_were_not_fetched_are_selected_again() {
        let mut reads = ReadStreams::default();
        reads.on_read(0, MIB, HUGE.size, MIB, 8);
        assert_eq!(reads.on_read(MIB, MIB, HUGE.size, MIB, 8), [2, 3, 4, 5]);
        reads.put_back(4, MIB);
        assert_eq!(reads.on_read(2 * MIB, MIB, HUGE.size, MIB, 8), (4..11).collect::<Vec<_>>());
    }

    #[test]
    fn file_is_fetched_whole_after_an_eighth_of_its_chunks() {
        for (chunks, expected) in [(4, Some(2)), (24, Some(3)), (64, Some(8)), (65, None)] {
            let mut reads = ReadStreams::default();
            let is_due = |step: &u64| {
                reads.on_read(step * 7 % chunks * MIB, 4096, chunks * MIB, MIB, 8);
                reads.take_whole_file(chunks)
            };
            assert_eq!((1..100).find(is_due), expected, "{chunks} chunks");
        }
    }

    #[test]
    fn tiles_of_a_texture_are_rarely_taken_for_a_stream() {
        const TILE: u64 = 128 << 10;
        let mut random = fastrand::Rng::with_seed(7);
        let mut read_tiles = || {
            let mut reads = ReadStreams::default();
            (0..4).map(|_| reads.on_read(random.u64(..48) * TILE, TILE, 48 * TILE, MIB, 8).len()).sum::<usize>()
        };
        let suggested: usize = (0..1000).map(|_| read_tiles()).sum();
        assert!(suggested < 100, "{suggested} chunks for 1000 textures");
    }

    #[test]
    fn short_seek_after_a_header_delays_read_ahead_by_one_read() {
        let mut reads = ReadStreams::default();
        let starts = [0, 10, 11].map(|index| !reads.on_read(index * MIB, MIB, HUGE.size, MIB, 8).is_empty());
        assert_eq!(starts, [false, false, true]);
    }

    #[test]
    fn long_run_with_small_gaps_is_read_ahead() {
        let mut reads = ReadStreams::default();
        let suggested: Vec<u64> =
            (0..40).flat_map(|n| reads.on_read(n * MIB / 4, 64 << 10, 12 * MIB, MIB, 8)).collect();
        assert_eq!(suggested, (2..12).collect::<Vec<_>>());
    }

    #[test]
    fn random_reads_prefetch_almost_nothing() {
        let mut reads = ReadStreams::default();
        let mut random = fastrand::Rng::with_seed(7);
        let mut suggested = 0;
        for _ in 0..1000 {
            let offset = random.u64(..1 << 18) * 4096;
            suggested += reads.on_read(offset, 4096, 1 << 30, MIB, 8).len();
        }
        assert!(suggested < 50, "{suggested} chunks for 1000 random reads");
    }
}
