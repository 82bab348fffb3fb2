//! LOOKUP, from the dentry cache or from the source.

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
    attributes::Asked,
    context::Miss,
    file::{CachedFile, CoarseTime, Found, Freshness, RequestStamp, digest},
    freshness::{self, Operation},
    policy::{Consistency, LookupCache},
};

const NO_ACCESS: SourceError = SourceError::Errno(libc::EACCES);
const NOT_DIRECTORY: SourceError = SourceError::Errno(libc::ENOTDIR);

/// A file, and the change attribute of its directory.
pub(crate) type Opened = Result<(Arc<CachedFile>, u64), SourceError>;

pub(crate) enum CachedName {
    Positive(Arc<CachedFile>),
    Negative,
    Uncached,
}

impl DirectoryCache {
    /// Resolves a name from the cache, for a call that `began` then; `None` if that needs a request.
    pub(crate) fn lookup_now(
        &self,
        user: &Credentials,
        dir: &CachedFile,
        name: &[u8],
        began: Instant,
    ) -> Option<Result<Arc<CachedFile>, SourceError>> {
        if dir.kind() != FileKind::Directory {
            return Some(Err(NOT_DIRECTORY));
        }
        if !self.attributes.access_now(user, dir, self.stat(), began)?.execute {
            return Some(Err(NO_ACCESS));
        }
        self.servable_name(user, dir, name, began)
    }

    /// Resolves a name from a dentry that the policy serves. The caller has validated the directory.
    pub(super) fn servable_name(
        &self,
        user: &Credentials,
        dir: &CachedFile,
        name: &[u8],
        began: Instant,
    ) -> Option<Result<Arc<CachedFile>, SourceError>> {
        let result = match self.resolve_name(user, dir, name) {
            CachedName::Positive(file) if self.context.policy().lookupcache != LookupCache::None => Ok(file),
            CachedName::Negative if self.attributes.verdict(dir, &dir.state(), self.missing(), began).is_hit() => {
                Err(NO_ENTRY)
            }
            _ => return None,
        };
        self.context.counters.name_hits.increment(1);
        Some(result)
    }

    /// [`Operation::MissingName`] for this client.
    pub(crate) fn missing(&self) -> Operation {
        Operation::MissingName(self.context.rank(self.client))
    }

    /// The options of a lookup by name. The directory's owner applies the one-second rule to an `open`.
    pub(super) fn name_options(&self, read: u32) -> LookupOptions {
        LookupOptions { access: true, read, open: self.need() == Freshness::Recent, recalls: false }
    }

    /// The options of a lookup by name for an OPEN.
    pub(super) fn open_options(&self, read: u32) -> LookupOptions {
        LookupOptions { recalls: self.context.policy().opens_at_source(), ..self.name_options(read) }
    }

    /// How fresh a directory must be for this client.
    pub(crate) fn need(&self) -> Freshness {
        freshness::directory_need(&self.context.policy(), self.context.rank(self.client))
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
        must_be_directory(dir)?;
        if let CachedName::Positive(child) = self.cached_name(dir, name)
            && named_at(&child) >= Some(began)
            && dir.state().asked >= Some(began)
        {
            return Ok(child);
        }
        self.request_at_source(user, (dir, name), self.name_options(0)).await.map(|(file, _)| file)
    }

    /// Resolves a name for an OPEN for writing, and returns the file and the directory's change attribute.
    pub(crate) async fn open_to_write(&self, user: &Credentials, dir: &Arc<CachedFile>, name: &[u8]) -> Opened {
        must_be_directory(dir)?;
        let read = match self.cached_name(dir, name) {
            CachedName::Positive(file) if self.context.ownership.is_owner(file.cluster_key()) => {
                self.data.piggyback_len(&file, &file.state())
            }
            _ => 0,
        };
        self.request_at_source(user, (dir, name), self.open_options(read)).await
    }

    pub(super) async fn request_at_source(
        &self,
        user: &Credentials,
        (dir, name): (&Arc<CachedFile>, &[u8]),
        options: LookupOptions,
    ) -> Opened {
        let request = || async { self.fetch(user, (dir, name), options, Asked::Source).await?.0 };
        self.context.share((Miss::CheckName(Bytes::copy_from_slice(name), options), dir.key(), user), request).await
    }

