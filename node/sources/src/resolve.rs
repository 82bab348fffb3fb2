//! Opens TCP connections to sources: name resolution, reserved ports and socket options.
//!
//! A host name is resolved for each connection, because a source's address may change.

use std::{
    fmt, io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    sync::{Arc, OnceLock},
    time::Duration,
};

use async_trait::async_trait;
use forebay_client::socket::{Dialer, Socket};
use parking_lot::Mutex;
use socket2::{SockRef, TcpKeepalive};
use tokio::{
    net::{TcpSocket, TcpStream},
    time::{Instant, timeout},
};

/// Reserved source ports, which exports with the `secure` option require. The range avoids most well-known services.
const RESERVED_PORTS: std::ops::Range<u16> = 665..1024;
/// Timeout for name resolution, so that an unresponsive resolver cannot block a reconnect.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(5);
/// Reserved ports to try, because an earlier connection with the same address pair may still linger.
const PORT_TRIES: usize = 8;
/// The tasks of a closed connection need a moment to release its port.
const REUSE_TRIES: usize = 50;
const REUSE_DELAY: Duration = Duration::from_millis(10);

/// How long a head that was moved to stays first although the name omits it. Some names give one address in turn.
const MOVE_VALIDITY: Duration = Duration::from_secs(60);

/// Resolves the host name of one file server, and chooses among its heads.
#[derive(Debug, Default)]
pub(crate) struct Resolver {
    pub(crate) last: Mutex<Vec<SocketAddr>>,
    /// The node's number in a fleet that spreads over the heads.
    pub(crate) position: OnceLock<u64>,
    /// The head in use, and when it was chosen in place of one that hung.
    head: Mutex<Option<(IpAddr, Option<Instant>)>>,
}

impl Resolver {
    /// The addresses in the order in which to try them: `preferred`, or else the head in use, and then this node's order.
    /// They are the last known ones if the name does not resolve.
    pub(crate) async fn addresses(
        &self,
        host: &str,
        port: u16,
        preferred: Option<SocketAddr>,
    ) -> io::Result<Vec<SocketAddr>> {
        let found = timeout(RESOLVE_TIMEOUT, tokio::net::lookup_host((host, port))).await;
        let found = found.unwrap_or_else(|_| Err(io::Error::new(io::ErrorKind::TimedOut, "name resolution timed out")));
        Ok(self.order(self.or_last(found.map(Iterator::collect), port)?, port, preferred))
    }

    fn order(&self, mut addresses: Vec<SocketAddr>, port: u16, preferred: Option<SocketAddr>) -> Vec<SocketAddr> {
        if let Some((position, first)) = self.position.get().zip(addresses.first().copied()) {
            // The other address family probably leads to the same heads.
            addresses.sort_by_key(|address| (address.is_ipv4() != first.is_ipv4(), *address));
            let count = addresses.partition_point(|address| address.is_ipv4() == first.is_ipv4());
            addresses[..count].rotate_left((position % count as u64) as usize);
        }
        let head = self.head.lock().and_then(|(head, moved_at)| {
            let listed = addresses.iter().copied().find(|address| address.ip() == head);
            listed.or(moved_at.filter(|at| at.elapsed() < MOVE_VALIDITY).map(|_| SocketAddr::new(head, port)))
        });
        if let Some(first) = preferred.or(head) {
            addresses.retain(|address| *address != first);
            addresses.insert(0, first);
        }
        addresses
    }

    pub(crate) fn head(&self) -> Option<IpAddr> {
        self.head.lock().map(|(head, _)| head)
    }

    /// Records the head that the connections lead to.
    pub(crate) fn stay_at(&self, address: IpAddr) {
        let mut head = self.head.lock();
        *head = head.filter(|(head, _)| *head == address).or(Some((address, None)));
    }

    pub(crate) fn move_to(&self, address: IpAddr) {
        *self.head.lock() = Some((address, Some(Instant::now())));
    }

    fn or_last(&self, found: io::Result<Vec<SocketAddr>>, port: u16) -> io::Result<Vec<SocketAddr>> {
        let mut last = self.last.lock();
        match found {
            Ok(found) if !found.is_empty() => *last = found,
            _ if !last.is_empty() => {}
            Ok(_) => return Err(io::Error::new(io::ErrorKind::NotFound, "the host name resolves to no address")),
            Err(error) => return Err(error),
        }
        last.dedup();
        last.iter_mut().for_each(|address| address.set_port(port));
        Ok(last.clone())
    }
}

/// Connects; from a reserved port if `reserved` and the process may use one.
pub(crate) async fn connect(
    dialer: &Dialer,
    address: SocketAddr,
    reserved: bool,
    limit: Duration,
) -> io::Result<Socket> {
    connect_from(dialer, None, address, reserved, limit).await
}

/// As [`connect`], from the local port of a connection that has just been closed, unless another socket has taken it.
pub(crate) async fn connect_from(
    dialer: &Dialer,
    port: Option<u16>,
    address: SocketAddr,
    reserved: bool,
    limit: Duration,
) -> io::Result<Socket> {
    let connecting = async {
        for port in port.into_iter().cycle().take(REUSE_TRIES) {
            match bound_socket(address, port) {
                Ok(socket) => return socket.connect(address).await,
                Err(_) => tokio::time::sleep(REUSE_DELAY).await,
            }
        }
        for _ in 0..PORT_TRIES {
            let Some(socket) = reserved.then(|| reserved_socket(address)).flatten() else { break };
            match socket.connect(address).await {
                Err(error) if error.kind() == io::ErrorKind::AddrNotAvailable => {}
                other => return other,
            }
        }
        TcpStream::connect(address).await
    };
    timeout(limit, dialer.connect(address, async { tune(connecting.await?) }))
        .await
        .map_err(|_| io::Error::new(io::ErrorKind::TimedOut, "connection timed out"))?
}

