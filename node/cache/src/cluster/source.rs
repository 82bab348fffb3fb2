//! A source as one node of a cluster sees it. Metadata requests go to the file owner, and mutations invalidate all
//! grants first. Caching and the handling of peers' requests are in [`crate::CachedSource`].
//!
//! * If the file owner is unavailable, the request goes to the source and the reply is used once. The cache is
//!   write-through, so the source is never older than an acknowledged mutation.
//! * The client's node sends a mutation to the source itself, with the user's credentials, under write intents for all
//!   affected objects.
//! * Attributes that come from the source are reported to the file owner before they are returned
//!   ([`Coherence::report`]).

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use async_trait::async_trait;
use bytes::Bytes;
use forebay_coherence::{
    SourceVersion,
    coherence::{Asking, Coherence, Route, Subject},
    holds::Hold,
    joint::JointHolds,
    messages::{Answer, AttributeGrant, Found, LookupReply, Named, PLACES_MAX, Question, Validity},
};
use forebay_meta::state::{FileKey, NodeId};
use forebay_vfs::{
    FileAttributes, NewObject, ObjectId, SeekWhat, SetAttributes, SourceError, SpaceAttributes, XattrSet,
    remote::{
        AttributeSource, Committed, CreateResult, Data, DataRead, DirectoryChange, Health, LookupOptions, LookupResult,
        LookupTarget, ObjectInfo, OpenPin, OwnerGrant, Page, PageEntry, Purpose, RemoteSource, RequestContext,
        SourceLoad, WccData, Written,
    },
};

use crate::policy::{changed_within, version_of};

type Result<T, E = SourceError> = std::result::Result<T, E>;

/// The number of attempts at a file owner that is still taking over, before falling back to the source.
const TRIES: usize = 4;
/// How long a request waits for an object with an orphaned local mutation, whose write intent the owner has dropped.
const SHOW_WAIT: Duration = Duration::from_secs(4);

/// A file that has not changed for this long is assumed not to be cached anywhere in an earlier version. It is the
/// longest attribute timeout of any preset, and is used only when the file owner is unreachable.
const RECENT: Duration = Duration::from_secs(3_600);

/// A lookup message has no priority. One without ACCESS marks a prefetch by this read length, which an earlier release
/// takes for a harmless request.
pub(crate) const PREFETCH_MARK: u32 = 1;

/// A [`RemoteSource`] that adds the coherence protocol to a direct one.
pub struct ClusterSource {
    direct: Arc<dyn RemoteSource>,
    coherence: Arc<Coherence>,
    /// The source's cluster-wide name.
    name: String,
    /// The write intents that WRITEs of one file share.
    writes: JointHolds,
    /// The export's cache, which computes object keys. Set after the cache is constructed.
    subject: std::sync::OnceLock<std::sync::Weak<dyn Subject>>,
}

impl std::fmt::Debug for ClusterSource {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ClusterSource").field("name", &self.name).field("direct", &self.direct).finish_non_exhaustive()
    }
}

/// A grant from a file owner, with the request that it answers.
#[derive(Debug)]
struct ReceivedGrant {
    content: u64,
    is_stable: bool,
    age: Duration,
    asking: Arc<Asking>,
    from: NodeId,
    incarnation: u64,
}

impl OwnerGrant for ReceivedGrant {
    fn content(&self) -> u64 {
        self.content
    }
    fn is_stable(&self) -> bool {
        self.is_stable
    }
    fn age(&self) -> Duration {
        self.age
    }
    fn number(&self) -> u64 {
        self.asking.number
    }
    fn accept(&self) {
        self.asking.granted(self.from, self.incarnation);
    }
}

/// What to do when a file owner gives no usable reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum NoAnswer {
    /// Retry at the owner shortly.
    AskAgain,
    AskSource,
}

