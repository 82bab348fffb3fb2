//! The handshake of a chunk connection, for both sides: TLS, then an exchange of `Hello` frames.
//!
//! After a successful handshake the peer's cluster and node ID are verified and the protocol version is negotiated.
//! Retrying is up to the caller.

use std::{io, time::Duration};

use forebay_proto::cluster::{
    NodeId, RingEpoch,
    frame::{FrameError, Greeting, GreetingRefusal, Hello, Magic, NEWEST, OLDEST, frame, take_head},
};
use tokio::{net::TcpStream, time::timeout};
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};

use super::{
    metrics::Refused,
    stream::{Step, Stream, Wire},
};
use crate::{
    identity::{PeerIdentity, Protection},
    listen::tune,
};

/// Handshake timeout. Allows for two round trips and two signatures on a busy machine.
pub(super) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// TCP connect timeout. A node in the same network responds within milliseconds or not at all.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Why a connection could not be established.
#[derive(Debug, thiserror::Error)]
pub(super) enum HandshakeError {
    #[error("{0}")]
    Io(io::Error),
    #[error("timed out")]
    TimedOut,
    #[error("TLS: {0}")]
    Tls(io::Error),
    #[error("{0}")]
    Frame(#[from] FrameError),
    #[error("connection closed during the handshake")]
    Closed,
    #[error("the peer belongs to another cluster")]
    OtherCluster,
    #[error("the peer is not node {}", .0.0)]
    OtherNode(NodeId),
    #[error("no common protocol version")]
    NoVersion,
    #[error("rejected by the peer: {0:?}")]
    Refused(GreetingRefusal),
}

impl HandshakeError {
    /// The reason to count in the refusal metric; `None` for ordinary network failures and restarts.
    pub(super) fn refusal(&self) -> Option<Refused> {
        match self {
            Self::Io(_) | Self::Closed | Self::Refused(_) => None,
            Self::TimedOut => Some(Refused::Stalled),
            Self::Tls(error) if is_wrong_node(error) => Some(Refused::Node),
            // A disconnect during the TLS handshake is not a certificate failure.
            Self::Tls(error) => (error.kind() == io::ErrorKind::InvalidData).then_some(Refused::Certificate),
            Self::Frame(_) => Some(Refused::Protocol),
            Self::OtherCluster => Some(Refused::Cluster),
            Self::OtherNode(_) => Some(Refused::Node),
            Self::NoVersion => Some(Refused::Version),
        }
    }

