//! The cluster version, which gates replicated commands and rules that earlier releases do not have.
//!
//! A cluster runs at version 1 until its upgrade is finalised. Until then nothing is written that an earlier release
//! cannot read, so any node can be rolled back. To add a gated feature, raise [`LATEST_VERSION`] if it is released, add
//! a [`Feature`], and name it in [`Command::feature`](super::Command::feature) or check
//! [`State::supports`](super::State::supports).

/// The version of a cluster that was never finalised.
pub const FIRST_VERSION: u32 = 1;
/// The highest version that this program supports.
pub const LATEST_VERSION: u32 = 4;

/// The key in [`Table::Facts`](super::Table::Facts). It is absent at version 1.
pub(super) const VERSION: &[u8] = b"version";
/// The key of the latest boot epoch when the version first reached 4.
pub(super) const UPGRADE_EPOCH: &[u8] = b"upgrade epoch";

/// A feature that is disabled until the cluster version allows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Feature {
    /// Rows of the handle table are removed when their file is gone.
    HandleRemoval,
    /// The keys of removed nodes are deleted, so the total number of admissions is unlimited.
    NodeKeyRemoval,
    /// The export option `budget_scope`.
    ClusterBudget,
    /// The export option `source_quotas`.
    SourceQuotas,
    /// `policy=read-mostly`, which earlier releases know only as `policy=scratch`.
    ReadMostlyName,
    /// The export option `prefetch`.
    PrefetchOption,
    /// Nested exports, discovery rules, and up to [`EXPORT_ROWS_MAX`](super::EXPORT_ROWS_MAX) exports.
    Discovery,
    /// The exports of one server share a client ID there.
    SharedSessions,
    /// Pins and background jobs are recorded, and each node warms and pins the stripes that it owns.
    CacheJobs,
    /// Nodes share a pool of client-facing addresses.
    FloatingAddresses,
    /// Byte-range locks conflict under all filehandles of a file.
    FileIdentities,
    /// Access options for each client network, and the option `follow_clients`.
    ClientRules,
    /// The last node marks its backup as final. Members record their machines, and look for a Raft group that has
    /// replaced theirs.
    Generations,
    /// Cache commands, pins and background jobs name their user.
    CommandUsers,
    /// The export option `fetch_written`.
    FetchWritten,
    /// A node's weight follows the stores that it has opened.
    StoreWeights,
    /// NFSv3 clients lock files with NLM.
    Nfs3Locks,
    /// The export option `fail_after`.
    FailAfter,
    /// A node announces its drain before it moves its clients.
    AnnouncedDrains,
    /// The export option `source_writers`.
    SourceWriters,
    /// Nodes pass on the open files of migrated clients.
    Holds,
    /// Blocked waiters have no priority, cycles are refused, and a host's port and state number end no lock.
    LockRules,
    /// The export options `secure` and `locks`.
    Guards,
    /// Nodes record the heads of file servers at which they have sessions.
    Heads,
    /// A voter that stops and will return keeps its vote.
    Stops,
    /// A node's points in the ring follow its NVMe stores.
    RingTokens,
    /// Backups name their places, the members and the join tokens, and claims say how they were made.
    RecoveryRecord,
    /// Nodes fetch and exchange parts of chunks.
    ChunkParts,
}

impl Feature {
    /// Returns the first cluster version that enables the feature.
    pub const fn version(self) -> u32 {
        match self {
            Self::HandleRemoval
            | Self::NodeKeyRemoval
            | Self::ClusterBudget
            | Self::SourceQuotas
            | Self::ReadMostlyName
            | Self::PrefetchOption
            | Self::Discovery
            | Self::SharedSessions
            | Self::CacheJobs
            | Self::FloatingAddresses => 2,
            Self::FileIdentities
            | Self::ClientRules
            | Self::Generations
            | Self::CommandUsers
            | Self::FetchWritten
            | Self::StoreWeights
            | Self::Nfs3Locks
            | Self::FailAfter
            | Self::AnnouncedDrains => 3,
            Self::SourceWriters
            | Self::Holds
            | Self::LockRules
            | Self::Guards
            | Self::Heads
            | Self::Stops
            | Self::RingTokens
            | Self::RecoveryRecord
            | Self::ChunkParts => 4,
        }
    }
}
