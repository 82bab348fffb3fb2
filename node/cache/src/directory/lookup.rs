//! LOOKUP and OPEN by name, from the dentry cache or from the source.

use std::{sync::Arc, time::Instant};

use bytes::Bytes;
use forebay_meta::state::FileKey;
use forebay_vfs::{
    Credentials, FileAttributes, FileKind, SourceError,
    remote::{AttributeSource, LookupOptions, LookupResult, LookupTarget, ObjectInfo},
};

use super::DirectoryCache;
use crate::{
    NO_ENTRY,
    data::StalePolicy,
    file::{CachedFile, CoarseTime, Freshness, RequestStamp, digest},
    for_client,
    policy::LookupCache,
};

const NO_ACCESS: SourceError = SourceError::Errno(libc::EACCES);
const NOT_DIRECTORY: SourceError = SourceError::Errno(libc::ENOTDIR);

pub(crate) enum CachedName {
    Positive(Arc<CachedFile>),
    Negative,
    Uncached,
}

impl DirectoryCache {
    /// Resolves a name from the cache; `None` if that needs a request.
    pub(crate) fn lookup_now(
        &self,
        user: &Credentials,
        dir: &CachedFile,
        name: &[u8],
    ) -> Option<Result<Arc<CachedFile>, SourceError>> {
        if dir.kind() != FileKind::Directory {
            return Some(Err(NOT_DIRECTORY));
        }
        if !self.attributes.access_now(user, dir)?.execute {
            return Some(Err(NO_ACCESS));
        }
        let result = match (self.resolve_name(user, dir, name), self.context.policy().lookupcache) {
            (CachedName::Positive(file), LookupCache::All | LookupCache::Positive) => Ok(file),
            (CachedName::Negative, LookupCache::All) => Err(NO_ENTRY),
            _ => return None,
        };
        self.context.counters.name_hits.increment(1);
        Some(result)
    }

    /// What a name resolves to in the dentry cache, without validation.
    pub(crate) fn cached_name(&self, dir: &CachedFile, name: &[u8]) -> CachedName {
        let cached = dir.state().name(name);
        match cached {
            None => CachedName::Uncached,
            Some(None) => CachedName::Negative,
            // If the object was evicted, deleted or unlinked, the name may now resolve to another one.
            Some(Some(key)) => match self.attributes.table.get(key).filter(|file| file.state().has_names()) {
                Some(file) => CachedName::Positive(file),
                None => CachedName::Uncached,
            },
        }
    }

    pub(crate) async fn lookup(
        self: &Arc<Self>,
        user: &Credentials,
        dir: &Arc<CachedFile>,
        name: &[u8],
    ) -> Result<Arc<CachedFile>, SourceError> {
        if dir.kind() != FileKind::Directory {
            return Err(NOT_DIRECTORY);
        }
        let is_cached = match self.resolve_name(user, dir, name) {
            CachedName::Positive(_) => self.context.policy().lookupcache != LookupCache::None,
            CachedName::Negative => self.context.policy().lookupcache == LookupCache::All,
            CachedName::Uncached => false,
        };
        if is_cached {
            // Revalidating the directory revalidates all of its dentries.
            match self.attributes.access(user, dir).await {
                // The user has no cached access mask, but an earlier lookup may prove search permission.
                Err(SourceError::Unavailable) => return self.lookup_stale(user, dir, name),
                result => result?,
            };
            if let Some(result) = self.lookup_now(user, dir, name) {
                return result;
            }
        }
        self.lookup_uncached(user, dir, name).await.0
    }

    /// Resolves a name with a request, which also revalidates the directory. Returns the directory's attributes too, if
    /// the reply has them.
    pub(crate) async fn lookup_uncached(
        &self,
        user: &Credentials,
        dir: &Arc<CachedFile>,
        name: &[u8],
    ) -> (Result<Arc<CachedFile>, SourceError>, Option<FileAttributes>) {
        self.context.counters.name_misses.increment(1);
        let stamp = self.attributes.stamp_request();
        let target = LookupTarget::Name(dir.id(), Bytes::copy_from_slice(name));
        let reply = self
            .context
            .remote
            .lookup_attributes(&for_client(user), &target, LookupOptions { access: true, ..LookupOptions::default() })
            .await;
        match reply {
            Ok(reply) => {
                (self.cache_lookup(user, dir, name, &reply, stamp).await.map(|(file, _)| file), reply.directory)
            }
            Err(SourceError::Unavailable) => (self.lookup_stale(user, dir, name), None),
            Err(error) => (Err(self.attributes.mark_if_stale(dir, error)), None),
        }
    }

