//! Runs the parts of the report in sequence.
//!
//! Each part is saved as soon as it finishes. A failed part is reported at the end and does not stop the others.

use std::path::PathBuf;

use anyhow::{Result, bail};

use crate::{
    compare::{self, cold, failover},
    report::{Machine, Name, Part, progress},
    scale::{clients, connections, cores, entries, latency, nodes},
};

#[derive(Clone, Debug)]
pub struct Plan {
    /// The parts to run, in order.
    pub only: Vec<Name>,
    /// Where results go.
    pub out: PathBuf,
    /// Run only the measurements that have targets.
    pub targets_only: bool,
    /// The comparison's options. `quick` and `skip_ganesha` also apply to the other parts.
    pub compare: compare::Options,
}

/// Runs the parts and writes the report.
///
/// # Errors
/// Fails if any part failed, after running all the others.
pub fn run(plan: &Plan) -> Result<()> {
    Machine::check();
    let mut failures = Vec::new();
    for name in &plan.only {
        if let Err(error) = measure(*name, plan).and_then(|part| part.publish(&plan.out)) {
            let failure = format!("{name:?}: {error:#}");
            eprintln!("{failure}");
            failures.push(failure);
        }
    }
    progress(&format!("report written to {}", plan.out.join("report.md").display()));
    if !failures.is_empty() {
        bail!("{} of {} parts failed:\n{}", failures.len(), plan.only.len(), failures.join("\n"));
    }
    Ok(())
}

fn measure(name: Name, plan: &Plan) -> Result<Part> {
    let (quick, skip_ganesha, targets_only) = (plan.compare.quick, plan.compare.skip_ganesha, plan.targets_only);
    match name {
        Name::Compare => compare::run(&plan.compare),
        Name::Cold => cold::run(quick, skip_ganesha),
        Name::Failover => failover::run(quick, skip_ganesha),
        Name::Latency => latency::run(quick, targets_only),
        Name::Connections => connections::run(quick),
        Name::Clients => clients::run(quick, targets_only),
        Name::Cores => cores::run(quick),
        Name::Nodes => nodes::run(quick),
        Name::Entries => entries::run(quick, targets_only),
    }
}
