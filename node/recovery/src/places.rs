//! Finds a cluster's backups with nothing but the node's configuration, so also before the node is a member.

use std::{collections::BTreeMap, io, path::PathBuf, sync::Arc};

use forebay_vfs::remote::RemoteSource;
use parking_lot::Mutex;

use crate::{
    Environment,
    backup::{
        HIDDEN, destination,
        folder::{Folder, found},
        format::Header,
        generations::{Generation, Generations},
    },
};

/// Where a cluster's backups may be.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Place {
    /// A URL or a path. Claims record it.
    pub name: String,
    /// `None` for the hidden directory of a remote export.
    pub directory: Option<PathBuf>,
}

impl Place {
    pub fn export(url: String) -> Self {
        Self { name: url, directory: None }
    }

    pub fn directory(name: String, path: PathBuf) -> Self {
        Self { name, directory: Some(path) }
    }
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
    pub(super) all: Vec<Place>,
    pub(super) environment: Arc<dyn Environment>,
    open: Mutex<BTreeMap<String, Arc<dyn RemoteSource>>>,
}

impl Places {
    pub(super) fn new(all: Vec<Place>, environment: Arc<dyn Environment>) -> Self {
        Self { all, environment, open: Mutex::default() }
    }

    /// Ends the use of the connections, until a place is opened again.
    pub(super) async fn close(&self) {
        let open = std::mem::take(&mut *self.open.lock());
        futures_util::future::join_all(open.values().map(|source| source.close())).await;
    }

    pub(super) async fn open(&self, name: &str, creates: bool) -> io::Result<Folder> {
        if let Some(path) = self.all.iter().find(|place| place.name == name).and_then(|place| place.directory.clone()) {
            return Folder::local(path, creates).await;
        }
        // An export that this node cannot open may still have backups, so no such error keeps its kind.
        let unusable = |error| io::Error::other(format!("{error}; repair the export, or set backup=off on it"));
        self.root(name).await.map_err(unusable)?.child(HIDDEN, creates).await
    }

    async fn root(&self, url: &str) -> io::Result<Folder> {
        let known = self.open.lock().get(url).cloned();
        let source = match known {
            Some(source) => source,
            None => self.environment.connect(url).await?,
        };
        self.open.lock().insert(url.to_owned(), source.clone());
        Folder::root_of(source).await
    }

    /// `None`: no place has a backup of the cluster.
    ///
    /// # Errors
    /// A place that may have one cannot be read.
    pub(super) async fn survey(&self, wanted: Wanted<'_>) -> io::Result<Option<Survey>> {
        use io::ErrorKind::{NotADirectory, PermissionDenied, Unsupported};
        for Place { name: place, .. } in &self.all {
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
