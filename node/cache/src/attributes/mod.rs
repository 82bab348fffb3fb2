//! The attribute cache: one entry for each known object, and the rules by which replies update it.

mod reports;
mod revalidation;
mod table;

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Instant,
};

use forebay_meta::state::FileKey;
use forebay_vfs::{
    Credentials, FileAttributes, FileKind, ObjectId, SOURCE_HANDLE_MAX, SourceError, SourceFsid, SourceHandle,
    remote::{AttributeSource, LookupOptions, LookupTarget, ObjectInfo},
};
use parking_lot::{Mutex, RwLock};
use xxhash_rust::xxh3::{xxh3_64, xxh3_128_with_seed};

use self::{reports::RecentReports, table::Table};
use crate::{
    CachedOptions, OnPartition,
    context::Context,
    dentries::{DentryBudget, DentryCache},
    file::{self, CachedFile, FileIdentity, Freshness, Observation, RequestStamp, digest},
    for_client,
    policy::{OPEN_SHARE, version_of},
    wall,
};

pub(crate) struct AttributeCache {
    context: Arc<Context>,
    /// The hash seed for object keys, derived from the source's URL.
    seed: u64,
    pub(crate) table: Table,
    root: RwLock<Option<Arc<CachedFile>>>,
    nonce: AtomicU64,
    /// The mutation sequence number. It increases when a mutation begins or ends, and on invalidations.
    changes: AtomicU64,
    /// The reply to a request sent before this mutation sequence number cannot create a valid cache entry.
    floor: AtomicU64,
    /// The number of cache entries created so far.
    admitted: AtomicU64,
    /// The dentry limit that all directories share.
    names: Arc<DentryBudget>,
    /// Locked after an entry's state, never before.
    reports: Mutex<RecentReports>,
}

impl AttributeCache {
    /// `nonce` starts the sequence of tentative version IDs.
    pub(crate) fn new(context: Arc<Context>, url: &str, nonce: u64) -> Self {
        let options = context.options();
        Self {
            context,
            seed: xxh3_64(url.as_bytes()),
            table: Table::new(options.objects_max()),
            root: RwLock::new(None),
            nonce: AtomicU64::new(nonce),
            changes: AtomicU64::new(0),
            floor: AtomicU64::new(0),
            admitted: AtomicU64::new(0),
            names: DentryBudget::new(options.dentries_max()),
            reports: Mutex::default(),
        }
    }

    pub(crate) fn reconfigure(&self, before: &CachedOptions, now: &CachedOptions) {
        // Advancing the sequence number voids validation stamps that were computed under the old timeouts.
        self.next_change();
        if before.metadata_bytes != now.metadata_bytes {
            self.table.set_capacity(now.objects_max());
            self.names.grow(now.dentries_max() - before.dentries_max());
        }
    }

    /// Drops all entries but the root, which is invalidated.
    pub(crate) fn clear(&self) {
        self.table.clear();
        if let Some(root) = self.root_now() {
            root.state().asked = None;
            self.table.insert(root.clone());
        }
    }

    /// The mutation sequence number, and the number of entries created so far.
    pub(crate) fn generation(&self) -> (u64, u64) {
        (self.changes.load(Ordering::Acquire), self.admitted.load(Ordering::Acquire))
    }

    /// Keeps the replies to requests from before mutation `epoch` from creating valid entries.
    pub(crate) fn raise_floor(&self, epoch: u64) {
        self.floor.fetch_max(epoch, Ordering::AcqRel);
    }

    /// Records that a node has seen this version of an object at the source.
    pub(crate) fn record_report(&self, key: FileKey, version: u64) {
        self.reports.lock().insert(key, version, self.next_change());
    }

    /// Returns a new tentative version ID, random enough not to collide with another.
    pub(crate) fn next_nonce(&self) -> u64 {
        let number = self.nonce.fetch_add(0x9e37_79b9_7f4a_7c15, Ordering::Relaxed);
        xxh3_64(&number.to_be_bytes())
    }

