//! The owner's side of peer requests: attributes, lookups, directory pages and chunks.
//!
//! Replies come from this node's cache or from the source. The coherence layer decides whether they carry a grant.
//!
//! Invariants:
//! * A grant is issued under the object's lock, and only for attributes that this node itself could serve at that
//!   moment.
//! * Names come with directory attributes of the same version, or with unverified ones. Under newer attributes,
//!   outdated names would appear current.

use std::{
    collections::HashMap,
    sync::{Arc, Weak},
    time::Instant,
};

use async_trait::async_trait;
use bytes::Bytes;
use forebay_cluster::chunks::{Caller, ChunkProvider, Coming, Provided};
use forebay_coherence::{
    Grant, Refusal,
    coherence::Subject,
    messages::{Answer, AttributeGrant, Found, Listed, ListedEntry, LookupReply, Message, Named, Question, Validity},
};
use forebay_meta::state::{FileKey, NodeId};
use forebay_proto::cluster::{
    RingEpoch,
    frame::{ChunkRange, Fetch, Priority, Refusal::Failed},
};
use forebay_store::{Cache, ChunkKey};
use forebay_vfs::{
    Credentials, FileKind, ObjectId, SourceError,
    remote::{LookupOptions, LookupTarget, Purpose, RequestContext},
};
use futures_util::{FutureExt, future::BoxFuture};
use parking_lot::RwLock;

use crate::{
    CachedFile, CachedSource,
    cluster::source::PREFETCH_MARK,
    data::{NotPulled, Stale, WantedChunk},
    directory::{FetchedPage, KnownName},
    file::{ChangeEnded, Freshness, digest},
    for_client,
    policy::version_of,
};

/// The maximum bytes of small-file data that are piggybacked on one reply.
const DATA_MAX: usize = 2 << 20;
/// The maximum size of a directory page for a peer, in bytes as the source counts them.
const LISTED_MAX: u32 = 512 << 10;

/// The requesting node and its ring epoch.
#[derive(Clone, Copy, Debug)]
struct Asker {
    node: NodeId,
    epoch: u64,
}

fn need_of(want: LookupOptions) -> Freshness {
    if want.open { Freshness::Open } else { Freshness::Window }
}

impl CachedSource {
    /// The request context and the chunk of a [`Question::Pull`]; `None` for any other request.
    fn wanted(&self, question: Question) -> Option<(RequestContext, WantedChunk)> {
        let Question::Pull { user, object, attributes, content, is_stable, index } = question else { return None };
        let key = ChunkKey { file: self.attributes.key_of(&object), version: content, index };
        Some((for_client(&user), WantedChunk { id: object, key, attributes: *attributes, is_stable }))
    }

    /// Whether this node owns every object in a request. Otherwise it would forward the request to the presumed owner,
    /// which may be the requester, and the two would deadlock.
    async fn owns_what_is_asked(&self, epoch: u64, question: &Question) -> bool {
        let Some(sharing) = &self.context.cluster else { return true };
        let key = |object: &ObjectId| FileKey::of_digest(self.attributes.key_of(object));
        let keys: Vec<FileKey> = match question {
            Question::Look { places, .. } => {
                let object =
                    |(LookupTarget::Object(object) | LookupTarget::Name(object, _), _): &(LookupTarget, u64)| {
                        key(object)
                    };
                places.iter().map(object).collect()
            }
            Question::List { dir, .. } => vec![key(&dir.0)],
            _ => return true,
        };
        sharing.coherence().owns(epoch, keys).await
    }

    /// An object's valid cached attributes, with a grant if one can be issued now.
    fn grant(&self, asker: Asker, number: u64, file: &CachedFile, need: Freshness) -> Option<AttributeGrant> {
        let coherence = self.context.cluster.as_ref()?.coherence();
        let now = Instant::now();
        let state = file.state();
        if state.gone || !self.attributes.is_valid(file, &state, need, now) {
            return None;
        }
        let validity = match coherence.grant(asker.node, asker.epoch, file.cluster_key(), number) {
            Grant::Believe { incarnation } => Validity::Believe(incarnation),
            Grant::Once => Validity::Once,
            Grant::Refused(_) => return None,
        };
        // Data that was carried across mutations is older than the attributes. Dentries are carried only with proof.
        let carried = if file.kind() == FileKind::Regular { state.carried_for() } else { std::time::Duration::ZERO };
        let age = state.asked.map_or(0, |asked| (now.saturating_duration_since(asked) + carried).as_millis());
        Some(AttributeGrant {
            attributes: state.attributes.clone(),
            content: state.content(),
            is_stable: state.version.is_stable(),
            age_ms: u32::try_from(age).unwrap_or(u32::MAX),
            validity,
        })
    }

