//! Source faults: restarts and stalls.

use std::time::Duration;

use anyhow::Result;

use crate::harness::Harness;

/// Kills the source with SIGKILL and restarts it 1 to 5 s later.
pub fn restart(harness: &mut Harness<'_>) -> Result<()> {
    harness.save_source_counter();
    let fault = harness.begin_fault("kill -9 of the source", &[]);
    harness.cluster.kill_source();
    let downtime = harness.random_duration(Duration::from_secs(1), Duration::from_secs(5));
    harness.sleep(downtime)?;
    harness.cluster.start_source()?;
    harness.end_fault(fault);
    Ok(())
}

/// Freezes the source for 4 to 12 s.
pub fn stall(harness: &mut Harness<'_>) -> Result<()> {
    let duration = harness.random_duration(Duration::from_secs(4), Duration::from_secs(12));
    let fault = harness.begin_fault(&format!("the source stalls for {:.1} s", duration.as_secs_f64()), &[]);
    harness.cluster.signal_source(libc::SIGSTOP);
    harness.sleep(duration)?;
    harness.cluster.signal_source(libc::SIGCONT);
    harness.end_fault(fault);
    Ok(())
}
