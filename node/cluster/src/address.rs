//! Chooses the address that this node advertises to its peers. No packets are sent to probe routes.
//!
//! Unless it is configured, a loopback address is advertised only if a seed is given as a numeric address on this
//! machine.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use anyhow::Context;

/// Unassigned documentation addresses (RFC 5737, RFC 3849), used to look up the default route.
const ROUTE_PROBES: [SocketAddr; 2] = [
    SocketAddr::new(IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)), 1),
    SocketAddr::new(IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1)), 1),
];

/// Returns the address to advertise: the configured one (`configured`), else the listen address (`listen_ip`) if it is
/// specific, else the local address of the route to the seeds, else that of the default route.
///
/// # Errors
/// None of these gives a usable address.
pub async fn advertised(configured: Option<IpAddr>, listen_ip: IpAddr, seeds: &[String]) -> anyhow::Result<IpAddr> {
    if let Some(configured) = configured {
        return Ok(configured);
    }
    if !listen_ip.is_unspecified() {
        return Ok(listen_ip);
    }
    let (address, reason) = detect(seeds)
        .await
        .context("cannot determine which of this node's addresses its peers can reach; set --advertise")?;
    tracing::info!(%address, "advertising this address to peers ({reason}); override with --advertise");
    Ok(address)
}

/// The address to advertise for a socket, given the node's [`advertised`] one.
pub(crate) fn on_host(socket: SocketAddr, host: IpAddr) -> String {
    SocketAddr::new(if socket.ip().is_unspecified() { host } else { socket.ip() }, socket.port()).to_string()
}

async fn detect(seeds: &[String]) -> Option<(IpAddr, String)> {
    for seed in seeds {
        let is_numeric = seed.parse::<SocketAddr>().is_ok();
        for address in tokio::net::lookup_host(seed).await.into_iter().flatten() {
            // Debian's /etc/hosts maps the machine's own name to 127.0.1.1, and the seeds of a first node include that
            // name.
            if let Some(local) = route_source(address).await.filter(|local| is_numeric || !local.is_loopback()) {
                return Some((local, format!("route to {seed}")));
            }
        }
    }
    for address in ROUTE_PROBES {
        if let Some(local) = route_source(address).await.filter(|local| !local.is_loopback()) {
            return Some((local, "default route; no route to a remote seed".into()));
        }
    }
    None
}

/// Returns the local address of the route to `address`. Connecting a UDP socket sends nothing.
async fn route_source(address: SocketAddr) -> Option<IpAddr> {
    let any: SocketAddr = if address.is_ipv4() { ([0, 0, 0, 0], 0).into() } else { ([0_u16; 8], 0).into() };
    let socket = tokio::net::UdpSocket::bind(any).await.ok()?;
    socket.connect(address).await.ok()?;
    Some(socket.local_addr().ok()?.ip())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn seed_hostname_never_yields_a_loopback_advertised_address() {
        let any = Ipv4Addr::UNSPECIFIED.into();
        let advertise = |seed: &str| {
            let seeds = [seed.to_owned()];
            async move { advertised(None, any, &seeds).await }
        };
        // A numeric loopback seed means that all nodes are on one machine.
        assert_eq!(advertise("127.0.0.1:2051").await.unwrap(), Ipv4Addr::LOCALHOST);
        match advertise("localhost:2051").await {
            Ok(address) => assert!(!address.is_loopback(), "{address}"),
            Err(error) => assert!(error.to_string().contains("--advertise"), "{error}"),
        }
    }

    #[tokio::test]
    async fn configured_address_takes_precedence_over_listen_address() {
        let (configured, listen_ip) = (Ipv4Addr::new(10, 0, 0, 7).into(), Ipv4Addr::new(10, 0, 0, 8).into());
        assert_eq!(advertised(Some(configured), listen_ip, &[]).await.unwrap(), configured);
        assert_eq!(advertised(None, listen_ip, &[]).await.unwrap(), listen_ip);
    }
}
