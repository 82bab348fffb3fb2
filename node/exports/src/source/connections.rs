//! A node's connections to file servers. Exports of one server with the same connection options share one.
use std::{
    collections::HashMap,
    net::IpAddr,
    sync::{Arc, OnceLock, Weak},
    time::{Duration, Instant},
};

use forebay_config::{ExportSettings, RemoteSettings, Server, SourceConfig, SourceTls, encryption};
use forebay_idmap::IdMap;
use forebay_meta::{MetadataStore, state::NodeId};
use forebay_sources::{
    Member,
    counters::SourceCounters,
    nfs3::{Nfs3Connection, Nfs3Options, Nfs3Source, export_list},
    nfs4::{Nfs4Connection, Nfs4LockServer, Nfs4Options, Nfs4Source, fence::fence},
};
use forebay_vfs::{SourceError, remote::RemoteSource};
use parking_lot::Mutex;
use rustls::ClientConfig;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use super::{
    backends::{Backends, ThisMachine},
    heads::{Failures, StoredHead},
    restart::Succession,
};

/// The usual port of NFS.
pub(crate) const NFS_PORT: u16 = 2049;
/// Why [`lock_server_name`] is `None`.
pub(crate) const NO_LOCK_CLIENT: &str = "that needs an nfs:// source which accepts several connections";
/// Client owners beyond its own that a survivor fences, because the failed node may have had more connections.
const SPARE_OWNERS: usize = 3;
/// Maximum concurrent connections for fencing to one server. Each takes a reserved port.
const FENCES_MAX: usize = 8;
const COMPARISON_TIMEOUT: Duration = Duration::from_secs(5);

/// The server, as it appears in client owners.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Scope(String);

impl Scope {
    pub(crate) fn of_server(server: &Server) -> Self {
        Self(format!("{}:{}", server.host, server.port.unwrap_or(NFS_PORT)))
    }
}

/// Everything that two sources must have in common to share a connection.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Key {
    scope: Scope,
    server: (String, Option<u16>),
    options: ConnectionOptions,
}

/// The export options that concern the connection.
pub(super) type ConnectionOptions = (Option<u32>, u32, Option<u16>, Duration, bool);

pub(super) fn connection_options(options: &RemoteSettings) -> ConnectionOptions {
    (options.connections, options.slots, options.mount_port, options.timeout, options.encrypted)
}

#[derive(Debug)]
struct Nfs4Entry {
    key: Key,
    connection: Weak<Nfs4Connection>,
    /// The number of its client owner, which is in use until `closed` is cancelled.
    index: usize,
    closed: CancellationToken,
}

/// When the last successful fencing of a node began.
type Fenced = Arc<tokio::sync::Mutex<Option<Instant>>>;

/// How a node presents itself to file servers.
#[derive(Debug)]
pub struct ClientIdentity {
    /// The cluster's ID.
    pub cluster: String,
    /// The metadata store of a cluster node.
    pub metadata: Option<MetadataStore>,
    /// Set on a standalone node.
    pub succession: Option<Succession>,
    pub ids: Arc<IdMap>,
    /// The TLS configuration for sources with `source_tls=on`. The default trusts the system's CAs.
    pub tls: OnceLock<Arc<ClientConfig>>,
    pub backends: Arc<dyn Backends>,
}

impl ClientIdentity {
    pub fn new(cluster: String) -> Self {
        let (metadata, succession, ids, tls) = Default::default();
        Self { cluster, metadata, succession, ids, tls, backends: Arc::new(ThisMachine) }
    }
}

#[derive(Debug)]
pub(crate) struct Connections {
    pub(crate) client: ClientIdentity,
    me: Option<NodeId>,
    nfs4: Mutex<Vec<Nfs4Entry>>,
    nfs3: Mutex<HashMap<Key, Weak<Nfs3Connection>>>,
    fenced: Mutex<HashMap<(Scope, Option<NodeId>), Fenced>>,
    /// By server, so that one that hangs delays no other.
    fencing: Mutex<HashMap<Scope, Arc<Semaphore>>>,
    failures: Failures,
}

impl Connections {
    pub(super) fn new(client: ClientIdentity, me: Option<NodeId>) -> Self {
        let (nfs4, nfs3, fenced, fencing, failures) = Default::default();
        Self { client, me, nfs4, nfs3, fenced, fencing, failures }
    }