    /// Fetches an object's attributes from the source, for a single use without a grant.
    async fn found_at_source(
        &self,
        user: &Credentials,
        id: &ObjectId,
        want: LookupOptions,
    ) -> Result<Found, SourceError> {
        let want = LookupOptions { read: 0, open: true, ..want };
        // Checked before the request, because the reply fully reflects any mutation that had ended by then.
        let is_changing = self.context.is_changing(FileKey::of_digest(self.attributes.key_of(id)));
        let seen =
            self.context.remote.lookup_attributes(&for_client(user), &LookupTarget::Object(*id), want).await?.object?;
        let validity = if is_changing { Validity::Tentative } else { Validity::Once };
        let grant = AttributeGrant { validity, ..AttributeGrant::once(seen.attributes) };
        Ok(Found { id: *id, grant, access: seen.access, data: None })
    }

    /// Serves a peer's request for an object by filehandle.
    async fn lookup_object_for(
        self: &Arc<Self>,
        asker: Asker,
        user: &Credentials,
        (id, number): (ObjectId, u64),
        want: LookupOptions,
    ) -> Result<Found, SourceError> {
        let need = need_of(want);
        let file = self.attributes.object(user, &id).await?;
        if want.open && want.access && want.read > 0 {
            self.data.refresh_opened(user, &file, Stale::Serve).await?;
        }
        // A request for the access mask also revalidates the attributes.
        let access = if want.access { Some(self.access(user, &file).await?) } else { None };
        if !want.access || want.open && want.read == 0 && self.policy().caches_attributes() {
            self.attributes.revalidate(user, &file, need).await?;
        }
        let Some(grant) = self.grant(asker, number, &file, need) else {
            return self.found_at_source(user, &id, want).await;
        };
        let size = grant.attributes.size;
        let is_wanted = file.kind() == FileKind::Regular && size > 0 && size <= u64::from(want.read);
        let data = if is_wanted { self.data.whole_in_ram(&file, grant.content, 0, size) } else { None };
        Ok(Found { id, grant, access, data })
    }

    /// Serves a peer's lookup in a directory that this node owns. The object's attributes are unverified, because only
    /// its own file owner can validate them.
    async fn lookup_name_for(
        self: &Arc<Self>,
        asker: Asker,
        user: &Credentials,
        (dir, name, number): (ObjectId, &Bytes, u64),
        want: LookupOptions,
    ) -> Result<LookupReply, SourceError> {
        let need = need_of(want);
        let dir = self.attributes.object(user, &dir).await?;
        let is_uncached = matches!(self.directories.resolve_name(user, &dir, name), KnownName::Unknown);
        if want.open && !is_uncached {
            self.attributes.revalidate(user, &dir, Freshness::Open).await?;
        }
        // Read before the lookup, because its result must not be older than the attributes that are sent with it.
        let before = dir.state().attributes.clone();
        let (found, before) = if is_uncached && dir.kind() == FileKind::Directory {
            let (found, with_name) = self.directories.lookup_uncached(user, &dir, name).await;
            (found, with_name.unwrap_or(before))
        } else {
            (self.lookup(user, &dir, name).await, before)
        };
        let key = match &found {
            Ok(file) => Some(file.key()),
            Err(SourceError::Errno(libc::ENOENT)) => None,
            Err(error) => return Err(*error),
        };
        // The grant is sent only if the granted version of the directory has exactly this dentry.
        let grant = self.grant(asker, number, &dir, need).filter(|grant| {
            let state = dir.state();
            state.content() == grant.content && state.name(name) == Some(key)
        });
        let directory = grant.unwrap_or_else(|| AttributeGrant::unverified(before));
        let object = found.map(|file| {
            let grant = AttributeGrant::unverified(file.state().attributes.clone());
            Found { id: file.id(), grant, access: None, data: None }
        });
        Ok(LookupReply { directory: Some(directory), object })
    }

