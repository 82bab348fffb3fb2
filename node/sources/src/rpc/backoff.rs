//! Retry delays.

use std::time::Duration;

use backon::{BackoffBuilder as _, ExponentialBackoff, ExponentialBuilder};

/// The bounds of the delay between connection attempts.
pub(crate) const RECONNECT_DELAY_MIN: Duration = Duration::from_millis(100);
pub(crate) const RECONNECT_DELAY_MAX: Duration = Duration::from_secs(5);

pub(crate) const ENDLESS: ExponentialBuilder = ExponentialBuilder::new().without_max_times();

/// The delays between connection attempts. Jitter, which up to doubles each, keeps nodes from reconnecting together.
pub(crate) fn reconnects() -> ExponentialBackoff {
    ENDLESS.with_min_delay(RECONNECT_DELAY_MIN / 2).with_max_delay(RECONNECT_DELAY_MAX / 2).with_jitter().build()
}

/// The delays before a call is repeated.
pub(crate) fn retries() -> ExponentialBackoff {
    ENDLESS.with_min_delay(Duration::from_millis(20)).with_max_delay(Duration::from_secs(2)).build()
}

/// Sleeps for the next delay.
pub(crate) async fn wait(delays: &mut ExponentialBackoff) {
    tokio::time::sleep(delays.next().unwrap_or_default()).await;
}