fn tune(stream: TcpStream) -> io::Result<TcpStream> {
    stream.set_nodelay(true)?;
    let keepalive =
        TcpKeepalive::new().with_time(Duration::from_secs(15)).with_interval(Duration::from_secs(5)).with_retries(3);
    // Failure is harmless: a dead peer is then detected later, by a call that times out.
    let _ = SockRef::from(&stream).set_tcp_keepalive(&keepalive);
    // Closing resets the connection, so that the kernel does not retransmit a mutation that was abandoned.
    SockRef::from(&stream).set_linger(Some(Duration::ZERO))?;
    Ok(stream)
}

/// A socket on this local port, for a connection to `address`.
fn bound_socket(address: SocketAddr, port: u16) -> io::Result<TcpSocket> {
    let (socket, any): (_, IpAddr) = match address {
        SocketAddr::V4(_) => (TcpSocket::new_v4()?, Ipv4Addr::UNSPECIFIED.into()),
        SocketAddr::V6(_) => (TcpSocket::new_v6()?, Ipv6Addr::UNSPECIFIED.into()),
    };
    socket.bind(SocketAddr::new(any, port)).map(|()| socket)
}

/// A socket on a free reserved port; `None` if there is none or the process may not.
fn reserved_socket(address: SocketAddr) -> Option<TcpSocket> {
    let count = RESERVED_PORTS.end - RESERVED_PORTS.start;
    let start = (uuid::Uuid::new_v4().as_u128() % u128::from(count)) as u16;
    for step in 0..count {
        match bound_socket(address, RESERVED_PORTS.start + (start + step) % count) {
            Ok(socket) => return Some(socket),
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => {}
            Err(_) => return None,
        }
    }
    tracing::warn!(
        %address,
        "all reserved ports are in use; connecting from an ordinary port, which the source may refuse"
    );
    None
}

/// An address of a file server at which a node has had an NFSv4 session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Head {
    pub address: SocketAddr,
    /// A digest of the server owner and scope, which the addresses of one head share.
    pub server: u64,
    /// How long the head keeps the session of a silent client.
    pub lease: Duration,
}

/// The durable record of the head at which one client owner sends mutations.
#[async_trait]
pub trait HeadLog: fmt::Debug + Send + Sync {
    fn head(&self) -> Option<Head>;

    /// Returns when the record is durable.
    async fn set_head(&self, head: Head);
}

/// A node's place in a fleet that spreads over the heads of its file servers.
#[derive(Clone, Debug)]
pub struct Member {
    /// Consecutive positions choose consecutive addresses.
    pub position: u64,
    pub log: Arc<dyn HeadLog>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_addresses_outlast_an_outage_of_the_name_service() {
        let (resolver, at) = (Resolver::default(), |host, port| vec![SocketAddr::from(([10, 0, 0, host], port))]);
        let outage = || Err(io::ErrorKind::TimedOut.into());
        assert!(resolver.or_last(outage(), 111).is_err());
        for host in [1, 2] {
            assert_eq!(resolver.or_last(Ok(at(host, 111)), 111).unwrap(), at(host, 111));
            assert_eq!(resolver.or_last(outage(), 2049).unwrap(), at(host, 2049));
            assert_eq!(resolver.or_last(Ok(Vec::new()), 2049).unwrap(), at(host, 2049));
        }
    }

    #[test]
    fn fleet_spreads_over_the_heads_in_any_order_of_the_name_and_stays_at_them() {
        let at = |host: u8| SocketAddr::from(([10, 0, 0, host], 2049));
        let other_family = SocketAddr::from((Ipv6Addr::LOCALHOST, 2049));
        for (position, first) in [(3, 1), (4, 2), (5, 3)] {
            let resolver = Resolver { position: position.into(), ..Resolver::default() };
            for listed in [[1, 2, 3], [3, 1, 2]] {
                let listed = listed.map(at).into_iter().chain([other_family]).collect();
                assert_eq!(resolver.order(listed, 2049, None)[0], at(first));
            }
            resolver.stay_at(at(2).ip());
            assert_eq!(resolver.order([1, 2, 3].map(at).into(), 2049, None)[0], at(2));
            assert_eq!(resolver.order(vec![at(9)], 2049, None), [at(9)], "the name has withdrawn the head");
            resolver.move_to(at(3).ip());
            assert_eq!(resolver.order(vec![at(2)], 2049, None), [at(3), at(2)]);
        }
    }

    #[tokio::test]
    async fn connection_uses_a_reserved_port_if_permitted() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let found = Resolver::default().addresses("127.0.0.1", address.port(), None).await.unwrap();
        assert_eq!(found, [address]);
        let stream = connect(&Dialer::default(), address, true, Duration::from_secs(5)).await.unwrap();
        let port = stream.local_addr().unwrap().port();
        // Binding a reserved port needs root or a capability. The connection must succeed either way.
        let is_privileged = std::net::TcpListener::bind("127.0.0.1:664").is_ok();
        assert_eq!(RESERVED_PORTS.contains(&port), is_privileged, "port {port}");
        let plain = connect(&Dialer::default(), address, false, Duration::from_secs(5)).await.unwrap();
        assert!(!RESERVED_PORTS.contains(&plain.local_addr().unwrap().port()));
    }
}
