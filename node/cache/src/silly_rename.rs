//! Silly renames, which keep an open file usable after its removal at a source that has no opens.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use forebay_vfs::{
    Credentials, FileAttributes, FileKind, SourceError,
    acl::Acl,
    remote::{DirectoryChange, OpenPin},
    volume::Use,
};

use crate::{CachedFile, CachedSource, SILLY_RENAME_PREFIX, context::Fact, facts::Value, for_client, unlinking::Named};

/// How often the removal of a silly-rename name is retried, which takes about an hour in all.
const SILLY_REMOVE_RETRIES: u32 = 120;
/// The size of the pages in which a directory is searched for visible names.
const PAGE_BYTES: u32 = 32 << 10;

/// The hidden name of a file that was removed while open, which keeps the file usable.
#[derive(Debug)]
pub struct SillyRename {
    source: Arc<CachedSource>,
    dir: Arc<CachedFile>,
    name: Bytes,
    user: Credentials,
}

impl OpenPin for SillyRename {
    fn holds(&self) -> bool {
        true
    }
}

/// Removes the name in the background. If the node stops first, a `.nfs.forebay-…` file remains, as after the crash of
/// a Linux client.
impl Drop for SillyRename {
    fn drop(&mut self) {
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        let (source, dir) = (self.source.clone(), self.dir.clone());
        let (name, user) = (self.name.clone(), self.user.clone());
        runtime.spawn(async move {
            let mut removed = source.remove(&user, &dir, &name, false).await;
            for attempt in 0..SILLY_REMOVE_RETRIES {
                if !matches!(removed, Err(SourceError::Unavailable)) {
                    break;
                }
                tokio::time::sleep(Duration::from_secs(1 << attempt.min(5))).await;
                removed = source.remove(&user, &dir, &name, false).await;
            }
            // The name is gone if its directory was removed.
            if let Err(error) = removed
                && !matches!(error, SourceError::Stale | crate::NO_ENTRY)
            {
                let name = String::from_utf8_lossy(&name).into_owned();
                tracing::warn!(%error, name, "cannot remove a silly-renamed file at the source");
            }
        });
    }
}

impl CachedSource {
    /// Silly-renames a file.
    pub(crate) async fn silly_rename(
        self: &Arc<Self>,
        user: &Credentials,
        from: &Named<'_>,
    ) -> Result<(DirectoryChange, Option<SillyRename>), SourceError> {
        let (dir, silly_name) = (from.dir, self.silly_name());
        if let Some(root) = self.silly_rename_dir(user, dir, from.object.as_deref()).await
            && let Ok((change, _, _)) = self.rename(user, from, &self.named(&root, &silly_name), false).await
        {
            return Ok((change, Some(self.silly_guard(&root, silly_name, user))));
        }
        let (change, _, _) = self.rename(user, from, &self.named(dir, &silly_name), false).await?;
        Ok((change, Some(self.silly_guard(dir, silly_name, user))))
    }

    /// The export's root, if a silly-renamed file may move there, where it does not block the removal of its directory.
    /// That requires that every user can find the file in `dir` too, and that the user may remove the file
    /// from the root later.
    pub(crate) async fn silly_rename_dir(
        &self,
        user: &Credentials,
        dir: &Arc<CachedFile>,
        file: Option<&CachedFile>,
    ) -> Option<Arc<CachedFile>> {
        const DEPTH_MAX: usize = 64;
        const STICKY: u32 = 0o1000;
        let root = self.attributes.known_root().filter(|root| !Arc::ptr_eq(root, dir) && root.fsid() == dir.fsid())?;
        let FileAttributes { mode, uid: owner, .. } = root.state().attributes;
        let owns = |uid| user.uid == 0 || user.uid == uid;
        if mode & STICKY != 0 && !owns(owner) && !owns(file?.state().attributes.uid) {
            return None;
        }
        let mut ancestor = dir.clone();
        for _ in 0..DEPTH_MAX {
            let is_open = |acl| match acl {
                Ok(Value::Acl(Acl::Posix(acls))) => acls.access.users.is_empty() && acls.access.groups.is_empty(),
                acl => acl == Err(SourceError::UNSUPPORTED),
            };
            let mode = ancestor.state().attributes.mode;
            if mode & 0o555 != 0o555 || !is_open(self.fact(user, &ancestor, Fact::Acl, Use::Attributes.now()).await) {
                return None;
            }
            match self.parent(user, &ancestor).await.ok()? {
                Some(parent) if !Arc::ptr_eq(&parent, &root) => ancestor = parent,
                _ => return Some(root),
            }
        }
        None
    }

    pub(crate) fn silly_name(&self) -> Bytes {
        [SILLY_RENAME_PREFIX, uuid::Uuid::new_v4().simple().to_string().as_bytes()].concat().into()
    }

    pub(crate) fn silly_guard(self: &Arc<Self>, dir: &Arc<CachedFile>, name: Bytes, user: &Credentials) -> SillyRename {
        SillyRename { source: self.clone(), dir: dir.clone(), name, user: user.clone() }
    }

    /// Empties the directory `name` if it has only silly-renamed files, which no client can see or remove. Returns
    /// whether it did. Clients that have them open lose them, as they would on a direct mount.
    pub(crate) async fn remove_hidden(
        self: &Arc<Self>,
        user: &Credentials,
        parent: &Arc<CachedFile>,
        name: &[u8],
    ) -> Result<bool, SourceError> {
        let dir = self.lookup(user, parent, name).await?;
        if dir.kind() != FileKind::Directory
            || self.directories.page_now(user, &dir, 0).is_some_and(|(page, _)| !page.is_empty())
        {
            return Ok(false);
        }
        let mut has_removed = false;
        loop {
            let page = self.context.ownership.list_at_source(&for_client(user), &dir.id(), (0, 0), PAGE_BYTES).await?;
            if page.entries.is_empty() || !page.entries.iter().all(|entry| entry.name.starts_with(SILLY_RENAME_PREFIX))
            {
                return Ok(has_removed);
            }
            for entry in &page.entries {
                self.remove(user, &dir, &entry.name, false).await?;
            }
            has_removed = true;
        }
    }
}
