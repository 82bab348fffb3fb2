//! The metadata store: durable state on which all nodes agree.
//!
//! [`state`] is the pure state machine, [`raft`] replicates it, and [`MetadataStore`] is a node's interface to both.
//! Invariant: a change is on disk before it is acknowledged.

#[cfg(feature = "replicated")]
pub mod backup;
pub mod errors;
#[cfg(feature = "replicated")]
mod member;
mod metadata_store;
pub mod node_expiry;
#[cfg(feature = "replicated")]
pub mod raft;
#[cfg(feature = "replicated")]
mod replicated;
pub mod state;
pub mod voters;

#[cfg(feature = "replicated")]
pub use member::OpenError;
pub use metadata_store::{MetadataError, MetadataStore};
pub use state::{Command, Reply, State};
