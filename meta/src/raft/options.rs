//! Options of a Raft member, including leader election timeouts, and the openraft configuration derived from them.
//!
//! Nodes have different election timeouts, so that they do not all start an election at once. Their leader leases
//! therefore differ too, and no read may rely on a lease.

use std::{path::PathBuf, time::Duration};

use openraft::{Config, SnapshotPolicy};

use super::{state_machine::SnapshotAfter, types::NodeId};

/// Snapshot transfer timeout, sufficient for ten million rows over a slow network.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(600);
/// Entries retained in the log after a snapshot, for followers that lag slightly.
pub(super) const RETAINED_ENTRIES: u64 = 2 * MAX_MESSAGE_ENTRIES;
/// Capacity of the channels to openraft's core task: 16 times the requests that a busy node has in flight.
const CHANNEL_SLOTS: u64 = 2_048;
/// Maximum entries per message. The log store separately limits their total size.
const MAX_MESSAGE_ENTRIES: u64 = 2048;
/// Number of distinct election timeouts.
const ELECTION_SLOTS: u64 = 5;

/// Raft intervals and timeouts.
#[derive(Clone, Copy, Debug)]
pub struct Timing {
    /// The leader's heartbeat interval.
    pub heartbeat: Duration,
    /// Minimum election timeout of a node in slot 0, counted from the end of the last leader's lease.
    pub election: Duration,
    /// Additional timeout per slot. A node's slot is its ID modulo 5.
    pub election_step: Duration,
    /// A snapshot transfer is restarted if no chunk is sent for this long. Must exceed the time to install a snapshot.
    pub snapshot_stall: Duration,
}

impl Default for Timing {
    /// Elects a new leader within two seconds: 1.1 s for the longest lease to expire, plus the election.
    fn default() -> Self {
        let (heartbeat, election) = (Duration::from_millis(200), Duration::from_millis(600));
        let (election_step, snapshot_stall) = (Duration::from_millis(100), Duration::from_secs(15));
        Self { heartbeat, election, election_step, snapshot_stall }
    }
}

/// Options for starting a Raft member.
#[derive(Clone, Debug)]
pub struct Options {
    /// This node's permanent ID. A node that loses its directory must rejoin with a new ID.
    pub id: NodeId,
    /// The directory of the log and the state.
    pub directory: PathBuf,
    pub timing: Timing,
    /// Thresholds that trigger a snapshot.
    pub snapshot_after: SnapshotAfter,
    /// Timeout for a proposal or a linearizable read, including retries.
    pub patience: Duration,
}

/// Builds and validates the openraft configuration.
pub(super) fn config(options: &Options) -> Result<Config, String> {
    let millis = |duration: Duration| duration.as_millis() as u64;
    let Timing { heartbeat, election, election_step, .. } = options.timing;
    let election_min = election + election_step * (options.id % ELECTION_SLOTS) as u32;
    let config = Config {
        cluster_name: "forebay".into(),
        heartbeat_interval: millis(heartbeat),
        election_timeout_min: millis(election_min),
        election_timeout_max: millis(election_min + election_step),
        install_snapshot_timeout: millis(SNAPSHOT_TIMEOUT),
        max_payload_entries: MAX_MESSAGE_ENTRIES,
        // openraft preallocates these channels at startup.
        api_channel_size: Some(CHANNEL_SLOTS),
        notification_channel_size: Some(CHANNEL_SLOTS),
        // Snapshots are triggered by applied bytes as well as by entry count: see `SnapshotAfter`.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: RETAINED_ENTRIES.min(options.snapshot_after.entries),
        // A leader without a quorum pauses its heartbeats for the longest lease and election of any node.
        quorum_loss_probe_interval: Some(millis(2 * (election + election_step * ELECTION_SLOTS as u32))),
        enable_pre_vote: Some(true),
        // Applied state is not synced, so a restarted leader must win a new election.
        enable_leader_restore: Some(false),
        ..Config::default()
    };
    config.validate().map_err(|error| error.to_string())
}