    async fn lookup_all_for(
        self: &Arc<Self>,
        asker: Asker,
        user: &Credentials,
        places: Vec<(LookupTarget, u64)>,
        want: LookupOptions,
    ) -> Answer {
        let is_marked = !want.access && want.read == PREFETCH_MARK;
        let want = if is_marked { LookupOptions { read: 0, ..want } } else { want };
        // With ACCESS, only the prefetcher sends batches, or requests data without an open.
        let is_prefetch = is_marked || want.access && (places.len() > 1 || want.read > 0 && !want.open);
        if (is_prefetch || places.len() > 1)
            && let Err(error) = self.refresh_many(user, &places, want, is_prefetch).await
        {
            return Answer::Seen(places.iter().map(|_| Err(error)).collect());
        }
        let all = places.into_iter().map(|(place, number)| async move {
            match place {
                LookupTarget::Object(id) => {
                    let object = self.lookup_object_for(asker, user, (id, number), want).await;
                    Ok(LookupReply { directory: None, object })
                }
                LookupTarget::Name(dir, name) => self.lookup_name_for(asker, user, (dir, &name, number), want).await,
            }
        });
        let mut seen = futures_util::future::join_all(all).await;
        // Data that would make the message too long is left out. The peer fetches it as chunks.
        let mut left = DATA_MAX;
        for found in seen.iter_mut().flatten().filter_map(|reply| reply.object.as_mut().ok()) {
            let length = found.data.as_ref().map_or(0, Bytes::len);
            match left.checked_sub(length) {
                Some(rest) => left = rest,
                None => found.data = None,
            }
        }
        Answer::Seen(seen)
    }

    /// Revalidates the objects of a request in a batch, which saves round trips when each is served afterwards. Fails
    /// only for a prefetch, whose objects must not be requested one by one instead.
    async fn refresh_many(
        self: &Arc<Self>,
        user: &Credentials,
        places: &[(LookupTarget, u64)],
        want: LookupOptions,
        is_prefetch: bool,
    ) -> Result<(), SourceError> {
        let by = if is_prefetch { crate::speculative(user) } else { for_client(user) };
        let (need, policy, now) = (need_of(want), self.policy(), Instant::now());
        // The objects that need a request: with their data, and without.
        let (mut to_read, mut to_revalidate) = (Vec::new(), Vec::new());
        for (place, _) in places {
            let LookupTarget::Object(id) = place else { continue };
            let Some(file) = self.resolve_now(id.fsid, &id.handle) else {
                to_read.push(place.clone());
                continue;
            };
            let at = if is_prefetch { now + policy.prefetch_margin(file.kind()) } else { now };
            let state = file.state();
            let lacks_access =
                want.access && state.rights(digest(user), self.attributes.rights_since(&file, at)).is_none();
            if (1..=want.read).contains(&self.data.worth_reading(&file, &state)) {
                to_read.push(place.clone());
            } else if lacks_access || !self.attributes.is_valid(&file, &state, need, at) {
                to_revalidate.push(place.clone());
            }
        }
        if want.read == 0 {
            to_revalidate.append(&mut to_read);
        }
        let refresh = async |targets: Vec<LookupTarget>, read| {
            if targets.is_empty() {
                return Ok(());
            }
            if is_prefetch && self.context.remote.load().is_congested {
                return Err(SourceError::Unavailable);
            }
            let asked = self.attributes.stamp_request();
            let all = self.context.remote.lookup_attributes_many(&by, &targets, LookupOptions { read, ..want }).await?;
            for object in all.into_iter().filter_map(|seen| seen.and_then(|seen| seen.object).ok()) {
                self.data.admit_seen(user, &object, None, asked).await;
            }
            Ok(())
        };
        let (read, revalidated) = tokio::join!(refresh(to_read, want.read), refresh(to_revalidate, 0));
        if is_prefetch { read.and(revalidated) } else { Ok(()) }
    }

    /// Serves a peer's READDIR of a directory that this node owns.
    async fn list_for(
        self: &Arc<Self>,
        asker: Asker,
        user: &Credentials,
        (dir, number): (ObjectId, u64),
        (mut cookie, verifier, bytes): (u64, u64, u32),
    ) -> Result<Listed, SourceError> {
        let dir = self.attributes.object(user, &dir).await?;
        let may = self.access(user, &dir).await?;
        if !may.read {
            return Err(SourceError::Errno(libc::EACCES));
        }
        if cookie != 0 && dir.state().verifier() == 0 {
            dir.state().more_mut().verifier = verifier;
        }
        self.attributes.revalidate(user, &dir, Freshness::Window).await?;
        let before = dir.state().attributes.clone();
        loop {
            let known = if may.execute { self.directories.page_now(&dir, cookie) } else { None };
            let FetchedPage { page: resolved, content, is_fresh } = match known {
                Some((page, content)) => FetchedPage { page, content: Some(content), is_fresh: false },
                None => {
                    self.directories.page(&for_client(user), &dir, (cookie, bytes as usize), may.execute, false).await?
                }
            };
            let page = &resolved.page;
            if resolved.is_empty() && !page.eof {
                // The page has only hidden entries.
                cookie = page.last;
                continue;
            }
            let grant =
                self.grant(asker, number, &dir, Freshness::Window).filter(|grant| Some(grant.content) == content);
            let entries = resolved.entries().map(|entry| ListedEntry {
                cookie: entry.cookie,
                name: entry.name.clone(),
                object: entry.object.map(|file| (file.id(), entry.attributes(file))),
            });
            return Ok(Listed {
                directory: grant.unwrap_or_else(|| AttributeGrant::unverified(before)),
                verifier: page.verifier,
                entries: entries.collect(),
                eof: page.eof,
                fresh: is_fresh,
            });
        }
    }
}

