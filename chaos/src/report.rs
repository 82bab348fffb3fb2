//! The report of a run: Markdown for reading, JSON for tools and replay, and an SVG timeline.

pub mod timeline;

use std::{collections::BTreeMap, fmt::Write as _, fs, path::Path};

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};

use self::timeline::{Event, Line, Panel};
use crate::{
    invariants::{Verdict, bounded_stalls::impact},
    plan::Plan,
    record::{Kind, Operation, Outcome, Record},
};

/// Client activity in one second of a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct TimelineSample {
    /// Operations that completed in this second.
    pub operations: u32,
    /// File data that they transferred.
    pub bytes: u64,
    /// Their maximum latency.
    pub longest_ms: f64,
}

/// A fault and its latency impact.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct FaultSummary {
    pub what: String,
    /// Seconds since the run began.
    pub from: f64,
    /// When the fault ended, in seconds since the run began.
    pub until: Option<f64>,
    /// Number of affected clients.
    pub concerned: usize,
    /// The 99th percentile of their longest waits, in seconds.
    pub stall_seconds: f64,
    /// The other clients' 99th percentile latency before the fault.
    pub others_before_ms: f64,
    /// The other clients' 99th percentile latency after the fault began.
    pub others_after_ms: f64,
}

/// Latency statistics for one kind of operation.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LatencyStats {
    pub kind: Kind,
    pub count: usize,
    pub median_ms: f64,
    pub p99_ms: f64,
    pub longest_ms: f64,
}

/// One of the slowest operations, with the connection events during it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SlowOperation {
    pub client: u16,
    pub kind: Kind,
    /// Seconds since the run began.
    pub from: f64,
    /// In seconds.
    pub took: f64,
    /// The connection events and their times.
    pub story: String,
}

impl SlowOperation {
    pub fn new(record: &Record, op: &Operation) -> Self {
        let during = op.start_us.saturating_sub(10_000)..=op.start_us + op.latency_us;
        let client_events =
            record.connection_events.iter().filter(|(at, client, _)| *client == op.client && during.contains(at));
        let events: Vec<String> =
            client_events.map(|(at, _, event)| format!("{event:?} at {:.1}", *at as f64 / 1e6)).collect();
        let (from, took) = (op.start_us as f64 / 1e6, op.latency_us as f64 / 1e6);
        Self { client: op.client, kind: op.kind, from, took, story: events.join(", ") }
    }
}

/// Number of slowest operations reported, at most one per client.
const MAX_SLOW_OPERATIONS: usize = 8;

/// A run's result.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Report {
    pub plan: Plan,
    /// Duration of the run.
    pub seconds: f64,
    /// Numbers of acknowledged, failed and unanswered operations.
    pub outcomes: [usize; 3],
    /// Latency statistics for the whole run.
    pub waits: Vec<LatencyStats>,
    pub longest: Vec<SlowOperation>,
    /// The name and verdict of each invariant.
    pub verdicts: Vec<(String, Verdict)>,
    pub faults: Vec<FaultSummary>,
    pub timeline: Vec<TimelineSample>,
}

