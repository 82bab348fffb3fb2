//! Some seeds of the differential test. `docs/internals/chaos.md` says how to run more.

use std::process::Command;

use anyhow::{Result, ensure};
use forebay_chaos::{
    differential::{Work, run},
    lab,
};
use forebay_fixtures::known_differences::KnownDifferences;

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

/// The seeds of the known differences, and one more.
#[test]
fn applications_see_what_a_direct_mount_shows() -> Result<()> {
    let known = KnownDifferences::of("differential");
    let mut seeds = known.seeds();
    seeds.insert(crate::seed());
    for seed in seeds {
        let report = run(&Work::Seed(seed), None, None)?;
        print!("seed {seed}: {}", report.text);
        known.check(seed, report.kinds()).map_err(anyhow::Error::msg)?;
    }
    Ok(())
}
