//! Retry delays.

use std::time::Duration;

use tokio::time::sleep;

/// Initial and maximum delay between connection attempts.
pub(crate) const RECONNECT_DELAY_MIN: Duration = Duration::from_millis(100);
pub(crate) const RECONNECT_DELAY_MAX: Duration = Duration::from_secs(5);

/// A random delay between half and all of `delay`, so that nodes do not reconnect at the same time.
pub(crate) fn jittered(delay: Duration) -> Duration {
    let share = (uuid::Uuid::new_v4().as_u128() % 512) as u32;
    delay / 2 + delay * share / 1024
}

/// Exponential backoff from 20 ms to 2 s.
#[derive(Debug, Default)]
pub(crate) struct Backoff(u32);

impl Backoff {
    /// Sleeps, and doubles the next delay.
    pub async fn wait(&mut self) {
        let delay = Duration::from_millis(20 << self.0.min(7)).min(Duration::from_secs(2));
        self.0 += 1;
        sleep(delay).await;
    }
}
