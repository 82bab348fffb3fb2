//! The cache as one node of a cluster: its requests to file and stripe owners.

pub(crate) mod context;
mod layout;
mod ownership;
mod pace;
mod peers;
mod replies;
mod search;
pub(crate) mod source;
pub(crate) mod transfer;
pub(crate) mod transport;
