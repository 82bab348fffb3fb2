//! The admin port: health check, metrics, status, diagnostics and management over HTTP.
//!
//! Most routes need the admin token ([`access`]). By default the port listens on loopback.
//!
//! `/healthz` returns 200 only while NFS is served, so a load balancer stops sending clients before the node exits.

pub mod access;
pub mod addresses;
mod answers;
mod audit;
pub mod backup;
pub mod cache;
mod cache_routes;
pub mod clients;
pub mod cluster;
pub mod cluster_jobs;
pub mod doctor;
pub mod exports;
mod exposition;
pub mod file_rows;
mod finding;
pub mod jobs;
pub mod live;
mod membership_findings;
pub mod nodes;
pub mod problems;
mod process_metrics;
pub mod query;
pub mod recover;
pub mod refresh;
mod remote_jobs;
pub mod savings;
pub mod sizing;
pub mod source_locks;
pub mod starting;
mod token;
pub mod trace;
pub mod upgrade;
mod waits;

use std::{
    collections::{BTreeSet, HashSet},
    future::IntoFuture,
    net::SocketAddr,
    sync::Arc,
};

use access::Access;
use axum::{
    Json, Router,
    extract::{Query, State},
    http::StatusCode,
    routing::{get, post},
};
use forebay_assembly::{
    Services,
    fleet::{Fleet, FleetStatus},
};
use forebay_cluster::rpc::Rpc as _;
use forebay_exports::source::network::NetworkSource;
use forebay_meta::state::{LATEST_VERSION, NodeId};
use forebay_server::server::Server;
use live::Live;
use metrics_exporter_prometheus::PrometheusHandle;
use serde::{Deserialize, Serialize};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

/// The commit from which this program was built.
pub const COMMIT: &str = env!("FOREBAY_COMMIT");
/// What `forebay --version` prints.
pub const VERSION: &str = concat!(env!("CARGO_PKG_VERSION"), " (", env!("FOREBAY_COMMIT"), ")");

/// State shared by the admin handlers.
#[derive(Clone, Debug)]
pub struct Admin {
    pub services: Services,
    pub metrics: PrometheusHandle,
    /// Authorises requests that act on the node.
    pub access: Access,
}

impl std::ops::Deref for Admin {
    type Target = Services;

    fn deref(&self) -> &Services {
        &self.services
    }
}

/// The body of `GET /status`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Status {
    /// The program's version.
    pub version: String,
    /// The cluster's id.
    pub cluster: String,
    /// "serving" or "draining".
    pub state: String,
    /// The boot epoch.
    pub epoch: u64,
    pub uptime_seconds: u64,
    /// Clients with a session.
    pub clients: usize,
    pub sessions: usize,
    pub opens: usize,
    /// Byte-range locks.
    pub locks: usize,
    /// Seconds left in the grace period.
    pub grace_seconds_left: u64,
    /// Clients still expected in grace.
    pub grace_clients_expected: usize,
    pub exports: Vec<ExportStatus>,
    /// Whether clients may encrypt: "off", "offered" or "required".
    #[serde(default)]
    pub tls: String,
    /// The membership; `None` for a standalone node.
    #[serde(default)]
    pub members: Option<cluster::Members>,
    /// Whether the node has a recovery key, and so can make backups.
    #[serde(default)]
    pub seals_copies: bool,
    /// The backup destinations that this process has written to or tried.
    #[serde(default)]
    pub copies: Vec<backup::DestinationStatus>,
    /// The machine and its Auto Scaling group, with `--imds`.
    #[serde(default)]
    pub fleet: Option<FleetStatus>,
    /// `false` while a rollback to the previous release is possible.
    #[serde(default)]
    pub is_finalised: Option<bool>,
    /// The problems of this node.
    #[serde(default)]
    pub problems: Vec<doctor::NodeFinding>,
    /// Present once the node has begun to move its stores' data to other nodes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub moving: Option<forebay_cache::MoveProgress>,
    /// Present once that move has ended without all the data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unmoved: Option<Unmoved>,
}

