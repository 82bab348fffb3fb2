//! The state behind `/healthz`, and the request to drain.
//!
//! Once the node starts to drain, every health check fails. The timing of the checks shows whether a load balancer is
//! polling, and when it has seen enough failures.

use std::{
    sync::atomic::{AtomicBool, AtomicU32, Ordering},
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

/// Number of intervals between checks that are recorded. A load balancer checks from several places independently.
const GAPS: usize = 4;
/// Tolerance for a late check.
const LATE: Duration = Duration::from_secs(1);
/// Failed checks after which a load balancer has removed the node. Its usual threshold is two.
const REFUSALS: u32 = 3;
/// Polling interval while waiting for those checks.
const LOOK: Duration = Duration::from_millis(50);

/// A node's health as reported to load balancers.
#[derive(Debug, Default)]
pub struct Health {
    is_over: AtomicBool,
    asked: Mutex<Asked>,
    refused: AtomicU32,
    drain: CancellationToken,
}

/// The timing of recent health checks.
#[derive(Debug, Default)]
struct Asked {
    last: Option<Instant>,
    gaps: [Duration; GAPS],
    count: usize,
}

impl Asked {
    fn again(&mut self, now: Instant) {
        if let Some(last) = self.last.replace(now) {
            self.gaps[self.count % GAPS] = now.duration_since(last);
            self.count += 1;
        }
    }

    /// Whether checks arrive regularly and have not stopped.
    fn goes_on(&self, now: Instant) -> bool {
        let longest = self.gaps.iter().max().copied().unwrap_or_default();
        self.count >= GAPS && self.last.is_some_and(|last| now.duration_since(last) < longest * 2 + LATE)
    }
}

impl Health {
    /// Whether clients may be sent here.
    pub fn serves(&self) -> bool {
        !self.is_over.load(Ordering::Acquire)
    }

    /// Fails all further health checks.
    pub fn refuse(&self) {
        self.is_over.store(true, Ordering::Release);
    }

    /// Records a health check and returns its result. `able`: whether the node can serve.
    pub(super) fn answer(&self, able: bool) -> bool {
        self.asked.lock().again(Instant::now());
        let serves = self.serves();
        if !serves {
            // Count only failures due to the drain, not earlier ones due to a missing node lease.
            self.refused.fetch_add(1, Ordering::Relaxed);
        }
        serves && able
    }

    /// Waits until the load balancer has seen enough failed checks. Returns at once if nothing is polling.
    pub async fn until_heard(&self) {
        while self.asked.lock().goes_on(Instant::now()) && self.refused.load(Ordering::Relaxed) < REFUSALS {
            tokio::time::sleep(LOOK).await;
        }
    }

    /// Requests that the node drain and exit.
    pub fn ask_to_drain(&self) {
        self.drain.cancel();
    }

    /// Waits for a drain request.
    pub async fn asked_to_drain(&self) {
        self.drain.cancelled().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_sustained_polling_counts_as_a_load_balancer() {
        let start = Instant::now();
        let at = |ms: u64| start + Duration::from_millis(ms);
        let mut asked = Asked::default();
        assert!(!asked.goes_on(at(0)));
        // A script polls until the node has started, and then stops.
        (0..20).for_each(|time| asked.again(at(time * 50)));
        assert!(asked.goes_on(at(1_500)) && !asked.goes_on(at(2_200)));
        // Two checkers that each poll every five seconds.
        (0..8).for_each(|round| asked.again(at(10_000 + round / 2 * 5_000 + round % 2 * 100)));
        assert!(asked.goes_on(at(34_000)) && !asked.goes_on(at(36_000)));
    }
}
