//! The cluster's cache coherence protocol: which node may serve a file from its cache, and for how long.
//!
//! A file owner ([`Owner`]) issues grants to other nodes ([`Holder`]) and invalidates them before a mutation. Both are
//! pure state machines that take the time as `now`, in milliseconds of the node's monotonic clock. [`coherence`] drives
//! them with timers and messages. Three mechanisms bound stale state:
//!
//! - A node acts as a file owner only while its **node lease** lasts. The metadata store reassigns its files only
//!   afterwards.
//! - Grants are valid only while the **peer lease** (`Pair` in the code) lasts, which never outlasts the file owner's
//!   node lease. One heartbeat per second renews it for all files.
//! - A new file owner takes over a file only after every former owner has **completed the handoff**: that node and all
//!   its grant holders use the new ring.
//!
//! Invariant, checked by the simulation in `tests.rs`: once a mutation was acknowledged, or its effect seen anywhere,
//! no node serves the earlier state.

mod ahead;
pub mod coherence;
mod groups;
mod held;
mod holder;
pub mod holds;
mod invalidation;
pub mod joint;
mod keeping;
mod kept;
pub mod messages;
mod moment;
mod own;
mod owner;
mod quiet;
mod ring;
mod rings;
#[cfg(test)]
mod tests;
mod writers;

pub use forebay_cluster::{DRIFT_MS, PAIR_LEASE_MS};
pub use holder::{Ask, Holder};
pub use invalidation::SourceVersion;
pub use moment::Moment;
pub use owner::{Begun, Grant, Heartbeat, HeartbeatReply, MutationId, Owner, Refusal};
pub use ring::{Placement, Ring};
pub use rings::{Rings, Turned};

/// Interval at which a grant holder renews its peer leases.
pub const HEARTBEAT_MS: u64 = 1_000;
/// Interval at which leases are checked and former owners are polled for the handoff.
pub const TICK_MS: u64 = 100;
/// Lifetime of a write intent. Afterwards the file owner ends it with an unknown outcome.
pub const HOLD_MAX_MS: u64 = 10_000;