#[derive(Clone, Debug, Serialize, Deserialize, PartialEq, Eq)]
pub struct ExportStatus {
    /// `/name`.
    pub name: String,
    /// The source's URL.
    pub source: String,
    /// "rw" or "ro".
    pub access: String,
}

/// Serves the admin API and `routes` until `stop`.
pub async fn serve(listener: TcpListener, state: Admin, routes: Router, stop: CancellationToken) {
    let context = cache::JobContext::new(state.clone(), stop.clone());
    let live = Live::new(state.clone());
    let queries = query::Queries::start(state.clone(), context, Box::new(answers::Answers::new(live.clone())));
    let operations = Router::new()
        .route("/v1/problems", get(problems::handle))
        .route("/v1/clients", get(clients::handle_list))
        .route("/v1/clients/evict", post(clients::handle_evict))
        .route("/v1/doctor/cluster", get(doctor::handle_cluster))
        .route("/v1/drain", post(drain))
        .route("/v1/jobs", get(jobs::routes::list))
        .route("/v1/jobs/add", post(jobs::routes::add))
        .route("/v1/jobs/rm", post(jobs::routes::remove))
        .route("/v1/locks", get(clients::handle_locks))
        .route("/v1/nodes", get(nodes::handle_list))
        .route("/v1/nodes/rm", post(nodes::handle_remove))
        .route("/v1/savings", get(live::handle_savings))
        .route("/v1/trace", post(trace::handle))
        .with_state(queries.clone());
    let router = Router::new()
        .route("/healthz", get(health))
        .route("/metrics", get(render))
        .route("/status", get(status))
        .route("/v1/doctor", get(doctor::handle))
        .route("/v1/access", post(async || "authorised\n"))
        .route("/v1/addresses", get(addresses::handle))
        .route("/v1/backup", get(backup::handle))
        .route("/v1/upgrade", get(upgrade::status))
        .route("/v1/upgrade/finalize", post(upgrade::finalize))
        .route("/v1/token", post(token::handle))
        .with_state(state.clone())
        .merge(live::routes(live.clone(), queries.clone()))
        .merge(exports::routes(state.clone()))
        .merge(cache_routes::routes(queries.clone()))
        .merge(refresh::routes(queries.clone()))
        .merge(sizing::routes(queries.clone()))
        .merge(operations)
        .merge(routes)
        .layer(axum::middleware::from_fn_with_state(state.access, access::guard))
        .layer(axum::middleware::from_fn(audit::log));
    let service = axum::serve(listener, router.into_make_service_with_connect_info::<SocketAddr>())
        .with_graceful_shutdown({
            let stop = stop.clone();
            async move { stop.cancelled().await }
        });
    // A client that never disconnects must not block shutdown.
    let grace = async {
        stop.cancelled().await;
        tokio::time::sleep(std::time::Duration::from_millis(500)).await;
    };
    tokio::select! {
        result = service.into_future() => if let Err(error) = result {
            tracing::error!(%error, "admin server failed");
        },
        () = live.watch(&queries) => {}
        () = jobs::runner::run(queries.clone()) => {}
        () = grace => {}
    }
}

/// Serves only the health check and the metrics, until the future is dropped.
pub async fn serve_monitor(listener: TcpListener, state: Admin) {
    let router = Router::new().route("/healthz", get(health)).route("/metrics", get(render)).with_state(state);
    if let Err(error) = axum::serve(listener, router).await {
        tracing::error!(%error, "the monitoring listener failed");
    }
}

/// Serves only the health check and the status, for the last steps of a drain. Never completes.
pub async fn serve_while_stopping(listener: std::net::TcpListener, state: Admin) {
    let router = Router::new().route("/healthz", get(health)).route("/status", get(status));
    let router =
        router.fallback(async || (StatusCode::SERVICE_UNAVAILABLE, "the node is stopping\n")).with_state(state);
    if let Err(error) = async { axum::serve(TcpListener::from_std(listener)?, router).await }.await {
        tracing::error!(%error, "admin server failed");
    }
    std::future::pending().await
}

