//! Programs of film, genomics, chip design, weather and machine learning, most of which read parts of files.

mod report;
mod trace;

use std::{path::PathBuf, time::Duration};

use anyhow::{Result, ensure};
use clap::{Args, ValueEnum};
use forebay_chaos::lab::kernel_client::KernelClient;
use serde::Serialize;

use super::{
    jobs::{self, Outcome, Program},
    recording::Recording,
    route::{Lab, Pass, Route, Setup},
};
use crate::report::{Machine, progress};

const TREE: &str = "applications-tree";
/// One job mounts an image.
const ROOT: u32 = 0;
const STORE_BYTES: u64 = 1 << 30;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
enum Application {
    /// OpenImageIO reads the coarse levels of 24 textures
    Textures,
    /// OpenImageIO reads 24 of 120 frames
    Plates,
    /// OpenImageIO reads the headers of 120 frames
    Headers,
    /// OpenUSD opens a stage of 30 assets
    Usd,
    /// samtools reads 150 sites of a reference
    Faidx,
    /// samtools reads one locus in 24 alignments
    Cohort,
    /// SQLite looks up 80 rows
    Variants,
    /// Icarus Verilog searches 12 libraries
    Verilog,
    /// netCDF reads a time series
    Netcdf,
    /// safetensors loads an eighth of each matrix
    Weights,
    /// Pillow reads 200 of 2,000 images
    Images,
    /// Python imports from a SquashFS image
    Container,
}

impl Program for Application {
    fn equip(client: KernelClient) -> Result<KernelClient> {
        let client = client.variable("TOOLS", jobs::cache_path(&format!("{TREE}.tools"))?.display());
        Ok(client.file("job.sh", include_str!("job.sh")).file("jobs.py", include_str!("jobs.py")))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
enum Distance {
    /// 2 ms and 25 MB/s
    Near,
    /// 80 ms and 125 MB/s
    Far,
}

impl Distance {
    /// The round-trip time, and bytes per second.
    fn link(self) -> (Duration, u64) {
        match self {
            Self::Near => (Duration::from_millis(2), 25_000_000),
            Self::Far => (Duration::from_millis(80), 125_000_000),
        }
    }
}

/// The options of `forebay-benches applications`.
#[derive(Debug, Args)]
pub struct Options {
    /// [default: all]
    #[arg(long, value_delimiter = ',')]
    jobs: Vec<Application>,
    #[arg(long, value_delimiter = ',', default_value = "direct,knfsd,node,cluster")]
    through: Vec<Route>,
    #[arg(long, value_delimiter = ',', default_value = "near,far")]
    links: Vec<Distance>,
    /// The clients' versions of NFS. knfsd's always use 3.
    #[arg(long, value_delimiter = ',', default_value = "4,3", value_parser = clap::value_parser!(u8).range(3..=4))]
    clients: Vec<u8>,
    /// Measure nothing, and write each job's calls to this directory, for the tests of the cache to replay.
    #[arg(long, value_name = "DIRECTORY")]
    record: Option<PathBuf>,
    /// The directory of the report.
    #[arg(long, default_value = "bench-results")]
    out: PathBuf,
}

impl Options {
    fn jobs(&self) -> &[Application] {
        if self.jobs.is_empty() { Application::value_variants() } else { &self.jobs }
    }

    /// Each route with each version of its clients.
    fn mounts(&self) -> impl Iterator<Item = (Route, u8)> {
        let versions = |route: Route| if route.is_knfsd() { &[3][..] } else { &self.clients };
        self.through.iter().flat_map(move |route| versions(*route).iter().map(|version| (*route, *version)))
    }
}

/// One run of one job.
#[derive(Clone, Debug, Serialize)]
struct Sample {
    distance: Distance,
    mount: (Route, u8),
    pass: Pass,
    job: Application,
    #[serde(flatten)]
    outcome: Outcome,
}

/// Measures and reports.
///
/// # Errors
/// A package is missing, a server does not start, or a job fails or has another output than in its first run.
pub fn run(options: &Options) -> Result<()> {
    Machine::check();
    let tree = jobs::build_tree(TREE, "3 GB", &[include_str!("make-data.sh"), include_str!("make_data.py")])?;
    let lab = Lab::enter(&tree)?;
    if let Some(directory) = &options.record {
        // Behind a delay, calls overlap only if the client does not wait for them.
        lab.link.shape_replies(Duration::from_millis(20), 0);
        std::fs::create_dir_all(directory)?;
        return options.jobs().iter().try_for_each(|job| {
            let text = trace::of(&tree.join(format!("job={}", job.name())), &Recording::of(&lab, *job, ROOT)?.job)?;
            Ok(std::fs::write(directory.join(format!("{}.txt", job.name())), text)?)
        });
    }
    let mut samples = Vec::new();
    for &distance in &options.links {
        lab.link.shape_replies(distance.link().0, distance.link().1);
        for mount in options.mounts() {
            for &job in options.jobs() {
                measure(&lab, (distance, mount, job), &mut samples)?;
            }
        }
    }
    report::part(&samples, options)?.publish(&options.out)
}

/// Runs a job through an empty cache, and then on another client, which in a cluster mounts another node.
fn measure(
    lab: &Lab,
    (distance, mount, job): (Distance, (Route, u8), Application),
    samples: &mut Vec<Sample>,
) -> Result<()> {
    let setup = Setup {
        export_options: String::new(),
        nfs3_client: mount.1 == 3,
        nfs3_source: false,
        keeps_store: false,
        store_bytes: Some(STORE_BYTES),
    };
    let mut cache = lab.start(mount.0, &setup)?;
    for &pass in passes(mount.0) {
        let before = cache.profile();
        jobs::run(lab, &cache.mount, ROOT, &[job], |job, outcome| {
            let (Outcome { seconds, traffic, .. }, profile) = (&outcome, cache.profile().since(&before));
            progress(&format!("{distance:?}, {mount:?}, {pass:?} {job:?}: {seconds:.2} s, {traffic}{profile}"));
            samples.push(Sample { distance, mount, pass, job, outcome });
        })?;
        cache.mount_last_node();
    }
    let mut digests = samples.iter().filter(|it| it.job == job).map(|it| &it.outcome.digest);
    let first = digests.next();
    ensure!(digests.all(|it| Some(it) == first), "{} has another output through {:?}", job.name(), mount.0);
    Ok(())
}

fn passes(route: Route) -> &'static [Pass] {
    if route == Route::Direct { &[Pass::Cold] } else { &[Pass::Cold, Pass::Warm] }
}
