//! Splits I/O that exceeds the maximum size of one call.

/// Splits `count` bytes into the fewest pieces of at most `max` bytes, as (offset, length). The pieces are of about
/// equal size, and whole pages where possible.
pub(crate) fn pieces(count: u32, max: u32) -> impl Iterator<Item = (u32, u32)> {
    let number = count.div_ceil(max.max(1)).max(1);
    let even = count.div_ceil(number);
    let size = even.checked_next_multiple_of(4096).filter(|size| *size <= max).unwrap_or(max.min(even).max(1)).max(1);
    (0..count.div_ceil(size).max(1)).map(move |index| (index * size, size.min(count - index * size)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pieces_partition_the_range_with_few_calls() {
        for (count, max) in [
            (1, 1),
            (4096, 65_536),
            (1 << 20, 61_440),
            (1 << 20, 1 << 20),
            (1 << 20, 1_044_480),
            (10, 3),
            (0, 4096),
            (65_537, 65_536),
        ] {
            let all: Vec<_> = pieces(count, max).collect();
            let mut next = 0;
            for (at, size) in &all {
                assert_eq!(*at, next, "{count} by {max}");
                assert!(*size <= max, "{count} by {max}: {size}");
                next += size;
            }
            assert_eq!(next, count, "{count} by {max}");
            assert!(all.len() as u32 <= count.div_ceil(max).max(1) + 1, "{count} by {max}: {}", all.len());
        }
    }
}
