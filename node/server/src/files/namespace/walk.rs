//! Moves through the namespace by name: down from the root, across mount points and referrals, and up again.
use std::sync::{Arc, Weak, atomic::Ordering};

use async_trait::async_trait;
use forebay_proto::nfs4::Status;
use forebay_vfs::{SourceError, referral::Referral, volume::Use};

use super::{Namespace, Node};
use crate::files::{
    Caller, Export, ExportObject, mount_points,
    tree::{Child, PseudoDirectory, directory_id, fold_case},
};

/// Serves the targets of referrals as nested exports.
#[async_trait]
pub trait ReferralFollower: Send + Sync + std::fmt::Debug {
    /// Returns once the namespace has an export for a referral that was met in `export`.
    async fn follow(&self, export: &Export, referral: &Referral) -> Result<(), Status>;
}

/// Whose permissions a lookup needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Authority {
    Caller,
    /// The caller's, for its LOOKUP, which may be an open.
    Client,
    /// Nobody's, as with the lookups of a mount daemon.
    MountDaemon,
}

impl Namespace {
    /// Makes lookups follow referrals. Without this they fail with an I/O error.
    pub fn follow_referrals(&self, follower: Weak<dyn ReferralFollower>) {
        let _ = self.referrals.set(follower);
    }

    /// The target of PUTROOTFH.
    pub(crate) async fn root_for_nfs4(&self, caller: &Caller) -> Result<Node, Status> {
        let mut node = self.root(caller).await?;
        for name in self.nfs4_root.get().map_or("", String::as_str).split('/').filter(|name| !name.is_empty()) {
            let found = Box::pin(self.lookup_with(Authority::MountDaemon, &node, name.as_bytes(), caller)).await;
            node = found.map_err(|status| if status == Status::NoEnt { Status::Access } else { status })?;
        }
        Ok(node)
    }

    /// Fails with NOENT if NFSv4 clients see a directory as their root.
    pub(crate) async fn check_below_nfs4_root(&self, node: &Node, caller: &Caller) -> Result<(), Status> {
        match self.nfs4_root.get() {
            Some(_) if self.handle(&self.root_for_nfs4(caller).await?)? == self.handle(node)? => Err(Status::NoEnt),
            _ => Ok(()),
        }
    }

    /// The root of the namespace. If an export is at the root, callers that may not use it get ACCESS.
    pub async fn root(&self, caller: &Caller) -> Result<Node, Status> {
        let tree = self.tree();
        match tree.root_export() {
            Some(export) => self.enter(export, caller, Status::Access).await,
            None => Ok(Node::Pseudo(tree.root().clone())),
        }
    }

    /// The root of an export. If the caller cannot use it, the result is the pseudo directory that leads to the exports
    /// inside it, or else an error: `denied` if the export does not admit the caller.
    pub(crate) async fn enter(&self, export: &Arc<Export>, caller: &Caller, denied: Status) -> Result<Node, Status> {
        export.identify(caller.address).await?;
        let root = if export.allows(caller) { self.root_to_mount(export, caller).await } else { Err(denied) };
        self.or_overlay(root, export, caller)
    }

    /// As [`Namespace::enter`], for an entry of a listing, which does not resolve the export's path again.
    pub(crate) async fn enter_listed(&self, export: &Arc<Export>, caller: &Caller) -> Result<Node, Status> {
        let root = if export.allows(caller) { self.export_root(export, caller).await } else { Err(Status::NoEnt) };
        self.or_overlay(root, export, caller)
    }

    fn or_overlay(&self, root: Result<Node, Status>, export: &Arc<Export>, caller: &Caller) -> Result<Node, Status> {
        if !export.allows(caller) && self.tree().overlay_of(export).is_none() {
            export.log_refusal(caller);
        }
        match root {
            Err(status) if status != Status::Delay => {
                self.tree().overlay_of(export).cloned().map(Node::Pseudo).ok_or(status)
            }
            root => root,
        }
    }