    /// Resolves a name from a stale dentry while the source is unreachable, if the policy allows it.
    fn lookup_stale(&self, user: &Credentials, dir: &CachedFile, name: &[u8]) -> Result<Arc<CachedFile>, SourceError> {
        let may_search = {
            let state = dir.state();
            self.attributes.may_serve_stale(dir, &state) && state.may_search(digest(user), CoarseTime::NEVER)
        };
        match self.cached_name(dir, name) {
            CachedName::Positive(file) if may_search => {
                self.context.counters.stale.increment(1);
                Ok(file)
            }
            _ => Err(SourceError::Unavailable),
        }
    }

    /// Caches the result of a lookup. Returns the object and the directory's change attribute.
    pub(super) async fn cache_lookup(
        &self,
        user: &Credentials,
        dir: &Arc<CachedFile>,
        name: &[u8],
        reply: &LookupResult,
        stamp: RequestStamp,
    ) -> Result<(Arc<CachedFile>, Option<u64>), SourceError> {
        let current = reply
            .directory
            .as_ref()
            .and_then(|attributes| self.observe_directory(dir, attributes, stamp, &reply.directory_from));
        let change = reply.directory.as_ref().map(|attributes| attributes.change);
        match &reply.object {
            Ok(object) => {
                let file = self.data.admit_object(user, object, None, stamp).await;
                if let Some(version_id) = current {
                    self.set_name_if(dir, name, Some(file.key()), stamp, version_id);
                }
                if current.is_some() && object.access.is_some() {
                    // A successful lookup proves search permission.
                    self.record_search(user, dir);
                }
                Ok((file, change))
            }
            Err(NO_ENTRY) => {
                if let Some(version_id) = current {
                    self.set_name_if(dir, name, None, stamp, version_id);
                }
                Err(NO_ENTRY)
            }
            Err(error) => Err(*error),
        }
    }

    /// Processes a directory's attributes in a reply. Returns its version ID if they describe the cached version.
    fn observe_directory(
        &self,
        dir: &CachedFile,
        attributes: &FileAttributes,
        stamp: RequestStamp,
        origin: &AttributeSource,
    ) -> Option<u64> {
        let mut state = dir.state();
        self.attributes.observe(dir, &mut state, (attributes, stamp), origin).then_some(state.version_id())
    }

    /// Caches a dentry unless the directory has changed since the request. A negative dentry is cached only if the
    /// policy would serve it.
    fn set_name_if(&self, dir: &CachedFile, name: &[u8], key: Option<u128>, stamp: RequestStamp, version_id: u64) {
        let mut state = dir.state();
        if state.changing > 0 || state.epoch > stamp.epoch || state.version_id() != version_id {
            return;
        }
        if key.is_some() || self.context.policy().lookupcache == LookupCache::All {
            state.set_name(name, key);
        } else {
            state.remove_name(name);
        }
    }

    /// Records that a lookup has proved the user's search permission. It proves no other permission.
    fn record_search(&self, user: &Credentials, dir: &CachedFile) {
        let (user, now) = (digest(user), Instant::now());
        let cutoff = self.attributes.access_cutoff(dir, now);
        let mut state = dir.state();
        if state.access(user, cutoff).is_none() && !state.may_search(user, cutoff) {
            state.cold_mut().search_proven = Some((user, CoarseTime::at(now)));
        }
    }

    /// Resolves a name for an OPEN, and returns the file and the directory's change attribute. One round trip fetches
    /// the attributes of both, the user's access mask and the data of a small file.
    pub(crate) async fn open_by_name(
        self: &Arc<Self>,
        user: &Credentials,
        dir: &Arc<CachedFile>,
        name: &[u8],
        stale: StalePolicy,
    ) -> Result<(Arc<CachedFile>, u64), SourceError> {
        if dir.kind() != FileKind::Directory {
            return Err(NOT_DIRECTORY);
        }
        if let Some(found) = self.open_now(user, dir, name) {
            return Ok(found);
        }
        // An OPEN for writing always asks the source whether the name is missing.
        if stale == StalePolicy::Serve
            && self.context.policy().lookupcache == LookupCache::All
            && self.searchable_change(user, dir, Instant::now()).is_some()
            && matches!(self.resolve_name(user, dir, name), CachedName::Negative)
        {
            self.context.counters.name_hits.increment(1);
            return Err(NO_ENTRY);
        }
        // Concurrent opens of a name share one lookup. A follower then lacks at most its own permissions.
        let key = (dir.key(), Bytes::copy_from_slice(name));
        let (flight, mut leader) = self.opening.join(key.clone());
        if leader.is_none() {
            let _ = flight.await;
            if let Some(found) = self.open_now(user, dir, name) {
                return Ok(found);
            }
            leader = self.opening.join(key.clone()).1;
        }
        let found = self.open_uncached(user, dir, &key.1, stale).await;
        drop(leader);
        found
    }

