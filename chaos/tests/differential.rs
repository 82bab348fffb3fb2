//! One seed of the differential test. `docs/internals/chaos.md` says how to run more.

use std::process::Command;

use anyhow::{Result, ensure};
use forebay_chaos::{
    differential::{Work, run},
    lab,
};

#[test]
fn oracle_finds_planted_faults_and_scripts_repeat() -> Result<()> {
    let directory = concat!(env!("CARGO_MANIFEST_DIR"), "/src/differential");
    lab::run(Command::new("python3").current_dir(directory).args(["-B", "-m", "unittest"])).map(drop)
}

/// Sequences that few seeds generate. Each has its own export, so that no other one causes a repair of its names.
#[test]
fn files_in_use_survive_their_replacement() -> Result<()> {
    let report = run(&Work::Script(include_str!("replacements.txt").to_owned()), None, None)?;
    ensure!(!report.has_differences, "{}", report.text);
    Ok(())
}

#[test]
fn applications_see_what_a_direct_mount_shows() -> Result<()> {
    let seed = crate::seed();
    let report = run(&Work::Seed(seed), None, None)?;
    ensure!(!report.has_differences, "seed {seed}:\n{}", report.text);
    print!("seed {seed}: {}", report.text);
    Ok(())
}
