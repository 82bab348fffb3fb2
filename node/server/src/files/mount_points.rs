//! Finds the directories in which nested exports are mounted.
//!
//! The tree knows those directories by path, and clients name them by filehandle. This module resolves the paths in the
//! enclosing export, and caches the result briefly.
use std::{
    sync::{Arc, Weak},
    time::{Duration, Instant},
};

use ahash::HashMap;
use bytes::Bytes;
use forebay_proto::nfs4::Status;
use forebay_vfs::{
    Credentials, ObjectId, SourceError,
    volume::{Object, Use},
};
use futures_util::future::join_all;
use parking_lot::Mutex;

use super::{
    Caller, Export, ExportId, ExportObject,
    object::lookup_unsquashed,
    tree::{PseudoDirectory, Tree, directory_id},
};

/// How long resolved paths are used. Resolving them again needs no call while the export's cache is valid.
const TTL: Duration = Duration::from_secs(1);

#[derive(Clone, Debug)]
struct Resolved {
    tree: Weak<Tree>,
    at: Instant,
    overlays: Arc<Overlays>,
}

#[derive(Debug, Default)]
struct Overlays {
    /// The ID of the pseudo directory that overlays each directory.
    by_object: HashMap<ObjectId, u64>,
    /// Pseudo directories whose paths may exist, but that the node could not resolve on its own authority.
    unresolved: Vec<(u64, Vec<Bytes>)>,
}

impl Overlays {
    async fn find(&self, dir: &ExportObject, caller: &Caller) -> Result<Option<u64>, Status> {
        if let Some(id) = self.by_object.get(&dir.file.id()) {
            return Ok(Some(*id));
        }
        // A caller who has reached `dir` by one of these paths can also resolve it.
        let user = dir.credentials(caller);
        let found = join_all(self.unresolved.iter().map(|(_, path)| resolve_as(&dir.export, &user, path))).await;
        for ((id, _), object) in self.unresolved.iter().zip(found) {
            match object {
                Ok(object) if object.id() == dir.file.id() => return Ok(Some(*id)),
                Err(SourceError::Unavailable) => return Err(Status::Delay),
                _ => {}
            }
        }
        Ok(None)
    }
}

#[derive(Debug, Default)]
pub(super) struct MountPoints(Mutex<HashMap<ExportId, Resolved>>);

impl MountPoints {
    /// The pseudo directory with the same path as `dir`. Its entries are the nested exports and the ways to them.
    pub(super) async fn overlay(
        &self,
        tree: &Arc<Tree>,
        dir: &ExportObject,
        caller: &Caller,
    ) -> Result<Option<Arc<PseudoDirectory>>, Status> {
        let id = match tree.nesting(&dir.export) {
            None => None,
            Some(_) if dir.file.is_root() => Some(directory_id(&dir.export.name)),
            Some(_) => self.resolved(tree, &dir.export).await?.find(dir, caller).await?,
        };
        Ok(id.and_then(|id| tree.directory(id)).cloned())
    }

    pub(super) fn clear(&self) {
        self.0.lock().clear();
    }

    async fn resolved(&self, tree: &Arc<Tree>, export: &Export) -> Result<Arc<Overlays>, Status> {
        let cached =
            self.0.lock().get(&export.id()).filter(|it| std::ptr::eq(it.tree.as_ptr(), Arc::as_ptr(tree))).cloned();
        if let Some(cached) = cached.as_ref().filter(|cached| cached.at.elapsed() < TTL) {
            return Ok(cached.overlays.clone());
        }
        let directories = tree.nesting(export).map(|nesting| &nesting.directories[..]).unwrap_or_default();
        let found = join_all(directories.iter().map(|(_, path)| resolve(export, path))).await;
        let overlays = match (found.iter().any(|it| matches!(it, Err(SourceError::Unavailable))), cached) {
            (true, Some(cached)) => cached.overlays,
            (true, None) => return Err(Status::Delay),
            (false, _) => {
                let mut overlays = Overlays::default();
                for (object, (id, path)) in found.into_iter().zip(directories) {
                    match object {
                        Ok(object) => {
                            overlays.by_object.insert(object.id(), *id);
                        }
                        Err(SourceError::Errno(libc::ENOENT | libc::ENOTDIR)) => {}
                        Err(_) => overlays.unresolved.push((*id, path.to_vec())),
                    }
                }
                Arc::new(overlays)
            }
        };
        let resolved = Resolved { tree: Arc::downgrade(tree), at: Instant::now(), overlays: overlays.clone() };
        self.0.lock().insert(export.id(), resolved);
        Ok(overlays)
    }
}

/// The object at a path below an export's root.
pub(super) async fn resolve(export: &Export, path: &[Bytes]) -> Result<Arc<dyn Object>, SourceError> {
    let mut object = match export.volume.root_now() {
        Some(root) => root,
        None => export.volume.root(&Credentials::root()).await?,
    };
    for name in path {
        object = lookup_unsquashed(&*export.volume, &object, name).await?;
    }
    Ok(object)
}

async fn resolve_as(export: &Export, user: &Credentials, path: &[Bytes]) -> Result<Arc<dyn Object>, SourceError> {
    let mut object = export.volume.root(user).await?;
    for name in path {
        object = export.volume.lookup(user, &object, name, Use::Attributes.now()).await?.object;
    }
    Ok(object)
}