    pub(crate) fn key_of(&self, id: &ObjectId) -> u128 {
        let mut bytes = [0_u8; 8 + SOURCE_HANDLE_MAX];
        let handle = id.handle.as_bytes();
        bytes[..8].copy_from_slice(&id.fsid.0.to_be_bytes());
        bytes[8..8 + handle.len()].copy_from_slice(handle);
        // Truncated to the width of the cluster's file keys.
        FileKey::of_digest(xxh3_128_with_seed(&bytes[..8 + handle.len()], self.seed)).to_u128()
    }

    /// Whether a cache entry may be served to an operation that begins at `now`.
    pub(crate) fn is_valid(&self, file: &CachedFile, state: &file::FileState, need: Freshness, now: Instant) -> bool {
        state.is_fresh(&self.context.policy(), need, now) && self.is_coherent(file, state)
    }

    /// As [`AttributeCache::is_valid`], for a client's use. Marks an entry that is about to expire.
    pub(crate) fn is_hit(&self, file: &CachedFile, state: &file::FileState, now: Instant) -> bool {
        let is_hit = !state.gone && self.is_valid(file, state, Freshness::Window, now);
        if is_hit && state.is_expiring(now) {
            file.marks.set_expiring();
        }
        is_hit
    }

    /// Whether no other node can have mutated the object since it was cached. Always true on a standalone node.
    pub(crate) fn is_coherent(&self, file: &CachedFile, state: &file::FileState) -> bool {
        let Some(shared) = &self.context.cluster else { return true };
        let Some(asked) = state.asked.filter(|_| state.changing == 0) else { return false };
        shared.coherence().holds(file.cluster_key(), state.grant, asked)
    }

    /// Whether a cache entry may be served while the source is unreachable. In a cluster another node may still reach
    /// the source and mutate the object, so the entry must also be coherent, unless the policy is
    /// [`OnPartition::Serve`].
    pub(crate) fn may_serve_stale(&self, file: &CachedFile, state: &file::FileState) -> bool {
        let policy = self.context.policy();
        state.is_servable(&policy, Instant::now())
            && (policy.on_partition == OnPartition::Serve || self.is_coherent(file, state))
    }

    /// Completes a request's stamp with the arrival time and origin of the reply. A reply from the source is tentative
    /// while the object is being mutated. A mutation that has ended since the request is detected by its sequence
    /// number.
    pub(crate) fn answered(&self, asked: RequestStamp, told_by: &AttributeSource, key: FileKey) -> RequestStamp {
        let asked = RequestStamp { received: Instant::now(), ..asked };
        match told_by {
            AttributeSource::Source if self.context.is_changing(key) => asked.told_by(&AttributeSource::Tentative),
            told_by => asked.told_by(told_by),
        }
    }

    /// Drops content that was cached for a tentative version before this node became the file owner, because it may
    /// belong to another version with the same attributes.
    pub(crate) fn renew_if_new_owner(&self, file: &CachedFile, state: &mut file::FileState) {
        let Some(shared) = self.context.cluster.as_ref().filter(|_| !state.version.is_stable()) else { return };
        let since = shared.coherence().owned_since(file.cluster_key());
        if since.is_some_and(|since| state.asked.is_none_or(|asked| asked < since)) {
            state.renew(self.next_nonce());
        }
    }

    /// Processes the attributes in a reply and accepts its grant, if any. Returns whether the reply describes the
    /// cached version. See [`file::FileState::observe`].
    pub(crate) fn observe(
        &self,
        file: &CachedFile,
        state: &mut file::FileState,
        (attributes, asked): (&FileAttributes, RequestStamp),
        told_by: &AttributeSource,
    ) -> bool {
        let answered = self.answered(asked, told_by, file.cluster_key());
        if answered.answered_by != file::AnsweredBy::Unverified {
            self.renew_if_new_owner(file, state);
        }
        let is_news = self.apply_reply(file, state, attributes, answered);
        if let (true, AttributeSource::Owner(grant)) = (is_news, told_by) {
            grant.accept();
        }
        is_news
    }