impl ClusterSource {
    /// Wraps `direct`, the export's connection to its source. The cluster-wide name includes `url`, so nodes share
    /// nothing while they have different URLs for an export: a filehandle of one source means something else at the
    /// other.
    pub fn new(direct: Arc<dyn RemoteSource>, coherence: Arc<Coherence>, (export, url): (&str, &str)) -> Arc<Self> {
        // The name is unambiguous, because a URL contains no space.
        let name = format!("{export} {url}");
        let (writes, subject) = (JointHolds::default(), std::sync::OnceLock::new());
        Arc::new(Self { direct, coherence, name, writes, subject })
    }

    /// The source's cluster-wide name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Registers the export's cache. Requests fail until this has been called.
    pub fn serve(&self, subject: &Arc<dyn Subject>) {
        self.coherence.register(&self.name, subject);
        // An export has one cache, so this is set only once.
        let _ = self.subject.set(Arc::downgrade(subject));
    }

    pub fn direct(&self) -> &Arc<dyn RemoteSource> {
        &self.direct
    }

    pub fn coherence(&self) -> &Arc<Coherence> {
        &self.coherence
    }

    fn key(&self, object: &ObjectId) -> Result<FileKey> {
        let subject = self.subject.get().and_then(std::sync::Weak::upgrade);
        subject.map(|subject| subject.key(object)).ok_or(SourceError::Unavailable)
    }

