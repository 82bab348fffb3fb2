//! The export API: `GET /v1/exports`, `GET /v1/exports/names` and `POST /v1/exports/{add,set,rm}`.
//!
//! A change is authorised by [`super::access`], validated against the metadata store and committed. The response lists
//! the nodes that have applied it. Only records that this program can parse are committed.

use std::{collections::BTreeMap, sync::Arc};

use axum::{
    Json, Router,
    extract::{Query, State},
    http::StatusCode,
    routing::{get, post},
};
use forebay_config::{ClientRules, ExportSettings, changed_options, refuse_local, spelling};
use forebay_exports::{Applied, Exports, table};
use forebay_meta::{
    Command, MetadataError, Reply,
    errors::ProposeError,
    state::{ExportRecord, Exports as Table},
};
use serde::{Deserialize, Serialize};

use super::{Admin, audit::Subject, cache::Refusal, doctor::Finding, finding::Severity, problems};

/// The error for an attempt to change an export's source with `set`.
pub const SOURCE_IS_FIXED: &str = "an export's source cannot be changed, because clients' filehandles refer to it; use \
    `forebay export rm`, then `forebay export add`";

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExportList {
    /// The cluster's name; `None` for a standalone node.
    pub cluster: Option<String>,
    /// In order of their names.
    pub exports: Vec<ListedExport>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedExport {
    /// `/name`.
    pub name: String,
    /// The source's URL.
    pub source: String,
    /// As they were given. A derived export has those of its origin, and then `(discovered)` or `(referral)`.
    pub options: Vec<String>,
    /// Why the responding node cannot serve the export, if it cannot.
    #[serde(default)]
    pub failed: Option<String>,
}

/// A request to change an export.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Change {
    /// `/name`.
    pub name: String,
    /// `add`: the source's URL.
    pub source: Option<String>,
    /// `add`: all options. `set`: the options to change. Each string may have several, as on the command line.
    pub options: Vec<String>,
    /// `set`: reset all other options to their defaults.
    pub reset: bool,
    /// `rm`: remove the export even if clients have files open. `add`: add it even if its source cannot be opened.
    pub force: bool,
}

/// A change that was committed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeResult {
    /// `/name`.
    pub name: String,
    /// The export's options after the change.
    pub options: Vec<String>,
    /// The state of the change on each node.
    pub nodes: Vec<Applied>,
}

/// How long `add` waits for the source.
const SOURCE_CHECK_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(20);

/// How long `rm` waits for the claims to move.
const CLAIMS_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(20);

#[derive(Clone, Copy)]
enum Verb {
    Add,
    Set,
    Remove,
}

pub fn routes(admin: Admin) -> Router {
    let change = |verb: Verb| {
        post(move |State(admin): State<Admin>, Json(change): Json<Change>| async move {
            let subject = Subject(
                [&change.name]
                    .into_iter()
                    .chain(&change.source)
                    .chain(&change.options)
                    .cloned()
                    .collect::<Vec<_>>()
                    .join(" "),
            );
            let result = handle(verb, &admin, change).await.map(Json);
            (axum::Extension(subject), result)
        })
    };
    Router::new()
        .route("/v1/exports", get(list))
        .route("/v1/exports/names", get(names))
        .route("/v1/exports/add", change(Verb::Add))
        .route("/v1/exports/set", change(Verb::Set))
        .route("/v1/exports/rm", change(Verb::Remove))
        .with_state(admin)
}

#[derive(Debug, Deserialize)]
struct NamesQuery {
    client: std::net::IpAddr,
}

/// Whether a client has each of the names in the exports' rules. `None` while the name service is silent.
async fn names(
    State(admin): State<Admin>,
    Query(NamesQuery { client }): Query<NamesQuery>,
) -> Json<BTreeMap<String, Option<bool>>> {
    let (tree, hosts) = (admin.server.namespace.tree(), &admin.server.namespace.hosts);
    let names = Vec::from_iter(tree.client_names());
    hosts.settle(client, &names, || false).await;
    Json(names.into_iter().map(|name| (name.to_string(), hosts.has(client, name))).collect())
}