    /// The outer `None`: TLS is wanted and cannot be set up.
    pub(super) fn tls(&self, options: &RemoteSettings) -> Option<Option<Arc<ClientConfig>>> {
        if options.encrypted && self.client.tls.get().is_none() {
            // Load the system's CAs lazily, because few sources use TLS.
            let _ = self.client.tls.set(encryption::for_sources(&SourceTls::default()).ok()?);
        }
        Some(self.client.tls.get().filter(|_| options.encrypted).cloned())
    }

    /// A source for `address` with an export's options. Its connection is opened if necessary. `None` if the address is
    /// local, or TLS cannot be set up.
    pub(super) fn source(
        &self,
        export: &ExportSettings,
        address: &SourceConfig,
        counters: &Arc<SourceCounters>,
    ) -> Option<Arc<dyn RemoteSource>> {
        let server = address.server()?;
        let (scope, options) = (Scope::of_server(server), &export.remote);
        let encrypts = self.tls(options)?;
        let key = Key { scope, server: (server.host.clone(), server.port), options: connection_options(options) };
        if matches!(address, SourceConfig::Nfs3(_)) {
            let mut all = self.nfs3.lock();
            all.retain(|_, connection| connection.strong_count() > 0);
            let connection = all.get(&key).and_then(Weak::upgrade).unwrap_or_else(|| {
                let position = self.fleet(server).map(|(_, me)| me.0);
                Nfs3Connection::open(
                    Nfs3Options { encrypts, ..self.nfs3_options(server, options) },
                    counters.clone(),
                    position,
                )
            });
            all.insert(key, Arc::downgrade(&connection));
            return Some(Nfs3Source::on(connection, &server.path, counters.clone()));
        }
        let mut all = self.nfs4.lock();
        all.retain(|entry| !entry.closed.is_cancelled());
        let existing = all.iter().filter(|entry| entry.key == key).find_map(|entry| entry.connection.upgrade());
        let connection = existing.unwrap_or_else(|| {
            // The server treats a reused owner as a restarted client and discards its state.
            let is_free = |index: &usize| all.iter().all(|entry| entry.key.scope != key.scope || entry.index != *index);
            let index = (0..all.len()).find(is_free).unwrap_or(all.len());
            let options = Nfs4Options {
                encrypts,
                ..self.nfs4_options(server, options, self.owner(&self.own_name(), &key.scope, index))
            };
            let member = self.fleet(server).map(|(metadata, node)| Member {
                position: node.0,
                log: Arc::new(StoredHead { metadata: metadata.clone(), node, owner: options.owner.clone() }),
            });
            let connection = Nfs4Connection::open(options, self.client.ids.clone(), counters.clone(), member);
            all.push(Nfs4Entry { key, connection: Arc::downgrade(&connection), index, closed: connection.closed() });
            connection
        });
        Some(Nfs4Source::on(connection, &server.path, counters.clone()))
    }

    fn nfs4_options(&self, server: &Server, options: &RemoteSettings, owner: String) -> Nfs4Options {
        Nfs4Options { dialer: self.client.backends.dialer(), ..nfs4_options(server, options, owner) }
    }

    fn nfs3_options(&self, server: &Server, options: &RemoteSettings) -> Nfs3Options {
        Nfs3Options { dialer: self.client.backends.dialer(), ..nfs3_options(server, options) }
    }

    /// This node, if its cluster spreads over a server's heads. An address is the same head for all nodes.
    fn fleet(&self, server: &Server) -> Option<(&MetadataStore, NodeId)> {
        let metadata = self.client.metadata.as_ref().filter(|_| server.host.parse::<IpAddr>().is_err());
        metadata.zip(self.me)
    }

    fn own_name(&self) -> String {
        self.me.map(node_name).or_else(|| self.client.succession.as_ref().map(Succession::own_name)).unwrap_or_default()
    }

    /// `process` tells the client owners of a cluster or a standalone node apart.
    fn owner(&self, process: &str, scope: &Scope, index: usize) -> String {
        let index = if index > 0 { format!(" way {index}") } else { String::new() };
        format!("forebay {}{process} {}{index}", self.client.cluster, scope.0)
    }

