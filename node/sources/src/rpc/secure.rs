//! RPC-with-TLS for connections to sources (RFC 9289). There is no fallback to plaintext in this module.

use std::{io, sync::Arc, time::Duration};

use forebay_client::encrypted;
use rustls::{ClientConfig, pki_types::ServerName};
use tokio::{net::TcpStream, sync::mpsc, time::timeout};

use super::link::{Callback, Link};

/// Connection parameters.
pub(crate) struct Wanted<'a> {
    /// The RPC program and version.
    pub program: (u32, u32),
    /// TLS configuration, which verifies the source's certificate. `None`: no TLS.
    pub encrypts: Option<&'a Arc<ClientConfig>>,
    /// The name that the certificate must match.
    pub host: &'a str,
    /// Timeout for the TLS handshake.
    pub limit: Duration,
}

/// Starts a link on a connected stream, after a TLS handshake if one is required.
pub(crate) async fn begin(
    stream: TcpStream,
    wanted: &Wanted<'_>,
    callbacks: mpsc::Sender<Callback>,
) -> io::Result<Arc<Link>> {
    let Some(config) = wanted.encrypts else { return Link::start(stream, callbacks) };
    let peer = stream.peer_addr()?;
    let name = ServerName::try_from(wanted.host.to_owned()).map_err(io::Error::other)?;
    let agreed = timeout(wanted.limit, encrypted::begin(stream, wanted.program, config.clone(), name)).await??;
    let (reader, writer) = tokio::io::split(agreed);
    Ok(Link::within(peer, reader, writer, callbacks))
}
