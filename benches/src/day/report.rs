//! The checks, tables and timeline of a day.

use std::path::Path;

use anyhow::Result;
use forebay_chaos::{
    invariants::{self, Verdict},
    lab::cluster::{RAM_BYTES, STORE_BYTES},
    plan::Plan,
    record::Record,
    report::{Report, SlowOperation, TimelineSample},
    timeline::{self, Line, Panel},
};

use super::{
    CHECKERS, CLIENTS, KERNELS, LINK_RATE, NFS3_KERNELS, ROUND_TRIP, USERS,
    counter::Updates,
    fleet::{DAY, WORKING_SET_BYTES},
    models::{self, BLOCK_BYTES, BlockRead, Totals},
    monitor::{Sample, Usage},
    page,
};
use crate::report::{Part, Table, Target, amount, bytes, rate, time};

const MEMORY_LIMIT: u64 = RAM_BYTES + (512 << 20);
/// Stalls count for an event until this long after its end.
const AFTERMATH_US: u64 = 30_000_000;
/// The most by which a resource may grow in the second half of a long run.
const GROWTH_FACTOR: f64 = 1.1;
/// The samples over which the timeline averages rates.
const SMOOTHING: usize = 3;

type Resource = (&'static str, fn(&Usage) -> f64, fn(f64) -> String);
const RESOURCES: [Resource; 4] = [
    ("resident memory", |usage| usage.resident_bytes, bytes),
    ("descriptors", |usage| usage.descriptors, amount),
    ("tasks", |usage| usage.tasks, amount),
    ("data directory", |usage| usage.data_directory_bytes, bytes),
];

/// All that a day has recorded.
#[derive(Debug)]
pub(super) struct Run {
    pub(super) plan: Plan,
    pub(super) seconds: f64,
    pub(super) record: Record,
    pub(super) samples: Vec<Sample>,
    pub(super) events: Vec<&'static str>,
    pub(super) reads: Vec<BlockRead>,
    pub(super) updates: Updates,
    /// Errors under locks that the cut link has revoked. They are not in the record.
    pub(super) revocations: usize,
}

impl Run {
    /// Prints and saves the report, and returns whether all checks have passed. `failure` has ended the day early.
    pub(super) fn publish(&self, failure: Option<&anyhow::Error>, out: &Path) -> Result<bool> {
        let totals = models::simulate(&self.reads, self.samples.iter().map(|sample| &sample.placement));
        let report = Report::new(&self.plan, self.seconds, &self.record, Vec::new());
        let is_short = self.plan.seconds < DAY.as_secs() || failure.is_some();
        let mut part = Part::new("farm-day", &format!("A day on a farm, seed {}", self.plan.seed), is_short);
        let outcome = failure.map_or("none was needed".into(), |error| error.to_string().lines().take(1).collect());
        part.targets.push(Target::new("no operator action", outcome, failure.is_none()));
        self.add_invariants(&mut part);
        self.add_resources(&mut part);
        self.add_outcome(&mut part);
        self.add_traffic(&mut part, &totals);
        self.add_stalls(&mut part);
        add_waits(&mut part, &report);
        part.how = method();
        let figures = |(sample, totals): (&Sample, &Totals)| {
            let (second, usage) = (sample.placement.until_us / 1_000_000, &sample.usage);
            serde_json::json!({"second": second, "cluster": sample.source_bytes, "simulated": totals, "nodes": usage})
        };
        part.figures = self.samples.iter().zip(&totals).map(figures).collect();
        part.publish(out)?;
        let timeline = self.timeline(&totals, &report.timeline);
        std::fs::write(out.join(page::FILE), page::html(&part, &timeline))?;
        std::fs::write(out.join("farm-day.svg"), timeline)?;
        Ok(part.targets.iter().all(|target| target.reached == Some(true)))
    }

    fn add_invariants(&self, part: &mut Part) {
        for (name, verdict) in invariants::of_correctness(&self.record, false) {
            let has_held = matches!(verdict, Verdict::Holds(_));
            let (Verdict::Holds(reason) | Verdict::Broken(reason) | Verdict::Inconclusive(reason)) = verdict;
            part.targets.push(Target::new(name, reason, has_held));
        }
        let Updates { by_farm, by_workstation, lost } = self.updates;
        let measured = format!("{lost} lost, of {by_farm} by the farm and {by_workstation} by the workstation");
        part.targets.push(Target::new("no lost update", measured, lost == 0 && by_farm > 0 && by_workstation > 0));
        let errors = format!("{} errors under revoked locks", self.revocations);
        part.targets.push(Target::new("the cut link revokes locks", errors, self.revocations > 0));
        let panics = self.highest(|usage| usage.panics);
        part.targets.push(Target::new("no panic", format!("{panics} at most on a node"), panics == 0.0));
    }

    fn add_outcome(&self, part: &mut Part) {
        let (record, failed) = (&self.record, part.targets.iter().filter(|check| check.reached != Some(true)));
        let (columns, counts): (Vec<_>, Vec<_>) = [
            ("errors under revoked locks", self.revocations),
            ("other errors", record.errors.len()),
            ("wrong or stale reads", record.wrong_blocks.len()),
            ("lost updates", self.updates.lost),
            ("failed checks", failed.count()),
        ]
        .into_iter()
        .unzip();
        let mut table = Table::new("Outcome", &[&["calls"], &columns[..], &["peak memory of a node"]].concat());
        let memory = bytes(self.highest(|usage| usage.peak_resident_bytes));
        let calls = amount(record.operations.len() as f64);
        table.row([calls].into_iter().chain(counts.iter().map(usize::to_string)).chain([memory]));
        part.tables.push(table);
    }

    fn add_traffic(&self, part: &mut Part, history: &[Totals]) {
        let cluster = self.samples.last().map_or(0.0, |sample| sample.source_bytes);
        let totals = history.last().copied().unwrap_or_default();
        let mut table = Table::new("File data from the source", &["cache", "bytes", "mean rate", "Forebay needs"]);
        for (name, total) in [
            ("Forebay", cluster),
            ("none", totals.no_cache as f64),
            ("an independent cache on each node, simulated", totals.independent as f64),
            ("one cache of the fleet's size that never fails, simulated", totals.ideal as f64),
            ("one cache of unlimited size, simulated", totals.unlimited as f64),
        ] {
            table.row([name.into(), bytes(total), rate(total / self.seconds), format!("{:.2} times", cluster / total)]);
        }
        part.tables.push(table);
    }

    fn add_stalls(&self, part: &mut Part) {
        let faults = &self.record.faults;
        // The longest wait of each event with its call, and then that of the rest of the day.
        let mut longest = vec![(0, String::new()); faults.len() + 1];
        for op in &self.record.operations {
            let end_us = op.start_us + op.latency_us;
            let latest = faults.iter().rposition(|fault| fault.from_us <= end_us);
            let is_near =
                |event: &usize| faults[*event].until_us.is_none_or(|until| op.start_us <= until + AFTERMATH_US);
            let longest = &mut longest[latest.filter(is_near).unwrap_or(faults.len())];
            if op.latency_us > longest.0 {
                let SlowOperation { client, kind, from, story, .. } = SlowOperation::new(&self.record, op);
                let call = format!("client {client}, {kind:?} at {from:.1} s").to_lowercase();
                *longest = (op.latency_us, if story.is_empty() { call } else { format!("{call} ({story})") });
            }
        }
        let mut events = Table::new("Events", &["event", "start", "duration", "longest wait"]);
        let mut calls = Table::new("Longest call of each event", &["event", "call"]);
        let duration = |us: u64| time(us as f64 / 1e6);
        let (usual, usual_call) = longest.pop().unwrap_or_default();
        for ((fault, label), (longest, call)) in faults.iter().zip(&self.events).zip(longest) {
            let (second, length) = (fault.from_us / 1_000_000, fault.until_us.map_or(0, |until| until - fault.from_us));
            events.row([
                (*label).into(),
                format!("{}:{:02}", second / 60, second % 60),
                duration(length),
                duration(longest),
            ]);
            calls.row([fault.what.clone(), call]);
        }
        events.row(["at other times".into(), String::new(), String::new(), duration(usual)]);
        calls.row(["at other times".into(), usual_call]);
        part.tables.extend([events, calls]);
    }

    fn add_resources(&self, part: &mut Part) {
        let (peak, limit) = (self.highest(|usage| usage.peak_resident_bytes), MEMORY_LIMIT as f64);
        part.targets.push(Target::new(&format!("resident memory below {}", bytes(limit)), bytes(peak), peak < limit));
        if self.plan.seconds < 4 * DAY.as_secs() {
            return;
        }
        // Peaks are compared, because compaction and the clients' jobs make all of these fluctuate.
        let quarters: Vec<&[Sample]> = self.samples.chunks(self.samples.len().div_ceil(4).max(1)).collect();
        let [_, before, _, after] = quarters[..] else { return };
        for (name, value, text) in RESOURCES {
            let [before, after] = [before, after].map(|samples| highest(samples, value));
            let what = format!("{name}: the last quarter's peak is at most {GROWTH_FACTOR} times the second's");
            let measured = format!("{} after {}", text(after), text(before));
            part.targets.push(Target::new(&what, measured, after <= before * GROWTH_FACTOR));
        }
    }

    fn highest(&self, value: fn(&Usage) -> f64) -> f64 {
        highest(&self.samples, value)
    }

    fn timeline(&self, totals: &[Totals], clients: &[TimelineSample]) -> String {
        let second = |sample: &Sample| sample.placement.until_us as f64 / 1e6;
        let level = |label, colour, value: &dyn Fn(&Sample) -> f64| Line {
            label,
            colour,
            points: self.samples.iter().map(|sample| (second(sample), value(sample))).collect(),
        };
        let megabytes = |label, colour, total: &dyn Fn(usize) -> f64| {
            let point = |last: usize| {
                let first = last.saturating_sub(SMOOTHING);
                let (from, until) = (second(&self.samples[first]), second(&self.samples[last]));
                ((from + until) / 2.0, (total(last) - total(first)).max(0.0) / (until - from) / 1e6)
            };
            Line { label, colour, points: (1..self.samples.len()).map(point).collect() }
        };
        let waits = (0..).map(f64::from).zip(clients.iter().map(|second| second.longest_ms / 1e3)).collect();
        let panel = |title: &str, lines| Panel { title: title.into(), lines };
        let memory =
            |sample: &Sample| highest(std::slice::from_ref(sample), |usage| usage.resident_bytes) / f64::from(1 << 20);
        let panels = [
            panel("Nodes", vec![level("", "#333", &|sample| sample.placement.nodes.len() as f64)]),
            panel(
                "Read by clients, which the source would send without a cache, MB/s",
                vec![megabytes("", "#333", &|at| totals[at].no_cache as f64)],
            ),
            panel(
                "Sent by the source, MB/s",
                vec![
                    megabytes("independent caches, simulated", "#c25500", &|at| totals[at].independent as f64),
                    megabytes("one cache, simulated", "#7b848e", &|at| totals[at].ideal as f64),
                    megabytes("Forebay", "#004e8c", &|at| self.samples[at].source_bytes),
                ],
            ),
            panel("Longest wait of any client, s", vec![Line { label: "", colour: "#004e8c", points: waits }]),
            panel("Resident memory of the largest node, MiB", vec![level("", "#004e8c", &memory)]),
        ];
        let band = |(fault, label): (&forebay_chaos::record::Fault, &&str)| timeline::Event {
            label: (*label).into(),
            from: fault.from_us as f64 / 1e6,
            until: fault.until_us.map_or(self.seconds, |until| until as f64 / 1e6),
        };
        let events: Vec<_> = self.record.faults.iter().zip(&self.events).map(band).collect();
        timeline::draw(&format!("{CLIENTS} clients, a full cache and a changing fleet"), self.seconds, &events, &panels)
    }
}

fn highest(samples: &[Sample], value: fn(&Usage) -> f64) -> f64 {
    samples.iter().flat_map(|sample| sample.usage.values()).map(value).fold(0.0, f64::max)
}

fn add_waits(part: &mut Part, report: &Report) {
    let mut table = Table::new("Calls", &["kind", "count", "median", "99th percentile", "longest"]);
    for waits in &report.waits {
        let times = [waits.median_ms, waits.p99_ms, waits.longest_ms].map(|ms| time(ms / 1e3));
        table.row([format!("{:?}", waits.kind).to_lowercase(), amount(waits.count as f64)].into_iter().chain(times));
    }
    part.tables.push(table);
    let mut table = Table::new("Longest waits", &["call", "start, s", "duration", "connection events"]);
    for slow in &report.longest {
        let call = format!("client {}, {:?}", slow.client, slow.kind).to_lowercase();
        table.row([call, format!("{:.1}", slow.from), time(slow.took), slow.story.clone()]);
    }
    part.tables.push(table);
}

fn method() -> Vec<String> {
    vec![
        format!(
            "{CLIENTS} user-space clients of {USERS} users are a netgroup, and mount through a load balancer. They replay \
             a kernel client's import of numpy after each release, under `policy=one-second`. Under the default policy they read textures by Zipf's law, write and read frames, read \
             shuffled epochs of small files, and read small parts of numbered files. They verify every byte and its version. Textures and small files have {}, twice the \
             stores of the mean fleet. Each node has a store of {} and {} of RAM cache. The source is {} away, behind a link of {}.",
            bytes(WORKING_SET_BYTES as f64),
            bytes(STORE_BYTES as f64),
            bytes(RAM_BYTES as f64),
            time(ROUND_TRIP.as_secs_f64()),
            rate(LINK_RATE as f64),
        ),
        "A workstation mounts the source itself. It overwrites a file that all clients read, and increments a counter under a \
         lock, as some clients do."
            .into(),
        format!(
            "{KERNELS} Linux clients, {NFS3_KERNELS} of them with NFSv3, and {CHECKERS} more user-space clients write, lock, and run \
             SQLite and git in a third export behind the same link. Their waits and errors count, and their bytes do not."
        ),
        format!(
            "The simulated caches use S3-FIFO, get the reads that the clients made, fetch blocks of {}, and never prefetch. They \
             use every byte of the stores, and no RAM. The independent caches serve the clients that the balancer gave their nodes.",
            bytes(BLOCK_BYTES as f64),
        ),
    ]
}
