//! Lets the balancer reset an idle TCP connection that it only forwards.
//!
//! A client accepts a RST only with the exact sequence number that it expects, which a forwarder does not know.
//! However, a client replies to a SYN on an established connection with a challenge ACK (RFC 5961 §4), which contains
//! that number. By then the balancer delivers the client's packets locally, where no such connection exists, so the
//! kernel replies with a valid RST. This works for both host and guest sockets.

use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};

use anyhow::{Context, Result};
use socket2::{Domain, Protocol, Socket, Type};

/// A conntrack entry on the balancer's host.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Flow {
    /// The client's end.
    pub client: SocketAddrV4,
    pub target: Ipv4Addr,
    /// The port that the target serves on.
    pub port: u16,
    /// The client connected directly to the target, not to the balancer's address.
    pub is_direct: bool,
    /// The connection is in state ESTABLISHED.
    pub is_established: bool,
}

impl Flow {
    /// Parses a line of `nf_conntrack`, skipping non-TCP entries and incomplete handshakes. Closed connections are
    /// included: a RST that crossed with data has the wrong sequence number, so the client may still be waiting.
    pub fn parse(line: &str) -> Option<Self> {
        if !line.contains(" tcp ") || line.contains(" SYN_") {
            return None;
        }
        // Each field appears twice: for the original direction, then for the reply direction.
        let values = |key: &'static str| line.split(' ').filter_map(move |word| word.strip_prefix(key));
        let client = SocketAddrV4::new(values("src=").next()?.parse().ok()?, values("sport=").next()?.parse().ok()?);
        let (target, port) = (values("src=").nth(1)?, values("sport=").nth(1)?.parse().ok()?);
        let is_direct = values("dst=").next()? == target;
        Some(Self {
            client,
            target: target.parse().ok()?,
            port,
            is_direct,
            is_established: line.contains(" ESTABLISHED "),
        })
    }
}

/// Sends the client a SYN from the balancer's address, to provoke a challenge ACK.
pub(super) fn provoke_challenge_ack(frontend: SocketAddrV4, client: SocketAddrV4) -> Result<()> {
    const RAW: i32 = 255;
    let socket = Socket::new(Domain::IPV4, Type::RAW, Some(Protocol::from(RAW))).context("opening a raw socket")?;
    let (from, to) = (frontend.ip().octets(), client.ip().octets());
    let mut segment = Vec::with_capacity(40);
    segment.extend_from_slice(&frontend.port().to_be_bytes());
    segment.extend_from_slice(&client.port().to_be_bytes());
    // Arbitrary sequence number, no ACK, five header words, SYN, window, checksum and urgent pointer.
    segment.extend_from_slice(&[0, 0, 0, 1, 0, 0, 0, 0, 5 << 4, 2, 4, 0, 0, 0, 0, 0]);
    let pseudo = [&from[..], &to, &[0, 6, 0, 20], &segment].concat();
    segment[16..18].copy_from_slice(&checksum(&pseudo).to_be_bytes());
    // The kernel fills in length and checksum of the IP header.
    let header = [&[0x45, 0, 0, 40, 0, 0, 0, 0, 64, 6, 0, 0][..], &from, &to].concat();
    socket.send_to(&[header, segment].concat(), &SocketAddr::from(client).into()).context("sending a TCP probe")?;
    Ok(())
}

/// Computes the RFC 1071 checksum of an even number of bytes.
fn checksum(bytes: &[u8]) -> u16 {
    let sum: u32 = bytes.chunks_exact(2).map(|pair| u32::from(u16::from_be_bytes([pair[0], pair[1]]))).sum();
    let folded = (sum >> 16) + (sum & 0xffff);
    !((folded + (folded >> 16)) as u16)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conntrack_line_is_parsed() {
        let line = "ipv4     2 tcp      6 349 ESTABLISHED src=10.1.0.2 dst=10.1.0.1 sport=54704 dport=2049 src=10.2.0.11 dst=10.1.0.2 sport=2049 dport=54704 [ASSURED] mark=0";
        let client = SocketAddrV4::new(Ipv4Addr::new(10, 1, 0, 2), 54704);
        let flow =
            Flow { client, target: Ipv4Addr::new(10, 2, 0, 11), port: 2049, is_direct: false, is_established: true };
        assert_eq!(Flow::parse(line), Some(flow));
        assert!(Flow::parse(&line.replace("dst=10.1.0.1 ", "dst=10.2.0.11 ")).is_some_and(|flow| flow.is_direct));
        assert!(Flow::parse(&line.replace("ESTABLISHED", "CLOSE")).is_some_and(|flow| !flow.is_established));
        assert_eq!(Flow::parse(&line.replace("ESTABLISHED", "SYN_SENT")), None);
    }

    #[test]
    fn checksum_over_data_and_its_checksum_is_zero() {
        let bytes = [0x45, 0, 0, 40, 1, 2, 3, 4];
        let sum = checksum(&bytes).to_be_bytes();
        assert_eq!(checksum(&[&bytes[..], &sum].concat()), 0);
    }
}
