//! The tables, targets and chart for the job results.

use anyhow::Result;

use super::{
    ATTRIBUTE_TIMEOUT, LINK_RATE, Options, Sample,
    jobs::Job,
    route::{KNFSD_OPTIONS, Pass, Route},
};
use crate::report::{Bar, Bars, Chart, Panel, Part, Table, Target, rate};

/// Three nodes may wait this much longer than one.
const CLUSTER_ALLOWANCE: f64 = 1.25;

struct Samples<'a>(&'a [Sample]);

impl Samples<'_> {
    fn get(&self, route: Route, pass: Pass, job: Job, delay_ms: u64) -> Option<&Sample> {
        self.0
            .iter()
            .find(|sample| (sample.route, sample.pass, sample.job, sample.delay_ms) == (route, pass, job, delay_ms))
    }

    /// The job's time over the link minus its time at 0 ms, in round trips.
    fn waited(&self, route: Route, pass: Pass, job: Job, delay_ms: u64) -> Option<f64> {
        let seconds = self.get(route, pass, job, delay_ms)?.seconds - self.get(route, pass, job, 0)?.seconds;
        Some(seconds.max(0.0) * 1e3 / delay_ms as f64)
    }

    /// The target for a Forebay route, in round trips. The default policy is allowed one more for each missing name,
    /// which it looks up at the source.
    fn limit(&self, route: Route, pass: Pass, job: Job, delay_ms: u64) -> Option<f64> {
        let share = match pass {
            Pass::Cold => self.waited(Route::Knfsd, Pass::Cold, job, delay_ms)? / 5.0,
            Pass::Warm if route.is_read_mostly() => self.waited(Route::Direct, Pass::Cold, job, delay_ms)? / 20.0,
            Pass::Warm | Pass::OtherUser => self.waited(Route::Direct, Pass::Cold, job, delay_ms)? / 10.0,
        };
        let asks_for_missing = matches!(route, Route::Node | Route::Cluster);
        let missing = if asks_for_missing { self.get(route, pass, job, delay_ms)?.traffic.missing } else { 0 };
        Some((share + missing as f64) * if route.is_cluster() { CLUSTER_ALLOWANCE } else { 1.0 })
    }
}

fn label(route: Route, pass: Pass) -> String {
    let pass = match pass {
        _ if route == Route::Direct => "",
        Pass::Cold => ", cold",
        Pass::Warm => ", warm",
        Pass::OtherUser => ", other uid",
    };
    format!("{}{pass}", route.label().0)
}

pub(super) fn part(all: &[Sample], options: &Options) -> Result<Part> {
    let (mut part, samples) = (Part::new("distance", "Real jobs behind a distant source", false), Samples(all));
    let rows = || options.through.iter().flat_map(|route| route.passes(options).iter().map(|pass| (*route, *pass)));
    let columns: Vec<_> = ["through"].into_iter().chain(options.jobs.iter().map(|job| job.title())).collect();
    let table = |title: String, cell: &dyn Fn(Route, Pass, Job) -> Option<String>| {
        let mut table = Table::new(&title, &columns);
        for (route, pass) in rows() {
            let cells = options.jobs.iter().map(|job| cell(route, pass, *job).unwrap_or_default());
            table.row([label(route, pass)].into_iter().chain(cells));
        }
        table
    };
    part.tables.push(table("Seconds at 0 ms".into(), &|route, pass, job| {
        Some(format!("{:.1}", samples.get(route, pass, job, 0)?.seconds))
    }));
    for &delay in &options.delays {
        part.tables.push(table(format!("Round trips waited at {delay} ms"), &|route, pass, job| {
            Some(format!("{:.0}", samples.waited(route, pass, job, delay)?))
        }));
        part.tables.push(table(
            format!("Round trips on the link at {delay} ms, guesses included"),
            &|route, pass, job| {
                Some(format!(
                    "{:.0}",
                    samples.get(route, pass, job, delay)?.traffic.waited.as_secs_f64() * 1e3 / delay as f64
                ))
            },
        ));
        part.tables.push(table(
            format!("At the source, at {delay} ms: calls / operations / MB"),
            &|route, pass, job| {
                let traffic = samples.get(route, pass, job, delay)?.traffic;
                Some(format!("{} / {} / {:.1}", traffic.calls, traffic.operations, traffic.bytes as f64 / 1e6))
            },
        ));
    }
    if let Some(&delay) = options.delays.iter().max() {
        let jobs = || options.jobs.iter().copied().filter(|job| *job != Job::Render);
        for (route, pass) in rows().filter(|(route, _)| route.is_forebay()) {
            let worst = |ratio: &dyn Fn(Job) -> Option<f64>| {
                jobs().filter_map(|job| Some((ratio(job)?, job))).max_by(|a, b| a.0.total_cmp(&b.0))
            };
            let wait =
                worst(&|job| Some(samples.waited(route, pass, job, delay)? / samples.limit(route, pass, job, delay)?));
            let load = worst(&|job| {
                let cached = samples.get(route, pass, job, delay)?.traffic;
                let direct = samples.get(Route::Direct, Pass::Cold, job, delay)?.traffic;
                Some(
                    (cached.calls as f64 / direct.calls as f64)
                        .max(cached.operations as f64 / (2 * direct.operations) as f64),
                )
            });
            for (name, worst) in [("waiting", wait), ("calls and operations at the source", load)] {
                part.targets.extend(worst.map(|(ratio, job)| {
                    let measured = format!("at most {ratio:.2} of the limit: {}", job.title());
                    Target::new(&format!("{}: {name}", label(route, pass)), measured, ratio <= 1.0)
                }));
            }
        }
        part.charts.push(chart(&samples, options, delay));
    }
    part.how.push(format!(
        "A user-mode Linux 6.1 client runs each job on a new mount. The source is NFS-Ganesha behind a link of {}. \
         Waiting is a job's time behind the link less its time at 0 ms. Forebay has `actimeo={}s`, and warm passes begin \
         after that has expired. knfsd is Linux's re-export with FS-Cache over NFSv3, which mounts the source with \
         `{KNFSD_OPTIONS}`; those timeouts have not expired in the warm passes. With another `actimeo` it has neither \
         `nocto` nor `async`. Each figure is of one run.",
        rate(LINK_RATE as f64),
        ATTRIBUTE_TIMEOUT.as_secs(),
    ));
    part.figures = serde_json::to_value(all)?;
    Ok(part)
}

fn chart(samples: &Samples<'_>, options: &Options, delay: u64) -> Chart {
    let panel = |job: &Job| {
        let rows =
            options.through.iter().flat_map(|route| route.passes(options).iter().take(2).map(|pass| (*route, *pass)));
        let bar = |(route, pass): (Route, Pass)| {
            let value = samples.waited(route, pass, *job, delay);
            let text = value.map(|waited| format!("{waited:.0}")).unwrap_or_default();
            Bar { label: label(route, pass), hue: route.label().1, value, text }
        };
        Panel::Bars(Bars { title: job.title().into(), bars: rows.map(bar).collect() })
    };
    let title = format!("Round trips that a job waits for, {delay} ms from its source; shorter is faster");
    Chart { name: "distance".into(), title, columns: 2, panels: options.jobs.iter().map(panel).collect() }
}
