//! The attribute cache: one entry for each known object, and the rules by which replies update it.

pub(crate) mod checks;
mod horizons;
mod names;
mod own_writes;
mod permissions;
mod reports;
mod revalidation;
mod root;
mod table;
mod verdict;
mod vouching;

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Instant,
};

use forebay_coherence::Expiry;
use forebay_meta::state::FileKey;
use forebay_vfs::{
    Credentials, FileAttributes, FileKind, ObjectId, SourceError, SourceFsid, SourceHandle,
    remote::{AttributeSource, Health, LookupOptions, LookupResult, LookupTarget, ObjectInfo, SourceCalls as _},
};
use parking_lot::Mutex;
use xxhash_rust::xxh3::xxh3_64;

pub(crate) use self::horizons::FileHorizons;
use self::{
    horizons::Horizons,
    permissions::{RecentUsers, Refusals},
    reports::RecentReports,
    root::Roots,
    table::Table,
};
use crate::{
    CachedOptions,
    context::{Context, Miss},
    dentries::{DentryBudget, DentryCache},
    file::{self, AccessOverflow, CachedFile, FileIdentity, Observation, RequestStamp},
    for_client,
    key::ObjectKeys,
    policy::{OPEN_VALIDITY, is_stable, version_of},
    source_clock::Witness,
    version::Version,
};

/// Who gets a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Asked {
    /// The file owner, or else the source.
    Owner,
    Source,
}

pub(crate) struct AttributeCache {
    context: Arc<Context>,
    keys: ObjectKeys,
    pub(crate) table: Table,
    roots: Roots,
    pub(crate) horizons: Horizons,
    refusals: Refusals,
    users: RecentUsers,
    pub(crate) checks: checks::Checks,
    pub(crate) own_writes: own_writes::OwnWrites,
    pub(crate) access_overflow: Arc<AccessOverflow>,
    nonce: AtomicU64,
    /// The mutation sequence number. It increases when a mutation begins or ends, and on invalidations.
    mutation_seq: AtomicU64,
    /// The reply to a request sent before this mutation sequence number cannot create a valid cache entry.
    floor: AtomicU64,
    /// The number of cache entries created so far.
    admitted: AtomicU64,
    /// The dentry limit that all directories share.
    dentry_budget: Arc<DentryBudget>,
    name_clock: names::NameClock,
    /// Locked after an entry's state, never before.
    reports: Mutex<RecentReports>,
    /// The sequence number of the last report. A request that was sent since needs no lock on `reports`.
    last_report: AtomicU64,
}

impl AttributeCache {
    /// `nonce` starts the sequence of tentative version IDs.
    pub(crate) fn new(context: Arc<Context>, url: &str, files: Arc<FileHorizons>, nonce: u64) -> Self {
        let options = context.options();
        Self {
            context,
            keys: ObjectKeys::of_source(url),
            table: Table::new(options.objects_max()),
            roots: Roots::default(),
            horizons: Horizons::new(files),
            refusals: Refusals::default(),
            users: RecentUsers::default(),
            checks: checks::Checks::default(),
            own_writes: own_writes::OwnWrites::default(),
            access_overflow: AccessOverflow::new(options.access_bytes_max()),
            nonce: AtomicU64::new(nonce),
            mutation_seq: AtomicU64::new(0),
            floor: AtomicU64::new(0),
            admitted: AtomicU64::new(0),
            dentry_budget: DentryBudget::new(options.dentries_max()),
            name_clock: Default::default(),
            reports: Mutex::default(),
            last_report: AtomicU64::new(0),
        }
    }

    pub(crate) fn reconfigure(&self, old: &CachedOptions, new: &CachedOptions) {
        // Advancing the sequence number voids validation stamps that were computed under the old timeouts.
        self.next_mutation_seq();
        if old.metadata_bytes != new.metadata_bytes {
            self.table.set_capacity(new.objects_max());
            self.access_overflow.set_capacity(new.access_bytes_max());
            self.dentry_budget.grow(new.dentries_max() - old.dentries_max());
        }
    }

    /// Makes the metadata in `scope` that was requested until now need a revalidation.
    pub(crate) fn expire(&self, scope: Expiry) {
        self.horizons.advance(scope, Instant::now());
        self.next_mutation_seq();
    }

