//! A source as one node of a cluster sees it. Metadata requests go to the file owner, and mutations invalidate all
//! grants first. Caching and the handling of peers' requests are in [`crate::CachedSource`].
//!
//! * If the file owner is unavailable or cannot reach the source, the request goes to the source and the reply is used
//!   once. The cache is write-through, so the source is never older than an acknowledged mutation.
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
    coherence::{Coherence, Route},
    messages::{FileRequest, LookupReply, Response, TARGETS_MAX},
    shared_intent::SharedIntents,
};
use forebay_meta::state::{FileKey, NodeId};
use forebay_vfs::{
    FileAttributes, ObjectId, SourceError,
    acl::AclModel,
    remote::{
        Answer, AttributeSource, Change, Changed, DataRead, Health, LookupOptions, LookupResult, LookupTarget,
        ObjectInfo, OpenPin, Page, PageEntry, Purpose, Query, RemoteSource, RequestContext, SourceCalls as _,
        SourceLoad,
    },
};

use super::{
    replies::{lookup_result, origin_of},
    search::Search,
};
use crate::{
    key::ObjectKeys,
    lookup_marks::PREFETCH_MARK,
    policy::{changed_within, version_of},
};

mod intents;
mod small_files;

type Result<T, E = SourceError> = std::result::Result<T, E>;

/// The number of attempts at a file owner that is still taking over, before falling back to the source.
const OWNER_ATTEMPTS: usize = 4;
/// How long a request waits for an object with an orphaned local mutation, whose write intent the owner has dropped.
const EXPOSE_WAIT: Duration = Duration::from_secs(4);

/// A file that has not changed for this long is assumed not to be cached anywhere in an earlier version. It is the
/// longest attribute timeout of any preset, and is used only when the file owner is unreachable.
const RECENT_CHANGE: Duration = Duration::from_secs(3_600);

/// A [`RemoteSource`] that adds the coherence protocol to a direct one.
pub struct ClusterSource {
    direct: Arc<dyn RemoteSource>,
    coherence: Arc<Coherence>,
    /// The source's cluster-wide name.
    name: String,
    /// The write intents that WRITEs of one file share.
    writes: SharedIntents,
    keys: ObjectKeys,
    pub(super) search: Arc<Search>,
    /// Small files whose data has just come from another node instead of the source.
    found: quick_cache::sync::Cache<u128, ()>,
}

impl std::fmt::Debug for ClusterSource {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ClusterSource").field("name", &self.name).field("direct", &self.direct).finish_non_exhaustive()
    }
}

/// What to do when a file owner gives no usable reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fallback {
    /// Retry at the owner shortly.
    Retry,
    Source,
}

impl ClusterSource {
    /// Wraps `direct`, the export's connection to its source. The cluster-wide name includes `url`, so nodes share
    /// nothing while they have different URLs for an export: a filehandle of one source means something else at the
    /// other.
    pub(super) fn new(
        direct: Arc<dyn RemoteSource>,
        coherence: Arc<Coherence>,
        (export, url): (&str, &str),
        search: Arc<Search>,
    ) -> Arc<Self> {
        // The name is unambiguous, because a URL contains no space.
        let name = format!("{export} {url}");
        let (writes, keys) = (SharedIntents::default(), ObjectKeys::of_source(url));
        let found = quick_cache::sync::Cache::with_weighter(1, TARGETS_MAX as u64, quick_cache::UnitWeighter);
        Arc::new(Self { direct, coherence, name, writes, keys, search, found })
    }

    /// The source's cluster-wide name.
    pub fn name(&self) -> &str {
        &self.name
    }

    pub fn direct(&self) -> &Arc<dyn RemoteSource> {
        &self.direct
    }

    pub fn coherence(&self) -> &Arc<Coherence> {
        &self.coherence
    }

    fn key(&self, object: &ObjectId) -> FileKey {
        self.keys.of(object)
    }

