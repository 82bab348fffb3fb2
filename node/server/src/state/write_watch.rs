//! Distinguishes changes by the holder of a write delegation from out-of-band changes.
//!
//! The watch keeps a baseline version of the file. It is compared before each burst of the holder's mutations and
//! periodically between bursts, and replaced after each burst.

use std::time::Duration;

use forebay_vfs::{FileAttributes, Time};

use super::Now;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Baseline {
    /// The change attribute that the delegation was granted with. It is all that survives a failover.
    Granted(u64),
    /// The ctime and size. The change attribute of a file that was just written may move once more without a change.
    Version(Time, u64),
    /// The holder's last mutation returned no usable attributes.
    Unknown,
}

#[derive(Debug)]
pub(crate) struct WriteWatch {
    baseline: Baseline,
    /// The holder's mutations in progress.
    active: u32,
    /// Counts the bursts.
    generation: u64,
    /// The delegation came from another node, and the file had changed since it was granted: by the holder or not.
    is_unverified: bool,
    unverified_since: Option<Now>,
    /// A change at the source has been found.
    is_outdated: bool,
}

impl WriteWatch {
    pub(crate) fn new(granted: u64) -> Self {
        Self {
            baseline: Baseline::Granted(granted),
            active: 0,
            generation: 0,
            is_unverified: false,
            unverified_since: None,
            is_outdated: false,
        }
    }

    /// Identifies the current pause between bursts. `None` during a burst.
    pub(crate) fn pause(&self) -> Option<u64> {
        (self.active == 0).then_some(self.generation)
    }

    /// Compares attributes that were obtained within the current pause. `false`: the file was changed at the source.
    pub(crate) fn check(&mut self, attributes: &FileAttributes) -> bool {
        let version = Baseline::Version(attributes.changed, attributes.size);
        let matches = match self.baseline {
            Baseline::Granted(change) => {
                self.is_unverified = change != attributes.change;
                true
            }
            baseline => baseline == version || baseline == Baseline::Unknown,
        };
        if matches {
            self.baseline = version;
        }
        self.is_outdated |= !matches;
        matches
    }

    pub(crate) fn set_outdated(&mut self) {
        self.is_outdated = true;
    }

    /// Whether these attributes may include a change that the holder has not made.
    pub(crate) fn may_be_foreign(&self, attributes: &FileAttributes) -> bool {
        let differs = matches!(self.baseline, Baseline::Version(changed, size) if (changed, size) != (attributes.changed, attributes.size));
        self.is_outdated || differs
    }

    /// Whether a change at the source may have stayed hidden for the attribute timeout, so that a recall is due.
    pub(crate) fn is_overdue(&mut self, now: Now, timeout: Duration) -> bool {
        self.is_unverified && u128::from(now.since(*self.unverified_since.get_or_insert(now))) >= timeout.as_millis()
    }

    pub(crate) fn begin_mutation(&mut self) {
        self.is_unverified |= matches!(self.baseline, Baseline::Granted(_));
        self.active += 1;
        self.generation += 1;
    }

    /// Returns whether the burst has ended, so that a new baseline is needed.
    pub(crate) fn end_mutation(&mut self) -> bool {
        self.active = self.active.saturating_sub(1);
        self.baseline = Baseline::Unknown;
        self.active == 0
    }
}
