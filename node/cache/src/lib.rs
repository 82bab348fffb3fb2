//! A file server behind the cache.
//!
//! Owns: what is known of the source's objects and for how long it is believed; which data is fetched, kept, served.
//! Never does: speak the source's protocol ([`RemoteSource`] does), keep bytes ([`Cache`] does), judge opens and locks.
//!
//! Invariants:
//! * Nothing older than the export's policy states is told, unless the source cannot be reached and `serve_stale`
//!   allows it.
//! * After a change through us was answered, no later answer shows the state before it.
//! * The same thing is not asked twice at once: revalidations, opens of a name and fetches of a chunk are shared.
//! * No lock is held while the source is asked.

mod answering;
mod atime;
mod attributes;
mod change;
mod counters;
mod data;
mod directory;
mod far;
mod file;
pub mod heirs;
mod key;
pub mod manage;
mod names;
mod opens_in_row;
mod page;
mod peers;
mod policy;
mod readahead;
mod remembered;
mod resolved;
pub mod shared;
mod table;
pub mod tiers;
mod turns;
mod version;
mod volume;
mod walk;

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Instant, SystemTime, UNIX_EPOCH},
};

use bytes::Bytes;
use forebay_coherence::coherence::Route;
use forebay_meta::state::FileKey;
use forebay_store::Cache;
use forebay_vfs::{
    AccessMask, Credentials, FileAttributes, FileKind, ObjectId, SOURCE_HANDLE_MAX, SourceError, SourceFsid,
    SourceHandle, SpaceAttributes,
    remote::{AttributeSource, OnBehalf, Place, Purpose, RemoteSource, SeenObject, Want},
};
use futures_util::future::{BoxFuture, Shared};
use parking_lot::{Mutex, RwLock};
use tokio::sync::Semaphore;
use xxhash_rust::xxh3::{xxh3_64, xxh3_128_with_seed};

pub use self::{
    answering::SharedChunks,
    change::Hidden,
    far::{ChunkPeers, ChunkRequest, FarChunk, Sharing},
    file::CachedFile,
    page::HIDDEN,
    policy::{Consistency, LookupCache, OnPartition, Policy},
    volume::CachedVolume,
};
use self::{
    counters::CachedCounters,
    data::Fetches,
    file::{Asked, FileIdentity, Need, digest},
    page::Pages,
    policy::version_of,
    remembered::{NAME_BYTES, Names, Room},
    table::Table,
};

/// A question under way that several may wait for.
type Flight = Shared<BoxFuture<'static, Result<FileAttributes, SourceError>>>;

/// A chunk of a file: what is fetched and kept as one.
pub const CHUNK: u64 = 1 << 20;

/// Memory of all that is known of one object, about: its record, its name in a directory, its place in a listing.
const OBJECT_BYTES: u64 = 600;
/// The share of that memory that names may take, and as much listings: a part in so many.
const NAMES_SHARE: u64 = 8;

/// How an export uses its cache.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct CachedOptions {
    /// What may be believed.
    pub policy: Policy,
    /// Bytes read ahead of a stream at most.
    pub readahead: u64,
    /// Memory for what is known of objects, without their data.
    pub metadata_bytes: u64,
    /// How long data is kept on NVMe and in RAM after it was fetched; `None`: until the room is needed.
    pub ttl: Option<std::time::Duration>,
    /// Whether reads move a file's time of last access at the source, as `relatime` has it.
    pub atime: bool,
}

impl Default for CachedOptions {
    fn default() -> Self {
        let policy = Policy::preset(Consistency::default());
        Self { policy, readahead: 8 << 20, metadata_bytes: 128 << 20, ttl: None, atime: true }
    }
}

