//! The locks that are held at file servers, as this node's replica has them: their summary, metrics and problems.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write as _,
    time::Duration,
};

use forebay_meta::{State, state::Revocation};
use forebay_server::files::Locking;
use serde::{Deserialize, Serialize};

use crate::{
    Admin,
    finding::{Finding, Severity, add_finding},
};

/// How long a refused lock is reported.
const REFUSAL_LIFETIME: Duration = Duration::from_secs(600);
const SHOWN: usize = 10;

/// The lock client of one file server.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ServerLocks {
    /// Its `host:port`.
    pub server: String,
    /// The files in which it holds locks, and their ranges.
    pub files: usize,
    pub locks: usize,
    /// The locks of other machines there for which clients wait.
    pub awaited: usize,
    /// Those of the last ten minutes, oldest first.
    pub revocations: Vec<RevocationRow>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RevocationRow {
    pub age_ms: u64,
    /// The file's key, as in `forebay locks --json`.
    pub file: String,
    /// The ID of one of the holders.
    pub client: u64,
    pub locks: u64,
    pub reason: String,
}

fn summarise(state: &State) -> Vec<ServerLocks> {
    let mut all: BTreeMap<&str, ServerLocks> =
        state.lock_clients.by_server.keys().map(|server| (server.as_str(), ServerLocks::default())).collect();
    for (_, mirror) in state.locks.mirrors() {
        let row = all.entry(&mirror.file.server).or_default();
        row.files += usize::from(!mirror.held.is_empty());
        row.locks += mirror.held.len();
        row.awaited += mirror.foreign.len();
    }
    for Revocation { at_ms, server, file, clientid, locks, reason } in state.recent_revocations() {
        let (age_ms, file) = (state.now_ms.saturating_sub(*at_ms), format!("{:024x}", file.to_u128()));
        let row = RevocationRow { age_ms, file, client: *clientid, locks: *locks, reason: reason.clone() };
        all.entry(server).or_default().revocations.push(row);
    }
    all.into_iter().map(|(server, row)| ServerLocks { server: server.to_owned(), ..row }).collect()
}

pub(super) fn list(admin: &Admin) -> Vec<ServerLocks> {
    admin.server.plane.read(summarise)
}

/// Gauges that have a series for each lock client.
pub(super) fn render(admin: &Admin) -> String {
    let (all, mut text) = (list(admin), String::new());
    let mut gauge = |name: &str, help: &str, value: fn(&ServerLocks) -> usize| {
        let _ = writeln!(text, "# HELP {name} {help}\n# TYPE {name} gauge");
        all.iter().for_each(|row| _ = writeln!(text, "{name}{{server={:?}}} {}", row.server, value(row)));
    };
    gauge("forebay_source_locks", "Byte ranges that are locked at a file server.", |row| row.locks);
    gauge("forebay_source_locks_awaited", "Other machines' locks for which clients wait.", |row| row.awaited);
    text
}

pub(super) fn add_problems(admin: &Admin, findings: &mut Vec<Finding>) {
    let mut warn = |what, why, advice| add_finding(findings, Severity::Warning, what, why, advice);
    let revoked: BTreeSet<_> = admin
        .server
        .plane
        .read(|state| state.recent_revocations().map(|it| (it.server.clone(), it.reason.clone())).collect());
    for (server, reason) in revoked {
        let advice = "Their holders get I/O errors. `forebay clients` lists them; run their jobs again.";
        warn("locks-revoked", format!("locks at {server} were revoked: {reason}"), advice);
    }
    for (server, error) in admin.server.source_locks().iter().flat_map(|locks| locks.errors()) {
        let advice = "Run `forebay probe` for it. With locks=local, locks exclude only the clients of the cache.";
        warn("lock-client-refused", format!("{server} refuses the client that holds locks there: {error}"), advice);
    }
    let tree = admin.server.namespace.tree();
    let refusals = tree.exports().iter().filter_map(|export| Some((&export.name, export.lock_refusal()?)));
    for (export, (client, _)) in refusals.filter(|(_, (_, at))| at.elapsed() < REFUSAL_LIFETIME).take(SHOWN) {
        let why = format!("{export} has refused {client} an exclusive lock, because its source cannot hold it");
        let advice =
            "Use an nfs:// source that passes `forebay probe`, or state locks=local if no other machine locks there.";
        warn("locks-refused", why, advice);
    }
    let assumed: Vec<_> = admin.exports.iter().flat_map(|exports| exports.assumed()).collect();
    let rows = admin.exports.iter().filter(|_| !assumed.is_empty()).flat_map(|exports| exports.rows());
    let is_local = |key: &str, record| {
        forebay_config::ExportSettings::of_record(key, record).is_ok_and(|it| it.options.locks == Locking::Local)
    };
    let rows: Vec<_> = rows.filter(|(key, _)| assumed.contains(key)).collect();
    for (export, _) in rows.iter().filter(|(key, record)| is_local(key, record)).take(SHOWN) {
        let why = format!(
            "{export} keeps local locks since the upgrade, and they do not exclude other machines at its source"
        );
        let advice = "State locks=on for the export if its source passes `forebay probe`. Otherwise confirm locks=local, since \
                      exclusive locks that the source cannot hold would be refused.";
        warn("assumed-local-locks", why, advice);
    }
}
