//! Opens the places of backups with nothing but their addresses, so also before the node is a member.

use std::{collections::BTreeMap, io, path::PathBuf, sync::Arc};

use forebay_meta::state::BackupPlace;
use forebay_vfs::remote::RemoteSource;
use parking_lot::Mutex;

use super::{HIDDEN, folder::Folder};
use crate::environment::Environment;

/// The kind of error if a file server answers that a place's path does not exist.
pub(crate) const MISSING_PATH: io::ErrorKind = io::ErrorKind::InvalidFilename;

/// Such a directory may be this machine's own, or the mount point of a file system that is not mounted yet.
pub(crate) fn is_local(place: &BackupPlace) -> bool {
    !place.address.contains("://")
}

#[derive(Debug)]
pub(crate) struct Opener {
    pub(crate) environment: Arc<dyn Environment>,
    /// The local directories whose addresses are not their paths.
    directories: BTreeMap<String, PathBuf>,
    open: Mutex<BTreeMap<String, Arc<dyn RemoteSource>>>,
}

impl Opener {
    pub(crate) fn new(environment: Arc<dyn Environment>, directories: BTreeMap<String, PathBuf>) -> Self {
        Self { environment, directories, open: Mutex::default() }
    }

    /// An opener for the same places, whose connections are closed separately.
    pub(crate) fn fork(&self) -> Self {
        Self::new(self.environment.clone(), self.directories.clone())
    }

    /// Ends the use of the connections, until a place is opened again.
    pub(crate) async fn close(&self) {
        let open = std::mem::take(&mut *self.open.lock());
        futures_util::future::join_all(open.values().map(|source| source.close())).await;
    }

    /// `NotFound`: the place can be reached, and has no directory for backups.
    pub(crate) async fn open(&self, place: &BackupPlace, creates: bool) -> io::Result<Folder> {
        let local = || is_local(place).then(|| PathBuf::from(&place.address));
        if let Some(path) = self.directories.get(&place.address).cloned().or_else(local) {
            return Folder::local(path, creates).await;
        }
        // An export that this node cannot open may still have backups, so no such error keeps its kind.
        let unusable = |error: io::Error| {
            let kind = if error.kind() == io::ErrorKind::NotFound { MISSING_PATH } else { io::ErrorKind::Other };
            io::Error::new(kind, error.to_string())
        };
        self.root(place).await.map_err(unusable)?.child(HIDDEN, creates).await
    }

    async fn root(&self, BackupPlace { address, options }: &BackupPlace) -> io::Result<Folder> {
        let known = self.open.lock().get(address).cloned();
        let source = match known {
            Some(source) => source,
            None => self.environment.connect_with(address, options).await?,
        };
        self.open.lock().insert(address.clone(), source.clone());
        Folder::root_of(source).await
    }
}
