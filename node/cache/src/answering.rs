//! What other nodes are told of this node's files.
//!
//! Owns: answers to their questions, out of what is known here or what the source says now. Never does: decide who may
//! believe them (the ring does).
//!
//! Invariants:
//! * What may be believed is what this node itself would tell at the very moment when it is granted, under the object's
//!   lock.
//! * Names come with a directory's attributes of the same state, or unverified: under newer attributes old names would
//!   look new.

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
    frame::{ChunkRange, Fetch, Refusal::Failed},
};
use forebay_store::{Cache, ChunkKey};
use forebay_vfs::{Credentials, FileKind, ObjectId, SourceError, remote::OnBehalf};
use futures_util::{FutureExt, future::BoxFuture};
use parking_lot::RwLock;

use super::{
    CachedFile, CachedSource, Need, Place, Want,
    directory::FetchedPage,
    far::{NotPulled, WantedChunk},
    file::ChangeEnded,
    for_client,
    names::KnownName,
};

/// Bytes of small files that come along in one answer.
const DATA_MAX: usize = 2 << 20;
/// Bytes of entries in one, as the source counts them.
const LISTED_MAX: u32 = 512 << 10;

/// The node that asks, and the ring that it goes by.
#[derive(Clone, Copy, Debug)]
struct Asker {
    node: NodeId,
    epoch: u64,
}

fn need_of(want: Want) -> Need {
    if want.open { Need::Open } else { Need::Window }
}

impl CachedSource {
    /// The chunk that a [`Question::Pull`] is about, and on whose behalf; `None` for another question.
    fn wanted(&self, question: Question) -> Option<(OnBehalf, WantedChunk)> {
        let Question::Pull { user, object, attributes, content, is_stable, index } = question else { return None };
        let key = ChunkKey { file: self.key_of(&object), version: content, index };
        Some((for_client(&user), WantedChunk { id: object, key, attributes: *attributes, is_stable }))
    }

    /// Whether this node owns all that it is asked about. If not it would ask the node that it takes for the owner,
    /// which may be the asker, and both would wait for each other.
    async fn owns_what_is_asked(&self, epoch: u64, question: &Question) -> bool {
        let Some(sharing) = &self.shared else { return true };
        let key = |object: &ObjectId| FileKey::of_digest(self.key_of(object));
        let keys: Vec<FileKey> = match question {
            Question::Look { places, .. } => {
                let object = |(Place::Object(object) | Place::Name(object, _), _): &(Place, u64)| key(object);
                places.iter().map(object).collect()
            }
            Question::List { dir, .. } => vec![key(&dir.0)],
            _ => return true,
        };
        sharing.coherence().owns(epoch, keys).await
    }

    /// The attributes that this node has cached of an object, with leave to believe them if that can be given now.
    fn grant(&self, asker: Asker, number: u64, file: &CachedFile, need: Need) -> Option<AttributeGrant> {
        let coherence = self.shared.as_ref()?.coherence();
        let now = Instant::now();
        let state = file.state();
        if state.gone || !self.holds(file, &state, need, now) {
            return None;
        }
        let validity = match coherence.grant(asker.node, asker.epoch, file.cluster_key(), number) {
            Grant::Believe { incarnation } => Validity::Believe(incarnation),
            Grant::Once => Validity::Once,
            Grant::Refused(_) => return None,
        };
        let age = state.asked.map_or(0, |asked| now.saturating_duration_since(asked).as_millis());
        Some(AttributeGrant {
            attributes: state.attributes.clone(),
            content: state.content(),
            is_stable: state.version.is_stable(),
            age_ms: u32::try_from(age).unwrap_or(u32::MAX),
            validity,
        })
    }

    /// An object as the source tells it now, to be used once.
    async fn found_at_source(&self, user: &Credentials, id: &ObjectId, want: Want) -> Result<Found, SourceError> {
        let want = Want { read: 0, open: true, ..want };
        // A change that was over before the source was asked is whole in what it says.
        let is_changing = self.is_changing(FileKey::of_digest(self.key_of(id)));
        let seen = self.remote.lookup_attributes(&for_client(user), &Place::Object(*id), want).await?.object?;
        let validity = if is_changing { Validity::Tentative } else { Validity::Once };
        let grant = AttributeGrant { validity, ..AttributeGrant::once(seen.attributes) };
        Ok(Found { id: *id, grant, access: seen.access, data: None })
    }