    fn to_wire(&self) -> Option<GreetingRefusal> {
        match self {
            Self::OtherCluster => Some(GreetingRefusal::Cluster),
            Self::OtherNode(_) => Some(GreetingRefusal::Node),
            Self::NoVersion => Some(GreetingRefusal::Version),
            _ => None,
        }
    }
}

/// An established connection and the peer's `Hello`.
pub(super) struct Established {
    pub(super) wire: Wire,
    pub(super) hello: Hello,
}

/// Performs the client side of the handshake, expecting `node` at the other end.
pub(super) async fn connect(
    identity: &PeerIdentity,
    node: NodeId,
    epoch: RingEpoch,
    stream: TcpStream,
) -> Result<Established, HandshakeError> {
    tune(&stream).map_err(HandshakeError::Io)?;
    let handshake = async {
        let stream = match &identity.protection {
            Protection::None => Stream::Plain(stream),
            Protection::Mutual { client, .. } => {
                let connector = TlsConnector::from(client.clone());
                let tls = connector.connect(identity.name_of(node), Stream::buffered(stream)).await;
                Stream::tls(TlsStream::Client(tls.map_err(HandshakeError::Tls)?))
            }
        };
        let mut wire = Wire::new(stream);
        let local = hello(identity, node, epoch);
        wire.push(frame(&Greeting::Hello(local.clone())));
        let remote = read_greeting(&mut wire).await?;
        validate(identity, &local, &remote, &wire)?;
        if remote.from != node {
            return Err(HandshakeError::OtherNode(node));
        }
        Ok(Established { wire: wire.finish_handshake(identity).map_err(HandshakeError::Tls)?, hello: remote })
    };
    timeout(HANDSHAKE_TIMEOUT, handshake).await.unwrap_or(Err(HandshakeError::TimedOut))
}

/// Performs the server side of the handshake.
pub(super) async fn accept(
    identity: &PeerIdentity,
    epoch: RingEpoch,
    stream: TcpStream,
) -> Result<Established, HandshakeError> {
    tune(&stream).map_err(HandshakeError::Io)?;
    let handshake = async {
        let stream = match &identity.protection {
            Protection::None => Stream::Plain(stream),
            Protection::Mutual { server, .. } => {
                let tls = TlsAcceptor::from(server.clone()).accept(Stream::buffered(stream)).await;
                Stream::tls(TlsStream::Server(tls.map_err(HandshakeError::Tls)?))
            }
        };
        let mut wire = Wire::new(stream);
        let remote = read_greeting(&mut wire).await?;
        let local = hello(identity, remote.from, epoch);
        if let Err(error) = validate(identity, &local, &remote, &wire) {
            if let Some(refusal) = error.to_wire() {
                wire.push(frame(&Greeting::Refused(refusal)));
                wire.send_all().await.map_err(HandshakeError::Io)?;
            }
            return Err(error);
        }
        wire.push(frame(&Greeting::Hello(local)));
        wire.send_all().await.map_err(HandshakeError::Io)?;
        Ok(Established { wire: wire.finish_handshake(identity).map_err(HandshakeError::Tls)?, hello: remote })
    };
    timeout(HANDSHAKE_TIMEOUT, handshake).await.unwrap_or(Err(HandshakeError::TimedOut))
}

fn hello(identity: &PeerIdentity, to: NodeId, epoch: RingEpoch) -> Hello {
    let PeerIdentity { cluster, node: from, .. } = *identity;
    Hello { magic: Magic, oldest: OLDEST, newest: NEWEST, cluster, from, to, epoch }
}

/// Reads the peer's greeting.
async fn read_greeting(wire: &mut Wire) -> Result<Hello, HandshakeError> {
    loop {
        match take_head(&mut wire.input)? {
            Some(Greeting::Hello(hello)) => return Ok(hello),
            Some(Greeting::Refused(refusal)) => return Err(HandshakeError::Refused(refusal)),
            None => {}
        }
        if wire.step(true, None).await.map_err(classify_error)? == Step::End {
            return Err(HandshakeError::Closed);
        }
    }
}

/// Classifies a read error. With TLS 1.3 a client learns only on its first read that its certificate was rejected.
fn classify_error(error: io::Error) -> HandshakeError {
    if error.kind() == io::ErrorKind::InvalidData { HandshakeError::Tls(error) } else { HandshakeError::Io(error) }
}

/// Whether the peer has a certificate from this cluster's CA, but for a different node than expected.
fn is_wrong_node(error: &io::Error) -> bool {
    use rustls::{CertificateError, Error};
    let inner = error.get_ref().and_then(|inner| inner.downcast_ref::<Error>());
    matches!(
        inner,
        Some(Error::InvalidCertificate(
            CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. }
        ))
    )
}

fn validate(identity: &PeerIdentity, local: &Hello, remote: &Hello, wire: &Wire) -> Result<u32, HandshakeError> {
    if remote.cluster != identity.cluster {
        return Err(HandshakeError::OtherCluster);
    }
    if remote.to != identity.node {
        return Err(HandshakeError::OtherNode(remote.to));
    }
    if !identity.verify_peer(wire.stream().certificates(), remote.from) {
        return Err(HandshakeError::OtherNode(remote.from));
    }
    local.version_with(remote).map_err(|_| HandshakeError::NoVersion)
}
