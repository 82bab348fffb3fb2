//! Waits for a condition. The peer tests include this file without the other fixtures.

use std::time::{Duration, Instant};

/// Longer than any awaited event takes, even on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(20);
/// Short, because some tests measure how long an event takes.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Polls until `condition` is true, and fails after [`TIMEOUT`].
pub async fn eventually(what: &str, mut condition: impl FnMut() -> bool) {
    let begun = Instant::now();
    while !condition() {
        assert!(begun.elapsed() < TIMEOUT, "not within {TIMEOUT:?}: {what}");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
