//! The files whose attributes clients without an OPEN have received while the source was down.
//!
//! Neither NFSv3 nor another cache says whether a file is opened for writing, so such an open cannot be refused. An append
//! would go to the stale size. The write is checked instead, once the source is back.

use std::{
    net::IpAddr,
    ops::Range,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::{Duration, Instant},
};

use forebay_vfs::volume::caching::DataVersion;
use quick_cache::sync::Cache;

use super::StateKey;

/// The least recently used opens beyond this many are forgotten.
const OPENS_MAX: usize = 256 << 10;

/// A write that a client has buffered, or must retry, arrives within this time.
const WRITE_DELAY_MAX: Duration = Duration::from_secs(120);
/// The writes that were queued behind a refused one arrive within this time. Linux retries a delayed call after 5 s.
const REFUSAL_PERIOD: Duration = Duration::from_secs(10);

/// A client's address and a file.
pub(crate) type Opener = (IpAddr, StateKey);

#[derive(Clone, Copy, Debug)]
enum Phase {
    /// The client has no current attributes. It may have sent a write that is waiting for the source.
    Stale { written_at: Option<Instant> },
    /// It has since learnt that the file is longer, but may have buffered an append before.
    Grown { size: u64, at: Instant },
    /// A write was refused. `is_refreshed`: the client has received current attributes since.
    Refused { at: Instant, is_refreshed: bool },
}

impl Phase {
    /// Whether newer attributes come too late for a write.
    fn is_written(self, now: Instant) -> bool {
        matches!(self, Self::Stale { written_at: Some(at) } if now < at + WRITE_DELAY_MAX)
    }
}

/// Whether a write may be executed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Admit,
    Refuse,
    /// Only if it leaves these bytes as they are, should it reach the first. They are what the stale size had omitted.
    Preserve(Range<u64>),
}

#[derive(Debug)]
pub(crate) struct StaleOpens {
    /// Saves all lookups until the first outage.
    is_used: AtomicBool,
    opens: Cache<Opener, (DataVersion, Phase)>,
    /// The version of each such file before the first write after the outage; `None` until then. Later changes are
    /// concurrent writes, as on any mount.
    returned: Cache<StateKey, Option<DataVersion>>,
}

impl Default for StaleOpens {
    fn default() -> Self {
        Self { is_used: AtomicBool::new(false), opens: Cache::new(OPENS_MAX), returned: Cache::new(OPENS_MAX) }
    }
}

impl StaleOpens {
    /// Whether any client has received stale attributes. If not, no other method needs to be called.
    #[inline]
    pub(crate) fn is_used(&self) -> bool {
        self.is_used.load(Relaxed)
    }

    fn get(&self, opener: Opener, now: Instant) -> Option<(DataVersion, Phase)> {
        let (given, phase) = self.opens.get(&opener)?;
        let is_over = match phase {
            Phase::Stale { .. } => false,
            Phase::Grown { at, .. } => now >= at + WRITE_DELAY_MAX,
            Phase::Refused { at, is_refreshed } => is_refreshed && now >= at + REFUSAL_PERIOD,
        };
        if is_over || self.returned.get(&opener.1) == Some(Some(given)) {
            self.forget(opener);
            return None;
        }
        Some((given, phase))
    }

    /// Records that a client has received stale attributes.
    pub(crate) fn insert(&self, opener: Opener, given: DataVersion, now: Instant) {
        self.is_used.store(true, Relaxed);
        if self.get(opener, now).is_none_or(|(_, phase)| !phase.is_written(now)) {
            self.returned.insert(opener.1, None);
            self.opens.insert(opener, (given, Phase::Stale { written_at: None }));
        }
    }

    /// Records that a client has received current attributes with this size.
    pub(crate) fn refresh(&self, opener: Opener, size: u64, now: Instant) {
        let Some((given, phase)) = self.get(opener, now) else { return };
        let next = match phase {
            Phase::Refused { at, .. } => Phase::Refused { at, is_refreshed: true },
            Phase::Grown { .. } => return,
            Phase::Stale { .. } if phase.is_written(now) => return,
            Phase::Stale { .. } if size > given.size => Phase::Grown { size, at: now },
            Phase::Stale { .. } => return self.forget(opener),
        };
        self.opens.insert(opener, (given, next));
    }

