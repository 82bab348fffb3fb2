//! RPC-with-TLS: upgrades a connection to TLS before its first call (RFC 9289 §4.1).

use std::{io, sync::Arc};

use bytes::{Bytes, BytesMut};
use forebay_proto::{
    nfs4::PROC_NULL,
    rpc::{AuthFlavor, CallHeader, Credential, RecordReader, STARTTLS, marker},
    xdr::{Encoded, Writer},
};
use rustls::{ClientConfig, pki_types::ServerName};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio_rustls::{TlsConnector, client::TlsStream};

/// Maximum size of a reply that [`round_trip`] accepts, ample for the AUTH_TLS probe.
const REPLY_MAX: u32 = 1024;
const READ_BYTES: usize = 128 << 10;
/// Offset of a reply's verifier body: after the XID, `REPLY`, `MSG_ACCEPTED`, the flavour and the length.
const VERIFIER_AT: usize = 20;

/// Sends the AUTH_TLS probe and performs the TLS handshake. The probe names the RPC program and version that will be
/// used afterwards, since a server may reject others.
///
/// # Errors
/// The server does not support TLS, or either side rejects the other's certificate.
pub async fn upgrade<S: AsyncRead + AsyncWrite + Unpin>(
    mut tcp: S,
    (program, version): (u32, u32),
    config: Arc<ClientConfig>,
    name: ServerName<'static>,
) -> io::Result<TlsStream<BufReader<S>>> {
    let credential = Credential::Other(AuthFlavor::TLS, Bytes::new());
    let header = CallHeader { xid: 0, program, version, procedure: PROC_NULL, credential };
    let mut writer = Writer::new();
    header.encode(&mut writer);
    let reply = round_trip(&mut tcp, &writer.finish()).await?;
    if !reply.get(VERIFIER_AT..).is_some_and(|rest| rest.starts_with(STARTTLS)) {
        return Err(io::Error::new(io::ErrorKind::Unsupported, "the server does not support TLS"));
    }
    handshake(tcp, config, name).await
}

/// Performs the TLS handshake with a server that already expects it.
///
/// # Errors
/// The handshake fails, for example because a certificate is rejected.
pub async fn handshake<S: AsyncRead + AsyncWrite + Unpin>(
    tcp: S,
    config: Arc<ClientConfig>,
    name: ServerName<'static>,
) -> io::Result<TlsStream<BufReader<S>>> {
    // Without this buffer rustls reads 4 KiB at a time.
    TlsConnector::from(config).connect(name, BufReader::with_capacity(READ_BYTES, tcp)).await
}

/// Sends one call on an otherwise idle connection and returns the whole reply record.
pub async fn round_trip(tcp: &mut (impl AsyncRead + AsyncWrite + Unpin), call: &Encoded) -> io::Result<Bytes> {
    let mut bytes = marker(call.len()).to_vec();
    bytes.extend_from_slice(&call.to_bytes());
    tcp.write_all(&bytes).await?;
    let (mut records, mut input) = (RecordReader::new(REPLY_MAX), BytesMut::new());
    loop {
        if let Some(record) = records.next_record(&mut input).map_err(io::Error::other)? {
            return Ok(record);
        }
        if tcp.read_buf(&mut input).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
}