    /// A directory's change attribute, if it is fresh enough for an OPEN and the user may search it.
    fn searchable_change(&self, user: &Credentials, dir: &CachedFile, now: Instant) -> Option<u64> {
        let state = dir.state();
        let cutoff = self.attributes.access_cutoff(dir, now);
        let fresh =
            state.may_search(digest(user), cutoff) && self.attributes.is_valid(dir, &state, Freshness::Open, now);
        fresh.then_some(state.attributes.change)
    }

    /// The result of [`DirectoryCache::open_by_name`], if the directory and the file are fresh enough for an OPEN.
    pub(crate) fn open_now(&self, user: &Credentials, dir: &CachedFile, name: &[u8]) -> Option<(Arc<CachedFile>, u64)> {
        let now = Instant::now();
        let change = self.searchable_change(user, dir, now)?;
        let CachedName::Positive(file) = self.cached_name(dir, name) else { return None };
        let ready = {
            let state = file.state();
            self.attributes.is_valid(&file, &state, Freshness::Open, now)
                && state.access(digest(user), self.attributes.access_cutoff(&file, now)).is_some()
                && self.data.piggyback_len(&file, &state) == 0
        };
        ready.then(|| {
            self.context.counters.name_hits.increment(1);
            (file, change)
        })
    }

    async fn open_uncached(
        self: &Arc<Self>,
        user: &Credentials,
        dir: &Arc<CachedFile>,
        name: &Bytes,
        stale: StalePolicy,
    ) -> Result<(Arc<CachedFile>, u64), SourceError> {
        let began = Instant::now();
        let cached = match self.cached_name(dir, name) {
            CachedName::Positive(file) => Some(file),
            _ => None,
        };
        // If this node owns both the directory and the file, one request covers both.
        let remote_file =
            cached.as_ref().filter(|file| [dir, *file].iter().any(|it| !self.context.is_owner(it.cluster_key())));
        let (lookup, refreshed) = match remote_file {
            None => {
                // The size of an uncached file is unknown. Most files are small, and the source sends no more than
                // exists.
                let read = cached.as_ref().map_or(32 << 10, |file| self.data.piggyback_len(file, &file.state()));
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
                let (lookup, refreshed) = tokio::join!(lookup, self.data.revalidate_for_open(user, file, stale));
                (lookup, Some((file, refreshed)))
            }
        };
        let (found, change, is_current) = lookup?;
        match refreshed {
            _ if !is_current => stale.check()?,
            Some((file, refreshed)) if Arc::ptr_eq(file, &found) => refreshed?,
            // The directory's owner is authoritative only for the name, not for the file's attributes.
            _ if self.context.cluster.is_some()
                && !self.attributes.is_valid(&found, &found.state(), Freshness::Open, began) =>
            {
                self.data.revalidate_for_open(user, &found, stale).await?;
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
        let stamp = self.attributes.stamp_request();
        let target = LookupTarget::Name(dir.id(), name.clone());
        match self
            .context
            .remote
            .lookup_attributes(&for_client(user), &target, LookupOptions { access: true, read, open: true })
            .await
        {
            Ok(reply) => {
                let (file, change) = self.cache_lookup(user, dir, name, &reply, stamp).await?;
                let change = change.unwrap_or_else(|| dir.state().attributes.change);
                Ok((file, change, true))
            }
            Err(SourceError::Unavailable) => {
                let file = self.lookup_stale(user, dir, name)?;
                let change = dir.state().attributes.change;
                Ok((file, change, false))
            }
            Err(error) => Err(self.attributes.mark_if_stale(dir, error)),
        }
    }

    /// Caches the object and the dentry of a READDIR entry.
    pub(crate) fn cache_entry(
        &self,
        dir: &CachedFile,
        name: &[u8],
        info: &ObjectInfo,
        stamp: RequestStamp,
        current: Option<u64>,
    ) -> Arc<CachedFile> {
        let key = self.attributes.key_of(&info.id);
        let admit = |origin| self.attributes.admit(&info.id, &info.attributes, stamp, origin);
        let confirm =
            |file: &Arc<CachedFile>| self.attributes.confirm_grant(file, &mut file.state(), &info.attributes, stamp);
        let file = match &info.attributes_from {
            // Without a grant from the file owner, a mutation may be in flight without this node's knowledge.
            AttributeSource::Source if !self.context.is_owner(FileKey::of_digest(key)) => {
                self.attributes.table.get(key).filter(confirm).unwrap_or_else(|| admit(&AttributeSource::Tentative))
            }
            origin => admit(origin),
        };
        if let Some(version_id) = current {
            self.set_name_if(dir, name, Some(file.key()), stamp, version_id);
        }
        file
    }
}
