//! Checks that the root of a configured export can be opened: at the start, while that fails, and when an operator asks.

use std::{
    sync::{Arc, Weak},
    time::{Duration, Instant},
};

use forebay_sources::metered::{MeteredSource, unattended};
use forebay_vfs::{
    SourceError,
    remote::{RequestContext, SourceCalls as _},
};
use parking_lot::Mutex;
use tokio::sync::Notify;

const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// A source that works gets one check in this time, unless an operator asks.
const INTERVAL: Duration = Duration::from_secs(600);
/// A result of this age is checked again when an operator asks.
const FRESH_FOR: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(super) struct RootCheck {
    /// The time and the error of the last check.
    last: Mutex<Option<(Instant, Option<SourceError>)>>,
    wanted: Notify,
    finished: Notify,
}

impl RootCheck {
    pub(super) fn error(&self) -> Option<SourceError> {
        self.last.lock().and_then(|(_, error)| error)
    }

    /// Waits for a recent result.
    pub(super) async fn refresh(&self) {
        let finished = self.finished.notified();
        if self.last.lock().is_none_or(|(at, _)| at.elapsed() > FRESH_FOR) {
            self.wanted.notify_waiters();
            finished.await;
        }
    }

    /// Returns when the source is dropped.
    pub(super) async fn run(self: Arc<Self>, source: Weak<MeteredSource>) {
        while let Some(source) = source.upgrade() {
            let error = unattended(source.root(&RequestContext::as_root())).await.err();
            drop(source);
            let wanted = self.wanted.notified();
            *self.last.lock() = Some((Instant::now(), error));
            self.finished.notify_waiters();
            let _ = tokio::time::timeout(if error.is_some() { RETRY_INTERVAL } else { INTERVAL }, wanted).await;
        }
    }
}
