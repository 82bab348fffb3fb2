//! The table, targets and chart for a farm.

use anyhow::Result;

use super::{Options, PAUSE, Sample, Scenario, Start};
use crate::{
    distance::{
        LINK_RATE,
        route::{Pass, Route},
    },
    report::{Bar, Bars, Chart, Panel, Part, Table, Target, amount, bytes, rate, time},
};

/// The most calls and bytes that a crowd of one user may cause under `read-mostly`, relative to one client.
const CALLS_MAX: f64 = 3.0;
const BYTES_MAX: f64 = 1.1;

fn label(sample: &Sample) -> String {
    let pass = match sample.pass {
        _ if sample.scenario.route == Route::Direct => "",
        Pass::Cold => ", cold",
        Pass::Warm | Pass::OtherUser => ", warm",
    };
    format!("{}{pass}", sample.scenario.route.label().0)
}

pub(super) fn part(samples: &[Sample], options: &Options, calls: usize) -> Result<Part> {
    let mut part = Part::new("farm", "Many clients that run the same jobs", false);
    let columns = [
        "through",
        "start",
        "clients",
        "users",
        "source calls",
        "source bytes",
        "median job",
        "longest job",
        "peak RSS",
    ];
    let mut table = Table::new(&format!("{} ms from the source", options.delay), &columns);
    for sample in samples {
        let Scenario { start, clients, users, .. } = sample.scenario;
        table.row([
            label(sample),
            format!("{start:?}").to_lowercase(),
            clients.to_string(),
            users.to_string(),
            sample.traffic.calls.to_string(),
            bytes(sample.traffic.bytes as f64),
            time(sample.median_seconds),
            time(sample.longest_seconds),
            sample.peak_resident_bytes.map(|peak| bytes(peak as f64)).unwrap_or_default(),
        ]);
    }
    part.tables.push(table);
    let most = options.clients.iter().copied().max().unwrap_or(1);
    let crowds = || {
        let is_crowd = move |it: Scenario| (it.start, it.users, it.clients) == (Start::Together, 1, most);
        samples.iter().filter(move |sample| is_crowd(sample.scenario))
    };
    for crowd in crowds().filter(|crowd| crowd.pass == Pass::Cold && crowd.scenario.route.is_read_mostly() && most > 1)
    {
        let is_alone =
            |it: &&Sample| (it.scenario.route, it.scenario.clients, it.pass) == (crowd.scenario.route, 1, Pass::Cold);
        let Some(alone) = samples.iter().find(is_alone) else { continue };
        let (crowded, alone) = (crowd.traffic, alone.traffic);
        for (what, crowded, alone, max) in
            [("calls", crowded.calls, alone.calls, CALLS_MAX), ("bytes", crowded.bytes, alone.bytes, BYTES_MAX)]
        {
            let what = format!("{}: {most} clients cause at most {max} times the {what} of one", label(crowd));
            let ratio = crowded as f64 / alone as f64;
            part.targets.push(Target::new(&what, format!("{ratio:.2} times"), ratio <= max));
        }
    }
    let panel = |title: &str, value: fn(&Sample) -> f64, text: fn(f64) -> String| {
        let bar = |sample: &Sample| Bar {
            label: label(sample),
            hue: sample.scenario.route.label().1,
            value: Some(value(sample)),
            text: text(value(sample)),
        };
        Panel::Bars(Bars { title: title.into(), bars: crowds().map(bar).collect() })
    };
    if crowds().next().is_some() {
        let panels = vec![
            panel("calls at the source", |sample| sample.traffic.calls as f64, amount),
            panel("bytes from the source", |sample| sample.traffic.bytes as f64, bytes),
            panel("median time of a job", |sample| sample.median_seconds, time),
            panel("peak memory of a node", |sample| sample.peak_resident_bytes.unwrap_or(0) as f64, bytes),
        ];
        let title =
            format!("{most} clients start a job together, {} ms from the source; shorter is better", options.delay);
        part.charts.push(Chart { name: "farm".into(), title, columns: 2, panels });
    }
    part.how.push(format!(
        "A user-mode Linux 6.1 client runs each job once, and its calls are recorded. The first job, {}, has {calls} calls. \
         Each client replays a job one call at a time, without pauses or delegations. The source is NFS-Ganesha behind a link \
         of {}. Nodes have default settings and 2 GiB of RAM cache. A warm pass begins {} s after the cold one. Mounts are not \
         counted, and each figure is of one run.",
        options.jobs[0].title(),
        rate(LINK_RATE as f64),
        PAUSE.as_secs(),
    ));
    part.figures = serde_json::to_value(samples)?;
    Ok(part)
}
