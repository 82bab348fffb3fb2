//! The [`Volume`] implementation of a cached source. Only operations that pass through it cause prefetching, and
//! the [repair](crate::repair) of other cache entries before their reply.

use std::{
    pin::{Pin, pin},
    sync::Arc,
    time::Instant,
};

use async_trait::async_trait;
use bytes::Bytes;
use forebay_meta::state::{FileKey, NodeId};
use forebay_vfs::{
    AccessMask, Credentials, FileAttributes, FileKind, NewObject, ObjectId, SeekWhat, SetAttributes, SourceError,
    SourceFsid, SourceHandle, SpaceAttributes, XattrSet,
    acl::{Acl, AclModel},
    referral::Referral,
    remote::{DirectoryChange, LookupOptions, LookupTarget, OpenPin, SourceCalls as _},
    volume::{
        AccessAndAttributes, Basis, Call, Created, EntrySink, FileAt, Found, ListLimits, Lister, NameIn, NeedsPin,
        Object, PinnedFile, Renamed, Resolved, Use, Volume, WriteDone,
        caching::{CachingVolume, Stateless, StatelessCall},
        downcast, downcast_arc,
    },
};

use super::{CachedFile, CachedSource, SILLY_RENAME_PREFIX};
use crate::{
    CHUNK, NO_ENTRY,
    context::Fact,
    directory::{ListRequest, Reader},
    fact_reads::value,
    facts::Value,
    file::{Needs, Validated},
    for_client,
    freshness::Operation,
    journal::Subject,
    unlinking::Named,
};

mod caching;
mod outages;

type Result<T> = std::result::Result<T, SourceError>;

impl Object for CachedFile {
    fn id(&self) -> ObjectId {
        self.id()
    }

    fn fsid(&self) -> SourceFsid {
        self.fsid()
    }

    fn handle_bytes(&self) -> &[u8] {
        self.handle_bytes()
    }

    fn kind(&self) -> FileKind {
        self.kind()
    }

    fn is_root(&self) -> bool {
        self.is_root()
    }

    fn has_names(&self) -> bool {
        self.state().has_names()
    }

    fn is_small(&self) -> bool {
        self.is_small()
    }
}

/// A [`CachedSource`] as a [`Volume`]. Clones share the cache.
#[derive(Clone, Debug)]
pub struct CachedVolume(pub Arc<CachedSource>);

/// How a file stays usable when it is unlinked while open.
enum UnlinkPlan {
    /// No open file is affected.
    Unlink,
    /// An open at the source keeps the file usable.
    Pin(Arc<CachedFile>, Box<dyn OpenPin>),
    /// The file needs a silly rename.
    SillyRename(Arc<CachedFile>),
}

impl UnlinkPlan {
    fn is_silly_rename(&self) -> bool {
        matches!(self, Self::SillyRename(_))
    }

    fn into_pinned(self, silly: Option<super::SillyRename>) -> Option<PinnedFile> {
        match self {
            Self::Unlink => None,
            Self::Pin(file, pin) => Some(PinnedFile { file, keeper: pin }),
            Self::SillyRename(file) => silly.map(|silly| PinnedFile { file, keeper: Box::new(silly) }),
        }
    }
}

impl CachedVolume {
    /// What the rest of a call needs of an object's attributes, as far as the prefetcher can provide it.
    #[inline]
    fn stat_needs(&self, file: &CachedFile) -> Needs {
        self.0.needs_of(file, self.0.directories.stat())
    }

    /// Whether a call needs the right to write, and what it needs the mask for. An open has just revalidated the file.
    #[inline]
    fn access_operation(&self, call: Call) -> (bool, Operation) {
        let purpose = if call.purpose.is_open() { Use::Attributes } else { call.purpose };
        (call.purpose == Use::OpenToWrite, self.0.directories.operation(purpose))
    }

    fn open_needs(&self) -> Needs {
        if self.0.policy().checks_opens { Needs::ACCESS | Needs::DATA | Needs::CHECK } else { Needs::OPEN }
    }

