//! Mutations. Each is written through to the source, and the cache is updated before the client gets its reply.
//!
//! Invariant: nothing of an object is cached while a mutation of it is in flight. Earlier content is used afterwards
//! only if the source's reply shows that no other change intervened.

use std::{sync::Arc, time::Instant};

use bytes::{Bytes, BytesMut};
use forebay_coherence::coherence::ExportCache as _;
use forebay_store::Fill;
use forebay_vfs::{
    Credentials, FileAttributes, FileKind, NewObject, SetAttributes, SourceError, XattrSet,
    acl::Acl,
    remote::{
        CreateResult, DirectoryChange, SourceCalls as _, WccData,
        relink::{Relink, Relinked},
    },
    volume::{Use, WriteDone},
};

use super::{
    CHUNK, CachedFile, CachedSource, SillyRename,
    data::chunk_length,
    directory::record_name,
    file::{CarriedContent, MutationOutcome},
    for_client,
    freshness::Operation,
    inheritance::{leaves_data, may_inherit, proposal},
    source_clock::Witness,
    unlinking::Named,
};

/// The maximum size in chunks of a file whose cached data is carried across a WRITE. Larger files are fetched again.
const CARRIED_CHUNKS_MAX: u64 = 16;

/// The maximum number of bytes for one COPY. The client sends another for the rest.
const COPY_MAX: u64 = 16 << 20;

/// A mutation of one object in flight. If it is dropped without [`Mutation::end`], its outcome counts as unknown.
struct Mutation<'a> {
    source: &'a CachedSource,
    file: &'a CachedFile,
    ticket: u64,
    began: Instant,
    /// The resulting version, if the mutation has left the data alone.
    unchanged: Option<u64>,
    is_pending: bool,
}

impl<'a> Mutation<'a> {
    fn begin(source: &'a CachedSource, file: &'a CachedFile) -> Self {
        let mut state = file.state();
        // Content that may lack an earlier mutation must not be carried over.
        source.attributes.renew_if_missed(file, &mut state);
        // Numbered under the lock, so that the later of two mutations of an object has the higher number.
        let ticket = source.attributes.next_mutation_seq();
        state.begin_mutation(ticket);
        drop(state);
        Self { source, file, ticket, began: Instant::now(), unchanged: None, is_pending: true }
    }

    /// Checks the pre-operation change attribute in the source's reply. Returns whether cached content may be carried
    /// across this mutation.
    fn check_pre_op(&self, before: Option<u64>) -> bool {
        let state = self.file.state();
        state.is_only_mutation(self.ticket, before) && state.may_carry(self.began, &self.source.policy())
    }

    /// Whether the source's reply shows no other change of the directory. Unless the reply is atomic, one may hide
    /// between its two change attributes. Equal ones then mean that the earlier state is unknown.
    fn is_only_change(&self, dir_change: &DirectoryChange) -> bool {
        let DirectoryChange { atomic, before, after, attributes } = dir_change;
        (*atomic || before != after)
            && attributes.as_ref().is_none_or(|attributes| attributes.change == *after)
            && self.file.state().is_only_mutation(self.ticket, Some(*before))
    }

    fn end(mut self, after: Option<&FileAttributes>, carried: Option<CarriedContent>) {
        self.is_pending = false;
        self.finish(after, carried);
    }

    /// Ends a mutation of a file's names. The file's attributes must be revalidated, but its data may be inherited.
    fn end_relink(mut self, wcc: Option<&WccData>) {
        wcc.into_iter().for_each(|wcc| self.keep_data(wcc));
        self.end(None, None);
    }

    /// Records that the mutation has left the data alone. In a cluster that was proposed under the write intent.
    fn keep_data(&mut self, wcc: &WccData) {
        let Some(inheritance) = proposal(self.file.cluster_key(), wcc) else { return };
        self.unchanged = Some(inheritance.to);
        if self.source.cluster.is_none() {
            self.source.propose_inheritance(inheritance);
        }
    }

