//! Invariant: every client receives replies again after a fault ends.

use super::{Verdict, first_few};
use crate::record::Record;

/// Checks that no client hung.
pub fn judge(record: &Record) -> Verdict {
    match (&record.silent[..], record.roll_calls) {
        ([], 0) => Verdict::NotJudged("nobody was asked".into()),
        ([], calls) => Verdict::Holds(format!("all clients, {calls} times")),
        (silent, _) => Verdict::Broken(format!("clients that wait for ever, {}", first_few(silent))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hung_client_is_detected() {
        let mut record = Record { roll_calls: 1, ..Record::default() };
        assert!(!judge(&record).is_broken());
        record.silent.push((1_000_000, 17));
        assert!(judge(&record).is_broken());
    }
}