    /// Revalidates the attributes of an object for an operation that `began` then.
    async fn validate(
        &self,
        user: &Credentials,
        file: &Arc<CachedFile>,
        operation: Operation,
        began: Instant,
    ) -> Result<Validated> {
        let needs = self.0.needs_of(file, operation);
        let revalidation = pin!(async {
            if needs == Needs::CHECK && file.kind() == FileKind::Directory && !file.state().is_valid_for_call(began) {
                Box::pin(self.0.directories.check_with_page(user, file)).await;
            }
            self.0.attributes.revalidate_attributes(user, file, operation, began).await
        });
        let validated = self.0.prefetcher.demand(user, file, needs, revalidation).await?;
        if needs == Needs::CHECK {
            // The rest of the call uses the attributes, which no prefetch could have provided.
            file.marks.add_use(self.stat_needs(file));
        }
        Ok(validated)
    }

    /// Resolves a name for an open for reading, and also returns the directory's change attribute.
    async fn find_to_open(
        &self,
        user: &Credentials,
        dir: &Arc<CachedFile>,
        name: &[u8],
    ) -> Result<(Arc<CachedFile>, u64)> {
        let lookup = pin!(self.0.lookup_to_open(user, dir, name));
        let lookup = self.0.prefetcher.demand_name(user, (dir, name), self.open_needs(), lookup, |(file, _)| file);
        let (file, change) =
            self.or_stored(self.on(user, dir, lookup).await, || self.0.names.lookup(user, dir, name)).await?;
        file.marks.add_use(self.stat_needs(&file));
        Ok((file, change))
    }

    /// Resolves a name for a call that is no open. With a check, it is as the source has it after the call began.
    async fn find(
        &self,
        user: &Credentials,
        dir: &Arc<CachedFile>,
        name: &[u8],
        call: Call,
    ) -> Result<Arc<CachedFile>> {
        let needs_check = call.purpose == Use::Ask && self.0.directories.lookup_needs_check(user, dir, name);
        let lookup = pin!(async {
            if needs_check
                && let Some((file, _)) = self.0.directories.check_name(user, (dir, name), false, call.began).await?
                && file.state().has_names()
            {
                return Ok(file);
            }
            self.0.lookup(user, dir, name).await
        });
        let needs = if needs_check { Needs::CHECK } else { Needs::NONE };
        let lookup = self.0.prefetcher.demand_name(user, (dir, name), needs, lookup, |file| file);
        let stored = || async { Some(self.0.names.lookup(user, dir, name).await?.map(|(file, _)| file)) };
        let file = self.or_stored(self.on(user, dir, lookup).await, stored).await?;
        if needs_check {
            file.marks.add_use(self.stat_needs(&file));
        }
        Ok(file)
    }

    /// Serves an operation from the cache if `serve` can, and reports the hit to the prefetcher with what it `needs`.
    #[inline]
    fn hit<T>(
        &self,
        user: Option<&Credentials>,
        object: &dyn Object,
        needs: impl FnOnce(&CachedFile) -> Needs,
        serve: impl FnOnce(&CachedFile) -> Option<T>,
    ) -> Option<Result<T>> {
        let report = |file| self.0.prefetcher.on_hit(user, file, needs(file));
        downcast(object).map(|file| serve(file).inspect(|_| report(file))).transpose()
    }

    /// Runs an operation on an object. If the object has vanished, the names that lead to it are repaired first.
    async fn on<T>(
        &self,
        user: &Credentials,
        file: &CachedFile,
        operation: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        self.recall(file).await;
        let result = operation.await;
        if self.repair_if_vanished(user, file, result.as_ref().err()).await { Err(SourceError::Stale) } else { result }
    }

    /// Returns whether an operation that ended with `error` has shown the object to be gone.
    async fn repair_if_vanished(&self, user: &Credentials, file: &CachedFile, error: Option<&SourceError>) -> bool {
        // The source may still answer for a directory that was removed.
        let has_vanished =
            error == Some(&SourceError::Stale) || file.kind() == FileKind::Directory && file.state().gone;
        if has_vanished {
            Box::pin(self.0.on_vanished(user, file)).await;
        }
        self.record_seen(user, file, error).await;
        has_vanished
    }

    /// As [`CachedVolume::on`], for an operation that the prefetcher watches.
    async fn demand<T>(
        &self,
        user: &Credentials,
        file: &Arc<CachedFile>,
        needs: Needs,
        operation: Pin<&mut impl Future<Output = Result<T>>>,
    ) -> Result<T> {
        self.on(user, file, self.0.prefetcher.demand(user, file, needs, operation)).await
    }

