//! A node's exports and their sources. [`Exports`] applies the metadata store's export table, and reports to peers which
//! changes are applied.
//!
//! One task makes all changes. An export becomes visible after its source is started. A removed export first leaves the
//! namespace, then its clients' state is released, and then its source is closed. An export that cannot be served here
//! does not affect the others.

pub mod backups;
mod client_lists;
mod discovery;
pub mod earlier_releases;
pub mod edits;
mod inner_volumes;
pub mod probe;
mod referrals;
mod scan;
mod servers;
pub mod source;
pub mod sources;
pub mod table;

use std::{
    collections::BTreeMap,
    path::PathBuf,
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
use forebay_config::{ConfigError, ExportSettings, SourceConfig, refuse_local};
use forebay_meta::{
    MetadataStore,
    state::{ExportRecord, NodeId, Servers},
};
use forebay_server::{files::Export, server::Server};
use forebay_sources::local::{LocalOptions, LocalSource};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use self::{
    edits::{Edits, UnappliedEdit},
    table::{Origin, Rows},
};
use crate::source::{Source, network::RemoteSources};

/// Interval between polls of the export table.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How often an export that cannot be served is tried again.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// Polls between adjustments of the metadata limits.
const REBALANCE_POLLS: u64 = 10;
/// The peers that a new node asks for their accepted exports.
const PEERS_ASKED: usize = 3;
/// How long to wait for a committed change to be applied.
const APPLY_TIMEOUT: Duration = Duration::from_secs(5);

/// A request between nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Request {
    /// Waits until this record, or the removal for `None`, is applied.
    Applied { name: String, record: Option<ExportRecord> },
    /// Requests the number of opens in the export.
    Opens { name: String },
    /// Requests the accepted exports of [`edits`].
    Accepted,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Response {
    /// The change is applied, with the error if the export cannot be served.
    Applied(Option<String>),
    Behind,
    Opens(u64),
    Accepted(Rows),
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
    /// The record with the options that apply.
    record: ExportRecord,
    outcome: Result<Arc<Export>, Failed>,
}

#[derive(Clone, Debug)]
struct Failed {
    reason: String,
    at: Instant,
}

/// The exports of a node.
pub struct Exports {
    metadata: MetadataStore,
    me: NodeId,
    /// `None` on a standalone node.
    control: Option<Arc<dyn Control>>,
    /// The configured exports and rules of a standalone node, whose export table has only derived exports.
    configured: Mutex<Arc<Rows>>,
    /// The configured exports of a cluster node.
    edits: Mutex<Option<Edits>>,
    /// The rows that were applied last.
    applied: watch::Sender<Arc<Rows>>,
    /// The aliases of servers that were applied last.
    servers: Mutex<Servers>,
    /// The discovered exports whose lists at the server have none of their rule's clients.
    unadmitted: Mutex<Vec<String>>,
    /// Why the last scan of a rule failed, by its key. Only the leader scans.
    scan_errors: Mutex<BTreeMap<String, String>>,
    server: Arc<Server>,
    network: Arc<RemoteSources>,
    /// The applied exports by name. Only `refresh` changes them.
    active: Mutex<BTreeMap<String, ActiveExport>>,
    /// Serialises this node's export changes, each of which is a read-modify-write.
    pub change_lock: tokio::sync::Mutex<()>,
}

impl std::fmt::Debug for Exports {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Exports").field("me", &self.me).finish_non_exhaustive()
    }
}

impl Exports {
    /// Applies the exports in this node's replica of the metadata store. Run [`Exports::run`] afterwards.
    pub fn start(cluster: &Cluster, server: Arc<Server>, network: Arc<RemoteSources>) -> Arc<Self> {
        let exports = Self::new(server, network, Some(cluster.control.clone()), Rows::new());
        exports.refresh();
        cluster.register_service(Arc::new(ExportsHandler(Arc::downgrade(&exports))));
        exports
    }