    fn finish(&self, after: Option<&FileAttributes>, carried: Option<CarriedContent>) {
        self.source.attributes.own_writes.record(self.file.key(), after);
        let mut state = self.file.state();
        state.check_inheritance(self.unchanged);
        // Another mutation may have begun during the cache update.
        let is_exclusive = state.changing == 1 && state.epoch == self.ticket;
        let carried = carried.filter(|_| is_exclusive);
        if carried.is_none() {
            self.source.context.counters.private_contents.increment(1);
        }
        let epoch = self.source.attributes.next_mutation_seq();
        let (nonce, policy) = (self.source.attributes.next_nonce(), self.source.policy());
        state.end_mutation(MutationOutcome { after, began: self.began, epoch, carried, is_exclusive }, nonce, &policy);
        // A new or removed link changes only the link count, which is not worth a message to every node.
        let horizons = &self.source.attributes.horizons;
        if after.map_or(horizons.is_overlapping(), |after| horizons.may_have_aliases(after)) {
            self.source.repair.expire_aliases(state.attributes.fileid);
        }
    }
}

impl Drop for Mutation<'_> {
    fn drop(&mut self) {
        if self.is_pending {
            self.finish(None, None);
        }
    }
}

impl CachedSource {
    pub async fn write(
        self: &Arc<Self>,
        user: &Credentials,
        file: &Arc<CachedFile>,
        offset: u64,
        data: Bytes,
        stable: bool,
    ) -> Result<WriteDone, SourceError> {
        let mutation = Mutation::begin(self, file);
        let ctx = for_client(user);
        let written = self.context.remote.write(&ctx, &file.id(), offset, data.clone(), stable).await;
        let written = written.map_err(|error| self.attributes.mark_if_stale(file, error))?;
        let after = &written.changed.attributes;
        if written.changed.before.is_some_and(|before| before != after.change) {
            self.context.clock.observe(after.changed, mutation.began, Witness::OwnMutation);
        }
        let accepted = data.slice(..data.len().min(written.count as usize));
        let may_carry = mutation.check_pre_op(written.changed.before);
        let chunks = may_carry.then(|| self.updated_chunks(file, offset, &accepted, after.size)).flatten();
        // The replaced version would stay until it had displaced other files.
        self.data.cache.remove_from_ram(file.key());
        let version_id = self.attributes.next_nonce();
        let carried = chunks.is_some().then_some(version_id);
        for (index, bytes) in chunks.unwrap_or_default() {
            self.data.insert_tentative(file, version_id, index, bytes).await;
        }
        mutation.end(Some(after), carried.map(CarriedContent::NewVersion));
        self.record_written(user, file, written.count.into());
        Ok(WriteDone { count: written.count.into(), stable: written.stable, verifier: written.verifier })
    }

    /// A file's chunks in RAM by index, with the written bytes applied. `None` if its data is not carried across WRITEs.
    fn updated_chunks(&self, file: &CachedFile, offset: u64, data: &Bytes, size: u64) -> Option<Vec<(u64, Bytes)>> {
        let (old, old_size) = {
            let state = file.state();
            (state.version_id(), state.attributes.size)
        };
        let chunks = size.div_ceil(CHUNK);
        let end = offset + data.len() as u64;
        if chunks > CARRIED_CHUNKS_MAX || end > size {
            return None;
        }
        let mut updated_chunks = Vec::new();
        for index in 0..chunks {
            let start = index * CHUNK;
            let length = chunk_length(size, index);
            let touched = offset < start + length && end > start;
            let before = self.data.whole_in_ram(file, old, index, old_size);
            let updated = if touched {
                let from = offset.max(start) - offset;
                let to = end.min(start + length) - offset;
                let part = data.slice(from as usize..to as usize);
                overlay(before, part, offset.max(start) - start, length, start >= old_size)
            } else {
                // A chunk that has grown because of a write beyond it is left to be fetched again.
                before.filter(|chunk| chunk.len() as u64 == length)
            };
            updated_chunks.extend(updated.map(|bytes| (index, bytes)));
        }
        Some(updated_chunks)
    }

    /// Sends COMMIT to the source and returns its write verifier.
    pub async fn commit(&self, user: &Credentials, file: &CachedFile) -> Result<u64, SourceError> {
        let stamp = self.attributes.stamp_request();
        let committed = self.context.remote.commit(&for_client(user), &file.id()).await;
        let committed = committed.map_err(|error| self.attributes.mark_if_stale(file, error))?;
        // This saves the revalidation that overlapping WRITEs would need.
        self.attributes.observe_as_owner(file, &committed.attributes, stamp);
        Ok(committed.verifier)
    }

