//! Sets up the periodic backups of the metadata store.

use std::{collections::BTreeMap, sync::Arc};

use forebay_config::{Settings, SourceConfig};
use forebay_exports::{
    backups::{BackupExports, place_of},
    source::Source,
};
use forebay_meta::MetadataStore;
use forebay_recovery::{
    Candidate, Destination,
    backup::{
        HIDDEN,
        scheduler::{BackupProducer, BackupScheduler},
    },
    write_backups,
};
use forebay_server::{files::ExportOptions, server::Server};

use crate::Services;

/// Creates the backup scheduler, if there is a recovery key. `name` is the cluster's, or `None` on a standalone node.
pub(super) fn scheduler(
    settings: &Settings,
    metadata: &MetadataStore,
    name: Option<String>,
) -> Option<Arc<BackupScheduler>> {
    let is_cluster = name.is_some();
    let Some(key) = settings.backup.key.clone() else {
        let reason = "backups disabled: no recovery key; if all nodes and their disks are lost, clients' filehandles \
            become stale";
        if is_cluster {
            tracing::warn!("{reason}");
        } else {
            tracing::info!("{reason}");
        }
        return None;
    };
    Some(BackupScheduler::new(
        BackupProducer::new(metadata.clone(), key, name.unwrap_or_default()),
        settings.backup.every,
    ))
}

/// Writes the backups, and never returns.
pub(super) fn run(
    scheduler: Arc<BackupScheduler>,
    settings: &Settings,
    services: &Services,
) -> impl Future<Output = ()> + use<> {
    let environment = BackupExports::new(settings, services.network.clone());
    write_backups(scheduler, services.recovery.clone(), environment, candidates(settings, services.server.clone()))
}

/// Returns a function that lists what may get backups now: each writable source, and the configured directory.
fn candidates(settings: &Settings, server: Arc<Server>) -> impl Fn() -> Vec<Candidate> + Send + Sync + use<> {
    let local = settings.exports.iter().filter_map(|export| match &export.source {
        SourceConfig::Local(path) => Some((export.name.clone(), path.join(HIDDEN))),
        SourceConfig::Nfs4(_) | SourceConfig::Nfs3(_) => None,
    });
    let (local, backup): (BTreeMap<_, _>, _) = (local.collect(), settings.backup.clone());
    let remote = backup.remote().ok().flatten().map(|export| place_of(&export.url, &export.given));
    let is_cluster = settings.cluster.is_some();
    move || {
        let tree = server.namespace.tree();
        let is_wanted = |options: &ExportOptions| backup.to_sources && options.backup && !options.read_only;
        let exports = tree.exports().iter().filter(|export| is_wanted(&export.options)).filter_map(|export| {
            let destination = match Source::of(&*export.volume)? {
                Source::Local(_) => Destination::Directory(local.get(&export.name)?.clone()),
                Source::Cached(source) => Destination::Export(source),
            };
            // A standalone node has no table of exports, and records no places.
            let place = server
                .plane
                .read(|state| state.exports.export(&export.name).map(|it| place_of(&it.source, &it.options)));
            let place = place.or_else(|| (!is_cluster).then(Default::default))?;
            Some(Candidate { name: export.name.clone(), place, is_export: true, destination: Some(destination) })
        });
        let directory = backup.to.iter().map(|path| {
            let place = remote.clone().unwrap_or_else(|| place_of(&path.display().to_string(), &[]));
            let destination = remote.is_none().then(|| Destination::Directory(path.clone()));
            Candidate { name: place.address.clone(), place, is_export: false, destination }
        });
        exports.chain(directory).collect()
    }
}
