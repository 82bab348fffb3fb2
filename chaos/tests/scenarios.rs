//! One fault of some scenarios. `docs/internals/chaos.md` explains how to run the others, and for longer.

use anyhow::{Context as _, Result, ensure};
use forebay_chaos::scenarios::run::{Plan, run};

fn short(scenario: &str) -> Plan {
    Plan::short(scenario, crate::seed())
}

fn check(plan: &Plan) -> Result<()> {
    let report = run(plan, None)?;
    println!("{}", report.markdown());
    ensure!(report.passed(), "an invariant is broken; see the report above");
    Ok(())
}

#[test]
fn kill_home() -> Result<()> {
    check(&Plan { kernels: 2, ..short("kill-home") })
}

#[test]
fn spot_drain() -> Result<()> {
    check(&Plan { kernels: 1, ..short("spot-drain") })
}

#[test]
fn spot_drain_with_tls() -> Result<()> {
    check(&Plan { kernels: 1, encrypted: true, ..short("spot-drain") })
}

#[test]
fn stop_and_continue() -> Result<()> {
    check(&short("stop-cont"))
}

#[test]
fn partition() -> Result<()> {
    check(&short("partition"))
}

#[test]
fn grey_network() -> Result<()> {
    check(&Plan { kernels: 2, ..short("grey-network") })
}

#[test]
fn grey_disks_with_floating_addresses() -> Result<()> {
    check(&Plan { kernels: 2, floating: true, ..short("grey-disks") })
}

#[test]
fn source_restart() -> Result<()> {
    check(&short("source-restart"))
}

#[test]
fn kill_follower_with_floating_addresses_and_nfs3() -> Result<()> {
    check(&Plan { kernels: 2, nfs3_kernels: 1, floating: true, ..short("kill-follower") })
}

#[test]
fn upgrade_from_the_previous_release_and_back() -> Result<()> {
    let old =
        std::env::var_os("FOREBAY_PREVIOUS").context("this needs FOREBAY_PREVIOUS: run make test-long ONLY=upgrade")?;
    check(&Plan { kernels: 1, old: Some(old.into()), ..short("upgrade") })
}