    /// Whether a name in a directory of `export` may be a nested export, or lead to one.
    fn may_cross(&self, export: &Export, name: &[u8]) -> bool {
        self.has_nested_exports.load(Ordering::Relaxed)
            && self.tree.read().nesting(export).is_some_and(|nesting| nesting.names.contains(&fold_case(name)))
    }

    /// The pseudo directory whose exports are mounted in `dir`, if there is one.
    pub(crate) async fn overlay(
        &self,
        dir: &ExportObject,
        caller: &Caller,
    ) -> Result<Option<Arc<PseudoDirectory>>, Status> {
        if !self.has_nested_exports.load(Ordering::Relaxed) {
            return Ok(None);
        }
        Box::pin(self.mount_points.overlay(&self.tree(), dir, caller)).await
    }

    /// The nested export that `name` in `dir` is, or the pseudo directory that leads to one.
    async fn crossing(&self, dir: &ExportObject, name: &[u8], caller: &Caller) -> Result<Option<Child>, Status> {
        let overlay = if self.may_cross(&dir.export, name) { self.overlay(dir, caller).await? } else { None };
        let Some(overlay) = overlay else { return Ok(None) };
        if let Some(child) = overlay.child(name) {
            return Ok(Some(child.clone()));
        }
        // At a case-insensitive source, another spelling names the same directory.
        let resolve = async |name: &[u8]| match Box::pin(dir.lookup(caller, name)).await {
            Err(SourceError::Unavailable) => Err(Status::Delay),
            found => Ok(found.map(|object| object.id())),
        };
        let folded = fold_case(name);
        for entry in overlay.children.iter().filter(|entry| fold_case(&entry.name) == folded) {
            match (resolve(name).await?, resolve(&entry.name).await?) {
                (Ok(one), Ok(other)) if one == other => return Ok(Some(entry.child.clone())),
                (Err(SourceError::MOVED), Err(SourceError::MOVED)) => return Ok(Some(entry.child.clone())),
                _ => {}
            }
        }
        Ok(None)
    }

    /// Refuses to rename or remove a nested export or a directory that leads to one. Under another name, its files would
    /// be served with the options of the enclosing export.
    pub(crate) async fn protect_mount_point(
        &self,
        dir: &ExportObject,
        name: &[u8],
        caller: &Caller,
    ) -> Result<(), Status> {
        match self.may_cross(&dir.export, name) && Box::pin(self.crossing(dir, name, caller)).await?.is_some() {
            true => Err(Status::Access),
            false => Ok(()),
        }
    }

    /// Like [`Namespace::lookup`], but returns `None` if it would have to wait.
    pub fn lookup_now(&self, node: &Node, name: &[u8], caller: &Caller) -> Option<Result<Node, Status>> {
        let Node::File(node) = node else { return None };
        if self.may_cross(&node.export, name) {
            return None;
        }
        let file = match node.lookup_now(&node.credentials(caller), name, Use::Ask.now())?.map(|found| found.object) {
            Ok(file) if !node.export.may_enter_now(file.fsid(), caller) => return None,
            Ok(file) => file,
            Err(SourceError::MOVED) => return None,
            Err(error) => return Some(Err(error.into())),
        };
        Some(Ok(Node::File(self.cached_node(&node.export, file)?)))
    }

    /// Looks up a name in a directory.
    pub async fn lookup(&self, node: &Node, name: &[u8], caller: &Caller) -> Result<Node, Status> {
        self.lookup_with(Authority::Caller, node, name, caller).await
    }