    pub async fn set_attributes(
        &self,
        user: &Credentials,
        file: &CachedFile,
        set: &SetAttributes,
    ) -> Result<(), SourceError> {
        if *set == SetAttributes::default() {
            return Ok(());
        }
        let mut mutation = Mutation::begin(self, file);
        let wcc = self.context.remote.set_attributes(&for_client(user), &file.id(), set).await;
        // Even a chmod that leaves the mode as it is can change the ACL.
        if set.mode.is_some() {
            file.state().clear_access();
        }
        wcc.iter().filter(|_| leaves_data(set)).for_each(|wcc| mutation.keep_data(wcc));
        self.end_attributes(mutation, wcc, set.size.is_none()).map(drop)
    }

    /// Ends a mutation that returns WCC data. `same_data` means that it left the content unchanged.
    fn end_attributes(
        &self,
        mutation: Mutation<'_>,
        wcc: Result<WccData, SourceError>,
        same_data: bool,
    ) -> Result<DirectoryChange, SourceError> {
        let wcc = wcc.map_err(|error| self.attributes.mark_if_stale(mutation.file, error))?;
        let same = mutation.check_pre_op(wcc.before) && same_data;
        let before = wcc.before.unwrap_or_else(|| mutation.file.state().attributes.change);
        let (after, attributes) = (wcc.attributes.change, wcc.attributes);
        mutation.end(Some(&attributes), same.then_some(CarriedContent::Same));
        Ok(DirectoryChange { atomic: false, before, after, attributes: Some(attributes) })
    }

    /// Creates a regular file. Returns it, whether it is new, and the change of the directory.
    pub async fn create(
        &self,
        user: &Credentials,
        dir: &Arc<CachedFile>,
        name: &[u8],
        exclusive: bool,
        set: &SetAttributes,
    ) -> Result<(Arc<CachedFile>, bool, DirectoryChange), SourceError> {
        let (set, ctx, id) = (self.for_new_entry(user, dir, set).await?, for_client(user), dir.id());
        self.add_entry(user, (dir, name), self.context.remote.create(&ctx, &id, name, exclusive, &set)).await
    }

    /// Creates an object other than a regular file.
    pub async fn make(
        &self,
        user: &Credentials,
        dir: &Arc<CachedFile>,
        name: &[u8],
        object: &NewObject,
        set: &SetAttributes,
    ) -> Result<(Arc<CachedFile>, DirectoryChange), SourceError> {
        let (set, ctx, id) = (self.for_new_entry(user, dir, set).await?, for_client(user), dir.id());
        let made = self.add_entry(user, (dir, name), self.context.remote.make(&ctx, &id, name, object, &set)).await;
        made.map(|(file, _, change)| (file, change))
    }

    async fn add_entry(
        &self,
        user: &Credentials,
        (dir, name): (&CachedFile, &[u8]),
        request: impl Future<Output = Result<CreateResult, SourceError>>,
    ) -> Result<(Arc<CachedFile>, bool, DirectoryChange), SourceError> {
        let (mutation, stamp) = (Mutation::begin(self, dir), self.attributes.stamp_request());
        let created = request.await.map_err(|error| self.attributes.mark_if_stale(dir, error))?;
        if created.created {
            self.context.clock.observe(created.object.attributes.changed, mutation.began, Witness::OwnMutation);
            self.context.journal.see_creation(&created.object.attributes);
        }
        let file = self.data.admit_object(user, &created.object, None, (stamp, Fill::Read)).await;
        record_name(&file, (mutation.file, name), stamp);
        let change = self.end_directory(mutation, &created.directory, &[(name, Some(file.key()))], Some(name));
        Ok((file, created.created, change))
    }

