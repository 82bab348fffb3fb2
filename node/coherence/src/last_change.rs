//! Tracks how long each file has been unchanged, to check the attributes of an OPEN that gets a delegation.
//!
//! This pure state machine stores the end of the last mutation per hash slot. A file may therefore count as changed
//! when another file in its slot was.

use forebay_meta::state::FileKey;

/// Number of slots. Even at thousands of mutations per second, most stay untouched for the duration of an OPEN.
const SLOTS: usize = 1 << 10;

#[derive(Clone, Debug, Default)]
pub(super) struct LastChangeTimes {
    /// Since when this node has seen all mutations of the files that it owns.
    since: Option<u64>,
    ended: Vec<u64>,
}

impl LastChangeTimes {
    /// Restarts the tracking, because other nodes may have owned any file until now.
    pub(super) fn ring_changed(&mut self) {
        self.since = None;
    }

    pub(super) fn record_change(&mut self, file: FileKey, now: u64) {
        self.ended.resize(SLOTS, 0);
        self.ended[slot(file)] = now;
    }

    /// Returns a lower bound on the milliseconds since the last mutation. This node must own the file, and no mutation
    /// may be in flight.
    pub(super) fn unchanged_ms(&mut self, file: FileKey, now: u64) -> u64 {
        let since = *self.since.get_or_insert(now);
        let ended = self.ended.get(slot(file)).copied().unwrap_or(0);
        // Subtract 1 ms because both times are rounded down.
        now.saturating_sub(since.max(ended)).saturating_sub(1)
    }
}

fn slot(file: FileKey) -> usize {
    (file.fileid ^ u64::from(file.fsid)).wrapping_mul(0x9e37_79b9_7f4a_7c15) as usize
        >> (usize::BITS - SLOTS.trailing_zeros())
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: FileKey = FileKey { fsid: 3, fileid: 7 };

    #[test]
    fn unchanged_time_resets_on_mutation_and_ring_change() {
        let mut times = LastChangeTimes::default();
        times.ring_changed();
        assert_eq!(times.unchanged_ms(FILE, 1_000), 0);
        assert_eq!(times.unchanged_ms(FILE, 1_500), 499);
        times.record_change(FILE, 1_600);
        assert_eq!((times.unchanged_ms(FILE, 1_600), times.unchanged_ms(FILE, 1_603)), (0, 2));
        let others = (0..100).map(|fileid| FileKey { fileid, ..FILE }).filter(|file| slot(*file) != slot(FILE));
        assert!(others.map(|file| times.unchanged_ms(file, 1_603)).all(|unchanged| unchanged == 602));
        times.ring_changed();
        assert_eq!((times.unchanged_ms(FILE, 9_000), times.unchanged_ms(FILE, 9_010)), (0, 9));
    }
}