    /// Reports attributes that the source has returned, so that no node serves an older version afterwards.
    pub(crate) async fn report<'a>(&self, seen: impl IntoIterator<Item = (&'a ObjectId, &'a FileAttributes)>) {
        let now = crate::wall();
        let version = |(id, attributes): (&ObjectId, &FileAttributes)| {
            let is_recent = changed_within(attributes, RECENT, now);
            Some(SourceVersion::new(self.key(id).ok()?, version_of(attributes), is_recent))
        };
        let versions = seen.into_iter().filter_map(version).collect();
        self.coherence.report(&self.name, versions).await;
    }

    async fn reported(&self, seen: Result<ObjectInfo>) -> Result<ObjectInfo> {
        let seen = seen?;
        self.report([(&seen.id, &seen.attributes)]).await;
        Ok(seen)
    }

    /// Reads data of a version that the file owner knows of. Only another version needs a report.
    pub(crate) async fn fetch_version(
        &self,
        by: &RequestContext,
        (file, expected): (&ObjectId, &FileAttributes),
        offset: u64,
        count: u32,
    ) -> Result<DataRead> {
        let read = self.direct.fetch(by, file, offset, count).await?;
        if version_of(&read.attributes) != version_of(expected) {
            self.report([(file, &read.attributes)]).await;
        }
        if self.may_show(&LookupTarget::Object(*file)) { Ok(read) } else { Err(SourceError::Unavailable) }
    }

    /// As [`RemoteSource::read_directory`], from the source itself.
    pub(crate) async fn read_directory_at_source(
        &self,
        by: &RequestContext,
        dir: &ObjectId,
        cookie: u64,
        verifier: u64,
        bytes: u32,
    ) -> Result<Page> {
        let page = self.direct.read_directory(by, dir, cookie, verifier, bytes).await?;
        let entries = page.entries.iter().filter_map(|entry| entry.object.as_ref().ok());
        let seen: Vec<_> = entries.map(|seen| (&seen.id, &seen.attributes)).chain([(dir, &page.directory)]).collect();
        self.report(seen).await;
        Ok(page)
    }

    /// Looks up targets at their file owner.
    async fn ask_owner(
        &self,
        by: &RequestContext,
        node: NodeId,
        places: &[(usize, &LookupTarget)],
        want: LookupOptions,
    ) -> Result<Vec<(usize, Result<LookupResult>)>, NoAnswer> {
        let mut asked = Vec::with_capacity(places.len());
        for (at, place) in places {
            let (LookupTarget::Object(id) | LookupTarget::Name(id, _)) = place;
            let asking = self.key(id).ok().and_then(|key| self.coherence.ask(key)).ok_or(NoAnswer::AskSource)?;
            asked.push((*at, (*place).clone(), Arc::new(asking)));
        }
        let places = asked.iter().map(|(_, place, asking)| (place.clone(), asking.number)).collect();
        let read = match want.read {
            0 if !want.access && by.purpose == Purpose::Ahead => PREFETCH_MARK,
            PREFETCH_MARK if !want.access => PREFETCH_MARK + 1,
            read => read,
        };
        let question = Question::Look { user: by.user.clone(), places, want: LookupOptions { read, ..want } };
        match self.coherence.question_to_owner(node, &self.name, question).await {
            Some(Ok(Answer::Seen(replies))) if replies.len() == asked.len() => {
                let all = asked.into_iter().zip(replies);
                let seen = |((at, place, asking), reply): ((usize, LookupTarget, Arc<Asking>), Result<LookupReply>)| {
                    (at, reply.map(|reply| seen_in_reply(node, &place, asking, reply)))
                };
                Ok(all.map(seen).collect())
            }
            // The node may still be taking over, or another node is.
            None | Some(Ok(_)) => Err(NoAnswer::AskAgain),
            // The node is unreachable or has timed out.
            Some(Err(_)) => Err(NoAnswer::AskSource),
        }
    }

    /// As [`RemoteSource::lookup_attributes`], at the file owner. `None` means that the caller must use the source.
    async fn lookup_at_owner(
        &self,
        by: &RequestContext,
        place: &LookupTarget,
        want: LookupOptions,
    ) -> Option<Result<LookupResult>> {
        let (LookupTarget::Object(id) | LookupTarget::Name(id, _)) = place;
        let key = self.key(id).ok()?;
        for _ in 0..TRIES {
            let Route::At(node) = self.coherence.route(key) else { return None };
            match self.ask_owner(by, node, &[(0, place)], want).await {
                Ok(mut seen) => return seen.pop().map(|(_, seen)| seen),
                Err(NoAnswer::AskAgain) => self.coherence.wait_a_little().await,
                Err(NoAnswer::AskSource) => return None,
            }
        }
        None
    }

    /// As [`RemoteSource::lookup_attributes_many`], at the source itself. While this node mutates an object it does not
    /// ask the file owner, which may know of other nodes' mutations too.
    pub(crate) async fn lookup_at_source(
        &self,
        by: &RequestContext,
        places: &[LookupTarget],
        want: LookupOptions,
    ) -> Result<Vec<Result<LookupResult>>> {
        let changing = |place: &LookupTarget| {
            let (LookupTarget::Object(id) | LookupTarget::Name(id, _)) = place;
            self.key(id).is_ok_and(|key| self.coherence.is_changing(key))
        };
        let changing: Vec<bool> = places.iter().map(changing).collect();
        let mut all = match places {
            [place] => {
                self.wait_to_show(place).await;
                vec![self.direct.lookup_attributes(by, place, want).await]
            }
            places => self.direct.lookup_attributes_many(by, places, want).await?,
        };
        let mut versions = Vec::with_capacity(all.len());
        for (seen, LookupTarget::Object(id) | LookupTarget::Name(id, _)) in all.iter().zip(places) {
            let Ok(seen) = seen else { continue };
            versions.extend(seen.directory.iter().map(|attributes| (id, attributes)));
            versions.extend(seen.object.iter().map(|object| (&object.id, &object.attributes)));
        }
        self.report(versions).await;
        for (seen, place) in all.iter_mut().zip(places) {
            match seen {
                _ if !self.may_show(place) => *seen = Err(SourceError::Unavailable),
                // The dentry may be served, but the object's attributes may not.
                Ok(LookupResult { object: Ok(object), .. }) if !self.may_show(&LookupTarget::Object(object.id)) => {
                    object.attributes_from = AttributeSource::Unverified;
                }
                _ => {}
            }
        }
        for ((seen, place), _) in all.iter_mut().zip(places).zip(changing).filter(|(_, changing)| *changing) {
            match (seen, place) {
                (Ok(seen), LookupTarget::Name(..)) => seen.directory_from = AttributeSource::Tentative,
                (Ok(LookupResult { object: Ok(object), .. }), LookupTarget::Object(_)) => {
                    object.attributes_from = AttributeSource::Tentative
                }
                _ => {}
            }
        }
        Ok(all)
    }

    /// As [`ClusterSource::lookup_at_source`], for targets and results with their indices in a larger request.
    async fn lookup_some_at_source(
        &self,
        by: &RequestContext,
        some: &[(usize, &LookupTarget)],
        want: LookupOptions,
    ) -> Result<Vec<(usize, Result<LookupResult>)>> {
        if some.is_empty() {
            return Ok(Vec::new());
        }
        let places: Vec<LookupTarget> = some.iter().map(|(_, place)| (*place).clone()).collect();
        Ok(some.iter().map(|(at, _)| *at).zip(self.lookup_at_source(by, &places, want).await?).collect())
    }

    fn may_show(&self, place: &LookupTarget) -> bool {
        let (id, name) = match place {
            LookupTarget::Object(id) => (id, None),
            LookupTarget::Name(id, name) => (id, Some(&name[..])),
        };
        self.key(id).is_ok_and(|key| self.coherence.may_show(key, name))
    }

    /// Waits while the source may show a mutation that no other node knows of. A short wait serves the client better
    /// than a retry.
    async fn wait_to_show(&self, place: &LookupTarget) {
        let until = Instant::now() + SHOW_WAIT;
        while !self.may_show(place) && Instant::now() < until {
            self.coherence.wait_a_little().await;
        }
    }

    /// Acquires a write intent for an object and for `names` in it. `own` means that the local cache already knows of
    /// the mutation.
    async fn hold(&self, object: &ObjectId, names: Vec<Bytes>, own: bool) -> Result<Hold> {
        self.coherence.hold(&self.name, (object, self.key(object)?), names, own).await
    }

    /// Acquires a write intent for the object that a name resolves to, according to `known` or else to the source.
    async fn hold_named(
        &self,
        by: &RequestContext,
        dir: &ObjectId,
        name: &[u8],
        known: Option<Named>,
    ) -> Result<Option<Hold>> {
        let object = match known {
            Some(Named::Object(known)) => Some(known),
            Some(Named::Missing) => None,
            Some(Named::Unknown) | None => {
                let place = LookupTarget::Name(*dir, Bytes::copy_from_slice(name));
                // If the name does not resolve, the mutation itself gets the error.
                self.direct
                    .lookup_attributes(by, &place, LookupOptions::default())
                    .await?
                    .object
                    .ok()
                    .map(|seen| seen.id)
            }
        };
        match object {
            Some(object) => self.hold(&object, Vec::new(), false).await.map(Some),
            None => Ok(None),
        }
    }

    async fn hold_for_link(&self, file: &ObjectId, dir: &ObjectId, name: &[u8]) -> Result<Vec<Hold>> {
        let of_dir = self.hold(dir, vec![Bytes::copy_from_slice(name)], true).await?;
        Ok(vec![of_dir, self.hold(file, Vec::new(), true).await?])
    }

    /// Acquires write intents for the directory and for the object that the name resolves to.
    async fn hold_for_removal(&self, by: &RequestContext, dir: &ObjectId, name: &[u8]) -> Result<Vec<Hold>> {
        let of_dir = self.hold(dir, vec![Bytes::copy_from_slice(name)], true).await?;
        let of_file = self.hold_named(by, dir, name, of_dir.names.first().copied()).await?;
        Ok([Some(of_dir), of_file].into_iter().flatten().collect())
    }

    /// Acquires write intents for both directories and for the objects that the names resolve to.
    async fn hold_for_rename(
        &self,
        by: &RequestContext,
        (from, old): (&ObjectId, &[u8]),
        (to, new): (&ObjectId, &[u8]),
    ) -> Result<Vec<Hold>> {
        let (old_name, new_name) = (Bytes::copy_from_slice(old), Bytes::copy_from_slice(new));
        let mut holds = Vec::with_capacity(4);
        let (known_old, known_new);
        if from == to {
            let names = if old == new { vec![old_name] } else { vec![old_name, new_name] };
            let hold = self.hold(from, names, true).await?;
            (known_old, known_new) = (hold.names.first().copied(), hold.names.last().copied());
            holds.push(hold);
        } else {
            // All nodes acquire in key order, so that two renames cannot deadlock.
            let (first, second) = ((from, old_name, true), (to, new_name, false));
            let in_order = self.key(from)? < self.key(to)?;
            let (first, second) = if in_order { (first, second) } else { (second, first) };
            let mut known = [None, None];
            for (dir, name, is_old) in [first, second] {
                let hold = self.hold(dir, vec![name], true).await?;
                known[usize::from(!is_old)] = hold.names.first().copied();
                holds.push(hold);
            }
            [known_old, known_new] = known;
        }
        holds.extend(self.hold_named(by, from, old, known_old).await?);
        holds.extend(self.hold_named(by, to, new, known_new).await?);
        Ok(holds)
    }

    /// Runs a mutation of one object under a write intent.
    async fn change<T>(
        &self,
        object: &ObjectId,
        change: impl Future<Output = Result<T>> + Send,
        after: impl FnOnce(&T) -> Option<FileAttributes>,
    ) -> Result<T> {
        let hold = self.hold(object, Vec::new(), true).await?;
        let done = change.await;
        let attributes = done.as_ref().ok().and_then(after);
        // Released before the reply, because an OPEN that truncates the file may be granted a delegation next.
        hold.release(attributes.as_ref()).await;
        done
    }

    /// Runs a mutation that creates a name, under a write intent for the directory and that name.
    async fn change_name<T>(
        &self,
        dir: &ObjectId,
        name: &[u8],
        change: impl Future<Output = Result<T>> + Send,
    ) -> Result<T> {
        let hold = self.hold(dir, vec![Bytes::copy_from_slice(name)], true).await?;
        let done = change.await;
        hold.end().await;
        done
    }
}

