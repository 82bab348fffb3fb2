//! A short history check. `docs/internals/chaos.md` says how to run longer ones.

use std::time::Duration;

use anyhow::{Result, ensure};
use forebay_chaos::history::{Options, run};

#[test]
fn history_satisfies_the_documented_guarantees() -> Result<()> {
    check(crate::seed() | 1)
}

#[test]
fn history_without_read_ahead_satisfies_them_too() -> Result<()> {
    check(crate::seed().next_multiple_of(2))
}

fn check(seed: u64) -> Result<()> {
    let report = run(&Options::new(seed, Duration::from_secs(45)), None)?;
    println!("{report}");
    ensure!(report.violations.is_empty(), "{report}");
    ensure!(
        report.faults.len() >= 2 && report.coverage.iter().all(|(_, count)| *count > 0),
        "too little was checked: {report}"
    );
    Ok(())
}
