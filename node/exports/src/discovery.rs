//! Runs the discovery rules. The leader scans each rule's server and commits what it finds, so all nodes serve the same
//! exports, also after a restart while the server is down.
//!
//! An export is removed when the rule no longer selects it, or when it is missing from consecutive successful scans and
//! the server also refuses its path, or has a pseudo directory there.
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use forebay_config::{ExportSettings, Server, SourceConfig, discovery::Rule};
use forebay_meta::{
    Command, Reply,
    state::{EXPORT_ROWS_MAX, ExportRecord},
};
use forebay_telemetry::panics::permanent;
use forebay_vfs::{
    SourceError,
    remote::{RequestContext, SourceCalls as _},
};
use futures_util::{StreamExt, stream};
use tokio::task::JoinSet;

use super::{
    Exports,
    client_lists::{self, Listed, by_source_path},
    scan,
    table::{self, Rows},
};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The delay grows by this much with each failed scan, up to the rule's interval.
const RETRY_DELAY: Duration = Duration::from_secs(2);
const CONCURRENT_PROPOSALS: usize = 256;
const CONCURRENT_CHECKS: usize = 16;
const NONE_SELECTED: &str = "the server has no export that the rule selects";

/// Starts and stops a scanner for each rule while this node leads. Never returns.
pub(super) async fn run(exports: Arc<Exports>) {
    let (mut tasks, mut running) =
        (JoinSet::new(), BTreeMap::<String, (ExportRecord, tokio::task::AbortHandle)>::new());
    let mut seen: Option<Arc<Rows>> = None;
    loop {
        let rows = exports.metadata.group().status().leads.then(|| exports.applied_rows());
        if rows.as_ref().map(Arc::as_ptr) != seen.as_ref().map(Arc::as_ptr) {
            let current = rows.clone().unwrap_or_default();
            for (key, (_, task)) in running.extract_if(.., |key, (record, _)| current.get(key) != Some(record)) {
                task.abort();
                exports.scan_errors.lock().remove(&key);
            }
            for (key, record) in current.iter().filter(|(key, _)| table::is_rule(key)) {
                let start = || {
                    (
                        record.clone(),
                        tasks.spawn(permanent(
                            "export discovery",
                            scan_repeatedly(exports.clone(), key.clone(), record.clone()),
                        )),
                    )
                };
                running.entry(key.clone()).or_insert_with(start);
            }
            let orphans = current.keys().filter(|key| table::first_origin(&current, key).is_none());
            let removals = orphans.map(|name| Command::RemoveExport { name: name.clone() }).collect();
            seen = if commit(&exports, removals).await.is_ok() { rows } else { None };
        }
        while tasks.try_join_next().is_some() {}
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Scans the server of a rule that is not stored yet, and commits nothing.
pub(super) async fn try_rule(exports: Arc<Exports>, config: ExportSettings) -> Result<(), String> {
    let mut scanner = Scanner::new(exports, config.key(), config).ok_or("it is not a discovery rule")?;
    let paths = scanner.find().await?;
    if paths.keys().any(|path| scanner.rule.selects(path)) { Ok(()) } else { Err(NONE_SELECTED.into()) }
}

async fn commit(exports: &Exports, commands: Vec<Command>) -> Result<(), String> {
    let proposals = stream::iter(commands).map(|command| exports.metadata.propose(command));
    let replies: Vec<_> = proposals.buffer_unordered(CONCURRENT_PROPOSALS).collect().await;
    replies.into_iter().try_for_each(|reply| match reply {
        Ok(Reply::Refused(reason)) => Err(reason),
        Ok(_) => Ok(()),
        Err(error) => Err(format!("the metadata store is unavailable: {error}")),
    })
}

async fn scan_repeatedly(exports: Arc<Exports>, key: String, record: ExportRecord) {
    let config = ExportSettings::of_record(&key, &record).ok();
    let Some(mut scanner) = config.and_then(|config| Scanner::new(exports.clone(), key.clone(), config)) else {
        exports.scan_errors.lock().insert(key, "this release cannot parse the rule".into());
        return;
    };
    let mut failures = 0;
    loop {
        let result = scanner.scan().await;
        let (errors, key) = (&scanner.exports.scan_errors, &scanner.key);
        let delay = match result {
            Ok(()) => {
                errors.lock().remove(key);
                failures = 0;
                scanner.rule.rescan
            }
            Err(error) => {
                if errors.lock().insert(key.clone(), error.clone()).as_ref() != Some(&error) {
                    tracing::warn!(
                        source = scanner.config.url,
                        error,
                        "cannot discover exports; keeping the known ones"
                    );
                }
                failures += 1;
                scanner.rule.rescan.min(RETRY_DELAY * failures)
            }
        };
        tokio::time::sleep(delay).await;
    }
}

struct Scanner {
    exports: Arc<Exports>,
    key: String,
    config: ExportSettings,
    server: Server,
    rule: Rule,
    /// The exports that the previous successful scan did not find.
    missing: BTreeSet<String>,
    /// The listed exports that are plain directories of an export that is already served.
    covered: BTreeSet<String>,
    /// The server's MOUNT service has answered, so its silence is an outage.
    has_export_list: bool,
}

impl Scanner {
    /// `None` unless `config` is a rule.
    fn new(exports: Arc<Exports>, key: String, config: ExportSettings) -> Option<Self> {
        let server = config.source.server()?.clone();
        let (rule, (missing, covered)) = (config.rule.clone()?, Default::default());
        Some(Self { exports, key, config, server, rule, missing, covered, has_export_list: false })
    }

    async fn scan(&mut self) -> Result<(), String> {
        let unselected = self.own_exports().into_iter().filter(|(_, path)| !self.rule.selects(path));
        commit(&self.exports, unselected.map(|(name, _)| Command::RemoveExport { name }).collect()).await?;
        let mut paths = self.find().await?;
        paths.retain(|path, _| self.rule.selects(path));
        self.remove_missing(&paths).await?;
        self.add_new(&paths).await
    }

    /// The names of the exports that this rule has added, with their paths at the server.
    fn own_exports(&self) -> Vec<(String, String)> {
        let rows = self.exports.rows();
        let own = rows.into_iter().filter(|(_, record)| table::origin(record) == Some(&self.key));
        let with_path = |name: String| {
            let path = table::join(&self.server.path, scan::below(&name, &self.config.name)?);
            Some((name, path))
        };
        own.filter_map(|(name, _)| with_path(name)).collect()
    }

    /// The server's exports at and below the rule's path, with their client lists.
    async fn find(&mut self) -> Result<Listed, String> {
        let base = table::join("/", &self.server.path);
        if let Some(listed) = self.export_list().await? {
            let around =
                listed.iter().rfind(|(path, _)| scan::below(&base, path).is_some()).map(|(_, clients)| clients.clone());
            let mut paths: Listed = listed.into_iter().filter(|(path, _)| scan::below(path, &base).is_some()).collect();
            paths.extend(around.map(|clients| (base, clients)));
            return Ok(paths);
        }
        if self.rule.follows_clients {
            return Err("the server's MOUNT export list is unavailable, so its clients are unknown; state follow_clients=off to \
                        admit the rule's clients to every export".into());
        }
        let walk =
            self.exports.network.with_source(&self.config, &base, |source| async move { scan::walk(&*source).await });
        let found = walk.await.map_err(|error| format!("cannot list {base}: {error}"))?;
        Ok(found.iter().map(|relative| (table::join(&base, relative), Vec::new())).collect())
    }

    /// The MOUNT export list, with the paths of the rule's protocol. `None` if the server has no usable one.
    async fn export_list(&mut self) -> Result<Option<Listed>, String> {
        let (network, is_nfs3) = (&self.exports.network, matches!(self.config.source, SourceConfig::Nfs3(_)));
        let nodes = match network.list_exports(&self.config).await {
            Ok(nodes) => nodes,
            Err(_) if !is_nfs3 && !self.has_export_list => return Ok(None),
            Err(error) => return Err(format!("cannot get the MOUNT export list: {error}")),
        };
        self.has_export_list = true;
        by_source_path(network, &self.config, nodes).await
    }

    /// Whether a new export is a plain directory of one that is already served, with the same clients. As an export of its
    /// own it would become another file system under the programs that are using it.
    async fn is_covered(
        &mut self,
        rows: &Rows,
        (name, path): (&str, &str),
        clients: Option<&forebay_server::files::export::ClientList>,
    ) -> bool {
        let Some((above, around)) = table::enclosing(rows, name).next() else { return false };
        let relative = scan::below(name, above).unwrap_or_default();
        let Some(outer) = path.strip_suffix(relative).filter(|_| table::origin(around) == Some(&self.key)) else {
            return false;
        };
        if clients.is_some_and(|clients| *clients != table::admitted(around)) {
            return false;
        }
        if self.covered.contains(path) {
            return true;
        }
        let (network, config) = (&self.exports.network, &self.config);
        let inner = network
            .with_source(config, path, |source| async move { source.root(&RequestContext::as_root()).await })
            .await;
        let Ok(inner) = inner else { return false };
        let leads_to = network.with_source(config, if outer.is_empty() { "/" } else { outer }, |source| async move {
            scan::leads_to(&*source, relative, inner.id).await
        });
        leads_to.await == Ok(true) && self.covered.insert(path.to_owned())
    }

    async fn add_new(&mut self, paths: &Listed) -> Result<(), String> {
        let (rows, base) = (self.exports.rows(), table::join("/", &self.server.path));
        let scheme = if matches!(self.config.source, SourceConfig::Nfs3(_)) { "nfs3" } else { "nfs" };
        let (mut commands, mut added) = (Vec::new(), 0);
        self.covered.retain(|path| paths.contains_key(path));
        for (path, entries) in paths {
            let name = table::join(&self.config.name, scan::below(path, &base).unwrap_or_default());
            let url = table::url(scheme, &Server { path: path.clone(), ..self.server.clone() });
            let clients = self.rule.follows_clients.then(|| client_lists::parse(entries));
            let record = |url| match &clients {
                Some(clients) => table::listed_for(table::derived(&self.key, url), clients),
                None => table::derived(&self.key, url),
            };
            match (ExportSettings::new(&name, &url, std::iter::empty()), rows.get(&name)) {
                (Ok(_), Some(known)) => {
                    // A configured export, or one that another rule has found first, keeps its name.
                    let record = record(known.source.clone());
                    if table::origin(known) == Some(&self.key) && *known != record {
                        commands.push(Command::PutExport { name, record });
                    }
                }
                (Ok(_), None) => {
                    let record = record(url);
                    if !self.is_covered(&rows, (&name, path), clients.as_ref()).await {
                        added += 1;
                        commands.push(Command::PutExport { name, record });
                    }
                }
                (Err(error), _) => tracing::warn!(error = ?error.0, "cannot serve a discovered export; use exclude="),
            }
        }
        if rows.len() + added > EXPORT_ROWS_MAX {
            return Err(format!(
                "{added} new exports would exceed the limit of {EXPORT_ROWS_MAX}; select fewer with include= or exclude="
            ));
        }
        commit(&self.exports, commands).await?;
        if added > 0 {
            tracing::info!(source = self.config.url, added, "exports discovered");
        }
        if paths.is_empty() { Err(NONE_SELECTED.into()) } else { Ok(()) }
    }

    async fn remove_missing(&mut self, paths: &Listed) -> Result<(), String> {
        let missing: Vec<_> = self.own_exports().into_iter().filter(|(_, path)| !paths.contains_key(path)).collect();
        let before = std::mem::replace(&mut self.missing, missing.iter().map(|(name, _)| name.clone()).collect());
        let (network, config) = (&self.exports.network, &self.config);
        if self.rule.follows_clients {
            // The server lists no client for these any more.
            let withdrawn = missing.iter().filter(|(name, _)| before.contains(name));
            return commit(
                &self.exports,
                withdrawn.map(|(name, _)| Command::RemoveExport { name: name.clone() }).collect(),
            )
            .await;
        }
        let checks = missing.into_iter().filter(|(name, _)| before.contains(name)).map(|(name, path)| async move {
            // An earlier scan without the export list may have taken a pseudo directory for an export.
            let leads_to_exports = paths.keys().any(|other| scan::below(other, &path).is_some());
            let is_export = network.with_source(config, &path, |source| async move {
                source.root(&RequestContext::as_root()).await?;
                Ok(!leads_to_exports || scan::walk(&*source).await.map_or(true, |found| found.contains("/")))
            });
            let is_gone = matches!(
                is_export.await,
                Ok(false) | Err(SourceError::Stale | SourceError::Errno(libc::ENOENT | libc::EACCES | libc::EPERM))
            );
            is_gone.then_some(Command::RemoveExport { name })
        });
        let checks: Vec<_> = checks.collect();
        let removals: Vec<_> = stream::iter(checks).buffer_unordered(CONCURRENT_CHECKS).collect().await;
        commit(&self.exports, removals.into_iter().flatten().collect()).await
    }
}
