//! Timeouts for calls to a source, and the outage state that shortens them.

use std::{future::Future, time::Duration};

use forebay_vfs::{SourceError, mutation::Permit};
use tokio::{
    sync::watch,
    time::{Instant, sleep, sleep_until},
};

/// Read-only calls fail once the source has been down this long. It is longer than a reconnect takes.
const DOWN_PATIENCE: Duration = Duration::from_millis(800);

/// The longest that a fetch waits for a source that is alive.
const FETCH_MAX: Duration = Duration::from_secs(600);

/// Whether a source is down, and since when.
#[derive(Debug)]
pub(crate) struct Outage(watch::Sender<Option<Instant>>);

impl Outage {
    /// Starts in the down state, because the source has not been reached yet.
    pub fn new() -> Self {
        Self(watch::Sender::new(Some(Instant::now())))
    }

    /// Whether the source is down.
    pub fn is_on(&self) -> bool {
        self.0.borrow().is_some()
    }

    /// Records whether the source is down. Returns `true` if the state changed.
    pub fn set(&self, down: bool) -> bool {
        self.0.send_if_modified(|since| {
            let is_news = since.is_some() != down;
            if is_news {
                *since = down.then(Instant::now);
            }
            is_news
        })
    }

    /// Completes when the current outage has lasted for the given time. That counts from the start of the outage, so
    /// that later requests, many of which the cache can serve, do not each wait again.
    async fn lasts(&self, patience: Duration) {
        let mut watching = self.0.subscribe();
        loop {
            let since = watching.wait_for(Option::is_some).await.map(|since| *since);
            let Ok(Some(since)) = since else { return std::future::pending().await };
            sleep_until(since + patience).await;
            if *watching.borrow() == Some(since) {
                return;
            }
        }
    }
}

/// Runs a read-only request. It fails early if the source is down. Otherwise it fails after `limit`, and calls
/// `silent`.
pub(crate) async fn asking<T>(
    work: impl Future<Output = Result<T, SourceError>>,
    outage: &Outage,
    limit: Duration,
    silent: impl FnOnce(),
) -> Result<T, SourceError> {
    tokio::select! {
        biased;
        done = work => done,
        () = outage.lasts(DOWN_PATIENCE.min(limit)) => Err(SourceError::Unavailable),
        () = sleep(limit) => {
            silent();
            Err(SourceError::Unavailable)
        }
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
pub(crate) async fn fetching<T>(
    work: impl Future<Output = Result<T, SourceError>>,
    outage: &Outage,
    call_timeout: Duration,
    check_links: impl Fn(),
) -> Result<T, SourceError> {
    let watchdog = async {
        let deadline = Instant::now() + FETCH_MAX;
        while Instant::now() < deadline {
            sleep(call_timeout / 2).await;
            check_links();
        }
    };
    tokio::select! {
        biased;
        done = work => done,
        () = outage.lasts(DOWN_PATIENCE.min(call_timeout)) => Err(SourceError::Unavailable),
        () = watchdog => Err(SourceError::Unavailable),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The time until a request to an unresponsive source fails.
    async fn given_up(outage: &Outage, limit: Duration) -> Duration {
        let began = Instant::now();
        let work = std::future::pending::<Result<(), SourceError>>();
        assert_eq!(asking(work, outage, limit, || ()).await, Err(SourceError::Unavailable));
        began.elapsed()
    }

    #[tokio::test(start_paused = true)]
    async fn outage_delays_only_the_first_call() {
        let (outage, long) = (Outage::new(), Duration::from_secs(60));
        assert!(!outage.set(true), "a repeated report does not restart the outage");
        assert!(given_up(&outage, long).await > DOWN_PATIENCE / 2);
        let began = Instant::now();
        for _ in 0..100 {
            given_up(&outage, long).await;
        }
        assert!(began.elapsed() < DOWN_PATIENCE * 20, "{:?}", began.elapsed());
        assert_eq!(asking(std::future::ready(Ok(7)), &outage, long, || ()).await, Ok(7), "a ready result is returned");
        assert!(outage.set(false) && !outage.is_on());
        let short = DOWN_PATIENCE / 4;
        assert!(given_up(&outage, short).await >= short, "the source is up but does not respond");
        let (took, ()) = tokio::join!(given_up(&outage, long), async {
            outage.set(true);
            sleep(DOWN_PATIENCE / 2).await;
            outage.set(false);
            outage.set(true);
        });
        assert!(took >= DOWN_PATIENCE * 3 / 2, "the source recovered in between: {took:?}");
    }
}
