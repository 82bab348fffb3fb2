//! Timeouts for calls to a source, and the outage state that shortens them.

use std::{
    future::Future,
    sync::atomic::{AtomicBool, Ordering::SeqCst},
    time::Duration,
};

use forebay_percore::time::{sleep, sleep_until};
use forebay_vfs::{SourceError, mutation::Permit};
use tokio::{sync::watch, time::Instant};

/// Read-only calls fail once the source has been down this long. It is longer than a reconnect takes.
const OUTAGE_GRACE: Duration = Duration::from_millis(800);

/// The longest that a fetch waits for a source that is alive.
const FETCH_TIMEOUT: Duration = Duration::from_secs(600);

/// Whether a source is down, and since when.
#[derive(Debug)]
pub(crate) struct Outage {
    since: watch::Sender<Option<Instant>>,
    /// Whether `since` is set. Every call reads it.
    is_down: AtomicBool,
}

impl Outage {
    /// Starts in the down state, because the source has not been reached yet.
    pub fn new() -> Self {
        Self { since: watch::Sender::new(Some(Instant::now())), is_down: true.into() }
    }

    /// Whether the source is down.
    pub fn is_down(&self) -> bool {
        self.is_down.load(SeqCst)
    }

    /// Records whether the source is down. Returns `true` if the state changed.
    pub fn set(&self, down: bool) -> bool {
        self.since.send_if_modified(|since| {
            let changed = self.is_down.swap(down, SeqCst) != down;
            if changed {
                *since = down.then(Instant::now);
            }
            changed
        })
    }

    /// Completes when the source is down.
    pub async fn begins(&self) {
        self.lasts(Duration::ZERO).await;
    }

    /// Completes when the current outage has lasted for the given time. That counts from the start of the outage, so
    /// that later requests, many of which the cache can serve, do not each wait again.
    pub(crate) async fn lasts(&self, duration: Duration) {
        // Most calls end during this wait, and so never subscribe.
        if !self.is_down() && !duration.is_zero() {
            sleep(duration).await;
        }
        let mut receiver = self.since.subscribe();
        loop {
            let since = receiver.wait_for(Option::is_some).await.map(|since| *since);
            let Ok(Some(since)) = since else { return std::future::pending().await };
            sleep_until(since + duration).await;
            if *receiver.borrow() == Some(since) {
                return;
            }
        }
    }
}

/// Runs a read-only request. It fails early if the source is down, and otherwise after `limit`. `check_links` is called
/// after half of `limit` and at its end.
pub(crate) async fn with_deadline<T>(
    work: impl Future<Output = Result<T, SourceError>>,
    outage: &Outage,
    limit: Duration,
    check_links: impl Fn(),
) -> Result<T, SourceError> {
    let deadline = async {
        for _ in 0..2 {
            sleep(limit / 2).await;
            check_links();
        }
    };
    tokio::select! {
        biased;
        done = work => done,
        () = outage.lasts(OUTAGE_GRACE.min(limit)) => Err(SourceError::Unavailable),
        () = deadline => Err(SourceError::Unavailable),
    }
}

/// Runs `work` while the permit, if there is one, is valid. `None`: it expired.
pub(crate) async fn guarded<T>(permit: Option<&Permit>, work: impl Future<Output = T>) -> Option<T> {
    match permit {
        Some(permit) => permit.guard(work).await,
        None => Some(work.await),
    }
}

/// Runs a fetch until it completes or the source is down. `check_links` is called twice per `call_timeout`, and detects
/// the outage of a source that has become silent.
pub(crate) async fn with_watchdog<T>(
    work: impl Future<Output = Result<T, SourceError>>,
    outage: &Outage,
    call_timeout: Duration,
    check_links: impl Fn(),
) -> Result<T, SourceError> {
    let watchdog = async {
        let deadline = Instant::now() + FETCH_TIMEOUT;
        while Instant::now() < deadline {
            sleep(call_timeout / 2).await;
            check_links();
        }
    };
    tokio::select! {
        biased;
        done = work => done,
        () = outage.lasts(OUTAGE_GRACE.min(call_timeout)) => Err(SourceError::Unavailable),
        () = watchdog => Err(SourceError::Unavailable),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The time until a request to an unresponsive source fails.
    async fn time_to_fail(outage: &Outage, limit: Duration) -> Duration {
        let start = Instant::now();
        let work = std::future::pending::<Result<(), SourceError>>();
        assert_eq!(with_deadline(work, outage, limit, || ()).await, Err(SourceError::Unavailable));
        start.elapsed()
    }

    #[tokio::test(start_paused = true)]
    async fn outage_delays_only_the_first_call() {
        let (outage, long) = (Outage::new(), Duration::from_secs(60));
        assert!(!outage.set(true), "a repeated report does not restart the outage");
        assert!(time_to_fail(&outage, long).await > OUTAGE_GRACE / 2);
        let start = Instant::now();
        for _ in 0..100 {
            time_to_fail(&outage, long).await;
        }
        assert!(start.elapsed() < OUTAGE_GRACE * 20, "{:?}", start.elapsed());
        assert_eq!(
            with_deadline(std::future::ready(Ok(7)), &outage, long, || ()).await,
            Ok(7),
            "a ready result is returned"
        );
        assert!(outage.set(false) && !outage.is_down());
        let short = OUTAGE_GRACE / 4;
        assert!(time_to_fail(&outage, short).await >= short, "the source is up but does not respond");
        let (took, ()) = tokio::join!(time_to_fail(&outage, long), async {
            outage.set(true);
            sleep(OUTAGE_GRACE / 2).await;
            outage.set(false);
            outage.set(true);
        });
        assert!(took >= OUTAGE_GRACE * 3 / 2, "the source recovered in between: {took:?}");
    }
}
