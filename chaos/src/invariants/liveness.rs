//! Invariant: every client receives replies again after a fault ends.

use super::{Verdict, first_few};
use crate::record::Record;

/// Checks that no client hung.
pub fn check(record: &Record) -> Verdict {
    match (&record.hung_clients[..], record.liveness_checks) {
        ([], 0) => Verdict::Inconclusive("no liveness check ran".into()),
        ([], checks) => Verdict::Holds(format!("all clients, {checks} times")),
        (hung, _) => Verdict::Broken(format!("clients that hang, {}", first_few(hung))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hung_client_is_detected() {
        let mut record = Record { liveness_checks: 1, ..Record::default() };
        assert!(!check(&record).is_broken());
        record.hung_clients.push((1_000_000, 17));
        assert!(check(&record).is_broken());
    }
}
