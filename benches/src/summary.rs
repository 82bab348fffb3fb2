//! Pure statistics: medians and fairness.

/// Returns the median of the finite values.
pub fn median(values: impl IntoIterator<Item = f64>) -> Option<f64> {
    let mut values: Vec<f64> = values.into_iter().filter(|value| value.is_finite()).collect();
    values.sort_by(f64::total_cmp);
    let middle = values.len() / 2;
    match values.len() {
        0 => None,
        length if length % 2 == 1 => Some(values[middle]),
        _ => Some(f64::midpoint(values[middle - 1], values[middle])),
    }
}

/// Returns the largest share divided by the mean, which is 1 for equal shares, or `None` if all are zero.
pub fn unfairness(shares: &[u64]) -> Option<f64> {
    let (max, total) = (*shares.iter().max()?, shares.iter().sum::<u64>());
    (total > 0).then(|| max as f64 * shares.len() as f64 / total as f64)
}

/// Assigns the shares round-robin to `groups`. Returns the largest group mean divided by the mean over groups, and the
/// highest [`unfairness`] within a group.
pub fn unfairness_between_and_within(shares: &[u64], groups: usize) -> Option<(f64, f64)> {
    let group = |first: usize| shares.iter().copied().skip(first).step_by(groups).collect::<Vec<u64>>();
    let all: Vec<Vec<u64>> = (0..groups).map(group).filter(|group| !group.is_empty()).collect();
    let means = all.iter().map(|group| group.iter().sum::<u64>() as f64 / group.len() as f64);
    let (largest, sum) = means.fold((0.0, 0.0), |(largest, sum), mean| (f64::max(largest, mean), sum + mean));
    let within = all.iter().filter_map(|group| unfairness(group)).reduce(f64::max)?;
    Some((largest * all.len() as f64 / sum, within))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn medians() {
        assert_eq!(median([]), None);
        assert_eq!(median([3.0]), Some(3.0));
        assert_eq!(median([9.0, 1.0, 2.0]), Some(2.0));
        assert_eq!(median([4.0, 1.0, 2.0, f64::NAN, 9.0]), Some(3.0));
    }

    #[test]
    fn unfairness_is_largest_share_over_mean() {
        assert_eq!(unfairness(&[5, 5, 5, 5]), Some(1.0));
        assert_eq!(unfairness(&[0, 0, 0, 8]), Some(4.0));
        assert_eq!(unfairness(&[6, 4, 5]), Some(1.2));
        assert_eq!(unfairness(&[0, 0]), None);
        assert_eq!(unfairness(&[]), None);
        assert_eq!(unfairness_between_and_within(&[4, 2, 4, 2], 2), Some((4.0 / 3.0, 1.0)));
        assert_eq!(unfairness_between_and_within(&[6, 4, 2, 4], 2), Some((1.0, 1.5)));
        assert_eq!(unfairness_between_and_within(&[6], 3), Some((1.0, 1.0)));
        assert_eq!(unfairness_between_and_within(&[0, 0], 2), None);
    }
}