/// A file server behind the cache. Share it by [`Arc`].
pub struct CachedSource {
    remote: Arc<dyn RemoteSource>,
    cache: Arc<Cache>,
    /// Held only to read it, or to put another in its place.
    options: RwLock<CachedOptions>,
    counters: CachedCounters,
    /// What the cache accounts this export's data to.
    export: u64,
    /// What keys of this source's objects begin with.
    seed: u64,
    /// Its change attributes are times, and two changes in one tick look the same.
    stamps_changes: bool,
    table: Table,
    root: RwLock<Option<Arc<CachedFile>>>,
    fetching: Fetches,
    pages: Pages,
    opening: Mutex<std::collections::HashMap<(u128, Bytes), Flight>>,
    /// Pages that are being asked about.
    listing: turns::Turns,
    /// Files on their way that nobody has opened yet.
    coming: walk::Coming,
    read_there: atime::ReadThere,
    ahead: Arc<Semaphore>,
    fetches: Semaphore,
    /// Permits for fetches on behalf of other nodes. Apart from `fetches`: a fetch that has one of those may wait for
    /// another node's fetch, and that for one of this node.
    for_peers: Arc<Semaphore>,
    nonce: AtomicU64,
    /// Counts beginnings and ends of our own changes.
    changes: AtomicU64,
    /// Questions begun before this count of our changes tell nothing of objects that were not known.
    floor: AtomicU64,
    /// Counts objects that became known.
    admitted: AtomicU64,
    /// For names, over all directories.
    names: Arc<Room>,
    /// The other nodes that cache the same source, if there are any.
    shared: Option<Sharing>,
}

/// Objects that are known at once.
fn objects_max(options: &CachedOptions) -> usize {
    usize::try_from(options.metadata_bytes / OBJECT_BYTES).unwrap_or(usize::MAX).max(1024)
}

/// Names that are remembered at once.
fn names_max(options: &CachedOptions) -> i64 {
    (options.metadata_bytes / NAMES_SHARE / NAME_BYTES).cast_signed()
}

/// The stable number that a cache accounts an export's data to.
pub fn export_number(name: &str) -> u64 {
    xxh3_64(name.as_bytes())
}

impl CachedSource {
    /// `name`: the export's; `url`: the source's, which keys of its data begin with. `seed` makes names of contents
    /// that were never used before.
    pub fn new(
        (name, url): (&str, &str),
        remote: Arc<dyn RemoteSource>,
        cache: Arc<Cache>,
        options: CachedOptions,
        seed: u64,
    ) -> Arc<Self> {
        Self::build((name, url), remote, cache, options, seed, None)
    }

    /// As [`CachedSource::new`], for one of several nodes.
    pub fn shared(
        (name, url): (&str, &str),
        sharing: Sharing,
        cache: Arc<Cache>,
        options: CachedOptions,
        seed: u64,
    ) -> Arc<Self> {
        let (remote, source) = (sharing.source.clone(), sharing.source.clone());
        let cached = Self::build((name, url), remote, cache, options, seed, Some(sharing));
        let subject: Arc<dyn forebay_coherence::coherence::Subject> = cached.clone();
        source.serve(&subject);
        cached
    }

    fn build(
        (name, url): (&str, &str),
        remote: Arc<dyn RemoteSource>,
        cache: Arc<Cache>,
        options: CachedOptions,
        seed: u64,
        shared: Option<Sharing>,
    ) -> Arc<Self> {
        Arc::new(Self {
            remote,
            counters: CachedCounters::new(name),
            export: export_number(name),
            seed: xxh3_64(url.as_bytes()),
            stamps_changes: url.starts_with("nfs3://"),
            table: Table::new(objects_max(&options)),
            root: RwLock::new(None),
            fetching: Fetches::default(),
            pages: page::no_pages(options.metadata_bytes / NAMES_SHARE),
            opening: Mutex::default(),
            listing: turns::Turns::default(),
            coming: Mutex::default(),
            read_there: atime::ReadThere::new(url),
            ahead: Arc::new(Semaphore::new(data::ahead_limit(cache.stats().ram.capacity))),
            fetches: Semaphore::new(data::fetch_limit(cache.stats().ram.capacity)),
            for_peers: Arc::new(Semaphore::new(data::fetch_limit(cache.stats().ram.capacity))),
            nonce: AtomicU64::new(seed),
            changes: AtomicU64::new(0),
            floor: AtomicU64::new(0),
            admitted: AtomicU64::new(0),
            shared,
            cache,
            names: Room::new(names_max(&options)),
            options: RwLock::new(options),
        })
    }

