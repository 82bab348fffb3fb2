//! Listening sockets, and an accept loop with a connection limit and graceful shutdown.

use std::{io, net::SocketAddr, time::Duration};

use socket2::{Domain, Protocol, SockRef, Socket, TcpKeepalive, Type};
use tokio::{
    net::{TcpListener, TcpStream},
    task::{JoinError, JoinSet},
    time,
};
use tokio_util::sync::CancellationToken;

/// The idle time of a connection between nodes before its first keepalive probe.
const KEEPALIVE: Duration = Duration::from_secs(15);

/// A source of connections.
pub trait Accept: Send {
    type Stream: Send;

    /// Cancel-safe. Also returns the peer's address.
    fn next(&mut self) -> impl Future<Output = io::Result<(Self::Stream, SocketAddr)>> + Send;
}

impl Accept for TcpListener {
    type Stream = TcpStream;

    async fn next(&mut self) -> io::Result<(TcpStream, SocketAddr)> {
        self.accept().await
    }
}

/// Settings of an accept loop.
#[derive(Clone, Copy, Debug)]
pub struct Acceptor {
    /// The kind of peer, for log messages, such as "clients".
    pub whose: &'static str,
    /// Maximum open connections. Further ones wait in the listen backlog.
    pub connections_max: usize,
    /// How long connections may keep running after the drain starts.
    pub drain: Duration,
}

impl Acceptor {
    /// Lowers the maximum to a share of the process's descriptors, so that the node keeps those that it needs itself.
    #[must_use]
    pub fn within_percent_of_descriptors(self, percent: u64) -> Self {
        let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
        let share = limit.and_then(|limit| usize::try_from(limit.saturating_mul(percent) / 100).ok());
        Self { connections_max: self.connections_max.min(share.unwrap_or(usize::MAX)), ..self }
    }

    /// Accepts connections until `drain` is cancelled, then waits up to `self.drain` for them to finish. `on_accept`
    /// returns the future that serves a connection, or `None` to close it.
    pub async fn run<L: Accept, S: Future<Output = ()> + Send + 'static>(
        self,
        mut listener: L,
        drain: CancellationToken,
        mut on_accept: impl FnMut(L::Stream, SocketAddr) -> Option<S>,
    ) {
        let peer_kind = self.whose;
        let log_failure = |result: Result<(), JoinError>| {
            if let Err(error) = result {
                tracing::error!(%error, peer_kind, "connection task failed; this is a bug");
            }
        };
        let mut connections = JoinSet::new();
        loop {
            tokio::select! {
                accepted = listener.next(), if connections.len() < self.connections_max => match accepted {
                    Ok((stream, address)) => {
                        if let Some(connection) = on_accept(stream, address) {
                            connections.spawn(connection);
                        }
                    }
                    Err(error) => {
                        // Probably out of descriptors or memory. That may be temporary, so retry after a delay.
                        tracing::warn!(%error, peer_kind, "cannot accept a connection; retrying");
                        time::sleep(Duration::from_millis(100)).await;
                    }
                },
                Some(result) = connections.join_next(), if !connections.is_empty() => log_failure(result),
                () = drain.cancelled() => break,
            }
        }
        drop(listener);
        tracing::info!(connections = connections.len(), peer_kind, "draining");
        let join_all = async {
            while let Some(result) = connections.join_next().await {
                log_failure(result);
            }
        };
        if time::timeout(self.drain, join_all).await.is_err() {
            if !self.drain.is_zero() {
                tracing::warn!(connections = connections.len(), peer_kind, "drain timed out; aborting calls in flight");
            }
            connections.shutdown().await;
        }
    }
}

/// Enables `TCP_NODELAY` and keepalive on a connection between nodes. An end that sends no pings would otherwise stay
/// open for ever when the other node vanishes.
pub fn tune(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let keepalive = TcpKeepalive::new().with_time(KEEPALIVE).with_interval(KEEPALIVE / 5);
    SockRef::from(stream).set_tcp_keepalive(&keepalive)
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
