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
    ops::Range,
    sync::{Arc, Weak},
    time::{Duration, Instant},
};

use async_trait::async_trait;
use bytes::Bytes;
use forebay_cluster::chunks::{Caller, ChunkProvider, FillNotifier, Provided};
use forebay_coherence::{
    Expiry, Grant, Inheritance, Refusal,
    coherence::{ExportCache, Route},
    messages::{
        AttributeGrant, FileRequest, ListedEntry, LookupReply, Message, NameResolution, ObjectReply, PageReply,
        Response, Validity,
    },
};
use forebay_meta::state::{FileKey, NodeId};
use forebay_proto::cluster::{
    RingEpoch,
    frame::{ChunkRange, Fetch, Priority, Refusal::Failed},
};
use forebay_store::{
    Cache, ChunkKey, Fill,
    parts::{self, Blocks},
};
use forebay_vfs::{
    Credentials, FileKind, ObjectId, SourceError,
    remote::{LookupOptions, LookupTarget, Purpose, RequestContext, SourceCalls as _},
    volume::caching::Client,
};
use futures_util::{FutureExt, future::BoxFuture};
use parking_lot::RwLock;

use crate::{
    CHUNK, CachedFile, CachedSource,
    context::Fact,
    data::{PART_MAX, is_divisible},
    directory::{CachedName, FetchedPage},
    facts::Value,
    file::{FileState, MutationOutcome, digest},
    for_client,
    freshness::Operation,
    lookup_marks::{PREFETCH_MARK, READER_MARK},
    ownership::ChunkSpec,
    policy::version_of,
};

/// The maximum bytes of small-file data that are piggybacked on one reply.
const DATA_MAX: usize = 2 << 20;
/// The maximum size of a directory page for a peer, in bytes as the source counts them.
const PAGE_BYTES_MAX: u32 = 512 << 10;
/// How long a prefetch waits for that of another node.
const PREFETCH_WAIT: Duration = Duration::from_secs(1);

/// Why a fill for a peer failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FillError {
    /// This node is not the stripe owner.
    WrongOwner,
    Failed(SourceError),
}

/// The requesting node, its ring epoch, and when its request arrived.
#[derive(Clone, Copy, Debug)]
struct Requester {
    node: NodeId,
    epoch: u64,
    began: Instant,
}

fn fill_of(is_prefetch: bool) -> Fill {
    if is_prefetch { Fill::Guess } else { Fill::Read }
}

/// What a peer's client counts as. A peer marks a request as an open if its directories have the one-second rule.
fn client_of(options: LookupOptions) -> Client {
    if options.open { Client::Writer } else { Client::Reader }
}

impl CachedSource {
    /// The request context and the chunk of a [`FileRequest::Pull`]; `None` for any other request.
    fn parse_fill(&self, request: FileRequest) -> Option<(RequestContext, ChunkSpec)> {
        let FileRequest::Pull { user, object, attributes, content: version_id, is_stable, index } = request else {
            return None;
        };
        let key = ChunkKey { file: self.attributes.key_of(&object), version: version_id, index };
        let chunk = ChunkSpec { id: object, key, attributes: *attributes, is_stable, is_warming: false };
        let is_valid = index < parts::FIRST_PART || is_divisible(chunk.attributes.size) && chunk.length() > 0;
        is_valid.then(|| (for_client(&user), chunk))
    }

    /// Fills a chunk for a peer that uses ring epoch `epoch`. Waits for that ring first, because nodes with different
    /// rings would both fill the chunk. Returns `None` if the source has another version.
    async fn fill_for(&self, ctx: RequestContext, epoch: u64, chunk: ChunkSpec) -> Result<Option<Bytes>, FillError> {
        let coherence = self.cluster.as_ref().ok_or(FillError::Failed(SourceError::BadHandle))?.coherence();
        coherence.wait_for_ring(epoch).await;
        let route = coherence.data_route(FileKey::of_digest(chunk.key.file), chunk.offset());
        if matches!(route, Route::At(_)) && coherence.epoch() > epoch && self.data.cache.contains(&chunk.key).is_none()
        {
            return Err(FillError::WrongOwner);
        }
        self.data.fill_for_peer(ctx, chunk).await.map_err(FillError::Failed)
    }