    pub fn remote(&self) -> &Arc<dyn RemoteSource> {
        &self.remote
    }

    /// What keeps its data.
    pub fn cache(&self) -> &Arc<Cache> {
        &self.cache
    }

    /// Counters of what the cache did.
    pub fn counters(&self) -> &CachedCounters {
        &self.counters
    }

    /// How long what is cached may be believed.
    pub fn policy(&self) -> Policy {
        self.options.read().policy
    }

    /// How it is used.
    pub fn options(&self) -> CachedOptions {
        *self.options.read()
    }

    /// Uses it so from now on. What is cached stays, as far as there is room for it and it may be believed.
    pub fn reshape(&self, options: CachedOptions) {
        let before = std::mem::replace(&mut *self.options.write(), options);
        // What was believed for longer is to be looked at again.
        self.next_change();
        if before.metadata_bytes != options.metadata_bytes {
            self.table.set_capacity(objects_max(&options));
            self.pages.set_capacity(options.metadata_bytes / NAMES_SHARE);
            self.names.grow(names_max(&options) - names_max(&before));
        }
    }

    /// A name for a content that has none of its own yet. Random enough not to meet another.
    fn fresh(&self) -> u64 {
        let number = self.nonce.fetch_add(0x9e37_79b9_7f4a_7c15, Ordering::Relaxed);
        xxh3_64(&number.to_be_bytes())
    }

    fn key_of(&self, id: &ObjectId) -> u128 {
        let mut bytes = [0_u8; 8 + SOURCE_HANDLE_MAX];
        let handle = id.handle.as_bytes();
        bytes[..8].copy_from_slice(&id.fsid.0.to_be_bytes());
        bytes[8..8 + handle.len()].copy_from_slice(handle);
        // As many bits as the cluster's names of files have.
        FileKey::of_digest(xxh3_128_with_seed(&bytes[..8 + handle.len()], self.seed)).to_u128()
    }

    /// Whether what is known of an object may be told for an operation that begins now.
    fn holds(&self, file: &CachedFile, state: &file::State, need: Need, now: Instant) -> bool {
        state.is_fresh(&self.policy(), need, now) && self.may_tell(file, state)
    }

    /// Whether no other node can have changed it. A node on its own has nobody to ask.
    fn may_tell(&self, file: &CachedFile, state: &file::State) -> bool {
        let Some(shared) = &self.shared else { return true };
        let Some(asked) = state.asked.filter(|_| state.changing == 0) else { return false };
        shared.coherence().holds(file.cluster_key(), state.grant, asked)
    }

    /// Whether it may be told although the source cannot be asked. In a cluster another node might be able to, and
    /// change it: unless the export says that reads are to go on whatever happens, it must be known that none has.
    fn may_serve_stale(&self, file: &CachedFile, state: &file::State) -> bool {
        let policy = self.policy();
        state.is_servable(&policy, Instant::now())
            && (policy.on_partition == OnPartition::Serve || self.may_tell(file, state))
    }

    /// Whether a change of an object is under way in the cluster, as far as this node knows.
    fn is_changing(&self, key: FileKey) -> bool {
        self.shared.as_ref().is_some_and(|shared| shared.coherence().is_changing(key))
    }

    /// Whether this node knows of all changes of an object.
    fn is_mine(&self, key: FileKey) -> bool {
        self.shared.as_ref().is_none_or(|shared| shared.coherence().route(key) == Route::Mine)
    }

