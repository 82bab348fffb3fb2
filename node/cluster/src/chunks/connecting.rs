//! Connects to a peer and reconnects with exponential backoff. [`super::asking`] drives the established connection.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use tokio::{net::TcpStream, task::JoinSet, time::timeout};

use super::{
    asking::{self, Asking},
    greet::{self, GreetError, Greeted},
    link::{Link, LinkState},
    shared::PeerShared,
};

/// A connection that lasted this long resets the backoff.
const GOOD: Duration = Duration::from_secs(5);

/// Keeps `link` connected until the peer is closed. `all` holds every link to the peer, for its gauges.
pub(super) async fn keep(shared: Arc<PeerShared>, link: Arc<Link>, all: Vec<Arc<Link>>) {
    let tell = || shared.gauges.tell(all.iter().any(|link| link.is_up()), &shared.latency);
    // Fail the queued requests however this task ends.
    let _down = DownWhenDropped(&link);
    let (shortest, longest) = shared.options.pauses;
    let mut pause = shortest;
    let mut worn = JoinSet::new();
    loop {
        let established = tokio::select! {
            established = establish(&shared) => established,
            () = shared.closed.cancelled() => break,
        };
        match established {
            Ok(greeted) => {
                let since = Instant::now();
                shared.saw(greeted.hello.epoch);
                link.set(LinkState::Up);
                shared.metrics.connections_out.increment(1.0);
                tell();
                let mut asking = Asking::new(shared.clone(), link.clone(), greeted);
                let ended = asking.run(Asking::is_worn, tell).await;
                shared.metrics.connections_out.decrement(1.0);
                if ended.is_ok() && asking.is_worn() {
                    // The link stays up: new requests wait for the next connection while the old one receives its last
                    // replies.
                    while worn.try_join_next().is_some() {}
                    worn.spawn(hear_out(shared.clone(), asking));
                    pause = shortest;
                    continue;
                }
                drop(asking);
                link.set(LinkState::Down);
                if let Err(error) = ended {
                    lost(&shared, &error);
                }
                tell();
                // Reconnect at once, since the peer may already have restarted. Back off if the connection was
                // short-lived.
                if since.elapsed() > GOOD {
                    pause = shortest;
                    continue;
                }
            }
            Err(error) => {
                link.set(LinkState::Down);
                tell();
                refused(&shared, &error);
            }
        }
        tokio::select! {
            () = tokio::time::sleep(jittered(pause)) => {}
            () = shared.closed.cancelled() => break,
        }
        pause = (pause * 2).min(longest);
    }
}

async fn hear_out(shared: Arc<PeerShared>, mut asking: Asking) {
    if let Err(error) = asking.run(Asking::is_idle, || {}).await {
        lost(&shared, &error);
    }
}

struct DownWhenDropped<'a>(&'a Link);

impl Drop for DownWhenDropped<'_> {
    fn drop(&mut self) {
        self.0.set(LinkState::Down);
    }
}

async fn establish(shared: &PeerShared) -> Result<Greeted, GreetError> {
    let connected = timeout(greet::CONNECT, TcpStream::connect(shared.address)).await;
    let stream = connected.map_err(|_| GreetError::Silent)?.map_err(GreetError::Io)?;
    greet::connect(&shared.identity, shared.node, shared.epoch(), stream).await
}

fn refused(shared: &PeerShared, error: &GreetError) {
    shared.metrics.connect_failures.increment(1);
    match error.refusal() {
        Some(reason) => {
            shared.metrics.refuse(reason);
            tracing::warn!(node = shared.node.0, address = %shared.address, %error, "peer handshake rejected");
        }
        None => tracing::debug!(node = shared.node.0, address = %shared.address, %error, "cannot connect to peer"),
    }
}

fn lost(shared: &PeerShared, error: &asking::AskingError) {
    tracing::info!(node = shared.node.0, address = %shared.address, %error, "peer connection lost");
    if let Some(reason) = error.refusal() {
        shared.metrics.refuse(reason);
    }
}

/// A random duration between half and all of `pause`, so that nodes do not reconnect simultaneously.
fn jittered(pause: Duration) -> Duration {
    let share = (uuid::Uuid::new_v4().as_u128() % 512) as u32;
    pause / 2 + pause * share / 1024
}