async fn end_all(holds: impl IntoIterator<Item = Hold>) {
    futures_util::future::join_all(holds.into_iter().map(Hold::end)).await;
}

/// Converts a file owner's reply to a lookup result.
fn seen_in_reply(node: NodeId, place: &LookupTarget, asking: Arc<Asking>, reply: LookupReply) -> LookupResult {
    let LookupReply { directory, object } = reply;
    let (of_directory, of_object) = match place {
        LookupTarget::Object(_) => (None, Some(asking)),
        LookupTarget::Name(..) => (Some(asking), None),
    };
    let directory_from = directory.as_ref().map(|grant| told_by(node, grant, of_directory)).unwrap_or_default();
    let object = object.map(|found| seen_object(node, found, of_object));
    LookupResult { directory: directory.map(|grant| grant.attributes), directory_from, object }
}

fn seen_object(node: NodeId, found: Found, asking: Option<Arc<Asking>>) -> ObjectInfo {
    let Found { id, grant, access, data } = found;
    let attributes_from = told_by(node, &grant, asking);
    let size = grant.attributes.size;
    // Release 0.1.0 may have cached zeros for small files. Its data is recognised by a different version ID.
    let is_named_alike = !grant.is_stable || grant.content == version_of(&grant.attributes);
    let data = data.filter(|_| is_named_alike).map(|bytes| Data { eof: bytes.len() as u64 >= size, bytes });
    ObjectInfo { id, attributes: grant.attributes, access, data, attributes_from }
}

