//! The commands of the metadata store and their replies.
//!
//! The encoding of commands is part of the log format and must never change. Add new variants only at the end, and
//! never add a field to an existing one. The golden file contains one of each command. No node sends the *retired* ones,
//! which only old logs hold, and `replay.rs` applies.

use serde::{Deserialize, Serialize};

use super::{
    Identity,
    budgets::Spending,
    changes::Bytes,
    clients::{ClientRecord, Home},
    fsids::FsidKey,
    locks::{ByteRangeLock, FileKey, LockRefused, Range, Share, StateOwner},
    nodes::{NodeDescription, NodeId, NodeState},
    tables::{ExportRecord, HandleKey},
    version::Feature,
};

/// A change to the state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// Sets the identity, if there is none yet.
    Initialise(Identity),
    /// Advances metadata store time, and expires node leases and reclaim deadlines. The leader proposes it.
    Tick {
        /// Total milliseconds during which the cluster has had a leader. Never decreases.
        now_ms: u64,
    },
    /// Registers a node or updates its description.
    Join {
        node: NodeId,
        description: NodeDescription,
    },
    /// Allocates a boot epoch for a starting process, which makes its client IDs and stateids unique in the cluster.
    StartEpoch {
        node: NodeId,
    },
    /// Sets a node's state, for example to serving or draining. Only the node's latest process may do so.
    SetNodeState {
        node: NodeId,
        epoch: u32,
        state: NodeState,
    },
    /// Renews the leases of the nodes, with their boot epochs, that have contacted the leader since the last renewal.
    RenewLeases {
        nodes: Vec<(NodeId, u32)>,
        /// As in `Tick`.
        now_ms: u64,
    },
    /// Removes a node permanently.
    Leave {
        node: NodeId,
    },
    /// Adds an export or changes its options.
    PutExport {
        /// The export name, with its leading slash.
        name: String,
        record: ExportRecord,
    },
    /// Removes an export.
    RemoveExport {
        name: String,
    },
    /// Returns the index of a source's file system, assigning one on first use.
    AssignFsid(FsidKey),
    /// Stores source handles that are too long to embed in a Forebay filehandle, by key.
    RegisterHandles(Vec<(HandleKey, Bytes)>),
    /// Retired.
    RecordClient(ClientRecord),
    /// Removes a client with its locks and share reservations.
    ForgetClient {
        clientid: u64,
    },
    /// Ends a node's grace period: removes the clients of its earlier processes that have not returned.
    ForgetUnreclaimed {
        /// The process whose grace period ends.
        home: Home,
    },
    /// Changes a client's home.
    MoveClient {
        clientid: u64,
        /// The expected current home. The command has no effect if the actual home differs.
        from: Home,
        /// The new home.
        to: Home,
    },
    /// Sets the reclaim deadline for the clients of a failed home.
    OpenReclaim {
        home: Home,
        /// The deadline in metadata store time.
        until_ms: u64,
    },
    /// Records that a client has finished reclaiming, and releases what it did not reclaim.
    ReclaimComplete {
        clientid: u64,
    },
    /// Retired.
    Lock {
        file: FileKey,
        lock: ByteRangeLock,
        waits: bool,
    },
    /// Retired.
    Unlock {
        file: FileKey,
        owner: StateOwner,
        range: Range,
    },
    /// Retired.
    ReleaseOwner {
        file: FileKey,
        owner: StateOwner,
    },
    /// Retired.
    Share {
        file: FileKey,
        share: Share,
    },
    /// Retired.
    Unshare {
        file: FileKey,
        owner: StateOwner,
    },
    /// Retired.
    Pin {
        export: String,
        path: Bytes,
    },
    /// Retired.
    Unpin {
        export: String,
        path: Bytes,
    },
    PutSecret {
        name: String,
        secret: Bytes,
    },
    /// Deletes a secret.
    RemoveSecret {
        name: String,
    },
    /// Admits a node and assigns its ID. The same key always gets the same ID.
    AdmitNode {
        /// The node's public key.
        key: Bytes,
    },
    /// Retired.
    ForgetClients {
        clientids: Vec<u64>,
    },
    /// Records that a client holds state, so that it may reclaim after a server restart. An existing record of the client
    /// owner is replaced only if it is the one in `known`.
    RecordClientAfter {
        record: ClientRecord,
        /// The client ID recorded for the client owner when the client introduced itself.
        known: Option<u64>,
    },
    /// Like [`Command::ForgetClient`], for up to [`FORGET_MAX`] clients whose home is still `node`. A client may have moved
    /// by the time the command is applied.
    ForgetClientsAt {
        /// The node that proposes the removal.
        node: NodeId,
        clientids: Vec<u64>,
    },
    /// A locking operation that takes effect only if `home` is still the client's home. This fences operations that
    /// were delayed on a former home until after a failover.
    AtHome {
        home: Home,
        locking: Locking,
    },
    /// Raises the cluster version. Earlier releases cannot read this command, so it ends the possibility of a rollback.
    Finalize {
        version: u32,
        /// The processes, by node and boot epoch, known to support the version. Any other running process causes a
        /// refusal.
        checked: Vec<(NodeId, u32)>,
    },
    /// Removes rows of the handle table whose files are gone.
    RemoveHandles(Vec<HandleKey>),
    /// A node has spent part of a cluster-wide budget.
    SpendBudget(Spending),
    /// Adds, updates or removes a cache job.
    ChangeJob {
        name: String,
        change: super::jobs::JobChange,
    },
    /// Offers, assigns or claims floating addresses.
    ChangeAddresses(super::addresses::AddressChange),
    /// Acquires a byte-range lock, if `home` is still the client's home. The lock also conflicts with those under the other
    /// keys that have this identity. `waits`: it is a blocking lock.
    LockFile {
        home: Home,
        file: FileKey,
        identity: FileKey,
        lock: ByteRangeLock,
        waits: bool,
    },
    /// Gives identities to keys that were locked without one. Each pair is a key and its identity.
    IdentifyLocks(Vec<(FileKey, FileKey)>),
    /// Records a member's instance in its Auto Scaling group, or that it is in none.
    SetMachine {
        node: NodeId,
        name: Option<String>,
    },
    /// Changes a host that uses NFSv3 locks, or its locks.
    ChangeHost(super::HostChange),
    /// Records that a process takes no more clients. It stays in the ring until its own have left.
    AnnounceDrain(Home),
    /// Records the head of a file server at which a node sends mutations.
    SetHead {
        node: NodeId,
        /// The node's client owner at that server.
        owner: String,
        head: super::heads::Head,
    },
    /// As [`Command::AnnounceDrain`], for a node that will return with its data directory.
    AnnounceStop(Home),
    /// Records the IDs of a node's NVMe stores, before it first serves and at every later start.
    SetStores {
        node: NodeId,
        stores: Vec<u64>,
    },
    /// Replaces the record for recoveries, if that still has the given revision.
    SetRecovery(Box<super::recovery::RecoveryRecord>),
    /// As [`Command::Finalize`], for a store from before release 0.4.0. The same step spells out what was assumed then.
    FinalizeWithOptions {
        version: u32,
        checked: Vec<(NodeId, u32)>,
        edits: Vec<OptionsEdit>,
    },
    /// Records that a node writes backups with a stated recovery key.
    UseStatedKey,
    SetServers(super::Servers),
    /// Records that the server at this `host[:port]` has client lists.
    UseClientLists(String),
    /// Changes the lock client of a file server, if `keeper` is still the ID of its keeper's session.
    ChangeSourceLocks {
        server: String,
        keeper: Option<[u8; 16]>,
        change: Box<super::SourceChange>,
    },
    ChangeJournal(super::JournalChange),
}

