//! Makes a standalone node the first node of a cluster, in its data directory.
//!
//! Its metadata store is already a Raft group whose only member is node 1, so clients see an ordinary restart. The membership
//! record is written last. Until then the directory is that of a standalone node, and afterwards that of a founder, which
//! repeats its bootstrap until it has succeeded.

use anyhow::{Context as _, bail, ensure};
use forebay_cluster::{
    join::{Membership, MembershipFiles},
    options::ClusterConfig,
};
use forebay_config::{ExportSettings, Settings};
use forebay_exports::{earlier_releases, source::restart, sources, table};
use forebay_meta::{Command, MetadataStore, Reply};

/// There is no way back: a member's store may be behind the cluster's, whose locks it would give away.
pub(super) fn ensure_standalone(settings: &Settings) -> anyhow::Result<()> {
    ensure!(
        !MembershipFiles::is_member(&settings.data_dir),
        "{} belongs to a node of a cluster. Start it with its --cluster, or use an empty data directory",
        settings.data_dir.display()
    );
    Ok(())
}

/// What a standalone node serves. The store of an earlier release is migrated first.
pub(super) async fn standalone_exports(
    settings: &Settings,
    metadata: &MetadataStore,
) -> anyhow::Result<Vec<ExportSettings>> {
    earlier_releases::migrate(metadata, None, &settings.exports).await?;
    Ok(forebay_exports::to_serve(&settings.exports, metadata).await?)
}

/// Does nothing unless the data directory is that of a standalone node.
pub(super) async fn convert(settings: &Settings, cluster: &ClusterConfig) -> anyhow::Result<()> {
    let directory = &settings.data_dir;
    if !MetadataStore::exists(directory) {
        return Ok(());
    }
    let files = MembershipFiles::open(directory)?;
    if files.membership(&cluster.name)?.is_some() {
        return Ok(());
    }
    ensure!(
        cluster.expect == Some(1) && cluster.seeds.is_empty() && cluster.group.is_none(),
        "{} belongs to a standalone node. To make that the first node of the cluster, start it once with \
         --bootstrap-expect 1 and without --join. To join an existing cluster, use an empty data directory",
        directory.display()
    );
    let metadata = MetadataStore::open(directory, || crate::membership::identity(uuid::Uuid::new_v4())).await?;
    let prepared = prepare(settings, &metadata).await;
    metadata.close().await;
    let id = prepared.with_context(|| format!("cannot convert the standalone node in {}", directory.display()))?;
    files.save(&Membership::of_founder(&cluster.name, id, &files.key()?)?)?;
    tracing::info!(cluster = cluster.name, %id, "the standalone node is now the first node of a cluster");
    Ok(())
}

/// Stores what a standalone node has only in its own files. Returns the cluster's ID.
async fn prepare(settings: &Settings, metadata: &MetadataStore) -> anyhow::Result<uuid::Uuid> {
    let (identity, stored) = metadata.read(|state| {
        let configured = state.exports.iter().filter(|(_, record)| table::origin(record).is_none());
        (state.identity.clone(), configured.map(|(key, _)| key.to_owned()).collect::<Vec<_>>())
    });
    let id = identity.context("it has no identity")?.cluster;
    ensure!(
        metadata.read(|state| state.nodes.iter().next().is_none()),
        "it has lost its membership; empty the directory"
    );
    ensure!(!settings.exports.is_empty(), "give it the exports that it has served");
    let mut exports = standalone_exports(settings, metadata).await?;
    ensure!(
        !metadata.read(earlier_releases::has_assumed_lines),
        "its exports rely on the defaults of an earlier release; start it without --cluster, and mend `assumed-access` first"
    );
    metadata.read(|state| exports.iter_mut().for_each(|export| sources::keep_spelling(export, state)));
    let succession = crate::original::succession(settings, metadata, &id).await?;
    // A restore, or an earlier attempt, may have left others.
    let obsolete = stored.into_iter().filter(|key| exports.iter().all(|export| export.key() != *key));
    let commands = obsolete
        .map(|name| Command::RemoveExport { name })
        .chain(exports.iter().map(|export| Command::PutExport { name: export.key(), record: export.to_record() }))
        .chain([restart::record_lock_owner(&succession)]);
    for command in commands.collect::<Vec<_>>() {
        if let Reply::Refused(reason) = metadata.propose(command).await? {
            bail!(reason);
        }
    }
    Ok(id.parse()?)
}
