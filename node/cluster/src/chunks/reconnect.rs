//! Connects to a peer and reconnects with exponential backoff. [`super::client_connection`] drives the established
//! connection.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use backon::{BackoffBuilder as _, ExponentialBuilder};
use tokio::{net::TcpStream, sync::OwnedSemaphorePermit, task::JoinSet, time::timeout};

use super::{
    client_connection::{self, ClientConnection},
    handshake::{self, Established, HandshakeError},
    link::{Link, LinkState},
    shared::PeerShared,
};

/// A connection that lasted this long resets the backoff.
const BACKOFF_RESET_AFTER: Duration = Duration::from_secs(5);

/// An added connection is closed after this many ping intervals without a request: 30 s by default.
const UNUSED_PINGS: u32 = 60;

/// Connects a link that was added for load, and drives it until it is unused or lost. `connecting` is released once the
/// link is up, or after the longest backoff if the peer does not accept it.
pub(super) async fn run_added(shared: Arc<PeerShared>, link: Arc<Link>, connecting: OwnedSemaphorePermit) {
    let _down = LinkDownGuard(&link);
    let established = match shared.closed.run_until_cancelled(establish(&shared)).await {
        Some(Ok(established)) => established,
        Some(Err(error)) => {
            report_connect_failure(&shared, &error);
            shared.closed.run_until_cancelled(tokio::time::sleep(shared.options.pauses.1)).await;
            return;
        }
        None => return,
    };
    link.set_state(LinkState::Up);
    drop(connecting);
    shared.metrics.connections_out.increment(1.0);
    let mut connection = ClientConnection::new(shared.clone(), link.clone(), established);
    let unused = shared.options.ping_after * UNUSED_PINGS;
    let result = connection.run(|it| it.is_exhausted() || it.retire_after(unused), || {}).await;
    link.set_state(LinkState::Down);
    shared.metrics.connections_out.decrement(1.0);
    match result {
        Ok(()) => drain(shared.clone(), connection).await,
        Err(error) => report_disconnect(&shared, &error),
    }
}

/// Keeps `link` connected until the peer is closed. `links` holds every link to the peer, for its gauges.
pub(super) async fn maintain(shared: Arc<PeerShared>, link: Arc<Link>, links: Vec<Arc<Link>>) {
    let update_gauges = || shared.gauges.update(links.iter().any(|link| link.is_up()), &shared.latency);
    // Fail the queued requests however this task ends.
    let _down = LinkDownGuard(&link);
    let (backoff_min, backoff_max) = shared.options.pauses;
    // Jitter, which up to doubles a delay, keeps nodes from reconnecting together.
    let delays = ExponentialBuilder::new().without_max_times().with_jitter();
    let delays = delays.with_min_delay(backoff_min / 2).with_max_delay(backoff_max / 2);
    let mut backoff = delays.build();
    let mut draining = JoinSet::new();
    loop {
        let result = tokio::select! {
            result = establish(&shared) => result,
            () = shared.closed.cancelled() => break,
        };
        match result {
            Ok(established) => {
                let connected_at = Instant::now();
                shared.observe_epoch(established.hello.epoch);
                link.set_state(LinkState::Up);
                shared.metrics.connections_out.increment(1.0);
                update_gauges();
                let mut connection = ClientConnection::new(shared.clone(), link.clone(), established);
                let result = connection.run(ClientConnection::is_exhausted, update_gauges).await;
                shared.metrics.connections_out.decrement(1.0);
                if result.is_ok() && connection.is_exhausted() {
                    // The link stays up: new requests wait for the next connection while the old one receives its last
                    // replies.
                    while draining.try_join_next().is_some() {}
                    draining.spawn(drain(shared.clone(), connection));
                    backoff = delays.build();
                    continue;
                }
                drop(connection);
                link.set_state(LinkState::Down);
                if let Err(error) = result {
                    report_disconnect(&shared, &error);
                }
                update_gauges();
                // Reconnect at once, since the peer may already have restarted. Back off if the connection was
                // short-lived.
                if connected_at.elapsed() > BACKOFF_RESET_AFTER {
                    backoff = delays.build();
                    continue;
                }
            }
            Err(error) => {
                link.set_state(LinkState::Down);
                update_gauges();
                report_connect_failure(&shared, &error);
            }
        }
        tokio::select! {
            () = tokio::time::sleep(backoff.next().unwrap_or(backoff_max)) => {}
            () = shared.closed.cancelled() => break,
        }
    }
    // The links' last updates may have overtaken each other.
    shared.gauges.update(false, &shared.latency);
}

async fn drain(shared: Arc<PeerShared>, mut connection: ClientConnection) {
    if let Err(error) = connection.run(ClientConnection::is_idle, || {}).await {
        report_disconnect(&shared, &error);
    }
}

struct LinkDownGuard<'a>(&'a Link);

impl Drop for LinkDownGuard<'_> {
    fn drop(&mut self) {
        self.0.set_state(LinkState::Down);
    }
}

async fn establish(shared: &PeerShared) -> Result<Established, HandshakeError> {
    let connected = timeout(handshake::CONNECT_TIMEOUT, TcpStream::connect(shared.address)).await;
    let stream = connected.map_err(|_| HandshakeError::TimedOut)?.map_err(HandshakeError::Io)?;
    handshake::connect(&shared.identity, shared.node, shared.epoch(), stream).await
}

fn report_connect_failure(shared: &PeerShared, error: &HandshakeError) {
    shared.metrics.connect_failures.increment(1);
    error.refusal().into_iter().for_each(|reason| shared.metrics.refuse(reason));
    // A node that is joining has bound its port, but does not respond yet.
    match error.refusal().filter(|_| !matches!(error, HandshakeError::TimedOut)) {
        Some(_) => {
            tracing::warn!(node = shared.node.0, address = %shared.address, %error, "peer handshake rejected");
        }
        None => tracing::debug!(node = shared.node.0, address = %shared.address, %error, "cannot connect to peer"),
    }
}

fn report_disconnect(shared: &PeerShared, error: &client_connection::ClientError) {
    tracing::info!(node = shared.node.0, address = %shared.address, %error, "peer connection lost");
    if let Some(reason) = error.refusal() {
        shared.metrics.refuse(reason);
    }
}
