//! Chooses the address that this node advertises to its peers. No packets are sent to probe routes.
//!
//! Unless it is configured, a loopback address is advertised only if a seed is given as a numeric address on this
//! machine.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use anyhow::Context;

/// Unassigned documentation addresses (RFC 5737, RFC 3849), used to look up the default route.
const ANYBODY: [SocketAddr; 2] = [
    SocketAddr::new(IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)), 1),
    SocketAddr::new(IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1)), 1),
];

/// Returns the address to advertise: the configured one (`said`), else the listen address (`listened`) if it is
/// specific, else the local address of the route to the seeds, else that of the default route.
///
/// # Errors
/// None of these gives a usable address.
pub async fn to_tell(said: Option<IpAddr>, listened: IpAddr, seeds: &[String]) -> anyhow::Result<IpAddr> {
    if let Some(said) = said {
        return Ok(said);
    }
    if !listened.is_unspecified() {
        return Ok(listened);
    }
    let (address, why) = seen_from(seeds)
        .await
        .context("cannot determine which of this node's addresses its peers can reach; set --advertise")?;
    tracing::info!(%address, "advertising this address to peers ({why}); override with --advertise");
    Ok(address)
}

async fn seen_from(seeds: &[String]) -> Option<(IpAddr, String)> {
    for seed in seeds {
        let is_number = seed.parse::<SocketAddr>().is_ok();
        for address in tokio::net::lookup_host(seed).await.into_iter().flatten() {
            // Debian's /etc/hosts maps the machine's own name to 127.0.1.1, and the seeds of a first node include that
            // name.
            if let Some(mine) = way_to(address).await.filter(|mine| is_number || !mine.is_loopback()) {
                return Some((mine, format!("route to {seed}")));
            }
        }
    }
    for address in ANYBODY {
        if let Some(mine) = way_to(address).await.filter(|mine| !mine.is_loopback()) {
            return Some((mine, "default route; no route to a remote seed".into()));
        }
    }
    None
}

/// Returns the local address of the route to `address`. Connecting a UDP socket sends nothing.
async fn way_to(address: SocketAddr) -> Option<IpAddr> {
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
        let told = |seed: &str| {
            let seeds = [seed.to_owned()];
            async move { to_tell(None, any, &seeds).await }
        };
        // A numeric loopback seed means that all nodes are on one machine.
        assert_eq!(told("127.0.0.1:2051").await.unwrap(), Ipv4Addr::LOCALHOST);
        match told("localhost:2051").await {
            Ok(address) => assert!(!address.is_loopback(), "{address}"),
            Err(error) => assert!(error.to_string().contains("--advertise"), "{error}"),
        }
    }

    #[tokio::test]
    async fn configured_address_takes_precedence_over_listen_address() {
        let (said, listened) = (Ipv4Addr::new(10, 0, 0, 7).into(), Ipv4Addr::new(10, 0, 0, 8).into());
        assert_eq!(to_tell(Some(said), listened, &[]).await.unwrap(), said);
        assert_eq!(to_tell(None, listened, &[]).await.unwrap(), listened);
    }
}
