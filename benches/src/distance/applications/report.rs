//! The tables and the chart of the applications.

use anyhow::Result;

use super::{Application, Distance, Options, Sample, passes};
use crate::{
    distance::{
        jobs::{Outcome, Program},
        route::{KNFSD_OPTIONS, Pass, Route},
    },
    report::{Bar, Bars, Chart, Panel, Part, Table, rate},
};

pub(super) fn part(samples: &[Sample], options: &Options) -> Result<Part> {
    let mut part = Part::new("applications", "Programs that read parts of files", false);
    let find = |key: (Distance, (Route, u8), Pass, Application)| {
        samples.iter().find(|it| (it.distance, it.mount, it.pass, it.job) == key).map(|it| &it.outcome)
    };
    let label = |(route, version): (Route, u8)| format!("{}, v{version}", route.label().0);
    for &distance in &options.links {
        let link = format!("{} ms and {}", distance.link().0.as_millis(), rate(distance.link().1 as f64));
        for pass in [Pass::Cold, Pass::Warm] {
            let mounts: Vec<_> = options.mounts().filter(|(route, _)| passes(*route).contains(&pass)).collect();
            let labels: Vec<_> = mounts.iter().copied().map(label).collect();
            let columns: Vec<_> = ["job"].into_iter().chain(labels.iter().map(String::as_str)).collect();
            let mut table = Table::new(&format!("{pass:?}, {link}: seconds / source calls / source MB"), &columns);
            for &job in options.jobs() {
                let cell = |mount: &(Route, u8)| find((distance, *mount, pass, job)).map(cell).unwrap_or_default();
                table.row([job.name()].into_iter().chain(mounts.iter().map(cell)));
            }
            part.tables.push(table);
        }
        let panel = |job: &Application| {
            let bar = |mount: (Route, u8)| {
                let outcome = find((distance, mount, Pass::Cold, *job));
                let text =
                    outcome.map(|it| format!("{:.1} s, {:.0} MB", it.seconds, megabytes(it))).unwrap_or_default();
                Bar { label: label(mount), hue: mount.0.label().1, value: outcome.map(|it| it.seconds), text }
            };
            Panel::Bars(Bars { title: job.name(), bars: options.mounts().map(bar).collect() })
        };
        part.charts.push(Chart {
            name: format!("applications-{distance:?}").to_lowercase(),
            title: format!("Cold jobs behind a link of {link}: seconds, with the source's bytes; shorter is faster"),
            columns: 2,
            panels: options.jobs().iter().map(panel).collect(),
        });
    }
    part.how.push(format!(
        "A user-mode Linux 6.1 client runs each job once, through a new cache. The warm run is another client's, and \
         with three nodes at another node. All runs of a job had the same output. The source is NFS-Ganesha. Forebay \
         has its default settings and an NVMe store. knfsd is Linux's re-export with FS-Cache, which mounts the source \
         with `{KNFSD_OPTIONS}`."
    ));
    part.figures = serde_json::to_value(samples)?;
    Ok(part)
}

fn megabytes(outcome: &Outcome) -> f64 {
    outcome.traffic.bytes as f64 / 1e6
}

fn cell(outcome: &Outcome) -> String {
    format!("{:.1} / {} / {:.0}", outcome.seconds, outcome.traffic.calls, megabytes(outcome))
}
