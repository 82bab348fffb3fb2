//! The NFSv3 source: `nfs3://host[:port]/path` (RFC 1813).
//!
//! This is an NFSv3 client with MOUNT, retransmission, and recovery of the outcome of calls whose reply was lost. It
//! has no locking and serves nothing from a cache. The source can be created while the server is unreachable. Each call
//! carries its user's credentials. The change attribute is `ctime` in nanoseconds, which NFSv3 reports both before and
//! after a mutation.

mod acl;
mod attributes;
mod connect;
mod connection;
mod engine;
mod errors;
mod lookup;
mod names;
mod pre_op_attributes;
mod read;
mod readdir;
mod remote;
mod remove;
mod write;

use std::{sync::Arc, time::Duration};

use forebay_telemetry::panics::permanent;
use parking_lot::Mutex;
use rustls::ClientConfig;
use tokio::time::timeout;

pub use self::connection::Nfs3Connection;
use self::{connection::CLOSE_TIMEOUT, engine::Engine};
use super::counters::SourceCounters;

/// Connection options of an NFSv3 source.
#[derive(Clone, Debug)]
pub struct Nfs3Options {
    /// Name or address.
    pub host: String,
    /// NFS port. `None`: query the port mapper, and fall back to 2049.
    pub port: Option<u16>,
    /// MOUNT port. `None`: query the port mapper, and fall back to the NFS port, then to 20048.
    pub mount_port: Option<u16>,
    /// Absolute path of the source's root, as the server exports it.
    pub path: String,
    /// TCP connections, 1 to 16. With 0 there are five, and more if transfers need them.
    pub connections: usize,
    /// Maximum calls in flight, 1 to 1024.
    pub slots: usize,
    /// Timeout for read-only calls and for unresponsive connections.
    pub call_timeout: Duration,
    /// Connect from a port below 1024 if the process may.
    pub reserved_port: bool,
    /// The machine name in AUTH_SYS credentials.
    pub machine_name: String,
    /// TLS configuration (RFC 9289), also used for MOUNT if supported. The server's certificate must match `host`.
    pub encrypts: Option<Arc<ClientConfig>>,
    pub dialer: forebay_client::socket::Dialer,
}

impl Nfs3Options {
    /// Defaults: four connections, 128 slots, a 10 s timeout, and ports from the port mapper.
    pub fn new(host: impl Into<String>, path: impl Into<String>) -> Self {
        Self {
            host: host.into(),
            port: None,
            mount_port: None,
            path: path.into(),
            connections: 4,
            slots: 128,
            call_timeout: Duration::from_secs(10),
            reserved_port: true,
            machine_name: forebay_vfs::remote::MACHINE_NAME.into(),
            encrypts: None,
            dialer: Default::default(),
        }
    }
}

/// An NFSv3 file server as a source.
#[derive(Debug)]
pub struct Nfs3Source {
    engine: Arc<Engine>,
    marks: crate::rpc::mark::Marks,
    /// `None` once the source is closed.
    connection: Mutex<Option<Arc<Nfs3Connection>>>,
}

impl Nfs3Source {
    /// Starts connecting in the background, and reconnects until closed. Must be called in a tokio runtime.
    pub fn connect(options: Nfs3Options, counters: Arc<SourceCounters>) -> Arc<Self> {
        let path = format!("/{}", options.path.trim_start_matches('/'));
        let connection = Nfs3Connection::start(Nfs3Options { path, ..options }, counters, None);
        connection.engine.mount_wanted.notify_one();
        Self::new(connection.engine.clone(), connection)
    }

    /// A source on a connection that it may share with others. It is mounted when it is first used.
    pub fn on(connection: Arc<Nfs3Connection>, path: &str, counters: Arc<SourceCounters>) -> Arc<Self> {
        Self::new(connection.engine.sibling(path, counters), connection)
    }

    fn new(engine: Arc<Engine>, connection: Arc<Nfs3Connection>) -> Arc<Self> {
        tokio::spawn(permanent(
            "the mount of a source",
            engine.released.clone().run_until_cancelled_owned(connect::maintain_mount(engine.clone())),
        ));
        Arc::new(Self { engine, marks: Default::default(), connection: Mutex::new(Some(connection)) })
    }

    pub fn counters(&self) -> &Arc<SourceCounters> {
        &self.engine.counters
    }

    /// Unmounts, and closes the connection unless another source uses it.
    async fn shutdown(&self) {
        // An unreachable source must not delay shutdown. A leftover entry in its mount list is harmless.
        let _ = timeout(CLOSE_TIMEOUT, connect::unmount(&self.engine)).await;
        self.engine.released.cancel();
        let connection = self.connection.lock().take();
        if let Some(connection) = connection.and_then(Arc::into_inner) {
            connection.close().await;
        }
    }
}

impl Drop for Nfs3Source {
    fn drop(&mut self) {
        self.engine.released.cancel();
    }
}

/// The paths in a server's MOUNT export list. `options.path` is not used.
///
/// # Errors
/// No MOUNT service answers. The text gives the reason.
pub async fn list_exports(options: Nfs3Options) -> Result<Vec<Vec<u8>>, String> {
    Ok(export_list(options).await?.into_iter().map(|export| export.path.to_vec()).collect())
}

/// As [`list_exports`], with the clients of each export.
///
/// # Errors
/// See [`list_exports`].
pub async fn export_list(options: Nfs3Options) -> Result<Vec<forebay_proto::nfs3::mount::ExportNode>, String> {
    let engine = Engine::new(options, Arc::new(SourceCounters::new("")));
    connect::list_exports(&engine).await.map_err(|error| error.to_string())
}