    /// Whether this node owns every object in a request. Otherwise it would forward the request to the presumed owner,
    /// which may be the requester, and the two would deadlock.
    async fn owns_requested(&self, epoch: u64, request: &FileRequest) -> bool {
        let Some(cluster) = &self.cluster else { return true };
        let key = |object: &ObjectId| FileKey::of_digest(self.attributes.key_of(object));
        let keys: Vec<FileKey> = match request {
            FileRequest::Look { places: targets, .. } => targets.iter().map(|(it, _)| key(it.id())).collect(),
            FileRequest::List { dir, .. } => vec![key(&dir.0)],
            _ => return true,
        };
        cluster.coherence().owns(epoch, keys).await
    }

    /// What a peer needs an object for, unless that is an OPEN.
    fn peer_operation(&self, file: &CachedFile, state: &FileState, options: LookupOptions) -> Operation {
        match file.kind() {
            FileKind::Directory => self.attributes.stat(client_of(options)),
            _ if options.open && !options.access && options.read == READER_MARK => {
                self.data.stateless_open(file, state, false).unchecked(&self.policy())
            }
            _ if options.open => {
                Operation::StatelessOpen { is_whole: false, may_modify: true }.unchecked(&self.policy())
            }
            _ => Operation::Read,
        }
    }

    /// An object's valid cached attributes, with a grant if one can be issued now. The caller has revalidated them.
    fn grant(&self, peer: Requester, number: u64, file: &CachedFile) -> Option<AttributeGrant> {
        let coherence = self.cluster.as_ref()?.coherence();
        let now = Instant::now();
        let state = file.state();
        if !self.attributes.verdict(file, &state, Operation::Read, now).is_hit() {
            return None;
        }
        let validity = match coherence.grant(peer.node, peer.epoch, file.cluster_key(), number) {
            Grant::Believe { incarnation } => Validity::Believe(incarnation),
            Grant::Once => Validity::Once,
            Grant::Refused(_) => return None,
        };
        // Data that was carried across mutations is older than the attributes. Peers get only dentries with proof.
        let carried = if file.kind() == FileKind::Regular { state.carried_for() } else { Duration::ZERO };
        // The peer counts the age from its request, so the wait for the source is not part of it.
        let age = state.asked.map_or(0, |validated_at| {
            (peer.began + carried).saturating_duration_since(validated_at).as_nanos().div_ceil(1_000_000)
        });
        Some(AttributeGrant {
            attributes: state.attributes.clone(),
            content: state.granted_id(),
            is_stable: state.version.is_stable(),
            age_ms: u32::try_from(age).unwrap_or(u32::MAX),
            validity,
        })
    }

    /// Fetches an object's attributes from the source, for a single use without a grant.
    async fn lookup_at_source(
        &self,
        user: &Credentials,
        id: &ObjectId,
        options: LookupOptions,
    ) -> Result<ObjectReply, SourceError> {
        let options = LookupOptions { read: 0, open: true, ..options };
        // Checked before the request, because the reply fully reflects any mutation that had ended by then.
        let is_changing = self.context.ownership.is_changing(FileKey::of_digest(self.attributes.key_of(id)));
        let info = self
            .context
            .remote
            .lookup_attributes(&for_client(user), &LookupTarget::Object(*id), options)
            .await?
            .object?;
        let validity = if is_changing { Validity::Tentative } else { Validity::Once };
        let grant = AttributeGrant { validity, ..AttributeGrant::once(info.attributes) };
        Ok(ObjectReply { id: *id, grant, access: info.access, data: None })
    }