/// New options for an export, which must still have the old ones.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OptionsEdit {
    pub name: String,
    pub old: ExportRecord,
    pub options: Vec<String>,
}

/// A lock or share reservation operation for [`Command::AtHome`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Locking {
    /// Retired.
    Lock(FileKey, ByteRangeLock, bool),
    /// Releases a byte range.
    Unlock(FileKey, StateOwner, Range),
    /// Releases all of a lock-owner's ranges in a file.
    ReleaseOwner(FileKey, StateOwner),
    /// Adds or updates an open-owner's share reservation.
    Share(FileKey, Share),
    /// Releases a share reservation.
    Unshare(FileKey, StateOwner),
    /// A lock-owner has learned that its locks were revoked. Those that it has acquired since then stay.
    Acknowledge(FileKey, StateOwner),
}

impl Locking {
    pub fn clientid(&self) -> u64 {
        match self {
            Self::Lock(_, lock, _) => lock.owner.clientid,
            Self::Unlock(_, owner, _)
            | Self::ReleaseOwner(_, owner)
            | Self::Unshare(_, owner)
            | Self::Acknowledge(_, owner) => owner.clientid,
            Self::Share(_, share) => share.owner.clientid,
        }
    }
}

/// Maximum number of clients removed by one command, so that other commands are not delayed for long.
pub const FORGET_MAX: usize = 1_024;

