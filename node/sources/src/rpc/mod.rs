//! RPC support shared by the NFSv3 and NFSv4 sources: connections, credentials, timeouts, backoff and I/O splitting.

pub(crate) mod credential;
pub(crate) mod link;
pub(crate) mod mark;
pub(crate) mod patience;
pub(crate) mod pause;
pub(crate) mod pieces;
pub(crate) mod secure;
