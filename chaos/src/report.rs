//! The report of a run: Markdown for reading, JSON for tools and replay, and an SVG timeline.

pub mod timeline;

use std::{collections::BTreeMap, fmt::Write as _, fs, path::Path};

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};

use crate::{
    invariants::{Verdict, bounded_stalls::cost},
    plan::Plan,
    record::{Kind, Operation, Outcome, Record},
};

/// Client activity in one second of a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Second {
    /// Operations that completed in this second.
    pub operations: u32,
    /// File data that they transferred.
    pub bytes: u64,
    /// Their maximum latency.
    pub longest_ms: f64,
}

/// A fault and its latency impact.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Told {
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
pub struct Waits {
    pub kind: Kind,
    pub count: usize,
    pub median_ms: f64,
    pub p99_ms: f64,
    pub longest_ms: f64,
}

/// One of the slowest operations, with the connection events during it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LongWait {
    pub client: u16,
    pub kind: Kind,
    /// Seconds since the run began.
    pub from: f64,
    /// In seconds.
    pub took: f64,
    /// The connection events and their times.
    pub story: String,
}

/// Number of slowest operations reported, at most one per client.
const LONGEST: usize = 8;

/// A run's result.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Report {
    pub plan: Plan,
    /// Duration of the run.
    pub seconds: f64,
    /// Numbers of acknowledged, failed and unanswered operations.
    pub outcomes: [usize; 3],
    /// Latency statistics for the whole run.
    pub waits: Vec<Waits>,
    pub longest: Vec<LongWait>,
    /// The name and verdict of each invariant.
    pub verdicts: Vec<(String, Verdict)>,
    pub faults: Vec<Told>,
    pub timeline: Vec<Second>,
}