    /// A number that increases whenever an entry may have become invalid before its timeout, and the number of entries created so far.
    pub(crate) fn generation(&self) -> (u64, u64) {
        (
            self.mutation_seq.load(Ordering::Acquire) + self.horizons.file_advances(),
            self.admitted.load(Ordering::Acquire),
        )
    }

    /// Keeps the replies to requests from before mutation `epoch` from creating valid entries.
    pub(crate) fn raise_floor(&self, epoch: u64) {
        self.floor.fetch_max(epoch, Ordering::AcqRel);
    }

    /// Records that a node has seen this version of an object at the source.
    pub(crate) fn record_report(&self, key: FileKey, version: u64) {
        let (mut reports, sequence) = (self.reports.lock(), self.next_mutation_seq());
        self.last_report.store(sequence, Ordering::SeqCst);
        reports.insert(key, version, sequence);
    }

    /// Returns a new tentative version ID, random enough not to collide with another.
    pub(crate) fn next_nonce(&self) -> u64 {
        let number = self.nonce.fetch_add(0x9e37_79b9_7f4a_7c15, Ordering::Relaxed);
        xxh3_64(&number.to_be_bytes())
    }

    pub(crate) fn key_of(&self, id: &ObjectId) -> u128 {
        self.keys.of(id).to_u128()
    }

    /// Completes a request's stamp with the arrival time and origin of the reply. A reply from the source is tentative
    /// while the object is being mutated. A mutation that has ended since the request is detected by its sequence
    /// number.
    pub(crate) fn stamp_reply(&self, stamp: RequestStamp, origin: &AttributeSource, key: FileKey) -> RequestStamp {
        // An earlier part of the same reply may have revealed the source's clock.
        let stamp = RequestStamp { received: Instant::now(), wall: self.context.clock.at(stamp.at), ..stamp };
        match origin {
            AttributeSource::Source if self.context.ownership.is_changing(key) => {
                stamp.with_origin(&AttributeSource::Tentative)
            }
            origin => stamp.with_origin(origin),
        }
    }

    /// Drops the content of a tentative version if this node may have missed a mutation that left the attributes
    /// unchanged: before it became the file owner, through another filehandle, or behind one of its own.
    pub(crate) fn renew_if_missed(&self, file: &CachedFile, state: &mut file::FileState) {
        if state.version.is_stable() {
            return;
        }
        let owned_since = self.context.ownership.owned_since(file.cluster_key());
        state.check_inheritance_since(owned_since);
        if state.has_inherited_id() {
            return;
        }
        if owned_since.is_some_and(|since| state.asked.is_none_or(|validated_at| validated_at < since))
            || state.requested_at().is_some_and(|at| self.horizons.is_mutated_since(&state.attributes, at))
            || state.may_hide_change() && self.is_expired(state)
        {
            state.renew(self.next_nonce());
        }
    }

    /// Drops the dentries that may hide a change. A peer would cache them under the source's change attribute.
    pub(crate) fn drop_unproven_names(&self, dir: &CachedFile) {
        let mut state = dir.state();
        if state.may_hide_change() && !state.version.is_stable() {
            state.renew(self.next_nonce());
        }
    }

    /// Processes the attributes that the source has returned with the result of another operation. Only the file owner
    /// can use them.
    pub(crate) fn observe_as_owner(&self, file: &CachedFile, attributes: &FileAttributes, stamp: RequestStamp) {
        if self.context.ownership.is_owner(file.cluster_key()) {
            self.observe(file, &mut file.state(), (attributes, stamp), &AttributeSource::Source);
        }
    }

    /// Processes the attributes in a reply and accepts its grant, if any. Returns whether the reply describes the
    /// cached version. See [`file::FileState::observe`].
    pub(crate) fn observe(
        &self,
        file: &CachedFile,
        state: &mut file::FileState,
        (attributes, stamp): (&FileAttributes, RequestStamp),
        origin: &AttributeSource,
    ) -> bool {
        let reply_stamp = self.stamp_reply(stamp, origin, file.cluster_key());

        let is_current = self.apply_reply(file, state, attributes, reply_stamp);
        if let (true, AttributeSource::Owner(grant)) = (is_current, origin) {
            grant.accept();
        }
        is_current
    }

