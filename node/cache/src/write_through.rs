//! Mutations. Each is written through to the source, and the cache is updated before the client gets its reply.
//!
//! Invariant: nothing of an object is cached while a mutation of it is in flight. Earlier content is used afterwards
//! only if the source's reply shows that no other change intervened.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::{Bytes, BytesMut};
use forebay_vfs::{
    Credentials, FileAttributes, FileKind, NewObject, SeekWhat, SetAttributes, SourceError, XattrSet,
    remote::{AttributeSource, CreateResult, DirectoryChange, OpenPin, WccData},
    volume::WriteDone,
};

use super::{
    CHUNK, CachedFile, CachedSource,
    data::chunk_length,
    dir_page::HIDDEN,
    file::{ChangeEnded, Freshness, KeptContent, RequestStamp},
    for_client,
};

/// The maximum size in chunks of a file whose cached data is carried across a WRITE. Larger files are fetched again.
const CARRIED_MAX: u64 = 16;

/// The maximum number of bytes for one COPY. The client sends another for the rest.
const COPY_MAX: u64 = 16 << 20;

/// See [`CachedSource::has_current_dentries`].
const DENTRY_CURRENT: Duration = Duration::from_secs(1);
/// How often the removal of a silly-rename name is retried, which takes about an hour in all.
const HIDDEN_TRIES: u32 = 120;

/// The hidden name of a file that was removed while open, which keeps the file usable.
#[derive(Debug)]
pub struct SillyRename {
    source: Arc<CachedSource>,
    dir: Arc<CachedFile>,
    name: Bytes,
    user: Credentials,
}

impl OpenPin for SillyRename {
    fn holds(&self) -> bool {
        true
    }
}

impl SillyRename {
    /// Removes the name, as dropping the value does.
    pub fn remove(self) {}
}

/// Removes the name in the background. If the node stops first, a `.nfs.forebay-…` file remains, as after the crash of
/// a Linux client.
impl Drop for SillyRename {
    fn drop(&mut self) {
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        let (source, dir) = (self.source.clone(), self.dir.clone());
        let (name, user) = (self.name.clone(), self.user.clone());
        runtime.spawn(async move {
            let mut removed = source.remove(&user, &dir, &name, false).await;
            for attempt in 0..HIDDEN_TRIES {
                if !matches!(removed, Err(SourceError::Unavailable)) {
                    break;
                }
                tokio::time::sleep(Duration::from_secs(1 << attempt.min(5))).await;
                removed = source.remove(&user, &dir, &name, false).await;
            }
            if let Err(error) = removed {
                let name = String::from_utf8_lossy(&name).into_owned();
                tracing::warn!(%error, name, "cannot remove a silly-renamed file at the source");
            }
        });
    }
}

/// A mutation of one object in flight. If it is dropped without [`Change::end`], its outcome counts as unknown.
struct Change<'a> {
    source: &'a CachedSource,
    file: &'a CachedFile,
    ticket: u64,
    began: Instant,
    /// See [`super::file::FileState::expected_change`].
    expected: Option<u64>,
    open: bool,
}

impl<'a> Change<'a> {
    fn begin(source: &'a CachedSource, file: &'a CachedFile) -> Self {
        let mut state = file.state();
        // Content from before this node became the file owner must not be carried over.
        source.attributes.renew_if_new_owner(file, &mut state);
        // Numbered under the lock, so that the later of two mutations of an object has the higher number.
        let ticket = source.attributes.next_change();
        state.begin_change(ticket);
        let expected = state.expected_change();
        drop(state);
        Self { source, file, ticket, began: Instant::now(), expected, open: true }
    }

    /// Checks the pre-operation change attribute in the source's reply. Returns whether cached content may be carried
    /// across this mutation.
    fn check_pre_op(&self, before: Option<u64>) -> bool {
        let mut state = self.file.state();
        if let Some(expected) = self.expected {
            state.check_pre_op(before.is_none_or(|before| before == expected));
        }
        state.is_ours_alone(self.ticket, before) && state.may_carry(self.began, &self.source.policy())
    }

