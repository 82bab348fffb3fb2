//! Calls to the lock manager and the status monitor of a client.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use forebay_client::{Connection, socket::Dialer};
use forebay_proto::{
    nfs3::{Procedure, nlm, nsm, portmap, rpcbind},
    rpc::{AcceptStatus, CallHeader, Credential, Reply, ReplyHeader},
    xdr::{Reader, Writer, Xdr},
};
use tokio::{net::TcpSocket, time::timeout};

/// For a connection, and for each call.
const TIMEOUT: Duration = Duration::from_secs(2);
/// Version 2 of the port mapper does not run over IPv6.
const RPCBIND: Program = (portmap::PROGRAM, rpcbind::VERSION);

/// A program's number and version.
type Program = (u32, u32);

pub(super) const LOCKD: Program = (nlm::PROGRAM, nlm::VERSION);
pub(super) const STATD: Program = (nsm::PROGRAM, nsm::VERSION);

/// A connection to a program of a client.
#[derive(Debug)]
pub(super) struct Service {
    connection: Connection,
    program: Program,
}

/// Connects to a port, optionally from a given address of this node.
pub(super) async fn connect(
    dialer: &Dialer,
    to: SocketAddr,
    from: Option<IpAddr>,
    program: Program,
) -> io::Result<Service> {
    let to = SocketAddr::new(to.ip().to_canonical(), to.port());
    let tcp = async {
        let socket = if to.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
        if let Some(from) = from.map(|from| from.to_canonical()).filter(|from| from.is_ipv4() == to.is_ipv4()) {
            socket.bind(SocketAddr::new(from, 0))?;
        }
        socket.connect(to).await
    };
    let connection = Connection::over(timeout(TIMEOUT, dialer.connect(to, tcp)).await??, Credential::None)?;
    Ok(Service { connection, program })
}

/// Asks a host's port mapper for the port of a program. `None`: the program does not run.
pub(super) async fn port_of(dialer: &Dialer, host: IpAddr, program: Program) -> io::Result<Option<u16>> {
    let mapper = connect(dialer, SocketAddr::new(host, portmap::PORT), None, RPCBIND).await?;
    Ok(mapper.run::<rpcbind::GetAddr>(&rpcbind::Binding::tcp(program, host)).await?.port())
}

/// Connects to a program of a host.
pub(super) async fn find(dialer: &Dialer, host: IpAddr, from: Option<IpAddr>, program: Program) -> io::Result<Service> {
    let port = port_of(dialer, host, program).await?.ok_or(io::ErrorKind::NotFound)?;
    connect(dialer, SocketAddr::new(host, port), from, program).await
}

impl Service {
    /// Returns the results of a call.
    pub(super) async fn call(&self, procedure: u32, arguments: impl FnOnce(&mut Writer)) -> io::Result<Reader> {
        let ((program, version), xid, mut writer) = (self.program, fastrand::u32(..), Writer::new());
        CallHeader { xid, program, version, procedure, credential: Credential::None }.encode(&mut writer);
        arguments(&mut writer);
        let record = timeout(TIMEOUT, self.connection.raw(writer.finish())).await?.map_err(io::Error::other)?;
        match Reply::decode(Reader::new(record)).map_err(io::Error::other)? {
            Reply { header: ReplyHeader::Accepted(AcceptStatus::Success), results, .. } => Ok(results),
            _ => Err(io::ErrorKind::Unsupported.into()),
        }
    }

    pub(super) async fn run<P: Procedure>(&self, arguments: &P::Arguments) -> io::Result<P::Reply> {
        P::Reply::decode(&mut self.call(P::NUMBER, |writer| arguments.encode(writer)).await?).map_err(io::Error::other)
    }
}
