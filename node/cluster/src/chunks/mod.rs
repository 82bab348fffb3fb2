//! Chunk transfer between nodes: connections, peer authentication and metrics.
//!
//! The [`server`] serves requests from a [`ChunkProvider`]. The client is a [`Peer`], which has a few connections to
//! one node. The frames are defined in `forebay_proto::cluster::frame`. Callers choose the peer from the ring and do
//! the caching.

pub mod buffers;
pub mod client;
mod client_connection;
mod handshake;
pub mod latency;
mod link;
pub mod metrics;
mod provider;
mod reconnect;
pub mod server;
mod server_connection;
mod shared;
mod stream;
#[cfg(test)]
mod tests;

pub use client::{Fetched, Peer, PeerError, PeerOptions};
pub use latency::Latency;
pub use metrics::{PeerMetrics, Refused};
pub use server::{Caller, ChunkProvider, FillNotifier, PeerServerOptions, Provided};
