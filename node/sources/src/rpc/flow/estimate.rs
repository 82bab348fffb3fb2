//! What replies show of the path to a file server: its round-trip time and its rate. The module reads no clock.

use std::{collections::VecDeque, time::Duration};

use forebay_vfs::remote::ASSUMED_RATE;
use tokio::time::Instant;

use crate::rpc::lanes::Lane;

const MIB: u64 = 1 << 20;
/// Two chunks, so that the source has the next request while it sends one.
pub(super) const WINDOW_MIN: u64 = 2 * MIB;
pub(super) const WINDOW_INITIAL: u64 = 4 * MIB;
const WINDOW_MAX: u64 = 256 * MIB;
/// The window is at most this multiple of the most bytes that the source has delivered in time.
const GROWTH_MAX: u64 = 5;
/// Bounds of the latency at which READs queue in this node instead. The upper one is half of the default call timeout.
pub(super) const TARGET_MIN: Duration = Duration::from_secs(1);
const TARGET_MAX: Duration = Duration::from_secs(5);
/// Bounds of the time after which a READ stops counting against the window. Files that the source recalls from tape
/// must not block the other files.
pub(super) const EXPIRY_MIN: Duration = Duration::from_secs(10);
const EXPIRY_MAX: Duration = Duration::from_secs(120);
/// The source is busy with what it delivers in this many round trips and this time.
const BUSY_ROUND_TRIPS: u32 = 5;
const BUSY_TIME: Duration = Duration::from_millis(100);
/// The time of the source's disks is estimated from this many READs of at least this size.
const SAMPLES: usize = 48;
const LARGE_READ: u64 = 512 << 10;

/// An idle latency is the minimum of the current and the previous period of this length. A source that stays slow for
/// both is taken to be that far away.
const PERIOD: Duration = Duration::from_secs(300);
/// A reply is prompt within one and a half times the idle latency of its lane, plus this.
const JITTER: Duration = Duration::from_millis(2);
/// The source is congested while the smoothed latency of lookups exceeds two round trips by this much.
const TOLERANCE: Duration = Duration::from_millis(100);
/// That latency says nothing about the present after this long without a sample.
const SAMPLE_TTL: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug)]
struct IdleLatency {
    period_start: Instant,
    /// The minima of the current and the previous period.
    minima: [Duration; 2],
}

impl IdleLatency {
    fn get(self) -> Duration {
        self.minima[0].min(self.minima[1])
    }

    fn with(self, latency: Duration, now: Instant) -> Self {
        match now.saturating_duration_since(self.period_start) < PERIOD {
            true => Self { minima: [self.minima[0].min(latency), self.minima[1]], ..self },
            false => Self { period_start: now, minima: [latency, self.minima[0]] },
        }
    }
}

/// The state of the path when a READ was sent.
#[derive(Clone, Copy, Debug)]
pub(super) struct Departure {
    pub(super) at: Instant,
    /// The bytes in flight, including its own.
    load: u64,
    delivered: u64,
    /// The latency of the last READ that had ended.
    previous: Duration,
}

#[derive(Debug, Default)]
pub(super) struct Estimate {
    idle: [Option<IdleLatency>; Lane::COUNT],
    /// The smoothed latency of lookups, and the time of its last sample.
    lookups: Option<(Duration, Instant)>,
    /// In bytes per second. `None` before the first READ.
    rate: Option<f64>,
    /// Its lower bound at the last READ.
    achieved: f64,
    /// The bytes of all READs so far.
    delivered: u64,
    /// The highest load of a READ that met the target.
    proven: u64,
    /// The latency of a READ that does not queue behind this node's others, and that of the last one.
    unqueued: Duration,
    last: Option<Duration>,
    /// The latency and the load of the last large READs.
    large: VecDeque<(Duration, u64)>,
    /// The latency within which an eighth of them have ended. It ignores a burst, but follows a lasting slowdown.
    quick: Option<Duration>,
    /// The most bytes that one of them has overtaken. Those were waiting for disks, not for the link.
    overtaken: u64,
}

impl Estimate {
    /// Records the reply to any call, and returns whether it was prompt. With `has_queue` more of its kind are waiting.
    pub(super) fn on_reply(&mut self, lane: Lane, latency: Duration, has_queue: bool, now: Instant) -> bool {
        let idle = self.idle[lane as usize].get_or_insert(IdleLatency { period_start: now, minima: [latency; 2] });
        // A long flush must not make its queueing the idle latency.
        if !has_queue || latency < idle.get() {
            *idle = idle.with(latency, now);
        }
        latency <= idle.get() * 3 / 2 + JITTER
    }

    /// Records the time that a lookup without much data has taken, including its wait for a slot.
    pub(super) fn on_lookup(&mut self, latency: Duration, now: Instant) {
        let before = self.lookup_latency(now).unwrap_or(self.round_trip());
        self.lookups = Some(((before * 7 + latency) / 8, now));
    }

    pub(super) fn depart(&self, load: u64, now: Instant) -> Departure {
        Departure { at: now, load, delivered: self.delivered, previous: self.last.unwrap_or_default() }
    }

