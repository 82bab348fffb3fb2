//! Applies the metadata store's export table to this node, and reports to peers which changes are applied.
//!
//! One task makes all changes. An export becomes visible after its source is started. A removed export first leaves the
//! namespace, then its clients' state is released, and then its source is closed. An export that cannot be served here
//! does not affect the others.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
    time::{Duration, Instant},
};

use anyhow::Context as _;
use async_trait::async_trait;
use forebay_cluster::{
    control::{Control, Topic},
    membership::Cluster,
    peer_set::PeerSet,
    rpc::{self, Postcard, Rpc, Service},
};
use forebay_meta::{
    MetadataStore,
    state::{ExportRecord, NodeId, is_inside},
};
use forebay_server::{files::Export, server::Server};
use forebay_sources::local::{LocalOptions, LocalSource};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::{
    config::{ExportConfig, SourceConfig, refuse_local},
    source::{Source, network::RemoteSources},
};

/// Interval between polls of the export table.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How often an export that cannot be served is tried again.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// How long to wait for a committed change to be applied.
const APPLY_TIMEOUT: Duration = Duration::from_secs(5);

/// A request between nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Request {
    /// Waits until this record, or the removal for `None`, is applied.
    Applied { name: String, record: Option<ExportRecord> },
    /// Requests the number of opens in the export.
    Opens { name: String },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Response {
    /// The change is applied, with the error if the export cannot be served.
    Applied(Option<String>),
    Behind,
    Opens(u64),
}

impl Rpc for Request {
    const TOPIC: Topic = Topic::Exports;
    /// The receiver may wait for [`APPLY_TIMEOUT`] before it responds.
    const TIMEOUT: Duration = Duration::from_secs(7);
    type Response = Response;
    type RequestEncoding = Postcard;
    type ResponseEncoding = Postcard;
}

/// The state of a change on one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Applied {
    pub node: u64,
    /// "applied"; "behind" if not yet applied; "silent" if the node did not respond; "failed" if it cannot serve the
    /// export.
    pub state: AppliedState,
    /// The error, if the state is "failed".
    #[serde(default)]
    pub why: Option<String>,
}

/// See [`Applied`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AppliedState {
    Applied,
    Behind,
    Silent,
    Failed,
}

#[derive(Clone, Debug)]
struct ActiveExport {
    record: ExportRecord,
    outcome: Result<Arc<Export>, Failed>,
}

#[derive(Clone, Debug)]
struct Failed {
    reason: String,
    at: Instant,
}

/// The exports of a cluster node.
pub struct Exports {
    metadata: MetadataStore,
    me: NodeId,
    control: Arc<dyn Control>,
    server: Arc<Server>,
    network: Arc<RemoteSources>,
    /// The applied exports by name. Only `refresh` changes them.
    active: Mutex<BTreeMap<String, ActiveExport>>,
    /// Serialises this node's export changes, each of which is a read-modify-write.
    pub(crate) change_lock: tokio::sync::Mutex<()>,
}

impl std::fmt::Debug for Exports {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Exports").field("me", &self.me).finish_non_exhaustive()
    }
}

impl Exports {
    /// Applies the exports in this node's replica of the metadata store. Run [`Exports::run`] afterwards.
    pub fn start(cluster: &Cluster, server: Arc<Server>, network: Arc<RemoteSources>) -> Arc<Self> {
        let exports = Arc::new(Self {
            metadata: cluster.plane.clone(),
            me: cluster.me,
            control: cluster.control.clone(),
            server,
            network,
            active: Mutex::default(),
            change_lock: tokio::sync::Mutex::default(),
        });
        exports.refresh();
        cluster.register_service(Arc::new(ExportsHandler(Arc::downgrade(&exports))));
        exports
    }