#[async_trait]
impl Subject for CachedSource {
    fn key(&self, object: &ObjectId) -> FileKey {
        FileKey::of_digest(self.attributes.key_of(object))
    }

    fn change_begins(&self, object: &ObjectId) -> Option<u64> {
        let file = self.attributes.table.get(self.attributes.key_of(object))?;
        let mut state = file.state();
        let ticket = self.attributes.next_change();
        state.begin_change(ticket);
        Some(ticket)
    }

    fn change_ends(&self, object: &ObjectId, began: Option<u64>, after: Option<&forebay_vfs::FileAttributes>) {
        let epoch = self.attributes.next_change();
        let Some(file) = self.attributes.table.get(self.attributes.key_of(object)) else {
            // A request in flight could still create an entry with the state before the mutation.
            self.attributes.raise_floor(epoch);
            return;
        };
        let mut state = file.state();
        if began.is_none() {
            let ticket = self.attributes.next_change();
            state.begin_change(ticket);
        }
        let (nonce, policy) = (self.attributes.next_nonce(), self.policy());
        // The peer's post-operation attributes are current only if no other mutation overlapped with its own.
        let is_alone = state.changing == 1 && Some(state.epoch) == began;
        let after = after.filter(|after| after.kind == file.kind() && is_alone);
        let ended = ChangeEnded { after, began: Instant::now(), epoch, kept: None, is_alone };
        state.end_change(ended, nonce, &policy);
    }

    fn has_version(&self, file: FileKey, version: u64) -> bool {
        self.attributes.table.peek(file.to_u128()).is_some_and(|file| version_of(&file.state().attributes) == version)
    }

    fn supersede(&self, key: FileKey, version: u64) -> bool {
        let is_valid = |file: Arc<CachedFile>| {
            let state = file.state();
            state.asked.is_some() && version_of(&state.attributes) == version
        };
        if self.attributes.table.peek(key.to_u128()).is_some_and(is_valid) {
            return false;
        }
        // Recorded first, so that a concurrent reply is either rejected by the report or found in the table below.
        self.attributes.record_report(key, version);
        if let Some(file) = self.attributes.table.peek(key.to_u128()) {
            let mut state = file.state();
            if version_of(&state.attributes) != version {
                // The post-operation attributes of a mutation in flight may predate the reported version.
                let epoch = (state.changing > 0).then(|| self.attributes.next_change());
                state.invalidate(epoch);
            }
        }
        true
    }

    fn names(&self, dir: &ObjectId, names: &[Bytes]) -> Vec<Named> {
        let dir = self.attributes.table.get(self.attributes.key_of(dir));
        let known = |name: &Bytes| match dir.as_ref().map(|dir| self.directories.known_name(dir, name)) {
            Some(KnownName::Here(file)) => Named::Object(file.id()),
            Some(KnownName::Missing) => Named::Missing,
            Some(KnownName::Unknown) | None => Named::Unknown,
        };
        names.iter().map(known).collect()
    }

    async fn answer(self: Arc<Self>, from: NodeId, epoch: u64, question: Question) -> Answer {
        let asker = Asker { node: from, epoch };
        if !self.owns_what_is_asked(epoch, &question).await {
            return Answer::Refused(Refusal::NotOwner);
        }
        match question {
            Question::Look { user, places, want } => self.lookup_all_for(asker, &user, places, want).await,
            Question::List { user, dir, cookie, verifier, bytes } => {
                match self.list_for(asker, &user, dir, (cookie, verifier, bytes.min(LISTED_MAX))).await {
                    Ok(listed) => Answer::Page(Box::new(listed)),
                    Err(error) => Answer::Failed(error),
                }
            }
            question => match self.wanted(question) {
                Some((by, wanted)) => match self.data.pull_for_peer(&by, epoch, wanted).await {
                    Ok(bytes) => Answer::Pulled(bytes.is_some()),
                    Err(NotPulled::Elsewhere) => Answer::Refused(Refusal::NotOwner),
                    Err(NotPulled::Failed(error)) => Answer::Failed(error),
                },
                None => Answer::Failed(SourceError::BadHandle),
            },
        }
    }
}