    /// Revalidates a granted entry with a reply from the source, if that shows the granted version. The grant still
    /// rules out mutations through the cluster, and the reply rules out others. Returns `false` if nothing was done.
    pub(crate) fn confirm_grant(
        &self,
        file: &CachedFile,
        state: &mut file::FileState,
        attributes: &FileAttributes,
        stamp: RequestStamp,
    ) -> bool {
        state.grant != 0
            && self.is_coherent(file, state)
            && !self.is_superseded(file, attributes, stamp)
            && state.confirm(attributes, stamp, &self.context.policy())
    }

    /// As [`AttributeCache::observe`], but a reply that has bypassed the file owner leaves a grant for its version.
    pub(crate) fn observe_or_confirm(
        &self,
        file: &CachedFile,
        state: &mut file::FileState,
        (attributes, stamp): (&FileAttributes, RequestStamp),
        origin: &AttributeSource,
    ) -> bool {
        matches!(origin, AttributeSource::Source) && self.confirm_grant(file, state, attributes, stamp)
            || self.observe(file, state, (attributes, stamp), origin)
    }

    /// Applies a reply to a cache entry. Returns whether the reply describes the cached version.
    pub(crate) fn apply_reply(
        &self,
        file: &CachedFile,
        state: &mut file::FileState,
        attributes: &FileAttributes,
        reply_stamp: RequestStamp,
    ) -> bool {
        let differs =
            |old: &FileAttributes| version_of(attributes) != version_of(old) || attributes.changed != old.changed;
        let is_new = self.context.serves_stale() && differs(&state.attributes);
        let is_current = self.update(file, state, attributes, reply_stamp);
        // The update may have revealed that the source's clock lags.
        if is_new {
            self.see_version(attributes);
        }
        is_current
    }

    fn update(
        &self,
        file: &CachedFile,
        state: &mut file::FileState,
        attributes: &FileAttributes,
        reply_stamp: RequestStamp,
    ) -> bool {
        if state.is_removed_in(attributes) {
            self.mark_gone(state);
            return false;
        }
        if reply_stamp.origin != file::ReplyOrigin::Unverified {
            self.renew_if_missed(file, state);
        }
        if self.is_superseded(file, attributes, reply_stamp) {
            return false;
        }
        // Replies in quick succession, as to the READs of a stream, belong to one period of validity.
        let was_expired = state
            .asked
            .is_none_or(|validated_at| reply_stamp.at.saturating_duration_since(validated_at) > OPEN_VALIDITY / 4);
        let changed_since = state.asked.filter(|_| state.attributes.changed != attributes.changed);
        let observation = state.observe(attributes, reply_stamp, self.next_nonce(), &self.context.policy());
        if let (Some(since), Observation::Current, 0) = (changed_since, observation, state.grant) {
            self.context.clock.observe(attributes.changed, since, Witness::Revalidation);
            if state.version.is_stable() && !is_stable(attributes, self.context.clock.at(reply_stamp.at)) {
                state.version = Version::tentative(self.next_nonce());
            }
        }
        if observation == Observation::Conflict {
            state.invalidate(Some(self.next_mutation_seq()));
        }
        if observation == Observation::Current {
            self.check_mtime(file, state, reply_stamp);
            if was_expired {
                file.marks.reset();
            }
        }
        observation == Observation::Current
    }

    /// The first reply after a mutation in flight shows whose mtime it is.
    fn check_mtime(&self, file: &CachedFile, state: &mut file::FileState, stamp: RequestStamp) {
        let (key, modified) = (file.cluster_key(), state.attributes.modified);
        let is_exempt = || {
            !self.context.policy().opens_at_source()
                || self.own_writes.contains(file.key(), modified)
                || self.context.ownership.is_changing(key)
        };
        state.check_mtime(stamp, is_exempt, || self.next_nonce());
    }

    /// Keeps the stored records of earlier versions from being served.
    fn see_version(&self, attributes: &FileAttributes) {
        if self.context.serves_stale() {
            self.context.journal.see_version(attributes, self.context.clock.now());
        }
    }

    /// Whether a node has reported another version of the file since the request was sent.
    fn is_superseded(&self, file: &CachedFile, attributes: &FileAttributes, stamp: RequestStamp) -> bool {
        self.last_report.load(Ordering::SeqCst) > stamp.epoch
            && self.reports.lock().contradicts(file.cluster_key(), version_of(attributes), stamp.epoch)
    }

    /// Records the time and the mutation sequence number. Call it before sending a request.
    pub(crate) fn stamp_request(&self) -> RequestStamp {
        let epoch = self.mutation_seq.load(Ordering::Acquire);
        let at = Instant::now();
        RequestStamp { epoch, at, received: at, wall: self.context.clock.now(), origin: file::ReplyOrigin::Source }
    }

