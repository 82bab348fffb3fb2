//! Tracks how long each file has been unchanged, to check the attributes of an OPEN that gets a delegation.
//!
//! This pure state machine stores the end of the last mutation per hash slot. A file may therefore count as changed
//! when another file in its slot was.

use forebay_meta::state::FileKey;

/// Number of slots. Even at thousands of mutations per second, most stay untouched for the duration of an OPEN.
const PLACES: usize = 1 << 10;

#[derive(Clone, Debug, Default)]
pub(super) struct Quiet {
    /// Since when this node has seen all mutations of the files that it owns.
    since: Option<u64>,
    ended: Vec<u64>,
}

impl Quiet {
    /// Restarts the tracking, because other nodes may have owned any file until now.
    pub(super) fn ring_changed(&mut self) {
        self.since = None;
    }

    pub(super) fn changed(&mut self, file: FileKey, now: u64) {
        self.ended.resize(PLACES, 0);
        self.ended[place(file)] = now;
    }

    /// Returns a lower bound on the milliseconds since the last mutation. This node must own the file, and no mutation
    /// may be in flight.
    pub(super) fn lasts(&mut self, file: FileKey, now: u64) -> u64 {
        let since = *self.since.get_or_insert(now);
        let ended = self.ended.get(place(file)).copied().unwrap_or(0);
        // Subtract 1 ms because both times are rounded down.
        now.saturating_sub(since.max(ended)).saturating_sub(1)
    }
}

fn place(file: FileKey) -> usize {
    (file.fileid ^ u64::from(file.fsid)).wrapping_mul(0x9e37_79b9_7f4a_7c15) as usize
        >> (usize::BITS - PLACES.trailing_zeros())
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: FileKey = FileKey { fsid: 3, fileid: 7 };

    #[test]
    fn unchanged_time_resets_on_mutation_and_ring_change() {
        let mut quiet = Quiet::default();
        quiet.ring_changed();
        assert_eq!(quiet.lasts(FILE, 1_000), 0);
        assert_eq!(quiet.lasts(FILE, 1_500), 499);
        quiet.changed(FILE, 1_600);
        assert_eq!((quiet.lasts(FILE, 1_600), quiet.lasts(FILE, 1_603)), (0, 2));
        let others = (0..100).map(|fileid| FileKey { fileid, ..FILE }).filter(|file| place(*file) != place(FILE));
        assert!(others.map(|file| quiet.lasts(file, 1_603)).all(|lasts| lasts == 602));
        quiet.ring_changed();
        assert_eq!((quiet.lasts(FILE, 9_000), quiet.lasts(FILE, 9_010)), (0, 9));
    }
}
