//! A farm: real jobs, recorded from a kernel client and replayed by hundreds of clients at once.

mod replay;
mod report;

use std::{path::PathBuf, time::Duration};

use anyhow::Result;
use clap::{Args, ValueEnum};
use serde::Serialize;

use self::replay::Crowd;
use super::{
    LINK_RATE,
    jobs::{self, Job},
    recording::Recording,
    route::{Lab, Pass, Route},
};
use crate::{
    process::{peak_resident_bytes, raise_descriptor_limit},
    report::{Machine, progress},
    servers::{CacheSetup, ClusterSetup, Server},
    traffic::Traffic,
};

/// The pause before a warm pass. Under the default policy, every OPEN needs a revalidation again after it.
const PAUSE: Duration = Duration::from_secs(2);
/// The interval between the starts of staggered clients.
const STAGGER: Duration = Duration::from_millis(100);

/// How the clients' jobs begin.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
enum Start {
    /// All run the first job at the same moment
    Together,
    /// All run the first job, 100 ms after each other
    Staggered,
    /// They start at the same moment, and take the jobs in turn
    Mixed,
}

/// The options of `forebay-benches farm`.
#[derive(Debug, Args)]
pub struct Options {
    #[arg(long, value_delimiter = ',', default_value = "numpy,compile,copy")]
    jobs: Vec<Job>,
    #[arg(long, value_delimiter = ',', default_value = "1,100,500", value_parser = clap::value_parser!(u32).range(1..=2000))]
    clients: Vec<u32>,
    /// Numbers of users, among whom the clients are divided.
    #[arg(long, value_delimiter = ',', default_value = "1,100", value_parser = clap::value_parser!(u32).range(1..=2000))]
    users: Vec<u32>,
    #[arg(long, value_delimiter = ',', default_value = "together,staggered,mixed")]
    start: Vec<Start>,
    #[arg(long, value_delimiter = ',', default_value = "direct,node,node-read-mostly,cluster,cluster-read-mostly")]
    through: Vec<Route>,
    /// The round-trip time of the link in milliseconds.
    #[arg(long, default_value_t = 70)]
    delay: u64,
    /// Further options of Forebay's export, such as `policy=read-mostly`.
    #[arg(long)]
    export_options: Option<String>,
    /// The directory of the report.
    #[arg(long, default_value = "bench-results")]
    out: PathBuf,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
struct Scenario {
    route: Route,
    start: Start,
    users: u32,
    clients: u32,
}

/// One pass of one scenario.
#[derive(Clone, Debug, Serialize)]
struct Sample {
    scenario: Scenario,
    pass: Pass,
    /// The time of a client's job.
    median_seconds: f64,
    longest_seconds: f64,
    traffic: Traffic,
    /// The highest of any node, since its start.
    peak_resident_bytes: Option<u64>,
}

/// Measures and reports.
///
/// # Errors
/// A package is missing, a server does not start, or a replayed call has another result than the recorded one.
pub fn run(options: &Options) -> Result<()> {
    anyhow::ensure!(
        !options.through.iter().any(|route| route.is_knfsd()),
        "recordings use NFSv4, and knfsd's clients use NFSv3"
    );
    Machine::check();
    // Each direct client takes three descriptors here.
    raise_descriptor_limit()?;
    let lab = Lab::enter(&jobs::tree()?)?;
    let needed = if options.start.contains(&Start::Mixed) { options.jobs.len() } else { 1 };
    let recordings = options
        .jobs
        .iter()
        .take(needed)
        .map(|job| Recording::of(&lab, *job, jobs::USER))
        .collect::<Result<Vec<_>>>()?;
    lab.link.shape_replies(Duration::from_millis(options.delay), LINK_RATE);
    let mut samples = Vec::new();
    for (&route, &start) in
        options.through.iter().flat_map(|route| options.start.iter().map(move |start| (route, start)))
    {
        for (&users, &clients) in
            options.users.iter().flat_map(|users| options.clients.iter().map(move |clients| (users, clients)))
        {
            // One client is the same whatever the start.
            if users <= clients && (clients > 1 || start == options.start[0]) {
                samples.extend(measure(&lab, &recordings, Scenario { route, start, users, clients }, options)?);
            }
        }
    }
    report::part(&samples, options, recordings[0].job.len())?.publish(&options.out)
}

/// Runs a scenario with an empty cache, and again.
fn measure(lab: &Lab, recordings: &[Recording], scenario: Scenario, options: &Options) -> Result<Vec<Sample>> {
    let Scenario { route, start, users, clients } = scenario;
    let export: Vec<_> = [route.export_options()].into_iter().chain(options.export_options.as_deref()).collect();
    let (source, options) = (lab.link.address, &*export.join(",").leak());
    let nodes = match route {
        Route::Direct => Vec::new(),
        _ if route.is_cluster() => {
            Server::cluster(&ClusterSetup { options, ..ClusterSetup::new(source) }, &[2 << 30; 3])?
        }
        _ => vec![Server::cache(&CacheSetup { source, ram: "2GiB", store: None, options })?],
    };
    let servers: Vec<_> = if nodes.is_empty() { vec![source] } else { nodes.iter().map(|node| node.address).collect() };
    let recordings = if start == Start::Mixed { recordings } else { &recordings[..1] };
    let stagger = if start == Start::Staggered { STAGGER } else { Duration::ZERO };
    let passes: &[Pass] = if nodes.is_empty() { &[Pass::Cold] } else { &[Pass::Cold, Pass::Warm] };
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let (crowd, mut samples) = (Crowd::mount(&servers, recordings, clients, users).await?, Vec::new());
        for &pass in passes {
            let before = lab.link.traffic();
            let mut times = crowd.run(stagger).await?;
            // Prefetching that outlasts the jobs is counted for them.
            tokio::time::sleep(PAUSE).await;
            times.sort();
            let peaks = nodes.iter().map(|node| peak_resident_bytes(node.pid())).collect::<Result<Vec<_>>>()?;
            let sample = Sample {
                scenario,
                pass,
                median_seconds: times[times.len() / 2].as_secs_f64(),
                longest_seconds: times[times.len() - 1].as_secs_f64(),
                traffic: lab.link.traffic().since(before),
                peak_resident_bytes: peaks.into_iter().max(),
            };
            progress(&format!("{scenario:?}, {pass:?}: {:.1} s, {}", sample.median_seconds, sample.traffic));
            samples.push(sample);
        }
        crowd.unmount().await?;
        Ok(samples)
    })
}
