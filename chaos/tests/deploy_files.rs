//! Runs the checks of `deploy/tests/files`.

use std::process::Command;

use anyhow::{Result, ensure};
use forebay_chaos::lab::{auto_scaling::tools, server::forebay_binary};

fn check(part: &str) -> Result<()> {
    let mut python = Command::new(tools()?.join("bin/python"));
    python.args(["-B", concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/tests/files/run.py")]);
    ensure!(python.arg(forebay_binary()?).arg(part).status()?.success(), "see the checks above");
    Ok(())
}

#[test]
fn units_alerts_dashboard_and_manifests_are_valid() -> Result<()> {
    check("files")
}

#[test]
fn terraform_examples_apply_to_an_emulator() -> Result<()> {
    check("aws")
}

#[test]
fn containers_of_the_chart_serve_and_restart() -> Result<()> {
    check("containers")
}