    /// The question, with who answered it. The source's answer is tentative while the object is being changed; a change
    /// that ended since the question was asked is noticed otherwise.
    fn answered(&self, asked: Asked, told_by: &AttributeSource, key: FileKey) -> Asked {
        match told_by {
            AttributeSource::Source if self.is_changing(key) => asked.told_by(&AttributeSource::Tentative),
            told_by => asked.told_by(told_by),
        }
    }

    /// What was cached of a tentative version before this node became the object's owner may be of another one that
    /// looks the same.
    fn renew_if_new_owner(&self, file: &CachedFile, state: &mut file::State) {
        let Some(shared) = self.shared.as_ref().filter(|_| !state.version.is_stable()) else { return };
        let since = shared.coherence().owned_since(file.cluster_key());
        if since.is_some_and(|since| state.asked.is_none_or(|asked| asked < since)) {
            state.renew(self.fresh());
        }
    }

    /// Attributes came; see [`file::State::observe`].
    fn observe(
        &self,
        file: &CachedFile,
        state: &mut file::State,
        (attributes, asked): (&FileAttributes, Asked),
        told_by: &AttributeSource,
    ) -> bool {
        let answered = self.answered(asked, told_by, file.cluster_key());
        if answered.answered_by != file::AnsweredBy::Unverified {
            self.renew_if_new_owner(file, state);
        }
        let is_news = state.observe(attributes, answered, self.fresh(), &self.policy());
        if let (true, AttributeSource::Owner(grant)) = (is_news, told_by) {
            grant.accept();
        }
        is_news
    }

    /// The moment before a question.
    fn asking(&self) -> Asked {
        let epoch = self.changes.load(Ordering::Acquire);
        Asked { epoch, at: Instant::now(), wall: wall(), answered_by: file::AnsweredBy::Source }
    }

    /// A number for the beginning or the end of a change.
    fn next_change(&self) -> u64 {
        self.changes.fetch_add(1, Ordering::AcqRel) + 1
    }

    /// Makes an object known, or what is known of it newer.
    fn admit(
        &self,
        id: &ObjectId,
        attributes: &FileAttributes,
        asked: Asked,
        told_by: &AttributeSource,
    ) -> Arc<CachedFile> {
        let key = self.key_of(id);
        if let Some(file) = self.table.get(key) {
            if file.kind() == attributes.kind {
                self.observe(&file, &mut file.state(), (attributes, asked), told_by);
                return file;
            }
            // A source that gives an old handle to another object.
            file.state().gone = true;
            self.table.remove(key);
        }
        let is_root = self.root.read().as_ref().is_some_and(|root| root.is(id));
        let answered = self.answered(asked, told_by, FileKey::of_digest(key));
        let new = || self.new_file(FileIdentity { id: *id, key, is_root }, attributes.clone(), answered);
        let file = self.table.get_or_insert_with(key, new);
        if let AttributeSource::Owner(grant) = told_by {
            grant.accept();
        }
        file
    }

    fn new_file(&self, identity: FileIdentity, attributes: FileAttributes, asked: Asked) -> CachedFile {
        self.admitted.fetch_add(1, Ordering::AcqRel);
        let names = (attributes.kind == FileKind::Directory).then(|| Names::new(self.names.clone()));
        let file = CachedFile::new(identity, attributes, asked, names, self.fresh(), &self.policy());
        let floor = self.floor.load(Ordering::Acquire);
        if asked.epoch < floor {
            // It may have been changed since the question was asked, by somebody who did not find it here: nothing that
            // came with the answer is worth keeping.
            let mut state = file.state();
            (state.asked, state.epoch) = (None, floor);
        }
        file
    }

    /// As [`CachedSource::admit`], with what came along: rights and small data.
    async fn admit_seen(
        &self,
        user: &Credentials,
        seen: &SeenObject,
        known: Option<&Arc<CachedFile>>,
        asked: Asked,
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
        if let Some(data) = &seen.data {
            self.keep_small(&file, &seen.attributes, data, asked).await;
        }
        file
    }