    /// As [`Exports::start`], for a standalone server that already serves its configured exports.
    pub fn standalone(configured: &[ExportSettings], server: Arc<Server>, network: Arc<RemoteSources>) -> Arc<Self> {
        let rows = rows_of(configured);
        let exports = Self::new(server, network, None, rows.clone());
        for export in exports.server.namespace.tree().exports() {
            let active = |record: &ExportRecord| {
                (export.name.clone(), ActiveExport { record: record.clone(), outcome: Ok(export.clone()) })
            };
            exports.active.lock().extend(rows.get(&export.name).map(active));
        }
        exports.refresh();
        exports
    }

    fn new(
        server: Arc<Server>,
        network: Arc<RemoteSources>,
        control: Option<Arc<dyn Control>>,
        configured: Rows,
    ) -> Arc<Self> {
        let (active, applied, scan_errors, change_lock) = Default::default();
        let (metadata, me) = (server.plane.clone(), server.home().node);
        let exports = Arc::new(Self {
            metadata,
            me,
            control,
            configured: Mutex::new(Arc::new(configured)),
            edits: Mutex::default(),
            servers: Mutex::default(),
            unadmitted: Mutex::default(),
            applied,
            scan_errors,
            server,
            network,
            active,
            change_lock,
        });
        let follower: Weak<Self> = Arc::downgrade(&exports);
        exports.server.namespace.follow_referrals(follower);
        exports
    }

    /// Polls the metadata store and applies changes, and runs the discovery rules. Never returns.
    pub async fn run(self: Arc<Self>) {
        let apply = async {
            for poll in 1_u64.. {
                tokio::time::sleep(POLL_INTERVAL).await;
                self.refresh();
                if poll % REBALANCE_POLLS == 0 {
                    self.network.rebalance_metadata();
                }
            }
        };
        tokio::join!(apply, discovery::run(self.clone()), referrals::revalidate(&self), servers::run(&self));
    }

    /// The current rows: those of the export table, and on a standalone node the configured ones.
    pub fn rows(&self) -> Rows {
        let configured = self.configured.lock().clone();
        self.metadata.read(|state| {
            self.rows_in(state, &configured).into_iter().map(|(key, record)| (key.to_owned(), record.clone())).collect()
        })
    }