    /// Advances the mutation sequence number and returns the new value.
    pub(crate) fn next_mutation_seq(&self) -> u64 {
        self.mutation_seq.fetch_add(1, Ordering::AcqRel) + 1
    }

    /// Creates or updates the cache entry of an object.
    pub(crate) fn admit(
        &self,
        id: &ObjectId,
        attributes: &FileAttributes,
        stamp: RequestStamp,
        origin: &AttributeSource,
    ) -> Arc<CachedFile> {
        let key = self.key_of(id);
        if let Some(file) = self.table.get(key) {
            if file.kind() == attributes.kind {
                self.observe_or_confirm(&file, &mut file.state(), (attributes, stamp), origin);
                return file;
            }
            // The source has reused the filehandle for another object.
            self.mark_gone(&mut file.state());
            self.table.remove(key);
        }

        let reply_stamp = self.stamp_reply(stamp, origin, FileKey::of_digest(key));
        let mut is_new = false;
        let file = self.table.get_or_insert_with(key, || {
            is_new = true;
            self.new_file(FileIdentity { id: *id, key, is_root: false }, attributes.clone(), reply_stamp)
        });
        if !is_new {
            // Another reply created the entry in the meantime.
            self.observe(&file, &mut file.state(), (attributes, stamp), origin);
            return file;
        }
        self.see_version(attributes);
        if self.is_superseded(&file, attributes, stamp) {
            // Checked after the insertion: a report that arrives later finds the entry.
            file.state().invalidate(Some(self.next_mutation_seq()));
        } else if let AttributeSource::Owner(grant) = origin {
            grant.accept();
        }
        file
    }

    fn new_file(&self, identity: FileIdentity, attributes: FileAttributes, stamp: RequestStamp) -> CachedFile {
        self.admitted.fetch_add(1, Ordering::AcqRel);
        let dentries = (attributes.kind == FileKind::Directory).then(|| DentryCache::new(self.dentry_budget.clone()));
        let file = CachedFile::new(identity, attributes, stamp, dentries, self.next_nonce(), &self.context.policy());
        self.check_mtime(&file, &mut file.state(), stamp);
        let floor = self.floor.load(Ordering::Acquire);
        if stamp.epoch < floor {
            // A mutation that found no entry to invalidate may have happened since the request, so the new entry starts
            // out invalid.
            let mut state = file.state();
            (state.asked, state.epoch) = (None, floor);
        }
        file
    }

    /// The object with this filehandle, if it is cached.
    pub(crate) fn resolve_now(&self, fsid: SourceFsid, handle: &SourceHandle) -> Option<Arc<CachedFile>> {
        let key = self.key_of(&ObjectId { fsid, handle: *handle });
        self.table.get(key).filter(|file| !file.state().gone)
    }

    /// The object with this filehandle, from the cache if possible.
    pub(crate) async fn object(
        self: &Arc<Self>,
        user: &Credentials,
        id: &ObjectId,
    ) -> Result<Arc<CachedFile>, SourceError> {
        match self.resolve_now(id.fsid, &id.handle) {
            Some(file) => Ok(file),
            None => self.resolve(user, id.fsid, &id.handle).await,
        }
    }

    /// Fetches the attributes of the object with this filehandle, and caches it.
    pub(crate) async fn resolve(
        self: &Arc<Self>,
        user: &Credentials,
        fsid: SourceFsid,
        handle: &SourceHandle,
    ) -> Result<Arc<CachedFile>, SourceError> {
        if self.known_root().is_none() {
            // The root must be cached first, so that `parent` recognises it and never leaves the export.
            self.root(user).await?;
        }
        let id = ObjectId { fsid, handle: *handle };
        let fetch = || async {
            let stamp = self.stamp_request();
            let info = self.lookup_attributes(user, LookupTarget::Object(id), LookupOptions::default()).await?;
            Ok(self.admit(&id, &info.attributes, stamp, &info.attributes_from))
        };
        if self.resolve_now(fsid, handle).is_some() {
            return fetch().await;
        }
        let serve = || async {
            match self.resolve_now(fsid, handle) {
                Some(file) => Ok(file),
                None => fetch().await,
            }
        };
        self.context.share((Miss::Resolve, self.key_of(&id), user), serve).await
    }