async fn health(State(state): State<Admin>) -> (StatusCode, &'static str) {
    // Report a node without a quorum as unhealthy, so that clients use another. If all nodes are unhealthy, the load
    // balancer fails open.
    let has_lease = state.server.may_mutate();
    match (state.health.check(has_lease), has_lease) {
        (true, _) => (StatusCode::OK, "serving\n"),
        (false, true) => (StatusCode::SERVICE_UNAVAILABLE, "draining\n"),
        _ if state.cluster.as_ref().is_some_and(|cluster| cluster.is_quarantined()) => {
            (StatusCode::SERVICE_UNAVAILABLE, "in quarantine; see `forebay status`\n")
        }
        (false, false) => (StatusCode::SERVICE_UNAVAILABLE, "cut off from the other nodes\n"),
    }
}

/// The query of a drain request.
#[derive(Debug, Deserialize)]
struct DrainQuery {
    /// The node to drain. The default is this node.
    node: Option<u64>,
}

/// Makes a node drain, move its data to other nodes, and exit.
async fn drain(
    State(queries): State<Arc<query::Queries>>,
    Query(query): Query<DrainQuery>,
) -> Result<&'static str, cache::Refusal> {
    let state = &queries.admin;
    let Some(node) = query.node.filter(|node| *node != state.server.home().node.0) else {
        state.health.request_drain();
        return Ok("draining\n");
    };
    let refuse = |code, reason| Err(cache::Refusal(code, reason));
    let Some(cluster) = &state.cluster else {
        return refuse(StatusCode::NOT_FOUND, format!("no such node: {node}; this is a standalone node"));
    };
    let is_member = cluster.view.borrow().as_ref().is_some_and(|view| view.nodes.contains_key(&NodeId(node)));
    if !is_member {
        return refuse(StatusCode::NOT_FOUND, format!("no such node in this cluster: {node}"));
    }
    match queries.ask(node, &query::Query::Drain, query::Query::TIMEOUT).await {
        Ok(()) => Ok("draining\n"),
        Err(reason) => refuse(StatusCode::BAD_GATEWAY, format!("node {node} does not respond: {reason}")),
    }
}

async fn render(State(state): State<Admin>) -> String {
    let (opens, locks) = state.server.files.counts();
    let (clients, _) = state.server.clients.lock().counts();
    ::metrics::gauge!("forebay_nfs_opens").set(opens as f64);
    ::metrics::gauge!("forebay_nfs_locks").set(locks as f64);
    ::metrics::gauge!("forebay_delegations", "kind" => "read").set(state.server.files.delegations() as f64);
    ::metrics::gauge!("forebay_nfs_clients").set(clients as f64);
    ::metrics::gauge!("forebay_nfs3_clients").set(state.server.traffic.nfs3_clients() as f64);
    ::metrics::gauge!("forebay_nfs_sessions").set(state.server.sessions.len() as f64);
    ::metrics::gauge!("forebay_nfs_grace").set(f64::from(u8::from(state.server.in_grace())));
    if let Some(backup) = &state.backup {
        backup.observe();
    }
    let unused = unused_exports(&state);
    let network = state.network.render_where(|source| !unused.contains(&source.export))
        + &problems::render(&state)
        + &source_locks::render(&state)
        + &process_metrics::render(&state);
    let server = state.server.metrics.render() + &state.server.namespace.render_metrics();
    forebay_telemetry::recorder::flush();
    let recorded = exposition::without_labels(without_removed_peers(&state.metrics.render(), &state.server), &unused);
    exposition::complete(&(recorded + &server + &network))
}

