//! Why a job waited and what the nodes requested, from their metrics.

use std::{collections::BTreeMap, fmt};

use serde::Serialize;

use crate::{server_metrics::ServerMetrics, servers::Server};

/// The name of each group of counts, its metric, and the label that divides it.
const GROUPS: [(&str, &str, &str); 4] = [
    ("waits", "forebay_source_waits_total", "cause"),
    ("calls", "forebay_source_calls_total", "operation"),
    ("prefetched", "forebay_prefetch_issued_total", "mechanism"),
    ("used", "forebay_prefetch_used_total", "mechanism"),
];

/// Counts by group and label, summed over the nodes.
#[derive(Clone, Debug, Default, Serialize)]
pub(super) struct Profile(BTreeMap<&'static str, BTreeMap<String, u64>>);

impl Profile {
    pub(super) fn read(nodes: &[Server]) -> Self {
        let mut profile = Self::default();
        for metrics in nodes.iter().filter_map(|node| ServerMetrics::read(node.admin?).ok()) {
            for (group, metric, key) in GROUPS {
                for (label, value) in metrics.by_label(metric, key) {
                    *profile.0.entry(group).or_default().entry(label.into()).or_default() += value as u64;
                }
            }
        }
        profile
    }

    pub(super) fn since(mut self, before: &Self) -> Self {
        for (group, counts) in &mut self.0 {
            counts.retain(|label, count| {
                *count = count
                    .saturating_sub(before.0.get(group).and_then(|counts| counts.get(label)).copied().unwrap_or(0));
                *count > 0
            });
        }
        self
    }
}

impl fmt::Display for Profile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (group, counts) in self.0.iter().filter(|(_, counts)| !counts.is_empty()) {
            let counts: Vec<_> = counts.iter().map(|(label, count)| format!("{count} {label}")).collect();
            write!(f, "\n    {group}: {}", counts.join(", "))?;
        }
        Ok(())
    }
}
