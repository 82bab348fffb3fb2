//! A node's weight in the ring.

use forebay_proto::cluster::Weight;

/// The cache size that corresponds to the standard ring weight. It sets the scale of all weights and must never change.
const STANDARD_CACHE: u64 = 256 << 30;
/// Minimum weight. Fewer points on the ring would not spread evenly.
const WEIGHT_MIN: u32 = 16;
/// The sum of weights that nodes stay within. A ring holds a third more, which covers the minimum of every node.
const TOTAL_MAX: u32 = 96 << 10;

pub(super) fn of_cache(bytes: u64) -> u32 {
    Weight::of_cache(bytes, STANDARD_CACHE).units().max(WEIGHT_MIN)
}

/// Limits a weight to what is left beside the other nodes', and to an equal share in case they all raise theirs now.
pub(super) fn limit(wanted: u32, others: &[u32]) -> u32 {
    let left = TOTAL_MAX.saturating_sub(others.iter().sum());
    wanted.min(left).min(TOTAL_MAX / (others.len() as u32 + 1)).max(WEIGHT_MIN)
}

#[cfg(test)]
mod tests {
    use forebay_meta::state::NODES_MAX;
    use forebay_proto::cluster::ring::{POINTS_MAX, POINTS_PER_UNIT};

    use super::*;

    #[test]
    fn largest_fleet_of_largest_nodes_fits_the_ring() {
        let mut weights = Vec::new();
        (0..NODES_MAX).for_each(|_| weights.push(limit(of_cache(60 << 40), &weights)));
        assert!(weights[..96].iter().all(|weight| *weight == of_cache(60 << 40)));
        assert!((weights.iter().sum::<u32>() * POINTS_PER_UNIT) as usize <= POINTS_MAX);
    }
}
