//! The report's parts, one after the other.
//!
//! Invariant: each is kept as soon as it is there; one that fails is named at the end and keeps the others from nothing.

use std::path::PathBuf;

use anyhow::{Result, bail};

use crate::{
    compare::{self, cold, failover},
    published,
    report::{Machine, Name, Part, progress},
    scale::{clients, connections, cores, entries, latency, nodes},
};

#[derive(Clone, Debug)]
pub struct Plan {
    /// In this order.
    pub only: Vec<Name>,
    /// Where results go.
    pub out: PathBuf,
    /// Only what targets are about.
    pub targets_only: bool,
    /// How running servers are compared; whether it is all quick.
    pub compare: compare::Options,
}

/// Measures and reports.
///
/// # Errors
/// When a part failed, after all others have been measured.
pub fn run(plan: &Plan) -> Result<()> {
    for doubt in Machine::now().doubts() {
        eprintln!("{doubt}");
    }
    let mut failures = Vec::new();
    for name in &plan.only {
        if let Err(error) = measure(*name, plan).and_then(|part| part.publish(&plan.out)) {
            let failure = format!("{name:?}: {error:#}");
            eprintln!("{failure}");
            failures.push(failure);
        }
    }
    progress(&format!("the report is {}", plan.out.join("report.md").display()));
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
        Name::Published => published::run(quick),
    }
}
