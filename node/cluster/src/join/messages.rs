//! The requests and replies of the join endpoint.
//!
//! Nodes of different releases exchange these messages, so the order of existing variants and fields must not change.

use std::collections::{BTreeMap, BTreeSet};

use forebay_meta::state::NodeDescription;
use serde::{Deserialize, Serialize};

use super::InstanceId;

/// Maximum size of a request or reply at the join endpoint.
pub(super) const MESSAGE_MAX: usize = 8 << 10;

pub(super) type Mac = [u8; 32];

/// A request to the join endpoint, with the HMAC that proves knowledge of the token.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct JoinEnvelope {
    pub(super) mac: Mac,
    pub(super) request: JoinRequest,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) enum JoinRequest {
    Hello,
    /// Requests a vote for `founder` to bootstrap the cluster. A candidate's round numbers increase.
    Vote {
        founder: InstanceId,
        round: u64,
    },
    /// Releases the vote for `founder`. A vote from a later round is unaffected, however late this request arrives.
    Release {
        founder: InstanceId,
        round: u64,
    },
    /// Only releases before 0.4.0 send this, and are refused.
    Join {
        key: Vec<u8>,
        description: NodeDescription,
    },
    /// Requests admission to the cluster.
    JoinAs {
        key: Vec<u8>,
        description: NodeDescription,
        /// The highest cluster version that the joining node supports.
        version: u32,
    },
    /// From a member that searches for others.
    Introduce(Sighting),
    /// As `Hello`, but a member whose replica is open replies with `Introduced`, and any node that is about to
    /// recover the cluster with `Member`.
    Inquire,
}

/// What a member says about itself outside Raft.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sighting {
    pub cluster: [u8; 16],
    /// A digest of the CA's certificate. It identifies the Raft group: a restore creates a new one.
    pub authority: String,
    pub node: u64,
    /// The node's current control address.
    pub control: String,
    /// The index of the last entry that its replica has applied.
    pub applied: Option<u64>,
    pub has_quorum: bool,
    /// The voters that it needs a majority of. None, if it has not received a configuration yet.
    pub voters: BTreeSet<u64>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct ReplyEnvelope {
    pub(super) mac: Mac,
    pub(super) reply: JoinReply,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) enum JoinReply {
    /// The node is not a member yet. `expect` is the number of nodes with which it is configured to bootstrap.
    Candidate {
        instance: InstanceId,
        expect: Option<u32>,
    },
    Member,
    /// The reply to `Vote` (the vote was granted) or `Release` (a vote is still outstanding).
    Voted(bool),
    /// The reply to a successful join request.
    Admitted {
        cluster: [u8; 16],
        node: u64,
        authority: Vec<u8>,
        certificate: Vec<u8>,
        addresses: BTreeMap<u64, String>,
    },
    Deferred(String),
    Introduced(Sighting),
}
