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
    harness::Harness,
    invariants::{Limits, check},
    lab::{
        cluster::{Cluster, Frontend},
        disk,
        net::Net,
    },
    record::Recorder,
    report::Report,
    workload::{
        client_pool::{self, ClientPool},
        encryption,
        kernels::KernelClients,
    },
};

/// The initial fault-free period, which warms the caches and provides a baseline.
const WARM_UP: Duration = Duration::from_secs(15);
/// The pause between two faults.
const FAULT_INTERVAL: Duration = Duration::from_secs(8);

/// Runs a plan, and copies all process logs to `logs` if given.
///
/// # Errors
/// Fails if the harness fails or the cluster does not converge. Invariant violations are in the report instead.
pub fn run(plan: &Plan, logs: Option<&Path>) -> Result<Report> {
    let scenario = Scenario::named(&plan.scenario)?;
    let mut options = scenario.cluster_options();
    options.node_options.clone_from(&plan.node_options);
    options.binary.clone_from(&plan.old);
    if plan.floating {
        options.frontend = Frontend::floating();
    }
    if plan.has_layouts() {
        // Enable pNFS, so that clients read large files directly from the stripe owners.
        options.node_options.insert(0, "--client-address=advertised".into());
    }
    let files = tempfile::tempdir()?;
    if scenario.has_faulty_disks {
        options.environment.push(("LD_PRELOAD", disk::build_fault_library(files.path())?));
    }
    let mut tls = None;
    if plan.encrypted || plan.kernel_tls {
        let (flags, config) = encryption::prepare(files.path())?;
        options.node_options.extend(flags);
        tls = plan.encrypted.then_some(config);
    }
    let lease = Duration::from_secs(options.lease_seconds.into());
    let net = Net::create()?;
    let cluster = Cluster::start(&net, options)?;
    if scenario.has_clientless_node {
        deregister_last_node(&cluster)?;
    }
    let recorder = Arc::new(Recorder::default());
    let pause = Duration::from_millis(plan.pause_ms);
    let pool_options = client_pool::Options { clients: plan.clients, pause, files: 60, changing: 6, lease, tls };
    let kernel_files = pool_options.changing..pool_options.files;
    let pool = ClientPool::start(&cluster, pool_options, plan.seed, recorder.clone())?;
    let kernels = KernelClients::boot(&cluster, plan, kernel_files, files.path())?;
    let mut harness = Harness::new(cluster, pool, kernels, recorder, plan);
    harness.deadline += WARM_UP;
    let result = inject_faults(&mut harness, scenario);
    let report = finish(harness, plan, scenario, logs)?;
    // Attach the report to the error, since it is often more informative.
    result.with_context(|| format!("{}\nin {} with seed {}", report.markdown(), plan.scenario, plan.seed))?;
    Ok(report)
}

fn inject_faults(harness: &mut Harness<'_>, scenario: &Scenario) -> Result<()> {
    harness.sleep(WARM_UP)?;
    harness.wait_for_recovery()?;
    loop {
        let fault = *harness.random.pick(scenario.faults);
        fault(harness)?;
        harness.wait_for_recovery()?;
        harness.sleep(FAULT_INTERVAL)?;
        if Instant::now() >= harness.deadline {
            return harness.wait_for_recovery();
        }
    }
}

fn finish(harness: Harness<'_>, plan: &Plan, scenario: &Scenario, logs: Option<&Path>) -> Result<Report> {
    let seconds = harness.recorder.now_us() as f64 / 1e6;
    let record = harness.finish(logs)?;
    let may_reclaim = plan.node_options.iter().any(|option| option == "--failover=reclaim");
    let limits = if plan.floating { scenario.floating_limits() } else { scenario.limits };
    // A debug build completes too few calls for a percentile: the few that wait for a failed file owner would decide it.
    let max_slowdown = limits.max_slowdown.filter(|_| !cfg!(debug_assertions));
    let limits = Limits { time_scale: plan.patience, may_reclaim, max_slowdown, ..limits };
    let mut verdicts = check(&record, &limits);
    scenario.fail_undecided(plan, &mut verdicts);
    Ok(Report::new(plan, seconds, &record, verdicts))
}

/// Deregisters the last node from the balancer, so that it gets no clients.
fn deregister_last_node(cluster: &Cluster<'_>) -> Result<()> {
    let address = cluster.address(cluster.len() - 1);
    let balancer = cluster.balancer().context("this scenario needs the balancer")?;
    balancer.deregister(address);
    cluster.wait_until("the balancer routes no client to the last node", |_| !balancer.healthy().contains(&address))
}
