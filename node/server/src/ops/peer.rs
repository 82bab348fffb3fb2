//! Who is calling. The front sets it, and no operation infers the protocol from anything else.

use std::{sync::Arc, time::Instant};

use forebay_meta::state::Hosts;
use forebay_proto::nfs4::ClientId;

use crate::{
    cluster_state::replay_witness::WITHOUT_SESSION,
    files::machine::Machine,
    state::{Now, clients::ClientShared, sessions::Session},
    traffic::Protocol,
};

/// The client of a call, by its protocol.
#[derive(Clone, Debug)]
pub enum Peer {
    /// An NFSv4.1 or NFSv4.2 client. It has a session and a slot after SEQUENCE.
    Nfs4 { minor_version: u32, slot: Option<(Arc<Session>, u32)> },
    /// A machine that calls NFSv3 or one of its side protocols. `retry` is set for a non-idempotent call.
    Nfs3 { retry: Option<Retry> },
}

/// Identifies an NFSv3 call, which the client may have sent to another node before.
#[derive(Clone, Copy, Debug)]
pub struct Retry {
    /// The [digest](Machine::call_digest) that only a retransmission shares.
    pub call: u64,
    /// The call arrived soon after its connection was made, as retransmissions do.
    pub may_repeat: bool,
}

impl Peer {
    pub(crate) fn is_nfs3(&self) -> bool {
        matches!(self, Self::Nfs3 { .. })
    }

    pub(crate) fn protocol(&self) -> Protocol {
        match self {
            Self::Nfs3 { .. } => Protocol::Nfs3,
            Self::Nfs4 { minor_version: 1, .. } => Protocol::Nfs41,
            Self::Nfs4 { .. } => Protocol::Nfs42,
        }
    }

    /// The minor version whose operations and attributes apply. NFSv3 procedures are converted to those of 1.
    pub(crate) fn minor_version(&self) -> u32 {
        match self {
            Self::Nfs4 { minor_version, .. } => *minor_version,
            Self::Nfs3 { .. } => 1,
        }
    }

    pub(crate) fn slot(&self) -> Option<(&Arc<Session>, u32)> {
        match self {
            Self::Nfs4 { slot, .. } => slot.as_ref().map(|(session, slot)| (session, *slot)),
            Self::Nfs3 { .. } => None,
        }
    }

    pub(crate) fn client(&self) -> Option<&Arc<ClientShared>> {
        self.slot().map(|(session, _)| &session.client)
    }

    /// Tells it from every other client, at every node.
    pub(crate) fn digest(&self, machine: Machine<'_>) -> u64 {
        match self {
            Self::Nfs4 { .. } => self.client().map_or(0, |client| client.digest),
            Self::Nfs3 { .. } => machine.digest(),
        }
    }

    /// The IDs under which it may have locks.
    pub(crate) fn holder_ids(&self, machine: Machine<'_>, hosts: &Hosts) -> Vec<u64> {
        match self {
            Self::Nfs4 { .. } => Vec::from_iter(self.client().map(|client| client.id.0)),
            Self::Nfs3 { .. } => machine.host_ids(hosts),
        }
    }

    /// The [horizon](super::horizon) that it has brought from another node. An NFSv3 client's reaches all nodes at once.
    pub(crate) fn inherited_horizon(&self) -> Option<Instant> {
        self.client()?.horizon.get().copied()
    }

    /// What a retry of the call has in common with it at another node, besides its arguments.
    pub(crate) fn retry_key(&self) -> (ClientId, u64) {
        match self {
            Self::Nfs4 { .. } => (self.client().map_or(WITHOUT_SESSION, |client| client.id), 0),
            Self::Nfs3 { retry } => (WITHOUT_SESSION, retry.map_or(0, |retry| retry.call)),
        }
    }

    /// Whether the call may have been sent to another node before.
    pub(crate) fn may_retry(&self, now: Now) -> bool {
        match self {
            Self::Nfs4 { .. } => self.client().is_some_and(|client| client.may_retransmit(now)),
            Self::Nfs3 { retry } => retry.is_some_and(|retry| retry.may_repeat),
        }
    }
}
