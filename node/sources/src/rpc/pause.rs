//! Retry delays.

use std::time::Duration;

use tokio::time::sleep;

/// Initial and maximum delay between connection attempts.
pub(crate) const PAUSE_MIN: Duration = Duration::from_millis(100);
pub(crate) const PAUSE_MAX: Duration = Duration::from_secs(5);

/// A random delay between half and all of `pause`, so that nodes do not reconnect at the same time.
pub(crate) fn jittered(pause: Duration) -> Duration {
    let share = (uuid::Uuid::new_v4().as_u128() % 512) as u32;
    pause / 2 + pause * share / 1024
}

/// Exponential backoff from 20 ms to 2 s.
#[derive(Debug, Default)]
pub(crate) struct Backoff(u32);

impl Backoff {
    /// Sleeps, and doubles the next delay.
    pub async fn wait(&mut self) {
        let pause = Duration::from_millis(20 << self.0.min(7)).min(Duration::from_secs(2));
        self.0 += 1;
        sleep(pause).await;
    }
}