impl Report {
    /// Summarizes a record.
    pub fn new(plan: &Plan, seconds: f64, record: &Record, verdicts: Vec<(&'static str, Verdict)>) -> Self {
        let count = |outcome| record.operations.iter().filter(|one| one.outcome == outcome).count();
        let tell = |number: usize| {
            let (fault, cost) = (&record.faults[number], cost(record, number));
            Told {
                what: fault.what.clone(),
                from: fault.from_us as f64 / 1e6,
                until: fault.until_us.map(|until| until as f64 / 1e6),
                concerned: cost.concerned,
                stall_seconds: cost.stall_us as f64 / 1e6,
                others_before_ms: cost.others_us.0 as f64 / 1e3,
                others_after_ms: cost.others_us.1 as f64 / 1e3,
            }
        };
        Self {
            plan: plan.clone(),
            seconds,
            outcomes: [count(Outcome::Acked), count(Outcome::Failed), count(Outcome::Unknown)],
            waits: waits_of(record),
            longest: longest_of(record),
            verdicts: verdicts.into_iter().map(|(name, verdict)| (name.to_owned(), verdict)).collect(),
            faults: (0..record.faults.len()).map(tell).collect(),
            timeline: seconds_of(record, seconds),
        }
    }

    /// Whether no invariant was violated.
    pub fn is_green(&self) -> bool {
        !self.verdicts.iter().any(|(_, verdict)| verdict.is_broken())
    }

    /// Formats the report as Markdown.
    pub fn markdown(&self) -> String {
        let Plan { scenario, seed, clients, .. } = &self.plan;
        let result = if self.is_green() { "all held" } else { "**broken**" };
        let [acked, failed, unknown] = self.outcomes;
        let mut text = format!(
            "# {scenario}, seed {seed}: {result}\n\n{clients} clients, {:.0} s: {acked} operations answered, {failed} failed, \
             {unknown} unknown.\n\n| Property | | |\n|---|---|---|\n",
            self.seconds
        );
        for (name, verdict) in &self.verdicts {
            let (word, because) = match verdict {
                Verdict::Holds(because) => ("holds", because),
                Verdict::Broken(because) => ("**broken**", because),
                Verdict::NotJudged(because) => ("not judged", because),
            };
            let _ = writeln!(text, "| {name} | {word} | {} |", because.replace('|', "\\|"));
        }
        text.push_str(
            "\n| From | To | What | Clients there | Their stall, p99 | Others, p99 |\n|---|---|---|---|---|---|\n",
        );
        for fault in &self.faults {
            let until = fault.until.map_or("…".into(), |until| format!("{until:.0} s"));
            let Told { what, from, concerned, stall_seconds, others_before_ms, others_after_ms, .. } = fault;
            let _ = writeln!(
                text,
                "| {from:.0} s | {until} | {what} | {concerned} | {stall_seconds:.1} s | {others_before_ms:.0} → {others_after_ms:.0} ms |"
            );
        }
        text.push_str("\n| Operation | Count | Median | p99 | Longest |\n|---|---|---|---|---|\n");
        for Waits { kind, count, median_ms, p99_ms, longest_ms } in &self.waits {
            let _ = writeln!(text, "| {kind:?} | {count} | {median_ms:.1} ms | {p99_ms:.0} ms | {longest_ms:.0} ms |");
        }
        text.push_str("\n| Longest waits | From | Took | The connection meanwhile |\n|---|---|---|---|\n");
        for LongWait { client, kind, from, took, story } in &self.longest {
            let _ = writeln!(text, "| client {client}, {kind:?} | {from:.1} s | {took:.1} s | {story} |");
        }
        text.push_str("\n![throughput](timeline.svg)\n");
        text
    }

    /// Writes `report.md`, `report.json` and `timeline.svg`.
    ///
    /// # Errors
    /// Fails if the files cannot be written.
    pub fn write(&self, directory: &Path) -> Result<()> {
        fs::create_dir_all(directory).with_context(|| directory.display().to_string())?;
        fs::write(directory.join("report.md"), self.markdown())?;
        fs::write(directory.join("report.json"), serde_json::to_vec_pretty(self)?)?;
        fs::write(directory.join("timeline.svg"), timeline::draw(self)).context("the picture")
    }
}

fn waits_of(record: &Record) -> Vec<Waits> {
    let mut waits: BTreeMap<Kind, Vec<u64>> = BTreeMap::new();
    record.operations.iter().for_each(|one| waits.entry(one.kind).or_default().push(one.took_us));
    let tell = |(kind, mut took): (Kind, Vec<u64>)| {
        took.sort_unstable();
        let at = |part: usize| took[(took.len() - 1) * part / 100] as f64 / 1e3;
        Waits { kind, count: took.len(), median_ms: at(50), p99_ms: at(99), longest_ms: at(100) }
    };
    waits.into_iter().map(tell).collect()
}

fn longest_of(record: &Record) -> Vec<LongWait> {
    let mut operations: Vec<&Operation> = record.operations.iter().collect();
    operations.sort_by_key(|one| std::cmp::Reverse(one.took_us));
    let mut longest: Vec<LongWait> = Vec::new();
    for one in operations {
        if longest.len() == LONGEST {
            break;
        }
        if longest.iter().any(|told| told.client == one.client) {
            continue;
        }
        let during = one.begun_us.saturating_sub(10_000)..=one.begun_us + one.took_us;
        let own = record.lines.iter().filter(|(at, client, _)| *client == one.client && during.contains(at));
        let story: Vec<String> = own.map(|(at, _, line)| format!("{line:?} at {:.1}", *at as f64 / 1e6)).collect();
        let (from, took) = (one.begun_us as f64 / 1e6, one.took_us as f64 / 1e6);
        longest.push(LongWait { client: one.client, kind: one.kind, from, took, story: story.join(", ") });
    }
    longest
}

fn seconds_of(record: &Record, seconds: f64) -> Vec<Second> {
    let mut timeline = vec![Second::default(); seconds.ceil() as usize + 1];
    for one in record.operations.iter().filter(|one| one.outcome != Outcome::Unknown) {
        let Some(second) = timeline.get_mut(((one.begun_us + one.took_us) / 1_000_000) as usize) else { continue };
        second.operations += 1;
        second.bytes += u64::from(one.bytes);
        second.longest_ms = second.longest_ms.max(one.took_us as f64 / 1e3);
    }
    timeline
}
