//! Invariant: no node exits unless the harness stops it.

use super::{Verdict, first_few};
use crate::record::Record;

pub fn check(record: &Record) -> Verdict {
    match &record.unexpected_exits[..] {
        [] if record.samples.is_empty() => Verdict::Inconclusive("no process was sampled".into()),
        [] => Verdict::Holds("no process exited unexpectedly".into()),
        exits => Verdict::Broken(first_few(exits)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_crash_is_detected() {
        let record = Record { unexpected_exits: vec!["node 0 ended with signal 11".into()], ..Record::default() };
        assert!(check(&record).is_broken());
    }
}
