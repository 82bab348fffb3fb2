//! LOOKUP and OPEN by name, from the dentry cache or from the source.

use std::{sync::Arc, time::Instant};

use bytes::Bytes;
use forebay_meta::state::FileKey;
use forebay_store::Fill;
use forebay_vfs::{
    Credentials, FileAttributes, FileKind, SourceError,
    remote::{AttributeSource, LookupOptions, LookupResult, LookupTarget, ObjectInfo},
};

use super::DirectoryCache;
use crate::{
    NO_ENTRY,
    context::Miss,
    data::{Opening, StalePolicy},
    file::{CachedFile, CoarseTime, FileState, Found, Freshness, RequestStamp, digest},
    for_client,
    policy::{Consistency, LookupCache},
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
        self.servable_name(user, dir, name)
    }

    /// Resolves a name from a dentry that the policy serves. The caller has validated the directory.
    fn servable_name(
        &self,
        user: &Credentials,
        dir: &CachedFile,
        name: &[u8],
    ) -> Option<Result<Arc<CachedFile>, SourceError>> {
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

    /// Whether a dentry that leads to this object is recent enough. A file system can be mounted on a directory without
    /// a change of the parent, so such a dentry has a timeout of its own.
    #[inline]
    pub(crate) fn is_name_current(&self, file: &CachedFile) -> bool {
        let is_current = |named_at: Instant| {
            named_at.elapsed() < self.context.policy().max_timeout(FileKind::Directory)
                && !self.attributes.horizons.covers_all(named_at)
        };
        file.kind() != FileKind::Directory || named_at(file).is_some_and(is_current)
    }

    /// The parent and the name of a directory whose dentry has used up half of its timeout.
    pub(crate) fn ageing_name(&self, file: &CachedFile) -> Option<(Arc<CachedFile>, Bytes)> {
        let Found { parent, name, requested_at } = *file.state().cold()?.found.clone()?;
        let is_ageing = requested_at.elapsed() > self.context.policy().max_timeout(FileKind::Directory) / 2
            || self.attributes.horizons.covers_all(requested_at);
        Some((self.attributes.table.peek(parent).filter(|_| is_ageing)?, name))
    }

    /// Resolves a name at the source itself. A directory that was found there since `began` is not looked up again.
    pub(crate) async fn lookup_at_source(
        self: &Arc<Self>,
        user: &Credentials,
        dir: &Arc<CachedFile>,
        name: &[u8],
        began: Instant,
    ) -> Result<Arc<CachedFile>, SourceError> {
        if dir.kind() != FileKind::Directory {
            return Err(NOT_DIRECTORY);
        }
        if let CachedName::Positive(child) = self.cached_name(dir, name)
            && named_at(&child) >= Some(began)
            && dir.state().asked >= Some(began)
        {
            return Ok(child);
        }
        let (stamp, options) =
            (self.attributes.stamp_request(), LookupOptions { access: true, ..LookupOptions::default() });
        match self
            .attributes
            .lookup_at_source(user, LookupTarget::Name(dir.id(), Bytes::copy_from_slice(name)), options)
            .await
        {
            Ok(reply) => self.cache_lookup(user, dir, name, &reply, stamp).await.map(|(file, _)| file),
            Err(error) => Err(self.attributes.mark_if_stale(dir, error)),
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
        if !self.shares_names(dir) {
            return self.fetch_name(user, dir, name).await;
        }
        let serve = || async {
            let is_fresh = self.searchable_change(user, dir, Instant::now()).is_some();
            match is_fresh.then(|| self.servable_name(user, dir, name)).flatten() {
                Some(found) => (found, None),
                None => self.fetch_name(user, dir, name).await,
            }
        };
        self.context.share((Miss::Lookup(Bytes::copy_from_slice(name)), dir.key(), user), serve).await
    }

    /// Whether this node coalesces the misses on a directory's names. Only its file owner does, because a caller may
    /// wait for an earlier request on each node that shares it.
    fn shares_names(&self, dir: &CachedFile) -> bool {
        self.context.ownership.is_owner(dir.cluster_key())
    }

    pub(crate) async fn fetch_name(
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
    pub(crate) async fn cache_lookup(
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
                let file = self.data.admit_object(user, object, None, (stamp, Fill::Read)).await;
                record_name(&file, (dir, name), stamp);
                if let Some(version_id) = current {
                    self.set_name_if(dir, name, Some(file.key()), stamp, version_id);
                }
                if current.is_some() && object.access.is_some() {
                    // A successful lookup proves search permission.
                    self.record_search(user, dir);
                }
                Ok((file, change))
            }
            Err(NO_ENTRY) if dir.state().gone => Err(SourceError::Stale),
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
        self.attributes.make_room_for_names(dir);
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
            state.prove_search(user, CoarseTime::at(now), &self.attributes.access_overflow);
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
        let began = Instant::now();
        if let Some(found) = self.open_cached(user, (dir, name), stale, began) {
            return found;
        }
        let name = Bytes::copy_from_slice(name);
        if !self.shares_names(dir) {
            return self.open_uncached(user, (dir, &name), stale, began).await;
        }
        let miss = Miss::Open { name: Some(name.clone()), may_be_stale: stale == StalePolicy::Serve };
        self.context.share((miss, dir.key(), user), || self.open_after_other_users(user, (dir, &name), stale)).await
    }

    /// Waits once for another user's open of the name, which brings the data. This user then lacks only permissions.
    async fn open_after_other_users(
        self: &Arc<Self>,
        user: &Credentials,
        (dir, name): (&Arc<CachedFile>, &Bytes),
        stale: StalePolicy,
    ) -> Result<(Arc<CachedFile>, u64), SourceError> {
        let began = Instant::now();
        if let Some(found) = self.open_cached(user, (dir, name), stale, began) {
            return found;
        }
        let key = (dir.key(), name.clone());
        let (flight, mut leader) = self.opening.join(key.clone());
        if leader.is_none() {
            let _ = flight.await;
            if let Some(found) = self.open_cached(user, (dir, name), stale, began) {
                return found;
            }
            leader = self.opening.join(key).1;
        }
        let found = self.open_uncached(user, (dir, name), stale, began).await;
        drop(leader);
        found
    }

    /// The result of an OPEN by name that `began` then, if it needs no request.
    fn open_cached(
        &self,
        user: &Credentials,
        (dir, name): (&CachedFile, &[u8]),
        stale: StalePolicy,
        began: Instant,
    ) -> Option<Result<(Arc<CachedFile>, u64), SourceError>> {
        // Under `read-mostly`, the attributes that suffice for a reader are too old for a writer.
        let may_hit = stale == StalePolicy::Serve || self.context.policy().consistency != Consistency::Scratch;
        if may_hit && let Some(found) = self.open_since(user, dir, name, began) {
            return Some(Ok(found));
        }
        // An OPEN for writing always asks the source whether the name is missing.
        let is_missing = stale == StalePolicy::Serve
            && self.context.policy().lookupcache == LookupCache::All
            && self.searchable_change(user, dir, Instant::now()).is_some()
            && matches!(self.resolve_name(user, dir, name), CachedName::Negative);
        is_missing.then(|| {
            self.context.counters.name_hits.increment(1);
            Err(NO_ENTRY)
        })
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
        self.open_since(user, dir, name, Instant::now())
    }

    fn open_since(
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
        self.attributes.is_valid(file, state, self.data.freshness_to_open(file, state, Opening::Certain, began), began)
    }

    async fn open_uncached(
        self: &Arc<Self>,
        user: &Credentials,
        (dir, name): (&Arc<CachedFile>, &Bytes),
        stale: StalePolicy,
        began: Instant,
    ) -> Result<(Arc<CachedFile>, u64), SourceError> {
        let cached = match self.cached_name(dir, name) {
            CachedName::Positive(file) => Some(file),
            _ => None,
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
                let (lookup, refreshed) = tokio::join!(lookup, self.data.revalidate_for_open(user, file, stale, began));
                (lookup, Some((file, refreshed)))
            }
        };
        let (found, change, is_current) = lookup?;
        match refreshed {
            _ if !is_current => stale.check()?,
            // The caller resolves the name of a vanished file again.
            Some((_, Err(SourceError::Stale))) if !found.state().has_names() => {}
            Some((file, refreshed)) if Arc::ptr_eq(file, &found) => refreshed?,
            // The directory's owner is authoritative only for the name, not for the file's attributes.
            _ if needs_search(&found) || !self.is_fresh_to_open(&found, &found.state(), began) => {
                match self.data.revalidate_for_open(user, &found, stale, began).await {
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
            AttributeSource::Source if !self.context.ownership.is_owner(FileKey::of_digest(key)) => {
                self.attributes.table.get(key).filter(confirm).unwrap_or_else(|| admit(&AttributeSource::Tentative))
            }
            origin => admit(origin),
        };
        record_name(&file, (dir, name), stamp);
        if let Some(version_id) = current {
            self.set_name_if(dir, name, Some(file.key()), stamp, version_id);
        }
        file
    }
}

fn named_at(dir: &CachedFile) -> Option<Instant> {
    Some(dir.state().cold()?.found.as_ref()?.requested_at)
}

/// Records that a request has found an object under a name in a directory.
pub(crate) fn record_name(file: &CachedFile, (dir, name): (&CachedFile, &[u8]), stamp: RequestStamp) {
    if file.kind() == FileKind::Directory && named_at(file) < Some(stamp.at) {
        let found = Found { parent: dir.key(), name: Bytes::copy_from_slice(name), requested_at: stamp.at };
        file.state().cold_mut().found = Some(Box::new(found));
    }
}
