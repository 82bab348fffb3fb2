//! The cache as one node of a cluster: its requests to file and stripe owners.

pub(crate) mod context;
pub mod handoff;
mod ownership;
mod peers;
mod replies;
pub(crate) mod source;