/// The response to a change.
#[derive(Debug, Serialize, Deserialize)]
pub struct CheckedChange {
    #[serde(flatten)]
    pub changed: ChangeResult,
    /// Why this node cannot use the source of an export that was added, or still needs that of one that was removed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source_problem: Option<Finding>,
    /// The options that `set` has replaced.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub previous_options: Option<Vec<String>>,
    /// What is valid in the request, but probably not meant.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

impl Change {
    /// What is valid in this change, but probably not meant.
    fn warnings(&self) -> Vec<String> {
        let given = self.options.iter().map(String::as_str);
        let Some(source) = &self.source else {
            return spelling::options(given).map(|options| ClientRules::doubts(&options)).unwrap_or_default();
        };
        let Ok(export) = spelling::export(&self.name, source, given) else { return Vec::new() };
        spelling::ambiguities(&export).into_iter().chain(export.cautions()).collect()
    }
}

/// Refuses an export whose source cannot be opened. With `force`, that is only reported.
async fn check_source(
    exports: &Arc<Exports>,
    export: &ExportSettings,
    force: bool,
) -> Result<Option<Finding>, Refusal> {
    let tried = tokio::time::timeout(SOURCE_CHECK_TIMEOUT, exports.try_source(export)).await;
    let Err(cause) = tried.unwrap_or_else(|_| Err("the server does not respond".into())) else { return Ok(None) };
    let (why, advice) = (
        format!("cannot open {}: {cause}", export.url),
        "Check the URL, and that the server exports it to each node; `forebay probe` shows what it offers.",
    );
    if !force {
        return Err(conflict(format!("export {} was not added: {why}. {advice} --force adds it anyway", export.name)));
    }
    Ok(Some(Finding { severity: Severity::Critical, what: "export-refused".into(), why, advice: advice.into() }))
}

async fn list(State(admin): State<Admin>) -> Json<ExportList> {
    let listed = |(name, record): (&str, &ExportRecord)| ListedExport {
        name: name.into(),
        source: record.source.clone(),
        options: record.options.clone(),
        failed: None,
    };
    let Some(exports) = &admin.exports else {
        let own = admin.configured.iter().map(|own| listed((&own.name, &own.to_record()))).collect();
        return Json(ExportList { cluster: None, exports: own });
    };
    let rows = exports.rows();
    let row = |(key, stored): (&String, &ExportRecord)| {
        let name = if table::is_rule(key) { key.get(stored.source.len() + 1..)? } else { key };
        let mut export = listed((name, &table::effective(&rows, key).unwrap_or_else(|| stored.clone())));
        if let Some(origin) = table::origin(stored) {
            table::first_origin(&rows, key)?;
            export.options.push(if table::is_rule(origin) { "(discovered)" } else { "(referral)" }.into());
        }
        Some(ListedExport { failed: exports.failure(key), ..export })
    };
    let mut all: Vec<_> = rows.iter().filter_map(row).collect();
    all.sort_by(|one, other| one.name.cmp(&other.name));
    Json(ExportList { cluster: admin.cluster.as_ref().map(|cluster| cluster.name.clone()), exports: all })
}

async fn handle(verb: Verb, admin: &Admin, change: Change) -> Result<CheckedChange, Refusal> {
    let Some(exports) = admin.exports.as_ref().filter(|_| admin.cluster.is_some()) else {
        let reason = "cannot change the exports of a standalone node at run time; edit its configuration (--export or \
            [[export]]) and reload it, or run a cluster (forebay serve --cluster)";
        return Err(conflict(reason));
    };
    // Before the lock, so that a source that is down delays no other change.
    let source_problem = match verb {
        Verb::Add => check_source(exports, &export_to_add(exports, &change).await?, change.force).await?,
        _ => None,
    };
    let _guard = exports.change_lock.lock().await;
    let (shown, warnings, mut previous_options) = (change.name.clone(), change.warnings(), None);
    let (name, record) = match verb {
        Verb::Add => export_to_add(exports, &change).await.map(|export| (export.key(), Some(export.to_record())))?,
        Verb::Set => {
            let change = Change { name: find_key(exports, &shown).await?, ..change };
            let (record, previous) = record_to_set(exports, &change).await?;
            previous_options = Some(previous);
            (change.name, Some(record))
        }
        Verb::Remove => {
            let change = Change { name: find_key(exports, &shown).await?, ..change };
            check_removable(exports, &change).await?;
            super::jobs::pins::release_paths(admin, vec![change.name.clone()]).await?;
            (change.name, None)
        }
    };
    let former = exports.metadata().read(|state| state.exports.export(&name).map(|it| it.source.clone()));
    let command = match &record {
        Some(record) => Command::PutExport { name: name.clone(), record: record.clone() },
        None => Command::RemoveExport { name: name.clone() },
    };
    match exports.metadata().propose(command).await {
        Ok(Reply::Done) => {}
        Ok(Reply::Refused(reason)) | Err(MetadataError::Propose(ProposeError::Refused(reason))) => {
            return Err(conflict(reason));
        }
        Ok(Reply::Absent) => return Err(unknown(exports, &name)),
        Ok(other) => {
            return Err(unavailable(format!("unexpected reply from the metadata store: {other:?} (this is a bug)")));
        }
        Err(error) => return Err(unavailable(format!("the metadata store did not confirm the change: {error}"))),
    }
    let nodes = exports.applied(&name, record.as_ref()).await;
    let source_problem = match former.filter(|_| record.is_none()) {
        Some(source) => until_claims_have_left(exports, &source).await,
        None => source_problem,
    };
    let changed = ChangeResult { name: shown, options: record.map(|record| record.options).unwrap_or_default(), nodes };
    Ok(CheckedChange { changed, source_problem, previous_options, warnings })
}

/// Waits until the leader has moved the cluster's claims from the source of a removed export, whose server may be switched
/// off next.
async fn until_claims_have_left(exports: &Exports, source: &str) -> Option<Finding> {
    let takes_backups = |(name, record): (&str, &ExportRecord)| {
        let is_writable = |it: ExportSettings| it.options.backup && !it.options.read_only;
        record.source == source && ExportSettings::of_record(name, record).is_ok_and(is_writable)
    };
    let began = tokio::time::Instant::now();
    loop {
        let (is_exported, record) =
            exports.metadata().read(|state| (state.exports.iter().any(takes_backups), state.exports.recovery.clone()));
        if is_exported || record.claims.is_none_or(|it| it.address != source) {
            return None;
        }
        if record.places.is_empty() {
            let advice = "Keep that file server until `forebay status` shows a backup at another place.".into();
            let stay = problems::lost_claims(&format!("they stay at {source}, since no other place has backups"));
            return Some(Finding { advice, ..stay });
        }
        if began.elapsed() > CLAIMS_TIMEOUT {
            return Some(problems::lost_claims(&format!("they could not be moved from {source} yet")));
        }
        tokio::time::sleep(forebay_cluster::membership::VIEW_POLL_INTERVAL).await;
    }
}

/// Runs a linearizable read of the export table.
async fn read_table<R>(exports: &Exports, query: impl FnOnce(&Table) -> R) -> Result<R, Refusal> {
    let read = exports.metadata().read_linearizable(|state| query(&state.exports)).await;
    read.map_err(|error| unavailable(format!("the metadata store is unavailable; nothing was changed: {error}")))
}

/// The key of the configured export with this name, or else of the discovery rule with this name or URL.
async fn find_key(exports: &Exports, name: &str) -> Result<String, Refusal> {
    read_table(exports, |_| ()).await?;
    let rows = exports.rows();
    let derived = rows.get(name).map(table::origin);
    if derived == Some(None) {
        return Ok(name.to_owned());
    }
    let is_meant = |(key, record): &(&String, &ExportRecord)| {
        table::is_rule(key) && (record.source == name || key.get(record.source.len() + 1..) == Some(name))
    };
    match (&rows.iter().filter(is_meant).collect::<Vec<_>>()[..], derived.flatten()) {
        ([(key, _)], _) => Ok((*key).clone()),
        ([], None) => Err(unknown(exports, name)),
        ([], Some(origin)) => Err(conflict(format!(
            "export {name} derives from `{origin}`; change that, or give it options of its own with `forebay export add`"
        ))),
        (rules, _) => {
            let urls: Vec<_> = rules.iter().map(|(key, _)| format!("'{key}'")).collect();
            Err(conflict(format!("{name} matches several discovery rules; name one of them: {}", urls.join(", "))))
        }
    }
}

async fn export_to_add(exports: &Exports, change: &Change) -> Result<ExportSettings, Refusal> {
    let invalid = |error: forebay_config::ConfigError| Refusal(StatusCode::BAD_REQUEST, error.0);
    let source = change.source.as_deref().unwrap_or_default();
    let mut config =
        spelling::export(&change.name, source, change.options.iter().map(String::as_str)).map_err(invalid)?;
    exports.keep_spelling(&mut config);
    refuse_local(std::slice::from_ref(&config)).map_err(invalid)?;
    let is_configured = |all: &Table| all.export(&config.key()).is_some_and(|record| table::origin(record).is_none());
    if read_table(exports, is_configured).await? {
        let reason = format!("export {} already exists; use `forebay export set` to change its options", change.name);
        return Err(conflict(reason));
    }
    config.with_defaults().map_err(invalid)
}

/// Also returns the previous options.
async fn record_to_set(exports: &Exports, change: &Change) -> Result<(ExportRecord, Vec<String>), Refusal> {
    if change.source.is_some() {
        return Err(Refusal(StatusCode::BAD_REQUEST, SOURCE_IS_FIXED.into()));
    }
    if change.options.is_empty() && !change.reset {
        return Err(Refusal(StatusCode::BAD_REQUEST, "no options given".into()));
    }
    let invalid = |why| Refusal(StatusCode::BAD_REQUEST, why);
    let given = spelling::options(change.options.iter().map(String::as_str)).map_err(invalid)?;
    ClientRules::check_widenings(&given).map_err(invalid)?;
    let existing = read_table(exports, |all| all.export(&change.name).cloned()).await?;
    let existing = existing.ok_or_else(|| unknown(exports, &change.name))?;
    let options = if change.reset { given } else { changed_options(&existing.options, &given) };
    let config = ExportSettings::of_record(&change.name, &ExportRecord { options, source: existing.source });
    let config = config.and_then(|config| config.with_defaults());
    let config = config.map_err(|error| Refusal(StatusCode::BAD_REQUEST, error.0))?;
    if config.key() != change.name {
        return Err(conflict("discover= cannot be changed; use `forebay export rm`, then `forebay export add`"));
    }
    Ok((config.to_record(), existing.options))
}

async fn check_removable(exports: &Exports, change: &Change) -> Result<(), Refusal> {
    if !read_table(exports, |all| all.export(&change.name).is_some()).await? {
        return Err(unknown(exports, &change.name));
    }
    if change.force {
        return Ok(());
    }
    let opens = exports.opens(&change.name).await;
    let in_use: Vec<_> = opens
        .iter()
        .filter(|(_, opens)| *opens != Some(0))
        .map(|(node, opens)| match opens {
            Some(opens) => format!("node {node} has {opens} opens"),
            None => format!("node {node} does not respond"),
        })
        .collect();
    if in_use.is_empty() {
        return Ok(());
    }
    Err(conflict(format!(
        "export {} is in use and was not removed: {}. Use --force to remove it anyway; clients then lose their open \
         files",
        change.name,
        in_use.join(", ")
    )))
}

fn conflict(reason: impl Into<String>) -> Refusal {
    Refusal(StatusCode::CONFLICT, reason.into())
}

fn unavailable(reason: String) -> Refusal {
    Refusal(StatusCode::SERVICE_UNAVAILABLE, reason)
}

fn unknown(exports: &Exports, name: &str) -> Refusal {
    let names: Vec<_> =
        exports.metadata().read(|state| state.exports.iter().map(|(name, _)| name.to_owned()).take(32).collect());
    Refusal(StatusCode::NOT_FOUND, format!("no such export: {name}; exports: {}", names.join(" ")))
}