    /// Records a READ that has brought `bytes`.
    ///
    /// All data that has arrived meanwhile took at most its latency, and at least that less a round trip. The rate is
    /// kept between those bounds, which lie far apart on a long link that is not full.
    pub(super) fn on_read(&mut self, bytes: u64, departure: Departure, now: Instant) {
        let (latency, load) = (now - departure.at, departure.load);
        self.delivered += bytes;
        self.unqueued = if load <= WINDOW_MIN { latency } else { self.unqueued.min(latency) };
        self.last = Some(latency);
        let over = |time: Duration| (self.delivered - departure.delivered) as f64 / time.as_secs_f64().max(1e-6);
        // Large READs that share a link end in clusters, so most data of those that were in flight may have come earlier.
        let is_sharing = bytes >= LARGE_READ && load > bytes;
        let span = if is_sharing { departure.previous.clamp(latency, 2 * latency) } else { latency };
        let (least, most) = (over(span), over(span.saturating_sub(self.round_trip())));
        let (shown, is_in_time) = (self.rate().max(ASSUMED_RATE).clamp(least, most), latency <= self.target());
        let smoothed = self.rate.filter(|_| is_in_time).map(|rate| least.max(rate + (shown - rate) / 4.0));
        (self.rate, self.achieved) = (Some(smoothed.unwrap_or(shown)), least);
        if is_in_time {
            self.proven = self.proven.max(load);
        }
        if bytes >= LARGE_READ {
            self.large.push_front((latency, load));
            self.large.truncate(SAMPLES);
            let mut sorted = Vec::from(self.large.clone());
            sorted.sort_unstable();
            self.quick = Some(sorted[sorted.len() / 8].0);
            let from_ram = self.round_trip() + BUSY_TIME / 4;
            self.overtaken = sorted.iter().take_while(|it| it.0 <= from_ram).map(|it| it.1).max().unwrap_or(0);
        }
    }

    /// The round-trip time of the idle source; zero before the first reply.
    pub(super) fn round_trip(&self) -> Duration {
        self.idle.iter().flatten().map(|idle| idle.get()).min().unwrap_or_default()
    }

    fn rate(&self) -> f64 {
        self.rate.unwrap_or(ASSUMED_RATE)
    }

    /// The bytes that the source delivers in this time.
    pub(super) fn carries(&self, time: Duration) -> u64 {
        (self.rate() * time.as_secs_f64()) as u64
    }

    fn target(&self) -> Duration {
        (self.unqueued * 3 / 2).clamp(TARGET_MIN, TARGET_MAX)
    }

    /// The bytes of READs that may be in flight.
    pub(super) fn window(&self) -> u64 {
        let ceiling = (GROWTH_MAX * self.proven).clamp(WINDOW_INITIAL, WINDOW_MAX);
        // The rate may be the upper bound, which leaves out the round trip.
        let achieved = (self.achieved * self.target().as_secs_f64()) as u64;
        self.carries(self.target().saturating_sub(self.round_trip())).max(achieved).clamp(WINDOW_MIN, ceiling)
    }

    /// The bytes in flight that keep the source busy. They can double for as long as more READs get more data.
    pub(super) fn busy_with(&self) -> u64 {
        let Some(quick) = self.quick else { return u64::MAX };
        let period = (BUSY_ROUND_TRIPS * self.round_trip() + BUSY_TIME).max(2 * quick);
        self.carries(period).max(2 * self.overtaken).max(WINDOW_MIN)
    }

    /// Whether latency is so far below the target that the window at least doubles. `None` before the first READ.
    pub(super) fn is_growing(&self) -> Option<bool> {
        self.last.map(|latency| latency < self.target() / 2)
    }

    /// The latency from which a READ is late, and that from which it no longer counts.
    pub(super) fn deadlines(&self) -> (Duration, Duration) {
        let last = self.last.unwrap_or_default();
        ((last * 2).max(self.target()), (last * 3).clamp(EXPIRY_MIN, EXPIRY_MAX))
    }

    pub(super) fn are_lookups_slow(&self, now: Instant) -> bool {
        self.lookup_latency(now).is_some_and(|latency| latency > 2 * self.round_trip() + TOLERANCE)
    }

    fn lookup_latency(&self, now: Instant) -> Option<Duration> {
        self.lookups.filter(|(_, at)| now.saturating_duration_since(*at) < SAMPLE_TTL).map(|(latency, _)| latency)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slowdown_is_congestion_but_distance_is_not() {
        let (mut estimate, mut now) = (Estimate::default(), Instant::now());
        let mut after = |calls: u32, milliseconds: u64| {
            let latency = Duration::from_millis(milliseconds);
            for _ in 0..calls {
                now += latency;
                estimate.on_reply(Lane::Small, latency, false, now);
                estimate.on_lookup(latency, now);
            }
            estimate.are_lookups_slow(now)
        };
        assert!(!after(100, 200), "a distant source");
        assert!(!after(1, 1_000), "one slow call");
        assert!(after(5, 1_000));
        assert!(!after(20, 200), "recovered");
        assert!(after(250, 1_000) && !after(400, 1_000), "a lasting change becomes the base");
    }

    #[test]
    fn single_reads_reveal_a_slow_source_and_its_recovery() {
        const BYTES: u64 = 64 << 10;
        let (mut estimate, mut now, round_trip) = (Estimate::default(), Instant::now(), Duration::from_millis(80));
        estimate.on_reply(Lane::Small, round_trip, false, now);
        for (rate, expected) in [(125e6, ASSUMED_RATE), (1e6, 1e6), (10e6, 10e6), (125e6, ASSUMED_RATE)] {
            for _ in 0..30 {
                let departure = estimate.depart(BYTES, now);
                now += round_trip + Duration::from_secs_f64(BYTES as f64 / rate);
                estimate.on_read(BYTES, departure, now);
            }
            assert!((estimate.rate() / expected - 1.0).abs() < 0.05, "{} for {rate}", estimate.rate());
        }
    }
}
