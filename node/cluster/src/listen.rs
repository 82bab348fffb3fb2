//! Listening sockets, and an accept loop with a connection limit and graceful shutdown.

use std::{io, net::SocketAddr, time::Duration};

use socket2::{Domain, Protocol, Socket, Type};
use tokio::{
    net::{TcpListener, TcpStream},
    task::{JoinError, JoinSet},
    time,
};
use tokio_util::sync::CancellationToken;

/// Settings of an accept loop.
#[derive(Clone, Copy, Debug)]
pub struct Accepting {
    /// The kind of peer, for log messages, such as "clients".
    pub whose: &'static str,
    /// Maximum open connections. Further ones wait in the listen backlog.
    pub connections_max: usize,
    /// How long connections may keep running after the drain starts.
    pub drain: Duration,
}

impl Accepting {
    /// Accepts connections until `drain` is cancelled, then waits up to `self.drain` for them to finish. `begin`
    /// returns the future that serves a connection, or `None` to close it.
    pub async fn run<S: Future<Output = ()> + Send + 'static>(
        self,
        listener: TcpListener,
        drain: CancellationToken,
        mut begin: impl FnMut(TcpStream, SocketAddr) -> Option<S>,
    ) {
        let whose = self.whose;
        let ended = |done: Result<(), JoinError>| {
            if let Err(error) = done {
                tracing::error!(%error, whose, "connection task failed; this is a bug");
            }
        };
        let mut connections = JoinSet::new();
        loop {
            tokio::select! {
                accepted = listener.accept(), if connections.len() < self.connections_max => match accepted {
                    Ok((stream, address)) => {
                        if let Some(serving) = begin(stream, address) {
                            connections.spawn(serving);
                        }
                    }
                    Err(error) => {
                        // Probably out of descriptors or memory. That may be temporary, so retry after a delay.
                        tracing::warn!(%error, whose, "cannot accept a connection; retrying");
                        time::sleep(Duration::from_millis(100)).await;
                    }
                },
                Some(done) = connections.join_next(), if !connections.is_empty() => ended(done),
                () = drain.cancelled() => break,
            }
        }
        drop(listener);
        tracing::info!(connections = connections.len(), whose, "draining");
        let all = async {
            while let Some(done) = connections.join_next().await {
                ended(done);
            }
        };
        if time::timeout(self.drain, all).await.is_err() {
            if !self.drain.is_zero() {
                tracing::warn!(connections = connections.len(), whose, "drain timed out; aborting calls in flight");
            }
            connections.shutdown().await;
        }
    }
}

/// Binds `address` with `SO_REUSEADDR`, so that a restarted node can reuse its port at once. `[::]` serves both address
/// families, or only IPv4 on a machine without IPv6.
pub fn bind(address: SocketAddr) -> io::Result<TcpListener> {
    let any_v6 = address.is_ipv6() && address.ip().is_unspecified();
    match bind_one(address) {
        Err(error) if any_v6 && error.raw_os_error() == Some(libc::EAFNOSUPPORT) => {
            bind_one(SocketAddr::from((std::net::Ipv4Addr::UNSPECIFIED, address.port())))
        }
        result => result,
    }
}

fn bind_one(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
    if address.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    socket.set_reuse_address(true)?;
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    socket.listen(4096)?;
    TcpListener::from_std(socket.into())
}