    /// As [`CachedVolume::attempt`], for a mutation that changes `file` if it succeeds.
    async fn mutate<T>(
        &self,
        user: &Credentials,
        file: &CachedFile,
        mutation: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let result = self.attempt(user, file, mutation).await;
        self.record_mutation(result.as_ref().err(), [Some(file)]).await;
        result
    }

    /// As [`CachedVolume::on`], for a mutation, which must be visible under every filehandle before it is acknowledged.
    async fn attempt<T>(
        &self,
        user: &Credentials,
        file: &CachedFile,
        mutation: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let mut result = mutation.await;
        // ENOENT may be about the directory itself, if the source still has it after its removal.
        if matches!(result, Err(NO_ENTRY)) && file.kind() == FileKind::Directory {
            let _ = Box::pin(self.0.attributes.attributes_at_source(user, file)).await;
            if file.state().gone {
                result = Err(SourceError::Stale);
            }
        }
        if matches!(result, Err(SourceError::Stale)) && !Box::pin(self.0.is_replaced(user, file)).await {
            Box::pin(self.0.repair.on_mutation_of_vanished(file.cluster_key())).await;
        }
        self.0.repair.aliases_expired(file).await;
        result
    }

    /// Runs the revalidation for an open by filehandle. The client has come by a name, so a file without one has vanished.
    async fn on_open<T>(
        &self,
        user: &Credentials,
        file: &CachedFile,
        revalidation: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let validated = self.on(user, file, revalidation).await?;
        if !file.state().has_names() {
            Box::pin(self.0.on_vanished(user, file)).await;
        }
        Ok(validated)
    }

    /// Runs a mutation that removes or replaces `entry`, and again if only hidden files had kept a directory from being
    /// empty.
    async fn unlink<T, F: Future<Output = Result<T>>>(
        &self,
        user: &Credentials,
        Named { dir, name, .. }: &Named<'_>,
        mutation: impl Fn() -> F,
    ) -> Result<T> {
        match self.attempt(user, dir, mutation()).await {
            Err(SourceError::Errno(libc::ENOTEMPTY | libc::EEXIST))
                if self.0.remove_hidden(user, dir, name).await == Ok(true) =>
            {
                self.attempt(user, dir, mutation()).await
            }
            result => result,
        }
    }

    /// A name in `dir` as the caller has resolved it, or else by a lookup.
    async fn named<'a>(&self, user: &Credentials, dir: &'a Arc<CachedFile>, entry: NameIn<'a>) -> Result<Named<'a>> {
        let Some(Resolved { object, evidence }) = entry.resolved else {
            return self
                .on(user, dir, Box::pin(self.0.resolve_to_change(user, (dir, entry.name), Basis::Lookup)))
                .await;
        };
        Ok(Named { dir, name: entry.name, object: object.as_ref().map(downcast_arc).transpose()?, evidence: *evidence })
    }

    /// Prepares the removal of a name. If a client has the file open, it is kept open at the source, or else needs a
    /// silly rename.
    async fn plan_unlink(&self, user: &Credentials, entry: &Named<'_>, needs_pin: NeedsPin<'_>) -> UnlinkPlan {
        let file = entry.object.clone().filter(|file| file.kind() == FileKind::Regular && needs_pin(&**file));
        let Some(file) = file else { return UnlinkPlan::Unlink };
        match self.0.remote().keep_open(&for_client(user), &file.id()).await.ok().flatten() {
            Some(pin) => UnlinkPlan::Pin(file, pin),
            None => UnlinkPlan::SillyRename(file),
        }
    }
}

/// What a READ at this offset needs, as far as the prefetcher can provide it.
fn read_needs(offset: u64) -> Needs {
    if offset < CHUNK { Needs::ATTRIBUTES | Needs::DATA } else { Needs::ATTRIBUTES }
}

/// Rejects names with the silly-rename prefix, because they would be hidden from listings.
fn reject_reserved(name: &[u8]) -> Result<()> {
    if name.starts_with(SILLY_RENAME_PREFIX) { Err(SourceError::Errno(libc::EACCES)) } else { Ok(()) }
}

#[async_trait]
impl Volume for CachedVolume {
    fn as_cache(&self) -> Option<&dyn CachingVolume> {
        Some(self)
    }

    fn has_xattrs(&self) -> bool {
        self.0.remote().has_xattrs()
    }