    /// Whether each of `others` has the server of `export`, by a new NFSv4 client ID. `None` if one of the two does not say.
    pub(crate) async fn are_same_server(
        &self,
        export: &ExportSettings,
        others: &[&ExportSettings],
    ) -> Vec<Option<bool>> {
        let owner = format!("forebay comparison {}", uuid::Uuid::new_v4());
        let options = |export: &ExportSettings| {
            let server = export.source.server()?;
            let encrypts = self.tls(&export.remote).filter(|_| accepts_connections(export))?;
            Some(Nfs4Options { encrypts, connections: 1, ..self.nfs4_options(server, &export.remote, owner.clone()) })
        };
        let Some(own) = options(export) else { return vec![None; others.len()] };
        let connection = Nfs4Connection::open(own, Arc::default(), Arc::new(SourceCounters::new("")), None);
        let ask = async |other: &ExportSettings| {
            tokio::time::timeout(COMPARISON_TIMEOUT, connection.is_reached_with(options(other)?)).await.ok()?
        };
        let asked: Vec<_> = others.iter().map(|other| ask(other)).collect();
        let replies = futures_util::future::join_all(asked).await;
        if let Some(connection) = Arc::into_inner(connection) {
            connection.close().await;
        }
        replies
    }

    /// The cluster's lock client at the server of `export`. `None` if it can have none.
    pub(crate) fn lock_server(&self, export: &ExportSettings, counters: Arc<SourceCounters>) -> Option<Nfs4LockServer> {
        let (name, server) = lock_server_name(export).zip(export.source.server())?;
        let place = match &self.client.metadata {
            Some(metadata) => metadata.read(super::restart::recorded_lock_owner),
            None => self.client.succession.as_ref().map(|it| it.place.locks.clone()).unwrap_or_default(),
        };
        let owner = format!("forebay {}{place} locks {name}", self.client.cluster);
        let options =
            Nfs4Options { encrypts: self.tls(&export.remote)?, ..self.nfs4_options(server, &export.remote, owner) };
        Some(Nfs4LockServer::new(options, counters))
    }

    /// The server's MOUNT export list.
    pub(super) async fn list_exports(
        &self,
        source: &SourceConfig,
        options: &RemoteSettings,
    ) -> Result<Vec<forebay_proto::nfs3::mount::ExportNode>, String> {
        let Some(server) = source.server() else { return Ok(Vec::new()) };
        let encrypts = self.tls(options).ok_or("TLS cannot be set up")?;
        export_list(Nfs3Options { encrypts, ..self.nfs3_options(server, options) }).await
    }

    /// Destroys the sessions that `node`, or else a standalone node's predecessor, has at a server.
    /// Concurrent callers share the work.
    pub(super) async fn fence(
        &self,
        server: &Server,
        options: &RemoteSettings,
        node: Option<NodeId>,
        counters: &Arc<SourceCounters>,
    ) -> Result<(), SourceError> {
        let (scope, requested) = (Scope::of_server(server), Instant::now());
        let fenced = {
            let mut all = self.fenced.lock();
            all.retain(|_, fenced| Arc::strong_count(fenced) > 1);
            all.entry((scope.clone(), node)).or_default().clone()
        };
        let mut last = fenced.lock().await;
        if last.is_some_and(|began| began >= requested) {
            return Ok(());
        }
        let permits = {
            let mut all = self.fencing.lock();
            all.entry(scope.clone()).or_insert_with(|| Arc::new(Semaphore::new(FENCES_MAX))).clone()
        };
        let _permit = permits.acquire().await;
        let own = self.nfs4.lock().iter().filter(|entry| entry.key.scope == scope).count().max(1);
        let former = || self.client.succession.as_ref().map(Succession::former_names).unwrap_or_default();
        let processes = node.map_or_else(former, |node| vec![node_name(node)]);
        let ways = processes.iter().flat_map(|process| (0..own + SPARE_OWNERS).map(move |index| (process, index)));
        let owners: Vec<_> = ways.map(|(process, index)| self.owner(process, &scope, index)).collect();
        let encrypts = self.tls(options).ok_or(SourceError::UNSUPPORTED)?;
        let began = Instant::now();
        let (sole, counters) = (self.sole_connection(server, options), counters.clone());
        let options = Nfs4Options { encrypts, ..self.nfs4_options(server, options, String::new()) };
        let used = self.client.metadata.as_ref().zip(node);
        let used = used.map(|(metadata, node)| metadata.read(|state| self.failures.heads(state, node, &owners)));
        match (sole, used.filter(|used| !used.is_empty())) {
            (Some(connection), _) => connection.fence(options, &owners, counters).await?,
            // A node without a record has had no session, or the server has one address.
            (None, used) => fence(options, &owners, counters, used.as_deref()).await?,
        }
        *last = Some(began);
        Ok(())
    }