    /// Records a write before it waits for the source.
    pub(crate) fn begin_write(&self, opener: Opener, now: Instant) {
        if let Some((given, Phase::Stale { .. })) = self.get(opener, now) {
            self.opens.insert(opener, (given, Phase::Stale { written_at: Some(now) }));
        }
    }

    /// Whether any client's write of this file must be preceded by [`StaleOpens::settle`].
    pub(crate) fn is_unsettled(&self, file: StateKey) -> bool {
        self.returned.get(&file) == Some(None)
    }

    /// Records the version with which the source has returned, unless a concurrent write has done so.
    pub(crate) fn settle(&self, file: StateKey, at_source: DataVersion) {
        if self.is_unsettled(file) {
            self.returned.insert(file, Some(at_source));
        }
    }

    /// Decides on a write of a settled file.
    pub(crate) fn verdict(&self, opener: Opener, now: Instant) -> Verdict {
        match self.get(opener, now) {
            None => Verdict::Admit,
            Some((given, Phase::Grown { size, .. })) => Verdict::Preserve(given.size..size),
            Some(_) => Verdict::Refuse,
        }
    }

    /// Makes a client's writes fail until it has received current attributes, and at least for [`REFUSAL_PERIOD`].
    pub(crate) fn refuse(&self, opener: Opener, now: Instant) {
        if let Some((given, Phase::Stale { .. } | Phase::Grown { .. })) = self.get(opener, now) {
            self.opens.insert(opener, (given, Phase::Refused { at: now, is_refreshed: false }));
        }
    }

    pub(crate) fn forget(&self, opener: Opener) {
        self.opens.remove(&opener);
    }
}

#[cfg(test)]
mod tests {
    use forebay_vfs::Time;

    use super::*;

    const FILE: StateKey = StateKey(1);
    const GIVEN: DataVersion = DataVersion { size: 1, modified: Time { seconds: 1, nanoseconds: 0 } };
    const LATER: DataVersion = DataVersion { size: 2, ..GIVEN };

    fn opener(host: u8) -> Opener {
        ([127, 0, 0, host].into(), FILE)
    }

    #[test]
    fn first_write_after_an_outage_does_not_fail_those_of_other_clients() {
        let (opens, now) = (StaleOpens::default(), Instant::now());
        opens.insert(opener(1), GIVEN, now);
        opens.settle(FILE, GIVEN);
        opens.settle(FILE, LATER);
        assert_eq!(opens.verdict(opener(1), now), Verdict::Admit);
        opens.insert(opener(1), GIVEN, now);
        opens.settle(FILE, LATER);
        assert_eq!(opens.verdict(opener(1), now), Verdict::Refuse, "another outage");
    }

    #[test]
    fn current_attributes_end_the_check_unless_a_write_is_waiting() {
        for (pause, verdict) in [(Duration::ZERO, Verdict::Refuse), (WRITE_DELAY_MAX, Verdict::Admit)] {
            let (opens, now) = (StaleOpens::default(), Instant::now());
            opens.insert(opener(1), GIVEN, now);
            opens.begin_write(opener(1), now);
            opens.refresh(opener(1), GIVEN.size, now + pause);
            opens.settle(FILE, LATER);
            assert_eq!(opens.verdict(opener(1), now + pause), verdict);
        }
    }

    #[test]
    fn bytes_beyond_the_stale_size_are_protected_while_an_append_may_be_buffered() {
        let (opens, now) = (StaleOpens::default(), Instant::now());
        opens.insert(opener(1), GIVEN, now);
        opens.refresh(opener(1), LATER.size, now);
        opens.settle(FILE, LATER);
        assert_eq!(opens.verdict(opener(1), now), Verdict::Preserve(1..2));
        assert_eq!(opens.verdict(opener(1), now + WRITE_DELAY_MAX), Verdict::Admit);
    }
}