    /// Looks up one target. A missing object is an error.
    pub(crate) async fn lookup_attributes(
        &self,
        user: &Credentials,
        target: LookupTarget,
        options: LookupOptions,
    ) -> Result<ObjectInfo, SourceError> {
        self.lookup(user, &target, options, Asked::Owner).await?.object
    }

    /// Looks up one target. An owner never answers an `open` from a stale entry, because this node may still reach the
    /// source. If it does not, it asks for that entry.
    pub(crate) async fn lookup(
        &self,
        user: &Credentials,
        target: &LookupTarget,
        options: LookupOptions,
        asked: Asked,
    ) -> Result<LookupResult, SourceError> {
        let (remote, ctx) = (&self.context.remote, for_client(user));
        if asked == Asked::Source {
            let replies = self.context.ownership.lookup_at_source(&ctx, std::slice::from_ref(target), options).await;
            return replies?.pop().unwrap_or(Err(SourceError::Unavailable));
        }
        let reply = remote.lookup_attributes(&ctx, target, options).await;
        let is_unanswered = matches!(
            reply,
            Err(SourceError::Unavailable) | Ok(LookupResult { object: Err(SourceError::Unavailable), .. })
        );
        let may_be_stale = || {
            remote.health() == Health::Down
                && !self.context.policy().serve_stale.is_zero()
                && !self.context.ownership.is_owner(FileKey::of_digest(self.key_of(target.id())))
        };
        if is_unanswered && options.open && may_be_stale() {
            return remote.lookup_attributes(&ctx, target, LookupOptions { open: false, ..options }).await;
        }
        reply
    }

    /// Requests an object's attributes, and caches them with the user's access mask if that comes too.
    pub(crate) async fn fetch(
        &self,
        user: &Credentials,
        file: &CachedFile,
        options: LookupOptions,
        asked: Asked,
    ) -> Result<(ObjectInfo, RequestStamp), SourceError> {
        let stamp = self.stamp_request();
        let reply = self.lookup(user, &LookupTarget::Object(file.id()), options, asked).await;
        // An object of another kind has reused the filehandle.
        let same =
            |info: ObjectInfo| Some(info).filter(|it| it.attributes.kind == file.kind()).ok_or(SourceError::Stale);
        let info = reply.and_then(|reply| same(reply.object?)).map_err(|error| self.mark_if_stale(file, error))?;
        self.observe_or_confirm(file, &mut file.state(), (&info.attributes, stamp), &info.attributes_from);
        self.observe_access(user, file, &info, stamp);
        let stamp = self.stamp_reply(stamp, &info.attributes_from, file.cluster_key());
        Ok((info, stamp))
    }

    /// The parent directory; `None` at the export's root.
    pub(crate) async fn parent(
        &self,
        user: &Credentials,
        dir: &CachedFile,
    ) -> Result<Option<Arc<CachedFile>>, SourceError> {
        if dir.is_root() {
            return Ok(None);
        }
        let stamp = self.stamp_request();
        let info = self.context.remote.parent(&for_client(user), &dir.id()).await?;
        Ok(Some(self.admit(&info.id, &info.attributes, stamp, &info.attributes_from)))
    }

    /// As [`AttributeCache::admit`], and also caches the piggybacked access mask.
    pub(crate) fn admit_with_access(
        &self,
        user: &Credentials,
        info: &ObjectInfo,
        cached: Option<&Arc<CachedFile>>,
        stamp: RequestStamp,
    ) -> Arc<CachedFile> {
        let cached = cached.filter(|file| file.is(&info.id) && file.kind() == info.attributes.kind);
        let file = match cached {
            Some(file) => {
                self.observe_or_confirm(file, &mut file.state(), (&info.attributes, stamp), &info.attributes_from);
                file.clone()
            }
            None => self.admit(&info.id, &info.attributes, stamp, &info.attributes_from),
        };
        self.observe_access(user, &file, info, stamp);
        file
    }

    fn observe_access(&self, user: &Credentials, file: &CachedFile, info: &ObjectInfo, stamp: RequestStamp) {
        if let Some(mask) = info.access {
            self.see_access(user, &info.attributes, mask);
            let mut state = file.state();
            let is_current = state.changing == 0 && state.epoch <= stamp.epoch;
            if is_current && state.attributes.change == info.attributes.change {
                self.cache_access(user, &mut state, mask, stamp.at);
            }
        }
    }
}
