//! Cache coherence and cache invalidation in a cluster: which node may serve a file from its cache, and for how long.
//!
//! Each node has three roles. As a file owner ([`Owner`]) it issues grants to other nodes and invalidates them before a
//! mutation. As a [`GrantHolder`] it caches other nodes' files. As a [`Writer`] it sends its clients' mutations to the
//! source. All three are pure state machines that take the time as `now`, in milliseconds of the node's monotonic
//! clock. [`coherence`] drives them with timers and messages. Three mechanisms bound stale state:
//!
//! - A node acts as a file owner only while its **node lease** lasts. The metadata store reassigns its files only
//!   afterwards.
//! - Grants are valid only while the **peer lease** lasts, which never outlasts the file owner's node lease.
//!   One heartbeat per second renews it for all files.
//! - A new file owner takes over a file only after every former owner has **completed the handoff**: that node and all
//!   its grant holders use the new ring.
//!
//! Invariant, checked by the simulation in `tests.rs`: once a mutation was acknowledged, or its effect seen anywhere,
//! no node serves the earlier state.

pub mod coherence;
mod expiry;
mod expiry_scope;
mod holder;
mod inheritance;
pub mod intent;
mod invalidation;
mod last_change;
mod links;
pub mod messages;
mod owner;
mod ownership;
mod remote_intent;
mod ring_history;
pub mod shared_intent;
mod stamp;
#[cfg(test)]
mod tests;
mod version_pair;
mod writer;

pub use expiry_scope::Expiry;
pub use forebay_cluster::{DRIFT_MS, PEER_LEASE_MS};
pub use holder::{GrantGeneration, GrantHolder, GrantRequest};
pub use invalidation::SourceVersion;
pub use owner::{BeginOutcome, Grant, Heartbeat, HeartbeatReply, MutationId, Owner, Refusal};
pub use ownership::{OwnerFn, Ownership};
pub use ring_history::{RingChange, RingHistory};
pub use stamp::CoherenceStamp;
pub use version_pair::Inheritance;
pub use writer::Writer;

/// Interval at which a grant holder renews its peer leases.
pub(crate) const HEARTBEAT_MS: u64 = 1_000;
/// Interval at which leases are checked and former owners are polled for the handoff.
pub const TICK_MS: u64 = 100;
/// Lifetime of a write intent. Afterwards the file owner ends it with an unknown outcome.
pub const INTENT_TIMEOUT_MS: u64 = 10_000;