    fn root_now(&self) -> Option<Arc<dyn Object>> {
        self.0.attributes.root_now().map(|root| root as _)
    }

    async fn root(&self, user: &Credentials) -> Result<Arc<dyn Object>> {
        Ok(self.0.root(user).await?)
    }

    fn resolve_now(&self, fsid: SourceFsid, handle: &SourceHandle) -> Option<Result<Arc<dyn Object>>> {
        self.0.resolve_now(fsid, handle).map(|file| Ok(file as _))
    }

    async fn resolve(&self, user: &Credentials, fsid: SourceFsid, handle: &SourceHandle) -> Result<Arc<dyn Object>> {
        let id = ObjectId { fsid, handle: *handle };
        let resolved = self.or_stored(self.0.resolve(user, fsid, handle).await, || self.0.names.resolve(&id)).await;
        if matches!(resolved, Err(SourceError::Stale)) {
            let key = self.0.attributes.key_of(&id);
            self.0.context.journal.see(Subject::Handle(key), None);
            match self.0.attributes.table.peek(key) {
                Some(file) => self.0.on_vanished(user, &file).await,
                None => self.0.repair.on_vanished(FileKey::of_digest(key)).await,
            }
        }
        self.commit_seen().await;
        Ok(resolved?)
    }

    fn attributes_now(&self, object: &dyn Object, call: Call) -> Option<Result<FileAttributes>> {
        let operation = self.0.directories.operation(call.purpose);
        let serve = |file: &CachedFile| self.0.attributes.attributes_now(file, operation, call.began);
        match call.purpose {
            Use::Attributes | Use::Ask => self.hit(None, object, |file| self.stat_needs(file), serve),
            _ => downcast(object).map(serve).transpose(),
        }
    }

    async fn attributes(&self, user: &Credentials, object: &Arc<dyn Object>, call: Call) -> Result<FileAttributes> {
        let (file, operation) = (downcast_arc(object)?, self.0.directories.operation(call.purpose));
        let exact = || Box::pin(self.0.attributes.revalidate(user, &file, operation, call.began));
        let attributes = match call.purpose {
            Use::Open => {
                let refresh = pin!(self.0.refresh_to_open(user, &file));
                self.on_open(user, &file, self.0.prefetcher.demand(user, &file, self.open_needs(), refresh)).await?;
                file.marks.add_use(self.stat_needs(&file));
                file.state().attributes.clone()
            }
            Use::OpenToWrite => self.on_open(user, &file, exact()).await?.attributes,
            Use::Exact => self.on(user, &file, exact()).await?.attributes,
            _ => self.on(user, &file, pin!(self.validate(user, &file, operation, call.began))).await?.attributes,
        };
        Ok(self.0.attributes.client_attributes(&file.state(), &attributes))
    }

    fn last_attributes(&self, object: &dyn Object) -> Option<FileAttributes> {
        downcast::<CachedFile>(object).ok()?.state().last_attributes().cloned()
    }

    async fn probe(&self, user: &Credentials, objects: &[ObjectId]) -> Result<Vec<Result<()>>> {
        let source = self.0.context.ownership.source();
        let ctx = crate::speculative(user);
        let targets: Vec<_> = objects.iter().copied().map(LookupTarget::Object).collect();
        let replies = source.lookup_attributes_many(&ctx, &targets, LookupOptions::default()).await?;
        Ok(replies.into_iter().map(|reply| reply.and_then(|reply| reply.object).map(drop)).collect())
    }

    async fn space(&self, user: &Credentials, object: &Arc<dyn Object>) -> Result<SpaceAttributes> {
        let file = downcast(&**object)?;
        self.or_stored(self.on(user, file, self.0.space(user, file)).await, || self.0.names.space(file)).await
    }

    fn access_now(&self, user: &Credentials, object: &dyn Object, call: Call) -> Option<Result<AccessAndAttributes>> {
        let (writes, operation) = self.access_operation(call);
        let needs = |file: &CachedFile| self.0.needs_of(file, operation) | Needs::ACCESS;
        self.hit(Some(user), object, needs, |file| {
            self.0
                .attributes
                .access_and_attributes_now(user, file, operation, call.began)
                .filter(|it| it.may.write || !writes)
        })
    }

