//! The NFSv4.1/4.2 server, with NFSv3 on top of the same operations.
//!
//! [`front`] splits streams into COMPOUNDs and runs the [`ops`]. These check and update the NFS [`state`], and act on
//! [`files`]. Storage is reached only through a [`Volume`](forebay_vfs::volume::Volume).

pub mod activity;
pub mod balance;
pub mod calls;
mod cluster_node;
pub mod cluster_state;
mod connection_load;
pub mod encryption;
pub mod endpoints;
pub mod files;
pub mod front;
mod handover;
pub mod kerberos;
mod memory;
pub mod metrics;
pub mod nfs3;
pub mod ops;
pub mod server;
pub mod slowest;
pub mod state;
mod state_handler;
pub mod traffic;
pub mod users;

pub use cluster_node::ClusterParts;
pub use handover::HeldFiles;
pub use memory::memory_budget;
