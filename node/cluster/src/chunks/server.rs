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

pub use super::provider::{Caller, ChunkProvider, Coming, PeerServerOptions, Provided};
use super::{
    greet,
    metrics::{PeerMetrics, Refused},
    provider::Shared,
    serving::Serving,
};
use crate::{identity::PeerIdentity, listen::Accepting};

/// Maximum concurrent handshakes. They cost signatures, and unauthenticated hosts can start them.
const HANDSHAKES_MAX: usize = 256;
/// Allows four connections from each of 500 nodes, plus some for peers that reconnect before their old connection is
/// found dead.
const ACCEPTING: Accepting = Accepting { whose: "peers", connections_max: 2_048, drain: Duration::from_secs(5) };

/// Serves peers until `drain` is cancelled, then waits a few seconds at most for requests in flight.
pub async fn serve(
    identity: PeerIdentity,
    provider: Arc<dyn ChunkProvider>,
    metrics: Arc<PeerMetrics>,
    options: PeerServerOptions,
    listener: TcpListener,
    drain: CancellationToken,
) {
    let (held, handshakes) = (AtomicUsize::new(0), Arc::new(Semaphore::new(HANDSHAKES_MAX)));
    let shared = Arc::new(Shared { identity, provider, metrics, options, held, handshakes });
    let begin = |stream, address| {
        let Ok(permit) = shared.handshakes.clone().try_acquire_owned() else {
            shared.metrics.refuse(Refused::Busy);
            return None;
        };
        let serving = serve_one(shared.clone(), stream, permit, drain.clone());
        Some(async move {
            if let Err(error) = serving.await {
                tracing::debug!(%address, %error, "peer connection closed");
            }
        })
    };
    ACCEPTING.run(listener, drain.clone(), begin).await;
}

/// Why a connection ended, other than by the peer closing it.
#[derive(Debug, thiserror::Error)]
enum ServeError {
    #[error("{0}")]
    Greet(#[from] greet::GreetError),
    #[error("{0}")]
    Serving(#[from] super::serving::ServingError),
}

async fn serve_one(
    shared: Arc<Shared>,
    stream: TcpStream,
    handshake: OwnedSemaphorePermit,
    drain: CancellationToken,
) -> Result<(), ServeError> {
    let epoch = shared.provider.epoch();
    let greeted = tokio::select! {
        greeted = greet::accept(&shared.identity, epoch, stream) => greeted,
        () = drain.cancelled() => return Ok(()),
    };
    drop(handshake);
    let greeted = greeted.inspect_err(|error| {
        if let Some(reason) = error.refusal() {
            shared.metrics.refuse(reason);
            tracing::warn!(%error, "peer handshake rejected");
        }
    })?;
    shared.metrics.connections_in.increment(1.0);
    let served = Serving::new(&shared, greeted).run(&drain).await;
    shared.metrics.connections_in.decrement(1.0);
    served.inspect_err(|error| {
        if let Some(reason) = error.refusal() {
            shared.metrics.refuse(reason);
        }
    })?;
    Ok(())
}
