//! The Forebay node and the `forebay` command. This crate assembles the crates under `node/` from a configuration.
//!
//! Modules of those crates are re-exported under their names of release 0.1.0.

pub mod admin;
pub mod backup;
pub mod cli;
pub mod cluster;
mod compat;
pub mod config;
pub mod drain;
pub mod encryption;
pub mod exports;
pub mod fleet;
mod floating;
pub mod health;
pub mod kerberos;
mod machine;
mod portmapper;
mod probe;
mod recovery;
pub mod run;
pub mod source;

pub use forebay_cluster::chunks::buffers;
pub use forebay_coherence as ring;
pub use forebay_server::{balance, files, front, ops, server, state};
pub use forebay_store as cache;
pub use forebay_telemetry::trace;

/// NFSv4.1/4.2 clients: a plain session, and one for many small files at a time.
pub mod client {
    pub use forebay_client::*;
    pub use forebay_sources::nfs4::vector::{ReadAt, VectorClient, WriteAt, WroteAt};
}

/// Chunk transfer between nodes.
pub mod peer {
    #[doc(hidden)]
    #[allow(deprecated)]
    pub use forebay_cluster::identity::NODE_LIFE;
    pub use forebay_cluster::{
        chunks::*,
        identity::{self, ClusterAuthority, IdentityError, NODE_VALIDITY, NodeKey, PeerIdentity},
    };
}
