//! The network front end: listener, connections, relaying, COMPOUND processing and dispatch.
//!
//! Invariants: each connection has a bounded number of calls in flight and bytes in memory. Whatever a peer sends, the
//! worst result is that its own connection is closed.

pub mod compound;
pub mod connection;
mod dispatch;
mod intake;
pub mod listener;
mod outcome;
mod output;
mod proxy_protocol;
mod redirect;
pub mod relay;
pub(crate) mod route;
mod rpcsec_gss;
mod sequence;
mod stream;

/// The size of a socket read, unless a larger record is expected.
const READ_BYTES: usize = 64 << 10;
