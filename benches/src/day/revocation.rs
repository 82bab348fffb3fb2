//! What a cut link may do to clients: the source ends the cluster's lease, and with it the locks of that time.

use std::ops::Range;

use forebay_chaos::record::Refusal;

use super::SOURCE_LEASE;

/// Holders use their locks within this time after the cut.
const DISCOVERY_US: u64 = 60_000_000;

/// Whether this is EIO under a lock that the cut has revoked. Nodes learn of that only once the link works again.
pub(super) fn explains(cut_us: &Range<u64>, error: &Refusal) -> bool {
    // While the lease lasts, nodes grant locks within the ranges that they hold.
    let lease_end_us = cut_us.start + SOURCE_LEASE.as_micros() as u64;
    error.locked_us.is_some_and(|us| us < lease_end_us)
        && (cut_us.end..cut_us.end + DISCOVERY_US).contains(&error.at_us)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_errors_soon_after_the_cut_and_under_older_locks_are_explained() {
        const SECOND: u64 = 1_000_000;
        let is_explained = |(at, locked): (u64, Option<u64>)| {
            let (at_us, locked_us) = (at * SECOND, locked.map(|locked| locked * SECOND));
            explains(&(100 * SECOND..220 * SECOND), &Refusal { at_us, client: 1, what: String::new(), locked_us })
        };
        assert_eq!([(230, Some(0)), (220, Some(104))].map(is_explained), [true; 2]);
        let others = [(90, Some(80)), (130, Some(80)), (300, Some(80)), (230, Some(225)), (230, None)];
        assert_eq!(others.map(is_explained), [false; 5]);
    }
}
