//! The limit on calls in flight. It doubles with each round trip while calls wait for it and the server answers as
//! promptly as when it is idle, and shrinks as fast when the server slows down. The module reads no clock.

use std::time::{Duration, Instant};

use super::lanes::Lane;
use crate::latency::Latency;

/// The highest limit that a connection can have.
pub(crate) const CALLS_MAX: usize = 1024;
/// The initial limit, unless the server grants fewer slots.
pub(crate) const CALLS_INITIAL: usize = 128;
/// A reply is prompt within one and a half times the idle latency of its lane, plus this.
const JITTER: Duration = Duration::from_millis(2);

#[derive(Debug)]
pub(crate) struct Limit {
    calls: usize,
    min: usize,
    max: usize,
    /// By lane; `None` before the first sample.
    latencies: [Option<Latency>; Lane::COUNT],
}

impl Limit {
    /// A limit that starts at `min`, and stays between that and `max`.
    pub fn new(min: usize, max: usize) -> Self {
        let max = max.clamp(1, CALLS_MAX);
        let min = min.clamp(1, max);
        Self { calls: min, min, max, latencies: Default::default() }
    }

    pub fn calls(&self) -> usize {
        self.calls
    }

    pub fn max(&self) -> usize {
        self.max
    }

    /// The round-trip time of the idle server; zero before the first sample.
    pub fn round_trip(&self) -> Duration {
        self.latencies.iter().flatten().map(Latency::base).min().unwrap_or_default()
    }

    /// Records a reply, and returns whether it was prompt. `has_queue`: further calls of its kind wait for the limit.
    pub fn sample(
        &mut self,
        (lane, latency): (Lane, Duration),
        (has_queue, may_grow): (bool, bool),
        now: Instant,
    ) -> bool {
        let of_lane = self.latencies[lane as usize].get_or_insert_with(|| Latency::new(now));
        // A long flush must not make its queueing the idle latency.
        if !has_queue || of_lane.base().is_zero() || latency < of_lane.base() {
            of_lane.sample(latency, false, now);
        }
        let is_prompt = latency <= of_lane.base() * 3 / 2 + JITTER;
        let calls = if is_prompt { self.calls + usize::from(has_queue && may_grow) } else { self.calls - 1 };
        self.calls = calls.clamp(self.min, self.max);
        is_prompt
    }
}
