//! A node's cluster configuration.

use std::{
    fmt,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

/// The join token. `Debug` does not print it.
#[derive(Clone, PartialEq, Eq)]
pub struct Token(pub String);

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Token")
    }
}

/// The settings of a cluster member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterConfig {
    pub name: String,
    /// The shared secret that admits nodes.
    pub token: Token,
    /// The `HOST:PORT` addresses at which to look for other nodes.
    pub seeds: Vec<String>,
    /// If set, the seeds are the instances of this machine's Auto Scaling group, at this port.
    pub group: Option<u16>,
    /// How many nodes bootstrap the cluster together; `None` to join an existing cluster only.
    pub expect: Option<u32>,
    /// The listen address for Raft, control RPCs and join requests.
    pub control: SocketAddr,
    /// The listen address for chunk requests.
    pub peer: SocketAddr,
    /// The address at which other nodes reach this one; `None` to detect it.
    pub advertise: Option<IpAddr>,
    /// The address at which pNFS clients read directly from this node; `None` if they do not.
    pub clients: Option<ClientAddress>,
    pub zone: String,
    /// Whether the node may be a voter. `None` means yes, except on a Spot instance.
    pub may_vote: Option<bool>,
    /// The maximum number of voters.
    pub voters: usize,
    /// Whether chunks are encrypted between nodes.
    pub encrypt_chunks: bool,
    /// How the clients of a failed node recover.
    pub failover: Failover,
    /// How long a draining node may take to hand over its clients.
    pub drain: Duration,
    /// The endpoint of the instance metadata service, which describes the machine and announces its termination.
    pub imds: Option<String>,
    /// The CloudWatch namespace in which metrics are published.
    pub cloudwatch: Option<String>,
}

/// The address at which clients reach one particular node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientAddress {
    /// The address that is advertised to other nodes.
    Advertised,
    /// This address. The port defaults to the NFS port.
    At(IpAddr, Option<u16>),
}

/// How the clients of a failed node recover.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum Failover {
    /// The node that a client reaches next adopts it, with its opens and locks.
    #[default]
    Adopt,
    /// Clients must reclaim their opens and locks, as after a server restart.
    Reclaim,
}
