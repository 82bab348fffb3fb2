//! Client workloads. [`client`] is the light NFS client, [`kernels`] runs Linux kernel clients, and most other modules
//! implement one workload each.
//!
//! Workloads verify only what needs their own state, and record what they observe. [`crate::invariants`] checks the
//! run.

pub mod ahead;
pub mod append;
pub mod block;
pub mod client;
pub mod corpus;
pub mod crowd;
pub mod encryption;
pub mod kernels;
pub mod locks;
pub mod names;
pub(crate) mod recalls;
pub(crate) mod session;
pub(crate) mod straight;
pub(crate) mod transport;
pub(crate) mod words;

pub use transport::Way;
