//! The offset of the source's clock from this node's, from which the age of a ctime is computed.
//!
//! A change that is known to have happened between two times of this node bounds the offset. The estimate starts at zero,
//! and moves only when a change contradicts it. It then takes the lower bound, so that no ctime looks older than it is.

use std::{
    sync::atomic::{AtomicI64, Ordering::Relaxed},
    time::{Duration, Instant},
};

use forebay_vfs::Time;
use parking_lot::Mutex;

use crate::{
    policy::{STABLE_AFTER, nanoseconds},
    wall_clock,
};

/// An offset that no change has shown for this long is dropped, because the clock may have been corrected.
const EVIDENCE_TTL: Duration = Duration::from_secs(3_600);
/// What a ctime may differ by without showing an offset. File servers round it down to their clock's tick.
const TOLERANCE: i128 = STABLE_AFTER.as_nanos() as i128;

/// The largest lag that a revalidation can show. An older ctime is more likely that of a replica or a snapshot.
const LAG_MAX: i128 = Duration::from_secs(300).as_nanos() as i128;

/// How the node knows of a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Witness {
    OwnMutation,
    /// Two replies had different ctimes. A source that is itself a cache can show a change late.
    Revalidation,
}

#[derive(Clone, Copy, Debug)]
struct Evidence {
    at: Instant,
    witness: Witness,
}

#[derive(Debug, Default)]
pub(crate) struct SourceClock {
    /// In nanoseconds. It is written only under the lock of `evidence`.
    offset: AtomicI64,
    evidence: Mutex<Option<Evidence>>,
}

impl SourceClock {
    /// A time that the source's clock has reached, in nanoseconds since 1970.
    pub(crate) fn now(&self) -> i128 {
        wall_clock() + i128::from(self.offset())
    }

    /// As [`SourceClock::now`], at an earlier moment.
    pub(crate) fn at(&self, moment: Instant) -> i128 {
        self.now() - moment.elapsed().as_nanos().cast_signed()
    }

    /// The offset in seconds, if this node's own mutations have shown one.
    pub(crate) fn proven_offset(&self) -> Option<i64> {
        let offset = self.offset();
        let is_proven = self.evidence.lock().is_some_and(|evidence| evidence.witness == Witness::OwnMutation);
        (is_proven && offset != 0).then_some(offset / 1_000_000_000)
    }

    fn offset(&self) -> i64 {
        if self.offset.load(Relaxed) != 0 {
            let evidence = self.evidence.lock();
            if evidence.is_none_or(|evidence| evidence.at.elapsed() > EVIDENCE_TTL) {
                self.offset.store(0, Relaxed);
            }
        }
        self.offset.load(Relaxed)
    }

    /// Records that the source has set this ctime after `since`.
    pub(crate) fn observe(&self, ctime: Time, since: Instant, witness: Witness) {
        let lower = nanoseconds(ctime) - wall_clock();
        let upper = lower + since.elapsed().as_nanos().cast_signed();
        let allows = |offset: i64| (lower - TOLERANCE..=upper + TOLERANCE).contains(&offset.into());
        let is_credible = || (-LAG_MAX..0).contains(&lower) && self.proven_offset().is_none();
        if witness == Witness::Revalidation && !allows(0) && !is_credible() {
            return;
        }
        let current = self.offset();
        if allows(0) && (current == 0 || allows(current) && witness == Witness::Revalidation) {
            return;
        }
        let mut evidence = self.evidence.lock();
        let is_confirmation = allows(current) && witness == Witness::Revalidation;

        *evidence = Some(Evidence { at: Instant::now(), witness });
        let offset = match () {
            () if allows(0) => 0,
            () if is_confirmation => current,
            () => lower.clamp(i64::MIN.into(), i64::MAX.into()) as i64,
        };
        self.offset.store(offset, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn observe(clock: &SourceClock, (offset, within): (i64, u64), witness: Witness) -> i128 {
        let ctime = Time { seconds: (wall_clock() / 1_000_000_000) as i64 + offset, nanoseconds: 0 };
        clock.observe(ctime, Instant::now() - Duration::from_secs(within), witness);
        i128::from(clock.offset()) / 1_000_000_000
    }

    #[test]
    fn estimate_moves_only_when_a_change_contradicts_it() {
        let clock = SourceClock::default();
        assert_eq!(observe(&clock, (-30, 40), Witness::Revalidation), 0, "the change may be that old");
        assert_eq!(observe(&clock, (-86_400, 5), Witness::Revalidation), 0, "a snapshot was restored");
        assert_eq!(observe(&clock, (100, 5), Witness::Revalidation), 0, "no version may become stable earlier");
        assert!((-31..=-30).contains(&observe(&clock, (-30, 5), Witness::Revalidation)));
        assert_eq!(clock.proven_offset(), None);
        assert!((-31..=-30).contains(&observe(&clock, (-50, 60), Witness::Revalidation)));
        assert!((-31..=-30).contains(&observe(&clock, (-30, 0), Witness::OwnMutation)));
        assert!((-31..=-30).contains(&observe(&clock, (-100, 5), Witness::Revalidation)));
        assert!(clock.proven_offset().is_some());
        assert_eq!(observe(&clock, (0, 0), Witness::Revalidation), 0, "the clock was corrected");
        assert_eq!(clock.proven_offset(), None);
    }
}