    /// Serves a peer's request for an object by filehandle.
    async fn lookup_object_for(
        self: &Arc<Self>,
        peer: Requester,
        user: &Credentials,
        (id, number): (ObjectId, u64),
        (options, is_prefetch): (LookupOptions, bool),
    ) -> Result<ObjectReply, SourceError> {
        let file = self.attributes.object(user, &id).await?;
        let is_open = options.open && options.access && !is_prefetch && file.kind() != FileKind::Directory;
        if is_open && options.read > 0 {
            self.data.revalidate_for_open(user, &file, peer.began).await?;
        }
        let operation = self.peer_operation(&file, &file.state(), options);
        // A request for the access mask also revalidates the attributes.
        let access = match options.access {
            true if is_open => Some(self.attributes.access(user, &file, Operation::Read, peer.began).await?),
            true => Some(self.attributes.access(user, &file, operation, peer.began).await?),
            false => None,
        };
        let validated = match is_open {
            _ if !self.policy().caches_attributes() => None,
            true => self.data.revalidate_exactly_for_open(user, &file, peer.began).await?,
            false => Some(self.attributes.revalidate(user, &file, operation, peer.began).await?),
        };
        // The peer may still reach the source.
        if options.open && validated.is_some_and(|validated| validated.is_stale) {
            return Err(SourceError::Unavailable);
        }
        let Some(grant) = self.grant(peer, number, &file) else {
            return self.lookup_at_source(user, &id, options).await;
        };
        let size = grant.attributes.size;
        let is_wanted = file.kind() == FileKind::Regular && size > 0 && size <= u64::from(options.read);
        let data =
            if is_wanted { self.data.pass_small(&file, (grant.content, size), fill_of(is_prefetch)) } else { None };
        Ok(ObjectReply { id, grant, access, data })
    }

    /// Serves a peer's lookup in a directory that this node owns. Only the object's own file owner can validate its
    /// attributes, so they are unverified unless this lookup has just brought them from the source.
    async fn lookup_name_for(
        self: &Arc<Self>,
        peer: Requester,
        user: &Credentials,
        (dir, name, number): (ObjectId, &Bytes, u64),
        options: LookupOptions,
    ) -> Result<LookupReply, SourceError> {
        let this = self.view(client_of(options));
        let dir = self.attributes.object(user, &dir).await?;
        self.attributes.drop_unproven_names(&dir);
        let is_uncached = matches!(this.directories.dentry(user, &dir, name), CachedName::Uncached);
        let mut is_stale =
            !is_uncached && self.attributes.revalidate(user, &dir, this.directories.stat(), peer.began).await?.is_stale;
        // Read before the lookup, because its result must not be older than the attributes that are sent with it.
        let before = dir.state().attributes.clone();
        let (found, fetched) = if is_uncached && dir.kind() == FileKind::Directory {
            let (found, dir_attributes) = this.directories.lookup_uncached(user, &dir, name).await;
            let operation = if found.is_ok() { this.directories.stat() } else { this.directories.missing() };
            is_stale = dir_attributes.is_none()
                && !self.attributes.verdict(&dir, &dir.state(), operation, peer.began).is_hit();
            (found, dir_attributes)
        } else {
            (this.lookup(user, &dir, name).await, None)
        };
        // A mutation may have ended meanwhile.
        let is_fetched_again = dir.state().may_hide_change();
        let (found, fetched) =
            if is_fetched_again { self.directories.fetch_name(user, &dir, name).await } else { (found, fetched) };
        let key = match &found {
            Ok(file) => Some(file.key()),
            Err(SourceError::Errno(libc::ENOENT)) => None,
            Err(error) => return Err(*error),
        };
        if options.open && is_stale {
            return Err(SourceError::Unavailable);
        }
        // The grant is sent only if the granted version of the directory has exactly this dentry. The peer also takes the
        // reply as proof that the user may search that version.
        let grant = self.grant(peer, number, &dir).filter(|grant| {
            let state = dir.state();
            state.version_id() == grant.content
                && state.name(name) == Some(key)
                && fetched.as_ref().is_none_or(|fetched| fetched.change == grant.attributes.change)
                && (is_fetched_again || !state.may_hide_change())
        });
        let is_from_source = fetched.is_some();
        let directory = grant.unwrap_or_else(|| AttributeGrant::unverified(fetched.unwrap_or(before)));
        let object = found.map(|file| {
            let state = file.state();
            // Those of a tentative version would end the peer's grant.
            let grant = match is_from_source && state.version.is_stable() && state.is_valid_for_call(peer.began) {
                true => AttributeGrant::once(state.attributes.clone()),
                false => AttributeGrant::unverified(state.attributes.clone()),
            };
            ObjectReply { id: file.id(), grant, access: None, data: None }
        });
        Ok(LookupReply { directory: Some(directory), object })
    }

