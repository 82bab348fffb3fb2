//! Computes rates and a ten-minute history from one sample per second.
//!
//! The module is pure: it reads neither clocks nor counters. Its memory is bounded, with at most [`MINUTES`] rows per
//! export.

use std::collections::{BTreeMap, VecDeque};

use forebay_cache::tiers::Tiers;
use forebay_server::slowest::WINDOW_MS;

use super::view::{ExportView, History};

/// A step of the history.
pub(crate) const STEP_MS: u64 = 5_000;
const STEPS: u64 = WINDOW_MS / STEP_MS;
/// A step is reported only once all nodes have a sample after its end. Otherwise the last bar would grow later.
const LAG_MS: u64 = 1_500;
/// The window for rates. One second is too noisy, and ten seconds lag too much.
const RATE_WINDOW_MS: u64 = 3_000;
/// Capacity: the window, the current step, and a margin for irregular ticks.
const SAMPLES_MAX: usize = 620;
/// Rows per export: the window and the current minute.
const MINUTES: usize = 11;
const MINUTE_MS: u64 = 60_000;

/// Totals since the node's start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Sums {
    /// Bytes served, by tier.
    pub served: Tiers<u64>,
    pub read: u64,
    /// The part of `read` that clients read directly through pNFS.
    pub straight: u64,
    pub written: u64,
    pub operations: u64,
    pub relayed: u64,
    /// Grants that file owners invalidated.
    pub recalls: u64,
    pub ram_hits: u64,
    pub nvme_hits: u64,
    pub misses: u64,
    pub cpu_us: u64,
}

impl Sums {
    fn combine(self, other: Self, f: impl Fn(u64, u64) -> u64) -> Self {
        Self {
            served: self.served.zip(other.served).map(|(one, other)| f(one, other)),
            read: f(self.read, other.read),
            straight: f(self.straight, other.straight),
            written: f(self.written, other.written),
            operations: f(self.operations, other.operations),
            relayed: f(self.relayed, other.relayed),
            recalls: f(self.recalls, other.recalls),
            ram_hits: f(self.ram_hits, other.ram_hits),
            nvme_hits: f(self.nvme_hits, other.nvme_hits),
            misses: f(self.misses, other.misses),
            cpu_us: f(self.cpu_us, other.cpu_us),
        }
    }

    fn since(self, before: Self) -> Self {
        self.combine(before, u64::saturating_sub)
    }
}

/// The samples of a node.
#[derive(Debug, Default)]
pub struct Recorder {
    samples: VecDeque<(u64, Sums)>,
}

impl Recorder {
    /// Records the totals at the monotonic time `at_ms`.
    pub fn record(&mut self, at_ms: u64, sums: Sums) {
        if self.samples.back().is_some_and(|(last, _)| *last >= at_ms) {
            return;
        }
        if self.samples.len() == SAMPLES_MAX {
            self.samples.pop_front();
        }
        self.samples.push_back((at_ms, sums));
    }

    /// The growth of the totals in the `window_ms` before the last sample, and the seconds covered.
    fn growth(&self, window_ms: u64) -> (Sums, f64) {
        let (Some((first, _)), Some((last, now))) = (self.samples.front(), self.samples.back()) else {
            return (Sums::default(), 1.0);
        };
        let from = last.saturating_sub(window_ms).max(*first);
        (now.since(self.at(from)), ((last - from) as f64 / 1000.0).max(0.001))
    }

    /// The growth of the totals over the rate window, and the seconds covered.
    pub fn recent(&self) -> (Sums, f64) {
        self.growth(RATE_WINDOW_MS)
    }

    /// The growth of the totals over the whole window.
    pub(crate) fn in_window(&self) -> Sums {
        self.growth(WINDOW_MS).0
    }

    /// The totals at `at_ms`, interpolated linearly between samples and constant outside them.
    fn at(&self, at_ms: u64) -> Sums {
        let index = self.samples.partition_point(|(at, _)| *at <= at_ms);
        let before = index.checked_sub(1).and_then(|index| self.samples.get(index));
        match (before, self.samples.get(index)) {
            (Some((from, before)), Some((to, after))) => before.combine(*after, |before, after| {
                let grown = u128::from(after.saturating_sub(before)) * u128::from(at_ms - from) / u128::from(to - from);
                before.saturating_add(u64::try_from(grown).unwrap_or(u64::MAX))
            }),
            (Some((_, sums)), None) | (None, Some((_, sums))) => *sums,
            (None, None) => Sums::default(),
        }
    }

    /// The serving rate per step. `into_ms` is the time since the last step boundary, which aligns the steps of all
    /// nodes regardless of their clocks.
    pub fn history(&self, now_ms: u64, into_ms: u64) -> History {
        let into_ms = into_ms % STEP_MS;
        let age_ms = if into_ms < LAG_MS { into_ms + STEP_MS } else { into_ms };
        let sums = (0..=STEPS).rev().map(|step| self.at(now_ms.saturating_sub(age_ms + step * STEP_MS)));
        let sums: Vec<Sums> = sums.collect();
        let mut served = Tiers::<Vec<u64>>::default();
        for pair in sums.windows(2) {
            let step = pair[1].since(pair[0]).served.map(|bytes| bytes.saturating_mul(1000) / STEP_MS);
            served = served.zip(step).map(|(mut steps, step)| {
                steps.push(step);
                steps
            });
        }
        History { step_ms: STEP_MS, age_ms, served }
    }
}

