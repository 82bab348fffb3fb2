//! The directories whose ctime an NFSv3 client has received a nanosecond early. The module reads no clock.
//!
//! `wcc_data` lets a client keep its names across its own mutation. If the source's change info is not atomic, another
//! machine's change may hide behind that mutation. The reply then has a *provisional* ctime. The client's next revalidation
//! of the directory returns the true one, so it drops its names just when it would have noticed that change otherwise.
//!
//! Losing an entry only makes a client drop its names sooner. See `docs/decisions/0072-verified-names.md`.

use std::{
    net::IpAddr,
    sync::OnceLock,
    time::{Duration, Instant},
};

use forebay_proto::nfs3::NfsTime;
use quick_cache::{UnitWeighter, sync::Cache};

const ENTRIES_MAX: u64 = 32 << 10;
/// Each mutation postpones the client's revalidation, so a series of them keeps its names only for Linux's `acdirmin`.
const SERIES_MAX: Duration = Duration::from_secs(30);
/// `tar` reports a directory whose ctime changes after it was opened. A client that lists one without revalidating it first,
/// as with `nocto`, therefore keeps the provisional ctime for this long.
const LISTED_MAX: Duration = Duration::from_secs(3_600);

/// A client's address, and the fsid and fileid of a directory.
pub(crate) type Holder = (IpAddr, u64, u64);

#[derive(Clone, Copy, Debug)]
struct Held {
    /// The true ctime.
    ctime: NfsTime,
    /// The first mutation since the client last had a true ctime.
    since: Instant,
    is_listed: bool,
}

/// The table is allocated at first use, so that calls take no lock if all sources are atomic.
#[derive(Debug, Default)]
pub(crate) struct ProvisionalCtimes(OnceLock<Cache<Holder, Held>>);

/// It is earlier than the true ctime, because some kernels ignore attributes that seem older than theirs.
fn provisional(NfsTime { seconds, nanoseconds }: NfsTime) -> NfsTime {
    match nanoseconds.checked_sub(1) {
        Some(nanoseconds) => NfsTime { seconds, nanoseconds },
        None => NfsTime { seconds: seconds.wrapping_sub(1), nanoseconds: 999_999_999 },
    }
}

impl ProvisionalCtimes {
    fn get(&self, holder: Holder, ctime: NfsTime) -> Option<(&Cache<Holder, Held>, Held)> {
        let table = self.0.get()?;
        Some((table, table.get(&holder).filter(|held| held.ctime == ctime)?))
    }

    /// The ctimes to send for a mutation that may hide another change. `None` if the client must drop its names now.
    pub(crate) fn around(&self, holder: Holder, [before, after]: [NfsTime; 2], now: Instant) -> Option<[NfsTime; 2]> {
        let since = self.get(holder, before).map(|(_, held)| held.since);
        if since.is_some_and(|since| now >= since + SERIES_MAX) {
            return None;
        }
        let table = self.0.get_or_init(|| Cache::with_weighter(1 << 10, ENTRIES_MAX, UnitWeighter));
        table.insert(holder, Held { ctime: after, since: since.unwrap_or(now), is_listed: false });
        Some([since.map_or(before, |_| provisional(before)), provisional(after)])
    }

    /// The provisional form of this ctime, if the client has it. Optional attributes are then omitted.
    pub(crate) fn sent(&self, holder: Holder, ctime: NfsTime) -> Option<NfsTime> {
        self.get(holder, ctime).map(|_| provisional(ctime))
    }

    /// Records that the client begins to list the directory.
    pub(crate) fn on_listing(&self, holder: Holder, ctime: NfsTime) {
        if let Some((table, held)) = self.get(holder, ctime) {
            table.insert(holder, Held { is_listed: true, ..held });
        }
    }

    /// The ctime to send for a revalidation.
    pub(crate) fn revalidate(&self, holder: Holder, ctime: NfsTime, now: Instant) -> NfsTime {
        match self.get(holder, ctime) {
            Some((_, held)) if held.is_listed && now < held.since + LISTED_MAX => return provisional(ctime),
            Some((table, _)) => drop(table.remove(&holder)),
            None => {}
        }
        ctime
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOLDER: Holder = (IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), 1, 2);

    fn at(seconds: u32) -> NfsTime {
        NfsTime { seconds, nanoseconds: seconds % 2 }
    }

    #[test]
    fn series_of_mutations_keeps_names_for_a_limited_time() {
        let (ctimes, began, mut known) = (ProvisionalCtimes::default(), Instant::now(), at(0));
        let mut dropped = Vec::new();
        for second in 0..70 {
            let now = began + Duration::from_secs(second.into());
            match ctimes.around(HOLDER, [at(second), at(second + 1)], now) {
                Some([before, after]) => {
                    assert!(before == known && after != at(second + 1), "{second}");
                    known = after;
                }
                None => {
                    dropped.push(second);
                    known = at(second + 1);
                }
            }
        }
        assert_eq!(dropped, [30, 61]);
    }

    #[test]
    fn revalidation_returns_the_true_ctime_unless_the_directory_is_being_read() {
        let (ctimes, now) = (ProvisionalCtimes::default(), Instant::now());
        for (is_listed, later, is_true) in
            [(false, Duration::ZERO, true), (true, SERIES_MAX, false), (true, LISTED_MAX, true)]
        {
            let [_, sent] = ctimes.around(HOLDER, [at(1), at(2)], now).unwrap();
            if is_listed {
                ctimes.on_listing(HOLDER, at(2));
            }
            assert_eq!(ctimes.revalidate(HOLDER, at(3), now), at(3));
            assert_eq!(ctimes.revalidate(HOLDER, at(2), now + later), if is_true { at(2) } else { sent });
            assert_eq!(ctimes.sent(HOLDER, at(2)), (!is_true).then_some(sent));
        }
    }
}
