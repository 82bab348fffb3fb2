//! Opens TCP connections to sources: name resolution, reserved ports and socket options.
//!
//! A host name is resolved for each connection, because a source's address may change.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    time::Duration,
};

use parking_lot::Mutex;
use socket2::{SockRef, TcpKeepalive};
use tokio::{
    net::{TcpSocket, TcpStream},
    time::timeout,
};

/// Reserved source ports, which exports with the `secure` option require. The range avoids most well-known services.
const RESERVED_PORTS: std::ops::Range<u16> = 665..1024;
/// Timeout for name resolution, so that an unresponsive resolver cannot block a reconnect.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(5);
/// Reserved ports to try, because an earlier connection with the same address pair may still linger.
const PORT_TRIES: usize = 8;

/// Resolves the host name of one file server.
#[derive(Debug, Default)]
pub(crate) struct Resolver {
    last: Mutex<Vec<SocketAddr>>,
}

impl Resolver {
    /// Returns the last known addresses if the name does not resolve. `preferred` comes first if it is among them.
    pub(crate) async fn addresses(
        &self,
        host: &str,
        port: u16,
        preferred: Option<SocketAddr>,
    ) -> io::Result<Vec<SocketAddr>> {
        let found = timeout(RESOLVE_TIMEOUT, tokio::net::lookup_host((host, port))).await;
        let found = found.unwrap_or_else(|_| Err(io::Error::new(io::ErrorKind::TimedOut, "name resolution timed out")));
        let mut addresses = self.or_last(found.map(Iterator::collect), port)?;
        if let Some(index) = addresses.iter().position(|address| Some(*address) == preferred) {
            addresses.swap(0, index);
        }
        Ok(addresses)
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
pub(crate) async fn connect(address: SocketAddr, reserved: bool, limit: Duration) -> io::Result<TcpStream> {
    let connecting = async {
        for _ in 0..PORT_TRIES {
            let Some(socket) = reserved.then(|| reserved_socket(address)).flatten() else { break };
            match socket.connect(address).await {
                Err(error) if error.kind() == io::ErrorKind::AddrNotAvailable => {}
                other => return other,
            }
        }
        TcpStream::connect(address).await
    };
    let stream = timeout(limit, connecting)
        .await
        .map_err(|_| io::Error::new(io::ErrorKind::TimedOut, "connection timed out"))??;
    stream.set_nodelay(true)?;
    let keepalive =
        TcpKeepalive::new().with_time(Duration::from_secs(15)).with_interval(Duration::from_secs(5)).with_retries(3);
    // Failure is harmless: a dead peer is then detected later, by a call that times out.
    let _ = SockRef::from(&stream).set_tcp_keepalive(&keepalive);
    // Closing resets the connection, so that the kernel does not retransmit a mutation that was abandoned.
    SockRef::from(&stream).set_linger(Some(Duration::ZERO))?;
    Ok(stream)
}

/// A socket on a free reserved port; `None` if there is none or the process may not.
fn reserved_socket(address: SocketAddr) -> Option<TcpSocket> {
    let any: IpAddr = if address.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let count = RESERVED_PORTS.end - RESERVED_PORTS.start;
    let start = (uuid::Uuid::new_v4().as_u128() % u128::from(count)) as u16;
    for step in 0..count {
        let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }.ok()?;
        let port = RESERVED_PORTS.start + (start + step) % count;
        match socket.bind(SocketAddr::new(any, port)) {
            Ok(()) => return Some(socket),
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

    #[tokio::test]
    async fn connection_uses_a_reserved_port_if_permitted() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let found = Resolver::default().addresses("127.0.0.1", address.port(), None).await.unwrap();
        assert_eq!(found, [address]);
        let stream = connect(address, true, Duration::from_secs(5)).await.unwrap();
        let port = stream.local_addr().unwrap().port();
        // Binding a reserved port needs root or a capability. The connection must succeed either way.
        let is_privileged = std::net::TcpListener::bind("127.0.0.1:664").is_ok();
        assert_eq!(RESERVED_PORTS.contains(&port), is_privileged, "port {port}");
        let plain = connect(address, false, Duration::from_secs(5)).await.unwrap();
        assert!(!RESERVED_PORTS.contains(&plain.local_addr().unwrap().port()));
    }
}
