//! Tracks a peer's latency, from which callers derive the hedge delay.
//!
//! The histogram decays, so old samples lose weight. Recording takes a few relaxed atomic operations, and concurrent
//! readers may see slightly inconsistent counts.

use std::{
    sync::atomic::{AtomicU32, Ordering},
    time::Duration,
};

/// Number of buckets. Their bounds grow by a factor of 2^(1/4), from 16 µs to about 14 s. There are too few samples for
/// a finer resolution.
const BUCKETS: usize = 80;
/// Upper bound of the first bucket.
const FIRST_US: f64 = 16.0;
/// Sample count at which all buckets are halved. Samples much older than this many requests have little weight.
const DECAY_AT: u32 = 512;
/// Minimum number of samples for a quantile.
const SAMPLES_MIN: u32 = 16;

/// A decaying histogram and a moving average of latencies.
#[derive(Debug)]
pub struct Latency {
    buckets: [AtomicU32; BUCKETS],
    count: AtomicU32,
    /// Exponentially weighted mean in microseconds; 0 before the first sample.
    mean_us: AtomicU32,
}

impl Default for Latency {
    fn default() -> Self {
        let buckets = std::array::from_fn(|_| AtomicU32::new(0));
        Self { buckets, count: AtomicU32::new(0), mean_us: AtomicU32::new(0) }
    }
}

impl Latency {
    pub fn record(&self, time: Duration) {
        let us = u32::try_from(time.as_micros()).unwrap_or(u32::MAX).max(1);
        self.buckets[bucket(us)].fetch_add(1, Ordering::Relaxed);
        let mean = self.mean_us.load(Ordering::Relaxed);
        // A gain of 1/8, as in TCP's RTT estimate. A concurrent update may be lost, which is harmless for a mean.
        let next = if mean == 0 { us } else { mean - mean / 8 + us / 8 };
        self.mean_us.store(next.max(1), Ordering::Relaxed);
        if self.count.fetch_add(1, Ordering::Relaxed) + 1 >= DECAY_AT {
            self.halve();
        }
    }

    fn halve(&self) {
        let mut remaining = 0;
        for bucket in &self.buckets {
            let half = bucket.load(Ordering::Relaxed) / 2;
            bucket.store(half, Ordering::Relaxed);
            remaining += half;
        }
        self.count.store(remaining, Ordering::Relaxed);
    }

    /// The moving average; `None` before the first sample.
    pub fn mean(&self) -> Option<Duration> {
        let us = self.mean_us.load(Ordering::Relaxed);
        (us > 0).then(|| Duration::from_micros(u64::from(us)))
    }

    /// The latency at quantile `quantile`, rounded up to a bucket's upper bound; `None` while there are too few
    /// samples.
    pub fn quantile(&self, quantile: f64) -> Option<Duration> {
        let counts = self.buckets.each_ref().map(|bucket| bucket.load(Ordering::Relaxed));
        let total: u32 = counts.iter().sum();
        if total < SAMPLES_MIN {
            return None;
        }
        let target = f64::from(total) * quantile.clamp(0.0, 1.0);
        let mut cumulative = 0;
        let index = counts.iter().position(|count| {
            cumulative += count;
            f64::from(cumulative) >= target
        });
        Some(Duration::from_secs_f64(end_us(index.unwrap_or(BUCKETS - 1)) / 1e6))
    }
}

fn end_us(bucket: usize) -> f64 {
    FIRST_US * (bucket as f64 / 4.0).exp2()
}

fn bucket(us: u32) -> usize {
    let index = ((f64::from(us) / FIRST_US).log2() * 4.0).ceil().max(0.0);
    (index as usize).min(BUCKETS - 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn quantiles_are_within_a_bucket() {
        let latency = Latency::default();
        (1..=400_u32).for_each(|ms| latency.record(MS * ms));
        for (quantile, ms) in [(0.5, 200.0), (0.95, 380.0), (1.0, 400.0)] {
            let measured = latency.quantile(quantile).unwrap().as_secs_f64() * 1e3;
            assert!(measured >= ms && measured <= ms * 1.2, "{quantile}: {measured}");
        }
    }

    #[test]
    fn quantiles_need_enough_samples_and_accept_extremes() {
        let latency = Latency::default();
        assert_eq!((latency.mean(), latency.quantile(0.5)), (None, None));
        (0..15).for_each(|_| latency.record(Duration::ZERO));
        assert_eq!((latency.mean(), latency.quantile(0.5)), (Some(Duration::from_micros(1)), None));
        latency.record(Duration::MAX);
        assert_eq!(latency.quantile(0.5), Some(Duration::from_micros(16)));
        assert!(latency.quantile(1.0).unwrap() > Duration::from_secs(10));
    }

    #[test]
    fn old_samples_decay() {
        let latency = Latency::default();
        (0..500).for_each(|_| latency.record(MS * 100));
        (0..2_000).for_each(|_| latency.record(MS));
        assert!(latency.quantile(0.95).unwrap() < MS * 2);
        assert!(latency.mean().unwrap() < MS * 2);
    }
}