    /// Revalidates a granted entry with a reply from the source, if that shows the granted version. The grant still
    /// rules out mutations through the cluster, and the reply rules out others. Returns `false` if nothing was done.
    pub(crate) fn confirm_grant(
        &self,
        file: &CachedFile,
        state: &mut file::FileState,
        attributes: &FileAttributes,
        asked: RequestStamp,
    ) -> bool {
        state.grant != 0
            && self.is_coherent(file, state)
            && !self.is_superseded(file, attributes, asked)
            && state.confirm(attributes, asked, &self.context.policy())
    }

    /// Applies a reply to a cache entry. Returns whether the reply describes the cached version.
    pub(crate) fn apply_reply(
        &self,
        file: &CachedFile,
        state: &mut file::FileState,
        attributes: &FileAttributes,
        answered: RequestStamp,
    ) -> bool {
        if self.is_superseded(file, attributes, answered) {
            return false;
        }
        // Replies in quick succession, as to the READs of a stream, belong to one period of validity.
        let was_old = state.asked.is_none_or(|known| answered.at.saturating_duration_since(known) > OPEN_SHARE / 4);
        let observation = state.observe(attributes, answered, self.next_nonce(), &self.context.policy());
        if observation == Observation::Conflict {
            state.invalidate(Some(self.next_change()));
        }
        if observation == Observation::Current && was_old {
            file.marks.reset();
        }
        observation == Observation::Current
    }

    /// Whether a node has reported another version of the file since the request was sent.
    fn is_superseded(&self, file: &CachedFile, attributes: &FileAttributes, asked: RequestStamp) -> bool {
        self.context.cluster.is_some()
            && self.reports.lock().contradicts(file.cluster_key(), version_of(attributes), asked.epoch)
    }

    /// Records the time and the mutation sequence number. Call it before sending a request.
    pub(crate) fn stamp_request(&self) -> RequestStamp {
        let epoch = self.changes.load(Ordering::Acquire);
        let at = Instant::now();
        RequestStamp { epoch, at, received: at, wall: wall(), answered_by: file::AnsweredBy::Source }
    }

    /// Advances the mutation sequence number and returns the new value.
    pub(crate) fn next_change(&self) -> u64 {
        self.changes.fetch_add(1, Ordering::AcqRel) + 1
    }

    /// Creates or updates the cache entry of an object.
    pub(crate) fn admit(
        &self,
        id: &ObjectId,
        attributes: &FileAttributes,
        asked: RequestStamp,
        told_by: &AttributeSource,
    ) -> Arc<CachedFile> {
        let key = self.key_of(id);
        if let Some(file) = self.table.get(key) {
            if file.kind() == attributes.kind {
                self.observe(&file, &mut file.state(), (attributes, asked), told_by);
                return file;
            }
            // The source has reused the filehandle for another object.
            file.state().gone = true;
            self.table.remove(key);
        }
        let is_root = self.root.read().as_ref().is_some_and(|root| root.is(id));
        let answered = self.answered(asked, told_by, FileKey::of_digest(key));
        let mut is_new = false;
        let file = self.table.get_or_insert_with(key, || {
            is_new = true;
            self.new_file(FileIdentity { id: *id, key, is_root }, attributes.clone(), answered)
        });
        if !is_new {
            // Another reply created the entry in the meantime.
            self.observe(&file, &mut file.state(), (attributes, asked), told_by);
        } else if self.is_superseded(&file, attributes, asked) {
            // Checked after the insertion: a report that arrives later finds the entry.
            file.state().invalidate(Some(self.next_change()));
        } else if let AttributeSource::Owner(grant) = told_by {
            grant.accept();
        }
        file
    }

    fn new_file(&self, identity: FileIdentity, attributes: FileAttributes, asked: RequestStamp) -> CachedFile {
        self.admitted.fetch_add(1, Ordering::AcqRel);
        let names = (attributes.kind == FileKind::Directory).then(|| DentryCache::new(self.names.clone()));
        let file = CachedFile::new(identity, attributes, asked, names, self.next_nonce(), &self.context.policy());
        let floor = self.floor.load(Ordering::Acquire);
        if asked.epoch < floor {
            // A mutation that found no entry to invalidate may have happened since the request, so the new entry starts
            // out invalid.
            let mut state = file.state();
            (state.asked, state.epoch) = (None, floor);
        }
        file
    }