/// The origin of the attributes in a file owner's reply. It is the owner only if they come with a grant.
fn told_by(from: NodeId, grant: &AttributeGrant, asking: Option<Arc<Asking>>) -> AttributeSource {
    match (grant.validity, asking) {
        (Validity::Unverified, _) => AttributeSource::Unverified,
        (Validity::Tentative, _) => AttributeSource::Tentative,
        (Validity::Believe(incarnation), Some(asking)) => {
            let age = Duration::from_millis(u64::from(grant.age_ms));
            let (content, is_stable) = (grant.content, grant.is_stable);
            AttributeSource::Owner(Arc::new(ReceivedGrant { content, is_stable, age, asking, from, incarnation }))
        }
        // The owner relayed attributes for a single use.
        _ => AttributeSource::Source,
    }
}

#[async_trait]
impl RemoteSource for ClusterSource {
    fn health(&self) -> Health {
        self.direct.health()
    }

    fn load(&self) -> SourceLoad {
        self.direct.load()
    }

    fn sustained_rate(&self) -> Option<f64> {
        self.direct.sustained_rate()
    }

    fn has_xattrs(&self) -> bool {
        self.direct.has_xattrs()
    }

    async fn root(&self, by: &RequestContext) -> Result<ObjectInfo> {
        self.reported(self.direct.root(by).await).await
    }