    async fn lookup_all_for(
        self: &Arc<Self>,
        peer: Requester,
        user: &Credentials,
        targets: Vec<(LookupTarget, u64)>,
        options: LookupOptions,
    ) -> Response {
        let is_marked = !options.access && options.read == PREFETCH_MARK;
        let options = if is_marked { LookupOptions { read: 0, ..options } } else { options };
        // With ACCESS, only the prefetcher sends batches, or requests data without an open.
        let is_prefetch = is_marked || options.access && (targets.len() > 1 || options.read > 0 && !options.open);
        let refreshed = match targets.len() {
            _ if is_prefetch => self.prefetch_once(user, &targets, options).await,
            0 | 1 => Ok(()),
            _ => self.refresh_many(user, &targets, options, false).await,
        };
        if let Err(error) = refreshed {
            return Response::Seen(targets.iter().map(|_| Err(error)).collect());
        }
        let lookups = targets.into_iter().map(|(target, number)| async move {
            match target {
                LookupTarget::Object(id) => {
                    let object = self.lookup_object_for(peer, user, (id, number), (options, is_prefetch)).await;
                    Ok(LookupReply { directory: None, object })
                }
                LookupTarget::Name(dir, name) => self.lookup_name_for(peer, user, (dir, &name, number), options).await,
            }
        });
        let mut replies = futures_util::future::join_all(lookups).await;
        // Data that would make the message too long is left out. The peer fetches it as chunks.
        let mut left = DATA_MAX;
        for found in replies.iter_mut().flatten().filter_map(|reply| reply.object.as_mut().ok()) {
            let length = found.data.as_ref().map_or(0, Bytes::len);
            match left.checked_sub(length) {
                Some(rest) => left = rest,
                None => found.data = None,
            }
        }
        Response::Seen(replies)
    }

    /// As [`CachedSource::refresh_many`], for a prefetch. Nodes whose clients run the same job predict the same objects,
    /// so those that another node has just requested are checked only after that request.
    async fn prefetch_once(
        self: &Arc<Self>,
        user: &Credentials,
        targets: &[(LookupTarget, u64)],
        options: LookupOptions,
    ) -> Result<(), SourceError> {
        let (mut own, mut leaders, mut others, mut flights) = (Vec::new(), Vec::new(), Vec::new(), Vec::new());
        for target in targets {
            let LookupTarget::Object(id) = &target.0 else { continue };
            match self.peer_prefetches.join(self.attributes.key_of(id)) {
                (_, Some(leader)) => {
                    own.push(target.clone());
                    leaders.push(leader);
                }
                (flight, None) => {
                    others.push(target.clone());
                    flights.push(flight);
                }
            }
        }
        let first = async {
            let _leaders = leaders;
            self.refresh_many(user, &own, options, true).await
        };
        let later = async {
            let _ = tokio::time::timeout(PREFETCH_WAIT, futures_util::future::join_all(flights)).await;
            self.refresh_many(user, &others, options, true).await
        };
        let (first, later) = tokio::join!(first, later);
        first.and(later)
    }

    /// Revalidates the objects of a request in a batch, which saves round trips when each is served afterwards. Fails
    /// only for a prefetch, whose objects must not be requested one by one instead.
    async fn refresh_many(
        self: &Arc<Self>,
        user: &Credentials,
        targets: &[(LookupTarget, u64)],
        options: LookupOptions,
        is_prefetch: bool,
    ) -> Result<(), SourceError> {
        let ctx = if is_prefetch { crate::speculative(user) } else { for_client(user) };
        let (policy, now) = (self.policy(), Instant::now());
        // The objects that need a request: with their data, and without.
        let (mut to_read, mut to_revalidate) = (Vec::new(), Vec::new());
        for (target, _) in targets {
            let LookupTarget::Object(id) = target else { continue };
            let Some(file) = self.resolve_now(id.fsid, &id.handle) else {
                to_read.push(target.clone());
                continue;
            };
            let at = if is_prefetch { now + policy.prefetch_margin(file.kind()) } else { now };
            let state = file.state();
            let operation = self.peer_operation(&file, &state, options);
            let lacks_access =
                options.access && state.access(digest(user), self.attributes.access_cutoff(&file, at)).is_none();
            if (1..=options.read).contains(&self.data.piggyback_len(&file, &state)) {
                to_read.push(target.clone());
            } else if lacks_access || !self.attributes.verdict(&file, &state, operation, at).is_hit() {
                to_revalidate.push(target.clone());
            }
        }
        if options.read == 0 {
            to_revalidate.append(&mut to_read);
        }
        let refresh = async |batch: Vec<LookupTarget>, read| {
            if batch.is_empty() {
                return Ok(());
            }
            if is_prefetch && self.context.remote.load().is_congested {
                return Err(SourceError::Unavailable);
            }
            let stamp = self.attributes.stamp_request();
            let replies =
                self.context.remote.lookup_attributes_many(&ctx, &batch, LookupOptions { read, ..options }).await?;
            for object in replies.into_iter().filter_map(|reply| reply.and_then(|reply| reply.object).ok()) {
                self.data.admit_object(user, &object, None, (stamp, fill_of(is_prefetch))).await;
            }
            Ok(())
        };
        let (read, revalidated) = tokio::join!(refresh(to_read, options.read), refresh(to_revalidate, 0));
        if is_prefetch { read.and(revalidated) } else { Ok(()) }
    }

