//! Open-loop schedules: when each operation is due, regardless of earlier ones. The code is pure and seeded.
//!
//! A schedule never waits for the server. Measuring latency from the due time therefore avoids coordinated omission: it
//! includes the delay of operations that could not be sent because others were outstanding.

use std::time::Duration;

/// The distribution of intervals between operations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Arrivals {
    /// Constant intervals.
    Constant,
    /// Exponentially distributed intervals (a Poisson process), as from many independent callers.
    Poisson,
}

/// An endless, ordered sequence of due times, relative to the start.
#[derive(Clone, Debug)]
pub struct Schedule {
    arrivals: Arrivals,
    interval_ns: f64,
    next_ns: f64,
    random: fastrand::Rng,
}

impl Schedule {
    /// Creates a schedule with a mean rate of `per_second`.
    pub fn new(arrivals: Arrivals, per_second: f64, seed: u64) -> Self {
        Self { arrivals, interval_ns: 1e9 / per_second.max(1e-3), next_ns: 0.0, random: fastrand::Rng::with_seed(seed) }
    }

    /// Returns the next due time.
    pub fn due(&self) -> Duration {
        Duration::from_nanos(self.next_ns as u64)
    }

    /// Advances to the following operation.
    pub fn advance(&mut self) {
        self.next_ns += match self.arrivals {
            Arrivals::Constant => self.interval_ns,
            Arrivals::Poisson => -(1.0 - self.random.f64()).ln() * self.interval_ns,
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn first(arrivals: Arrivals, count: usize) -> Vec<f64> {
        let mut schedule = Schedule::new(arrivals, 1000.0, 7);
        let mut next = || {
            let due = schedule.due().as_secs_f64();
            schedule.advance();
            due
        };
        (0..count).map(|_| next()).collect()
    }

    #[test]
    fn even_schedule_has_constant_intervals_without_drift() {
        let due = first(Arrivals::Constant, 1_000_001);
        assert_eq!(due[..3], [0.0, 0.001, 0.002]);
        assert!((due[1_000_000] - 1000.0).abs() < 1e-4, "{}", due[1_000_000]);
    }

    #[test]
    fn random_schedule_is_a_poisson_process() {
        let due = first(Arrivals::Poisson, 100_001);
        assert!((due[100_000] - 100.0).abs() < 1.5, "{}", due[100_000]);
        let intervals: Vec<f64> = due.windows(2).map(|pair| pair[1] - pair[0]).collect();
        assert!(intervals.iter().all(|interval| *interval >= 0.0));
        // A fraction 1/e of exponential intervals exceeds the mean.
        let long = intervals.iter().filter(|interval| **interval > 0.001).count() as f64 / 1e5;
        assert!((long - 0.368).abs() < 0.01, "{long}");
    }
}
