//! Joins the cluster at start-up, and takes the exports from its metadata store.

use std::{collections::BTreeSet, sync::Arc};

use anyhow::Context as _;
use forebay_cluster::{
    join::Seeds,
    membership::{Cluster, NodeOptions},
    options::ClusterConfig,
};
use forebay_config::{ExportSettings, Settings, all_meant};
use forebay_exports::earlier_releases;
use forebay_meta::{Command, OpenError, Reply, state::Identity};
use forebay_recovery::Recovery;

use crate::Surroundings;

/// The identity of a new cluster or standalone node.
pub(super) fn identity(id: uuid::Uuid) -> Identity {
    Identity { cluster: id.to_string(), handle_key: uuid::Uuid::new_v4().into_bytes() }
}

pub(super) fn seeds(cluster: &ClusterConfig, Surroundings { platform, fleet, .. }: &Surroundings) -> Arc<dyn Seeds> {
    let group = cluster.group.and_then(|port| Some(fleet.as_ref()?.seeds(port)));
    platform.seeds(group.unwrap_or_else(|| Arc::new(cluster.seeds.clone())))
}

/// Becomes a member of the cluster, before anything is served.
pub(super) async fn join(
    (cluster, seeds): (ClusterConfig, Arc<dyn Seeds>),
    settings: &Settings,
    Surroundings { platform, .. }: &Surroundings,
    recovery: &Arc<Recovery>,
) -> anyhow::Result<Arc<Cluster>> {
    let cache = &settings.cache;
    let cache_bytes = cache.store_bytes.unwrap_or(0).saturating_mul(cache.stores.len() as u64).max(cache.ram);
    let seeds = Some(
        recovery.guard(seeds, all_meant(&settings.exports, ExportSettings::with_defaults).err().map(|error| error.0)),
    );
    // Without its replica, such a node might start a new cluster, in which all filehandles are stale.
    let bootstraps_alone = cluster.expect == Some(1);
    let options =
        NodeOptions { data_dir: settings.data_dir.clone(), nfs: settings.listen, cache_bytes, seeds, cluster };
    let joined = tokio::select! {
        joined = platform.join(options, identity, recovery) => joined,
        restart = recovery.watch() => Err(restart.into()),
    };
    recovery.disconnect().await;
    if let (Err(_), Some(search)) = (&joined, recovery.joining.search.get()) {
        search.metadata.close().await;
    }
    match joined.as_ref().err().and_then(|error| error.downcast_ref::<OpenError>()) {
        Some(error) if error.is_damage() && !bootstraps_alone => Err(recovery.abandon_replica(error)?.into()),
        _ => joined,
    }
}

/// Replaces the configured exports with the cluster's. If the cluster has none, proposes the configured ones first.
/// The store of an earlier release is migrated before that.
pub(super) async fn with_cluster_exports(cluster: &Cluster, settings: Settings) -> anyhow::Result<Settings> {
    earlier_releases::migrate(&cluster.plane, Some(cluster), &settings.exports).await?;
    let read = || cluster.plane.read_linearizable(|state| state.exports.iter().next().is_none());
    if read().await.context("cannot read the exports from the metadata store")? {
        for export in &settings.exports {
            let meant = cluster.plane.read(|state| earlier_releases::meaning(export, state));
            let Ok(meant) = meant.inspect_err(|error| tracing::warn!(%error, "ignoring a configured export")) else {
                continue;
            };
            let command = Command::PutExport { name: export.key(), record: meant.to_record() };
            if let Reply::Refused(reason) = cluster.plane.propose(command).await? {
                tracing::warn!(export = %export.name, reason, "the cluster rejected this node's configured export");
            }
        }
    }
    let records: Vec<_> = cluster
        .plane
        .read(|state| state.exports.iter().map(|(name, record)| (name.to_owned(), record.clone())).collect());
    if records.is_empty() {
        tracing::warn!(
            "the cluster has no exports; add one with: forebay export add /data=nfs://filer/data,10.0.0.0/8,ro"
        );
    }
    // Skip derived exports, and records that cannot be parsed. `Exports` logs the latter when it applies the table.
    let exports: Vec<_> =
        records.iter().filter_map(|(name, record)| ExportSettings::of_record(name, record).ok()).collect();
    let meaning =
        |export: &ExportSettings| (export.key(), export.url.clone(), BTreeSet::from_iter(export.former_access()));
    let served: BTreeSet<_> = exports.iter().map(meaning).collect();
    let is_served = |own: &ExportSettings| {
        [Ok(own.clone()), own.with_defaults(), own.as_stored_earlier()]
            .iter()
            .flatten()
            .any(|own| served.contains(&meaning(own)))
    };
    for own in settings.exports.iter().filter(|own| !is_served(own)) {
        tracing::warn!(export = %own.name, "ignoring configured export: it does not match the cluster's exports");
    }
    Ok(Settings { exports, ..settings })
}
