//! Estimates a source's round-trip time, and detects that the source has slowed down. The module reads no clock.

use std::time::{Duration, Instant};

/// The base latency is the minimum of the current and the previous period of this length. A source that stays slow for
/// both is taken to be that far away.
const PERIOD: Duration = Duration::from_secs(300);
/// The source is congested while its smoothed latency exceeds twice the base by this much.
const TOLERANCE: Duration = Duration::from_millis(100);
/// The smoothed latency says nothing about the present after this long without a sample.
const SAMPLE_TTL: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(crate) struct Latency {
    period_start: Instant,
    /// The minima of the current and the previous period.
    minima: [Option<Duration>; 2],
    /// The smoothed latency of small calls, and the time of its last sample.
    smoothed: Option<(Duration, Instant)>,
}

impl Latency {
    pub(crate) fn new(now: Instant) -> Self {
        Self { period_start: now, minima: [None; 2], smoothed: None }
    }

    /// Records a completed call. The latency of a call that is not small includes its work, so it only bounds the base.
    pub(crate) fn sample(&mut self, latency: Duration, is_small: bool, now: Instant) {
        if now.saturating_duration_since(self.period_start) >= PERIOD {
            (self.period_start, self.minima) = (now, [None, self.minima[0]]);
        }
        self.minima[0] = Some(self.minima[0].map_or(latency, |minimum| minimum.min(latency)));
        if is_small {
            let before = self.recent(now).unwrap_or(self.base());
            self.smoothed = Some(((before * 7 + latency) / 8, now));
        }
    }

    /// The round-trip time of the idle source; zero before the first sample.
    pub(crate) fn base(&self) -> Duration {
        self.minima.into_iter().flatten().min().unwrap_or_default()
    }

    pub(crate) fn is_congested(&self, now: Instant) -> bool {
        self.recent(now).is_some_and(|latency| latency > 2 * self.base() + TOLERANCE)
    }

    fn recent(&self, now: Instant) -> Option<Duration> {
        self.smoothed.filter(|(_, at)| now.saturating_duration_since(*at) < SAMPLE_TTL).map(|(latency, _)| latency)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slowdown_is_congestion_but_distance_is_not() {
        let mut now = Instant::now();
        let mut latency = Latency::new(now);
        let mut after = |calls: u32, milliseconds: u64| {
            for _ in 0..calls {
                now += Duration::from_millis(milliseconds);
                latency.sample(Duration::from_millis(milliseconds), true, now);
            }
            latency.is_congested(now)
        };
        assert!(!after(100, 200), "a distant source");
        assert!(!after(1, 1_000), "one slow call");
        assert!(after(5, 1_000));
        assert!(!after(20, 200), "recovered");
        assert!(after(250, 1_000) && !after(400, 1_000), "a lasting change becomes the base");
    }
}
