//! Short jobs that write, rename, remove and read, each with its round trips to the source against a direct mount's.
//!
//! The link counts the round trips, so the figures hardly depend on the machine or the build.

use std::{
    fs::File,
    os::unix::fs::{lchown, symlink},
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::Result;
use clap::{Args, ValueEnum};
use forebay_chaos::lab::kernel_client::KernelClient;
use serde::Serialize;

use super::{
    LINK_RATE,
    jobs::{self, Outcome, Program},
    route::{Lab, Route, Setup},
};
use crate::{
    process::Scratch,
    report::{Part, Table, Target, progress},
};

/// The files of a job, and the reads of 4 KiB of one that scatters them.
const FILES: usize = 100;
const READS: u64 = 300;
/// The other files beside those of `crowded`. A node's first listing has at most 16,384 names.
const CROWD: usize = 20_000;
/// A job may take this multiple of the round trips of a direct mount, or of a stricter policy.
const RATIO_MAX: f64 = 1.1;
/// Near the source, a job may fetch three times the blocks that it touches, plus 25 MB.
const SCATTERED_BYTES_MAX: u64 = 3 * READS * (64 << 10) + 25_000_000;
const NEAR_MS: u64 = 5;
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
enum Job {
    Remove,
    Rename,
    /// As `rename`, among 20,000 other files
    Crowded,
    Copy,
    /// `cp -a`
    Archive,
    /// `tar x`, as a package is installed
    Unpack,
    /// Ten times: create a file, and `stat` the others beside it
    Create,
    /// `ls -l` of symbolic links
    Links,
    Read,
    /// The files of `read`, on a new mount
    Reread,
    /// Ten files that are fetched with their attributes
    Read250k,
    /// Ten that are too large for that
    Read270k,
    /// A file that can count as wholly cached
    Read60m,
    /// One that cannot
    Read70m,
    /// Write a file and read it back. Its data is carried across the WRITEs
    Write15m,
    /// The same with one that is too large for that
    Write17m,
    Scatter100m,
    Scatter300m,
    Scatter10g,
}

impl Program for Job {
    fn equip(client: KernelClient) -> Result<KernelClient> {
        let files = format!("mkdir /run/files && for name in $(seq {FILES}); do echo $name >/run/files/$name; done");
        let job = format!("export FILES={FILES} READS={READS}\n{}", include_str!("round_trips.sh"));
        Ok(client.file("job.sh", &job).file("prepare.sh", &files))
    }
}

impl Job {
    /// The number and the size of the sparse files that it reads.
    fn images(self) -> Option<(usize, u64)> {
        match self {
            Self::Read250k => Some((10, 250_000)),
            Self::Read270k => Some((10, 270_000)),
            Self::Read60m => Some((1, 60_000_000)),
            Self::Read70m => Some((1, 70_000_000)),
            Self::Scatter100m => Some((1, 100_000_000)),
            Self::Scatter300m => Some((1, 300_000_000)),
            Self::Scatter10g => Some((1, 10_000_000_000)),
            _ => None,
        }
    }

    fn scatters(self) -> bool {
        matches!(self, Self::Scatter100m | Self::Scatter300m | Self::Scatter10g)
    }

    fn begins_empty(self) -> bool {
        matches!(self, Self::Copy | Self::Archive | Self::Unpack | Self::Write15m | Self::Write17m)
    }

    fn writes(self) -> bool {
        self.begins_empty() || matches!(self, Self::Remove | Self::Rename | Self::Crowded | Self::Create)
    }

    /// Makes the directory in which a user runs the job.
    fn prepare(self, tree: &Path, user: u32) -> Result<()> {
        let home = tree.join(format!("job={}/{user}", self.name()));
        let mut made = vec![home.clone()];
        std::fs::create_dir_all(&home)?;
        if let Some((count, bytes)) = self.images() {
            (0..count).try_for_each(|number| File::create(home.join(format!("image{number}")))?.set_len(bytes))?;
        } else if !self.begins_empty() {
            std::fs::create_dir(home.join("files"))?;
            if self == Self::Crowded {
                (0..CROWD).try_for_each(|number| File::create(home.join(format!("files/other{number}"))).map(drop))?;
            }
            made.push(home.join("files"));
            for path in (1..=FILES).map(|name| home.join(format!("files/{name}"))) {
                if self == Self::Links { symlink("target", &path) } else { std::fs::write(&path, "data") }?;
                made.push(path);
            }
        }
        Ok(made.iter().try_for_each(|path| lchown(path, Some(user), Some(user)))?)
    }
}

/// From the strictest to the loosest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
enum Policy {
    Strict,
    CloseToOpen,
    OneSecond,
    ReadMostly,
}

impl Policy {
    /// The knfsd that comes nearest to this guarantee.
    fn knfsd(self) -> Route {
        match self {
            Self::Strict | Self::CloseToOpen => Route::KnfsdExact,
            Self::OneSecond => Route::KnfsdOneSecond,
            Self::ReadMostly => Route::Knfsd,
        }
    }
}

fn name_of(value: &impl ValueEnum) -> String {
    value.to_possible_value().map(|value| value.get_name().into()).unwrap_or_default()
}

/// The options of `forebay-benches round-trips`.
#[derive(Debug, Args)]
pub struct Options {
    /// The default is all of them.
    #[arg(long, value_delimiter = ',')]
    jobs: Vec<Job>,
    /// `node`, `cluster` or `knfsd`. A direct mount is always measured.
    #[arg(long, value_delimiter = ',', default_value = "node,cluster")]
    through: Vec<Route>,
    #[arg(long, value_delimiter = ',', default_value = "close-to-open")]
    policies: Vec<Policy>,
    /// The NFS versions of the client.
    #[arg(long, value_delimiter = ',', default_value = "4,3", value_parser = clap::value_parser!(u8).range(3..=4))]
    versions: Vec<u8>,
    /// The round-trip time of the link in milliseconds.
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u64).range(1..=1000))]
    delay: u64,
    /// Export read-only, and skip the jobs that write.
    #[arg(long)]
    read_only: bool,
    /// Connect Forebay to the source with NFSv3.
    #[arg(long)]
    nfs3_source: bool,
    /// The directory of the report.
    #[arg(long, default_value = "bench-results")]
    out: PathBuf,
}