    /// Ends a mutation of a directory, which may have `added` a name. Its dentries stay cached, with `names` applied, if no
    /// other change intervened. Returns the change for clients.
    fn end_directory(
        &self,
        mutation: Mutation<'_>,
        dir_change: &DirectoryChange,
        names: &[(&[u8], Option<u128>)],
        added: Option<&[u8]>,
    ) -> DirectoryChange {
        let is_exclusive = mutation.is_only_change(dir_change);
        let dir = mutation.file;
        self.runs.record(dir.key(), dir_change, added, is_exclusive);
        let (shown_before, after) = {
            let mut state = dir.state();
            let shown_before = state.shown_change(dir_change.before);
            if is_exclusive {
                state.cold_mut().may_hide_change |= !dir_change.atomic;
                for (name, key) in names {
                    state.remove_spellings(name);
                    state.set_name(name, *key);
                }
            }
            let cached = FileAttributes { change: dir_change.after, ..state.attributes.clone() };
            (shown_before, dir_change.attributes.clone().unwrap_or(cached))
        };
        // The dentries stay, but a new version ID is needed to invalidate the cached pages.
        mutation.end(Some(&after), is_exclusive.then(|| CarriedContent::NewVersion(self.attributes.next_nonce())));
        let mut state = dir.state();
        if dir_change.attributes.is_none() {
            state.invalidate(None);
        }
        // An NFSv4 client keeps its names for as long as this node does. The change attribute tells it when that ends.
        let is_carried = is_exclusive && !state.carried_for().is_zero();
        DirectoryChange {
            atomic: dir_change.atomic || is_carried,
            before: if is_carried { shown_before } else { dir_change.before },
            after: state.shown_change(dir_change.after),
            attributes: dir_change.attributes.clone(),
        }
    }

    /// Creates a hard link.
    pub async fn link(
        &self,
        user: &Credentials,
        file: &Arc<CachedFile>,
        dir: &Arc<CachedFile>,
        name: &[u8],
    ) -> Result<DirectoryChange, SourceError> {
        let (dir_mutation, file_mutation) = (Mutation::begin(self, dir), Mutation::begin(self, file));
        // A stale error does not identify the object, so neither is marked as gone.
        let linked = self.relink(user, Some(file), Relink::Link { file: &file.id(), to: (&dir.id(), name) }).await?;
        let change = self.end_directory(dir_mutation, &linked.directories.1, &[(name, Some(file.key()))], Some(name));
        file_mutation.end_relink(linked.file.as_ref());
        Ok(change)
    }

    /// Sends a mutation of a file's names. It also fetches the file's attributes if its data may be inherited.
    async fn relink(
        &self,
        user: &Credentials,
        file: Option<&CachedFile>,
        how: Relink<'_>,
    ) -> Result<Relinked, SourceError> {
        let is_watched = |file: &&CachedFile| {
            let state = file.state();
            let is_last_link = state.attributes.links <= 1
                && state.expected_change().is_some()
                && matches!(how, Relink::Remove { .. });
            self.inheritances.is_enabled() && may_inherit(&state.attributes) && !is_last_link
        };
        let watched = file.filter(is_watched).map(CachedFile::id);
        self.context.remote.relink(&for_client(user), how, watched.as_ref()).await
    }

    /// Removes a name. With `silly_rename` the file is silly-renamed instead, and removed when the [`SillyRename`] is
    /// dropped.
    pub async fn remove(
        self: &Arc<Self>,
        user: &Credentials,
        dir: &Arc<CachedFile>,
        name: &[u8],
        silly_rename: bool,
    ) -> Result<(DirectoryChange, Option<SillyRename>), SourceError> {
        self.remove_named(user, &self.named(dir, name), silly_rename).await
    }

    /// As [`CachedSource::remove`], for a name that is resolved.
    pub(crate) async fn remove_named(
        self: &Arc<Self>,
        user: &Credentials,
        entry: &Named<'_>,
        silly_rename: bool,
    ) -> Result<(DirectoryChange, Option<SillyRename>), SourceError> {
        if silly_rename {
            return self.silly_rename(user, entry).await;
        }
        let (dir, name, target) = (entry.dir, entry.name, entry.object.as_deref());
        self.before_unlink(target);
        let mutation = Mutation::begin(self, dir);
        let file_mutation = target.map(|file| Mutation::begin(self, file));
        let (id, object) = (dir.id(), target.map(CachedFile::id));
        let removed =
            self.relink(user, target, Relink::Remove { from: (&id, name), known: entry.known(&object) }).await;
        let removed = removed.map_err(|error| self.attributes.mark_if_stale(dir, error))?;
        let change = self.end_directory(mutation, &removed.directories.0, &[(name, None)], None);
        if let Some(file_mutation) = file_mutation {
            // The object may have other links, so it is invalidated but not marked as gone.
            file_mutation.end_relink(removed.file.as_ref());
        }
        Ok((change, None))
    }

