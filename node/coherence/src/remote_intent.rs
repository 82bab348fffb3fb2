//! A file owner's records of other nodes' write intents.

use std::time::{Duration, Instant};

use bytes::Bytes;
use forebay_meta::state::{FileKey, NodeId, NodeRecord, NodeState};
use forebay_vfs::ObjectId;

use crate::{INTENT_TIMEOUT_MS, PEER_LEASE_MS, owner::IntentId};

/// Time after which another node's write intent expires.
pub(crate) const INTENT_TIMEOUT: Duration = Duration::from_millis(INTENT_TIMEOUT_MS);

/// Identifies another node's write intent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct RemoteIntentId {
    pub(crate) node: NodeId,
    /// The number that the writing node assigned.
    pub(crate) number: u64,
}

impl RemoteIntentId {
    /// Whether the writing process is gone and its requests to the source are over. The metadata store never declares a
    /// node failed that restarts at once, so such a node is given the same time that a failure would take.
    pub(crate) fn is_orphaned(self, node: &NodeRecord, since: Instant) -> bool {
        // The upper 32 bits of a number are the boot epoch of its process.
        let is_earlier_boot = self.number >> 32 < u64::from(node.epoch);
        node.state == NodeState::Lost || is_earlier_boot && since.elapsed() > Duration::from_millis(PEER_LEASE_MS)
    }
}

/// Another node's write intent on an object that this node owns.
pub(crate) struct RemoteIntent {
    /// Its ID at this file owner.
    pub(crate) id: IntentId,
    pub(crate) key: FileKey,
    pub(crate) export: String,
    pub(crate) object: ObjectId,
    pub(crate) ticket: Option<u64>,
    pub(crate) since: Instant,
}

/// Another node's request for a write intent. See [`crate::messages::FileRequest::Hold`].
pub(crate) struct RemoteIntentRequest {
    pub(crate) id: RemoteIntentId,
    /// The epoch of the ring by which that node chose this file owner.
    pub(crate) epoch: u64,
    pub(crate) object: ObjectId,
    /// That node's sequence number for the mutation.
    pub(crate) number: u64,
    pub(crate) names: Vec<Bytes>,
}