    async fn access(&self, user: &Credentials, object: &Arc<dyn Object>, call: Call) -> Result<AccessMask> {
        let (file, (writes, operation)) = (downcast_arc(object)?, self.access_operation(call));
        let access = pin!(self.0.attributes.access(user, &file, operation, call.began));
        let access = self.demand(user, &file, self.0.needs_of(&file, operation) | Needs::ACCESS, access).await;
        let mask = self.or_stored(access, || self.0.names.access(user, &file)).await?;
        if mask.write || !writes {
            return Ok(mask);
        }
        let info = self.on(user, &file, Box::pin(self.0.attributes.access_at_source(user, &file, false))).await?;
        info.access.ok_or(SourceError::UNSUPPORTED)
    }

    fn allows_delegation(&self, object: &dyn Object) -> bool {
        // A mutation through another filehandle would not recall it, and a holder opens the file without a revalidation.
        let is_servable = |file: &CachedFile| {
            let state = file.state();
            file.kind() != FileKind::Regular
                || state.attributes.links <= 1 && state.young_until().is_none() && self.0.data.is_whole(file, &state)
        };
        !self.0.is_overlapping() && downcast(object).is_ok_and(is_servable)
    }

    fn keeps_delegation(&self, object: &dyn Object) -> bool {
        // Other nodes than the owner keep data only briefly, and obtain the same version again from the owner.
        match downcast::<CachedFile>(object) {
            Ok(file) if !self.0.context.ownership.is_owner(file.cluster_key()) => !self.0.is_overlapping(),
            _ => self.allows_delegation(object),
        }
    }

    fn lookup_now(&self, user: &Credentials, dir: &dyn Object, name: &[u8], call: Call) -> Option<Result<Found>> {
        let dir = downcast(dir).ok()?;
        match call.purpose {
            Use::OpenToWrite => None,
            Use::Open if self.0.attributes.needs_check(dir, self.0.directories.ask()) => None,
            Use::Open => {
                let (object, change) = self.0.directories.open_now(user, dir, name, Instant::now())?;
                self.0.prefetcher.on_open(user, (dir, name), &object);
                Some(Ok(Found { object, change }))
            }
            // The client may open the object by its filehandle, without naming it again.
            Use::Ask if self.0.directories.lookup_needs_check(user, dir, name) => None,
            _ => {
                let found = self.0.lookup_now(user, dir, name)?;
                self.0.prefetcher.on_lookup(user, (dir, name), found.as_deref());
                Some(found.map(|file| Found::object(file)))
            }
        }
    }

    async fn lookup(&self, user: &Credentials, dir: &Arc<dyn Object>, name: &[u8], call: Call) -> Result<Found> {
        let dir = downcast_arc(dir)?;
        // Each is boxed, so that a waiting call takes only the memory of its own.
        let (object, change) = match call.purpose {
            Use::OpenToWrite => {
                Box::pin(self.on(user, &dir, Box::pin(self.0.directories.open_to_write(user, &dir, name)))).await?
            }
            Use::Open => Box::pin(self.find_to_open(user, &dir, name)).await?,
            _ => (Box::pin(self.find(user, &dir, name, call)).await?, 0),
        };
        Ok(Found { object, change })
    }

    async fn parent(&self, user: &Credentials, dir: &Arc<dyn Object>) -> Result<Option<Arc<dyn Object>>> {
        let dir = downcast(&**dir)?;
        let parent = self.on(user, dir, self.0.parent(user, dir)).await;
        Ok(self.or_stored(parent, || self.0.names.parent(dir)).await?.map(|dir| dir as _))
    }

    fn read_now(&self, file: &dyn Object, offset: u64, count: usize, call: Call) -> Option<Result<(Bytes, bool)>> {
        let operation = self.0.directories.operation(call.purpose);
        self.hit(
            None,
            file,
            |_| read_needs(offset),
            |file| self.0.data.read_now(file, (offset, count), operation, call),
        )
    }

    async fn read(
        &self,
        user: &Credentials,
        file: &Arc<dyn Object>,
        offset: u64,
        count: usize,
        call: Call,
    ) -> Result<(Bytes, bool)> {
        let (file, operation) = (downcast_arc(file)?, self.0.directories.operation(call.purpose));
        let read = pin!(self.0.data.read(user, &file, (offset, count), operation, call));
        self.demand(user, &file, read_needs(offset), read).await
    }

