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
    stream::{Step, Stream, Wire, tune},
};
use crate::identity::{PeerIdentity, Protection};

/// Handshake timeout. Allows for two round trips and two signatures on a busy machine.
pub(super) const HANDSHAKE: Duration = Duration::from_secs(5);
/// TCP connect timeout. A node in the same network responds within milliseconds or not at all.
pub(super) const CONNECT: Duration = Duration::from_secs(2);

/// Why a connection could not be established.
#[derive(Debug, thiserror::Error)]
pub(super) enum GreetError {
    #[error("{0}")]
    Io(io::Error),
    #[error("timed out")]
    Silent,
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

impl GreetError {
    /// The reason to count in the refusal metric; `None` for ordinary network failures and restarts.
    pub(super) fn refusal(&self) -> Option<Refused> {
        match self {
            Self::Io(_) | Self::Closed | Self::Refused(_) => None,
            Self::Silent => Some(Refused::Stalled),
            Self::Tls(error) if names_another(error) => Some(Refused::Node),
            // A disconnect during the TLS handshake is not a certificate failure.
            Self::Tls(error) => (error.kind() == io::ErrorKind::InvalidData).then_some(Refused::Certificate),
            Self::Frame(_) => Some(Refused::Protocol),
            Self::OtherCluster => Some(Refused::Cluster),
            Self::OtherNode(_) => Some(Refused::Node),
            Self::NoVersion => Some(Refused::Version),
        }
    }

    fn told(&self) -> Option<GreetingRefusal> {
        match self {
            Self::OtherCluster => Some(GreetingRefusal::Cluster),
            Self::OtherNode(_) => Some(GreetingRefusal::Node),
            Self::NoVersion => Some(GreetingRefusal::Version),
            _ => None,
        }
    }
}

/// An established connection and the peer's `Hello`.
pub(super) struct Greeted {
    pub(super) wire: Wire,
    pub(super) hello: Hello,
    /// The highest protocol version that both sides support.
    pub(super) version: u32,
}

/// Performs the client side of the handshake, expecting `node` at the other end.
pub(super) async fn connect(
    identity: &PeerIdentity,
    node: NodeId,
    epoch: RingEpoch,
    stream: TcpStream,
) -> Result<Greeted, GreetError> {
    tune(&stream).map_err(GreetError::Io)?;
    let greeted = async {
        let stream = match &identity.protection {
            Protection::None => Stream::Plain(stream),
            Protection::Mutual { client, .. } => {
                let connecting = TlsConnector::from(client.clone());
                let tls = connecting.connect(identity.name_of(node), Stream::buffered(stream)).await;
                Stream::tls(TlsStream::Client(tls.map_err(GreetError::Tls)?))
            }
        };
        let mut wire = Wire::new(stream);
        let mine = hello(identity, node, epoch);
        wire.push(frame(&Greeting::Hello(mine.clone())));
        let theirs = greeting(&mut wire).await?;
        let version = judge(identity, &mine, &theirs, &wire)?;
        if theirs.from != node {
            return Err(GreetError::OtherNode(node));
        }
        Ok(Greeted { wire: wire.settled(identity).map_err(GreetError::Tls)?, hello: theirs, version })
    };
    timeout(HANDSHAKE, greeted).await.unwrap_or(Err(GreetError::Silent))
}

/// Performs the server side of the handshake.
pub(super) async fn accept(
    identity: &PeerIdentity,
    epoch: RingEpoch,
    stream: TcpStream,
) -> Result<Greeted, GreetError> {
    tune(&stream).map_err(GreetError::Io)?;
    let greeted = async {
        let stream = match &identity.protection {
            Protection::None => Stream::Plain(stream),
            Protection::Mutual { server, .. } => {
                let tls = TlsAcceptor::from(server.clone()).accept(Stream::buffered(stream)).await;
                Stream::tls(TlsStream::Server(tls.map_err(GreetError::Tls)?))
            }
        };
        let mut wire = Wire::new(stream);
        let theirs = greeting(&mut wire).await?;
        let mine = hello(identity, theirs.from, epoch);
        let version = match judge(identity, &mine, &theirs, &wire) {
            Ok(version) => version,
            Err(error) => {
                if let Some(refusal) = error.told() {
                    wire.push(frame(&Greeting::Refused(refusal)));
                    wire.send_all().await.map_err(GreetError::Io)?;
                }
                return Err(error);
            }
        };
        wire.push(frame(&Greeting::Hello(mine)));
        wire.send_all().await.map_err(GreetError::Io)?;
        Ok(Greeted { wire: wire.settled(identity).map_err(GreetError::Tls)?, hello: theirs, version })
    };
    timeout(HANDSHAKE, greeted).await.unwrap_or(Err(GreetError::Silent))
}

fn hello(identity: &PeerIdentity, to: NodeId, epoch: RingEpoch) -> Hello {
    let PeerIdentity { cluster, node: from, .. } = *identity;
    Hello { magic: Magic, oldest: OLDEST, newest: NEWEST, cluster, from, to, epoch }
}

/// Reads the peer's greeting.
async fn greeting(wire: &mut Wire) -> Result<Hello, GreetError> {
    loop {
        match take_head(&mut wire.input)? {
            Some(Greeting::Hello(hello)) => return Ok(hello),
            Some(Greeting::Refused(refusal)) => return Err(GreetError::Refused(refusal)),
            None => {}
        }
        if wire.step(true, None).await.map_err(broken)? == Step::End {
            return Err(GreetError::Closed);
        }
    }
}

/// Classifies a read error. With TLS 1.3 a client learns only on its first read that its certificate was rejected.
fn broken(error: io::Error) -> GreetError {
    if error.kind() == io::ErrorKind::InvalidData { GreetError::Tls(error) } else { GreetError::Io(error) }
}

/// Whether the peer has a certificate from this cluster's CA, but for a different node than expected.
fn names_another(error: &io::Error) -> bool {
    use rustls::{CertificateError, Error};
    let inner = error.get_ref().and_then(|inner| inner.downcast_ref::<Error>());
    matches!(
        inner,
        Some(Error::InvalidCertificate(
            CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. }
        ))
    )
}

fn judge(identity: &PeerIdentity, mine: &Hello, theirs: &Hello, wire: &Wire) -> Result<u32, GreetError> {
    if theirs.cluster != identity.cluster {
        return Err(GreetError::OtherCluster);
    }
    if theirs.to != identity.node {
        return Err(GreetError::OtherNode(theirs.to));
    }
    if !identity.believes(wire.stream().certificates(), theirs.from) {
        return Err(GreetError::OtherNode(theirs.from));
    }
    mine.version_with(theirs).map_err(|_| GreetError::NoVersion)
}