/// Serves chunks to peers.
pub struct ChunkService {
    cache: Arc<Cache>,
    sources: RwLock<HashMap<u64, Weak<CachedSource>>>,
}

impl std::fmt::Debug for ChunkService {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ChunkService").finish_non_exhaustive()
    }
}

impl ChunkService {
    pub fn new(cache: Arc<Cache>) -> Self {
        Self { cache, sources: RwLock::default() }
    }

    /// Registers a source, so that peers can request fills from it and join its fills in flight.
    pub fn add(&self, source: &Arc<CachedSource>) {
        self.sources.write().insert(source.data.export, Arc::downgrade(source));
    }

    fn pulling(&self, key: &ChunkKey) -> Option<BoxFuture<'static, Option<Bytes>>> {
        let sources = self.sources.read();
        sources.values().filter_map(Weak::upgrade).find_map(|source| source.data.pulling(key))
    }

    /// The source with this cluster-wide name.
    fn source(&self, name: &str) -> Option<Arc<CachedSource>> {
        let is_named = |source: &Arc<CachedSource>| {
            source.context.cluster.as_ref().is_some_and(|sharing| sharing.source.name() == name)
        };
        self.sources.read().values().filter_map(Weak::upgrade).find(is_named)
    }

    /// Fills a chunk as the encoded request `how` describes.
    async fn pull(&self, key: ChunkKey, how: Bytes, priority: Priority) -> Result<Option<Bytes>, NotPulled> {
        const UNKNOWN: NotPulled = NotPulled::Failed(SourceError::Unavailable);
        let Some(Message::Of { export, epoch, question }) = Message::decode(&how) else { return Err(UNKNOWN) };
        let source = self.source(&export).ok_or(UNKNOWN)?;
        let (by, wanted) = source.wanted(*question).filter(|(_, wanted)| wanted.key == key).ok_or(UNKNOWN)?;
        let purpose = if priority == Priority::ReadAhead { Purpose::Ahead } else { Purpose::Client };
        source.data.pull_for_peer(&RequestContext { purpose, ..by }, epoch, wanted).await
    }

    /// Provides a chunk from the cache, or from `get` on a miss.
    fn provide<'a>(
        &'a self,
        (key, range): (ChunkKey, ChunkRange),
        get: impl Future<Output = Provided> + Send + 'a,
    ) -> BoxFuture<'a, Provided> {
        if let Some(bytes) = self.cache.ram(&key) {
            return std::future::ready(part(&bytes, range)).boxed();
        }
        async move {
            match self.cache.get(&key).await {
                Some((bytes, _)) => part(&bytes, range),
                None => get.await,
            }
        }
        .boxed()
    }
}

/// The requested range of a chunk.
fn part(bytes: &Bytes, range: ChunkRange) -> Provided {
    let end = (range.offset() + range.length()).min(bytes.len());
    let begin = range.offset().min(end);
    Provided::Data { bytes: bytes.slice(begin..end), eof: end == bytes.len() && end < range.offset() + range.length() }
}

fn key_of(fetch: &Fetch) -> Option<ChunkKey> {
    let version = fetch.version.content()?;
    Some(ChunkKey { file: fetch.file.to_u128(), version, index: fetch.chunk })
}

impl ChunkProvider for ChunkService {
    fn epoch(&self) -> RingEpoch {
        // The content of a chunk key never changes, so peers with an older ring can be served too.
        RingEpoch(0)
    }

    fn fetch(&self, _caller: Caller, fetch: Fetch) -> BoxFuture<'_, Provided> {
        let Some(key) = key_of(&fetch) else { return std::future::ready(Provided::Miss).boxed() };
        self.provide((key, fetch.range), async move {
            match self.pulling(&key) {
                Some(pulling) => pulling.await.map_or(Provided::Miss, |bytes| part(&bytes, fetch.range)),
                None => Provided::Miss,
            }
        })
    }

    fn want(&self, _caller: Caller, fetch: Fetch, how: Bytes, coming: Coming) -> BoxFuture<'_, Provided> {
        let Some(key) = key_of(&fetch) else { return std::future::ready(Provided::Refused(Failed)).boxed() };
        self.provide((key, fetch.range), async move {
            coming();
            match self.pull(key, how, fetch.priority).await {
                Ok(Some(bytes)) => part(&bytes, fetch.range),
                // The peer falls back to the source with its user's credentials, and sees the current version.
                Ok(None) | Err(NotPulled::Failed(_)) => Provided::Refused(Failed),
                Err(NotPulled::Elsewhere) => Provided::Stale(RingEpoch(0)),
            }
        })
    }
}
