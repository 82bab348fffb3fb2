//! The time that clients have waited for sources, by cause, and the outcome of prefetching. The live page and the
//! doctor show both.

use std::collections::{BTreeMap, VecDeque};

use forebay_cache::{Consistency, LookupCache, WaitCause};
use forebay_exports::source::network::{NetworkSource, RemoteSources};
use forebay_server::slowest::WINDOW_MS;
use serde::{Deserialize, Serialize};

/// The interval between the snapshots of [`RecentWaits`].
const SNAPSHOT_MS: u64 = 60_000;
/// Files hardly change if at most one in this many checks finds a change.
const RARE_CHANGES: u64 = 100;

/// The waits of one cause.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Wait {
    /// The sum over all clients.
    pub(crate) seconds: f64,
    pub(crate) description: String,
    /// The option or command that removes the wait.
    pub(crate) remedy: String,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ExportWaits {
    /// By the label of the cause.
    pub(crate) causes: BTreeMap<String, Wait>,
    pub(crate) prefetching: bool,
    pub(crate) issued: u64,
    pub(crate) used: u64,
    pub(crate) wasted: u64,
}

/// By the name of the export.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Waits(pub(crate) BTreeMap<String, ExportWaits>);

/// The checks of an export under `close-to-open`, by their results.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Checks {
    pub(crate) all: u64,
    pub(crate) repeated: u64,
    pub(crate) changed: u64,
}

impl Checks {
    pub(crate) fn of(source: &NetworkSource) -> Self {
        let counters = source.cached.counters();
        let (repeated, changed) = (counters.checks_repeated.sum(), counters.checks_changed.sum());
        Self { all: repeated + changed + counters.checks_unchanged.sum(), repeated, changed }
    }

    pub(crate) fn since(self, before: Self) -> Self {
        Self {
            all: self.all.saturating_sub(before.all),
            repeated: self.repeated.saturating_sub(before.repeated),
            changed: self.changed.saturating_sub(before.changed),
        }
    }

    /// `policy=one-second` and what it would save, if the files hardly change.
    pub(crate) fn remedy(self) -> Option<String> {
        (self.changed * RARE_CHANGES <= self.all).then(|| {
            format!(
                "policy=one-second, if opens may be a second old: it would have saved {} of the {} checks at the source, \
                 and makes most others ahead of the client ({} found a change)",
                self.repeated, self.all, self.changed
            )
        })
    }
}

/// What removes a wait, other than what the export already has.
fn remedy(cause: WaitCause, source: Option<&NetworkSource>) -> String {
    let Some((source, policy)) = source.map(|it| (it, it.cached.policy())) else { return cause.remedy().into() };
    match cause {
        WaitCause::MissingName if policy.lookupcache == LookupCache::All => "shorter search paths",
        WaitCause::Open | WaitCause::MissingName if policy.checks_opens => {
            let changing = || "fewer opens, since the files change too often for a weaker policy".into();
            return Checks::of(source).remedy().unwrap_or_else(changing);
        }
        WaitCause::Open if policy.consistency == Consistency::Scratch => {
            "ro for clients that only read, and forebay warm"
        }
        WaitCause::Expired if policy.has_recent_attributes() => WaitCause::Open.remedy(),
        _ => cause.remedy(),
    }
    .into()
}

/// The description and the remedy of the cause with this label.
pub(crate) fn explain(network: &RemoteSources, export: &str, label: &str) -> (String, String) {
    let Some(cause) = forebay_cache::WaitCause::from_label(label) else { return (label.into(), String::new()) };
    let source = network.sources().into_iter().find(|source| source.export == export);
    (cause.description().into(), remedy(cause, source.as_deref()))
}

impl Waits {
    /// This node's totals since each export was added.
    pub(crate) fn of(network: &RemoteSources) -> Self {
        let mut all = BTreeMap::new();
        for source in network.sources().iter() {
            let causes = source.cached.waits().into_iter().map(|(cause, time)| {
                let (description, remedy) = (cause.description().into(), remedy(cause, Some(source)));
                (cause.label().into(), Wait { seconds: time.as_secs_f64(), description, remedy })
            });
            let (totals, prefetching) = (source.cached.prefetch_totals(), source.cached.is_prefetching());
            let (issued, used, wasted) = (totals.issued, totals.used, totals.wasted);
            all.insert(
                source.export.clone(),
                ExportWaits { causes: causes.collect(), prefetching, issued, used, wasted },
            );
        }
        Self(all)
    }

    /// The growth since earlier totals.
    pub(crate) fn since(mut self, before: &Self) -> Self {
        for (now, before) in self.0.iter_mut().filter_map(|(name, now)| Some((now, before.0.get(name)?))) {
            for (cause, wait) in &mut now.causes {
                wait.seconds = (wait.seconds - before.causes.get(cause).map_or(0.0, |wait| wait.seconds)).max(0.0);
            }
            now.issued = now.issued.saturating_sub(before.issued);
            now.used = now.used.saturating_sub(before.used);
            now.wasted = now.wasted.saturating_sub(before.wasted);
        }
        self
    }

    /// Adds another node's figures.
    pub(crate) fn add(&mut self, other: Self) {
        for (name, other) in other.0 {
            let sum = self.0.entry(name).or_default();
            for (cause, wait) in other.causes {
                let seconds = sum.causes.get(&cause).map_or(0.0, |sum| sum.seconds) + wait.seconds;
                sum.causes.insert(cause, Wait { seconds, ..wait });
            }
            sum.prefetching |= other.prefetching;
            sum.issued = sum.issued.saturating_add(other.issued);
            sum.used = sum.used.saturating_add(other.used);
            sum.wasted = sum.wasted.saturating_add(other.wasted);
        }
    }
}

/// Snapshots of the totals, which give their growth over the live page's window.
#[derive(Debug, Default)]
pub(crate) struct RecentWaits(VecDeque<(u64, Waits)>);

impl RecentWaits {
    pub(crate) fn record(&mut self, now_ms: u64, totals: impl FnOnce() -> Waits) {
        if self.0.back().is_none_or(|(at, _)| at + SNAPSHOT_MS <= now_ms) {
            self.0.retain(|(at, _)| at + WINDOW_MS >= now_ms);
            self.0.push_back((now_ms, totals()));
        }
    }

    pub(crate) fn in_window(&self, totals: Waits) -> Waits {
        match self.0.front() {
            Some((_, oldest)) => totals.since(oldest),
            None => totals,
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(crate) fn waits(seconds: &[(&str, f64)]) -> Waits {
        let wait = |&(cause, seconds): &(&str, f64)| {
            (cause.into(), Wait { seconds, description: format!("{cause}s"), remedy: format!("{cause}=off") })
        };
        let export =
            ExportWaits { causes: seconds.iter().map(wait).collect(), prefetching: true, ..ExportWaits::default() };
        Waits([("/x".into(), export)].into())
    }

    #[test]
    fn window_covers_ten_minutes_and_nodes_add_up() {
        let mut recent = RecentWaits::default();
        (0..=3_600).for_each(|second| recent.record(second * 1_000, || waits(&[("open", second as f64)])));
        let mut sum = recent.in_window(waits(&[("open", 3_600.0)]));
        sum.add(waits(&[("open", 5.0), ("data", 1.0)]));
        assert_eq!(sum, waits(&[("open", 605.0), ("data", 1.0)]));
    }
}