    /// Fences this node at all NFSv4 servers to which it is connected.
    pub(super) async fn fence_self(&self) {
        futures_util::future::join_all(self.to_nfs4().iter().map(|connection| connection.fence_self())).await;
    }

    /// Ends the connections to NFSv4 servers of a standalone node, and leaves its opens there to the next process.
    pub(super) async fn leave_opens(&self, held: &forebay_server::HeldFiles) {
        let all = self.to_nfs4();
        let Some(succession) = self.client.succession.as_ref().filter(|_| !all.is_empty() && self.me.is_none()) else {
            return;
        };
        let ended = futures_util::future::join_all(all.iter().map(|it| it.detach())).await;
        // A session that remains could execute a late mutation. Only the same client owner fences it at once.
        let passed = if ended.contains(&false) {
            Err(std::io::Error::other("a source has not ended its session"))
        } else {
            succession.pass_on(held)
        };
        if let Err(error) = passed {
            tracing::warn!(%error, "cannot keep the open files at the sources for a restart");
        }
    }

    fn to_nfs4(&self) -> Vec<Arc<Nfs4Connection>> {
        self.nfs4.lock().iter().filter_map(|entry| entry.connection.upgrade()).collect()
    }

    /// The connection to a server that may accept no other, as Amazon's efs-proxy does.
    fn sole_connection(&self, server: &Server, options: &RemoteSettings) -> Option<Arc<Nfs4Connection>> {
        let wanted = ((server.host.clone(), server.port), connection_options(options));
        let all = self.nfs4.lock();
        let mut matching = all.iter().filter(|entry| (&entry.key.server, &entry.key.options) == (&wanted.0, &wanted.1));
        matching.find_map(|entry| entry.connection.upgrade()).filter(|_| connections(&server.host, options) == 1)
    }
}

fn node_name(node: NodeId) -> String {
    format!(" node {}", node.0)
}

/// The number of TCP connections to a source, or 0 for as many as it needs. Amazon EFS accepts only one per client.
fn connections(host: &str, options: &RemoteSettings) -> usize {
    let host = host.trim_end_matches('.').to_ascii_lowercase();
    let is_efs = host.contains(".efs.") && (host.ends_with(".amazonaws.com") || host.ends_with(".amazonaws.com.cn"));
    options.connections.unwrap_or(u32::from(is_efs)) as usize
}

/// Whether an export's server may accept a connection beside the node's own.
pub(super) fn accepts_connections(export: &ExportSettings) -> bool {
    export.source.server().is_some_and(|server| connections(&server.host, &export.remote) != 1)
}

/// The `host:port` of an export's server, if a lock client can have sessions there from several nodes.
pub fn lock_server_name(export: &ExportSettings) -> Option<String> {
    let SourceConfig::Nfs4(server) = &export.source else { return None };
    accepts_connections(export).then(|| Scope::of_server(server).0.to_ascii_lowercase())
}

pub(crate) fn nfs4_options(server: &Server, options: &RemoteSettings, owner: String) -> Nfs4Options {
    Nfs4Options {
        connections: connections(&server.host, options),
        slots: options.slots,
        call_timeout: options.timeout,
        ..Nfs4Options::new(server.host.clone(), server.port.unwrap_or(NFS_PORT), server.path.clone(), owner)
    }
}

pub(crate) fn nfs3_options(server: &Server, options: &RemoteSettings) -> Nfs3Options {
    Nfs3Options {
        port: server.port,
        mount_port: options.mount_port,
        connections: connections(&server.host, options),
        slots: options.slots as usize,
        call_timeout: options.timeout,
        ..Nfs3Options::new(server.host.clone(), server.path.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn efs_gets_one_connection_and_others_as_many_as_they_need() {
        let options = RemoteSettings::default();
        let default_for = |host| connections(host, &options);
        assert_eq!(default_for("fs-0123456789abcdef0.efs.eu-central-1.amazonaws.com"), 1);
        assert_eq!(default_for("eu-central-1a.FS-01.EFS.eu-central-1.amazonaws.com."), 1);
        assert_eq!(
            (
                default_for("filer.example.com"),
                default_for("fs-1.fsx.eu-central-1.amazonaws.com"),
                default_for("10.0.0.1")
            ),
            (0, 0, 0)
        );
        let chosen = RemoteSettings { connections: Some(8), ..options };
        assert_eq!(connections("fs-01.efs.eu-central-1.amazonaws.com", &chosen), 8);
    }
}
