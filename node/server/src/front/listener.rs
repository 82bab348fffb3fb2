//! Accepts clients' connections.

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use forebay_client::socket::Socket;
pub use forebay_cluster::listen::bind;
use forebay_cluster::listen::{Accept, Acceptor};
use futures_util::{
    FutureExt as _,
    future::{BoxFuture, join},
};
use ipnet::IpNet;
use socket2::{SockRef, TcpKeepalive};
use tokio::{net::TcpListener, sync::mpsc};
use tokio_util::sync::CancellationToken;

use super::{connection, proxy_protocol};
use crate::server::Server;

/// An idle connection costs 13 KiB and a descriptor. A draining node exits within ten seconds.
const ACCEPTOR: Acceptor = Acceptor { whose: "clients", connections_max: 16_384, drain: Duration::from_secs(8) };
/// A load balancer drops idle flows after 350 s. With this setting a dead client is detected in about two minutes.
const KEEPALIVE: Duration = Duration::from_secs(60);
/// The connection is closed if sent data stays unacknowledged for this long.
const USER_TIMEOUT: Duration = Duration::from_secs(120);

/// Where clients connect.
#[derive(Debug)]
pub enum Listener {
    Tcp(TcpListener),
    /// The address and the connections of a simulated network.
    Pipes(SocketAddr, mpsc::UnboundedReceiver<Socket>),
}

impl Listener {
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        match self {
            Self::Tcp(listener) => listener.local_addr(),
            Self::Pipes(address, _) => Ok(*address),
        }
    }
}

impl Accept for Listener {
    type Stream = Socket;

    async fn next(&mut self) -> io::Result<(Socket, SocketAddr)> {
        match self {
            Self::Tcp(listener) => listener.accept().await.map(|(tcp, peer)| (tcp.into(), peer)),
            Self::Pipes(_, queue) => match queue.recv().await {
                Some(socket) => socket.peer_addr().map(|peer| (socket, peer)),
                None => std::future::pending().await,
            },
        }
    }
}

/// Serves connections until `drain` is cancelled, then until their calls are answered, for a few seconds at most.
pub async fn serve(server: Arc<Server>, listener: TcpListener, drain: CancellationToken) {
    serve_behind(&[], server, Listener::Tcp(listener), drain).await;
}

/// As [`serve`]. Connections from `proxies` must begin with a header of the PROXY protocol.
pub async fn serve_behind(proxies: &[IpNet], server: Arc<Server>, listener: Listener, drain: CancellationToken) {
    let acceptor = ACCEPTOR.within_percent_of_descriptors(50);
    if acceptor.connections_max < ACCEPTOR.connections_max {
        let (connections, needed) = (acceptor.connections_max, 2 * ACCEPTOR.connections_max);
        tracing::warn!(connections, "clients' connections are limited; raise the hard limit of open files to {needed}");
    }
    let freeing = async {
        // Not after the connections have drained, since no client can renew its lease meanwhile.
        drain.cancelled().await;
        server.free_courtesy_clients().await;
    };
    join(accept(acceptor, proxies, server.clone(), listener, drain.clone()), freeing.boxed()).await;
}

/// As [`serve_behind`], for the port of MOUNT, whose connections are short.
pub async fn serve_mount(proxies: &[IpNet], server: Arc<Server>, listener: TcpListener, drain: CancellationToken) {
    accept(ACCEPTOR.within_percent_of_descriptors(5), proxies, server, Listener::Tcp(listener), drain).await;
}

/// The future is boxed, so that the server is compiled in this crate and not in each caller's.
fn accept(
    acceptor: Acceptor,
    proxies: &[IpNet],
    server: Arc<Server>,
    listener: Listener,
    drain: CancellationToken,
) -> BoxFuture<'_, ()> {
    let stop = drain.clone();
    let on_accept = move |mut stream: Socket, peer: SocketAddr| {
        server.metrics.connections_accepted.increment(1);
        if let Ok(Err(error)) = stream.tcp().map(tune) {
            tracing::debug!(%peer, %error, "cannot set socket options");
        }
        let is_proxy = proxies.iter().any(|network| network.contains(&peer.ip().to_canonical()));
        let (server, drain) = (server.clone(), drain.clone());
        Some(async move {
            let client = match &mut stream {
                Socket::Tcp(tcp) if is_proxy => proxy_protocol::read_client(tcp).await,
                _ => Ok(peer),
            };
            match client {
                Ok(client) => connection::serve(server, stream, client, drain).await,
                Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                    server.metrics.connections_refused.increment(1);
                    tracing::warn!(%peer, %error, "connection refused: enable PROXY protocol v2 there, or correct --trusted-proxies");
                }
                Err(error) => tracing::debug!(%peer, %error, "a proxy's connection ended before its header"),
            }
        })
    };
    acceptor.run(listener, stop, on_accept).boxed()
}

fn tune(stream: &tokio::net::TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let socket = SockRef::from(stream);
    socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE).with_interval(Duration::from_secs(15)))?;
    socket.set_tcp_user_timeout(Some(USER_TIMEOUT))
}
