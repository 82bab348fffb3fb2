//! Gives the recovery of a cluster the places that the node's configuration names, and connections to them.

use std::{io, sync::Arc};

use async_trait::async_trait;
use forebay_config::{ExportSettings, Settings, SourceConfig};
use forebay_meta::{backup::Seed, state::BackupPlace};
use forebay_recovery::{Environment, Place, backup::HIDDEN};
use forebay_vfs::remote::RemoteSource;
use parking_lot::Mutex;

use crate::source::network::RemoteSources;

/// The exports that are searched. Each costs a new node a few round trips.
const EXPORTS_MAX: usize = 8;

/// The options that [`connection_options`](crate::source::connections::connection_options) has.
const CONNECTION_OPTIONS: [&str; 5] = ["connections=", "slots=", "mountport=", "timeout=", "source_tls="];

/// The place of the backups in the root of an export.
pub fn place_of(url: &str, options: &[String]) -> BackupPlace {
    let options = options.iter().filter(|it| CONNECTION_OPTIONS.iter().any(|prefix| it.starts_with(prefix)));
    BackupPlace { address: url.to_owned(), options: options.cloned().collect() }
}

/// The configured exports that can have backups.
#[derive(Debug)]
pub struct BackupExports {
    exports: Vec<ExportSettings>,
    /// `backup_to`, if that is at a file server.
    remote: Option<ExportSettings>,
    /// The sources of the running node, once it has started.
    pub network: Mutex<Arc<RemoteSources>>,
}

impl BackupExports {
    pub fn new(config: &Settings, network: Arc<RemoteSources>) -> Arc<Self> {
        let has_backups = |export: &&ExportSettings| {
            config.backup.to_sources && export.options.backup && !export.options.read_only && !export.is_rule()
        };
        let exports = config.exports.iter().filter(has_backups).take(EXPORTS_MAX).cloned().collect();
        Arc::new(Self { exports, remote: config.backup.remote().ok().flatten(), network: Mutex::new(network) })
    }

    /// The places to search, in order.
    pub fn places(&self, config: &Settings) -> Vec<Place> {
        let exports = self.exports.iter().map(|export| match &export.source {
            SourceConfig::Local(path) => Place::directory(export.url.clone(), path.join(HIDDEN)),
            SourceConfig::Nfs4(_) | SourceConfig::Nfs3(_) => Place::export(export.url.clone()),
        });
        let directory = config.backup.to.iter().map(|path| Place::directory(path.display().to_string(), path.clone()));
        let remote = self.remote.iter().map(|export| Place::export(export.url.clone()));
        exports.chain(remote.chain(directory).take(1)).collect()
    }
}

#[async_trait]
impl Environment for BackupExports {
    async fn connect(&self, url: &str) -> io::Result<Arc<dyn RemoteSource>> {
        self.connect_with(url, &[]).await
    }

    async fn connect_with(&self, url: &str, options: &[String]) -> io::Result<Arc<dyn RemoteSource>> {
        let configured = self.exports.iter().chain(&self.remote).find(|export| export.url == url);
        let export = match configured.filter(|_| options.is_empty()) {
            Some(export) => export.clone(),
            None => {
                ExportSettings::new("/backups", url, options.iter().map(String::as_str)).map_err(io::Error::other)?
            }
        };
        let network = self.network.lock().clone();
        network.uncached_root(&export).await.map_err(io::Error::other)
    }

    fn seed(&self) -> Seed {
        self.network.lock().backends().seed()
    }

    fn spawn_blocking(&self, work: Box<dyn FnOnce() + Send>) {
        let backends = self.network.lock().backends().clone();
        backends.spawn_blocking(work);
    }
}
