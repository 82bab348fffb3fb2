//! The NFSv4.1 and NFSv4.2 source: `nfs://host[:port]/path`.
//!
//! This is an RFC 8881 client whose sessions share several connections. It caches neither data nor attributes. The
//! source can be created while the server is unreachable. Each call carries its user's credentials, except that session
//! and lease operations always use the machine's. Mutations run exactly once as far as the protocol allows.

mod acl;
mod attributes;
mod back_channel;
mod callback;
mod clone;
mod connect;
mod connection;
mod copy;
mod data;
mod engine;
pub(crate) mod errors;
pub mod fence;
mod heads;
mod identity;
mod lock_server;
mod lookup;
mod lookup_batch;
mod lookup_group;
mod names;
mod open_table;
mod opens;
mod probe;
mod readdir;
mod relink;
mod remote;
mod root;
mod sequence_outcome;
mod session;
mod session_monitor;
mod slots;
mod wire;
mod write;
mod xattr;

use std::{collections::HashSet, sync::Arc, time::Duration};

use forebay_proto::{
    limits::{IO_MAX, OPERATIONS_MAX},
    nfs4::Verifier,
};
use forebay_vfs::{SourceFsid, remote::Health};
use parking_lot::Mutex;
use rustls::ClientConfig;

use self::engine::Engine;
pub use self::{connection::Nfs4Connection, lock_server::Nfs4LockServer};
use super::{counters::SourceCounters, rpc::link};

/// Connection options of an NFSv4 source.
#[derive(Clone, Debug)]
pub struct Nfs4Options {
    /// Name or address.
    pub host: String,
    /// 2049 as a rule.
    pub port: u16,
    /// Absolute path of the source's root on the server.
    pub path: String,
    /// TCP connections, 1 to 16. With 0 there are five, and more if transfers need them.
    pub connections: usize,
    /// The most calls in flight, up to 1,024. Sessions are added as they are needed, each with at most 128 slots.
    pub slots: u32,
    /// Operations in one COMPOUND to ask for, at most 256.
    pub operations: u32,
    /// Largest READ and WRITE to ask for, at most 1 MiB.
    pub io_max: u32,
    /// Minor versions in the order they are tried.
    pub minor_versions: Vec<u32>,
    /// `co_ownerid`: identifies this client permanently.
    pub owner: String,
    /// `co_verifier`: a new value signals a restart of the client.
    pub verifier: Verifier,
    /// Timeout for read-only calls and for unresponsive connections.
    pub call_timeout: Duration,
    /// Try I/O with the anonymous stateid first. Files are still opened if the source refuses it.
    pub anonymous: bool,
    /// Connect from a port below 1024 if the process may.
    pub reserved_port: bool,
    /// The machine name in AUTH_SYS credentials.
    pub machine_name: String,
    /// TLS configuration (RFC 9289). The server's certificate must match `host`.
    pub encrypts: Option<Arc<ClientConfig>>,
    pub dialer: forebay_client::socket::Dialer,
}

impl Nfs4Options {
    /// Defaults: four connections, 128 slots, minor version 2 or else 1, and a 10 s timeout.
    pub fn new(host: impl Into<String>, port: u16, path: impl Into<String>, owner: impl Into<String>) -> Self {
        Self {
            host: host.into(),
            port,
            path: path.into(),
            connections: 4,
            slots: 128,
            operations: OPERATIONS_MAX,
            io_max: IO_MAX,
            minor_versions: vec![2, 1],
            owner: owner.into(),
            verifier: uuid::Uuid::new_v4().as_u64_pair().0.to_be_bytes(),
            call_timeout: Duration::from_secs(10),
            anonymous: true,
            reserved_port: true,
            machine_name: forebay_vfs::remote::MACHINE_NAME.into(),
            encrypts: None,
            dialer: Default::default(),
        }
    }
}

/// An NFSv4.1 or NFSv4.2 file server as a source.
#[derive(Debug)]
pub struct Nfs4Source {
    engine: Arc<Engine>,
    unsupported: Unsupported,
    groups: lookup_group::Groups,
    marks: crate::rpc::mark::Marks,
    /// `None` once the source is closed.
    connection: Mutex<Option<Arc<Nfs4Connection>>>,
}

/// Optional features that the source has reported as unsupported, per file system.
#[derive(Debug, Default)]
struct Unsupported(Mutex<HashSet<(SourceFsid, Optional)>>);

/// Capacity of `Unsupported`, which is cleared when it is full.
const UNSUPPORTED_MAX: usize = 1024;

/// Optional features of a source.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Optional {
    Seek,
    Allocate,
    Deallocate,
    Clone,
    Copy,
    Xattr,
    Verify,
}

impl Unsupported {
    fn has(&self, fsid: SourceFsid, feature: Optional) -> bool {
        self.0.lock().contains(&(fsid, feature))
    }

    fn insert(&self, fsid: SourceFsid, feature: Optional) {
        let mut all = self.0.lock();
        if all.len() >= UNSUPPORTED_MAX {
            all.clear();
        }
        all.insert((fsid, feature));
    }
}

impl Nfs4Source {
    /// Starts connecting in the background, and reconnects until closed. Must be called in a tokio runtime.
    pub fn connect(options: Nfs4Options, counters: Arc<SourceCounters>) -> Arc<Self> {
        let path = format!("/{}", options.path.trim_start_matches('/'));
        let connection = Nfs4Connection::start(Nfs4Options { path, ..options }, Arc::default(), counters, None);
        Self::new(connection.engine.clone(), connection)
    }

    /// A source on a connection that it may share with others. It sends nothing until it is used.
    pub fn on(connection: Arc<Nfs4Connection>, path: &str, counters: Arc<SourceCounters>) -> Arc<Self> {
        Self::new(connection.engine.sibling(path, counters), connection)
    }

    fn new(engine: Arc<Engine>, connection: Arc<Nfs4Connection>) -> Arc<Self> {
        let (unsupported, groups) = Default::default();
        Arc::new(Self {
            engine,
            unsupported,
            groups,
            marks: Default::default(),
            connection: Mutex::new(Some(connection)),
        })
    }

    pub fn counters(&self) -> &Arc<SourceCounters> {
        &self.engine.counters
    }

    fn current_health(&self) -> Health {
        if self.engine.is_down() { Health::Down } else { Health::Up }
    }

    /// Closes the connection, unless another source uses it.
    async fn shutdown(&self) {
        let connection = self.connection.lock().take();
        if let Some(connection) = connection.and_then(Arc::into_inner) {
            connection.close().await;
        }
    }
}
