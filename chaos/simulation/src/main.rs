//! Runs five nodes of the product's own code, their NFS clients and their filer on one thread, in virtual time, under faults that a seed chooses.
//!
//! `docs/internals/simulation.md` describes what is real, what is simulated and what is checked.

mod at_rest;
mod clients;
mod compound;
mod drive;
mod faults;
mod filer;
mod fleet;
mod group;
mod history;
mod liveness;
mod network;
mod nfs;
mod node;
mod nvme;
mod ordinary_days;
mod outages;
mod planted;
mod platform;
mod process;
mod programs;
mod remote_site;
mod sockets;
mod source;
mod source_faults;
mod succession;
mod trace;
mod wire;

use std::{
    path::Path,
    process::ExitCode,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use clap::{Parser, ValueEnum as _};
use fastrand::Rng;
use forebay_fixtures::virtual_time::simulate;
use tokio_util::task::AbortOnDropHandle;

use crate::{
    clients::Clients,
    faults::Fault,
    filer::Filer,
    fleet::{Fleet, Kind},
    history::{History, Violation},
    liveness::Liveness,
    network::{MACHINES, Network, Protocol},
    planted::{Bug, Plants},
    process::World,
    trace::Trace,
};

static HAS_PANICKED: AtomicBool = AtomicBool::new(false);

/// Simulates a Forebay cluster under random faults. Exits with 1 if a guarantee is broken.
#[derive(Debug, Parser)]
struct Options {
    /// Determines the whole run.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// The kinds of fault to choose from [default: all but the planted ones]
    #[arg(long, value_delimiter = ',')]
    faults: Vec<Fault>,
    /// How the nodes find each other [default: the seed decides]
    #[arg(long)]
    fleet: Option<Kind>,
    /// What the nodes speak to the filer [default: nfs3 if the seed is a multiple of 3]
    #[arg(long)]
    source: Option<Protocol>,
    /// The clients mount the filer, which shows that the rules demand no more than a direct mount gives.
    #[arg(long)]
    direct: bool,
    /// A bug that the rules must catch.
    #[arg(long)]
    plant: Option<Bug>,
    /// How many faults to inject, one after the other.
    #[arg(long, default_value_t = 3)]
    rounds: u32,
    /// Runs a site with `serve_stale` and a pinned tree instead, with its own faults.
    #[arg(long, conflicts_with_all = ["faults", "fleet", "direct"])]
    remote_site: bool,
    /// Prints the faults, the clients' calls and the nodes' logs.
    #[arg(long)]
    trace: bool,
}

/// The default source of `ahash` depends on where the program is loaded.
struct FixedHashSeed;

impl ahash::random_state::RandomSource for FixedHashSeed {
    fn gen_hasher_seed(&self) -> usize {
        0
    }
}

fn main() -> anyhow::Result<ExitCode> {
    let options = Options::parse();
    anyhow::ensure!(ahash::random_state::set_random_source(FixedHashSeed).is_ok(), "a hash table exists already");
    let print = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        HAS_PANICKED.store(true, Ordering::Relaxed);
        print(panic);
    }));
    let (home, began) = (tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir())?, Instant::now());
    let (violations, summary, simulated) = simulate(options.seed, || run(&options, home.path()));
    let (simulated, speed) = (simulated.as_secs(), simulated.div_duration_f64(began.elapsed()));
    println!("seed {}: {summary}", options.seed);
    println!("{simulated} s at {speed:.0} times real time");
    violations.iter().for_each(|violation| println!("broken: {violation}"));
    Ok(if violations.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Returns the first violation of each kind, a summary and the simulated time.
async fn run(options: &Options, home: &Path) -> (Vec<Violation>, String, Duration) {
    let (mut random, trace) = (Rng::with_seed(options.seed), Trace::start(options.trace));
    let source = options.source.unwrap_or(if options.seed.is_multiple_of(3) { Protocol::Nfs3 } else { Protocol::Nfs4 });
    let (history, liveness) = (Arc::new(History::new(trace.clone(), source)), Arc::new(Liveness::new()));
    let (files, network) = (source::create(&history), Arc::new(Network::new(trace.clone(), random.fork())));
    let filer = Filer::new(files.clone(), (&network, &history), Plants::new(options.plant), random.bool());
    filer.start().await;
    let site = if options.remote_site { remote_site::OPTIONS } else { "" };
    let (export, (serving, balancer, writers)) = (source.export() + site + filer.plants.options(), Default::default());
    let dates_back = !options.seed.is_multiple_of(2);
    let world = Arc::new(World { network, trace: trace.clone(), serving, files, dates_back, filer, balancer, writers });
    let clients = Clients::new(&world, &history, &liveness, options.direct);
    let kind = options.fleet.or(options.remote_site.then_some(Kind::Persistent));
    let fleet = Fleet::new(home, (world, &export), kind, random.fork());
    let (ending, coverage) = match options.remote_site {
        true => remote_site::run((&fleet, &clients), options.rounds, random).await,
        false => run_faults(options, (&fleet, &clients), (&history, &liveness), random).await,
    };
    let panic = HAS_PANICKED.load(Ordering::Relaxed).then(|| Violation::new("no-panic", "see standard error"));
    let summary = format!("trace {:016x}, {coverage}", trace.digest());
    (panic.into_iter().chain(ending.err()).chain(history.check()).collect(), summary, trace.now())
}

/// Returns the violation that has ended the run early, and what the run has exercised.
async fn run_faults(
    options: &Options,
    (fleet, clients): (&Fleet, &Clients),
    (history, liveness): (&Arc<History>, &Liveness),
    mut random: Rng,
) -> (Result<(), Violation>, String) {
    let tolerated: Vec<_> = Fault::value_variants().iter().copied().filter(|it| !it.is_planted()).collect();
    let kinds = if options.faults.is_empty() { &tolerated } else { &options.faults };
    // They are drawn first, so that a seed keeps its faults when the product changes.
    let faults: Vec<_> = (0..options.rounds).map(|_| (kinds[random.usize(..kinds.len())], random.fork())).collect();
    let chosen: Vec<_> = faults.iter().map(|(fault, _)| *fault).collect();
    let publishing =
        tokio::spawn(source::publish((fleet.files.clone(), fleet.dates_back), history.clone(), random.fork()));
    let _publishing = AbortOnDropHandle::new(publishing);
    clients.start(&mut random);
    let schedule = async {
        (0..MACHINES).for_each(|machine| fleet.start(machine));
        liveness.recover(fleet).await?;
        for (fault, mut random) in faults {
            fault.inject((fleet, clients), liveness, &mut random).await?;
            liveness.recover(fleet).await?;
        }
        at_rest::check(clients).await
    };
    let mut groups = Vec::new();
    let ending = tokio::select! {
        biased;
        split = succession::until_broken(fleet, &mut groups) => Err(split),
        stall = liveness.until_broken() => Err(stall),
        result = schedule => result,
    };
    let coverage = format!("{chosen:?}, {}, {} Raft groups", history.coverage(), groups.len());
    source::read_back(&fleet.files, history);
    (ending, coverage)
}