/// How a client reaches the source. A direct mount has no policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
struct Way {
    version: u8,
    route: Route,
    policy: Option<Policy>,
}

impl std::fmt::Display for Way {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "NFSv{}, {}", self.version, self.route.label().0)?;
        let policy = self.policy.filter(|_| self.route.is_forebay());
        policy.map_or(Ok(()), |policy| write!(f, ", {}", name_of(&policy)))
    }
}

#[derive(Clone, Debug, Serialize)]
struct Sample {
    way: Way,
    job: Job,
    round_trips: f64,
    outcome: Outcome,
}

/// Measures and reports.
///
/// # Errors
/// A package is missing, a server does not start, or a job fails.
pub fn run(options: &Options) -> Result<()> {
    let all = if options.jobs.is_empty() { Job::value_variants() } else { &options.jobs };
    let jobs: Vec<_> = all.iter().copied().filter(|job| !(options.read_only && job.writes())).collect();
    let (ways, tree) = (ways(options), Scratch::new(Path::new("/dev/shm"))?);
    for user in (jobs::USER..).take(ways.len()) {
        let is_used = |job: &&Job| jobs.contains(job) || **job == Job::Read;
        Job::value_variants().iter().filter(is_used).try_for_each(|job| job.prepare(tree.path(), user))?;
    }
    crate::tree::settle(tree.path())?;
    let (lab, round_trip, mut samples) = (Lab::enter(tree.path())?, Duration::from_millis(options.delay), Vec::new());
    lab.link.shape_replies(round_trip, LINK_RATE);
    lab.link.count_round_trips_of(round_trip);
    for (&way, user) in ways.iter().zip(jobs::USER..) {
        let policy = way.policy.map(|policy| format!(",policy={}", name_of(&policy))).unwrap_or_default();
        let setup = Setup {
            export_options: policy + if options.read_only { ",ro" } else { "" },
            nfs3_client: way.version == 3,
            nfs3_source: options.nfs3_source,
            keeps_store: false,
            store_bytes: None,
        };
        jobs::run(&lab, &lab.start(way.route, &setup)?.mount, user, &jobs, |job, outcome| {
            let round_trips = outcome.traffic.waited.div_duration_f64(round_trip);
            progress(&format!("{way}, {}: {round_trips:.0} round trips, {}", job.name(), outcome.traffic));
            samples.push(Sample { way, job, round_trips, outcome });
        })?;
    }
    report(&samples, &jobs, options)?.publish(&options.out)
}

