//! Finds a cluster's backups with nothing but the node's configuration, so also before the node is a member.

use std::{collections::BTreeMap, io, path::PathBuf, sync::Arc};

use forebay_vfs::remote::RemoteSource;
use parking_lot::Mutex;

use crate::{
    backup::{
        destination::{self, HIDDEN},
        folder::{Folder, found, io_error},
        format::Header,
        generations::{Generation, Generations},
    },
    config::{Config, ExportConfig, SourceConfig},
    source::network::RemoteSources,
};

/// The exports that are searched. Each costs a new node a few round trips.
const EXPORTS_MAX: usize = 8;

#[derive(Clone, Debug)]
enum Place {
    Directory(PathBuf),
    Export(Box<ExportConfig>, String),
}

/// How a cluster is recognised.
#[derive(Clone, Copy, Debug)]
pub(super) enum Wanted<'a> {
    Name(&'a str),
    Id(&'a str),
}

/// A cluster's newest backup and newest generation, in the first place that has backups of it.
#[derive(Clone, Debug)]
pub(super) struct Survey {
    pub(super) place: String,
    pub(super) folder: Folder,
    pub(super) backup: Header,
    pub(super) generation: Generation,
}

impl Survey {
    /// Whether the cluster has ended with this backup, and no node has continued it.
    pub(super) fn is_final(&self) -> bool {
        self.generation.final_backup == Some(destination::name(&self.backup))
    }
}

#[derive(Debug)]
pub(super) struct Places {
    /// By their names, which are URLs or paths.
    all: Vec<(String, Place)>,
    network: Mutex<Arc<RemoteSources>>,
    open: Mutex<BTreeMap<String, Arc<dyn RemoteSource>>>,
}

impl Places {
    pub(super) fn new(config: &Config, network: Arc<RemoteSources>) -> Self {
        let has_backups = |export: &&ExportConfig| {
            config.backup.to_sources && export.options.backup && !export.options.read_only && !export.is_rule()
        };
        let exports = config.exports.iter().filter(has_backups).take(EXPORTS_MAX).map(|export| {
            let place = match &export.source {
                SourceConfig::Local(path) => Place::Directory(path.join(HIDDEN)),
                SourceConfig::Nfs4(server) | SourceConfig::Nfs3(server) => {
                    Place::Export(Box::new(export.clone()), server.path.clone())
                }
            };
            (export.url.clone(), place)
        });
        let directory =
            config.backup.to.iter().map(|path| (path.display().to_string(), Place::Directory(path.clone())));
        Self { all: exports.chain(directory).collect(), network: Mutex::new(network), open: Mutex::default() }
    }

    pub(super) fn names(&self) -> Vec<String> {
        self.all.iter().map(|(name, _)| name.clone()).collect()
    }

    /// The URL of the export that is searched first, or `None` if that is a directory. It is empty without any place.
    pub(super) fn first_export(&self) -> Option<String> {
        match self.all.first() {
            Some((_, Place::Directory(_))) => None,
            first => Some(first.map(|(url, _)| url.clone()).unwrap_or_default()),
        }
    }

    /// From now on, shares the connections of the running node.
    pub(super) fn use_network(&self, network: Arc<RemoteSources>) {
        *self.network.lock() = network;
    }

    /// Ends the use of the connections, until a place is opened again.
    pub(super) async fn close(&self) {
        let open = std::mem::take(&mut *self.open.lock());
        futures_util::future::join_all(open.values().map(|source| source.close())).await;
    }

    pub(super) async fn open(&self, name: &str, creates: bool) -> io::Result<Folder> {
        match self.all.iter().find(|(other, _)| other == name) {
            Some((_, Place::Directory(path))) => Folder::local(path.clone(), creates).await,
            _ => self.root(name).await?.child(HIDDEN, creates).await,
        }
    }

    /// An export's root. Only `Unsupported` means that it has no backups: a source may hide or refuse the export only
    /// for this node.
    async fn root(&self, name: &str) -> io::Result<Folder> {
        let unsupported = |why: &str| io::Error::new(io::ErrorKind::Unsupported, why);
        let Some((_, Place::Export(export, path))) = self.all.iter().find(|(other, _)| other == name) else {
            return Err(unsupported("it is no longer among this node's destinations for backups"));
        };
        let (known, network) = (self.open.lock().get(name).cloned(), self.network.lock().clone());
        let source = match known {
            Some(source) => source,
            None => network.uncached(export, path).await.ok_or_else(|| unsupported("TLS cannot be set up"))?,
        };
        self.open.lock().insert(name.to_owned(), source.clone());
        let unusable = |error| io::Error::other(format!("{error}; repair the export, or set backup=off on it"));
        if source.locate().await.map_err(io_error).map_err(unusable)?.is_some() {
            return Err(unsupported("its path has a referral"));
        }
        Folder::root_of(source).await.map_err(unusable)
    }

    /// `None`: no place has a backup of the cluster.
    ///
    /// # Errors
    /// A place that may have one cannot be read.
    pub(super) async fn survey(&self, wanted: Wanted<'_>) -> io::Result<Option<Survey>> {
        use io::ErrorKind::{NotADirectory, PermissionDenied, Unsupported};
        for (place, _) in &self.all {
            match found(self.survey_place(place, wanted).await).map(Option::flatten) {
                Ok(None) => {}
                // No node can have written a backup there.
                Err(error) if matches!(error.kind(), PermissionDenied | NotADirectory | Unsupported) => {}
                result => return result.map_err(|error| io::Error::new(error.kind(), format!("{place}: {error}"))),
            }
        }
        Ok(None)
    }

    async fn survey_place(&self, place: &str, wanted: Wanted<'_>) -> io::Result<Option<Survey>> {
        let folder = self.open(place, false).await?;
        for backup in destination::list(&folder).await? {
            let is_wanted = match wanted {
                Wanted::Id(cluster) => backup.cluster == cluster,
                Wanted::Name(name) => {
                    let header = destination::read_header(&folder, &destination::name(&backup)).await?;
                    header.is_some_and(|header| header.name == name)
                }
            };
            if is_wanted {
                let generation = Generations { backups: &folder, cluster: &backup.cluster }.newest().await?;
                return Ok(Some(Survey { place: place.to_owned(), folder, backup, generation }));
            }
        }
        Ok(None)
    }
}