    fn before_unlink(&self, file: Option<&CachedFile>) {
        if let Some(file) = file.filter(|file| file.kind() == FileKind::Regular) {
            self.context.remote.before_unlink(&file.id());
        }
    }

    /// Renames an object. With `silly_rename`, the file that it replaces gets a silly-rename link first.
    pub(crate) async fn rename(
        self: &Arc<Self>,
        user: &Credentials,
        source: &Named<'_>,
        target: &Named<'_>,
        silly_rename: bool,
    ) -> Result<(DirectoryChange, DirectoryChange, Option<SillyRename>), SourceError> {
        let ((from, old), (to, new)) = ((source.dir, source.name), (target.dir, target.name));
        let mut silly = None;
        if let Some(file) = target.object.as_ref().filter(|_| silly_rename) {
            let name = self.silly_name();
            let mut link_dir = self.silly_rename_dir(user, to, Some(file)).await.unwrap_or_else(|| to.clone());
            let mut linked = self.link(user, file, &link_dir, &name).await;
            if linked.is_err() && !Arc::ptr_eq(&link_dir, to) {
                link_dir = to.clone();
                linked = self.link(user, file, &link_dir, &name).await;
            }
            match linked {
                Ok(_) => silly = Some(self.silly_guard(&link_dir, name, user)),
                // The link cannot be created, so clients that have the file open lose it.
                Err(SourceError::UNSUPPORTED | SourceError::Errno(libc::EMLINK | libc::EPERM | libc::EACCES)) => {}
                Err(SourceError::Stale | crate::NO_ENTRY) if target.is_verified() => return Err(SourceError::NOT_SAME),
                Err(error) => return Err(error),
            }
        }
        let (moved, replaced) = (source.object.as_deref(), target.object.as_deref());
        self.before_unlink(replaced);
        let ids = [moved, replaced].map(|file| file.map(CachedFile::id));
        let known = [source.known(&ids[0]), target.known(&ids[1])];
        // The dentries may have been replaced since the names were resolved.
        let is_cached =
            |it: &Named<'_>| it.dir.state().name(it.name).flatten() == it.object.as_ref().map(|it| it.key());
        // A ctime does not show that the name was given to another file in the same tick.
        let may_be_outdated =
            self.context.is_nfs3 && !from.state().version.is_stable() || !is_cached(source) || !is_cached(target);
        let from_mutation = Mutation::begin(self, from);
        let to_mutation = (!Arc::ptr_eq(from, to)).then(|| Mutation::begin(self, to));
        let [moved_mutation, replaced_mutation] =
            [moved, replaced].map(|file| file.map(|file| Mutation::begin(self, file)));
        // On failure, dropping `silly` removes the silly-rename link again.
        let how = Relink::Rename { from: (&from.id(), old), to: (&to.id(), new), known };
        let renamed = self.relink(user, moved, how).await?;
        let (from_change, to_change) = renamed.directories;
        // Unverified names say what was moved, and over what, only if neither directory had changed at the source.
        let are_unchanged = (source.is_verified() && target.is_verified()
            || !may_be_outdated && from_change.atomic && to_change.atomic)
            && from_mutation.is_only_change(&from_change)
            && to_mutation.as_ref().is_none_or(|it| it.is_only_change(&to_change));
        let key = moved.map(CachedFile::key).filter(|_| are_unchanged);
        // RENAME does nothing if both names are links to one object.
        let is_same_object = key.is_some() && key == replaced.map(CachedFile::key);
        from.state().remove_spellings(old);
        if let Some(key) = key {
            from.state().set_name(old, is_same_object.then_some(key));
        }
        to.state().remove_spellings(new);
        if key.is_some() {
            to.state().set_name(new, key);
        }
        let from_change = self.end_directory(from_mutation, &from_change, &[], to_mutation.is_none().then_some(new));
        let to_change =
            to_mutation.map_or_else(|| from_change.clone(), |it| self.end_directory(it, &to_change, &[], Some(new)));
        moved_mutation.into_iter().for_each(|mutation| mutation.end_relink(renamed.file.as_ref()));
        replaced_mutation.into_iter().for_each(|mutation| mutation.end(None, None));
        Ok((from_change, to_change, silly))
    }