    /// Polls the metadata store and applies changes. Never returns.
    pub async fn run(self: Arc<Self>) {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            self.refresh();
        }
    }

    pub fn metadata(&self) -> &MetadataStore {
        &self.metadata
    }

    /// Why an export in the metadata store is not served here.
    pub fn failure(&self, name: &str) -> Option<String> {
        let active = self.active.lock();
        active.get(name)?.outcome.as_ref().err().map(|failed| failed.reason.clone())
    }

    /// Applies pending changes of the export table.
    fn refresh(&self) {
        let Some(wanted) = self.pending_table() else { return };
        let before = self.active.lock().clone();
        let mut now: BTreeMap<String, ActiveExport> = BTreeMap::new();
        for (name, record) in wanted {
            let current = before.get(&name).filter(|current| current.record.source == record.source);
            let parent = now.keys().find(|parent| is_inside(&name, parent));
            let active = match parent {
                // The metadata store now rejects nested exports, but an earlier release may have accepted one.
                Some(parent) => {
                    let failed = Failed { reason: format!("it is nested in export {parent}"), at: Instant::now() };
                    ActiveExport { record, outcome: Err(failed) }
                }
                None => self.activate(&name, record, current),
            };
            now.insert(name, active);
        }
        let is_served = |name: &str, export: &Export| {
            now.get(name).is_some_and(|now| now.outcome.as_ref().is_ok_and(|other| other.id() == export.id()))
        };
        let served = before.iter().filter_map(|(name, current)| Some((name, current.outcome.as_ref().ok()?)));
        let removed: Vec<_> = served.filter(|(name, export)| !is_served(name, export)).map(|(name, _)| name).collect();
        let exports = now.values().filter_map(|current| current.outcome.as_ref().ok().cloned()).collect();
        match self.server.namespace.replace(exports) {
            Ok(fsids) if !fsids.is_empty() || !removed.is_empty() => {
                let freed = self.server.files.release_file_systems(&fsids.into_iter().collect());
                let opens: usize = freed.iter().map(|file| file.opens).sum();
                let server = self.server.clone();
                // Release in the background, since many opens take a while. Their stateids are already invalid.
                tokio::spawn(async move { server.release_freed(&freed).await });
                for name in removed {
                    // A replacement of the same name already has its own source, which must stay.
                    if !now.contains_key(name) {
                        self.network.remove(name);
                    }
                    tracing::info!(%name, opens, "export removed");
                }
            }
            Ok(_) => {}
            Err(error) => tracing::error!(%error, "cannot update the namespace; exports are unchanged (this is a bug)"),
        }
        *self.active.lock() = now;
    }

    /// The export table, if it differs from what is applied or a failed export is due for a retry.
    fn pending_table(&self) -> Option<Vec<(String, ExportRecord)>> {
        let active = self.active.lock();
        let is_due = |current: &ActiveExport| {
            current.outcome.as_ref().is_err_and(|failed| failed.at.elapsed() >= RETRY_INTERVAL)
        };
        self.metadata.read(|state| {
            let same = state.exports.iter().eq(active.iter().map(|(name, current)| (name.as_str(), &current.record)));
            let wanted = || state.exports.iter().map(|(name, record)| (name.to_owned(), record.clone())).collect();
            (!same || active.values().any(is_due)).then(wanted)
        })
    }

    fn activate(&self, name: &str, record: ExportRecord, current: Option<&ActiveExport>) -> ActiveExport {
        let outcome = match current {
            Some(current) if current.record == record && current.outcome.is_ok() => current.outcome.clone(),
            Some(ActiveExport { outcome: Ok(export), .. }) => self.reconfigure(name, &record, export),
            _ => self.open(name, &record),
        };
        if let Err(failed) = &outcome {
            let is_logged =
                current.is_some_and(|current| current.outcome.as_ref().is_err_and(|old| old.reason == failed.reason));
            if !is_logged {
                tracing::error!(%name, why = failed.reason, "cannot serve export on this node; retrying");
            }
        }
        ActiveExport { record, outcome }
    }

    /// Applies new options to an export. If they cannot be parsed, as may happen with another release's, the old ones
    /// stay.
    fn reconfigure(&self, name: &str, record: &ExportRecord, export: &Arc<Export>) -> Result<Arc<Export>, Failed> {
        match ExportConfig::of_record(name, record) {
            Ok(config) => {
                self.network.reconfigure(&config);
                tracing::info!(%name, options = record.options.join(","), "export options changed");
                Ok(Arc::new(export.with_options(config.options)))
            }
            Err(error) => {
                tracing::error!(%name, %error, "cannot parse the export's new options; keeping the previous ones");
                Ok(export.clone())
            }
        }
    }

    fn open(&self, name: &str, record: &ExportRecord) -> Result<Arc<Export>, Failed> {
        let failed = |reason: String| Failed { reason, at: Instant::now() };
        let config = ExportConfig::of_record(name, record).map_err(|error| failed(error.to_string()))?;
        refuse_local(std::slice::from_ref(&config)).map_err(|error| failed(error.to_string()))?;
        // Remove the source that previously had this name.
        if self.network.source(name).is_some() {
            self.network.remove(name);
        }
        let opened = open(&config, &self.network).map_err(|error| failed(format!("{error:#}")))?;
        let access = if opened.options.read_only { "ro" } else { "rw" };
        tracing::info!(%name, source = record.source, access, "serving export");
        Ok(Arc::new(opened))
    }

    /// Waits until a change is applied on this node.
    async fn wait_until_applied(&self, name: &str, record: Option<&ExportRecord>) -> Response {
        let started = Instant::now();
        loop {
            let now = self.active.lock().get(name).cloned();
            if now.as_ref().map(|current| &current.record) == record {
                return Response::Applied(now.and_then(|current| current.outcome.err()).map(|failed| failed.reason));
            }
            if started.elapsed() > APPLY_TIMEOUT {
                return Response::Behind;
            }
            tokio::time::sleep(POLL_INTERVAL / 4).await;
        }
    }

    fn local_opens(&self, name: &str) -> u64 {
        let export = self.active.lock().get(name).and_then(|current| current.outcome.as_ref().ok().cloned());
        let Some(export) = export else { return 0 };
        let fsids = self.server.namespace.indices(&export).into_iter().collect();
        self.server.files.opens_on(&fsids) as u64
    }

    /// The state of a committed change on every node that has not failed. `record` is `None` for a removal.
    pub async fn applied(&self, name: &str, record: Option<&ExportRecord>) -> Vec<Applied> {
        let request = Request::Applied { name: name.to_owned(), record: record.cloned() };
        let responses = self.call_all(&request).await;
        let applied = |(node, response): (NodeId, Option<Response>)| {
            let (state, reason) = match response {
                Some(Response::Applied(None)) => (AppliedState::Applied, None),
                Some(Response::Applied(reason)) => (AppliedState::Failed, reason),
                Some(Response::Behind) => (AppliedState::Behind, None),
                Some(Response::Opens(_)) | None => (AppliedState::Silent, None),
            };
            Applied { node: node.0, state, why: reason }
        };
        responses.into_iter().map(applied).collect()
    }

    /// The number of opens in an export, by node; `None` for a node that does not respond.
    pub async fn opens(&self, name: &str) -> Vec<(u64, Option<u64>)> {
        let responses = self.call_all(&Request::Opens { name: name.to_owned() }).await;
        let opens = |response| if let Some(Response::Opens(opens)) = response { Some(opens) } else { None };
        responses.into_iter().map(|(node, response)| (node.0, opens(response))).collect()
    }

    async fn call_all(&self, request: &Request) -> Vec<(NodeId, Option<Response>)> {
        let nodes: Vec<NodeId> = self.metadata.read(|state| {
            let live = state.nodes.iter().filter(|(_, node)| PeerSet::Live.includes(node.state));
            live.map(|(id, _)| id).collect()
        });
        let call = async |node: NodeId| {
            if node == self.me {
                return (node, Some(self.handle(request.clone()).await));
            }
            (node, rpc::call(&*self.control, node, request).await.ok())
        };
        futures_util::future::join_all(nodes.into_iter().map(call)).await
    }

    async fn handle(&self, request: Request) -> Response {
        match request {
            Request::Applied { name, record } => self.wait_until_applied(&name, record.as_ref()).await,
            Request::Opens { name } => Response::Opens(self.local_opens(&name)),
        }
    }
}

/// Handles requests from peers.
struct ExportsHandler(Weak<Exports>);

#[async_trait]
impl Service<Request> for ExportsHandler {
    async fn handle(&self, _from: NodeId, request: Request) -> Option<Response> {
        Some(self.0.upgrade()?.handle(request).await)
    }
}

/// Creates an export with its source. A remote source starts to connect.
///
/// # Errors
/// The local directory cannot be served, or there is no cache for a remote source.
pub fn open(config: &ExportConfig, network: &RemoteSources) -> anyhow::Result<Export> {
    let source = match &config.source {
        SourceConfig::Local(path) => {
            let source = LocalSource::open(path, LocalOptions::default());
            Source::Local(Arc::new(source.with_context(|| format!("cannot serve export {}", config.name))?))
        }
        SourceConfig::Nfs4(_) | SourceConfig::Nfs3(_) => {
            let source =
                network.add(config).context("no cache or TLS configuration is available for the NFS source")?;
            Source::Cached(source.cached.clone())
        }
    };
    Ok(Export::new(config.name.clone(), config.url.clone(), config.options.clone(), source))
}