    fn rows_in<'a>(&self, state: &'a forebay_meta::State, configured: &'a Rows) -> BTreeMap<&'a str, &'a ExportRecord> {
        let stored =
            state.exports.iter().filter(|(_, record)| self.control.is_some() || table::origin(record).is_some());
        stored.chain(configured.iter().map(|(key, record)| (key.as_str(), record))).collect()
    }

    fn applied_rows(&self) -> Arc<Rows> {
        self.applied.borrow().clone()
    }

    pub fn metadata(&self) -> &MetadataStore {
        &self.metadata
    }

    /// Why an export in the metadata store is not served here, or why the last scan of a rule has failed.
    pub fn failure(&self, name: &str) -> Option<String> {
        if table::is_rule(name) {
            return self.scan_errors.lock().get(name).cloned();
        }
        let active = self.active.lock();
        active.get(name)?.outcome.as_ref().err().map(|failed| failed.reason.clone())
    }

    /// The keys of the exports that are not served here and of the rules whose last scan has failed, with the reasons.
    pub fn failures(&self) -> Vec<(String, String)> {
        let failed = |(name, active): (&String, &ActiveExport)| {
            Some((name.clone(), active.outcome.as_ref().err()?.reason.clone()))
        };
        let mut all: Vec<_> = self.active.lock().iter().filter_map(failed).collect();
        all.extend(self.scan_errors.lock().clone());
        all
    }

    /// Compares the configured exports of a cluster node with the cluster's from now on.
    pub fn follow_edits(
        self: Arc<Self>,
        data_dir: PathBuf,
        configured: &[ExportSettings],
    ) -> impl Future<Output = ()> + use<> {
        let edits = Edits::open(data_dir, self.rows_to_compare(configured));
        let is_new = edits.accepted.is_none();
        *self.edits.lock() = Some(edits);
        async move {
            if is_new {
                let accepted = self.accepted_by_a_peer().await;
                self.edits.lock().iter_mut().for_each(|edits| edits.inherit(accepted.clone()));
            }
            self.review_edits();
        }
    }

    async fn accepted_by_a_peer(&self) -> Option<Rows> {
        let peers = self.metadata.read(|state| PeerSet::Live.ids(state, self.me));
        for peer in peers.into_iter().take(PEERS_ASKED) {
            match rpc::call(&**self.control.as_ref()?, peer, &Request::Accepted).await {
                Ok(Response::Accepted(rows)) if !rows.is_empty() => return Some(rows),
                _ => {}
            }
        }
        None
    }

    /// The configured exports of a cluster node, as the cluster would have stored them.
    fn rows_to_compare(&self, configured: &[ExportSettings]) -> Rows {
        let has_former_defaults = self.metadata.read(forebay_meta::State::has_former_defaults);
        let meant = |export: &ExportSettings| export.with_defaults().ok().filter(|_| !has_former_defaults);
        rows_of(&configured.iter().map(|export| meant(export).unwrap_or_else(|| export.clone())).collect::<Vec<_>>())
    }

    fn review_edits(&self) {
        self.edits.lock().iter_mut().for_each(|edits| edits.review(&self.applied_rows()));
    }

    /// The edits of a cluster node's configured exports that the cluster does not have.
    pub fn unapplied_edits(&self) -> Vec<UnappliedEdit> {
        self.edits.lock().iter().flat_map(|edits| edits.unapplied.clone()).collect()
    }

    /// Replaces the configured exports. A standalone node serves them, and a cluster node reports the edits.
    ///
    /// # Errors
    /// See [`to_serve`]. Nothing is changed.
    pub async fn set_configured(&self, configured: &[ExportSettings]) -> Result<(), ConfigError> {
        if self.control.is_some() {
            let rows = self.rows_to_compare(configured);
            self.edits.lock().iter_mut().for_each(|edits| edits.configured = rows.clone());
            self.review_edits();
            return Ok(());
        }
        let mut configured = to_serve(configured, &self.metadata).await?;
        configured.iter_mut().for_each(|export| self.keep_spelling(export));
        *self.configured.lock() = Arc::new(rows_of(&configured));
        Ok(())
    }

    /// Gives an export the spelling of its source that is in use, or was before. Another would make it another export.
    pub fn keep_spelling(&self, export: &mut ExportSettings) {
        let rows = self.applied_rows();
        let is_same = |(key, record): &(&String, &ExportRecord)| {
            let name = if export.is_rule() {
                key.strip_prefix(&record.source).and_then(|rest| rest.strip_prefix(' '))
            } else {
                Some(key.as_str())
            };
            name == Some(&export.name) && SourceConfig::is_same(&record.source, &export.url)
        };
        match rows.iter().find(is_same) {
            Some((_, record)) => export.url.clone_from(&record.source),
            None => self.metadata.read(|state| sources::keep_spelling(export, state)),
        }
    }

    /// Opens the root of an export that is not served yet, or scans the server of a discovery rule.
    ///
    /// # Errors
    /// Why clients could not use it.
    pub async fn try_source(self: &Arc<Self>, export: &ExportSettings) -> Result<(), String> {
        match export.is_rule() {
            true => discovery::try_rule(self.clone(), export.clone()).await,
            false => self.network.try_root(export).await,
        }
    }

    /// Whether the rule with this key has discovered any export.
    pub fn has_discovered(&self, rule: &str) -> bool {
        self.applied_rows().values().any(|record| table::origin(record) == Some(rule))
    }

    /// The discovered exports whose lists at the server have none of their rule's clients.
    pub fn without_clients(&self) -> Vec<String> {
        self.unadmitted.lock().clone()
    }

    /// Applies pending changes of the export table.
    fn refresh(&self) {
        let (has_former_defaults, servers) =
            self.metadata.read(|state| (state.has_former_defaults(), state.exports.servers.clone()));
        self.network.id_map().assume_any(has_former_defaults);
        let has_new_servers = std::mem::replace(&mut *self.servers.lock(), servers.clone()) != servers;
        if let Some(rows) = self.pending_table().or_else(|| has_new_servers.then(|| self.rows())) {
            self.apply(rows, &servers);
        }
    }

    fn apply(&self, rows: Rows, servers: &Servers) {
        let before = self.active.lock().clone();
        let mut now: BTreeMap<String, ActiveExport> = BTreeMap::new();
        for (name, stored) in &rows {
            let Some(record) = table::effective(&rows, name) else { continue };
            let current = before.get(name).filter(|current| current.record.source == record.source);
            now.insert(name.clone(), self.activate(name, (record, Origin::of(&rows, name, stored)), current));
        }
        let is_writable = |name: &&str| now[*name].outcome.as_ref().is_ok_and(|export| !export.options.read_only);
        let pairs =
            sources::overlapping(now.iter().map(|(name, it)| (name.as_str(), it.record.source.as_str())), servers);
        let overlapping: std::collections::BTreeSet<_> =
            pairs.into_iter().filter(|pair| pair.iter().any(is_writable)).flatten().collect();
        for source in self.network.sources() {
            source.cached.set_overlapping(overlapping.contains(source.export.as_str()));
        }
        let is_served = |name: &str, export: &Export| {
            now.get(name).is_some_and(|now| now.outcome.as_ref().is_ok_and(|other| other.id() == export.id()))
        };
        let served = before.iter().filter_map(|(name, current)| Some((name, current.outcome.as_ref().ok()?)));
        let removed: Vec<_> = served.filter(|(name, export)| !is_served(name, export)).map(|(name, _)| name).collect();
        let exports: Vec<_> = now.values().filter_map(|current| current.outcome.as_ref().ok().cloned()).collect();
        exports.iter().for_each(|export| export.set_server(&sources::server_of(&export.url, servers)));
        let failed: Vec<_> = now.iter().filter(|(_, it)| it.outcome.is_err()).map(|(name, _)| name.as_str()).collect();
        match self.server.namespace.replace_withholding(exports, &failed) {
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
        *self.unadmitted.lock() = table::without_clients(&rows);
        self.edits.lock().iter_mut().for_each(|edits| edits.review(&rows));
        self.applied.send_replace(Arc::new(rows));
    }

    /// The export table, if it differs from what is applied or a failed export is due for a retry.
    fn pending_table(&self) -> Option<Rows> {
        let (applied, configured) = (self.applied_rows(), self.configured.lock().clone());
        let is_due = |current: &ActiveExport| {
            current.outcome.as_ref().is_err_and(|failed| failed.at.elapsed() >= RETRY_INTERVAL)
        };
        let is_same = self.metadata.read(|state| {
            let mut applied = applied.iter();
            let is_next = |(key, record): (&str, &ExportRecord)| {
                applied.next().is_some_and(|next| next.0 == key && next.1 == record)
            };
            self.rows_in(state, &configured).into_iter().all(is_next) && applied.next().is_none()
        });
        let must_retry = self.active.lock().values().any(is_due);
        (!is_same || must_retry).then(|| self.rows())
    }

    fn activate(
        &self,
        name: &str,
        (record, origin): (ExportRecord, Origin<'_>),
        current: Option<&ActiveExport>,
    ) -> ActiveExport {
        let outcome = match current {
            Some(current) if current.record == record && current.outcome.is_ok() => current.outcome.clone(),
            Some(ActiveExport { outcome: Ok(export), .. }) => self.reconfigure(name, &record, export),
            _ => self.open(name, &record, origin),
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
        match ExportSettings::of_record(name, record) {
            Ok(config) => {
                self.network.update(&config);
                tracing::info!(%name, options = record.options.join(","), "export options changed");
                Ok(Arc::new(config.protect(export.with_options(config.options.clone()))))
            }
            Err(error) => {
                tracing::error!(%name, %error, "cannot parse the export's new options; keeping the previous ones");
                Ok(export.clone())
            }
        }
    }

    fn open(&self, name: &str, record: &ExportRecord, origin: Origin<'_>) -> Result<Arc<Export>, Failed> {
        let failed = |reason: String| Failed { reason, at: Instant::now() };
        let config = ExportSettings::of_record(name, record).map_err(|error| failed(error.to_string()))?;
        if self.control.is_some() {
            refuse_local(std::slice::from_ref(&config)).map_err(|error| failed(error.to_string()))?;
        }
        // Remove the source that previously had this name.
        if self.network.source(name).is_some() {
            self.network.remove(name);
        }
        let opened =
            open(&config, (&self.network, &self.metadata), origin).map_err(|error| failed(format!("{error:#}")))?;
        let access = if opened.options.read_only { "ro" } else { "rw" };
        tracing::info!(?name, source = record.source, access, "serving export");
        Ok(Arc::new(opened))
    }

    /// Waits until a change is applied on this node.
    async fn wait_until_applied(&self, name: &str, record: Option<&ExportRecord>) -> Response {
        let mut applied = self.applied.subscribe();
        let is_applied = async { applied.wait_for(|rows| rows.get(name) == record).await.is_ok() };
        match tokio::time::timeout(APPLY_TIMEOUT, is_applied).await {
            Ok(true) => Response::Applied(self.failure(name).filter(|_| !table::is_rule(name))),
            _ => Response::Behind,
        }
    }

    fn local_opens(&self, name: &str) -> u64 {
        // The exports that derive from this one are removed with it.
        let (rows, tree) = (self.applied_rows(), self.server.namespace.tree());
        let is_affected = |export: &&Arc<Export>| {
            export.name == name || table::first_origin(&rows, &export.name).is_some_and(|(key, _)| key == name)
        };
        let fsids = tree
            .exports()
            .iter()
            .filter(is_affected)
            .flat_map(|export| self.server.namespace.indices(export))
            .collect();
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
                Some(Response::Opens(_) | Response::Accepted(_)) | None => (AppliedState::Silent, None),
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
        let call = async |node: NodeId| match self.control.as_ref().filter(|_| node != self.me) {
            Some(control) => (node, rpc::call(&**control, node, request).await.ok()),
            None => (node, Some(self.handle(request.clone()).await)),
        };
        futures_util::future::join_all(nodes.into_iter().map(call)).await
    }

    async fn handle(&self, request: Request) -> Response {
        match request {
            Request::Applied { name, record } => self.wait_until_applied(&name, record.as_ref()).await,
            Request::Opens { name } => Response::Opens(self.local_opens(&name)),
            Request::Accepted => {
                Response::Accepted(self.edits.lock().as_ref().and_then(|it| it.accepted.clone()).unwrap_or_default())
            }
        }
    }
}

/// What a standalone node serves for its configured exports.
///
/// # Errors
/// Some do not state their access. The message has each of them.
pub async fn to_serve(
    configured: &[ExportSettings],
    metadata: &MetadataStore,
) -> Result<Vec<ExportSettings>, ConfigError> {
    let meant = metadata
        .read(|state| forebay_config::all_meant(configured, |export| earlier_releases::meaning(export, state)))?;
    earlier_releases::forget_stated(configured, metadata).await;
    Ok(meant)
}

fn rows_of(configured: &[ExportSettings]) -> Rows {
    configured.iter().map(|export| (export.key(), export.to_record())).collect()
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
pub fn open(
    config: &ExportSettings,
    (network, metadata): (&Arc<RemoteSources>, &MetadataStore),
    origin: Origin<'_>,
) -> anyhow::Result<Export> {
    let mut outage: Option<Arc<dyn forebay_server::files::OutageLimit>> = None;
    let mut inner: Option<Arc<dyn forebay_server::files::InnerVolumes>> = None;
    let source = match &config.source {
        SourceConfig::Local(path) => {
            let source = LocalSource::open(path, LocalOptions::default());
            Source::Local(Arc::new(source.with_context(|| format!("cannot serve export {}", config.name))?))
        }
        SourceConfig::Nfs4(_) | SourceConfig::Nfs3(_) => {
            let source = network
                .attach(config, origin != Origin::Configured)
                .context("no cache or TLS configuration is available for the NFS source; a node that started without NFS sources needs a restart")?;
            outage = Some(source.outage.clone());
            let referrer = if let Origin::Referral(referrer) = origin { Some(referrer.to_owned()) } else { None };
            inner = Some(inner_volumes::VolumeLists::new(network, &source, metadata.clone(), referrer));
            Source::Cached(source.cached.clone())
        }
    };
    let export = Export::new(config.name.clone(), config.url.clone(), config.options.clone(), source);
    Ok(config.protect(export.with_outage_limit(outage).with_inner_volumes(inner)))
}
