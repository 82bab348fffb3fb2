//! RPC-with-TLS for connections to sources (RFC 9289). There is no fallback to plaintext in this module.

use std::{io, sync::Arc, time::Duration};

use forebay_client::{encrypted, socket::Socket};
use rustls::{ClientConfig, pki_types::ServerName};
use tokio::{sync::mpsc, time::timeout};

use super::link::{Callback, Link};

/// Connection parameters.
pub(crate) struct ConnectParams<'a> {
    /// The RPC program and version.
    pub program: (u32, u32),
    /// TLS configuration, which verifies the source's certificate. `None`: no TLS.
    pub tls: Option<&'a Arc<ClientConfig>>,
    /// The name that the certificate must match.
    pub host: &'a str,
    /// Timeout for the TLS handshake.
    pub timeout: Duration,
}

/// Starts a link on a connected stream, after a TLS handshake if one is required.
pub(crate) async fn start_link(
    stream: Socket,
    params: &ConnectParams<'_>,
    callbacks: mpsc::Sender<Callback>,
) -> io::Result<Arc<Link>> {
    let Some(config) = params.tls else { return Link::start(stream, callbacks) };
    let peer = stream.peer_addr()?;
    let name = ServerName::try_from(params.host.to_owned()).map_err(io::Error::other)?;
    let tls_stream =
        timeout(params.timeout, encrypted::upgrade(stream, params.program, config.clone(), name)).await??;
    let (reader, writer) = tokio::io::split(tls_stream);
    Ok(Link::from_stream(peer, reader, writer, callbacks))
}
