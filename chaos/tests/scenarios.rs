//! A selection of scenarios for `make test`, run sequentially in about six minutes. `docs/internals/chaos.md` explains how to run
//! the others, and for longer. `FOREBAY_CHAOS_SEED` sets the seed (default 1).
//!
//! Latency limits are multiplied by four, because these are debug builds on a shared machine.

use anyhow::{Result, ensure};
use forebay_chaos::scenarios::run::{Plan, run};

/// The scenario that runs with floating addresses, and with one kernel on NFSv3.
const FLOATING: &str = "kill-follower";
/// Scenario names, each with its number of kernel clients.
const SELECTION: &[(&str, u16)] =
    &[("kill-home", 2), ("spot-drain", 1), ("stop-cont", 0), ("partition", 0), ("source-restart", 0), (FLOATING, 2)];

#[test]
fn selected_scenarios_pass() -> Result<()> {
    let seed = std::env::var("FOREBAY_CHAOS_SEED").ok().and_then(|text| text.parse().ok()).unwrap_or(1);
    let mut broken = Vec::new();
    for (scenario, kernels) in SELECTION {
        let plan = Plan {
            scenario: (*scenario).to_owned(),
            seed,
            seconds: 1,
            clients: 40,
            pause_ms: 200,
            kernels: *kernels,
            nconnect: 1,
            patience: 4.0,
            node_options: Vec::new(),
            // Use TLS in the scenario that migrates clients.
            encrypted: *scenario == "spot-drain",
            kernel_tls: false,
            nfs3_kernels: (*scenario == FLOATING).into(),
            floating: *scenario == FLOATING,
            old: None,
        };
        let report = run(&plan, None)?;
        let markdown = report.markdown();
        if report.passed() {
            // Print one line for a pass, so that failures stand out.
            println!("{}", markdown.lines().next().unwrap_or_default());
            continue;
        }
        println!("{markdown}");
        let violations = report.verdicts.iter().filter(|(_, verdict)| verdict.is_broken());
        broken.extend(violations.map(|(property, verdict)| format!("{scenario}: {property}: {verdict:?}")));
    }
    ensure!(broken.is_empty(), "with seed {seed}, see above:\n{}", broken.join("\n"));
    Ok(())
}