    /// Looks up a name and caches the result. Returns the directory's attributes too, if the reply has them.
    pub(super) async fn fetch(
        &self,
        user: &Credentials,
        (dir, name): (&Arc<CachedFile>, &[u8]),
        options: LookupOptions,
        asked: Asked,
    ) -> Result<(Opened, Option<FileAttributes>), SourceError> {
        let (stamp, target) =
            (self.attributes.stamp_request(), LookupTarget::Name(dir.id(), Bytes::copy_from_slice(name)));
        let reply = self.attributes.lookup(user, &target, options, asked).await;
        let reply = reply.map_err(|error| self.attributes.mark_if_stale(dir, error))?;
        Ok((self.cache_lookup(user, dir, name, &reply, stamp).await, reply.directory))
    }

    pub(crate) async fn lookup(
        self: &Arc<Self>,
        user: &Credentials,
        dir: &Arc<CachedFile>,
        name: &[u8],
    ) -> Result<Arc<CachedFile>, SourceError> {
        must_be_directory(dir)?;
        let began = Instant::now();
        let is_cached = || !matches!(self.dentry(user, dir, name), CachedName::Uncached);
        // Revalidating the directory revalidates all of its dentries. If it has changed, the lookup needs no access mask.
        if is_cached() && self.attributes.has_reusable_access(user, dir, began) {
            match self.attributes.revalidate(user, dir, self.stat(), began).await {
                Ok(validated) if !validated.is_stale => {}
                Ok(_) | Err(SourceError::Unavailable) => return self.lookup_stale(user, dir, name),
                Err(error) => return Err(error),
            }
        }
        if is_cached() {
            match self.attributes.access(user, dir, self.stat(), began).await {
                // The user has no cached access mask, but an earlier lookup may prove search permission.
                Err(SourceError::Unavailable) => return self.lookup_stale(user, dir, name),
                result => result?,
            };
            if let Some(result) = self.lookup_now(user, dir, name, began) {
                return result;
            }
        }
        self.lookup_uncached(user, dir, name).await.0
    }

