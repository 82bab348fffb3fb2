//! Runs a scenario and produces its report.

use std::{
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};

use super::Scenario;
pub use crate::plan::Plan;
use crate::{
    invariants::{Allowed, judge},
    lab::{fleet::Fleet, net::Net},
    random::Random,
    record::Recorder,
    report::Report,
    stage::Stage,
    workload::{
        crowd::{self, Crowd},
        encryption,
        kernels::Kernels,
    },
};

/// The initial fault-free period, which warms the caches and provides a baseline.
const CALM: Duration = Duration::from_secs(15);
/// The pause between two faults.
const PAUSE: Duration = Duration::from_secs(8);

/// Runs a plan, and copies all process logs to `logs` if given.
///
/// # Errors
/// Fails if the harness fails or the cluster does not converge. Invariant violations are in the report instead.
pub fn run(plan: &Plan, logs: Option<&Path>) -> Result<Report> {
    let scenario = Scenario::named(&plan.scenario)?;
    let mut options = scenario.fleet();
    options.node_options.clone_from(&plan.node_options);
    options.binary.clone_from(&plan.old);
    if plan.old.is_none() {
        // Enable pNFS, so that clients read large files directly from the stripe owners.
        options.node_options.insert(0, "--client-address=advertised".into());
    }
    let files = tempfile::tempdir()?;
    let mut encrypts = None;
    if plan.encrypted {
        let (flags, config) = encryption::prepare(files.path())?;
        options.node_options.extend(flags);
        encrypts = Some(config);
    }
    let lease = Duration::from_secs(options.lease_seconds.into());
    let net = Net::create()?;
    let fleet = Fleet::start(&net, options)?;
    if scenario.has_mere_owner {
        keep_clients_away(&fleet)?;
    }
    let recorder = Arc::new(Recorder::default());
    let pause = Duration::from_millis(plan.pause_ms);
    let crowd_options = crowd::Options { clients: plan.clients, pause, files: 60, changing: 6, lease, encrypts };
    let for_kernels = crowd_options.changing..crowd_options.files;
    let crowd = Crowd::gather(&fleet, crowd_options, plan.seed, recorder.clone())?;
    let kernels = Kernels::boot(fleet.net(), plan, for_kernels)?;
    let mut stage = Stage {
        fleet,
        crowd,
        kernels,
        random: Random::new(plan.seed, u64::MAX),
        recorder,
        end: Instant::now() + CALM + Duration::from_secs(plan.seconds),
        clients: plan.clients,
        ring: None,
        source_read: (0, 0),
    };
    let done = play(&mut stage, scenario);
    let report = conclude(stage, plan, scenario, logs)?;
    // Attach the report to the error, since it is often more informative.
    done.with_context(|| format!("{}\nin {} with seed {}", report.markdown(), plan.scenario, plan.seed))?;
    Ok(report)
}

fn play(stage: &mut Stage<'_>, scenario: &Scenario) -> Result<()> {
    stage.pass(CALM)?;
    stage.settle()?;
    loop {
        let fault = *stage.random.pick(scenario.faults);
        fault(stage)?;
        stage.settle()?;
        stage.pass(PAUSE)?;
        if Instant::now() >= stage.end {
            return stage.settle();
        }
    }
}

fn conclude(mut stage: Stage<'_>, plan: &Plan, scenario: &Scenario, logs: Option<&Path>) -> Result<Report> {
    stage.take_samples();
    let seconds = stage.recorder.now_us() as f64 / 1e6;
    let unique = stage.crowd.corpus.bytes();
    let read = stage.source_read.0 + stage.source_read.1;
    let tree = stage.fleet.tree();
    // Stop the light clients first, because the kernel clients' final verification takes a while.
    stage.crowd.disperse(&tree);
    stage.kernels.finish(&stage.recorder, &tree);
    if let Some(logs) = logs {
        stage.fleet.keep_logs(logs)?;
    }
    let mut record = stage.recorder.take();
    record.source_bytes = Some((read, unique + record.jobs.1));
    let reclaims = plan.node_options.iter().any(|option| option == "--failover=reclaim");
    let allowed = Allowed { patience: plan.patience, reclaims, ..scenario.allowed };
    let verdicts = judge(&record, &allowed);
    Ok(Report::new(plan, seconds, &record, verdicts))
}

/// Deregisters the last node from the balancer, so that it gets no clients.
fn keep_clients_away(fleet: &Fleet<'_>) -> Result<()> {
    let address = fleet.address(fleet.len() - 1);
    fleet.balancer().deregister(address);
    fleet.wait("the balancer sends nobody to the last node", |fleet| !fleet.balancer().healthy().contains(&address))
}
