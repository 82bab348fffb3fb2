//! Client workloads. [`client`] is the light NFS client, [`kernels`] runs Linux kernel clients, and most other modules
//! implement one workload each.
//!
//! Workloads verify only what needs their own state, and record what they observe. [`crate::invariants`] checks the
//! run.

pub mod append;
pub mod block;
pub(crate) mod callbacks;
pub mod client;
pub mod client_pool;
pub mod closed_files;
pub mod corpus;
pub mod encryption;
pub mod kernels;
pub mod locks;
pub mod names;
pub mod ops;
pub(crate) mod pnfs;
pub(crate) mod session;
pub(crate) mod transport;

pub use transport::ConnectOptions;
