//! File versions that nodes of the cluster have recently seen at the source.
//!
//! A reply from the source can arrive after another node has reported a different version of the same file. Their order
//! is unknown, so the reply must not be cached. The file may have no cache entry yet, hence this separate table.

use std::collections::HashMap;

use forebay_meta::state::FileKey;

/// Files in each of the two generations. A request is answered long before this many other files are reported.
const GENERATION_SIZE: usize = 16 << 10;

#[derive(Clone, Copy, Debug)]
struct Report {
    version: u64,
    /// The cache's mutation sequence number when it was reported.
    sequence: u64,
    /// The same for the last report of any other version.
    other_sequence: u64,
}

#[derive(Debug, Default)]
pub(super) struct RecentReports {
    current: HashMap<FileKey, Report>,
    previous: HashMap<FileKey, Report>,
    /// The highest sequence number among the reports that were evicted.
    horizon: u64,
}

impl RecentReports {
    fn get(&self, file: FileKey) -> Option<&Report> {
        self.current.get(&file).or_else(|| self.previous.get(&file))
    }

    pub(super) fn insert(&mut self, file: FileKey, version: u64, sequence: u64) {
        let other = |last: &Report| if last.version == version { last.other_sequence } else { last.sequence };
        let other_sequence = self.get(file).map_or(0, other);
        if self.current.len() >= GENERATION_SIZE {
            self.horizon = self.previous.values().map(|report| report.sequence).fold(self.horizon, u64::max);
            self.previous = std::mem::take(&mut self.current);
        }
        self.current.insert(file, Report { version, sequence, other_sequence });
    }

    /// Whether another version of the file may have been reported after a request was sent at sequence number `sent`.
    pub(super) fn contradicts(&self, file: FileKey, version: u64, sent: u64) -> bool {
        let other = |last: &Report| if last.version == version { last.other_sequence } else { last.sequence };
        self.get(file).map_or(0, other).max(self.horizon) > sent
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_later_report_of_another_version_contradicts_a_reply() {
        let (mut reports, file) = (RecentReports::default(), FileKey::of_digest(1));
        reports.insert(file, 100, 5);
        assert!(reports.contradicts(file, 99, 4));
        assert!(!reports.contradicts(file, 100, 4) && !reports.contradicts(file, 99, 5));
        assert!(!reports.contradicts(FileKey::of_digest(2), 99, 4));
        reports.insert(file, 99, 7);
        assert!(reports.contradicts(file, 99, 4), "a late report does not hide the one before it");
        assert!(!reports.contradicts(file, 99, 6));
    }

    #[test]
    fn eviction_is_bounded_and_conservative() {
        let mut reports = RecentReports::default();
        (1..=3 * GENERATION_SIZE as u64).for_each(|n| reports.insert(FileKey::of_digest(n.into()), 100, n));
        assert!(reports.current.len() + reports.previous.len() <= 2 * GENERATION_SIZE);
        assert!(reports.contradicts(FileKey::of_digest(1), 99, 0));
        assert!(!reports.contradicts(FileKey::of_digest(1), 99, GENERATION_SIZE as u64));
    }
}
