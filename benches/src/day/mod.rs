//! A day of a farm: the whole product under one load, while the fleet scales, is reclaimed, half fails and reboots.
//!
//! The chaos harness provides the cluster, the kernel clients and the light clients that check consistency. The farm's
//! own clients work in two further exports, in which a workstation also writes and locks at the source.

mod counter;
mod files;
mod fleet;
mod import;
mod jobs;
mod models;
mod monitor;
mod page;
mod report;
mod revocation;
mod site;

use std::{io::Read as _, path::PathBuf, sync::Arc, time::Duration};

use anyhow::{Context, Result, ensure};
use forebay_chaos::{
    harness::Harness,
    lab::{
        cluster::{self, Cluster},
        net::Net,
    },
    plan::Plan,
    record::Recorder,
    workload::{
        ConnectOptions,
        client::Client,
        client_pool::{self, ClientPool, connect_options},
        kernels::KernelClients,
    },
};

use self::{files::Files, fleet::Day, import::Import, jobs::Farm};
use crate::{
    distance::recording,
    report::{Machine, progress},
};

const CLIENTS: u16 = 300;
const USERS: u16 = 50;
const FIRST_USER: u32 = 1_000;
/// Light clients that run the harness's workloads. They are numbered first.
const CHECKERS: u16 = 20;
/// A client of the source itself.
const WORKSTATION: u16 = CHECKERS + CLIENTS;
/// A client that is not in the farm's netgroup.
const OUTSIDER: u16 = WORKSTATION + 1;
const KERNELS: u16 = 4;
const NFS3_KERNELS: u16 = 2;
const LEASE: Duration = Duration::from_secs(60);
/// As on Linux. The reboot of all nodes is shorter, so locks must outlast it.
const SOURCE_LEASE: Duration = Duration::from_secs(90);
const ROUND_TRIP: Duration = Duration::from_millis(20);
/// Bytes per second of the link to the source, in each direction.
const LINK_RATE: u64 = 12_500_000;

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// Seed of the clients' choices, of the nodes that fail, and of the kind of grey failure
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Duration. After the first 30 minutes, a fourth node comes and goes, and growth of the others is checked
    #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u64).range(5..=1440))]
    minutes: u64,
    /// The forebay binary of the nodes [default: the one from this build]
    #[arg(long, value_name = "PATH")]
    binary: Option<PathBuf>,
    /// Directory for the report, and for the nodes' logs and last metrics
    #[arg(long, value_name = "DIR", default_value = "bench-results/farm-day")]
    out: PathBuf,
}

/// Runs the day and writes its report.
///
/// # Errors
/// The lab cannot be set up, the cluster does not converge, or a check fails.
pub(crate) fn run(options: &Options) -> Result<()> {
    Machine::check();
    let binary = options.binary.as_ref().map(std::fs::canonicalize).transpose().context("--binary")?;
    std::fs::create_dir_all(&options.out).with_context(|| format!("creating {}", options.out.display()))?;
    crate::process::raise_descriptor_limit()?;
    let (packages, steps) = recording::numpy()?;
    let import = Import::new(&packages, &steps)?;
    let net = Net::create()?;
    let lease_seconds = LEASE.as_secs() as u32;
    let node_options = vec!["--persistent-disks".into()];
    let setup = cluster::Options {
        lease_seconds,
        source_lease: SOURCE_LEASE,
        node_options,
        has_link: true,
        further_exports: site::exports(),
        etc: site::name_service(CHECKERS..WORKSTATION, OUTSIDER),
        ..Default::default()
    };
    let mut cluster = Cluster::without_nodes(&net, setup)?;
    binary.into_iter().for_each(|binary| cluster.set_binary(binary));
    cluster.link()?.shape(|calls, replies| {
        (calls.bytes_per_s, replies.bytes_per_s, replies.delay) = (LINK_RATE, LINK_RATE, ROUND_TRIP);
    });
    progress("making the farm's files");
    let files = Files::create(cluster.further_trees(), packages, fleet::WORKING_SET_BYTES, options.seed)?;

    let recorder = Arc::new(Recorder::default());
    let farm = Arc::new(Farm::new(files, import, options.seed));
    let pause = Duration::from_millis(500);
    let checkers = client_pool::Options { clients: CHECKERS, pause, files: 60, changing: 6, lease: LEASE, tls: None };
    let kernel_files = checkers.changing..checkers.files;
    let mut pool = ClientPool::start(&cluster, checkers, options.seed, recorder.clone())?;
    for number in CHECKERS..=OUTSIDER {
        let user = FIRST_USER + u32::from(number % USERS);
        let (server, lease) = match number {
            WORKSTATION => (cluster.source_endpoint(), SOURCE_LEASE),
            _ => (cluster.frontend(number), LEASE),
        };
        let connect = ConnectOptions { server, user, ..connect_options(&cluster, number, lease) };
        let (farm, recorder) = (farm.clone(), recorder.clone());
        pool.spawn(async move { farm.work(Client::mount(number, connect, lease, recorder).await).await });
    }
    progress("the clients are waiting for the first nodes");
    fleet::launch(&mut cluster)?;
    let (seconds, clients) = (options.minutes * 60, OUTSIDER + 1);
    let plan = Plan {
        seconds,
        clients,
        kernels: KERNELS,
        nfs3_kernels: NFS3_KERNELS,
        patience: 1.0,
        ..Plan::short("farm-day", options.seed)
    };
    let kernels = KernelClients::boot(&cluster, &plan, kernel_files, &options.out)?;
    let mut day = Day::new(Harness::new(cluster, pool, kernels, recorder, &plan), farm.clone(), &options.out);
    let result = day.run(Duration::from_secs(seconds));
    let Day { harness, monitor, events, cut_us, .. } = day;
    let (seconds, reads) = (harness.recorder.now_us() as f64 / 1e6, farm.take_reads());
    // Finishing stops the clients, but also removes the tree.
    let (mut counter, mut content) =
        (std::fs::File::open(harness.cluster.further_trees().join(counter::PATH))?, Vec::new());
    let mut record = harness.finish(Some(&options.out))?;
    counter.read_to_end(&mut content)?;
    let updates = farm.counter.audit(counter::value(&content));
    let revocations = record.errors.extract_if(.., |error| revocation::explains(&cut_us, error)).count();
    let run = report::Run { plan, seconds, record, samples: monitor.samples, events, reads, updates, revocations };
    let has_passed = run.publish(result.as_ref().err(), &options.out)?;
    println!("\nThe report is {}", options.out.join(page::FILE).display());
    result?;
    ensure!(has_passed, "a check has failed");
    Ok(())
}
