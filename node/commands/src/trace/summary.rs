//! Where the time of traced calls went.

use std::collections::{BTreeMap, HashMap};

use forebay_server::calls::record::CallRecord;

use crate::table;

/// Clients that wait for less than this share of their time would gain little from any change.
const SHARE_MIN: f64 = 0.1;
const PATHS_SHOWN: usize = 10;
/// The less costly half of the paths is dropped at this number.
const PATHS_MAX: usize = 200_000;

#[derive(Clone, Copy, Debug, Default)]
struct Cost {
    calls: u64,
    micros: u64,
}

impl Cost {
    fn add(&mut self, micros: u64) {
        *self = Self { calls: self.calls + 1, micros: self.micros + micros };
    }

    fn cells(&self) -> [String; 2] {
        [format!("{:.2} s", self.micros as f64 / 1e6), self.calls.to_string()]
    }
}

#[derive(Debug, Default)]
pub(super) struct Summary {
    all: Cost,
    /// When the first call of each client began, and when its last one ended.
    clients: HashMap<String, (u64, u64)>,
    /// By export and label.
    causes: BTreeMap<(String, String), Cost>,
    /// The description and the remedy of each cause.
    explanations: HashMap<(String, String), (String, String)>,
    paths: HashMap<String, Cost>,
}

impl Summary {
    pub(super) fn explain(&mut self, cause: (String, String), description: String, remedy: String) {
        self.explanations.insert(cause, (description, remedy));
    }

    pub(super) fn add(&mut self, record: &CallRecord) {
        self.all.add(record.duration_us);
        let (start, end) = (record.time_us, record.time_us.saturating_add(record.duration_us));
        // The renewals of an idle client's lease are no part of a job.
        let Some(path) = &record.path else { return };
        let span = self.clients.entry(record.client.clone()).or_insert((start, end));
        *span = (span.0.min(start), span.1.max(end));
        if let Some(cause) = &record.waited_for {
            self.causes.entry((record.export.clone(), cause.clone())).or_default().add(record.waited_us);
        }
        if self.paths.len() == PATHS_MAX {
            self.paths = self.costliest(PATHS_MAX / 2).into_iter().collect();
        }
        self.paths.entry(path.clone()).or_default().add(record.duration_us);
    }

    fn costliest(&self, count: usize) -> Vec<(String, Cost)> {
        let mut paths: Vec<_> = self.paths.iter().collect();
        paths.sort_unstable_by_key(|(path, cost)| (std::cmp::Reverse(cost.micros), *path));
        paths.into_iter().take(count).map(|(path, cost)| (path.clone(), *cost)).collect()
    }

    pub(super) fn render(&self) -> String {
        if self.clients.is_empty() {
            return "No call matched. A client sends none for what it has cached itself.\n".into();
        }
        let active = self.clients.values().map(|(start, end)| end - start).sum::<u64>().max(1) as f64;
        let mut causes: Vec<_> = self.causes.iter().collect();
        causes.sort_by_key(|(_, cost)| std::cmp::Reverse(cost.micros));
        let waited = causes.iter().map(|(_, cost)| cost.micros).sum::<u64>() as f64;
        let mut text = format!(
            "{} calls; clients: {}, active for {:.2} s; their calls took {:.2} s, of which {:.2} s were waits\n\n",
            self.all.calls,
            self.clients.len(),
            active / 1e6,
            self.all.micros as f64 / 1e6,
            waited / 1e6
        );
        let explained =
            |key: &(String, String)| self.explanations.get(key).cloned().unwrap_or((key.1.clone(), String::new()));
        let row = |(key, cost): &(&(String, String), &Cost)| {
            let share = format!("{:.0} %", cost.micros as f64 / waited.max(1.0) * 100.0);
            cost.cells().into_iter().chain([share, key.0.clone(), explained(key).0]).collect()
        };
        if !causes.is_empty() {
            text +=
                &(table::render(&[" WAITED", " CALLS", " SHARE", "EXPORT", "CAUSE"], causes.iter().map(row)) + "\n");
        }
        let paths = self
            .costliest(PATHS_SHOWN)
            .into_iter()
            .map(|(path, cost)| cost.cells().into_iter().chain([path]).collect());
        text += &table::render(&[" TIME", " CALLS", "PATH"], paths);
        text + &match causes.first().filter(|_| waited >= SHARE_MIN * active) {
            Some((key, _)) => {
                let ((description, remedy), export) = (explained(key), forebay_telemetry::text::escape(&key.0));
                format!("\nMain cause: {description} in {export}. Use {remedy}.\n")
            }
            None => format!(
                "\nMain cause: not storage. The clients waited for {:.0} % of their time.\n",
                waited / active * 100.0
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn main_cause_is_the_longest_wait_unless_the_client_hardly_waits() {
        let call = |second: u64, cause: &str, waited_us| CallRecord {
            time_us: second * 1_000_000,
            export: "/t".into(),
            path: Some(format!("/t/{cause}\n")),
            waited_for: Some(cause.into()),
            duration_us: waited_us,
            waited_us,
            ..CallRecord::default()
        };
        let mut summary = Summary::default();
        summary.explain(("/t".into(), "data".into()), "cold data".into(), "warming".into());
        [call(0, "open", 100_000), call(1, "data", 900_000), call(2, "open", 100_000)]
            .iter()
            .for_each(|it| summary.add(it));
        assert!(
            summary.render().contains("/t/data\\n\n") && summary.render().ends_with("cold data in /t. Use warming.\n")
        );
        summary.add(&call(100, "open", 1));
        assert!(summary.render().ends_with("not storage. The clients waited for 1 % of their time.\n"));
    }
}