fn ways(options: &Options) -> Vec<Way> {
    let mut ways = Vec::new();
    for &version in &options.versions {
        ways.push(Way { version, route: Route::Direct, policy: None });
        for &route in options.through.iter().filter(|route| **route != Route::Direct) {
            let route = |policy: Policy| if route == Route::Knfsd { policy.knfsd() } else { route };
            ways.extend(options.policies.iter().map(|&policy| Way {
                version,
                route: route(policy),
                policy: Some(policy),
            }));
        }
    }
    ways
}

/// The worst ratio of a sample to another of the same job and NFS version that it `is_compared` with.
fn worst(what: &str, samples: &[Sample], is_compared: impl Fn(Way, Way) -> bool) -> Option<Target> {
    let pairs = samples.iter().flat_map(|one| samples.iter().map(move |other| (one, other)));
    let pairs = pairs.filter(|(one, other)| (one.job, one.way.version) == (other.job, other.way.version));
    let ratios = pairs.filter(|(one, other)| is_compared(one.way, other.way));
    let ratios = ratios.map(|(one, other)| (one.round_trips / other.round_trips.max(1.0), one, other));
    let (ratio, one, other) = ratios.max_by(|one, other| one.0.total_cmp(&other.0))?;
    let measured =
        format!("{ratio:.2}: {}, {}, {:.0} against {:.0}", one.job.name(), one.way, one.round_trips, other.round_trips);
    Some(Target::new(&format!("at most {RATIO_MAX} times the round trips of {what}"), measured, ratio <= RATIO_MAX))
}

fn report(samples: &[Sample], jobs: &[Job], options: &Options) -> Result<Part> {
    let mut part = Part::new("round-trips", "Round trips of short jobs", false);
    part.targets.extend(worst("a direct mount", samples, |one, other| {
        one.route.is_forebay() && one.policy >= Some(Policy::CloseToOpen) && other.route == Route::Direct
    }));
    part.targets.extend(worst("a stricter policy", samples, |one, other| {
        one.route.is_forebay() && one.route == other.route && other.policy < one.policy
    }));
    let scattered = samples.iter().filter(|it| it.way.route.is_forebay() && it.job.scatters());
    if let Some(bytes) = scattered.map(|it| it.outcome.traffic.bytes).max().filter(|_| options.delay < NEAR_MS) {
        let what = format!("scattered reads fetch at most {} MB", SCATTERED_BYTES_MAX / 1_000_000);
        part.targets.push(Target::new(&what, format!("{} MB", bytes / 1_000_000), bytes <= SCATTERED_BYTES_MAX));
    }
    let names: Vec<_> = jobs.iter().map(|job| job.name()).collect();
    let columns: Vec<_> = ["through"].into_iter().chain(names.iter().map(String::as_str)).collect();
    let table = |title: &str, cell: fn(&Sample) -> String| {
        let mut table = Table::new(title, &columns);
        for row in samples.chunks(jobs.len().max(1)) {
            table.row([row[0].way.to_string()].into_iter().chain(row.iter().map(cell)));
        }
        table
    };
    part.tables.push(table("Round trips", |it| format!("{:.0}", it.round_trips)));
    part.tables.push(table("Seconds", |it| format!("{:.1}", it.outcome.seconds)));
    part.tables.push(table("At the source: calls / MB", |it| {
        format!("{} / {:.1}", it.outcome.traffic.calls, it.outcome.traffic.bytes as f64 / 1e6)
    }));
    part.how.push(format!(
        "A user-mode Linux 6.1 client runs each job on a new mount, with {FILES} files or {READS} reads of 4 KiB. The source \
         is NFS-Ganesha, {} ms away. Round trips are the time in which a call was less than one round trip old, divided by \
         that round trip, so concurrent calls count once and guesses count too. knfsd has \
         `actimeo=0` beside `strict` and `close-to-open`, 1 beside `one-second` and 600 beside `read-mostly`. Each figure is of one run.",
        options.delay
    ));
    part.figures = serde_json::to_value(samples)?;
    Ok(part)
}
