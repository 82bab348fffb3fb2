//! How many requests warming keeps in flight. The module reads no clock.
//!
//! The window grows for as long as chunks take hardly longer than the quickest, and so fills the link that clients leave
//! free. Once requests queue it shrinks again, so a client's READ waits for about one more round trip.

use std::time::Duration;

#[derive(Debug)]
pub(super) struct Window {
    size: usize,
    min: usize,
    max: usize,
    quickest: Duration,
}

impl Window {
    pub(super) fn new(min: usize, max: usize) -> Self {
        Self { size: min, min, max: max.max(min), quickest: Duration::MAX }
    }

    pub(super) fn size(&self) -> usize {
        self.size
    }

    /// Records the time in which a whole chunk was fetched and cached.
    pub(super) fn on_chunk(&mut self, latency: Duration, round_trip: Duration) {
        // A chunk that was quicker than a round trip has come from another node.
        if latency >= round_trip {
            self.quickest = self.quickest.min(latency);
            let is_queued = latency > self.quickest + round_trip / 2;
            self.size = (if is_queued { self.size - 1 } else { self.size + 1 }).clamp(self.min, self.max);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The window on a link of 70 ms that takes `per_chunk` for each chunk, after it has had time to settle.
    fn settled(window: &mut Window, per_chunk: Duration) -> usize {
        let round_trip = Duration::from_millis(70);
        for _ in 0..2_000 {
            window.on_chunk((per_chunk * window.size() as u32).max(round_trip + per_chunk), round_trip);
        }
        window.size()
    }

    #[test]
    fn window_fills_a_long_link_and_yields_to_clients() {
        let mut window = Window::new(16, 256);
        assert!((70..=110).contains(&settled(&mut window, Duration::from_millis(1))), "{window:?}");
        assert!((18..=28).contains(&settled(&mut window, Duration::from_millis(4))), "{window:?}");
        assert_eq!(settled(&mut window, Duration::from_millis(40)), 16);
        assert_eq!(settled(&mut window, Duration::from_micros(10)), 256);
    }
}
