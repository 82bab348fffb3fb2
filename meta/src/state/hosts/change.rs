//! The arguments of the command that changes hosts and their locks.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::HostName;
use crate::state::{ByteRangeLock, FileKey, NodeId};

/// Identifies a call of a host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostCall {
    pub host: HostName,
    /// A hash that only the call's retransmissions share.
    pub digest: u64,
    /// Another copy of the call may still be on its way to the log, and must then have no effect.
    pub may_repeat: bool,
}

impl HostCall {
    pub fn new(host: HostName, digest: u64, may_repeat: bool) -> Self {
        Self { host, digest, may_repeat }
    }
}

/// What a node has learnt about a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Sighting {
    /// Its lock manager has answered on this port.
    Answered(u16),
    /// Its address has made NFS calls.
    Active,
    /// The lock manager that answered for it has stopped. From cluster version 4 that ends no lock: the host counts as
    /// unreachable for as long as it has any.
    Replaced,
    /// It has just been asked to reclaim, or its reclaim is delayed.
    Reclaiming,
}

/// The argument of [`Command::ChangeHost`](crate::Command::ChangeHost). Where it has a [`HostCall`], the client ID of
/// the lock is ignored. Where it has `seen_ms`, it applies only if the host has not been seen since.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HostChange {
    /// Acquires a lock on a key with its identity. A repeated call gets `Absent` unless the lock is held.
    Lock {
        call: HostCall,
        file: (FileKey, FileKey),
        lock: ByteRangeLock,
        waits: bool,
        is_reclaim: bool,
        nsm_state: u32,
        via: (NodeId, IpAddr),
    },
    /// Repeats a blocking request. `Absent`: it is no longer queued, so the host may not want the lock any more.
    Retry {
        file: (FileKey, FileKey),
        lock: ByteRangeLock,
    },
    /// Withdraws a blocking request. `Absent`: it has been granted.
    Cancel {
        call: HostCall,
        file: FileKey,
        lock: ByteRangeLock,
    },
    Unlock {
        call: HostCall,
        file: FileKey,
        lock: ByteRangeLock,
    },
    /// A host announces its NSM state number. It has rebooted if that is new.
    Notify {
        id: u64,
        nsm_state: u32,
    },
    /// Each host with its `seen_ms`.
    Sighted(Vec<(u64, u64, Sighting)>),
    /// Releases the locks of a host that does not know it.
    Revoke {
        id: u64,
        seen_ms: Option<u64>,
    },
    /// Removes a host that has no locks.
    Forget {
        id: u64,
        seen_ms: u64,
    },
    /// Ends the grace period after a restore.
    EndReclaims,
}