/// The result of a command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    Done,
    /// The new boot epoch, or the period of a journal.
    Epoch(u32),
    /// The file system's index.
    Fsid(u32),
    /// The client was recorded, and this earlier incarnation of the same client owner was removed.
    Replaced {
        clientid: u64,
    },
    /// Nothing changed: the object does not exist or no longer belongs to the caller.
    Absent,
    /// The lock or share reservation was not granted.
    NotGranted(LockRefused),
    /// Nothing changed: the command is invalid or exceeds a limit.
    Refused(String),
    Node(NodeId),
    /// Like [`Reply::Replaced`], but the client may reclaim, and its former locks and shares are reserved for it.
    Inherits {
        clientid: u64,
    },
}

/// The first byte of a command in the log, and of a reply on the wire.
const VERSION: u8 = 1;

/// An error from decoding a command or reply.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The format version is unknown.
    #[error(
        "a command or reply has version {0}, but this release reads version {VERSION}; the leader may run a newer \
         release"
    )]
    Version(u8),
    /// The data is malformed.
    #[error("cannot decode a command or reply: {0}")]
    Damaged(String),
}

impl Command {
    /// The feature that must be enabled before this command is written to the log.
    pub fn feature(&self) -> Option<Feature> {
        match self {
            Self::RemoveHandles(_)
            | Self::SpendBudget(_)
            | Self::ChangeAddresses(_)
            | Self::ChangeJob { .. }
            | Self::LockFile { .. }
            | Self::IdentifyLocks(_)
            | Self::SetMachine { .. }
            | Self::ChangeHost(_)
            | Self::AnnounceDrain(_)
            | Self::SetHead { .. }
            | Self::AnnounceStop(_)
            | Self::SetStores { .. }
            | Self::SetRecovery(_)
            | Self::UseStatedKey
            | Self::SetServers(_)
            | Self::UseClientLists(_)
            | Self::ChangeSourceLocks { .. }
            | Self::ChangeJournal(_) => Some(Feature::Base),
            _ => None,
        }
    }

    /// Encodes the command for the log.
    pub fn encode(&self) -> Vec<u8> {
        encode(self)
    }

    /// Decodes the output of [`Command::encode`].
    ///
    /// # Errors
    /// Fails if the version or command is unknown, or the data is corrupt.
    pub fn decode(bytes: &[u8]) -> Result<Command, DecodeError> {
        decode(bytes)
    }
}

impl Reply {
    /// Encodes the reply for the wire.
    pub fn encode(&self) -> Vec<u8> {
        encode(self)
    }

    /// Decodes the output of [`Reply::encode`].
    ///
    /// # Errors
    /// As [`Command::decode`].
    pub fn decode(bytes: &[u8]) -> Result<Reply, DecodeError> {
        decode(bytes)
    }
}

fn encode(value: &impl Serialize) -> Vec<u8> {
    postcard::to_extend(value, vec![VERSION]).expect("encoding our own types into a Vec cannot fail")
}

fn decode<T: serde::de::DeserializeOwned>(bytes: &[u8]) -> Result<T, DecodeError> {
    let (&version, value) = bytes.split_first().ok_or_else(|| DecodeError::Damaged("it is empty".into()))?;
    if version != VERSION {
        return Err(DecodeError::Version(version));
    }
    match postcard::take_from_bytes(value) {
        Ok((value, [])) => Ok(value),
        Ok((_, rest)) => Err(DecodeError::Damaged(format!("{} trailing bytes", rest.len()))),
        Err(error) => Err(DecodeError::Damaged(error.to_string())),
    }
}