    /// As [`DirectoryCache::resolve_name`], without dentries that no revalidation of the directory makes servable.
    pub(crate) fn dentry(&self, user: &Credentials, dir: &CachedFile, name: &[u8]) -> CachedName {
        match self.resolve_name(user, dir, name) {
            CachedName::Positive(_) if self.context.policy().lookupcache == LookupCache::None => CachedName::Uncached,
            CachedName::Negative if self.attributes.need(&dir.state(), self.missing()) == Freshness::Now => {
                CachedName::Uncached
            }
            cached => cached,
        }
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
            let began = Instant::now();
            match self.searchable_change(user, dir, began).and_then(|_| self.servable_name(user, dir, name, began)) {
                Some(found) => (found, None),
                None => self.fetch_name(user, dir, name).await,
            }
        };
        self.context.share((Miss::Lookup(Bytes::copy_from_slice(name), self.need()), dir.key(), user), serve).await
    }

    /// Whether this node coalesces the misses on a directory's names. Only its file owner does, because a caller may
    /// wait for an earlier request on each node that shares it.
    pub(super) fn shares_names(&self, dir: &CachedFile) -> bool {
        self.context.ownership.is_owner(dir.cluster_key())
    }

    /// Whether names are looked up at the source, because the owner's reply would end the dentries that this node and
    /// its clients have just kept across a mutation. If the source cannot verify names, the next mutation needs the owner's.
    pub(crate) fn bypasses_owner(&self, dir: &CachedFile) -> bool {
        let has_just_carried = || {
            let state = dir.state();
            state.is_recent() && !state.carried_for().is_zero()
        };
        !self.shares_names(dir) && has_just_carried() && self.context.remote.verifies_names(&dir.id())
    }

    pub(crate) async fn fetch_name(
        &self,
        user: &Credentials,
        dir: &Arc<CachedFile>,
        name: &[u8],
    ) -> (Result<Arc<CachedFile>, SourceError>, Option<FileAttributes>) {
        self.context.counters.name_misses.increment(1);
        let asked = if self.bypasses_owner(dir) { Asked::Source } else { Asked::Owner };
        match self.fetch(user, (dir, name), self.name_options(0), asked).await {
            Ok((found, directory)) => (found.map(|(file, _)| file), directory),
            Err(SourceError::Unavailable) => (self.lookup_stale(user, dir, name), None),
            Err(error) => (Err(error), None),
        }
    }

    /// Resolves a name from a stale dentry while the source is unreachable, if the policy allows it.
    pub(super) fn lookup_stale(
        &self,
        user: &Credentials,
        dir: &CachedFile,
        name: &[u8],
    ) -> Result<Arc<CachedFile>, SourceError> {
        let (result, operation) = match self.cached_name(dir, name) {
            CachedName::Positive(file) => (Ok(file), self.stat()),
            CachedName::Negative if self.is_missing_for(user, dir, name) => (Err(NO_ENTRY), self.missing()),
            CachedName::Uncached if self.is_unlisted(user, dir, name) => (Err(NO_ENTRY), self.missing()),
            CachedName::Uncached | CachedName::Negative => return Err(SourceError::Unavailable),
        };
        let fileid = dir.state().attributes.fileid;
        if !dir.state().may_search(digest(user), CoarseTime::NEVER)
            || self.context.journal.has_refused(fileid, digest(user))
        {
            return Err(SourceError::Unavailable);
        }
        self.attributes.or_stale(dir, operation, SourceError::Unavailable).and(result)
    }

    /// Caches the result of a lookup. Returns the object and the directory's change attribute.
    pub(crate) async fn cache_lookup(
        &self,
        user: &Credentials,
        dir: &Arc<CachedFile>,
        name: &[u8],
        reply: &LookupResult,
        stamp: RequestStamp,
    ) -> Opened {
        let current = reply
            .directory
            .as_ref()
            .and_then(|attributes| self.observe_directory(dir, attributes, stamp, &reply.directory_from));
        let change = reply.directory.as_ref().map_or_else(|| dir.state().attributes.change, |it| it.change);
        match &reply.object {
            Ok(object) => {
                let file = self.data.admit_object(user, object, None, (stamp, Fill::Read)).await;
                record_name(&file, (dir, name), stamp);
                if let Some(version_id) = current {
                    self.set_name_if(dir, name, Some(file.key()), stamp, version_id);
                }
                if current.is_some() && matches!(object.attributes_from, AttributeSource::Source) {
                    // A successful lookup proves search permission.
                    self.record_search(user, dir);
                    if self.context.policy().checks_opens {
                        dir.state().set_answer(name, digest(user), Some(file.key()));
                    }
                }
                Ok((file, change))
            }
            Err(NO_ENTRY) if dir.state().gone => Err(SourceError::Stale),
            Err(NO_ENTRY) => {
                if let Some(version_id) = current {
                    if self.set_name_if(dir, name, None, stamp, version_id) && self.keeps_denials() {
                        dir.state().set_answer(name, digest(user), None);
                    }
                    self.record_search(user, dir);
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
        self.attributes.observe_or_confirm(dir, &mut state, (attributes, stamp), origin).then_some(state.version_id())
    }

    /// Whether a negative dentry counts only for the users to whom the source has denied the name.
    pub(super) fn keeps_denials(&self) -> bool {
        self.context.policy().consistency != Consistency::Scratch
    }

    /// Caches a dentry unless the directory has changed since the request, and returns whether it did. A negative one that
    /// the policy does not serve is still needed in an outage.
    fn set_name_if(
        &self,
        dir: &CachedFile,
        name: &[u8],
        key: Option<u128>,
        stamp: RequestStamp,
        version_id: u64,
    ) -> bool {
        self.attributes.make_room_for_names(dir);
        let mut state = dir.state();
        let is_current = state.changing == 0 && state.epoch <= stamp.epoch && state.version_id() == version_id;
        if is_current {
            state.set_name(name, key);
        }
        is_current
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

    /// A directory's change attribute, if its names are fresh and the user may search it.
    pub(super) fn searchable_change(&self, user: &Credentials, dir: &CachedFile, now: Instant) -> Option<u64> {
        let state = dir.state();
        let cutoff = self.attributes.access_cutoff(dir, now);
        let fresh = state.may_search(digest(user), cutoff) && self.attributes.is_hit(dir, &state, self.stat(), now);
        fresh.then_some(state.attributes.change)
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

pub(super) fn must_be_directory(dir: &CachedFile) -> Result<(), SourceError> {
    if dir.kind() == FileKind::Directory { Ok(()) } else { Err(NOT_DIRECTORY) }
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