    async fn lookup_attributes(
        &self,
        by: &RequestContext,
        place: &LookupTarget,
        want: LookupOptions,
    ) -> Result<LookupResult> {
        match self.lookup_at_owner(by, place, want).await {
            Some(seen) => seen,
            None => {
                let seen = self.lookup_at_source(by, std::slice::from_ref(place), want).await?.pop();
                seen.unwrap_or(Err(SourceError::Unavailable))
            }
        }
    }

    async fn lookup_attributes_many(
        &self,
        by: &RequestContext,
        places: &[LookupTarget],
        want: LookupOptions,
    ) -> Result<Vec<Result<LookupResult>>> {
        let mut by_owner: std::collections::BTreeMap<Option<NodeId>, Vec<(usize, &LookupTarget)>> =
            std::collections::BTreeMap::new();
        for (at, place) in places.iter().enumerate() {
            let (LookupTarget::Object(id) | LookupTarget::Name(id, _)) = place;
            let owner = match self.coherence.route(self.key(id)?) {
                Route::At(node) => Some(node),
                Route::Mine | Route::Nobody => None,
            };
            by_owner.entry(owner).or_default().push((at, place));
        }
        let mut answers: Vec<Option<Result<LookupResult>>> = places.iter().map(|_| None).collect();
        let own = by_owner.remove(&None).unwrap_or_default();
        let asked = by_owner.iter().flat_map(|(node, places)| {
            places
                .chunks(PLACES_MAX)
                .map(move |places| (node.expect("targets without a remote file owner were removed"), places))
        });
        let asked = asked.map(|(node, part)| async move { (part, self.ask_owner(by, node, part, want).await) });
        let (of_owners, of_source) =
            tokio::join!(futures_util::future::join_all(asked), self.lookup_some_at_source(by, &own, want));
        let (mut all, mut unanswered) = (of_source?, Vec::new());
        for (part, seen) in of_owners {
            match seen {
                Ok(seen) => all.extend(seen),
                Err(_) => unanswered.extend(part),
            }
        }
        all.extend(self.lookup_some_at_source(by, &unanswered, want).await?);
        all.into_iter().for_each(|(at, seen)| answers[at] = Some(seen));
        Ok(answers.into_iter().map(|answer| answer.unwrap_or(Err(SourceError::Unavailable))).collect())
    }

    fn data_holders(&self, file: &ObjectId, offset: u64) -> Vec<NodeId> {
        self.key(file).map_or_else(|_| Vec::new(), |key| self.coherence.data_holders(key, offset))
    }

    fn shared_key(&self, object: &ObjectId) -> Option<FileKey> {
        self.key(object).ok()
    }

    async fn parent(&self, by: &RequestContext, dir: &ObjectId) -> Result<ObjectInfo> {
        self.reported(self.direct.parent(by, dir).await).await
    }

    async fn read(&self, by: &RequestContext, file: &ObjectId, offset: u64, count: u32) -> Result<DataRead> {
        let read = self.direct.read(by, file, offset, count).await;
        if let Ok(read) = &read {
            self.report([(file, &read.attributes)]).await;
        }
        if self.may_show(&LookupTarget::Object(*file)) { read } else { Err(SourceError::Unavailable) }
    }

