//! A short history check. `docs/internals/chaos.md` says how to run longer ones. `FOREBAY_CHAOS_SEED` sets the seed.

use std::time::Duration;

use anyhow::{Result, ensure};
use forebay_chaos::history::{Options, run};

#[test]
fn history_satisfies_the_documented_guarantees() -> Result<()> {
    let seed = std::env::var("FOREBAY_CHAOS_SEED").ok().and_then(|text| text.parse().ok()).unwrap_or(1);
    let report = run(&Options::new(seed, Duration::from_secs(45)), None)?;
    println!("{report}");
    ensure!(report.violations.is_empty(), "{report}");
    ensure!(
        report.faults.len() >= 2 && report.coverage.iter().all(|(_, count)| *count > 0),
        "too little was checked: {report}"
    );
    Ok(())
}