    /// Whether the source's reply shows that this mutation was the only change of the directory.
    fn is_only_change(&self, done: &DirectoryChange) -> bool {
        done.atomic && self.file.state().is_ours_alone(self.ticket, Some(done.before))
    }

    fn end(mut self, after: Option<&FileAttributes>, kept: Option<KeptContent>) {
        self.open = false;
        self.finish(after, kept);
    }

    fn finish(&self, after: Option<&FileAttributes>, kept: Option<KeptContent>) {
        let mut state = self.file.state();
        // Another mutation may have begun during the cache update.
        let is_alone = state.changing == 1 && state.epoch == self.ticket;
        let kept = kept.filter(|_| is_alone);
        if kept.is_none() {
            self.source.context.counters.private_contents.increment(1);
        }
        let epoch = self.source.attributes.next_change();
        let (nonce, policy) = (self.source.attributes.next_nonce(), self.source.policy());
        state.end_change(ChangeEnded { after, began: self.began, epoch, kept, is_alone }, nonce, &policy);
    }
}

impl Drop for Change<'_> {
    fn drop(&mut self) {
        if self.open {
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
        let change = Change::begin(self, file);
        let by = for_client(user);
        let written = self.context.remote.write(&by, &file.id(), offset, data.clone(), stable).await;
        let written = written.map_err(|error| self.attributes.mark_if_stale(file, error))?;
        let after = &written.changed.attributes;
        let kept = if change.check_pre_op(written.changed.before) {
            let taken = data.slice(..data.len().min(written.count as usize));
            self.carry_over(file, offset, &taken, after.size).await
        } else {
            None
        };
        change.end(Some(after), kept.map(KeptContent::Under));
        Ok(WriteDone { count: written.count.into(), stable: written.stable, verifier: written.verifier })
    }

    /// Copies a file's chunks in RAM to a new version ID, with the written bytes applied. Returns that ID.
    async fn carry_over(&self, file: &CachedFile, offset: u64, data: &Bytes, size: u64) -> Option<u64> {
        let (old, old_size) = {
            let state = file.state();
            (state.content(), state.attributes.size)
        };
        let chunks = size.div_ceil(CHUNK);
        let end = offset + data.len() as u64;
        if chunks > CARRIED_MAX || end > size {
            return None;
        }
        let content = self.attributes.next_nonce();
        for index in 0..chunks {
            let start = index * CHUNK;
            let length = chunk_length(size, index);
            let touched = offset < start + length && end > start;
            let before = self.data.whole_in_ram(file, old, index, old_size);
            let now = if touched {
                let from = offset.max(start) - offset;
                let to = end.min(start + length) - offset;
                let part = data.slice(from as usize..to as usize);
                overlay(before, part, offset.max(start) - start, length, start >= old_size)
            } else {
                // A chunk that has grown because of a write beyond it is left to be fetched again.
                before.filter(|chunk| chunk.len() as u64 == length)
            };
            if let Some(bytes) = now {
                self.data.keep_private(file, content, index, bytes).await;
            }
        }
        Some(content)
    }

    /// Keeps a file open at the source, so that it remains usable after its last link is removed.
    pub async fn keep_open(
        &self,
        user: &Credentials,
        file: &CachedFile,
    ) -> Result<Option<Box<dyn OpenPin>>, SourceError> {
        self.context.remote.keep_open(&for_client(user), &file.id()).await
    }

    /// Checks that the source allows the user to open the file for writing.
    pub async fn open_to_write(&self, user: &Credentials, file: &CachedFile) -> Result<(), SourceError> {
        self.context.remote.open_to_write(&for_client(user), &file.id()).await
    }

    /// Commits written data to stable storage and returns the source's write verifier.
    pub async fn commit(&self, user: &Credentials, file: &CachedFile) -> Result<u64, SourceError> {
        let asked = self.attributes.stamp_request();
        let committed = self.context.remote.commit(&for_client(user), &file.id()).await;
        let committed = committed.map_err(|error| self.attributes.mark_if_stale(file, error))?;
        // This saves the revalidation that overlapping WRITEs would need. In a cluster the file owner revalidates.
        if self.context.cluster.is_none() {
            self.attributes.observe(file, &mut file.state(), (&committed.attributes, asked), &AttributeSource::Source);
        }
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
        let change = Change::begin(self, file);
        let changed = self.context.remote.set_attributes(&for_client(user), &file.id(), set).await;
        self.end_attributes(change, changed, set.size.is_none()).map(drop)
    }

    /// Ends a mutation that returns WCC data. `same_data` means that it left the content unchanged.
    fn end_attributes(
        &self,
        change: Change<'_>,
        changed: Result<WccData, SourceError>,
        same_data: bool,
    ) -> Result<DirectoryChange, SourceError> {
        let changed = changed.map_err(|error| self.attributes.mark_if_stale(change.file, error))?;
        let same = change.check_pre_op(changed.before) && same_data;
        let before = changed.before.unwrap_or_else(|| change.file.state().attributes.change);
        let (after, attributes) = (changed.attributes.change, changed.attributes);
        change.end(Some(&attributes), same.then_some(KeptContent::Same));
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
        let change = Change::begin(self, dir);
        let asked = self.attributes.stamp_request();
        let made = self.context.remote.create(&for_client(user), &dir.id(), name, exclusive, set).await;
        let made = made.map_err(|error| self.attributes.mark_if_stale(dir, error))?;
        let file = self.admit_made(user, change, name, &made, asked).await;
        Ok((file, made.created, made.directory))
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
        let change = Change::begin(self, dir);
        let asked = self.attributes.stamp_request();
        let made = self.context.remote.make(&for_client(user), &dir.id(), name, object, set).await;
        let made = made.map_err(|error| self.attributes.mark_if_stale(dir, error))?;
        let file = self.admit_made(user, change, name, &made, asked).await;
        Ok((file, made.directory))
    }

    async fn admit_made(
        &self,
        user: &Credentials,
        change: Change<'_>,
        name: &[u8],
        made: &CreateResult,
        asked: RequestStamp,
    ) -> Arc<CachedFile> {
        let file = self.data.admit_seen(user, &made.object, None, asked).await;
        self.end_directory(change, &made.directory, &[(name, Some(file.key()))]);
        file
    }

    /// Ends a mutation of a directory. Its dentries stay cached, with `names` applied, if no other change intervened.
    fn end_directory(&self, change: Change<'_>, done: &DirectoryChange, names: &[(&[u8], Option<u128>)]) {
        let alone = change.is_only_change(done);
        let dir = change.file;
        let (after, told) = {
            let mut state = dir.state();
            if alone {
                names.iter().for_each(|(name, key)| state.set_name(name, *key));
            }
            let known = FileAttributes { change: done.after, ..state.attributes.clone() };
            (done.attributes.clone().unwrap_or(known), done.attributes.is_some())
        };
        // The dentries stay, but a new version ID is needed to invalidate the cached pages.
        change.end(Some(&after), alone.then(|| KeptContent::Under(self.attributes.next_nonce())));
        if !told {
            dir.state().invalidate(None);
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
        let (of_dir, of_file) = (Change::begin(self, dir), Change::begin(self, file));
        let linked = self.context.remote.link(&for_client(user), &file.id(), &dir.id(), name).await;
        // A stale error does not identify the object, so neither is marked as gone.
        let done = linked?;
        self.end_directory(of_dir, &done, &[(name, Some(file.key()))]);
        // The reply has no post-operation attributes for the file.
        of_file.end(None, None);
        Ok(done)
    }

    /// Removes a name. With `hide` the file is silly-renamed instead, and removed when the [`SillyRename`] is dropped.
    pub async fn remove(
        self: &Arc<Self>,
        user: &Credentials,
        dir: &Arc<CachedFile>,
        name: &[u8],
        hide: bool,
    ) -> Result<(DirectoryChange, Option<SillyRename>), SourceError> {
        if hide {
            return self.hide(user, dir, name).await;
        }
        let target = self.known_object(dir, name);
        let exists = target.is_some() && self.has_current_dentries(dir);
        let change = Change::begin(self, dir);
        let of_file = target.as_deref().map(|file| Change::begin(self, file));
        let (by, id) = (for_client(user), dir.id());
        let removed = match exists {
            true => self.context.remote.remove_existing(&by, &id, name).await,
            false => self.context.remote.remove(&by, &id, name).await,
        };
        let done = removed.map_err(|error| self.attributes.mark_if_stale(dir, error))?;
        self.end_directory(change, &done, &[(name, None)]);
        if let Some(of_file) = of_file {
            // The object may have other links, so it is invalidated but not marked as gone.
            of_file.end(None, None);
        }
        Ok((done, None))
    }

    /// Silly-renames a file.
    async fn hide(
        self: &Arc<Self>,
        user: &Credentials,
        dir: &Arc<CachedFile>,
        name: &[u8],
    ) -> Result<(DirectoryChange, Option<SillyRename>), SourceError> {
        let hidden = self.hidden_name();
        let file = self.known_object(dir, name);
        if let Some(root) = self.hiding_place(user, dir, file.as_deref()).await
            && let Ok((change, _, _)) = self.rename(user, (dir, name), (&root, &hidden), None).await
        {
            return Ok((change, Some(self.hidden(&root, hidden, user))));
        }
        let (change, _, _) = self.rename(user, (dir, name), (dir, &hidden), None).await?;
        Ok((change, Some(self.hidden(dir, hidden, user))))
    }

    /// The export's root, if a silly-renamed file may move there, where it does not block the removal of its directory.
    /// That requires that every user who can reach the root can also reach `dir`, and that the user may remove the file
    /// from the root later.
    async fn hiding_place(
        &self,
        user: &Credentials,
        dir: &Arc<CachedFile>,
        file: Option<&CachedFile>,
    ) -> Option<Arc<CachedFile>> {
        const DEPTH_MAX: usize = 64;
        const STICKY: u32 = 0o1000;
        let root = self.root_now().filter(|root| !Arc::ptr_eq(root, dir) && root.fsid() == dir.fsid())?;
        let (mode, owner) = {
            let state = root.state();
            (state.attributes.mode, state.attributes.uid)
        };
        let owns = |uid| user.uid == 0 || user.uid == uid;
        if mode & STICKY != 0 && !owns(owner) && !owns(file?.state().attributes.uid) {
            return None;
        }
        let mut above = dir.clone();
        for _ in 0..DEPTH_MAX {
            if above.state().attributes.mode & 0o001 == 0 {
                return None;
            }
            match self.parent(user, &above).await.ok()? {
                Some(parent) if !Arc::ptr_eq(&parent, &root) => above = parent,
                _ => return Some(root),
            }
        }
        None
    }

    fn hidden_name(&self) -> Bytes {
        let mut name = HIDDEN.to_vec();
        name.extend_from_slice(uuid::Uuid::new_v4().simple().to_string().as_bytes());
        name.into()
    }

    fn hidden(self: &Arc<Self>, dir: &Arc<CachedFile>, name: Bytes, user: &Credentials) -> SillyRename {
        SillyRename { source: self.clone(), dir: dir.clone(), name, user: user.clone() }
    }

    /// Whether the directory was validated so recently that a dentry is as good as a lookup at the source.
    fn has_current_dentries(&self, dir: &CachedFile) -> bool {
        dir.state().asked.is_some_and(|validated| validated.elapsed() < DENTRY_CURRENT)
    }

    fn known_object(&self, dir: &CachedFile, name: &[u8]) -> Option<Arc<CachedFile>> {
        let key = dir.state().name(name)??;
        self.attributes.table.get(key)
    }

    /// Renames an object. `hide` is the file being replaced, if it needs a silly-rename link first.
    pub async fn rename(
        self: &Arc<Self>,
        user: &Credentials,
        (from, old): (&Arc<CachedFile>, &[u8]),
        (to, new): (&Arc<CachedFile>, &[u8]),
        hide: Option<&Arc<CachedFile>>,
    ) -> Result<(DirectoryChange, DirectoryChange, Option<SillyRename>), SourceError> {
        let replaced = hide.cloned().or_else(|| self.known_object(to, new));
        let mut hidden = None;
        if let Some(file) = hide {
            let name = self.hidden_name();
            let mut place = self.hiding_place(user, to, Some(file)).await.unwrap_or_else(|| to.clone());
            let mut linked = self.link(user, file, &place, &name).await;
            if linked.is_err() && !Arc::ptr_eq(&place, to) {
                place = to.clone();
                linked = self.link(user, file, &place, &name).await;
            }
            match linked {
                Ok(_) => hidden = Some(self.hidden(&place, name, user)),
                // The link cannot be created, so clients that have the file open lose it.
                Err(SourceError::UNSUPPORTED | SourceError::Errno(libc::EMLINK | libc::EPERM | libc::EACCES)) => {}
                Err(error) => return Err(error),
            }
        }
        let moved = self.known_object(from, old);
        let existing = moved.as_ref().filter(|_| self.has_current_dentries(from)).map(|file| file.id());
        let same_directory = Arc::ptr_eq(from, to);
        let of_from = Change::begin(self, from);
        let of_to = (!same_directory).then(|| Change::begin(self, to));
        let of_files = [moved.as_deref(), replaced.as_deref()];
        let of_files = of_files.map(|file| file.map(|file| Change::begin(self, file)));
        let (by, old_place, new_place) = (for_client(user), (&from.id(), old), (&to.id(), new));
        let renamed = match &existing {
            Some(object) => self.context.remote.rename_existing(&by, object, old_place, new_place).await,
            None => self.context.remote.rename(&by, old_place, new_place).await,
        };
        // On failure, dropping `hidden` removes the silly-rename link again.
        let (done_from, done_to) = renamed?;
        // The cached dentries say what was moved, and over what, only if neither directory had changed at the source.
        let are_unchanged =
            of_from.is_only_change(&done_from) && of_to.as_ref().is_none_or(|it| it.is_only_change(&done_to));
        let key = moved.as_ref().map(|file| file.key()).filter(|_| are_unchanged);
        // RENAME does nothing if both names are links to one object.
        let is_same_object = key.is_some() && key == replaced.as_ref().map(|file| file.key());
        match key {
            Some(key) => {
                from.state().set_name(old, is_same_object.then_some(key));
                to.state().set_name(new, Some(key));
            }
            None => {
                from.state().forget_name(old);
                to.state().forget_name(new);
            }
        }
        self.end_directory(of_from, &done_from, &[]);
        if let Some(of_to) = of_to {
            self.end_directory(of_to, &done_to, &[]);
        }
        of_files.into_iter().flatten().for_each(|change| change.end(None, None));
        Ok((done_from, done_to, hidden))
    }

    /// The target of a symbolic link.
    pub async fn read_link(&self, user: &Credentials, link: &CachedFile) -> Result<Bytes, SourceError> {
        if link.kind() != FileKind::Symlink {
            return Err(SourceError::Errno(libc::EINVAL));
        }
        // The target is dropped when the link's attributes change.
        if let Some(target) = self.cached_link(link) {
            return Ok(target);
        }
        let target = self
            .context
            .remote
            .read_link(&for_client(user), &link.id())
            .await
            .map_err(|e| self.attributes.mark_if_stale(link, e))?;
        link.state().more_mut().link = Some(target.clone());
        Ok(target)
    }

    fn cached_link(&self, link: &CachedFile) -> Option<Bytes> {
        let state = link.state();
        if state.gone { None } else { state.more()?.link.clone() }
    }

    /// The offset of the next data or hole. If the source does not support SEEK, the whole file counts as data.
    pub async fn seek(
        self: &Arc<Self>,
        user: &Credentials,
        file: &Arc<CachedFile>,
        offset: u64,
        what: SeekWhat,
    ) -> Result<Option<u64>, SourceError> {
        match self.context.remote.seek(&for_client(user), &file.id(), offset, what).await {
            Err(SourceError::UNSUPPORTED) => {
                let size = self.attributes.revalidate(user, file, Freshness::Window).await?.size;
                let found = if what == SeekWhat::Data { offset } else { size };
                Ok((offset < size).then_some(found))
            }
            other => other,
        }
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
        let change = Change::begin(self, file);
        let changed = self.context.remote.allocate(&for_client(user), &file.id(), offset, length, punch).await;
        self.end_attributes(change, changed, false).map(drop)
    }

    /// Copies a range on this node, reading from the cache and writing through, so that the data does not cross the
    /// client's network. The copy may be short. Returns the byte count and the source's write verifier.
    pub async fn copy(
        self: &Arc<Self>,
        user: &Credentials,
        (from, offset): (&Arc<CachedFile>, u64),
        (to, at): (&Arc<CachedFile>, u64),
        length: u64,
    ) -> Result<(u64, u64), SourceError> {
        let (mut copied, mut verifier) = (0, 0);
        while copied < length.min(COPY_MAX) {
            let count = (length - copied).min(CHUNK - (offset + copied) % CHUNK);
            let read = self.read(user, from, offset + copied, count as usize).await;
            let written = match read {
                Ok((data, _)) if data.is_empty() => break,
                Ok((data, _)) => self.write(user, to, at + copied, data, false).await,
                Err(error) => Err(error),
            };
            match written {
                // A new verifier means that earlier writes may be lost. Returning the first one lets the client detect
                // that at COMMIT.
                Ok(done) if copied > 0 && done.verifier != verifier => break,
                Ok(done) => {
                    copied += done.count;
                    verifier = done.verifier;
                }
                Err(error) if copied == 0 => return Err(error),
                // Report the partial copy. The next call gets the error again.
                Err(_) => break,
            }
        }
        Ok((copied, verifier))
    }

    /// Fetches the value of an extended attribute, which is never cached.
    pub async fn xattr_get(&self, user: &Credentials, file: &CachedFile, name: &[u8]) -> Result<Bytes, SourceError> {
        self.context.remote.xattr_get(&for_client(user), &file.id(), name).await
    }

    /// Fetches the names of the extended attributes, which are never cached.
    pub async fn xattr_list(&self, user: &Credentials, file: &CachedFile) -> Result<Vec<Bytes>, SourceError> {
        self.context.remote.xattr_list(&for_client(user), &file.id()).await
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
        let change = Change::begin(self, file);
        let changed = self.context.remote.xattr_set(&for_client(user), &file.id(), name, value, how).await;
        self.end_attributes(change, changed, file.kind() != FileKind::Directory)
    }

    /// Removes an extended attribute.
    pub async fn xattr_remove(
        &self,
        user: &Credentials,
        file: &CachedFile,
        name: &[u8],
    ) -> Result<DirectoryChange, SourceError> {
        let change = Change::begin(self, file);
        let changed = self.context.remote.xattr_remove(&for_client(user), &file.id(), name).await;
        self.end_attributes(change, changed, file.kind() != FileKind::Directory)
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
    let kept = before.len().min(bytes.len());
    bytes[..kept].copy_from_slice(&before[..kept]);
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