    async fn keep_open(&self, by: &RequestContext, file: &ObjectId) -> Result<Option<Box<dyn OpenPin>>> {
        self.direct.keep_open(by, file).await
    }

    async fn open_to_write(&self, by: &RequestContext, file: &ObjectId) -> Result<()> {
        self.direct.open_to_write(by, file).await
    }

    async fn write(
        &self,
        by: &RequestContext,
        file: &ObjectId,
        offset: u64,
        data: Bytes,
        stable: bool,
    ) -> Result<Written> {
        let key = self.key(file)?;
        let change = self.direct.write(by, file, offset, data, stable);
        let after = |done: &Written| done.changed.attributes.clone();
        match self.coherence.route(key) {
            // Sharing the write intent saves two round trips to the file owner for each WRITE.
            Route::At(_) => self.writes.change(key, || self.hold(file, Vec::new(), true), change, after).await,
            Route::Mine | Route::Nobody => self.change(file, change, |done| Some(after(done))).await,
        }
    }

    async fn commit(&self, by: &RequestContext, file: &ObjectId) -> Result<Committed> {
        let committed = self.direct.commit(by, file).await;
        // COMMIT usually precedes a close, after which other clients read the file, so the shared intent ends now.
        if let Ok(key) = self.key(file) {
            self.writes.finish(key);
        }
        committed
    }

    async fn set_attributes(&self, by: &RequestContext, file: &ObjectId, set: &SetAttributes) -> Result<WccData> {
        self.change(file, self.direct.set_attributes(by, file, set), |done| Some(done.attributes.clone())).await
    }

    async fn create(
        &self,
        by: &RequestContext,
        dir: &ObjectId,
        name: &[u8],
        exclusive: bool,
        set: &SetAttributes,
    ) -> Result<CreateResult> {
        let made = self.change_name(dir, name, self.direct.create(by, dir, name, exclusive, set)).await?;
        if !made.created {
            self.report([(&made.object.id, &made.object.attributes)]).await;
        }
        Ok(made)
    }

    async fn make(
        &self,
        by: &RequestContext,
        dir: &ObjectId,
        name: &[u8],
        object: &NewObject,
        set: &SetAttributes,
    ) -> Result<CreateResult> {
        self.change_name(dir, name, self.direct.make(by, dir, name, object, set)).await
    }

    async fn link(&self, by: &RequestContext, file: &ObjectId, dir: &ObjectId, name: &[u8]) -> Result<DirectoryChange> {
        let holds = self.coherence.in_one_ring(|| self.hold_for_link(file, dir, name)).await?;
        let done = self.direct.link(by, file, dir, name).await;
        end_all(holds).await;
        done
    }

    async fn remove(&self, by: &RequestContext, dir: &ObjectId, name: &[u8]) -> Result<DirectoryChange> {
        let holds = self.coherence.in_one_ring(|| self.hold_for_removal(by, dir, name)).await?;
        let done = self.direct.remove(by, dir, name).await;
        end_all(holds).await;
        done
    }

    async fn rename(
        &self,
        by: &RequestContext,
        from: (&ObjectId, &[u8]),
        to: (&ObjectId, &[u8]),
    ) -> Result<(DirectoryChange, DirectoryChange)> {
        let holds = self.coherence.in_one_ring(|| self.hold_for_rename(by, from, to)).await?;
        let done = self.direct.rename(by, from, to).await;
        end_all(holds).await;
        done
    }

    async fn remove_existing(&self, by: &RequestContext, dir: &ObjectId, name: &[u8]) -> Result<DirectoryChange> {
        let holds = self.coherence.in_one_ring(|| self.hold_for_removal(by, dir, name)).await?;
        let done = self.direct.remove_existing(by, dir, name).await;
        end_all(holds).await;
        done
    }

