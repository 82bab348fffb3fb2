//! Read-ahead, which follows *runs*: ranges of a file that are read densely, in any number of READs.
//!
//! * A run is read ahead by half of its length. That wastes at most as much as was read.
//! * A run is expected to be as long as the last two, and is not read ahead beyond that unless it goes on.
//! * Runs that begin at distances which agree roughly are expected to continue that stride.
//!
//! The module tracks a few streams of runs for each file, does no I/O and reads no clock. Invariants: a selected range lies
//! inside the file, and is selected once for its stream unless it is put back.

#[cfg(test)]
mod tests;

use std::{
    ops::Range,
    time::{Duration, Instant},
};

use forebay_store::parts::BLOCK;

use super::footprint::Ranges;
use crate::CHUNK;

/// The number of streams tracked in one file, since several clients may read it at different offsets.
const STREAMS_MAX: usize = 8;
/// A file's streams end when it has not been read for this long. That outlasts the stall of a failover.
const STREAM_TIMEOUT: Duration = Duration::from_secs(30);
/// Read-ahead begins once several reads have made a run of this length.
const RUN_MIN: u64 = 256 << 10;
/// While the source has capacity to spare, a run is read ahead by this multiple of its length.
const HOPE: u64 = 4;
/// A client's parallel reads may arrive out of order by up to this many reads.
const JITTER: u64 = 16;
/// A read that is this many reads beyond its run selects nothing. If it is merely early, the skipped ones will.
const LEAP: u64 = 4;
/// A stride is predicted after this many distances that agree within `1 / STRIDE_TOLERANCE`, plus the margin.
const STEPS_MIN: u64 = 2;
const STRIDE_TOLERANCE: u64 = 50;
/// Clients round their reads to pages.
const MARGIN: u64 = 8 << 10;
/// The read-ahead window of a stream that never waits for the source, in chunks.
pub(crate) const WINDOW_MIN: u64 = 8;
/// The part of a chunk's latency that does not depend on distance. A source's connections share the link, so their
/// chunks complete together, and the link would idle until the next requests had arrived.
const QUEUEING: Duration = Duration::from_millis(80);

/// The bounds of read-ahead in one file.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Extent {
    pub(crate) size: u64,
    /// The maximum distance, in chunks.
    pub(crate) limit: u64,
}

/// Why a range is selected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Basis {
    /// It is within half of the run's length.
    Earned,
    /// Earlier runs were like that.
    Expected,
    /// The run may go on.
    Hoped,
}

/// A range to read ahead.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Ahead {
    pub(crate) range: Range<u64>,
    pub(crate) basis: Basis,
    /// How far its stream has read.
    pub(crate) reader: u64,
    /// The stream's `origin`, and the number of the run in it.
    run: (u64, u64),
}

/// The read streams of one file.
#[derive(Debug, Default)]
pub struct ReadStreams {
    /// The most recently used is last.
    streams: Vec<Stream>,
    read: Ranges,
    /// The chunks in which reads outside streams have missed.
    scattered: u64,
    last_read: Option<Instant>,
}

#[derive(Debug, Default)]
struct Stream {
    /// The current run, the bytes that it has read, and whether that took more than one read.
    run: Range<u64>,
    bytes: u64,
    has_several_reads: bool,
    /// Its last read was a [leap](LEAP). A second one in a row belongs to another run.
    has_leapt: bool,
    /// The lengths of the two runs before it.
    lengths: [u64; 2],
    /// The current run is this many equal strides from the one that began at `origin`.
    steps: u64,
    origin: u64,
    /// The first offset in this run, and the first later run, that have not been selected.
    next: u64,
    next_step: u64,
    /// The distance of read-ahead that the link needs, in chunks.
    window: u64,
    /// When the stream waited for the source, and the end of its run then.
    waited: Option<(Instant, u64)>,
}

impl ReadStreams {
    /// Records the time of the next read. After a long pause that read is another job's, and continues no stream.
    pub(crate) fn begin_read(&mut self, now: Instant) {
        if self.last_read.replace(now).is_some_and(|last| now.saturating_duration_since(last) >= STREAM_TIMEOUT) {
            (self.streams, self.read, self.scattered) = Default::default();
        }
    }

    /// What the last job has read.
    pub(crate) fn ranges(&self) -> &Ranges {
        &self.read
    }