    /// Answers another node about an object by its handle.
    async fn lookup_object_for(
        self: &Arc<Self>,
        asker: Asker,
        user: &Credentials,
        (id, number): (ObjectId, u64),
        want: Want,
    ) -> Result<Found, SourceError> {
        let need = need_of(want);
        let file = self.object(user, &id).await?;
        if want.open && want.access {
            self.refresh_to_open(user, &file).await?;
        } else {
            self.refresh(user, &file, need).await?;
        }
        let access = if want.access { Some(self.access(user, &file).await?) } else { None };
        let Some(grant) = self.grant(asker, number, &file, need) else {
            return self.found_at_source(user, &id, want).await;
        };
        let size = grant.attributes.size;
        let is_wanted = file.kind() == FileKind::Regular && size > 0 && size <= u64::from(want.read);
        let data = if is_wanted { self.whole_in_ram(&file, grant.content, 0, size) } else { None };
        Ok(Found { id, grant, access, data })
    }

    /// Answers another node about a name in one of this node's directories. Its object's attributes come unverified:
    /// only that object's own owner knows them.
    async fn lookup_name_for(
        self: &Arc<Self>,
        asker: Asker,
        user: &Credentials,
        (dir, name, number): (ObjectId, &Bytes, u64),
        want: Want,
    ) -> Result<LookupReply, SourceError> {
        let need = need_of(want);
        let dir = self.object(user, &dir).await?;
        if want.open {
            self.refresh(user, &dir, Need::Open).await?;
        }
        // What the name stands for may be no older than the attributes that are told with it.
        let before = dir.state().attributes.clone();
        let found = self.lookup(user, &dir, name).await;
        let key = match &found {
            Ok(file) => Some(file.key()),
            Err(SourceError::Errno(libc::ENOENT)) => None,
            Err(error) => return Err(*error),
        };
        // The directory may be believed only if it is known to say just this.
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
        places: Vec<(Place, u64)>,
        want: Want,
    ) -> Answer {
        self.refresh_many(user, &places, want).await;
        let all = places.into_iter().map(|(place, number)| async move {
            match place {
                Place::Object(id) => {
                    let object = self.lookup_object_for(asker, user, (id, number), want).await;
                    Ok(LookupReply { directory: None, object })
                }
                Place::Name(dir, name) => self.lookup_name_for(asker, user, (dir, &name, number), want).await,
            }
        });
        let mut seen = futures_util::future::join_all(all).await;
        // What would make the message too long is fetched as chunks.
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

    /// Many objects are asked of the source in few round trips, before each is answered by itself.
    async fn refresh_many(self: &Arc<Self>, user: &Credentials, places: &[(Place, u64)], want: Want) {
        if places.len() < 2 {
            return;
        }
        let need = need_of(want);
        let now = Instant::now();
        let unknown = places.iter().filter_map(|(place, _)| match place {
            Place::Object(id) => {
                let is_told = |file: Arc<CachedFile>| {
                    let state = file.state();
                    // What is to come along is read with all the others, too.
                    let comes = (1..=want.read).contains(&self.worth_reading(&file, &state));
                    !comes && self.holds(&file, &state, need, now)
                };
                (!self.resolve_now(id.fsid, &id.handle).is_some_and(is_told)).then_some(Place::Object(*id))
            }
            Place::Name(..) => None,
        });
        let unknown: Vec<Place> = unknown.collect();
        let asked = self.asking();
        let Ok(all) = self.remote.lookup_attributes_many(&for_client(user), &unknown, want).await else { return };
        for object in all.into_iter().filter_map(|seen| seen.and_then(|seen| seen.object).ok()) {
            self.admit_seen(user, &object, None, asked).await;
        }
    }

    /// Entries of one of this node's directories.
    async fn list_for(
        self: &Arc<Self>,
        asker: Asker,
        user: &Credentials,
        (dir, number): (ObjectId, u64),
        (mut cookie, verifier, bytes): (u64, u64, u32),
    ) -> Result<Listed, SourceError> {
        let dir = self.object(user, &dir).await?;
        let may = self.access(user, &dir).await?;
        if !may.read {
            return Err(SourceError::Errno(libc::EACCES));
        }
        if cookie != 0 && dir.state().verifier() == 0 {
            dir.state().more_mut().verifier = verifier;
        }
        self.refresh(user, &dir, Need::Window).await?;
        let before = dir.state().attributes.clone();
        loop {
            let known = if may.execute { self.page_now(&dir, cookie) } else { None };
            let FetchedPage { page: resolved, content, is_fresh } = match known {
                Some((page, content)) => FetchedPage { page, content: Some(content), is_fresh: false },
                None => self.page(user, &dir, (cookie, bytes as usize), may.execute, false).await?,
            };
            let page = &resolved.page;
            if resolved.is_empty() && !page.eof {
                // Names that clients do not see.
                cookie = page.last;
                continue;
            }
            let grant = self.grant(asker, number, &dir, Need::Window).filter(|grant| Some(grant.content) == content);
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
        FileKey::of_digest(self.key_of(object))
    }

    fn change_begins(&self, object: &ObjectId) -> Option<u64> {
        let file = self.table.get(self.key_of(object))?;
        let mut state = file.state();
        let ticket = self.next_change();
        state.begin_change(ticket);
        Some(ticket)
    }

    fn change_ends(&self, object: &ObjectId, began: Option<u64>, after: Option<&forebay_vfs::FileAttributes>) {
        let epoch = self.next_change();
        let Some(file) = self.table.get(self.key_of(object)) else {
            // Questions under way may make it known yet, as it was.
            self.floor.fetch_max(epoch, std::sync::atomic::Ordering::AcqRel);
            return;
        };
        let mut state = file.state();
        if began.is_none() {
            let ticket = self.next_change();
            state.begin_change(ticket);
        }
        let (nonce, policy) = (self.fresh(), self.policy());
        let after = after.filter(|after| after.kind == file.kind() && began.is_some());
        let ended = ChangeEnded { after, began: Instant::now(), epoch, kept: None, is_alone: false };
        state.end_change(ended, nonce, &policy);
    }

    fn names(&self, dir: &ObjectId, names: &[Bytes]) -> Vec<Named> {
        let dir = self.table.get(self.key_of(dir));
        let known = |name: &Bytes| match dir.as_ref().map(|dir| self.known_name(dir, name)) {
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
                Some((by, wanted)) => match self.pull_for_peer(&by, epoch, wanted).await {
                    Ok(bytes) => Answer::Pulled(bytes.is_some()),
                    Err(NotPulled::Elsewhere) => Answer::Refused(Refusal::NotOwner),
                    Err(NotPulled::Failed(error)) => Answer::Failed(error),
                },
                None => Answer::Failed(SourceError::BadHandle),
            },
        }
    }
}

/// The chunks that other nodes are given.
pub struct SharedChunks {
    cache: Arc<Cache>,
    sources: RwLock<HashMap<u64, Weak<CachedSource>>>,
}

impl std::fmt::Debug for SharedChunks {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SharedChunks").finish_non_exhaustive()
    }
}

