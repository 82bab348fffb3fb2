//! Keeps read-ahead out of the source's queue while that would only delay the READs that clients wait for.
//!
//! Once enough bytes are in flight to keep the source busy, read-ahead waits for the READs that precede it in its file.
//! A sequential reader needs it no sooner, so no client has to raise its priority, which a peer's client could not.

use std::{
    collections::{BTreeMap, HashMap, VecDeque},
    time::Duration,
};

use forebay_vfs::{ObjectId, remote::Purpose};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::read_window::{Queue, ReadWindow, SMALL_READ, WINDOW_MIN};

/// The source is busy with what it delivers in this many round trips and this time.
const BUSY_ROUND_TRIPS: u32 = 5;
const BUSY_TIME: Duration = Duration::from_millis(100);
/// The rate is measured over at most this many such periods.
const RATE_PERIODS: u32 = 4;
/// Latency is estimated from this many READs of at least this size.
const SAMPLES: usize = 64;
const LARGE_READ: u64 = 512 << 10;
/// READs that end further before read-ahead are taken for those of another reader.
const REACH: u64 = 8 << 20;
/// The time by which read-ahead may arrive before its predecessor.
const REORDERING: Duration = Duration::from_millis(10);
/// The longest wait. A client with parallel READs may need the data before its predecessor's.
const WAIT_MAX: Duration = Duration::from_secs(2);

/// Estimates the bytes in flight that keep a source busy. It reads no clock.
#[derive(Debug)]
struct Capacity {
    /// In bytes per second. It never falls: too high an estimate only lets more read-ahead pass.
    peak_rate: f64,
    /// The start of a measurement, and the bytes of the READs that have both begun and ended since.
    interval: (Instant, u64),
    /// The latency of the last large READs, each with the bytes that were outstanding when it began.
    samples: VecDeque<(Duration, u64)>,
    /// The latency within which an eighth of them have ended. It ignores a burst, but follows a lasting slowdown.
    latency: Option<Duration>,
    /// The most bytes that one of them has overtaken. Those were waiting for disks, not for the link.
    overtaken: u64,
    round_trip: Duration,
}

impl Capacity {
    fn new(now: Instant) -> Self {
        let (peak_rate, samples, latency, overtaken, round_trip) = Default::default();
        Self { peak_rate, interval: (now, 0), samples, latency, overtaken, round_trip }
    }

    /// Twice the latency lets the limit double for as long as more READs get more data.
    fn period(&self) -> Duration {
        (BUSY_ROUND_TRIPS * self.round_trip + BUSY_TIME).max(2 * self.latency.unwrap_or_default())
    }

    fn limit(&self) -> u64 {
        let delivered = (self.peak_rate * self.period().as_secs_f64()) as u64;
        self.latency.map_or(u64::MAX, |_| delivered.max(2 * self.overtaken).max(WINDOW_MIN))
    }

    fn begin(&mut self, was_idle: bool, now: Instant) {
        if was_idle || now - self.interval.0 > RATE_PERIODS * self.period() {
            self.interval = (now, 0);
        }
    }

    fn sample(&mut self, bytes: u64, load: u64, began: Instant, now: Instant) {
        let (start, delivered) = &mut self.interval;
        if began >= *start {
            *delivered += bytes;
            self.peak_rate = self.peak_rate.max(*delivered as f64 / (now - *start).as_secs_f64().max(1e-6));
        }
        if bytes >= LARGE_READ {
            self.samples.push_front((now - began, load));
            self.samples.truncate(SAMPLES);
            let mut sorted = Vec::from(self.samples.clone());
            sorted.sort_unstable();
            self.latency = Some(sorted[sorted.len() / 8].0);
            let quick = sorted.iter().take_while(|(latency, _)| *latency <= self.round_trip + BUSY_TIME / 4);
            self.overtaken = quick.map(|(_, load)| *load).max().unwrap_or(0);
        }
    }
}

#[derive(Debug)]
struct State {
    capacity: Capacity,
    /// The READs that wait or run, by file and end offset. The first of equal ones to end cancels the token.
    ends: HashMap<ObjectId, BTreeMap<u64, CancellationToken>>,
}

/// Observes the READs of one source, and delays its read-ahead.
#[derive(Debug)]
pub(crate) struct ReadAheadGate {
    state: Mutex<State>,
    queue: Queue,
}

/// A READ at or past the gate. Dropping it releases its successor.
#[derive(Debug)]
pub(crate) struct Ticket<'a> {
    gate: &'a ReadAheadGate,
    file: ObjectId,
    end: u64,
    began: Instant,
    load: u64,
}

impl ReadAheadGate {
    pub(crate) fn new() -> Self {
        let state = State { capacity: Capacity::new(Instant::now()), ends: HashMap::new() };
        Self { state: Mutex::new(state), queue: Queue::default() }
    }

    /// Waits until a READ may go on to `window`. Small READs are not observed.
    pub(crate) async fn pass(
        &self,
        window: &ReadWindow,
        (file, offset, bytes): (&ObjectId, u64, u64),
        purpose: Purpose,
    ) -> Option<Ticket<'_>> {
        if bytes <= SMALL_READ {
            return None;
        }
        let mut ticket = self.arrive(*file, offset.saturating_add(bytes));
        if purpose == Purpose::Ahead && !window.refuses_ahead(file) {
            let has_room = || window.outstanding_bytes() + bytes <= self.state.lock().capacity.limit();
            tokio::select! {
                biased;
                () = self.queue.pass(has_room) => {}
                _ = timeout(WAIT_MAX, self.wait_for_predecessors(file, offset)) => {}
            }
        }
        (ticket.began, ticket.load) = (Instant::now(), window.outstanding_bytes());
        Some(ticket)
    }

    fn arrive(&self, file: ObjectId, end: u64) -> Ticket<'_> {
        let mut state = self.state.lock();
        let (was_idle, began) = (state.ends.is_empty(), Instant::now());
        state.capacity.begin(was_idle, began);
        state.ends.entry(file).or_default().entry(end).or_default();
        Ticket { gate: self, file, end, began, load: 0 }
    }

    async fn wait_for_predecessors(&self, file: &ObjectId, offset: u64) {
        sleep(REORDERING).await;
        let nearest = || {
            let state = self.state.lock();
            let (_, ended) = state.ends.get(file)?.range(offset.saturating_sub(REACH)..=offset).next_back()?;
            Some(ended.clone())
        };
        while let Some(ended) = nearest() {
            ended.cancelled().await;
        }
    }
}

impl Ticket<'_> {
    /// Records the data in the reply, and the round-trip time of the idle source.
    pub(crate) fn complete(self, bytes: u64, round_trip: Duration) {
        let capacity = &mut self.gate.state.lock().capacity;
        capacity.round_trip = round_trip;
        capacity.sample(bytes, self.load, self.began, Instant::now());
    }
}

impl Drop for Ticket<'_> {
    fn drop(&mut self) {
        let mut state = self.gate.state.lock();
        if let Some(ends) = state.ends.get_mut(&self.file)
            && let Some(ended) = ends.remove(&self.end)
        {
            ended.cancel();
            if ends.is_empty() {
                state.ends.remove(&self.file);
            }
        }
        self.gate.queue.wake();
    }
}

#[cfg(test)]
mod tests;