    async fn rename_existing(
        &self,
        by: &RequestContext,
        object: &ObjectId,
        from: (&ObjectId, &[u8]),
        to: (&ObjectId, &[u8]),
    ) -> Result<(DirectoryChange, DirectoryChange)> {
        let holds = self.coherence.in_one_ring(|| self.hold_for_rename(by, from, to)).await?;
        let done = self.direct.rename_existing(by, object, from, to).await;
        end_all(holds).await;
        done
    }

    async fn read_link(&self, by: &RequestContext, link: &ObjectId) -> Result<Bytes> {
        self.direct.read_link(by, link).await
    }

    async fn read_directory(
        &self,
        by: &RequestContext,
        dir: &ObjectId,
        cookie: u64,
        verifier: u64,
        bytes: u32,
    ) -> Result<Page> {
        let key = self.key(dir)?;
        let asking = match self.coherence.route(key) {
            Route::At(node) => self.coherence.ask(key).map(|asking| (node, asking)),
            Route::Mine | Route::Nobody => None,
        };
        if let Some((node, asking)) = asking {
            let user = by.user.clone();
            let question = Question::List { user, dir: (*dir, asking.number), cookie, verifier, bytes };
            match self.coherence.question_to_owner(node, &self.name, question).await {
                Some(Ok(Answer::Page(listed))) => {
                    let directory_from = told_by(node, &listed.directory, Some(Arc::new(asking)));
                    let entries = listed.entries.into_iter().map(|entry| {
                        let attributes_from =
                            if listed.fresh { AttributeSource::Source } else { AttributeSource::Unverified };
                        let seen =
                            |(id, attributes)| ObjectInfo { id, attributes, access: None, data: None, attributes_from };
                        PageEntry { cookie: entry.cookie, name: entry.name, object: entry.object.map(seen) }
                    });
                    return Ok(Page {
                        directory: listed.directory.attributes,
                        verifier: listed.verifier,
                        entries: entries.collect(),
                        eof: listed.eof,
                        directory_from,
                        fresh: listed.fresh,
                    });
                }
                Some(Ok(Answer::Failed(error))) if error != SourceError::Unavailable => return Err(error),
                _ => {}
            }
        }
        self.read_directory_at_source(by, dir, cookie, verifier, bytes).await
    }

    async fn space(&self, by: &RequestContext, object: &ObjectId) -> Result<SpaceAttributes> {
        self.direct.space(by, object).await
    }

    async fn quota_available(&self, by: &RequestContext, file: &ObjectId) -> Result<Option<u64>> {
        self.direct.quota_available(by, file).await
    }

    async fn seek(&self, by: &RequestContext, file: &ObjectId, offset: u64, what: SeekWhat) -> Result<Option<u64>> {
        self.direct.seek(by, file, offset, what).await
    }

    async fn allocate(
        &self,
        by: &RequestContext,
        file: &ObjectId,
        offset: u64,
        length: u64,
        punch: bool,
    ) -> Result<WccData> {
        let change = self.direct.allocate(by, file, offset, length, punch);
        self.change(file, change, |done| Some(done.attributes.clone())).await
    }

    async fn xattr_get(&self, by: &RequestContext, file: &ObjectId, name: &[u8]) -> Result<Bytes> {
        self.direct.xattr_get(by, file, name).await
    }

    async fn xattr_list(&self, by: &RequestContext, file: &ObjectId) -> Result<Vec<Bytes>> {
        self.direct.xattr_list(by, file).await
    }

    async fn xattr_set(
        &self,
        by: &RequestContext,
        file: &ObjectId,
        name: &[u8],
        value: &Bytes,
        how: XattrSet,
    ) -> Result<WccData> {
        let change = self.direct.xattr_set(by, file, name, value, how);
        self.change(file, change, |done| Some(done.attributes.clone())).await
    }

    async fn xattr_remove(&self, by: &RequestContext, file: &ObjectId, name: &[u8]) -> Result<WccData> {
        let change = self.direct.xattr_remove(by, file, name);
        self.change(file, change, |done| Some(done.attributes.clone())).await
    }

    async fn close(&self) {
        self.direct.close().await;
    }
}
