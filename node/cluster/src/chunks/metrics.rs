//! The `forebay_peer_*` metrics. Handles are registered up front, so the data path looks up no metric by name.

use std::fmt::Write as _;

use forebay_proto::cluster::NodeId;
use forebay_telemetry::metrics::Histogram;
use metrics::{Counter, Gauge, counter, gauge};

use super::latency::Latency;

/// Why a connection was rejected or closed. Each failure is counted under one reason.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refused {
    /// TLS failed: the certificate is missing or from another CA, or the peer does not speak TLS.
    Certificate,
    /// The peer belongs to another cluster.
    Cluster,
    /// The peer is not the node it claims to be, or not the expected one.
    Node,
    /// The two sides have no protocol version in common.
    Version,
    /// A malformed frame or a protocol violation.
    Protocol,
    /// The peer stalled in a handshake or frame, stopped reading replies, or did not respond to a ping.
    Stalled,
    /// The limit on handshakes or connections was reached.
    Busy,
    /// The peer does not know the join token, or replayed an HMAC from another connection.
    Token,
}

impl Refused {
    const ALL: [Self; 8] = [
        Self::Certificate,
        Self::Cluster,
        Self::Node,
        Self::Version,
        Self::Protocol,
        Self::Stalled,
        Self::Busy,
        Self::Token,
    ];

    /// The value of the `reason` label.
    pub fn name(self) -> &'static str {
        match self {
            Self::Certificate => "certificate",
            Self::Cluster => "cluster",
            Self::Node => "node",
            Self::Version => "version",
            Self::Protocol => "protocol",
            Self::Stalled => "stalled",
            Self::Busy => "busy",
            Self::Token => "token",
        }
    }
}

/// Request counters, one for each value of the `outcome` label.
#[derive(Debug)]
pub struct Outcomes {
    pub data: Counter,
    pub miss: Counter,
    pub stale: Counter,
    pub busy: Counter,
    pub refused: Counter,
    pub cancelled: Counter,
}

impl Outcomes {
    fn new(name: &'static str) -> Self {
        let outcome = |outcome: &'static str| counter!(name, "outcome" => outcome);
        Self {
            data: outcome("data"),
            miss: outcome("miss"),
            stale: outcome("stale"),
            busy: outcome("busy"),
            refused: outcome("refused"),
            cancelled: outcome("cancelled"),
        }
    }
}

#[derive(Debug)]
pub struct PeerMetrics {
    pub served: Outcomes,
    pub served_bytes: Counter,
    pub connections_in: Gauge,
    pub held_bytes: Gauge,
    pub asked: Outcomes,
    pub asked_down: Counter,
    pub asked_lost: Counter,
    pub asked_deadline: Counter,
    pub asked_bytes: Counter,
    pub connections_out: Gauge,
    pub connect_failures: Counter,
    pub fetch: Histogram,
    refused: [Counter; Refused::ALL.len()],
}

impl Default for PeerMetrics {
    fn default() -> Self {
        let requests = |outcome: &'static str| counter!("forebay_peer_requests_total", "outcome" => outcome);
        let connections = |side: &'static str| gauge!("forebay_peer_connections", "side" => side);
        let refused = |reason: Refused| counter!("forebay_peer_refused_total", "reason" => reason.name());
        Self {
            served: Outcomes::new("forebay_peer_served_total"),
            served_bytes: counter!("forebay_peer_served_bytes_total"),
            connections_in: connections("in"),
            held_bytes: gauge!("forebay_peer_held_bytes"),
            asked: Outcomes::new("forebay_peer_requests_total"),
            asked_down: requests("down"),
            asked_lost: requests("lost"),
            asked_deadline: requests("deadline"),
            asked_bytes: counter!("forebay_peer_received_bytes_total"),
            connections_out: connections("out"),
            connect_failures: counter!("forebay_peer_connect_failures_total"),
            fetch: Histogram::default(),
            refused: Refused::ALL.map(refused),
        }
    }
}

impl PeerMetrics {
    /// Counts a connection that was refused.
    pub fn refuse(&self, reason: Refused) {
        if let Some(index) = Refused::ALL.iter().position(|other| *other == reason) {
            self.refused[index].increment(1);
        }
    }

    /// Appends the fetch latency histogram in the Prometheus text format.
    pub fn render(&self, out: &mut String) {
        let _ = writeln!(out, "# TYPE forebay_peer_fetch_seconds histogram");
        self.fetch.render(out, "forebay_peer_fetch_seconds", "side=\"out\"");
    }
}

/// The gauges of one peer.
#[derive(Debug)]
pub(super) struct PeerGauges {
    up: Gauge,
    p50: Gauge,
    p95: Gauge,
}

impl PeerGauges {
    pub(super) fn new(node: NodeId) -> Self {
        let quantile = |quantile: &'static str| gauge!("forebay_peer_latency_seconds", "node" => node.0.to_string(), "quantile" => quantile);
        let up = gauge!("forebay_peer_up", "node" => node.0.to_string());
        Self { up, p50: quantile("0.5"), p95: quantile("0.95") }
    }

    pub(super) fn update(&self, up: bool, latency: &Latency) {
        self.up.set(f64::from(u8::from(up)));
        for (gauge, quantile) in [(&self.p50, 0.5), (&self.p95, 0.95)] {
            if let Some(time) = latency.quantile(quantile) {
                gauge.set(time.as_secs_f64());
            }
        }
    }
}