/// The names and URLs of the exports that get no series, because there are very many and this node has not used them.
fn unused_exports(state: &Admin) -> HashSet<String> {
    const EXPORTS_MAX: usize = 100;
    let (tree, sources) = (state.server.namespace.tree(), state.network.sources());
    if sources.len() <= EXPORTS_MAX {
        return HashSet::new();
    }
    let called: HashSet<_> = tree.exports().iter().filter(|it| it.is_used()).map(|it| it.name.as_str()).collect();
    let is_used = |source: &&Arc<NetworkSource>| {
        called.contains(&*source.export) || source.is_overdue() || source.counters.snapshot().read_bytes > 0
    };
    let (used, unused): (Vec<_>, Vec<_>) = sources.iter().partition(is_used);
    let mut labels: HashSet<_> = unused.iter().flat_map(|source| [source.export.clone(), source.url.clone()]).collect();
    for source in used {
        labels.remove(&source.url);
    }
    labels
}

/// Drops the series of removed peers. The recorder cannot remove a series, and a Spot fleet has new node IDs daily.
fn without_removed_peers(metrics: &str, server: &Server) -> String {
    let members: BTreeSet<u64> = server.plane.read(|state| state.nodes.iter().map(|(node, _)| node.0).collect());
    let peer =
        |line: &str| line.strip_prefix("forebay_peer_")?.split_once("node=\"")?.1.split('"').next()?.parse().ok();
    metrics.split_inclusive('\n').filter(|line| peer(line).is_none_or(|node| members.contains(&node))).collect()
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unmoved {
    pub reason: String,
    pub bytes: u64,
}

impl Unmoved {
    fn of(admin: &Admin) -> Option<Self> {
        admin.health.unmoved.lock().clone().map(|(reason, bytes)| Self { reason, bytes })
    }
}

async fn status(State(state): State<Admin>) -> Json<Status> {
    let own = problems::known(&state).into_iter().map(|finding| doctor::NodeFinding { node: None, finding });
    let server = &state.server;
    let (opens, locks) = server.files.counts();
    let (clients, _) = server.clients.lock().counts();
    let (grace_clients_expected, grace_ms) = server.grace_left();
    let export = |export: &Arc<forebay_server::files::Export>| ExportStatus {
        name: export.name.clone(),
        source: export.url.clone(),
        access: if export.options.read_only { "ro" } else { "rw" }.into(),
    };
    Json(Status {
        version: env!("CARGO_PKG_VERSION").into(),
        cluster: server.identity.cluster.clone(),
        state: if state.health.is_serving() { "serving" } else { "draining" }.into(),
        epoch: server.epoch(),
        uptime_seconds: server.now().0 / 1000,
        clients,
        sessions: server.sessions.len(),
        opens,
        locks,
        grace_seconds_left: grace_ms.div_ceil(1000),
        grace_clients_expected,
        exports: server.namespace.tree().exports().iter().map(export).collect(),
        tls: match server.encryption() {
            None => "off",
            // The certificate files are unusable.
            Some(offered) if offered.config().is_none() => "off",
            Some(offered) if offered.is_required => "required",
            Some(_) => "offered",
        }
        .into(),
        members: state.cluster.as_deref().map(cluster::Members::of),
        seals_copies: state.backup.as_ref().is_some_and(|backup| backup.producer().has_key()),
        is_finalised: Some(server.plane.read(|state| state.cluster_version() >= LATEST_VERSION)),
        copies: backup_statuses(&state),
        fleet: state.fleet.as_ref().map(Fleet::status),
        problems: own.collect(),
        moving: state.transfers.as_ref().and_then(|it| it.progress()),
        unmoved: Unmoved::of(&state),
    })
}

/// The destinations with a backup or an error. Only the leader writes backups.
fn backup_statuses(state: &Admin) -> Vec<backup::DestinationStatus> {
    let statuses = state.backup.as_ref().map(|backup| backup.statuses()).unwrap_or_default();
    let attempted = statuses.into_iter().filter(|status| status.made_ms.is_some() || status.error.is_some());
    attempted.map(backup::DestinationStatus::of).collect()
}