    async fn write(
        &self,
        user: &Credentials,
        file: &Arc<dyn Object>,
        offset: u64,
        data: Bytes,
        stable: bool,
    ) -> Result<WriteDone> {
        let file = downcast_arc(file)?;
        self.mutate(user, &file, self.0.write(user, &file, offset, data, stable)).await
    }

    async fn commit(&self, user: &Credentials, file: &Arc<dyn Object>) -> Result<u64> {
        self.0.commit(user, downcast(&**file)?).await
    }

    async fn set_attributes(
        &self,
        user: &Credentials,
        object: &Arc<dyn Object>,
        set: &SetAttributes,
        _by_open: bool,
    ) -> Result<()> {
        let file = downcast(&**object)?;
        self.mutate(user, file, self.0.set_attributes(user, file, set)).await
    }

    async fn create(
        &self,
        user: &Credentials,
        dir: &Arc<dyn Object>,
        name: &[u8],
        exclusive: bool,
        set: &SetAttributes,
    ) -> Result<Created> {
        reject_reserved(name)?;
        let dir = downcast_arc(dir)?;
        let created = self.attempt(user, &dir, self.0.create(user, &dir, name, exclusive, set)).await;
        let changed = match &created {
            Ok((file, false, _)) => set.size.map(|_| &**file),
            _ => Some(&*dir),
        };
        self.record_mutation(created.as_ref().err(), [changed]).await;
        let (file, is_new, directory) = created?;
        Ok(Created { file, is_new, directory })
    }

    async fn make(
        &self,
        user: &Credentials,
        dir: &Arc<dyn Object>,
        name: &[u8],
        object: &NewObject,
        set: &SetAttributes,
    ) -> Result<(Arc<dyn Object>, DirectoryChange)> {
        reject_reserved(name)?;
        let set = SetAttributes { size: None, ..set.clone() };
        let dir = downcast_arc(dir)?;
        let (file, change) = self.mutate(user, &dir, self.0.make(user, &dir, name, object, &set)).await?;
        Ok((file, change))
    }

    async fn link(
        &self,
        user: &Credentials,
        object: &Arc<dyn Object>,
        dir: &Arc<dyn Object>,
        name: &[u8],
    ) -> Result<DirectoryChange> {
        reject_reserved(name)?;
        let (file, dir) = (downcast_arc(object)?, downcast_arc(dir)?);
        let linked = self.attempt(user, &dir, self.0.link(user, &file, &dir, name)).await;
        self.record_mutation(linked.as_ref().err(), [Some(&dir), Some(&file)]).await;
        linked
    }

    async fn resolve_to_change(
        &self,
        user: &Credentials,
        dir: &Arc<dyn Object>,
        name: &[u8],
        basis: Basis,
    ) -> Result<Resolved> {
        let dir = downcast_arc(dir)?;
        let Named { object, evidence, .. } =
            self.on(user, &dir, pin!(self.0.resolve_to_change(user, (&dir, name), basis))).await?;
        Ok(Resolved { object: object.map(|object| object as _), evidence })
    }

    async fn remove(
        &self,
        user: &Credentials,
        entry: NameIn<'_>,
        needs_pin: NeedsPin<'_>,
    ) -> Result<(DirectoryChange, Option<PinnedFile>)> {
        let dir = downcast_arc(entry.directory)?;
        let entry = self.named(user, &dir, entry).await?;
        let plan = self.plan_unlink(user, &entry, needs_pin).await;
        let removed = self.unlink(user, &entry, || self.0.remove_named(user, &entry, plan.is_silly_rename())).await;
        self.record_mutation(removed.as_ref().err(), [Some(&dir), entry.object.as_deref()]).await;
        let (change, silly) = removed?;
        Ok((change, plan.into_pinned(silly)))
    }

    async fn rename(
        &self,
        user: &Credentials,
        from: NameIn<'_>,
        to: NameIn<'_>,
        needs_pin: NeedsPin<'_>,
    ) -> Result<Renamed> {
        reject_reserved(to.name)?;
        let (source, target) = (downcast_arc(from.directory)?, downcast_arc(to.directory)?);
        let (from, to) = (self.named(user, &source, from).await?, self.named(user, &target, to).await?);
        let plan = self.plan_unlink(user, &to, needs_pin).await;
        let renamed = self.unlink(user, &to, || self.0.rename(user, &from, &to, plan.is_silly_rename())).await;
        let changed = [Some(&*source), Some(&*target), from.object.as_deref(), to.object.as_deref()];
        self.record_mutation(renamed.as_ref().err(), changed).await;
        let (from, to, silly) = renamed?;
        Ok(Renamed { from, to, replaced: plan.into_pinned(silly) })
    }

