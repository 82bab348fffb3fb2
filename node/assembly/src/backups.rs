//! Sets up the periodic backups of the metadata store.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use forebay_config::{Settings, SourceConfig};
use forebay_exports::{
    backups::{BackupExports, place_of},
    source::Source,
};
use forebay_meta::{Command, MetadataStore};
use forebay_recovery::{
    Candidate, Destination,
    backup::{
        HIDDEN,
        keys::Keys,
        scheduler::{BackupProducer, BackupScheduler},
    },
    write_backups,
};
use forebay_server::{files::ExportOptions, server::Server};

use crate::Services;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The stated recovery key, or else the one that a cluster with backups derives.
pub(super) fn keys(settings: &Settings) -> Option<Arc<Keys>> {
    let cluster = settings.cluster.as_ref().filter(|_| !settings.stated.refuses_backups);
    let derived = || cluster.map(|cluster| Keys::derived(cluster.name.clone(), cluster.token.clone()));
    let keys = settings.backup.key.clone().map(|key| Arc::new(Keys::Stated(key))).or_else(derived);
    if keys.is_none() {
        tracing::info!(
            "backups disabled: no recovery key; if all nodes and their disks are lost, clients' filehandles become stale"
        );
    }
    keys
}

pub(super) fn scheduler(settings: &Settings, metadata: &MetadataStore, keys: Arc<Keys>) -> Arc<BackupScheduler> {
    let name = settings.cluster.as_ref().map(|cluster| cluster.name.clone()).unwrap_or_default();
    BackupScheduler::new(BackupProducer::with_keys(metadata.clone(), keys, name), settings.backup.every)
}

/// Writes the backups for as long as the node has the key for them.
pub(super) fn run(
    scheduler: Arc<BackupScheduler>,
    settings: &Settings,
    services: &Services,
) -> impl Future<Output = ()> + use<> {
    let environment = BackupExports::new(settings, services.network.clone());
    let writing = write_backups(
        scheduler.clone(),
        services.recovery.clone(),
        environment,
        candidates(settings, services.server.clone()),
    );
    let (metadata, states_key) =
        (services.server.plane.clone(), settings.cluster.is_some() && settings.backup.key.is_some());
    async move {
        let until_key = async |has_key| {
            while scheduler.producer().has_key() != has_key {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        until_key(true).await;
        let announce = async {
            while states_key
                && !metadata.read(|state| state.exports.choices.has_stated_key)
                && metadata.propose(Command::UseStatedKey).await.is_err()
            {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            until_key(false).await;
        };
        tokio::select! { () = writing => {} () = announce => {} }
    }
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
