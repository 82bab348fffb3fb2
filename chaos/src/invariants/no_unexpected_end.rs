//! Invariant: no node exits unless the harness stops it.

use super::{Verdict, first_few};
use crate::record::Record;

pub fn judge(record: &Record) -> Verdict {
    match &record.unexpected_ends[..] {
        [] if record.samples.is_empty() => Verdict::NotJudged("no process was looked at".into()),
        [] => Verdict::Holds("all ran".into()),
        ends => Verdict::Broken(first_few(ends)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_crash_is_detected() {
        let record = Record { unexpected_ends: vec!["node 0 ended with signal 11".into()], ..Record::default() };
        assert!(judge(&record).is_broken());
    }
}
