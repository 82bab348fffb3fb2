//! State that the servers of a cluster share.

pub mod delegations;
pub mod devices;
pub mod locks;
pub mod replay_witness;
