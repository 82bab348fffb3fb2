//! A token bucket for the bytes that speculation may waste. The module reads no clock.

use std::time::{Duration, Instant};

/// Pauses of this many seconds in all fill the bucket, so that a new job does not suffer for an earlier one's waste.
const REFILL_SECONDS: f64 = 128.0;
/// A shorter interval between two requests or misses is no pause: the job that has emptied the bucket is still running,
/// and this node may get only a small share of it.
const PAUSE_MIN: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug)]
pub(crate) struct Allowance {
    left: u64,
    max: u64,
    asked: Instant,
}

impl Allowance {
    pub(crate) fn new(max: u64, now: Instant) -> Self {
        Self { left: max, max, asked: now }
    }

    /// Whether `bytes` more may be spent, if no more than `limit` may be outstanding or wasted now.
    pub(crate) fn covers(&mut self, bytes: u64, limit: u64, now: Instant) -> bool {
        self.end_pause(now);
        self.max - self.left + bytes <= self.max.min(limit)
    }

    pub(crate) fn end_pause(&mut self, now: Instant) {
        let pause = now.saturating_duration_since(std::mem::replace(&mut self.asked, now));
        if pause >= PAUSE_MIN {
            self.earn((pause.as_secs_f64() / REFILL_SECONDS * self.max as f64) as u64);
        }
    }

    pub(crate) fn spend(&mut self, bytes: u64) {
        self.left = self.left.saturating_sub(bytes);
    }

    pub(crate) fn earn(&mut self, bytes: u64) {
        self.left = self.left.saturating_add(bytes).min(self.max);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_pauses_refill_the_allowance() {
        let start = Instant::now();
        let (mut allowance, at) = (Allowance::new(128, start), |seconds| start + Duration::from_secs(seconds));
        allowance.spend(200);
        assert!((0..1000).all(|second| !allowance.covers(1, u64::MAX, at(second))));
        assert!(allowance.covers(10, u64::MAX, at(1009)) && !allowance.covers(11, u64::MAX, at(1009)));
        assert!(allowance.covers(128, u64::MAX, at(5000)) && !allowance.covers(129, u64::MAX, at(5000)));
    }
}
