//! Invariant: each byte is read from the source about once, despite node faults.

use super::Verdict;
use crate::record::Record;

/// Checks that the ratio of bytes read from the source to unique bytes is at most `max_ratio`.
pub fn check(record: &Record, max_ratio: f64) -> Verdict {
    let Some((read, unique)) = record.source_bytes.filter(|(_, unique)| *unique > 0) else {
        return Verdict::Inconclusive("the source's counters are unavailable".into());
    };
    let ratio = read as f64 / unique as f64;
    let summary = format!("{read} bytes read for {unique} unique bytes: {ratio:.2} times");
    if ratio > max_ratio {
        Verdict::Broken(format!("{summary}, more than {max_ratio}"))
    } else {
        Verdict::Holds(summary)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duplicate_source_reads_are_detected() {
        let verdict = |read| check(&Record { source_bytes: Some((read, 1000)), ..Record::default() }, 1.5);
        assert!(!verdict(1100).is_broken());
        assert!(verdict(2000).is_broken());
    }
}