impl SharedChunks {
    pub fn new(cache: Arc<Cache>) -> Self {
        Self { cache, sources: RwLock::default() }
    }

    /// SharedChunks that are on their way into the cache for this source are given too.
    pub fn add(&self, source: &Arc<CachedSource>) {
        self.sources.write().insert(source.export, Arc::downgrade(source));
    }

    fn pulling(&self, key: &ChunkKey) -> Option<BoxFuture<'static, Option<Bytes>>> {
        let sources = self.sources.read();
        sources.values().filter_map(Weak::upgrade).find_map(|source| source.pulling(key))
    }

    /// The export that nodes with the same source call so.
    fn source(&self, name: &str) -> Option<Arc<CachedSource>> {
        let is_named =
            |source: &Arc<CachedSource>| source.shared.as_ref().is_some_and(|sharing| sharing.source.name() == name);
        self.sources.read().values().filter_map(Weak::upgrade).find(is_named)
    }

    /// Gets a chunk that is not here from the source, as its reader's node tells.
    async fn pull(&self, key: ChunkKey, how: Bytes) -> Result<Option<Bytes>, NotPulled> {
        const UNKNOWN: NotPulled = NotPulled::Failed(SourceError::Unavailable);
        let Some(Message::Of { export, epoch, question }) = Message::decode(&how) else { return Err(UNKNOWN) };
        let source = self.source(&export).ok_or(UNKNOWN)?;
        let (by, wanted) = source.wanted(*question).filter(|(_, wanted)| wanted.key == key).ok_or(UNKNOWN)?;
        source.pull_for_peer(&by, epoch, wanted).await
    }

    /// A chunk that is here, or what comes of getting it.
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

/// Part of a whole chunk.
fn part(bytes: &Bytes, range: ChunkRange) -> Provided {
    let end = (range.offset() + range.length()).min(bytes.len());
    let begin = range.offset().min(end);
    Provided::Data { bytes: bytes.slice(begin..end), eof: end == bytes.len() && end < range.offset() + range.length() }
}

fn key_of(fetch: &Fetch) -> Option<ChunkKey> {
    let version = fetch.version.content()?;
    Some(ChunkKey { file: fetch.file.to_u128(), version, index: fetch.chunk })
}

impl ChunkProvider for SharedChunks {
    fn epoch(&self) -> RingEpoch {
        // Contents have names that never change: whoever asks by an older ring may be told all the same.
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
            match self.pull(key, how).await {
                Ok(Some(bytes)) => part(&bytes, fetch.range),
                // The reader asks the source with his own rights, and hears what is there now.
                Ok(None) | Err(NotPulled::Failed(_)) => Provided::Refused(Failed),
                Err(NotPulled::Elsewhere) => Provided::Stale(RingEpoch(0)),
            }
        })
    }
}
