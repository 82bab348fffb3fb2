//! Invariant: on a hard mount, a server fault never reaches an application as an error. A lock that could not be
//! reclaimed counts as an error, because its next use would fail.

use super::{Verdict, first_few};
use crate::record::{Record, Recovery};

/// Checks for application errors and for locks lost during recovery.
pub fn check(record: &Record) -> Verdict {
    // A failed OPEN reclaim is hidden by reopening the file, but a failed LOCK reclaim loses the lock.
    let is_lost = |recovery: &&Recovery| recovery.refused.iter().any(|failure| failure.starts_with("LOCK"));
    let lost: Vec<&Recovery> = record.recoveries.iter().filter(is_lost).collect();
    match (&record.errors[..], record.operations.len()) {
        ([], 0) => Verdict::Inconclusive("no operation was recorded".into()),
        ([], count) if lost.is_empty() => {
            Verdict::Holds(format!("{count} operations, {} complete application runs", record.jobs.0))
        }
        (errors, _) => Verdict::Broken(format!("errors, {}; locks lost, {}", first_few(errors), first_few(&lost))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::{Kind, Recorder};

    #[test]
    fn application_error_and_lost_lock_are_detected() {
        let recorder = Recorder::default();
        drop(recorder.begin(1, Kind::Read));
        let mut record = recorder.take();
        assert!(!check(&record).is_broken());
        recorder.record_error(1, "READ: NFS4ERR_IO".into());
        assert!(check(&recorder.take()).is_broken());
        let refused = vec!["LOCK: NFS4ERR_DENIED".to_owned()];
        let recovery = Recovery { at_us: 0, took_us: 0, client: 1, was_adopted: false, opens: 1, locks: 0, refused };
        record.recoveries.push(recovery);
        assert!(check(&record).is_broken());
    }
}
