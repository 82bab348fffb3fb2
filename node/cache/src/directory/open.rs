//! OPEN for reading by name, which needs a fresh directory and a fresh file.

use std::{sync::Arc, time::Instant};

use bytes::Bytes;
use forebay_vfs::{Credentials, SourceError};

use super::{
    CachedName, DirectoryCache,
    lookup::{Opened, must_be_directory},
};
use crate::{
    NO_ENTRY,
    attributes::Asked,
    context::Miss,
    file::{CachedFile, FileState},
};

/// The bytes to request of a file that is not cached. Most files are small, and the source sends no more than exists.
pub(super) const UNKNOWN_SIZE: u32 = 32 << 10;

impl DirectoryCache {
    /// One round trip fetches the attributes of the directory and the file, the user's access mask and the data of a
    /// small file.
    pub(crate) async fn open_by_name(
        self: &Arc<Self>,
        user: &Credentials,
        dir: &Arc<CachedFile>,
        name: &[u8],
    ) -> Opened {
        must_be_directory(dir)?;
        let began = Instant::now();
        if let Some(found) = self.open_cached(user, (dir, name), began) {
            return found;
        }
        let name = Bytes::copy_from_slice(name);
        if !self.shares_names(dir) {
            return self.open_uncached(user, (dir, &name), began).await;
        }
        let miss = Miss::OpenByName(name.clone(), self.need());
        self.context.share((miss, dir.key(), user), || self.open_after_other_users(user, (dir, &name))).await
    }

    /// Waits once for another user's open of the name, which brings the data. This user then lacks only permissions.
    async fn open_after_other_users(
        self: &Arc<Self>,
        user: &Credentials,
        (dir, name): (&Arc<CachedFile>, &Bytes),
    ) -> Opened {
        let began = Instant::now();
        if let Some(found) = self.open_cached(user, (dir, name), began) {
            return found;
        }
        let key = (dir.key(), name.clone());
        let (flight, mut leader) = self.opening.join(key.clone());
        if leader.is_none() {
            let _ = flight.await;
            if let Some(found) = self.open_cached(user, (dir, name), began) {
                return found;
            }
            leader = self.opening.join(key).1;
        }
        let found = self.open_uncached(user, (dir, name), began).await;
        drop(leader);
        found
    }

    /// The result of an OPEN that `began` then, if it needs no request.
    fn open_cached(&self, user: &Credentials, (dir, name): (&CachedFile, &[u8]), began: Instant) -> Option<Opened> {
        if let Some(found) = self.open_now(user, dir, name, began) {
            return Some(Ok(found));
        }
        let is_missing = matches!(self.dentry(user, dir, name), CachedName::Negative)
            && self.searchable_change(user, dir, began).is_some()
            && matches!(self.servable_name(user, dir, name, began), Some(Err(NO_ENTRY)));
        is_missing.then_some(Err(NO_ENTRY))
    }

    /// The result of [`DirectoryCache::open_by_name`], if the directory and the file are fresh enough.
    pub(crate) fn open_now(
        &self,
        user: &Credentials,
        dir: &CachedFile,
        name: &[u8],
        began: Instant,
    ) -> Option<(Arc<CachedFile>, u64)> {
        let change = self.searchable_change(user, dir, began)?;
        let CachedName::Positive(file) = self.cached_name(dir, name) else { return None };
        let ready = {
            let state = file.state();
            self.is_fresh_to_open(&file, &state, began)
                && self.attributes.cached_access(user, &file, &state, began).is_some()
        };
        ready.then(|| {
            self.context.counters.name_hits.increment(1);
            (file, change)
        })
    }

    fn is_fresh_to_open(&self, file: &CachedFile, state: &FileState, began: Instant) -> bool {
        self.attributes.verdict(file, state, self.data.open(file, state), began).is_hit()
    }

    async fn open_uncached(
        self: &Arc<Self>,
        user: &Credentials,
        (dir, name): (&Arc<CachedFile>, &Bytes),
        began: Instant,
    ) -> Opened {
        let cached = match self.dentry(user, dir, name) {
            CachedName::Positive(file) => Some(file),
            // All users and names share the revalidation of the directory.
            CachedName::Negative => Some(self.lookup(user, dir, name).await?),
            CachedName::Uncached => None,
        };
        // One request covers the directory and the file if this node owns both. If only the file's version is in doubt,
        // its revalidation is shared with other opens instead.
        // Other nodes may have the data, and can be searched for it only by filehandle.
        let has_peers = self.context.ownership.owners() > 1;
        let needs_search = |file: &CachedFile| has_peers && self.data.piggyback_len(file, &file.state()) > 0;
        let is_separate = |file: &&Arc<CachedFile>| {
            [dir, *file].iter().any(|it| !self.context.ownership.is_owner(it.cluster_key()))
                || !file.is_small() && self.searchable_change(user, dir, began).is_some()
                || needs_search(file)
        };
        let (lookup, refreshed) = match cached.as_ref().filter(is_separate) {
            None if has_peers => (self.lookup_for_open(user, dir, name, 0).await, None),
            None => {
                let read = cached.as_ref().map_or(UNKNOWN_SIZE, |file| self.data.piggyback_len(file, &file.state()));
                (self.lookup_for_open(user, dir, name, read).await, None)
            }
            // Query both file owners concurrently, and skip whatever is still valid.
            Some(file) => {
                let lookup = async {
                    match self.searchable_change(user, dir, began) {
                        Some(change) => Ok((file.clone(), change, true)),
                        None => self.lookup_for_open(user, dir, name, 0).await,
                    }
                };
                let (lookup, refreshed) = tokio::join!(lookup, self.data.revalidate_for_open(user, file, began));
                (lookup, Some((file, refreshed)))
            }
        };
        let (found, change, is_current) = lookup?;
        match refreshed {
            _ if !is_current => {}
            // The caller resolves the name of a vanished file again.
            Some((_, Err(SourceError::Stale))) if !found.state().has_names() => {}
            Some((file, refreshed)) if Arc::ptr_eq(file, &found) => refreshed?,
            // The directory's owner is authoritative only for the name, not for the file's attributes.
            _ if needs_search(&found) || !self.is_fresh_to_open(&found, &found.state(), began) => {
                match self.data.revalidate_for_open(user, &found, began).await {
                    Err(SourceError::Stale) => {}
                    refreshed => refreshed?,
                }
            }
            _ => {}
        }
        Ok((found, change))
    }

    /// Looks up a name. Returns the file, the directory's change attribute, and whether they are current. They are
    /// stale if the source was unreachable.
    async fn lookup_for_open(
        self: &Arc<Self>,
        user: &Credentials,
        dir: &Arc<CachedFile>,
        name: &Bytes,
        read: u32,
    ) -> Result<(Arc<CachedFile>, u64, bool), SourceError> {
        self.context.counters.name_misses.increment(1);
        match self.fetch(user, (dir, name), self.open_options(read), Asked::Owner).await {
            Err(SourceError::Unavailable) => {
                Ok((self.lookup_stale(user, dir, name)?, dir.state().attributes.change, false))
            }
            fetched => fetched?.0.map(|(file, change)| (file, change, true)),
        }
    }
}