/// Bytes served per export and in total.
#[derive(Debug, Default)]
pub struct Exports {
    /// The most recent totals, by export.
    last: BTreeMap<String, Tiers<u64>>,
    /// One snapshot of `last` per minute.
    minutes: VecDeque<(u64, BTreeMap<String, Tiers<u64>>)>,
    total: Tiers<u64>,
}

impl Exports {
    /// Records the totals of the current exports. Returns the total of all exports, including removed ones.
    pub fn record(&mut self, at_ms: u64, now: BTreeMap<String, Tiers<u64>>) -> Tiers<u64> {
        for (name, served) in &now {
            let before = self.last.get(name).copied().unwrap_or_default();
            // An export that was removed and added again restarts from zero.
            let before = if before.total() > served.total() { Tiers::default() } else { before };
            self.total = self.total.plus(served.zip(before).map(|(now, before)| now.saturating_sub(before)));
        }
        if self.minutes.back().is_none_or(|(last, _)| last + MINUTE_MS <= at_ms) {
            if self.minutes.len() == MINUTES {
                self.minutes.pop_front();
            }
            self.minutes.push_back((at_ms, now.clone()));
        }
        self.last = now;
        self.total
    }

    /// Bytes served per export over about the whole window, ordered by name.
    pub(crate) fn in_window(&self) -> Vec<ExportView> {
        let Some((_, oldest)) = self.minutes.front() else { return Vec::new() };
        let view = |(name, served): (&String, &Tiers<u64>)| {
            let before = oldest.get(name).copied().unwrap_or_default();
            ExportView {
                name: name.clone(),
                served: served.zip(before).map(|(now, before)| now.saturating_sub(before)),
            }
        };
        self.last.iter().map(view).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn served(ram: u64, source: u64) -> Tiers<u64> {
        Tiers { ram, source, ..Tiers::default() }
    }

    /// A node that serves `rate` bytes per second from RAM, sampled at these times.
    fn steady(rate: u64, at_ms: impl IntoIterator<Item = u64>) -> Recorder {
        let mut recorder = Recorder::default();
        for at in at_ms {
            let sums = Sums { served: served(rate * at / 1000, 0), operations: at / 100, ..Sums::default() };
            recorder.record(at, sums);
        }
        recorder
    }

    #[test]
    fn history_is_even_despite_irregular_samples() {
        // One sample per second, with some late, some missing, and a gap of five seconds.
        let ticks = (0..700_u64).filter(|second| second % 97 != 0 && !(600..605).contains(second));
        let recorder = steady(1_000_000, ticks.map(|second| second * 1000 + second * 37 % 400));
        for into in [0, 1_499, 1_500, 4_999] {
            let history = recorder.history(699_500, into);
            assert_eq!((history.served.ram.len(), history.served.source[0]), (120, 0));
            let off = history.served.ram.iter().filter(|rate| rate.abs_diff(1_000_000) > 1).count();
            assert_eq!(off, 0, "{into}: {:?}", history.served.ram);
            assert!((1_500..6_500).contains(&history.age_ms), "{}", history.age_ms);
        }
    }

    #[test]
    fn history_is_zero_before_the_node_started() {
        let recorder = steady(500, (1..=20).map(|second| second * 1000));
        let steps = recorder.history(20_000, 2_000).served.ram;
        assert_eq!(steps[..116], [0; 116]);
        assert_eq!(steps[117..], [500; 3]);
        assert_eq!(recorder.recent(), (Sums { served: served(1500, 0), operations: 30, ..Sums::default() }, 3.0));
        assert_eq!(Recorder::default().history(5, 0).served.ram.len(), 120);
        assert_eq!(Recorder::default().recent(), (Sums::default(), 1.0));
    }

    #[test]
    fn memory_and_the_window_are_bounded() {
        let recorder = steady(1000, (0..5_000).map(|second| second * 1000));
        assert_eq!(recorder.samples.len(), SAMPLES_MAX);
        assert_eq!(recorder.in_window().served.ram, 600_000);
        let mut recorder = steady(1000, [5_000]);
        recorder.record(5_000, Sums::default());
        recorder.record(4_000, Sums::default());
        assert_eq!(recorder.samples.len(), 1, "time does not go back");
    }

    #[test]
    fn total_is_monotonic_as_exports_are_added_and_removed() {
        let mut exports = Exports::default();
        let all = |rows: &[(&str, u64, u64)]| {
            rows.iter().map(|(name, ram, source)| ((*name).to_owned(), served(*ram, *source))).collect()
        };
        let mut total = exports.record(0, all(&[("/a", 0, 0)]));
        for minute in 1..=30 {
            total = exports.record(minute * 60_000, all(&[("/a", minute * 90, minute * 10), ("/b", 0, minute)]));
        }
        assert_eq!(total, served(2700, 330));
        let views = exports.in_window();
        assert_eq!((views[0].served, views[1].served), (served(900, 100), served(0, 10)));
        assert_eq!(views[0].served.hit_ratio(), Some(0.9));
        // An export that is removed and added again counts from zero.
        assert_eq!(exports.record(31 * 60_000, all(&[("/b", 0, 30)])), served(2700, 330));
        assert_eq!(exports.record(32 * 60_000, all(&[("/a", 5, 0), ("/b", 0, 30)])), served(2705, 330));
        assert_eq!(exports.in_window().len(), 2);
    }
}
