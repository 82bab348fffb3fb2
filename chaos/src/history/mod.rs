//! A seeded history check against `docs/consistency.md`.
//!
//! Three real nodes behind the balancer cache a model file system that keeps every version of every object. Clients of
//! all kinds and writers at the source work on it while nodes and the source fail. Afterwards everything that a client
//! saw, and everything that happened at the source, is checked against the guarantees.

mod agents;
mod cell;
mod check;
mod exports;
mod faults;
mod filer;
mod log;
mod mount;
mod out_of_band;
mod roles;
mod world;

use std::{
    fmt,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result};

use self::{exports::Share, faults::Faults, filer::Filer, log::Effect, world::World};
use crate::{
    lab::{
        cluster::{self, Cluster},
        namespace,
        net::Net,
    },
    random::Random,
};

pub use check::Violation;

/// After the last fault, every client must finish its call within this time.
const REPLY_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of violations that a report prints.
const MAX_PRINTED: usize = 12;

/// Parameters of a history check.
#[derive(Clone, Debug)]
pub struct Options {
    pub seed: u64,
    /// No fault begins after this time.
    pub duration: Duration,
    /// The `forebay` binary to check. `None` selects the one from the same build.
    pub binary: Option<PathBuf>,
    /// Floating addresses replace the balancer.
    pub floating: bool,
}

impl Options {
    pub fn new(seed: u64, duration: Duration) -> Self {
        Self { seed, duration, binary: None, floating: false }
    }
}

/// The result of one run.
#[derive(Clone, Debug)]
pub struct Report {
    pub seed: u64,
    /// Sorted by time.
    pub violations: Vec<Violation>,
    /// How often each kind of event was checked. Zero means that the run did not cover that kind.
    pub coverage: Vec<(&'static str, u64)>,
    /// The faults, with their times.
    pub faults: Vec<String>,
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let coverage: Vec<_> = self.coverage.iter().map(|(kind, count)| format!("{count} {kind}")).collect();
        writeln!(f, "seed {}: {} violations in {}", self.seed, self.violations.len(), coverage.join(", "))?;
        writeln!(f, "  faults: {}", self.faults.join(", "))?;
        for Violation { at_us, rule, detail } in self.violations.iter().take(MAX_PRINTED) {
            writeln!(f, "  {:.3} s, {rule}: {detail}", *at_us as f64 / 1e6)?;
        }
        Ok(())
    }
}

/// Runs one check. If it fails or finds violations, the nodes' logs are copied to `logs`.
///
/// # Errors
/// Fails if the cluster cannot start or does not recover from a fault.
pub fn run(options: &Options, logs: Option<&Path>) -> Result<Report> {
    let (net, world) = (Net::create()?, Arc::new(World::new()));
    let filer = Filer::start(net.name(), world.volumes.clone())?;
    let exports = Share::ALL.iter().map(|share| share.argument(cluster::NODES_GATEWAY, options.seed));
    let cluster_options = cluster::Options {
        lease_seconds: roles::LEASE.as_secs() as u32,
        node_options: exports.chain(["--client-address=advertised".into()]).collect(),
        binary: options.binary.clone(),
        frontend: if options.floating { cluster::Frontend::floating() } else { cluster::Frontend::Balancer },
        ..cluster::Options::default()
    };
    let mut cluster = Cluster::start(&net, cluster_options)?;
    let namespace = cluster.client_namespace().to_owned();
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .on_thread_start(move || namespace::enter(&namespace).expect("the cluster outlives its clients"))
        .build()
        .context("threads for clients")?;
    let clients = roles::start(&runtime, &cluster, &world, options.seed);
    out_of_band::start(&filer.runtime, &world, options.seed);
    let random = Random::new(options.seed, u64::MAX);
    let result = Faults { cluster: &mut cluster, filer: &filer, world: &world, random }.run(options.duration);
    world.shutdown.cancel();
    let ended = Instant::now();
    while result.is_ok() && ended.elapsed() < REPLY_TIMEOUT && clients.iter().any(|(_, task)| !task.is_finished()) {
        std::thread::sleep(Duration::from_millis(100));
    }
    let hung = clients.iter().filter(|(_, task)| !task.is_finished()).map(|(name, _)| format!("{name} got no reply"));
    let errors = hung.chain(cluster.reap_exited()).map(|error| (world.now_us(), error));
    world.log.lock().errors.extend(errors);
    drop(runtime);
    let report = report(options.seed, &world);
    if let Some(logs) = logs.filter(|_| result.is_err() || !report.violations.is_empty()) {
        std::fs::create_dir_all(logs).with_context(|| logs.display().to_string())?;
        cluster.save_logs(logs)?;
    }
    result.map(|()| report)
}

fn report(seed: u64, world: &World) -> Report {
    let models: Vec<_> = world.volumes.iter().map(|volume| volume.model.lock().clone()).collect();
    let log = world.log.lock();
    let acknowledged = |is_counted: fn(Effect) -> bool| {
        log.mutations.iter().filter(|mutation| mutation.is_acknowledged && is_counted(mutation.effect)).count() as u64
    };
    let coverage = vec![
        ("observations", log.observations.len() as u64),
        ("delegated reads", log.observations.iter().filter(|observation| observation.is_delegated).count() as u64),
        ("reads by layout", world.clock.with_record(|record| record.pnfs_reads.0)),
        ("writes", acknowledged(|effect| matches!(effect, Effect::Value(_)))),
        ("locks", acknowledged(|effect| effect == Effect::Lock)),
        ("renames", acknowledged(|effect| effect == Effect::Renamed) / 2),
    ];
    let fault = |fault: &log::Fault| {
        format!(
            "{} ({:.1} to {:.1} s)",
            fault.name,
            fault.during_us.start as f64 / 1e6,
            fault.during_us.end as f64 / 1e6
        )
    };
    Report { seed, violations: check::check(&models, &log), coverage, faults: log.faults.iter().map(fault).collect() }
}
