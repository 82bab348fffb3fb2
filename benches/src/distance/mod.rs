//! Real jobs behind a distant source: no cache, Linux's re-export with FS-Cache (knfsd), one node and three nodes.

pub mod applications;
mod bulk;
pub mod farm;
mod jobs;
mod names;
mod profile;
pub mod recording;
mod report;
pub mod round_trips;
mod route;

use std::{path::PathBuf, time::Duration};

use anyhow::Result;
use clap::{Args, ValueEnum};
use serde::Serialize;

use self::{
    jobs::{Job, Outcome},
    profile::Profile,
    route::{Lab, Pass, Route, Setup},
};
use crate::report::{Machine, Part, progress};

/// Bytes per second of the link to the source.
const LINK_RATE: u64 = 125_000_000;
/// The size of each store with `--full`.
const FULL_STORE_BYTES: u64 = 2 << 30;
/// `actimeo=` of Forebay's export. Warm passes begin after it has expired.
const ATTRIBUTE_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Section {
    /// Programs on a kernel client
    Jobs,
    /// One cold sequential reader
    Stream,
    /// A hundred clients that create files in one directory
    Creates,
    /// Lookups in a directory of a million names
    Names,
}

/// The options of `forebay-benches distance`.
#[derive(Debug, Args)]
pub struct Options {
    #[arg(long, value_delimiter = ',', default_value = "jobs,stream,creates,names")]
    only: Vec<Section>,
    #[arg(long, value_delimiter = ',', default_value = "import,compile,status,walk,copy,render")]
    jobs: Vec<Job>,
    #[arg(
        long,
        value_delimiter = ',',
        default_value = "direct,knfsd,node,node-one-second,node-read-mostly,cluster,cluster-one-second,cluster-read-mostly"
    )]
    through: Vec<Route>,
    /// Round-trip times of the link in milliseconds. Each route is also measured at 0.
    #[arg(long, value_delimiter = ',', default_value = "20,70", value_parser = clap::value_parser!(u64).range(1..=1000))]
    delays: Vec<u64>,
    /// Skip the warm passes.
    #[arg(long)]
    cold_only: bool,
    /// Give a single node a disk cache, and kill and restart it before each warm pass.
    #[arg(long)]
    restart: bool,
    /// Give each node a disk cache, and fill it and the RAM with other data first.
    #[arg(long, conflicts_with = "restart")]
    full: bool,
    /// Mount Forebay with NFSv3.
    #[arg(long)]
    nfs3_client: bool,
    /// Connect Forebay to the source with NFSv3.
    #[arg(long)]
    nfs3_source: bool,
    /// Further options of Forebay's export, such as `prefetch=off`.
    #[arg(long, default_value = "")]
    export_options: String,
    /// The directory of the report.
    #[arg(long, default_value = "bench-results")]
    out: PathBuf,
}

/// One run of one job.
#[derive(Clone, Debug, Serialize)]
struct Sample {
    route: Route,
    delay_ms: u64,
    pass: Pass,
    job: Job,
    seconds: f64,
    /// The source's traffic during the job.
    traffic: crate::traffic::Traffic,
    profile: Profile,
}

/// Measures and reports.
///
/// # Errors
/// A package is missing, a server does not start, or a job fails.
pub fn run(options: &Options) -> Result<()> {
    Machine::check();
    if options.only.contains(&Section::Stream) {
        bulk::stream()?.publish(&options.out)?;
    }
    if options.only.contains(&Section::Creates) {
        bulk::creates()?.publish(&options.out)?;
    }
    if options.only.contains(&Section::Names) {
        names::measure()?.publish(&options.out)?;
    }
    if options.only.contains(&Section::Jobs) {
        measure_jobs(options)?.publish(&options.out)?;
    }
    Ok(())
}

fn measure_jobs(options: &Options) -> Result<Part> {
    let lab = Lab::enter(&jobs::tree()?)?;
    let further = options.export_options.split_terminator(',').flat_map(|option| [",", option]);
    let mut setup = Setup {
        export_options: format!(",actimeo={}s{}", ATTRIBUTE_TIMEOUT.as_secs(), further.collect::<String>()),
        nfs3_client: options.nfs3_client,
        nfs3_source: options.nfs3_source,
        keeps_store: options.restart,
        store_bytes: options.full.then_some(FULL_STORE_BYTES),
    };
    let mut samples = Vec::new();
    for &route in &options.through {
        setup.nfs3_client = options.nfs3_client || route.is_knfsd();
        for delay_ms in [0].into_iter().chain(options.delays.iter().copied()) {
            lab.link.shape_replies(Duration::from_millis(delay_ms), if delay_ms == 0 { 0 } else { LINK_RATE });
            lab.link.count_round_trips_of(Duration::from_millis(delay_ms));
            let mut cache = lab.start(route, &setup)?;
            if options.full && route.is_forebay() {
                lab.fill(&cache, FULL_STORE_BYTES)?;
            }
            for &pass in route.passes(options) {
                if pass != Pass::Cold && route.is_forebay() {
                    std::thread::sleep(ATTRIBUTE_TIMEOUT + Duration::from_secs(1));
                    if options.restart && !route.is_cluster() {
                        cache.restart()?;
                    }
                }
                // In the first order, the history would prefetch the start of each job during the one before it.
                let mut order = options.jobs.clone();
                if pass != Pass::Cold {
                    order.reverse();
                }
                let mut total = cache.profile();
                let user = jobs::USER + u32::from(pass == Pass::OtherUser);
                jobs::run(&lab, &cache.mount, user, &order, |job, Outcome { seconds, traffic, .. }| {
                    let before = std::mem::replace(&mut total, cache.profile());
                    let profile = total.clone().since(&before);
                    progress(&format!(
                        "{route:?} at {delay_ms} ms, {pass:?} {job:?}: {seconds:.2} s, {traffic}{profile}"
                    ));
                    samples.push(Sample { route, delay_ms, pass, job, seconds, traffic, profile });
                })?;
            }
            lab.link.shape_replies(Duration::ZERO, 0);
        }
    }
    report::part(&samples, options)
}