    /// The root, if it is known.
    pub fn root_now(&self) -> Option<Arc<CachedFile>> {
        self.root.read().clone().filter(|root| !root.state().gone)
    }

    pub async fn root(&self, user: &Credentials) -> Result<Arc<CachedFile>, SourceError> {
        let asked = self.asking();
        let seen = self.remote.root(&for_client(user)).await?;
        let key = self.key_of(&seen.id);
        let root = self.new_file(FileIdentity { id: seen.id, key, is_root: true }, seen.attributes, asked);
        let mut known = self.root.write();
        // Somebody else may have been faster.
        if let Some(root) = known.as_ref().filter(|root| root.is(&seen.id) && !root.state().gone) {
            return Ok(root.clone());
        }
        let root = Arc::new(root);
        self.table.insert(root.clone());
        *known = Some(root.clone());
        Ok(root)
    }

    /// An object by its handle, if it is known.
    pub fn resolve_now(&self, fsid: SourceFsid, handle: &SourceHandle) -> Option<Arc<CachedFile>> {
        let key = self.key_of(&ObjectId { fsid, handle: *handle });
        self.table.get(key).filter(|file| !file.state().gone)
    }

    /// An object by its handle, asked about only if it is not known.
    async fn object(&self, user: &Credentials, id: &ObjectId) -> Result<Arc<CachedFile>, SourceError> {
        match self.resolve_now(id.fsid, &id.handle) {
            Some(file) => Ok(file),
            None => self.resolve(user, id.fsid, &id.handle).await,
        }
    }

    /// An object by its handle.
    pub async fn resolve(
        &self,
        user: &Credentials,
        fsid: SourceFsid,
        handle: &SourceHandle,
    ) -> Result<Arc<CachedFile>, SourceError> {
        if self.root_now().is_none() {
            // Whether it is the root must be known before it is climbed from.
            self.root(user).await?;
        }
        let id = ObjectId { fsid, handle: *handle };
        let asked = self.asking();
        let seen = self.lookup_attributes(user, Place::Object(id), Want::default()).await?;
        Ok(self.admit(&id, &seen.attributes, asked, &seen.attributes_from))
    }

    /// Asks about one place; what is not there is an error.
    async fn lookup_attributes(&self, user: &Credentials, place: Place, want: Want) -> Result<SeenObject, SourceError> {
        self.remote.lookup_attributes(&for_client(user), &place, want).await?.object
    }

    /// Space of the object's file system.
    pub async fn space(&self, user: &Credentials, file: &CachedFile) -> Result<SpaceAttributes, SourceError> {
        self.remote.space(&for_client(user), &file.id()).await
    }

    /// The directory above; `None` at the export's root.
    pub async fn parent(&self, user: &Credentials, dir: &CachedFile) -> Result<Option<Arc<CachedFile>>, SourceError> {
        if dir.is_root() {
            return Ok(None);
        }
        let asked = self.asking();
        let seen = self.remote.parent(&for_client(user), &dir.id()).await?;
        Ok(Some(self.admit(&seen.id, &seen.attributes, asked, &seen.attributes_from)))
    }

    /// Lets go of all that is known, but not of data: the next questions go to the source.
    pub fn forget_all(&self) {
        self.table.clear();
        self.pages.clear();
        if let Some(root) = self.root_now() {
            root.state().asked = None;
            self.table.insert(root.clone());
        }
    }
}

impl fmt::Debug for CachedSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CachedSource").field("remote", &self.remote).finish_non_exhaustive()
    }
}

fn for_client(user: &Credentials) -> OnBehalf {
    OnBehalf { user: user.clone(), purpose: Purpose::Client }
}

/// Now, in nanoseconds since 1970.
fn wall() -> i128 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    since.as_nanos().try_into().unwrap_or(i128::MAX)
}
