//! What the cache has spared its sources in the last day. The module reads no clock.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use super::Admin;

const HOUR_MS: u64 = 3_600_000;
const HOURS: u64 = 24;

/// The work of clients, beside that of the sources.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Savings {
    /// The time that the figures cover, at the node that has run longest.
    pub seconds: u64,
    /// The data that clients have read from cached exports, and that sources have sent other than for warming.
    pub client_bytes: u64,
    pub source_bytes: u64,
    pub client_calls: u64,
    pub source_calls: u64,
}

impl Savings {
    /// The totals since the node's start.
    pub(super) fn of(admin: &Admin) -> Self {
        let (served, sources) = (admin.network.served(), admin.network.sources());
        Self {
            seconds: admin.server.now().0 / 1000,
            client_bytes: served.total(),
            source_bytes: served.source,
            client_calls: admin.server.metrics.counted().1.0,
            source_calls: sources.iter().map(|source| source.counters.snapshot().round_trips).sum(),
        }
    }

    fn zip(self, other: Self, combine: fn(u64, u64) -> u64) -> Self {
        Self {
            seconds: combine(self.seconds, other.seconds),
            client_bytes: combine(self.client_bytes, other.client_bytes),
            source_bytes: combine(self.source_bytes, other.source_bytes),
            client_calls: combine(self.client_calls, other.client_calls),
            source_calls: combine(self.source_calls, other.source_calls),
        }
    }

    /// Adds another node's figures.
    pub(super) fn plus(self, other: Self) -> Self {
        Self { seconds: self.seconds.max(other.seconds), ..self.zip(other, u64::saturating_add) }
    }
}

/// The growth of the totals in each of the last hours.
#[derive(Debug, Default)]
pub(super) struct Day {
    last: Savings,
    hours: VecDeque<(u64, Savings)>,
}

impl Day {
    /// Records the totals, which fall when an export is removed. Returns their growth in the last day.
    pub(super) fn record(&mut self, now_ms: u64, totals: Savings) -> Savings {
        let (hour, growth) = (now_ms / HOUR_MS, totals.zip(self.last, u64::saturating_sub));
        let before = self.hours.pop_back_if(|(last, _)| *last == hour).map_or_else(Savings::default, |(_, sum)| sum);
        self.hours.push_back((hour, before.zip(growth, u64::saturating_add)));
        self.hours.retain(|(earlier, _)| earlier + HOURS > hour);
        self.last = totals;
        self.hours.iter().fold(Savings::default(), |sum, (_, growth)| sum.zip(*growth, u64::saturating_add))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn day_covers_the_last_24_hours_and_outlasts_the_removal_of_an_export() {
        let totals = |minute: u64| Savings { seconds: minute * 60, client_bytes: minute % 2_000, ..Savings::default() };
        let mut day = Day::default();
        let last = (1..48 * 60).map(|minute| day.record(minute * 60_000, totals(minute))).fold(None, |_, it| Some(it));
        assert_eq!(last.map(|it| (it.seconds, it.client_bytes)), Some((86_400, 24 * 60 - 1)));
    }
}
