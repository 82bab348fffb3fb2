//! The chunk server: accepts connections from peers and serves their requests from a [`ChunkProvider`].
//!
//! Connections, requests in flight and buffered bytes are bounded. On shutdown every started request is completed or
//! aborted, and no task remains.

use std::{
    sync::{Arc, atomic::AtomicUsize},
    time::Duration,
};

use tokio::{
    net::{TcpListener, TcpStream},
    sync::{OwnedSemaphorePermit, Semaphore},
};
use tokio_util::sync::CancellationToken;

pub use super::provider::{Caller, ChunkProvider, FillNotifier, PeerServerOptions, Provided};
use super::{
    handshake,
    metrics::{PeerMetrics, Refused},
    provider::Shared,
    server_connection::ServerConnection,
};
use crate::{identity::PeerIdentity, listen::Acceptor};

/// Maximum concurrent handshakes. They cost signatures, and unauthenticated hosts can start them.
const HANDSHAKES_MAX: usize = 256;
/// Allows four connections from each of 500 nodes, plus some for peers that reconnect before their old connection is
/// found dead.
const ACCEPTOR: Acceptor = Acceptor { whose: "peers", connections_max: 2_048, drain: Duration::from_secs(5) };

/// Serves peers until `drain` is cancelled, then waits a few seconds at most for requests in flight.
pub async fn serve(
    identity: PeerIdentity,
    provider: Arc<dyn ChunkProvider>,
    metrics: Arc<PeerMetrics>,
    options: PeerServerOptions,
    listener: TcpListener,
    drain: CancellationToken,
) {
    let (held_bytes, handshakes) = (AtomicUsize::new(0), Arc::new(Semaphore::new(HANDSHAKES_MAX)));
    let shared = Arc::new(Shared { identity, provider, metrics, options, held_bytes, handshakes });
    let on_accept = |stream, address| {
        let Ok(permit) = shared.handshakes.clone().try_acquire_owned() else {
            shared.metrics.refuse(Refused::Busy);
            return None;
        };
        let connection = serve_one(shared.clone(), stream, permit, drain.clone());
        Some(async move {
            if let Err(error) = connection.await {
                tracing::debug!(%address, %error, "peer connection closed");
            }
        })
    };
    ACCEPTOR.run(listener, drain.clone(), on_accept).await;
}

/// Why a connection ended, other than by the peer closing it.
#[derive(Debug, thiserror::Error)]
enum ServeError {
    #[error("{0}")]
    Handshake(#[from] handshake::HandshakeError),
    #[error("{0}")]
    Connection(#[from] super::server_connection::ConnectionError),
}

async fn serve_one(
    shared: Arc<Shared>,
    stream: TcpStream,
    handshake: OwnedSemaphorePermit,
    drain: CancellationToken,
) -> Result<(), ServeError> {
    let epoch = shared.provider.epoch();
    let established = tokio::select! {
        established = handshake::accept(&shared.identity, epoch, stream) => established,
        () = drain.cancelled() => return Ok(()),
    };
    drop(handshake);
    let established = established.inspect_err(|error| {
        if let Some(reason) = error.refusal() {
            shared.metrics.refuse(reason);
            tracing::warn!(%error, "peer handshake rejected");
        }
    })?;
    shared.metrics.connections_in.increment(1.0);
    let result = ServerConnection::new(&shared, established).run(&drain).await;
    shared.metrics.connections_in.decrement(1.0);
    result.inspect_err(|error| {
        if let Some(reason) = error.refusal() {
            shared.metrics.refuse(reason);
        }
    })?;
    Ok(())
}
