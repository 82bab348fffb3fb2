//! Divides the connections to a server among small calls, READs and WRITEs. TCP delivers in order, so a call waits for
//! all data that is ahead of it on its connection.

use std::ops::Range;

use crate::counters::Kind;

/// READs up to this size cost the source about as much as a GETATTR.
pub(crate) const SMALL_READ: u64 = 16 << 10;
/// A lookup may ask for this much data without being a transfer. That is what an OPEN of an unknown file asks for.
const SMALL_PIGGYBACK: usize = 32 << 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Lane {
    Small,
    /// Calls without data that may keep the server busy for long.
    Slow,
    Read,
    Write,
}

impl Lane {
    pub const COUNT: usize = 4;

    pub fn is_transfer(self) -> bool {
        matches!(self, Self::Read | Self::Write)
    }

    /// The lane of a call with up to `payload` bytes of data.
    pub fn of(kind: Kind, payload: usize, is_prefetch: bool) -> Self {
        match kind {
            Kind::Commit | Kind::Allocate => Self::Slow,
            _ if payload as u64 <= SMALL_READ => Self::Small,
            Kind::Write => Self::Write,
            Kind::Read => Self::Read,
            // Most directories fill only a small part of the page that is asked for.
            Kind::ReadDir if !is_prefetch => Self::Small,
            _ if payload <= SMALL_PIGGYBACK && !is_prefetch => Self::Small,
            _ => Self::Read,
        }
    }
}

/// The connections, of `count`, that a call may use. The first carries no transfers, unless it is the only one. With
/// `is_duplex`, transfers in the opposite direction get half of the others, if that leaves each at least two.
pub(super) fn candidates(count: usize, lane: Lane, is_duplex: bool) -> Range<usize> {
    match lane {
        Lane::Small | Lane::Slow => 0..count,
        _ if count < 2 => 0..count,
        _ if count < 5 || !is_duplex => 1..count,
        Lane::Read => 1..count / 2 + 1,
        Lane::Write => count / 2 + 1..count,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_lane_has_a_connection_and_shares_none_that_it_need_not() {
        for count in 1..=16 {
            let [small, read, write] = [Lane::Small, Lane::Read, Lane::Write].map(|lane| candidates(count, lane, true));
            assert!([&small, &read, &write].iter().all(|range| !range.is_empty() && range.end <= count), "{count}");
            assert!(count < 2 || small.contains(&0) && !read.contains(&0) && !write.contains(&0), "{count}");
            assert!(count < 5 || read.end <= write.start, "{count}");
            assert_eq!(candidates(count, Lane::Write, false).len(), (count - 1).max(1));
        }
        assert!(candidates(0, Lane::Read, true).is_empty());
    }
}
