//! Invariant: a file contains all committed data, and is no longer than what was written.

use super::{Verdict, first_few};
use crate::record::{Ledger, Record};

/// Checks the append logs.
pub fn check(record: &Record) -> Verdict {
    let is_wrong = |log: &&Ledger| log.wrong_at.is_some() || log.found < log.acked || log.found > log.attempted;
    let wrong: Vec<&Ledger> = record.ledgers.iter().filter(is_wrong).collect();
    let acked: u64 = record.ledgers.iter().map(|log| log.acked).sum();
    match (wrong.is_empty(), acked) {
        (false, _) => Verdict::Broken(format!("logs that differ from the acknowledged writes, {}", first_few(&wrong))),
        (true, 0) => Verdict::Inconclusive("no write was acknowledged".into()),
        (true, acked) => Verdict::Holds(format!("{acked} bytes in {} logs", record.ledgers.len())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncated_corrupt_and_overlong_logs_are_detected() {
        let intact = Ledger { client: 1, acked: 100, attempted: 150, found: 120, wrong_at: None };
        let record = |ledger| Record { ledgers: vec![intact.clone(), ledger], ..Record::default() };
        assert!(!check(&record(intact.clone())).is_broken());
        assert!(check(&record(Ledger { found: 99, ..intact.clone() })).is_broken());
        assert!(check(&record(Ledger { wrong_at: Some(7), ..intact.clone() })).is_broken());
        assert!(check(&record(Ledger { found: 151, ..intact.clone() })).is_broken());
    }
}