    /// The export's root, if it is cached.
    pub(crate) fn root_now(&self) -> Option<Arc<CachedFile>> {
        self.root.read().clone().filter(|root| !root.state().gone)
    }

    pub(crate) async fn root(&self, user: &Credentials) -> Result<Arc<CachedFile>, SourceError> {
        let asked = self.stamp_request();
        let seen = self.context.remote.root(&for_client(user)).await?;
        let key = self.key_of(&seen.id);
        let root = self.new_file(FileIdentity { id: seen.id, key, is_root: true }, seen.attributes, asked);
        let mut known = self.root.write();
        // A concurrent call may have cached the root already.
        if let Some(root) = known.as_ref().filter(|root| root.is(&seen.id) && !root.state().gone) {
            return Ok(root.clone());
        }
        let root = Arc::new(root);
        self.table.insert(root.clone());
        *known = Some(root.clone());
        Ok(root)
    }

    /// The object with this filehandle, if it is cached.
    pub(crate) fn resolve_now(&self, fsid: SourceFsid, handle: &SourceHandle) -> Option<Arc<CachedFile>> {
        let key = self.key_of(&ObjectId { fsid, handle: *handle });
        self.table.get(key).filter(|file| !file.state().gone)
    }

    /// The object with this filehandle, from the cache if possible.
    pub(crate) async fn object(&self, user: &Credentials, id: &ObjectId) -> Result<Arc<CachedFile>, SourceError> {
        match self.resolve_now(id.fsid, &id.handle) {
            Some(file) => Ok(file),
            None => self.resolve(user, id.fsid, &id.handle).await,
        }
    }

    /// Fetches the attributes of the object with this filehandle, and caches it.
    pub(crate) async fn resolve(
        &self,
        user: &Credentials,
        fsid: SourceFsid,
        handle: &SourceHandle,
    ) -> Result<Arc<CachedFile>, SourceError> {
        if self.root_now().is_none() {
            // The root must be cached first, so that `parent` recognises it and never leaves the export.
            self.root(user).await?;
        }
        let id = ObjectId { fsid, handle: *handle };
        let asked = self.stamp_request();
        let seen = self.lookup_attributes(user, LookupTarget::Object(id), LookupOptions::default()).await?;
        Ok(self.admit(&id, &seen.attributes, asked, &seen.attributes_from))
    }

    /// Looks up one target. A missing object is an error.
    pub(crate) async fn lookup_attributes(
        &self,
        user: &Credentials,
        place: LookupTarget,
        want: LookupOptions,
    ) -> Result<ObjectInfo, SourceError> {
        self.context.remote.lookup_attributes(&for_client(user), &place, want).await?.object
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
        let asked = self.stamp_request();
        let seen = self.context.remote.parent(&for_client(user), &dir.id()).await?;
        Ok(Some(self.admit(&seen.id, &seen.attributes, asked, &seen.attributes_from)))
    }

    /// As [`AttributeCache::admit`], and also caches the piggybacked access mask.
    pub(crate) fn admit_with_access(
        &self,
        user: &Credentials,
        seen: &ObjectInfo,
        known: Option<&Arc<CachedFile>>,
        asked: RequestStamp,
    ) -> Arc<CachedFile> {
        let known = known.filter(|file| file.is(&seen.id) && file.kind() == seen.attributes.kind);
        let file = match known {
            Some(file) => {
                self.observe(file, &mut file.state(), (&seen.attributes, asked), &seen.attributes_from);
                file.clone()
            }
            None => self.admit(&seen.id, &seen.attributes, asked, &seen.attributes_from),
        };
        let asked = self.answered(asked, &seen.attributes_from, file.cluster_key());
        if let Some(mask) = seen.access {
            let mut state = file.state();
            let is_news = state.changing == 0 && state.epoch <= asked.epoch;
            if is_news && state.attributes.change == seen.attributes.change {
                state.set_rights(digest(user), mask, file::Stamp::at(asked.at));
            }
        }
        file
    }
}