    pub(crate) async fn lookup_with(
        &self,
        authority: Authority,
        node: &Node,
        name: &[u8],
        caller: &Caller,
    ) -> Result<Node, Status> {
        let dir = match node {
            Node::File(dir) => dir,
            Node::Pseudo(directory) => {
                return match directory.child(name).ok_or(Status::NoEnt)? {
                    Child::Directory(id) => self.tree().directory(*id).cloned().map(Node::Pseudo).ok_or(Status::NoEnt),
                    Child::Export(export) => self.enter(export, caller, Status::NoEnt).await,
                };
            }
        };
        let mut has_followed = false;
        loop {
            let child = match self.may_cross(&dir.export, name) {
                true => Box::pin(self.crossing(dir, name, caller)).await?,
                false => None,
            };
            if let Some(child) = child.as_ref().filter(|child| self.tree().is_mount_point(child)) {
                if authority != Authority::MountDaemon && !dir.access_for(caller, Use::Attributes.now()).await?.execute
                {
                    return Err(Status::Access);
                }
                return match child {
                    Child::Export(nested) => Box::pin(self.enter(nested, caller, Status::Access)).await,
                    // The export is withheld, but those inside it are not.
                    Child::Directory(id) => {
                        let directory = self.tree().directory(*id).filter(|it| !it.children.is_empty()).cloned();
                        directory.map(Node::Pseudo).ok_or(Status::Access)
                    }
                };
            }
            let found = match authority {
                Authority::Caller => dir.lookup(caller, name).await,
                Authority::Client => dir.lookup_for(caller, name, Use::Ask.now()).await.map(|found| found.object),
                Authority::MountDaemon => Box::pin(dir.lookup_unsquashed(name)).await,
            };
            match (found, child) {
                (Ok(file), _) => return self.entered(&dir.export, file, caller).await,
                (Err(SourceError::Errno(libc::ENOENT)), Some(Child::Directory(id))) => return self.pseudo(id),
                (Err(SourceError::MOVED), _) if !has_followed => Box::pin(self.follow(dir, name, caller)).await?,
                (Err(error), _) => return Err(error.into()),
            }
            has_followed = true;
        }
    }

    /// The object at an absolute path, for an operator: neither client networks nor permissions apply.
    pub async fn file_at(&self, path: &str) -> Result<ExportObject, Status> {
        let tree = self.tree();
        let (export, rest) = tree.export_at(path).filter(|_| path.starts_with('/')).ok_or(Status::NoEnt)?;
        let names = rest.split('/').filter(|name| !matches!(*name, "" | "."));
        let names: Vec<_> = names.map(|name| bytes::Bytes::copy_from_slice(name.as_bytes())).collect();
        if names.iter().any(|name| name == "..") {
            return Err(Status::BadName);
        }
        self.node(export, mount_points::resolve(export, &names).await?).await
    }

    async fn follow(&self, dir: &ExportObject, name: &[u8], caller: &Caller) -> Result<(), Status> {
        let follower = self.referrals.get().and_then(Weak::upgrade).ok_or(SourceError::MOVED)?;
        let referral = dir.volume().referral(&dir.credentials(caller), &dir.file, name).await?;
        follower.follow(&dir.export, &referral).await
    }

    /// Returns the parent directory, or NOENT at the root.
    pub async fn parent(&self, node: &Node, caller: &Caller) -> Result<Node, Status> {
        let id = match node {
            Node::Pseudo(directory) => directory.parent,
            Node::File(node) => match node.parent(caller).await? {
                Some(file) => return self.entered(&node.export, file, caller).await,
                None => {
                    let tree = self.tree();
                    tree.parent_of(tree.export(node.export.id()).ok_or(Status::Stale)?).map(|parent| parent.id)
                }
            },
        };
        self.directory_at(id.ok_or(Status::NoEnt)?, caller).await
    }

    /// What the caller sees at the path of a pseudo directory: a directory of the enclosing export, if there is one.
    async fn directory_at(&self, id: u64, caller: &Caller) -> Result<Node, Status> {
        let tree = self.tree();
        if let Some((export, _)) = tree.enclosing(id) {
            export.identify(caller.address).await?;
        }
        if let Some((export, path)) = tree.enclosing(id).filter(|(export, _)| export.allows(caller)) {
            match mount_points::resolve(export, path).await {
                Ok(file) => return self.node(export.for_client(caller.address), file).await.map(Node::File),
                Err(SourceError::Unavailable) => return Err(Status::Delay),
                Err(_) => {}
            }
        }
        self.pseudo(id)
    }

    /// The id of the pseudo directory that an export's root is mounted on.
    pub fn mounted_on(&self, export: &Export) -> u64 {
        directory_id(&export.name)
    }
}