    /// Allocates space, or deallocates it if `punch` is set.
    pub async fn allocate(
        &self,
        user: &Credentials,
        file: &CachedFile,
        offset: u64,
        length: u64,
        punch: bool,
    ) -> Result<(), SourceError> {
        let mutation = Mutation::begin(self, file);
        let wcc = self.context.remote.allocate(&for_client(user), &file.id(), offset, length, punch).await;
        self.end_attributes(mutation, wcc, false).map(drop)
    }

    /// Clones a range at the source. Each file is given with an offset.
    pub(crate) async fn clone_range(
        self: &Arc<Self>,
        user: &Credentials,
        (from, offset): (&Arc<CachedFile>, u64),
        (to, at): (&Arc<CachedFile>, u64),
        length: u64,
    ) -> Result<(), SourceError> {
        // The client has chosen the range by the cached version, which the source may no longer have.
        if length > 0 && !self.attributes.is_version_at_source(user, from).await? {
            let mut done = 0;
            while done < length {
                match self
                    .copy(user, (from, offset.saturating_add(done)), (to, at.saturating_add(done)), length - done)
                    .await?
                    .0
                {
                    0 => return Err(SourceError::Errno(libc::EINVAL)),
                    copied => done += copied,
                }
            }
            return self.commit(user, to).await.map(drop);
        }
        let mutation = Mutation::begin(self, to);
        // A stale error does not identify the object, so neither is marked as gone.
        let wcc =
            self.context.remote.clone_range(&for_client(user), (&from.id(), offset), (&to.id(), at), length).await?;
        self.end_attributes(mutation, Ok(wcc), false).map(drop)
    }

    /// Sets an ACL. Only data survives that, because the cached access masks no longer apply.
    pub(crate) async fn set_acl(&self, user: &Credentials, file: &CachedFile, acl: &Acl) -> Result<(), SourceError> {
        let mut mutation = Mutation::begin(self, file);
        let wcc = self.context.remote.set_acl(&for_client(user), &file.id(), acl).await;
        if file.kind() == FileKind::Directory {
            file.state().cold_mut().has_default_acl = None;
        }
        wcc.iter().for_each(|wcc| mutation.keep_data(wcc));
        self.end_attributes(mutation, wcc, false).map(drop)
    }

    /// Has the source copy a range of the cached version. `None` if it cannot.
    async fn copy_at_source(
        &self,
        user: &Credentials,
        (from, offset): (&CachedFile, u64),
        (to, at): (&CachedFile, u64),
        length: u64,
    ) -> Result<Option<(u64, u64)>, SourceError> {
        let (remote, version) = (&self.context.remote, from.state().last_attributes().cloned());
        // Within one file, the copy would change the version that its retransmission is checked against.
        let Some(version) = version.filter(|_| from.key() != to.key() && remote.can_copy(&to.id())) else {
            return Ok(None);
        };
        let mutation = Mutation::begin(self, to);
        match remote.copy(&for_client(user), (&from.id(), &version, offset), (&to.id(), at), length.min(COPY_MAX)).await
        {
            Err(SourceError::UNSUPPORTED) => Ok(None),
            copied => {
                let copied = copied?;
                self.end_attributes(mutation, Ok(copied.changed), false)?;
                Ok(Some((copied.count.into(), copied.verifier)))
            }
        }
    }