    /// Serves a peer's READDIR of a directory that this node owns.
    async fn list_for(
        self: &Arc<Self>,
        peer: Requester,
        user: &Credentials,
        (dir, number): (ObjectId, u64),
        (mut cookie, verifier, bytes): (u64, u64, u32),
    ) -> Result<PageReply, SourceError> {
        let dir = self.attributes.object(user, &dir).await?;
        let access = self.access(user, &dir).await?;
        if !access.read {
            return Err(SourceError::Errno(libc::EACCES));
        }
        if cookie != 0 && dir.state().verifier() == 0 {
            dir.state().cold_mut().verifier = verifier;
        }
        self.attributes.revalidate(user, &dir, self.directories.stat(), peer.began).await?;
        let before = dir.state().attributes.clone();
        loop {
            let FetchedPage { page: resolved, version_id, is_fresh } =
                self.directories.page_for_peer(user, &dir, (cookie, bytes as usize)).await?;
            let page = &resolved.page;
            if resolved.is_empty() && !page.eof {
                // The page has only hidden entries.
                cookie = page.last;
                continue;
            }
            let grant = self.grant(peer, number, &dir).filter(|grant| Some(grant.content) == version_id);
            let entries = resolved.entries().map(|entry| ListedEntry {
                cookie: entry.cookie,
                name: entry.name.clone(),
                object: entry.object.map(|file| (file.id(), entry.attributes(file))),
            });
            return Ok(PageReply {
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
impl ExportCache for CachedSource {
    fn key(&self, object: &ObjectId) -> FileKey {
        FileKey::of_digest(self.attributes.key_of(object))
    }

    fn change_begins(&self, object: &ObjectId) -> Option<u64> {
        let file = self.attributes.table.get(self.attributes.key_of(object))?;
        let mut state = file.state();
        let ticket = self.attributes.next_mutation_seq();
        state.begin_mutation(ticket);
        Some(ticket)
    }

    fn change_ends(&self, object: &ObjectId, ticket: Option<u64>, after: Option<&forebay_vfs::FileAttributes>) {
        let (key, epoch) = (self.attributes.key_of(object), self.attributes.next_mutation_seq());
        self.attributes.own_writes.record(key, after);
        let Some(file) = self.attributes.table.get(key) else {
            // A request in flight could still create an entry with the state before the mutation.
            self.attributes.raise_floor(epoch);
            return;
        };
        let mut state = file.state();
        if ticket.is_none() {
            let late_ticket = self.attributes.next_mutation_seq();
            state.begin_mutation(late_ticket);
        }
        let (nonce, policy) = (self.attributes.next_nonce(), self.policy());
        state.check_inheritance_at_release(after);
        // The peer's post-operation attributes are current only if no other mutation overlapped with its own.
        let is_exclusive = state.changing == 1 && Some(state.epoch) == ticket;
        let after = after.filter(|after| after.kind == file.kind() && is_exclusive);
        let outcome = MutationOutcome { after, began: Instant::now(), epoch, carried: None, is_exclusive };
        state.end_mutation(outcome, nonce, &policy);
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
                let epoch = (state.changing > 0).then(|| self.attributes.next_mutation_seq());
                state.invalidate(epoch);
            }
        }
        true
    }

    fn expire(&self, scope: Expiry) {
        self.attributes.expire(scope);
    }

    async fn repair_names(&self, object: FileKey) {
        self.repair.repair_names(object).await;
    }

    fn propose_inheritance(&self, inheritance: Inheritance) {
        if let Some(file) = self.attributes.table.peek(inheritance.file.to_u128()) {
            self.inheritances.propose(file, inheritance);
        }
    }

    fn written(&self, file: FileKey, modified: forebay_vfs::Time) {
        self.attributes.own_writes.insert(file.to_u128(), modified);
    }

    fn inherit(&self, inheritance: Inheritance) {
        self.inheritances.inherit(inheritance);
    }

    fn link_target(&self, link: FileKey) -> Option<Bytes> {
        let link = self.attributes.table.get(link.to_u128())?;
        match self.facts.cached(&Credentials::root(), &link, &Fact::Link)? {
            Ok(Value::Bytes(target)) => Some(target),
            _ => None,
        }
    }

    fn names(&self, dir: &ObjectId, names: &[Bytes]) -> Vec<NameResolution> {
        let dir = self.attributes.table.get(self.attributes.key_of(dir));
        let resolve = |name: &Bytes| match dir.as_ref().map(|dir| self.directories.cached_name(dir, name)) {
            Some(CachedName::Positive(file)) => NameResolution::Object(file.id()),
            Some(CachedName::Negative) => NameResolution::Missing,
            Some(CachedName::Uncached) | None => NameResolution::Unknown,
        };
        names.iter().map(resolve).collect()
    }

    async fn answer(self: Arc<Self>, from: NodeId, epoch: u64, request: FileRequest) -> Response {
        let peer = Requester { node: from, epoch, began: Instant::now() };
        if !self.owns_requested(epoch, &request).await {
            return Response::Refused(Refusal::NotOwner);
        }
        match request {
            FileRequest::Look { user, places: targets, want: options } => {
                self.lookup_all_for(peer, &user, targets, options).await
            }
            FileRequest::List { user, dir, cookie, verifier, bytes } => {
                match self.list_for(peer, &user, dir, (cookie, verifier, bytes.min(PAGE_BYTES_MAX))).await {
                    Ok(page) => Response::Page(Box::new(page)),
                    Err(error) => Response::Failed(error),
                }
            }
            request => match self.parse_fill(request) {
                Some((ctx, chunk)) => match self.fill_for(ctx, epoch, chunk).await {
                    Ok(bytes) => Response::Pulled(bytes.is_some()),
                    Err(FillError::WrongOwner) => Response::Refused(Refusal::NotOwner),
                    Err(FillError::Failed(error)) => Response::Failed(error),
                },
                None => Response::Failed(SourceError::BadHandle),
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

    fn fill_in_flight(&self, (chunk, range): (ChunkKey, Range<u64>)) -> Option<BoxFuture<'static, Option<Bytes>>> {
        let sources = self.sources.read();
        sources.values().filter_map(Weak::upgrade).find_map(|source| source.data.fill_in_flight(chunk, range.clone()))
    }

    /// The source with this cluster-wide name.
    fn source(&self, name: &str) -> Option<Arc<CachedSource>> {
        let has_name =
            |source: &Arc<CachedSource>| source.cluster.as_ref().is_some_and(|cluster| cluster.source.name() == name);
        self.sources.read().values().filter_map(Weak::upgrade).find(has_name)
    }

    /// The source, the ring epoch and the question of an encoded request for a fill.
    fn decode_fill(&self, fill_request: &Bytes) -> Option<(Arc<CachedSource>, u64, FileRequest)> {
        let Message::Of { export, epoch, question } = Message::decode(fill_request)? else { return None };
        Some((self.source(&export)?, epoch, *question))
    }

    /// Provides a range of a chunk or part from the cache, or from `get` on a miss.
    fn provide<'a>(
        &'a self,
        (key, asked): (ChunkKey, ChunkRange),
        get: impl Future<Output = Provided> + Send + 'a,
    ) -> BoxFuture<'a, Provided> {
        let (chunk, range) = locate(key, asked);
        if let Some(bytes) = self.cache.ram(&chunk) {
            return std::future::ready(provided(parts::cut(&bytes, Blocks::ALL, &range), asked)).boxed();
        }
        async move {
            // A range from offset 0 may be all of a small file, which the store then declines to read in part.
            if (key != chunk || asked.length() as u64 <= PART_MAX)
                && let Some(bytes) = self.cache.get_part(&chunk, range.start as usize..range.end as usize).await
            {
                return provided(bytes, asked);
            }
            match parts::read(&self.cache, &chunk, &range).await {
                Some((bytes, _)) => provided(bytes, asked),
                None => get.await,
            }
        }
        .boxed()
    }
}

/// The chunk that a key belongs to, and the range in it that is asked of that key's data.
fn locate(key: ChunkKey, asked: ChunkRange) -> (ChunkKey, Range<u64>) {
    let (chunk, run) = parts::chunk_of(key);
    let run = run.range(CHUNK);
    let at = |offset: usize| run.end.min(run.start + offset as u64);
    (chunk, at(asked.offset())..at(asked.offset() + asked.length()))
}

fn provided(bytes: Bytes, asked: ChunkRange) -> Provided {
    Provided::Data { eof: bytes.len() < asked.length(), bytes }
}

/// The requested range of a chunk or part.
fn part(bytes: &Bytes, asked: ChunkRange) -> Provided {
    provided(parts::cut(bytes, Blocks::ALL, &(asked.offset() as u64..(asked.offset() + asked.length()) as u64)), asked)
}

fn key_of(fetch: &Fetch) -> Option<ChunkKey> {
    let version = fetch.version.id()?;
    Some(ChunkKey { file: fetch.file.to_u128(), version, index: fetch.chunk })
}

impl ChunkProvider for ChunkService {
    fn epoch(&self) -> RingEpoch {
        // The content of a chunk key never changes, so peers with an older ring can be served too.
        RingEpoch(0)
    }

    fn fetch(&self, _caller: Caller, fetch: Fetch) -> BoxFuture<'_, Provided> {
        let Some(key) = key_of(&fetch) else { return std::future::ready(Provided::Miss).boxed() };
        if fetch.priority == Priority::Background {
            let found = async move { self.cache.get_for_transfer(&key).await };
            return found.map(move |found| found.map_or(Provided::Miss, |bytes| part(&bytes, fetch.range))).boxed();
        }
        self.provide((key, fetch.range), async move {
            match self.fill_in_flight(locate(key, fetch.range)) {
                Some(fill) => fill.await.map_or(Provided::Miss, |bytes| provided(bytes, fetch.range)),
                None => Provided::Miss,
            }
        })
    }

    fn want(
        &self,
        _caller: Caller,
        fetch: Fetch,
        fill_request: Bytes,
        notify_filling: FillNotifier,
    ) -> BoxFuture<'_, Provided> {
        let Some(key) = key_of(&fetch) else { return std::future::ready(Provided::Refused(Failed)).boxed() };
        let request = self.decode_fill(&fill_request);
        let source = request.as_ref().map(|(source, ..)| source.clone());
        let provided = self.provide((key, fetch.range), async move {
            notify_filling();
            let Some((source, epoch, request)) = request else { return Provided::Refused(Failed) };
            let Some((ctx, chunk)) = source.parse_fill(request).filter(|(_, chunk)| chunk.key == key) else {
                return Provided::Refused(Failed);
            };
            let purpose = if fetch.priority == Priority::ReadAhead { Purpose::Ahead } else { Purpose::Client };
            match source.fill_for(RequestContext { purpose, ..ctx }, epoch, chunk).await {
                Ok(Some(bytes)) => part(&bytes, fetch.range),
                // The peer falls back to the source with its user's credentials, and sees the current version.
                Ok(None) | Err(FillError::Failed(_)) => Provided::Refused(Failed),
                Err(FillError::WrongOwner) => Provided::Stale(RingEpoch(0)),
            }
        });
        let count = move |provided: &Provided| {
            if let (Some(source), Provided::Data { bytes, .. }) = (source, provided) {
                source.data.count_sent(key.file, crate::data::Origin::Peer, bytes.len() as u64);
            }
        };
        provided.inspect(count).boxed()
    }
}
