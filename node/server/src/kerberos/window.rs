//! The replay window of a context (RFC 2203 §5.3.3.1).

/// The size of the window. It exceeds a session's slots, because calls overtake each other on several connections.
pub const WINDOW: u32 = 1024;

/// The last [`WINDOW`] sequence numbers.
#[derive(Debug, Default)]
pub(crate) struct Window {
    highest: u32,
    /// One bit per sequence number, modulo the window size.
    seen: [u64; WINDOW as usize / 64],
}

impl Window {
    /// Records a number and returns whether it is new. A number below the window counts as seen.
    pub fn accept(&mut self, number: u32) -> bool {
        if number > self.highest {
            if number - self.highest >= WINDOW {
                self.seen = Default::default();
            } else {
                for skipped in self.highest + 1..number {
                    let (word, bit) = self.bit(skipped);
                    *word &= !bit;
                }
            }
            self.highest = number;
            let (word, bit) = self.bit(number);
            *word |= bit;
            return true;
        }
        let is_recent = self.highest - number < WINDOW;
        let (word, bit) = self.bit(number);
        let is_new = is_recent && *word & bit == 0;
        if is_new {
            *word |= bit;
        }
        is_new
    }

    fn bit(&mut self, number: u32) -> (&mut u64, u64) {
        let index = number % WINDOW;
        (&mut self.seen[index as usize / 64], 1 << (index % 64))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn sequence_number_is_accepted_once_from_any_start() {
        for first in [0, 1, 5, WINDOW, u32::MAX - 1] {
            let mut window = Window::default();
            assert!(window.accept(first), "{first}");
            assert!(!window.accept(first), "{first}");
            assert!(window.accept(first + 1));
        }
        let mut window = Window::default();
        assert!(window.accept(5000) && window.accept(5000 - WINDOW + 1) && !window.accept(5000 - WINDOW));
    }

    /// Compares the window with a set of all numbers seen.
    #[test]
    fn replays_are_rejected_in_any_order() {
        let mut random = fastrand::Rng::with_seed(1);
        let mut next = |below: u32| random.u32(..below);
        let (mut window, mut accepted, mut highest) = (Window::default(), BTreeSet::new(), 0_u32);
        for _ in 0..200_000 {
            let number = match next(8) {
                0 => highest + next(3 * WINDOW),
                1..=3 => highest + 1,
                _ => highest.saturating_sub(next(2 * WINDOW)),
            };
            let is_new = (number + WINDOW > highest) && accepted.insert(number);
            assert_eq!(window.accept(number), is_new, "{number} after {highest}");
            highest = highest.max(number);
        }
    }
}