    /// Copies a range at the source, or else on this node, reading from the cache and writing through. The data does not
    /// cross the client's network. The copy may be short. Returns the byte count and the source's write verifier.
    pub async fn copy(
        self: &Arc<Self>,
        user: &Credentials,
        (from, offset): (&Arc<CachedFile>, u64),
        (to, at): (&Arc<CachedFile>, u64),
        length: u64,
    ) -> Result<(u64, u64), SourceError> {
        if length > 0
            && let Some(copied) = self.copy_at_source(user, (from, offset), (to, at), length).await?
        {
            return Ok(copied);
        }
        let (mut copied, mut verifier) = (0, 0);
        while copied < length.min(COPY_MAX) {
            let count = (length - copied).min(CHUNK - (offset + copied) % CHUNK);
            let read =
                self.data.read(user, from, (offset + copied, count as usize), Operation::Data, Use::Data.now()).await;
            let written = match read {
                Ok((data, _)) if data.is_empty() => break,
                Ok((data, _)) => self.write(user, to, at + copied, data, false).await,
                Err(error) => Err(error),
            };
            match written {
                // A new verifier means that earlier writes may be lost. Returning the first one lets the client detect
                // that at COMMIT.
                Ok(written) if copied > 0 && written.verifier != verifier => break,
                Ok(written) => {
                    copied += written.count;
                    verifier = written.verifier;
                }
                Err(error) if copied == 0 => return Err(error),
                // Report the partial copy. The next call gets the error again.
                Err(_) => break,
            }
        }
        Ok((copied, verifier))
    }

    /// Sets an extended attribute.
    pub async fn xattr_set(
        &self,
        user: &Credentials,
        file: &CachedFile,
        name: &[u8],
        value: &Bytes,
        how: XattrSet,
    ) -> Result<DirectoryChange, SourceError> {
        let mut mutation = Mutation::begin(self, file);
        let wcc = self.context.remote.xattr_set(&for_client(user), &file.id(), name, value, how).await;
        wcc.iter().for_each(|wcc| mutation.keep_data(wcc));
        self.end_attributes(mutation, wcc, file.kind() != FileKind::Directory)
    }

    /// Removes an extended attribute.
    pub async fn xattr_remove(
        &self,
        user: &Credentials,
        file: &CachedFile,
        name: &[u8],
    ) -> Result<DirectoryChange, SourceError> {
        let mut mutation = Mutation::begin(self, file);
        let wcc = self.context.remote.xattr_remove(&for_client(user), &file.id(), name).await;
        wcc.iter().for_each(|wcc| mutation.keep_data(wcc));
        self.end_attributes(mutation, wcc, file.kind() != FileKind::Directory)
    }
}

/// Builds a chunk of `length` bytes with `part` at offset `at`; `None` if the rest of the chunk is not cached. `new`
/// means that the chunk lay beyond the old end of the file.
fn overlay(before: Option<Bytes>, part: Bytes, at: u64, length: u64, new: bool) -> Option<Bytes> {
    if part.len() as u64 == length {
        // Copied, because a slice would keep the whole buffer of a larger call in memory.
        return Some(Bytes::copy_from_slice(&part));
    }
    let before = match before {
        Some(before) => before,
        None if new && at == 0 => Bytes::new(),
        None => return None,
    };
    let at = usize::try_from(at).ok()?;
    let end = at + part.len();
    // The gap between the old end of the file and the write is a hole.
    let mut bytes = BytesMut::zeroed(usize::try_from(length).ok()?);
    let len = before.len().min(bytes.len());
    bytes[..len].copy_from_slice(&before[..len]);
    bytes.get_mut(at..end)?.copy_from_slice(&part);
    Some(bytes.freeze())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_overlays_cached_chunk_and_zero_fills_holes() {
        let chunk = |bytes: &[u8]| Some(Bytes::copy_from_slice(bytes));
        let part = |bytes: &[u8]| Bytes::copy_from_slice(bytes);
        assert_eq!(overlay(chunk(b"abcdef"), part(b"XY"), 2, 6, false), chunk(b"abXYef"));
        assert_eq!(overlay(chunk(b"abc"), part(b"XY"), 5, 7, false), chunk(b"abc\0\0XY"));
        assert_eq!(overlay(None, part(b"XY"), 0, 2, true), chunk(b"XY"));
        assert_eq!(overlay(None, part(b"XY"), 0, 2, false), chunk(b"XY"), "all of it was written");
        assert_eq!(overlay(None, part(b"XY"), 1, 3, false), None, "the rest is not cached");
        assert_eq!(overlay(None, part(b"XY"), 0, 3, true), chunk(b"XY\0"));
        assert_eq!(overlay(None, part(b"XY"), 1, 3, true), None);
    }
}