    async fn keep_open(&self, user: &Credentials, file: &Arc<dyn Object>) -> Result<Option<Box<dyn OpenPin>>> {
        let file: Arc<CachedFile> = downcast_arc(file)?;
        match self.0.remote().keep_open(&for_client(user), &file.id()).await {
            Err(SourceError::Stale) => {
                let pin = self.0.data.retain(file.clone());
                // The caller pins many files, and need not wait for the repair.
                let (source, user) = (self.0.clone(), user.clone());
                tokio::spawn(async move { source.on_vanished(&user, &file).await });
                Ok(Some(Box::new(pin)))
            }
            pin => pin,
        }
    }

    fn tell_access(&self, user: &Credentials, file: &Arc<dyn Object>) {
        if let Ok(file) = downcast_arc(file) {
            self.0.data.touch_atime(user, &file);
        }
    }

    async fn open_to_write(&self, user: &Credentials, file: &Arc<dyn Object>) -> Result<()> {
        self.0.remote().open_to_write(&for_client(user), &file.id()).await
    }

    async fn read_link(&self, user: &Credentials, link: &Arc<dyn Object>) -> Result<Bytes> {
        if link.kind() == FileKind::Symlink {
            self.open_statelessly(user, link, Stateless::Nfs3, StatelessCall::GetAttr, Instant::now()).await?;
        }
        let link = downcast_arc(link)?;
        self.or_stored(self.on(user, &link, self.0.read_link(user, &link)).await, || self.0.names.read_link(&link))
            .await
    }

    async fn read_directory(
        &self,
        user: &Credentials,
        dir: &Arc<dyn Object>,
        cookie: u64,
        limits: ListLimits,
        lister: Option<Lister>,
        sink: EntrySink<'_>,
    ) -> Result<bool> {
        let reader = lister.map(|lister| match lister.stateless {
            None => Reader::Client,
            Some(Stateless::Nfs3) => self.0.directories.nfs3_reader(user),
            Some(Stateless::Cache) => Reader::Cache,
        });
        let (dir, request) =
            (downcast_arc(dir)?, ListRequest { cookie, limits, reader, opened: lister.and_then(|it| it.opened) });
        let needs = if cookie == 0 { Needs::METADATA | Needs::LISTING } else { Needs::METADATA };
        self.recall(&dir).await;
        let listed = {
            let listing = pin!(self.0.directories.read_directory(user, &dir, request, sink));
            self.0.prefetcher.demand(user, &dir, needs, listing).await
        };
        let listed = self.or_stored(listed, || self.0.names.list(user, &dir, request, sink)).await;
        self.repair_if_vanished(user, &dir, listed.as_ref().err()).await;
        listed
    }

    async fn seek(&self, user: &Credentials, from: FileAt<'_>, what: SeekWhat) -> Result<Option<u64>> {
        let file = downcast_arc(from.file)?;
        self.on(user, &file, self.0.seek(user, &file, from.offset, what)).await
    }

    async fn allocate(&self, user: &Credentials, from: FileAt<'_>, length: u64, punch: bool) -> Result<()> {
        let file = downcast(&**from.file)?;
        self.mutate(user, file, self.0.allocate(user, file, from.offset, length, punch)).await
    }

    async fn copy(&self, user: &Credentials, from: FileAt<'_>, to: FileAt<'_>, length: u64) -> Result<WriteDone> {
        let (source, target) = (downcast_arc(from.file)?, downcast_arc(to.file)?);
        let (count, verifier) =
            self.mutate(user, &target, self.0.copy(user, (&source, from.offset), (&target, to.offset), length)).await?;
        // An empty copy needs no COMMIT.
        Ok(WriteDone { count, stable: count == 0, verifier })
    }

