//! What keeps the connections to a file server alive, whatever its protocol: deadlines, probes and reconnection.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use forebay_vfs::SourceError;
use tokio_util::sync::CancellationToken;

use super::{
    backoff::{self, RECONNECT_DELAY_MAX},
    deadline::{self, Outage},
    export_share::ExportShare,
    flow::Flow,
    link::Link,
    path,
    pool::Pool,
};
use crate::counters::ConnectionState;

/// The connections of an export to its file server.
pub(crate) trait Supervised: Sync {
    fn outage(&self) -> &Outage;
    fn call_timeout(&self) -> Duration;
    fn share(&self) -> &ExportShare;
    fn flow(&self) -> &Flow;
    /// The open connections.
    fn links(&self) -> Vec<Arc<Link>>;
    fn dialer(&self) -> &forebay_client::socket::Dialer;
    /// Sends NULL if the connection has been silent for this long.
    fn probe(&self, link: &Link, silence: Duration);
    /// Closes the connections that have been unresponsive for too long.
    fn close_unresponsive(&self);

    /// Runs a read-only request. It fails after the call timeout, or sooner if the source is down.
    fn with_deadline<T>(
        &self,
        work: impl Future<Output = Result<T, SourceError>>,
    ) -> impl Future<Output = Result<T, SourceError>> {
        deadline::with_deadline(work, self.outage(), self.call_timeout(), || {
            self.check_links(self.share().has_siblings())
        })
    }

    /// Runs a READ whose data will be cached. It is abandoned only if the source is down.
    fn with_watchdog<T>(
        &self,
        work: impl Future<Output = Result<T, SourceError>>,
    ) -> impl Future<Output = Result<T, SourceError>> {
        deadline::with_watchdog(work, self.outage(), self.call_timeout(), || self.check_links(true))
    }

    /// A probe keeps the connections open to a server that is alive, but slow or hung on one file system.
    fn check_links(&self, should_probe: bool) {
        self.close_unresponsive();
        for link in self.links().iter().filter(|_| should_probe) {
            self.probe(link, self.call_timeout() / 4);
        }
    }

    /// See [`RemoteSource::answers`](forebay_vfs::remote::RemoteSource::answers).
    async fn answers(&self, insists: bool) -> Option<bool> {
        if self.outage().is_down() {
            return Some(false);
        }
        path::answers(self.dialer(), &self.links(), insists, |link| self.probe(link, Duration::ZERO)).await
    }
}

/// Keeps the connection at `index` of a pool open while the pool wants it, until `stop`. `dial` opens and installs one.
/// `on_failure` is called if that fails, or if the connection closes before any reply.
pub(crate) async fn maintain_link<F: Future<Output = Option<Arc<Link>>>>(
    (pool, index): (&Pool, usize),
    (state, stop): (&ConnectionState, &CancellationToken),
    mut dial: impl FnMut() -> F,
    on_failure: impl Fn(),
) {
    let mut delays = backoff::reconnects();
    while stop.run_until_cancelled(pool.until_wanted(index)).await.is_some() {
        if let Some(link) = dial().await {
            state.connected();
            let start = Instant::now();
            stop.run_until_cancelled(pool.until_closed(index, &link)).await;
            state.disconnected();
            if link.has_received() || start.elapsed() > RECONNECT_DELAY_MAX {
                delays = backoff::reconnects();
                continue;
            }
        }
        if !stop.is_cancelled() {
            on_failure();
        }
        stop.run_until_cancelled(backoff::wait(&mut delays)).await;
    }
}
