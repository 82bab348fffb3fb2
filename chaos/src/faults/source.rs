//! Source faults: restarts and stalls.

use std::time::Duration;

use anyhow::Result;

use crate::stage::Stage;

/// Kills the source with SIGKILL and restarts it 1 to 5 s later.
pub fn restart(stage: &mut Stage<'_>) -> Result<()> {
    stage.source_forgets();
    let fault = stage.begins("kill -9 of the source", &[]);
    stage.fleet.kill_source();
    let away = stage.some_time(Duration::from_secs(1), Duration::from_secs(5));
    stage.pass(away)?;
    stage.fleet.start_source()?;
    stage.is_over(fault);
    Ok(())
}

/// Freezes the source for 4 to 12 s.
pub fn stall(stage: &mut Stage<'_>) -> Result<()> {
    let length = stage.some_time(Duration::from_secs(4), Duration::from_secs(12));
    let fault = stage.begins(&format!("the source stalls for {:.1} s", length.as_secs_f64()), &[]);
    stage.fleet.signal_source(libc::SIGSTOP);
    stage.pass(length)?;
    stage.fleet.signal_source(libc::SIGCONT);
    stage.is_over(fault);
    Ok(())
}