    /// Reports attributes that the source has returned, so that no node serves an older version afterwards.
    pub(crate) async fn report<'a>(&self, objects: impl IntoIterator<Item = (&'a ObjectId, &'a FileAttributes)>) {
        let now = crate::wall_clock();
        let version = |(id, attributes): (&ObjectId, &FileAttributes)| {
            let is_recent = changed_within(attributes, RECENT_CHANGE, now);
            SourceVersion::new(self.key(id), version_of(attributes), is_recent)
        };
        let versions = objects.into_iter().map(version).collect();
        self.coherence.report(&self.name, versions).await;
    }

    /// Reads data of a version that the file owner knows of. Only another version needs a report.
    pub(crate) async fn fetch_version(
        &self,
        ctx: &RequestContext,
        (file, expected): (&ObjectId, &FileAttributes),
        offset: u64,
        count: u32,
    ) -> Result<DataRead> {
        let read = self.direct.fetch(ctx, file, offset, count).await?;
        if version_of(&read.attributes) != version_of(expected) {
            self.report([(file, &read.attributes)]).await;
        }
        if self.can_expose(&LookupTarget::Object(*file)) { Ok(read) } else { Err(SourceError::Unavailable) }
    }

    /// As [`Query::ReadDirectory`], from the source itself.
    pub(crate) async fn read_directory_at_source(
        &self,
        ctx: &RequestContext,
        dir: &ObjectId,
        cookie: u64,
        verifier: u64,
        bytes: u32,
    ) -> Result<Page> {
        let page = self.direct.read_directory(ctx, dir, cookie, verifier, bytes).await?;
        let entries = page.entries.iter().filter_map(|entry| entry.object.as_ref().ok());
        let info: Vec<_> = entries.map(|info| (&info.id, &info.attributes)).chain([(dir, &page.directory)]).collect();
        self.report(info).await;
        Ok(page)
    }

    /// Looks up targets at their file owner.
    async fn query_owner(
        &self,
        ctx: &RequestContext,
        node: NodeId,
        targets: &[(usize, &LookupTarget)],
        opts: LookupOptions,
    ) -> Result<Vec<(usize, Result<LookupResult>)>, Fallback> {
        let mut calls = Vec::with_capacity(targets.len());
        for (index, target) in targets {
            let pending = self.coherence.begin_request(self.key(target.id())).ok_or(Fallback::Source)?;
            calls.push((*index, (*target).clone(), Arc::new(pending)));
        }
        let targets = calls.iter().map(|(_, target, pending)| (target.clone(), pending.number)).collect();
        let read = match opts.read {
            0 if !opts.access && ctx.purpose == Purpose::Ahead => PREFETCH_MARK,
            PREFETCH_MARK if !opts.access => PREFETCH_MARK + 1,
            read => read,
        };
        let request =
            FileRequest::Look { user: ctx.user.clone(), places: targets, want: LookupOptions { read, ..opts } };
        match self.coherence.request_owner(node, &self.name, request).await {
            Some(Ok(Response::Seen(replies))) if self.should_bypass(ctx, &replies) => Err(Fallback::Source),
            Some(Ok(Response::Seen(replies))) if replies.len() == calls.len() => {
                let data = replies.iter().flatten().filter_map(|reply| reply.object.as_ref().ok()?.data.as_ref());
                let bytes: usize = data.map(Bytes::len).sum();
                if bytes > 0 {
                    self.search.cross_zone.count(node, bytes);
                }
                let results = calls.into_iter().zip(replies).map(|((index, target, pending), reply)| {
                    let mut result = reply.map(|reply| lookup_result(node, &target, pending, reply));
                    self.withhold_attributes(&target, &mut result);
                    (index, result)
                });
                Ok(results.collect())
            }
            // The node may still be taking over, or another node is.
            None | Some(Ok(_)) => Err(Fallback::Retry),
            // The node is unreachable or has timed out.
            Some(Err(_)) => Err(Fallback::Source),
        }
    }

    /// Whether the file owner could not reach the source, and this node may. A prefetch is not worth a second attempt.
    fn should_bypass(&self, ctx: &RequestContext, replies: &[Result<LookupReply>]) -> bool {
        let is_unavailable = |reply: &Result<LookupReply>| {
            matches!(
                reply,
                Err(SourceError::Unavailable) | Ok(LookupReply { object: Err(SourceError::Unavailable), .. })
            )
        };
        ctx.purpose != Purpose::Ahead && replies.iter().any(is_unavailable) && self.direct.health() == Health::Up
    }

    /// As [`Query::Lookup`], at the file owner. `None` means that the caller must use the source.
    async fn lookup_at_owner(
        &self,
        ctx: &RequestContext,
        target: &LookupTarget,
        opts: LookupOptions,
    ) -> Option<Result<LookupResult>> {
        let key = self.key(target.id());
        for _ in 0..OWNER_ATTEMPTS {
            let Route::At(node) = self.coherence.route(key) else { return None };
            match self.query_owner(ctx, node, &[(0, target)], opts).await {
                Ok(mut result) => return result.pop().map(|(_, result)| result),
                Err(Fallback::Retry) => self.coherence.wait_to_retry().await,
                Err(Fallback::Source) => return None,
            }
        }
        None
    }

    /// As [`Query::LookupMany`], at the source itself. While this node mutates an object it does not
    /// ask the file owner, which may know of other nodes' mutations too.
    pub(crate) async fn lookup_at_source(
        &self,
        ctx: &RequestContext,
        targets: &[LookupTarget],
        opts: LookupOptions,
    ) -> Result<Vec<Result<LookupResult>>> {
        let changing: Vec<bool> = targets.iter().map(|it| self.coherence.is_changing(self.key(it.id()))).collect();
        if let [target] = targets {
            self.wait_to_expose(target).await;
        }
        let mut results = self.lookup_with_peers_data(ctx, targets, opts).await?;
        let mut versions = Vec::with_capacity(results.len());
        for (result, LookupTarget::Object(id) | LookupTarget::Name(id, _)) in results.iter().zip(targets) {
            let Ok(result) = result else { continue };
            versions.extend(result.directory.iter().map(|attributes| (id, attributes)));
            versions.extend(result.object.iter().map(|object| (&object.id, &object.attributes)));
        }
        self.report(versions).await;
        for (result, target) in results.iter_mut().zip(targets) {
            match self.can_expose(target) {
                true => self.withhold_attributes(target, result),
                false => *result = Err(SourceError::Unavailable),
            }
        }
        for ((result, target), _) in results.iter_mut().zip(targets).zip(changing).filter(|(_, changing)| *changing) {
            match (result, target) {
                (Ok(result), LookupTarget::Name(..)) => result.directory_from = AttributeSource::Tentative,
                (Ok(LookupResult { object: Ok(object), .. }), LookupTarget::Object(_)) => {
                    object.attributes_from = AttributeSource::Tentative
                }
                _ => {}
            }
        }
        Ok(results)
    }

    /// As [`ClusterSource::lookup_at_source`], for targets and results with their indices in a larger request.
    async fn lookup_some_at_source(
        &self,
        ctx: &RequestContext,
        subset: &[(usize, &LookupTarget)],
        opts: LookupOptions,
    ) -> Result<Vec<(usize, Result<LookupResult>)>> {
        if subset.is_empty() {
            return Ok(Vec::new());
        }
        let targets: Vec<LookupTarget> = subset.iter().map(|(_, target)| (*target).clone()).collect();
        Ok(subset.iter().map(|(index, _)| *index).zip(self.lookup_at_source(ctx, &targets, opts).await?).collect())
    }

    fn can_expose(&self, target: &LookupTarget) -> bool {
        let (id, name) = match target {
            LookupTarget::Object(id) => (id, None),
            LookupTarget::Name(id, name) => (id, Some(&name[..])),
        };
        self.coherence.can_expose(self.key(id), name)
    }

    /// A dentry may be served while the attributes of its object may not.
    fn withhold_attributes(&self, target: &LookupTarget, result: &mut Result<LookupResult>) {
        if let (LookupTarget::Name(..), Ok(LookupResult { object: Ok(object), .. })) = (target, result)
            && !matches!(object.attributes_from, AttributeSource::Unverified)
            && !self.can_expose(&LookupTarget::Object(object.id))
        {
            object.attributes_from = AttributeSource::Unverified;
        }
    }

    /// Waits while the source may show a mutation that no other node knows of. A short wait serves the client better
    /// than a retry.
    async fn wait_to_expose(&self, target: &LookupTarget) {
        let deadline = Instant::now() + EXPOSE_WAIT;
        while !self.can_expose(target) && Instant::now() < deadline {
            self.coherence.wait_to_retry().await;
        }
    }

    async fn lookup(&self, ctx: &RequestContext, target: &LookupTarget, opts: LookupOptions) -> Result<LookupResult> {
        match self.lookup_at_owner(ctx, target, opts).await {
            Some(result) => result,
            None => {
                let result = self.lookup_at_source(ctx, std::slice::from_ref(target), opts).await?.pop();
                result.unwrap_or(Err(SourceError::Unavailable))
            }
        }
    }

    async fn lookup_many(
        &self,
        ctx: &RequestContext,
        targets: &[LookupTarget],
        opts: LookupOptions,
    ) -> Result<Vec<Result<LookupResult>>> {
        let mut by_owner: std::collections::BTreeMap<Option<NodeId>, Vec<(usize, &LookupTarget)>> =
            std::collections::BTreeMap::new();
        for (index, target) in targets.iter().enumerate() {
            let owner = match self.coherence.route(self.key(target.id())) {
                Route::At(node) => Some(node),
                Route::Mine | Route::Nobody => None,
            };
            by_owner.entry(owner).or_default().push((index, target));
        }
        let mut ordered: Vec<Option<Result<LookupResult>>> = targets.iter().map(|_| None).collect();
        let local = by_owner.remove(&None).unwrap_or_default();
        let calls = by_owner.iter().flat_map(|(node, targets)| {
            targets
                .chunks(TARGETS_MAX)
                .map(move |targets| (node.expect("targets without a remote file owner were removed"), targets))
        });
        let calls = calls.map(|(node, part)| async move { (part, self.query_owner(ctx, node, part, opts).await) });
        let (from_owners, from_source) =
            tokio::join!(futures_util::future::join_all(calls), self.lookup_some_at_source(ctx, &local, opts));
        let (mut results, mut failed) = (from_source?, Vec::new());
        for (part, result) in from_owners {
            match result {
                Ok(result) => results.extend(result),
                Err(_) => failed.extend(part),
            }
        }
        results.extend(self.lookup_some_at_source(ctx, &failed, opts).await?);
        results.into_iter().for_each(|(index, result)| ordered[index] = Some(result));
        Ok(ordered.into_iter().map(|result| result.unwrap_or(Err(SourceError::Unavailable))).collect())
    }

    async fn list(&self, ctx: &RequestContext, dir: &ObjectId, cookie: u64, verifier: u64, bytes: u32) -> Result<Page> {
        let key = self.key(dir);
        let pending = match self.coherence.route(key) {
            Route::At(node) => self.coherence.begin_request(key).map(|pending| (node, pending)),
            Route::Mine | Route::Nobody => None,
        };
        if let Some((node, pending)) = pending {
            let user = ctx.user.clone();
            let request = FileRequest::List { user, dir: (*dir, pending.number), cookie, verifier, bytes };
            match self.coherence.request_owner(node, &self.name, request).await {
                Some(Ok(Response::Page(page))) => {
                    let directory_from = origin_of(node, &page.directory, Some(Arc::new(pending)));
                    let entries = page.entries.into_iter().map(|entry| {
                        let attributes_from =
                            if page.fresh { AttributeSource::Source } else { AttributeSource::Unverified };
                        let to_info =
                            |(id, attributes)| ObjectInfo { id, attributes, access: None, data: None, attributes_from };
                        PageEntry { cookie: entry.cookie, name: entry.name, object: entry.object.map(to_info) }
                    });
                    return Ok(Page {
                        directory: page.directory.attributes,
                        verifier: page.verifier,
                        entries: entries.collect(),
                        eof: page.eof,
                        directory_from,
                        fresh: page.fresh,
                    });
                }
                Some(Ok(Response::Failed(error))) if error != SourceError::Unavailable => return Err(error),
                _ => {}
            }
        }
        self.read_directory_at_source(ctx, dir, cookie, verifier, bytes).await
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

    async fn query(&self, ctx: &RequestContext, query: &Query) -> Result<Answer> {
        match query {
            Query::Lookup(target, opts) => self.lookup(ctx, target, *opts).await.map(Answer::Lookup),
            Query::LookupMany(targets, opts) => {
                Box::pin(self.lookup_many(ctx, targets, *opts)).await.map(Answer::Lookups)
            }
            Query::ReadDirectory { dir, cookie, verifier, bytes } => {
                self.list(ctx, dir, *cookie, *verifier, *bytes).await.map(Answer::Page)
            }
            Query::Read { file, .. } => {
                let answer = self.direct.query(ctx, query).await;
                if let Ok(Answer::Read(read)) = &answer {
                    self.report([(file, &read.attributes)]).await;
                }
                if self.can_expose(&LookupTarget::Object(*file)) { answer } else { Err(SourceError::Unavailable) }
            }
            _ => {
                let answer = self.direct.query(ctx, query).await?;
                if let Answer::Object(info) = &answer {
                    self.report([(&info.id, &info.attributes)]).await;
                }
                Ok(answer)
            }
        }
    }

    async fn mutate(&self, ctx: &RequestContext, change: Change<'_>) -> Result<Changed> {
        self.mutate_under_intents(ctx, change).await
    }

    fn data_holders(&self, file: &ObjectId, offset: u64) -> Vec<NodeId> {
        self.coherence.data_holders(self.key(file), offset)
    }

    fn shared_key(&self, object: &ObjectId) -> Option<FileKey> {
        Some(self.key(object))
    }

    async fn keep_open(&self, ctx: &RequestContext, file: &ObjectId) -> Result<Option<Box<dyn OpenPin>>> {
        self.direct.keep_open(ctx, file).await
    }

    fn is_short_of_opens(&self) -> bool {
        self.direct.is_short_of_opens()
    }

    fn before_unlink(&self, file: &ObjectId) {
        self.direct.before_unlink(file);
    }

    fn acl_model(&self) -> Option<AclModel> {
        self.direct.acl_model()
    }

    async fn determine_acl_model(&self) -> Result<Option<AclModel>> {
        self.direct.determine_acl_model().await
    }

    fn verifies_names(&self, dir: &ObjectId) -> bool {
        self.direct.verifies_names(dir)
    }

    fn can_copy(&self, to: &ObjectId) -> bool {
        self.direct.can_copy(to)
    }

    async fn close(&self) {
        self.direct.close().await;
    }
}
