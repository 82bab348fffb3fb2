//! Invariant: each byte is read from the source about once, despite node faults.

use super::Verdict;
use crate::record::Record;

/// Checks that the ratio of bytes read from the source to unique bytes is at most `allowed`.
pub fn judge(record: &Record, allowed: f64) -> Verdict {
    let Some((read, unique)) = record.source_bytes.filter(|(_, unique)| *unique > 0) else {
        return Verdict::NotJudged("the source's counters are not known".into());
    };
    let times = read as f64 / unique as f64;
    let told = format!("{read} bytes read of {unique}: {times:.2} times");
    if times > allowed { Verdict::Broken(format!("{told}, more than {allowed}")) } else { Verdict::Holds(told) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duplicate_source_reads_are_detected() {
        let with = |read| judge(&Record { source_bytes: Some((read, 1000)), ..Record::default() }, 1.5);
        assert!(!with(1100).is_broken());
        assert!(with(2000).is_broken());
    }
}
