//! The migration of a metadata store from before [`BASE_VERSION`], with which a node starts.
//!
//! It grants no new access and keeps every client admitted: each export gets the options that its release has assumed.
//! Only a stated `follow_clients=on` gets today's meaning, since no option has its former one.
//! A cluster stores them in its export table. The exports of a standalone node are in its configuration, so the store
//! only remembers the lines that rely on assumptions, until each has stated them.

use std::time::{Duration, Instant};

use anyhow::bail;
use forebay_cluster::control::{CallError, ThisNode};
use forebay_config::{ConfigError, ExportSettings};
use forebay_meta::{
    Command, MetadataError, MetadataStore, Reply, State,
    state::{BASE_VERSION, ExportRecord, Feature, NodeId, OptionsEdit},
};
use futures_util::future::join_all;

use crate::{Exports, table};

/// The secret with the digests of those lines. A secret is in backups, and release 0.4.0 ignores it.
const ASSUMED_LINES: &str = "assumed-lines";
/// A node that does not tell its version for longer than this runs release 0.1.0. Others do not while they start.
const START_TIME_MAX: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
const TOO_MANY_LINES: &str = "over 1024 exports rely on the defaults of an earlier release; state their clients, `ro` or `rw`, \
                              `secure` or `insecure`, follow_clients=, policy= and locks=";

/// Raises the store to [`BASE_VERSION`], once each running node has shown that it has this release or has lost its lease.
/// `cluster` is `None` on a standalone node.
///
/// # Errors
/// A node of an earlier release is running, or too many lines rely on assumptions. The store stays at its version.
pub async fn migrate(
    metadata: &MetadataStore,
    cluster: Option<&ThisNode>,
    configured: &[ExportSettings],
) -> anyhow::Result<()> {
    let began = Instant::now();
    while !metadata.read(|state| state.supports(Feature::Base)) {
        let checked: Vec<_> = metadata.read(|state| state.running_nodes().collect());
        let Some(cluster) = cluster else { return raise(metadata, checked, Some(configured)).await };
        if run_this_release(cluster, &checked, began).await? {
            // A cluster without exports takes the configured ones.
            let is_empty = metadata.read(|state| state.exports.iter().next().is_none());
            // The loop finds out whether the store has been raised.
            match raise(metadata, checked, is_empty.then_some(configured)).await {
                Err(error) if !error.is::<MetadataError>() => return Err(error),
                _ => {}
            }
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
    Ok(())
}

/// `lines` are the configured exports, if they are served instead of those in the table.
async fn raise(
    metadata: &MetadataStore,
    checked: Vec<(NodeId, u32)>,
    lines: Option<&[ExportSettings]>,
) -> anyhow::Result<()> {
    tracing::info!(version = BASE_VERSION, "migrating the metadata store of an earlier release");
    if let Some(lines) = lines
        && let Reply::Refused(reason) = metadata.propose(record(digests(lines, |_| true))).await?
    {
        bail!("{TOO_MANY_LINES}: {reason}");
    }
    let edits = if lines.is_some() { Vec::new() } else { metadata.read(edits) };
    metadata.propose(Command::FinalizeWithOptions { version: BASE_VERSION, checked, edits }).await?;
    Ok(())
}

/// `false` while some node has not answered.
async fn run_this_release(cluster: &ThisNode, nodes: &[(NodeId, u32)], began: Instant) -> anyhow::Result<bool> {
    let versions = join_all(nodes.iter().map(|(node, _)| cluster.version_of(*node))).await;
    let is_earlier = |version: &Result<u32, CallError>| match version {
        Ok(version) => *version <= BASE_VERSION,
        Err(error) => error.is_unknown_topic() && began.elapsed() > START_TIME_MAX,
    };
    if let Some(((node, _), _)) = nodes.iter().zip(&versions).find(|(_, version)| is_earlier(version)) {
        let address = cluster.plane.read(|state| state.nodes.node(*node).map(|it| it.description.control.clone()));
        bail!(
            "node {} ({}) runs an earlier release, and the cluster is not finalised on 0.4.0; run 0.4.0 on all nodes, this \
             one too, and run `forebay upgrade finalize` first, or stop them all and start them with this release",
            node.0,
            address.unwrap_or_default()
        );
    }
    Ok(versions.iter().all(Result::is_ok))
}

/// The new options of the exports in the table. Derived ones follow their origins, and unreadable ones are not served.
fn edits(state: &State) -> Vec<OptionsEdit> {
    let edit = |(key, old): (&str, &ExportRecord)| {
        let export = ExportSettings::of_record(key, old).and_then(|export| export.as_stored_earlier()).ok()?;
        Some(OptionsEdit { name: key.to_owned(), old: old.clone(), options: export.to_record().options })
    };
    state.exports.iter().filter(|(_, record)| table::origin(record).is_none()).filter_map(edit).collect()
}

fn digest(key: &str) -> [u8; 8] {
    xxhash_rust::xxh3::xxh3_64(key.as_bytes()).to_be_bytes()
}

/// The digests of those of the `wanted` lines that rely on assumptions.
fn digests(configured: &[ExportSettings], is_wanted: impl Fn(&str) -> bool) -> Vec<u8> {
    let relying = configured.iter().filter(|export| is_wanted(&export.key()) && export.relies_on_assumptions());
    relying.flat_map(|export| digest(&export.key())).collect()
}

fn record(digests: Vec<u8>) -> Command {
    match digests.is_empty() {
        true => Command::RemoveSecret { name: ASSUMED_LINES.into() },
        false => Command::PutSecret { name: ASSUMED_LINES.into(), secret: digests.as_slice().into() },
    }
}

fn recorded(state: &State) -> &[u8] {
    state.secrets.secret(ASSUMED_LINES).unwrap_or_default()
}

/// Whether some configured line still relies on assumptions.
pub fn has_assumed_lines(state: &State) -> bool {
    !recorded(state).is_empty()
}

fn is_recorded(state: &State, key: &str) -> bool {
    recorded(state).as_chunks().0.contains(&digest(key))
}

/// What a configured line means: what it did, if it has relied on assumptions since the migration.
///
/// # Errors
/// See [`ExportSettings::with_defaults`].
pub fn meaning(export: &ExportSettings, state: &State) -> Result<ExportSettings, ConfigError> {
    if is_recorded(state, &export.key()) { export.as_assumed() } else { export.with_defaults() }
}

/// Ends the assumptions for the lines that have stated them, or are gone.
pub(crate) async fn forget_stated(configured: &[ExportSettings], metadata: &MetadataStore) {
    let remaining = metadata.read(|state| {
        Some(digests(configured, |key| is_recorded(state, key))).filter(|it| it.len() < recorded(state).len())
    });
    if let Some(remaining) = remaining
        && let Err(error) = metadata.propose(record(remaining)).await
    {
        tracing::warn!(%error, "cannot record that exports have stated their options; the next reload tries again");
    }
}

impl Exports {
    /// The keys of the exports that have options which a migration has assumed, and no operator has chosen.
    pub fn assumed(&self) -> Vec<String> {
        let configured = self.configured.lock().clone();
        self.metadata.read(|state| {
            let lines = configured.keys().filter(|key| is_recorded(state, key));
            lines.chain(&state.exports.choices.assumed_exports).cloned().collect()
        })
    }
}