    async fn clone_range(&self, user: &Credentials, from: FileAt<'_>, to: FileAt<'_>, length: u64) -> Result<()> {
        let (source, target) = (downcast_arc(from.file)?, downcast_arc(to.file)?);
        self.mutate(user, &target, self.0.clone_range(user, (&source, from.offset), (&target, to.offset), length)).await
    }

    fn acl_model(&self) -> Option<AclModel> {
        self.0.remote().acl_model()
    }

    async fn determine_acl_model(&self) -> Result<Option<AclModel>> {
        self.or_stored(self.0.remote().determine_acl_model().await, || self.0.names.acl_model()).await
    }

    async fn acl(&self, user: &Credentials, object: &Arc<dyn Object>, call: Call) -> Result<Acl> {
        let file = downcast_arc(object)?;
        if call.purpose == Use::Exact {
            return self.on(user, &file, self.0.acl_at_source(user, &file)).await;
        }
        let acl = value!(self.on(user, &file, self.0.fact(user, &file, Fact::Acl, call)).await, Value::Acl);
        self.or_stored(acl, || self.0.names.acl(user, &file)).await
    }

    async fn set_acl(&self, user: &Credentials, object: &Arc<dyn Object>, acl: &Acl) -> Result<()> {
        let file = downcast(&**object)?;
        self.mutate(user, file, self.0.set_acl(user, file, acl)).await
    }

    async fn referral(&self, user: &Credentials, dir: &Arc<dyn Object>, name: &[u8]) -> Result<Referral> {
        self.0.remote().referral(&for_client(user), &dir.id(), name).await
    }

    fn data_holders(&self, file: &dyn Object, offset: u64) -> Vec<NodeId> {
        downcast::<CachedFile>(file)
            .map_or_else(|_| Vec::new(), |file| self.0.remote().data_holders(&file.id(), offset))
    }

    fn identity(&self, object: &dyn Object) -> Vec<u8> {
        let Ok(state) = downcast::<CachedFile>(object).map(CachedFile::state) else {
            return object.handle_bytes().to_vec();
        };
        let born = state.attributes.created.map_or((0, 0), |born| (born.seconds, born.nanoseconds));
        [state.attributes.fileid.to_be_bytes(), born.0.to_be_bytes(), u64::from(born.1).to_be_bytes()].concat()
    }

    fn is_identity_certain(&self, object: &dyn Object, is_locked_at_source: bool) -> bool {
        // The copies in snapshots have one file ID and one birth time. Only the source can tell them from links.
        if is_locked_at_source {
            return self.0.attributes.horizons.is_overlapping();
        }
        // Servers reuse file IDs.
        downcast::<CachedFile>(object).map(CachedFile::state).is_ok_and(|state| {
            state.attributes.created.is_some() || self.0.attributes.horizons.may_have_aliases(&state.attributes)
        })
    }

    fn shared_key(&self, object: &dyn Object) -> Option<FileKey> {
        downcast::<CachedFile>(object).ok().and_then(|object| self.shared_key_of(&object.id()))
    }

    fn shared_key_of(&self, object: &ObjectId) -> Option<FileKey> {
        self.0.remote().shared_key(object)
    }

    async fn xattr_get(&self, user: &Credentials, object: &Arc<dyn Object>, name: &[u8], call: Call) -> Result<Bytes> {
        let file = downcast_arc(object)?;
        let fact = self.0.fact(user, &file, Fact::Xattr(Bytes::copy_from_slice(name)), call);
        value!(self.on(user, &file, fact).await, Value::Bytes)
    }

    async fn xattr_list(&self, user: &Credentials, object: &Arc<dyn Object>, call: Call) -> Result<Vec<Bytes>> {
        let file = downcast_arc(object)?;
        value!(self.on(user, &file, self.0.fact(user, &file, Fact::XattrNames, call)).await, Value::Names)
    }

    async fn xattr_set(
        &self,
        user: &Credentials,
        object: &Arc<dyn Object>,
        name: &[u8],
        value: &Bytes,
        how: XattrSet,
    ) -> Result<DirectoryChange> {
        let file = downcast(&**object)?;
        self.mutate(user, file, self.0.xattr_set(user, file, name, value, how)).await
    }

    async fn xattr_remove(&self, user: &Credentials, object: &Arc<dyn Object>, name: &[u8]) -> Result<DirectoryChange> {
        let file = downcast(&**object)?;
        self.mutate(user, file, self.0.xattr_remove(user, file, name)).await
    }
}