impl Report {
    /// Summarizes a record.
    pub fn new(plan: &Plan, seconds: f64, record: &Record, verdicts: Vec<(&'static str, Verdict)>) -> Self {
        let count = |outcome| record.operations.iter().filter(|op| op.outcome == outcome).count();
        let summarize = |number: usize| {
            let (fault, impact) = (&record.faults[number], impact(record, number));
            FaultSummary {
                what: fault.what.clone(),
                from: fault.from_us as f64 / 1e6,
                until: fault.until_us.map(|until| until as f64 / 1e6),
                concerned: impact.affected,
                stall_seconds: impact.stall_us as f64 / 1e6,
                others_before_ms: impact.others_us.0 as f64 / 1e3,
                others_after_ms: impact.others_us.1 as f64 / 1e3,
            }
        };
        Self {
            plan: plan.clone(),
            seconds,
            outcomes: [count(Outcome::Acked), count(Outcome::Failed), count(Outcome::Unknown)],
            waits: latency_stats(record),
            longest: slowest_operations(record),
            verdicts: verdicts.into_iter().map(|(name, verdict)| (name.to_owned(), verdict)).collect(),
            faults: (0..record.faults.len()).map(summarize).collect(),
            timeline: build_timeline(record, seconds),
        }
    }

    /// Whether no invariant was violated.
    pub fn passed(&self) -> bool {
        !self.verdicts.iter().any(|(_, verdict)| verdict.is_broken())
    }

    /// Formats the report as Markdown.
    pub fn markdown(&self) -> String {
        let Plan { scenario, seed, clients, .. } = &self.plan;
        let result = if self.passed() { "passed" } else { "**broken**" };
        let [acked, failed, unknown] = self.outcomes;
        let mut text = format!(
            "# {scenario}, seed {seed}: {result}\n\n{clients} clients, {:.0} s: {acked} operations succeeded, \
             {failed} failed, \
             {unknown} unknown.\n\n| Invariant | Verdict | Details |\n|---|---|---|\n",
            self.seconds
        );
        for (name, verdict) in &self.verdicts {
            let (label, reason) = match verdict {
                Verdict::Holds(reason) => ("holds", reason),
                Verdict::Broken(reason) => ("**broken**", reason),
                Verdict::Inconclusive(reason) => ("inconclusive", reason),
            };
            let _ = writeln!(text, "| {name} | {label} | {} |", reason.replace('|', "\\|"));
        }
        text.push_str(
            "\n| From | To | Fault | Affected clients | Their stall, p99 | Others, p99 |\n|---|---|---|---|---|---|\n",
        );
        for fault in &self.faults {
            let until = fault.until.map_or("…".into(), |until| format!("{until:.0} s"));
            let FaultSummary { what, from, concerned, stall_seconds, others_before_ms, others_after_ms, .. } = fault;
            let _ = writeln!(
                text,
                "| {from:.0} s | {until} | {what} | {concerned} | {stall_seconds:.1} s | {others_before_ms:.0} → {others_after_ms:.0} ms |"
            );
        }
        text.push_str("\n| Operation | Count | Median | p99 | Longest |\n|---|---|---|---|---|\n");
        for LatencyStats { kind, count, median_ms, p99_ms, longest_ms } in &self.waits {
            let _ = writeln!(text, "| {kind:?} | {count} | {median_ms:.1} ms | {p99_ms:.0} ms | {longest_ms:.0} ms |");
        }
        text.push_str("\n| Longest waits | From | Duration | Connection events |\n|---|---|---|---|\n");
        for SlowOperation { client, kind, from, took, story: events } in &self.longest {
            let _ = writeln!(text, "| client {client}, {kind:?} | {from:.1} s | {took:.1} s | {events} |");
        }
        text.push_str("\n![throughput](timeline.svg)\n");
        text
    }

    fn chart(&self) -> String {
        let panel = |title: &str, colour, value: fn(&TimelineSample) -> f64| Panel {
            title: title.into(),
            lines: vec![Line {
                label: "",
                colour,
                points: (0..).map(f64::from).zip(self.timeline.iter().map(value)).collect(),
            }],
        };
        let panels = [
            panel("operations per second", "#26a", |second| second.operations.into()),
            panel("longest latency, s", "#a50", |second| second.longest_ms / 1e3),
        ];
        let event = |fault: &FaultSummary| Event {
            label: fault.what.clone(),
            from: fault.from,
            until: fault.until.unwrap_or(fault.from + 1.0),
        };
        let Plan { scenario, seed, clients, .. } = &self.plan;
        let events: Vec<Event> = self.faults.iter().map(event).collect();
        timeline::draw(&format!("{scenario}, seed {seed}, {clients} clients"), self.seconds, &events, &panels)
    }

    /// Writes `report.md`, `report.json` and `timeline.svg`.
    ///
    /// # Errors
    /// Fails if the files cannot be written.
    pub fn write(&self, directory: &Path) -> Result<()> {
        fs::create_dir_all(directory).with_context(|| directory.display().to_string())?;
        fs::write(directory.join("report.md"), self.markdown())?;
        fs::write(directory.join("report.json"), serde_json::to_vec_pretty(self)?)?;
        fs::write(directory.join("timeline.svg"), self.chart()).context("writing the timeline chart")
    }
}

fn latency_stats(record: &Record) -> Vec<LatencyStats> {
    let mut latencies: BTreeMap<Kind, Vec<u64>> = BTreeMap::new();
    record.operations.iter().for_each(|op| latencies.entry(op.kind).or_default().push(op.latency_us));
    let summarize = |(kind, mut values): (Kind, Vec<u64>)| {
        values.sort_unstable();
        let percentile = |percent: usize| values[(values.len() - 1) * percent / 100] as f64 / 1e3;
        LatencyStats {
            kind,
            count: values.len(),
            median_ms: percentile(50),
            p99_ms: percentile(99),
            longest_ms: percentile(100),
        }
    };
    latencies.into_iter().map(summarize).collect()
}

fn slowest_operations(record: &Record) -> Vec<SlowOperation> {
    let mut operations: Vec<&Operation> = record.operations.iter().collect();
    operations.sort_by_key(|op| std::cmp::Reverse(op.latency_us));
    let mut longest: Vec<SlowOperation> = Vec::new();
    for op in operations {
        if longest.len() == MAX_SLOW_OPERATIONS {
            break;
        }
        if longest.iter().any(|slow| slow.client == op.client) {
            continue;
        }
        longest.push(SlowOperation::new(record, op));
    }
    longest
}

fn build_timeline(record: &Record, seconds: f64) -> Vec<TimelineSample> {
    let mut timeline = vec![TimelineSample::default(); seconds.ceil() as usize + 1];
    for op in record.operations.iter().filter(|op| op.outcome != Outcome::Unknown) {
        let Some(second) = timeline.get_mut(((op.start_us + op.latency_us) / 1_000_000) as usize) else { continue };
        second.operations += 1;
        second.bytes += u64::from(op.bytes);
        second.longest_ms = second.longest_ms.max(op.latency_us as f64 / 1e3);
    }
    timeline
}