    /// Records a read. Returns what to fetch now, which is usually nothing.
    pub(crate) fn record(&mut self, read: Range<u64>, file: Extent) -> Vec<Ahead> {
        if file.limit == 0 || read.is_empty() {
            return Vec::new();
        }
        self.read.add(&read, file.size);
        let find = |matches: fn(&Stream, &Range<u64>) -> bool| self.streams.iter().rposition(|it| matches(it, &read));
        let mut stream = match (find(Stream::is_continued_by), || find(Stream::is_next_stride)) {
            (Some(at), _) => self.streams.remove(at).continued(&read),
            (None, by_stride) => match by_stride() {
                Some(at) => self.streams.remove(at).stepped(read),
                None => Stream::after(self.streams.last(), read),
            },
        };
        let mut selected = stream.select_in_run(file);
        selected.extend(stream.select_strides(file));
        if self.streams.len() == STREAMS_MAX {
            self.streams.remove(0);
        }
        self.streams.push(stream);
        selected
    }

    /// Whether the latest read belongs to a sequential or a strided reader.
    pub(crate) fn is_streaming(&self) -> bool {
        self.is_strided() || self.streams.last().is_some_and(|stream| stream.has_several_reads && stream.bytes > BLOCK)
    }

    /// Records that the latest read is the first to miss in its chunk. Returns how many scattered reads have done so.
    pub(crate) fn on_cold_chunk(&mut self) -> u64 {
        self.scattered += u64::from(!self.is_streaming());
        self.scattered
    }

    pub(crate) fn is_strided(&self) -> bool {
        self.streams.last().is_some_and(|stream| stream.steps >= STEPS_MIN)
    }

    /// Records that the read at `offset` waits for the source. Its stream's window becomes what it reads in two round
    /// trips and [`QUEUEING`], so the window grows until the link is full, and shrinks if the source slows down.
    /// Returns what a larger window adds.
    pub(crate) fn on_wait(&mut self, offset: u64, file: Extent, round_trip: Duration, now: Instant) -> Vec<Ahead> {
        let is_own = |stream: &&mut Stream| stream.run.end.abs_diff(offset) <= JITTER * CHUNK;
        let Some(stream) = self.streams.iter_mut().rev().find(is_own) else { return Vec::new() };
        let (since, from) = *stream.waited.get_or_insert((now, stream.run.end));
        let (elapsed, chunks) = (now.saturating_duration_since(since), stream.run.end.saturating_sub(from) / CHUNK);
        // Chunks arrive in bursts, so a shorter interval gives only a lower bound of the rate.
        let interval = round_trip.max(QUEUEING / 2);
        let window =
            (chunks as f64 * (2 * round_trip + QUEUEING).div_duration_f64(elapsed.max(interval))).ceil() as u64;
        let before = stream.window;
        if elapsed >= interval {
            // A gap between two bursts says little, so the window shrinks gradually.
            (stream.window, stream.waited) = (window.max(before * 3 / 4).max(WINDOW_MIN), Some((now, stream.run.end)));
        } else {
            stream.window = before.max(window);
        }
        if stream.window > before { stream.select_in_run(file) } else { Vec::new() }
    }

    /// Records that read-ahead has stopped at `offset` in a selected range, so that the rest is selected again.
    pub(crate) fn put_back(&mut self, Ahead { run: (origin, step), .. }: &Ahead, offset: u64) {
        let Some(stream) = self.streams.iter_mut().rev().find(|stream| stream.origin == *origin) else { return };
        stream.next_step = stream.next_step.min(*step.max(&(stream.steps + 1)));
        if *step == stream.steps {
            stream.next = stream.next.min(offset);
        }
    }
}

impl Stream {
    /// A stream whose first run may be one stride after that of `before`.
    fn after(before: Option<&Self>, read: Range<u64>) -> Self {
        let origin = before.map_or(read.start, |before| before.run.start.min(read.start));
        Self {
            lengths: before.map_or([0; 2], |before| [before.length(), before.lengths[0]]),
            steps: (origin < read.start).into(),
            origin,
            bytes: read.end - read.start,
            run: read,
            window: WINDOW_MIN,
            ..Self::default()
        }
    }

    fn stepped(self, read: Range<u64>) -> Self {
        Self { steps: self.steps + 1, origin: self.origin, next_step: self.next_step, ..Self::after(Some(&self), read) }
    }

    fn continued(self, read: &Range<u64>) -> Self {
        let run = self.run.start.min(read.start)..self.run.end.max(read.end);
        // Clients that all read one header make no progress.
        let bytes = (self.bytes + (read.end - read.start)).min(run.end - run.start);
        let (has_several_reads, has_leapt) = (self.has_several_reads || run != self.run, self.is_leap(read));
        Self { has_several_reads, has_leapt, run, bytes, ..self }
    }

