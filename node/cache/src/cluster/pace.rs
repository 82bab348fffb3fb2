//! The pace of a [transfer](super::transfer), which yields to clients. The module does no I/O and reads no clock.
//!
//! Between two rounds of offers the sender times an empty offer. That passes the same network queues and worker threads
//! as a client's read from a peer, so its delay shows how busy the two nodes are without this transfer.

use std::{ops::RangeInclusive, time::Duration};

/// The bytes of one offer. Little is lost if a node runs out of time during one.
const OFFER_BYTES: RangeInclusive<u64> = 4 << 20..=32 << 20;
/// Nodes are busy if an empty offer takes this long. A round trip between zones takes up to 2 ms.
const BUSY_DELAY: Duration = Duration::from_millis(5);
/// Between busy nodes, offers shrink until a round takes about this long.
const BUSY_ROUND: Duration = Duration::from_millis(50);
/// A pause lasts at most this multiple of the round before it, and this long, so that a drain of busy nodes ends too.
const PAUSE_FACTOR_MAX: f64 = 4.0;
const PAUSE_MAX: Duration = Duration::from_millis(500);

#[derive(Debug)]
pub(super) struct Pace {
    offer_bytes: u64,
}

impl Default for Pace {
    fn default() -> Self {
        Self { offer_bytes: *OFFER_BYTES.start() }
    }
}

impl Pace {
    pub(super) fn offer_bytes(&self) -> u64 {
        self.offer_bytes
    }

    /// Records the durations of a round and of the empty offer after it. Returns the pause before the next round.
    pub(super) fn record_round(&mut self, round: Duration, delay: Duration) -> Duration {
        let is_busy = delay >= BUSY_DELAY;
        // A smaller offer would not shorten a round that consists of its two round trips.
        let bytes =
            if is_busy && round > BUSY_ROUND + 2 * delay { self.offer_bytes / 2 } else { self.offer_bytes / 4 * 5 };
        self.offer_bytes = bytes.clamp(*OFFER_BYTES.start(), *OFFER_BYTES.end());
        let factor = if is_busy { delay.div_duration_f64(BUSY_DELAY).min(PAUSE_FACTOR_MAX) } else { 0.0 };
        round.mul_f64(factor).min(PAUSE_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Transfers for a while at 100 MB/s. Returns the share of the time without a pause, and the last round in ms.
    fn transfer(pace: &mut Pace, delay_ms: u64) -> (f64, u128) {
        let (mut active, mut paused, mut round) = (Duration::ZERO, Duration::ZERO, Duration::ZERO);
        for _ in 0..200 {
            round = Duration::from_micros(pace.offer_bytes() / 100 + 2_000 * delay_ms);
            active += round;
            paused += pace.record_round(round, Duration::from_millis(delay_ms));
        }
        (active.div_duration_f64(active + paused), round.as_millis())
    }

    #[test]
    fn rounds_that_are_slow_at_any_size_keep_several_chunks_in_flight() {
        let mut pace = Pace::default();
        for _ in 0..20 {
            let pause = pace.record_round(Duration::from_secs(2), Duration::from_millis(20));
            assert!(pace.offer_bytes() >= 4 * crate::CHUNK && pause < Duration::from_secs(1));
        }
    }

    #[test]
    fn transfer_yields_to_busy_nodes_without_stopping_and_resumes_its_full_rate() {
        let mut pace = Pace::default();
        for (delay_ms, share_max) in [(5, 0.51), (15, 0.3), (50, 0.25), (1_000, 0.9)] {
            assert_eq!(transfer(&mut pace, 2).0, 1.0);
            assert_eq!(pace.offer_bytes(), 32 << 20);
            let (share, round_ms) = transfer(&mut pace, delay_ms);
            assert!((0.19..=share_max).contains(&share), "{share} at {delay_ms} ms");
            assert!(round_ms <= u128::from(65 + 2 * delay_ms), "{round_ms} ms at {delay_ms} ms");
        }
    }
}
