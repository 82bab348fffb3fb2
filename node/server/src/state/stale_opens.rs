//! The files whose attributes NFSv3 clients have received while the source was down.
//!
//! NFSv3 does not say whether a file is opened for writing, so such an open cannot be refused. An append would go to the
//! stale size. The write is checked instead, once the source is back.

use std::{
    net::IpAddr,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::{Duration, Instant},
};

use forebay_vfs::{FileAttributes, Time};
use quick_cache::sync::Cache;

use super::StateKey;

/// The least recently used opens beyond this many are forgotten.
const OPENS_MAX: usize = 256 << 10;

/// A write that has not been retried for this long has failed.
const RETRY_INTERVAL_MAX: Duration = Duration::from_secs(120);
/// The writes that were queued behind a refused one arrive within this time. Linux retries a delayed call after 5 s.
const REFUSAL_PERIOD: Duration = Duration::from_secs(10);

/// A client's address and a file.
pub(crate) type Opener = (IpAddr, StateKey);

/// What shows that a file has other data. A rename, link or chmod changes neither.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Version {
    size: u64,
    modified: Time,
}

impl From<&FileAttributes> for Version {
    fn from(attributes: &FileAttributes) -> Self {
        Self { size: attributes.size, modified: attributes.modified }
    }
}

#[derive(Clone, Copy, Debug)]
struct StaleOpen {
    given: Version,
    /// When a write began that has not been checked yet.
    written_at: Option<Instant>,
    /// When the first write was refused.
    refused_at: Option<Instant>,
    /// The client has received current attributes since then.
    is_refreshed: bool,
}

impl StaleOpen {
    /// Whether a write is waiting for the source, so that newer attributes come too late for it.
    fn is_written(&self, now: Instant) -> bool {
        self.written_at.is_some_and(|at| now.saturating_duration_since(at) < RETRY_INTERVAL_MAX)
    }
}

#[derive(Debug)]
pub(crate) struct StaleOpens {
    /// Saves all lookups until the first outage.
    is_used: AtomicBool,
    opens: Cache<Opener, StaleOpen>,
    /// The stale versions with which the source has returned. Later changes are concurrent writes, as on any mount.
    confirmed: Cache<StateKey, Version>,
}

impl Default for StaleOpens {
    fn default() -> Self {
        Self { is_used: AtomicBool::new(false), opens: Cache::new(OPENS_MAX), confirmed: Cache::new(OPENS_MAX) }
    }
}

impl StaleOpens {
    fn get(&self, opener: impl FnOnce() -> Option<Opener>) -> Option<(Opener, StaleOpen)> {
        let opener = self.is_used.load(Relaxed).then(opener)??;
        let open = self.opens.get(&opener)?;
        if self.confirmed.get(&opener.1) == Some(open.given) {
            self.forget(opener);
            return None;
        }
        Some((opener, open))
    }

    /// Records that a client has received stale attributes.
    pub(crate) fn insert(&self, opener: Opener, given: Version, now: Instant) {
        self.is_used.store(true, Relaxed);

        if self.get(|| Some(opener)).is_none_or(|(_, open)| !open.is_written(now)) {
            self.confirmed.remove_if(&opener.1, |version| *version == given);
            self.opens.insert(opener, StaleOpen { given, written_at: None, refused_at: None, is_refreshed: false });
        }
    }

    /// Records that a client has received current attributes.
    pub(crate) fn refresh(&self, opener: impl FnOnce() -> Opener, now: Instant) {
        match self.get(|| Some(opener())) {
            Some((opener, open)) if open.refused_at.is_some() => {
                self.opens.insert(opener, StaleOpen { is_refreshed: true, ..open })
            }
            Some((opener, open)) if !open.is_written(now) => self.forget(opener),
            _ => {}
        }
    }

    /// Records a write. Returns its opener if it needs [`StaleOpens::admits_write`].
    pub(crate) fn begin_write(&self, opener: impl FnOnce() -> Option<Opener>, now: Instant) -> Option<Opener> {
        let (opener, open) = self.get(opener)?;
        if open.is_refreshed && open.refused_at.is_some_and(|at| now >= at + REFUSAL_PERIOD) {
            self.forget(opener);
            return None;
        }
        self.opens.insert(opener, StaleOpen { written_at: Some(now), ..open });
        Some(opener)
    }

    /// Whether the source has returned with the version that the client was given. If not, its writes fail until it has
    /// received current attributes, and at least for [`REFUSAL_PERIOD`].
    pub(crate) fn admits_write(&self, opener: Opener, at_source: Version, now: Instant) -> bool {
        let Some((_, open)) = self.get(|| Some(opener)) else { return true };
        let is_same = open.given == at_source;
        if is_same {
            self.confirmed.insert(opener.1, open.given);
            self.forget(opener);
        } else {
            self.opens
                .insert(opener, StaleOpen { written_at: None, refused_at: open.refused_at.or(Some(now)), ..open });
        }
        is_same
    }

    pub(crate) fn forget(&self, opener: Opener) {
        self.opens.remove(&opener);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIVEN: Version = Version { size: 1, modified: Time { seconds: 1, nanoseconds: 0 } };
    const LATER: Version = Version { size: 2, ..GIVEN };

    fn opener(host: u8) -> Opener {
        ([127, 0, 0, host].into(), StateKey(1))
    }

    #[test]
    fn first_write_after_an_outage_does_not_fail_those_of_other_clients() {
        let (opens, now) = (StaleOpens::default(), Instant::now());
        opens.insert(opener(1), GIVEN, now);
        opens.insert(opener(2), GIVEN, now);
        assert!(opens.admits_write(opener(1), GIVEN, now) && opens.admits_write(opener(2), LATER, now));
        opens.insert(opener(2), GIVEN, now);
        assert!(!opens.admits_write(opener(2), LATER, now), "another outage");
    }

    #[test]
    fn current_attributes_end_the_check_unless_a_write_is_waiting() {
        for (pause, is_admitted) in [(Duration::ZERO, false), (RETRY_INTERVAL_MAX, true)] {
            let (opens, now) = (StaleOpens::default(), Instant::now());
            opens.insert(opener(1), GIVEN, now);
            opens.begin_write(|| Some(opener(1)), now);
            opens.refresh(|| opener(1), now + pause);
            assert_eq!(opens.admits_write(opener(1), LATER, now), is_admitted);
        }
    }
}