    fn is_leap(&self, read: &Range<u64>) -> bool {
        read.start.saturating_sub(self.run.end) > LEAP * (read.end - read.start)
    }

    fn length(&self) -> u64 {
        self.run.end - self.run.start
    }

    /// Whether a read is near the end of the run, of which at least half is then read.
    fn is_continued_by(&self, read: &Range<u64>) -> bool {
        let (count, span) = (read.end - read.start, self.run.end.max(read.end) - self.run.start.min(read.start));
        let is_near = read.start.abs_diff(self.run.end) <= JITTER * count && !(self.has_leapt && self.is_leap(read));
        is_near && 2 * (self.bytes + count) >= span
    }

    fn stride(&self) -> Option<u64> {
        self.run.start.saturating_sub(self.origin).checked_div(self.steps).filter(|stride| *stride > 0)
    }

    fn is_next_stride(&self, read: &Range<u64>) -> bool {
        let agrees =
            |stride| read.start.abs_diff(self.run.start.saturating_add(stride)) <= stride / STRIDE_TOLERANCE + MARGIN;
        read.start > self.run.end && self.stride().is_some_and(agrees)
    }

    fn select_in_run(&mut self, file: Extent) -> Vec<Ahead> {
        if self.has_leapt {
            return Vec::new();
        }
        let (end, length, [shorter, longer]) = (self.run.end, self.length(), self.sorted_lengths());
        let is_established = self.has_several_reads && self.bytes >= RUN_MIN;
        // Long runs are read ahead in whole chunks.
        let unit = ((length / 2 + 1).next_power_of_two() / 2).clamp(BLOCK, CHUNK);
        let beyond =
            |distance: u64, unit| end.saturating_add(distance).checked_next_multiple_of(unit).unwrap_or(u64::MAX);
        let earned = if is_established { beyond(length / 2, unit) } else { 0 };
        let ends = match length {
            _ if length < shorter => {
                let expected = self.run.start.saturating_add(shorter);
                [(earned.min(expected), Basis::Earned), (expected, Basis::Expected)]
            }
            // Longer runs may have been other clients', and a pause would cost more than a window of waste.
            _ if !is_established || length <= longer.min(2 * shorter).min(WINDOW_MIN * CHUNK) => return Vec::new(),
            _ => [(earned, Basis::Earned), (beyond(length.saturating_mul(HOPE), CHUNK), Basis::Hoped)],
        };
        let furthest = beyond(file.limit.min(self.window) * CHUNK, CHUNK).min(file.size);
        self.next = self.next.max(beyond(0, BLOCK));
        let select = |(until, basis): (u64, Basis)| {
            let range = self.next..until.min(furthest);
            self.next = self.next.max(range.end);
            (!range.is_empty()).then_some(Ahead { range, basis, reader: end, run: (self.origin, self.steps) })
        };
        ends.into_iter().filter_map(select).collect()
    }

    fn sorted_lengths(&self) -> [u64; 2] {
        [self.lengths[0].min(self.lengths[1]), self.lengths[0].max(self.lengths[1])]
    }

    /// The number of runs that are selected ahead doubles with each one that keeps the stride.
    fn select_strides(&mut self, file: Extent) -> Vec<Ahead> {
        let Some(stride) = self.stride().filter(|_| self.steps >= STEPS_MIN) else { return Vec::new() };
        let length = self.sorted_lengths()[1].min(stride).min(2 * self.sorted_lengths()[0]);
        let depth = (1 << self.steps.min(16)).min(file.limit * CHUNK / length.max(CHUNK));
        let steps = self.next_step.max(self.steps + 1)..self.steps + 1 + depth;
        self.next_step = self.next_step.max(steps.end);
        let select = |step: u64| {
            let start = self.run.start.saturating_add(stride.saturating_mul(step - self.steps));
            // The stride is known to within a page over the steps so far, and its error adds up.
            let margin = (MARGIN + MARGIN / 2 * (step - self.steps) / self.steps).min(BLOCK / 2);
            let range = start.saturating_sub(margin)..start.saturating_add(length + margin).min(file.size);
            Ahead { range, basis: Basis::Expected, reader: self.run.end, run: (self.origin, step) }
        };
        steps.map(select).take_while(|ahead| !ahead.range.is_empty()).collect()
    }
}
